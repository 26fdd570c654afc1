//! Tests various SELECT plans and statistics requests on a table that spans several regions.

use prost::Message;
use proto::tipb::{
    AnalyzeColumnsReq, AnalyzeColumnsResp, AnalyzeIndexReq, AnalyzeIndexResp, AnalyzeReq,
    AnalyzeType, ExprType, ScalarFuncSig as Sig,
};
use sql_oracle::{
    plan::{
        aggregate, aggregation, call, count, field_type, index_scan, infos, int, limit, plan,
        selection, table_scan, top_n,
    },
    table::{all_entries, all_records, index_prefix, point, record_key},
    value::{Kind, Value},
};
use types::{ApiMode, KeyRange};

use super::{column_ref, populate, select_checked, split};
use crate::common::cluster;

#[tokio::test]
async fn multi_region_selects_match_oracle() {
    let server = cluster(ApiMode::V1).await;
    let (mut sql, table, rows) = populate(&server, 1..=600).await;
    let ia = &table.indexes[0];
    let ub = &table.indexes[1];
    let value_of = |index: &super::Index, value: Value| {
        let mut key = index_prefix(table.id, index.id);
        value.write_key(table.columns[index.columns[0]].kind(), &mut key);
        key
    };
    for key in [
        record_key(table.id, 100),
        record_key(table.id, 450),
        value_of(ia, Value::Int(12)),
        value_of(ub, Value::text("x3")),
    ] {
        split(&mut sql, &key).await;
    }
    let all = [all_records(table.id)];
    let rows_of = |desc| table_scan(table.id, infos(&table), desc);
    let all_columns = 0..table.columns.len();

    // Scan the stored key-value pairs directly, as a SQL session does when it reads its own
    // metadata.
    let stored = KeyRange::new(index_prefix(table.id, 0), all[0].end.clone());
    let entries = table.entries(&rows).into_iter().map(|entry| (entry.key, entry.value));
    let now = sql.now().await;
    assert_eq!(sql.scan(now, &stored).await, entries.collect::<Vec<_>>());

    // Point lookups by primary key and by unique index.
    let by_id = plan(vec![rows_of(false)], all_columns.clone());
    let find = [point(record_key(table.id, 77))];
    assert_eq!(select_checked(&mut sql, &table, &rows, &by_id, &find).await.len(), 1);
    let find = [point(record_key(table.id, 6_000))];
    assert_eq!(select_checked(&mut sql, &table, &rows, &by_id, &find).await.len(), 0);
    let by_name = plan(vec![index_scan(&table, ub, true, false)], [1]);
    let find = [point(value_of(ub, Value::text("x77")))];
    assert_eq!(select_checked(&mut sql, &table, &rows, &by_name, &find).await, [[Value::Int(77)]]);
    let nameless = [point(value_of(ub, Value::Null))];
    assert_eq!(select_checked(&mut sql, &table, &rows, &by_name, &nameless).await.len(), 60);

    // An index range scan followed by row lookups must match a filtered table scan.
    let between = [KeyRange::new(value_of(ia, Value::Int(10)), value_of(ia, Value::Int(21)))];
    let by_a = plan(vec![index_scan(&table, ia, true, false)], [1]);
    let ids = select_checked(&mut sql, &table, &rows, &by_a, &between).await;
    let mut looked_up: Vec<_> = ids
        .iter()
        .map(|row| match row[0] {
            Value::Int(id) => point(record_key(table.id, id as i64)),
            _ => panic!("{row:?}"),
        })
        .collect();
    looked_up.sort_by(|a, b| a.start.cmp(&b.start));
    let through_index = select_checked(&mut sql, &table, &rows, &by_id, &looked_up).await;
    let condition = vec![
        call(Sig::GeInt, Kind::Int, vec![column_ref(&table, 1), int(10)]),
        call(Sig::LeInt, Kind::Int, vec![column_ref(&table, 1), int(20)]),
    ];
    let filtered = plan(vec![rows_of(false), selection(condition)], all_columns.clone());
    let without_index = select_checked(&mut sql, &table, &rows, &filtered, &all).await;
    assert_eq!(through_index.len(), 132);
    assert_eq!(through_index, without_index);

    // Reverse scans: ORDER BY id DESC LIMIT 3, MAX(id), and ORDER BY a DESC LIMIT 5.
    let last = plan(vec![rows_of(true), limit(3)], [0]);
    let found = select_checked(&mut sql, &table, &rows, &last, &all).await;
    assert!(found.contains(&vec![Value::Int(600)]), "{found:?}");
    let last = plan(vec![index_scan(&table, ia, false, true), limit(5)], [0]);
    let found =
        select_checked(&mut sql, &table, &rows, &last, &[all_entries(table.id, ia.id)]).await;
    assert!(found.contains(&vec![Value::Int(39)]), "{found:?}");

    // Aggregates with and without GROUP BY.
    let with = |tp, at: usize, kind| aggregate(tp, field_type(kind), vec![column_ref(&table, at)]);
    let functions = vec![
        count(),
        with(ExprType::Count, 2, Kind::Int),
        with(ExprType::Sum, 1, Kind::Int),
        with(ExprType::Avg, 3, Kind::Real),
        with(ExprType::Min, 2, Kind::Text),
        with(ExprType::Max, 2, Kind::Text),
        with(ExprType::Sum, 5, Kind::Int),
    ];
    let grouped = aggregation(functions.clone(), vec![column_ref(&table, 1)], false);
    let grouped = plan(vec![rows_of(false), grouped], 0..9);
    select_checked(&mut sql, &table, &rows, &grouped, &all).await;
    let total = plan(vec![rows_of(false), aggregation(functions, vec![], false)], 0..8);
    let parts = select_checked(&mut sql, &table, &rows, &total, &all).await;
    assert_eq!(parts.len(), 3, "expected one partial result per region");

    // An integer overflow yields MySQL's error, and a division by zero yields NULL with a warning.
    let overflow = call(Sig::PlusInt, Kind::Int, vec![column_ref(&table, 1), int(i64::MAX)]);
    let fails = plan(vec![rows_of(false), selection(vec![overflow])], all_columns.clone());
    select_checked(&mut sql, &table, &rows, &fails, &all).await;
    let by_zero = call(Sig::DivideReal, Kind::Real, vec![column_ref(&table, 3), int(0)]);
    let by_zero = call(Sig::RealIsNull, Kind::Int, vec![by_zero]);
    let warns = plan(vec![rows_of(false), selection(vec![by_zero])], all_columns.clone());
    assert_eq!(select_checked(&mut sql, &table, &rows, &warns, &all).await.len(), 600);

    // ORDER BY c DESC, id LIMIT 10 OFFSET 5, and ORDER BY a * 2.
    let first = top_n(vec![(column_ref(&table, 3), true), (column_ref(&table, 0), false)], 15);
    select_checked(
        &mut sql,
        &table,
        &rows,
        &plan(vec![rows_of(false), first], all_columns.clone()),
        &all,
    )
    .await;
    let doubled = call(Sig::MultiplyInt, Kind::Int, vec![column_ref(&table, 1), int(2)]);
    let first = top_n(vec![(doubled, false)], 20);
    select_checked(&mut sql, &table, &rows, &plan(vec![rows_of(false), first], all_columns), &all)
        .await;
}

