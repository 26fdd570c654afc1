//! Tests of index lookups that TiDB pushes down. Each index entry must yield either its row or
//! itself, and never both.

use prost::Message;
use proto::tipb::{
    DagRequest, ExecType, Executor, IndexLookUp, IntermediateOutputChannel, SelectResponse,
};
use sql_oracle::{
    outcome::Outcome,
    plan::{index_scan, infos, limit, plan, table_scan},
    table::{Table, all_entries, record_key},
    value::Value,
};
use types::ApiMode;

use super::{Sql, changes, populate, split, txn::TTL};
use crate::common::cluster;

/// Returns a plan that scans the index `ia` backwards, and returns the IDs of up to `rows` rows.
fn lookup_plan(table: &Table, keep_order: bool, rows: u64) -> DagRequest {
    let lookup = IndexLookUp { index_handle_offsets: vec![1], keep_order: Some(keep_order) };
    let executors = vec![
        Executor { parent_idx: Some(2), ..index_scan(table, &table.indexes[0], true, true) },
        table_scan(table.id, infos(table), false),
        Executor {
            tp: Some(ExecType::TypeIndexLookUp.into()),
            index_lookup: Some(lookup),
            ..Executor::default()
        },
        limit(rows),
    ];
    let channel = IntermediateOutputChannel { executor_idx: Some(2), output_offsets: vec![1] };
    DagRequest {
        intermediate_output_channels: vec![channel],
        collect_execution_summaries: Some(true),
        ..plan(executors, [0])
    }
}

/// Returns the IDs of the rows that the store looked up, and of those that it left to the client.
async fn look_up(sql: &mut Sql, table: &Table, plan: &DagRequest) -> (Vec<i128>, Vec<i128>) {
    let now = sql.now().await;
    let responses = sql.run(103, now, plan.encode_to_vec(), &[all_entries(table.id, 1)]).await;
    let [(_, response)] = &responses[..] else { panic!("the index must be in one region") };
    assert_eq!(response.other_error, "");
    let mut response = SelectResponse::decode(&response.data[..]).unwrap();

    let ids = |chunks| {
        let data = SelectResponse { chunks, ..SelectResponse::default() }.encode_to_vec();
        let Ok(Outcome::Rows(response)) = Outcome::read(&data, 1) else { panic!("expected rows") };
        let id = |row: Vec<Value>| match row[..] {
            [Value::Int(id)] => id,
            _ => panic!("expected an ID, got {row:?}"),
        };
        response.rows.into_iter().map(id).collect::<Vec<_>>()
    };
    let local = ids(response.chunks);
    let remote = ids(response.intermediate_outputs.remove(0).chunks);

    let [index, _, _, last] = &response.execution_summaries[..] else {
        panic!("expected a summary for each executor")
    };
    assert_eq!((index.num_produced_rows(), last.num_produced_rows()), (6, local.len() as u64));
    (local, remote)
}

#[tokio::test]
async fn store_looks_up_only_the_rows_of_the_index_region() {
    let server = cluster(ApiMode::V1).await;
    let (mut sql, table, _) = populate(&server, 1..=6).await;
    let unordered = lookup_plan(&table, false, 9);
    let ordered = lookup_plan(&table, true, 9);
    let all = vec![6, 5, 4, 3, 2, 1];
    assert_eq!(look_up(&mut sql, &table, &unordered).await, (vec![1, 2, 3, 4, 5, 6], vec![]));
    assert_eq!(look_up(&mut sql, &table, &ordered).await, (vec![], all.clone()));

    split(&mut sql, &record_key(table.id, 4)).await;
    assert_eq!(look_up(&mut sql, &table, &unordered).await, (vec![1, 2, 3], vec![6, 5, 4]));
    let limited = lookup_plan(&table, false, 2);
    assert_eq!(look_up(&mut sql, &table, &limited).await, (vec![1, 2], vec![6, 5, 4]));

    split(&mut sql, &record_key(table.id, i64::MIN)).await;
    assert_eq!(look_up(&mut sql, &table, &unordered).await, (vec![], all));
}

#[tokio::test]
async fn lookup_reports_a_lock_that_is_only_on_the_row() {
    let server = cluster(ApiMode::V1).await;
    let (mut sql, table, rows) = populate(&server, 1..=6).await;
    let key = record_key(table.id, 3);
    let mut written = changes(&table, None, Some(&rows[2]));
    written.retain(|written, _| *written == key);
    let start = sql.now().await;
    sql.prewrite(start, &written, TTL).await.unwrap();

    let now = sql.now().await;
    let region = sql.region(&key).await;
    let plan = lookup_plan(&table, false, 9).encode_to_vec();
    let response = sql.run_at(&region, 103, now, &plan, &[all_entries(table.id, 1)]).await.unwrap();
    assert_eq!(response.locked.unwrap().key, key);
}
