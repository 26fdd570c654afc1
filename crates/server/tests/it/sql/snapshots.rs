//! Tests that aggregates read a consistent snapshot during concurrent writes, region splits and
//! leader transfers.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use proto::tipb::{DagRequest, ExprType};
use sql_oracle::{
    outcome::Outcome,
    plan::{aggregate, aggregation, count, field_type, index_scan, infos, plan, table_scan, top_n},
    table::{Row, Table, all_entries, all_records, record_key},
    value::{Kind, Value},
};
use tokio::task::JoinSet;
use types::{ApiMode, KeyRange, sync::Mutex};

use super::{Sql, changes, column_ref, history::History, populate, row_by_id, split};
use crate::common::cluster_with;

const ROWS: i64 = 120;
const WRITERS: i64 = 3;
const TRANSFERS: i64 = 40;

/// Returns the plans that readers run repeatedly. The first plan computes the row count and the sum
/// of column `u`.
fn plans(table: &Table) -> Vec<(DagRequest, KeyRange)> {
    let rows = |desc| table_scan(table.id, infos(table), desc);
    let sum = |at| aggregate(ExprType::Sum, field_type(Kind::Int), vec![column_ref(table, at)]);
    let total = aggregation(vec![count(), sum(4)], vec![], false);
    let groups = aggregation(vec![count(), sum(4)], vec![column_ref(table, 1)], false);
    let richest = top_n(vec![(column_ref(table, 4), true), (column_ref(table, 0), false)], 10);
    let all = all_records(table.id);
    vec![
        (plan(vec![rows(false), total], [0, 1]), all.clone()),
        (plan(vec![rows(false), groups], [0, 1, 2]), all.clone()),
        (plan(vec![rows(true), richest], [0, 4]), all),
        (
            plan(vec![index_scan(table, &table.indexes[0], true, false)], [0, 1]),
            all_entries(table.id, 1),
        ),
    ]
}

/// Treats column `u` as an account balance and transfers an amount from one row to another,
/// retrying on write conflicts.
async fn transfer(sql: &mut Sql, table: &Table, from: i64, to: i64, history: &Mutex<History>) {
    loop {
        let start = sql.now().await;
        let mut written = Vec::new();
        let mut changed = super::Changes::new();
        for (id, gain) in [(from, -3), (to, 3)] {
            let values = row_by_id(sql, start, table, id)
                .await
                .expect("row should exist, since rows are never deleted");
            let old = Row { values: values.into_iter().map(Some).collect(), ..super::row(id) };
            let mut new = old.clone();
            let Some(Value::Int(balance)) = old.values[4] else { panic!("{old:?}") };
            new.values[4] = Some(Value::Int(balance + gain));
            new.values[1] = Some(Value::Int((balance + gain) % 7));
            changed.extend(changes(table, Some(&old), Some(&new)));
            written.push(new);
        }

        if let Ok(at) = sql.commit(start, &changed).await {
            return history.lock().record_commit(at, written);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aggregates_see_consistent_snapshot_during_writes_and_splits() {
    let server = cluster_with(ApiMode::V1, |config| config.node.stores = 3).await;
    let server = Arc::new(server);
    let (mut sql, table, rows) = populate(&server, 1_001..=1_000 + ROWS).await;
    let sum: i128 = (1_001..=1_000 + ROWS).map(i128::from).sum();
    let history = Arc::new(Mutex::new(History::default()));
    let start_ts = sql.now().await;
    history.lock().record_commit(start_ts, rows);

    let writing = Arc::new(AtomicUsize::new(WRITERS as usize));
    let mut sessions = JoinSet::new();
    for writer in 0..WRITERS {
        let server = server.clone();
        let history = history.clone();
        let writing = writing.clone();
        let table = table.clone();
        sessions.spawn(async move {
            let mut sql = Sql::start(&server).await;
            for number in 0..TRANSFERS {
                let from = (number * 31 + writer * 17) % ROWS;
                let to = (from + 1 + number % 50) % ROWS;
                transfer(&mut sql, &table, 1_001 + from, 1_001 + to, &history).await;
            }
            writing.fetch_sub(1, Ordering::Relaxed);
            sql.region_errors
        });
    }

    for _ in 0..2 {
        let server = server.clone();
        let history = history.clone();
        let writing = writing.clone();
        let table = table.clone();
        sessions.spawn(async move {
            let mut sql = Sql::start(&server).await;
            let plans = plans(&table);
            let mut number = 0;
            while writing.load(Ordering::Relaxed) > 0 || number < 2 * plans.len() {
                let (plan, range) = &plans[number % plans.len()];
                let now = sql.now().await;
                let parts = sql.select(now, plan, std::slice::from_ref(range)).await;
                if number % plans.len() == 0 {
                    assert_eq!(totals(&parts), (ROWS.into(), sum), "at {now}");
                }
                history.lock().record_read(now, plan, parts);
                number += 1;
            }
            sql.region_errors
        });
    }

    // Meanwhile, split regions in both the row range and the index range.
    for part in 1..10 {
        split(&mut sql, &record_key(table.id, 1_001 + part * ROWS / 10)).await;
        let mut key = sql_oracle::table::index_prefix(table.id, 1);
        Value::Int((part % 7).into()).write_key(Kind::Int, &mut key);
        split(&mut sql, &key).await;
    }

    let region_errors: usize = sessions.join_all().await.into_iter().sum();
    assert!(region_errors > 0, "the splits should cause at least one region error");
    let history = Arc::into_inner(history).expect("all sessions should have finished").into_inner();
    assert!(history.check(&table) >= 2 * 8);
}

/// Returns the row count and the sum, added up over all regions.
fn totals(parts: &[super::request::Part]) -> (i128, i128) {
    let mut totals = (0, 0);
    for part in parts {
        let Outcome::Rows(response) = &part.outcome else { panic!("{part:?}") };
        for row in &response.rows {
            let [Value::Int(count), Value::Int(sum)] = row[..] else { panic!("{row:?}") };
            totals = (totals.0 + count, totals.1 + sum);
        }
    }
    totals
}