#[tokio::test]
async fn statistics_count_every_row_once() {
    /// The coprocessor request type for ANALYZE.
    const ANALYZE: i64 = 104;
    let server = cluster(ApiMode::V1).await;
    let (mut sql, table, _) = populate(&server, 1..=300).await;
    split(&mut sql, &record_key(table.id, 120)).await;

    let columns = AnalyzeColumnsReq {
        bucket_size: Some(256),
        sample_size: Some(10_000),
        sketch_size: Some(10_000),
        columns_info: infos(&table),
        cmsketch_depth: Some(5),
        cmsketch_width: Some(2_048),
        ..Default::default()
    };
    let request = AnalyzeReq {
        tp: Some(AnalyzeType::TypeColumn.into()),
        col_req: Some(columns),
        ..AnalyzeReq::default()
    };
    let ranges = [all_records(table.id)];
    // TinySQL analyses the latest data instead of a snapshot.
    let responses = sql.run(ANALYZE, u64::MAX, request.encode_to_vec(), &ranges).await;
    assert_eq!(responses.len(), 2);
    let mut ids = 0;
    let mut names = 0;
    let mut nameless = 0;
    for (_, response) in responses {
        assert_eq!(response.other_error, "");
        let found = AnalyzeColumnsResp::decode(response.data).unwrap();
        ids += found
            .pk_hist
            .expect("response should have a primary key histogram")
            .buckets
            .last()
            .unwrap()
            .count();
        // There is one collector per non-key column, in column order.
        assert_eq!(found.collectors.len(), table.columns.len() - 1);
        names += found.collectors[1].count();
        nameless += found.collectors[1].null_count();
    }
    assert_eq!((ids, names, nameless), (300, 270, 30));

    let index = AnalyzeIndexReq {
        bucket_size: Some(256),
        num_columns: Some(1),
        cmsketch_depth: Some(5),
        cmsketch_width: Some(2_048),
        ..Default::default()
    };
    let request = AnalyzeReq {
        tp: Some(AnalyzeType::TypeIndex.into()),
        idx_req: Some(index),
        ..AnalyzeReq::default()
    };
    let ranges = [all_entries(table.id, 1)];
    let mut responses = sql.run(ANALYZE, u64::MAX, request.encode_to_vec(), &ranges).await;
    let (_, response) = responses.pop().unwrap();
    let found = AnalyzeIndexResp::decode(response.data).unwrap().hist.unwrap();
    assert_eq!((found.ndv(), found.buckets.last().unwrap().count()), (50, 300));
}
