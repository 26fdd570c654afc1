//! Tests of conflicting transactions. A plan must never skip a value because of a lock, whether the
//! lock's transaction is live, committed or abandoned.

use sql_oracle::{
    plan::{aggregation, count as counted, index_scan, infos, plan, table_scan},
    table::{Row, Table, all_entries, all_records, index_prefix, point, record_key},
    value::{Kind, Value},
};
use types::{ApiMode, KeyRange};

use super::{Changes, Sql, changes, count, populate, row, row_by_id, select_checked, txn::TTL};
use crate::common::cluster;

/// Returns a copy of `row` with different values for `a` and `b`.
fn changed(row: &Row) -> Row {
    let mut row = row.clone();
    row.values[1] = Some(Value::Int(99));
    row.values[2] = Some(Value::text("new"));
    row
}

/// Returns a plan and a key range for each access path that can reach the row.
fn access_paths(table: &Table, id: i64) -> Vec<(proto::tipb::DagRequest, KeyRange)> {
    let rows = || table_scan(table.id, infos(table), false);
    let index = |at: usize| index_scan(table, &table.indexes[at], true, false);
    let mut name = index_prefix(table.id, 2);
    Value::text(&format!("x{id}")).write_key(Kind::Text, &mut name);
    vec![
        (plan(vec![rows()], [0, 1]), point(record_key(table.id, id))),
        (plan(vec![rows()], [0, 1]), all_records(table.id)),
        (
            plan(vec![rows(), aggregation(vec![counted()], vec![], false)], [0]),
            all_records(table.id),
        ),
        (plan(vec![index(1)], [1]), point(name)),
        (plan(vec![index(0)], [0, 1]), all_entries(table.id, 1)),
    ]
}

#[tokio::test]
async fn locks_never_hide_values_from_plans() {
    let server = cluster(ApiMode::V1).await;
    let (mut sql, table, mut rows) = populate(&server, 1..=30).await;
    let mut other = Sql::start(&server).await;
    let before = sql.now().await;

    // While a transaction is in flight, reads at later timestamps return the transaction's lock
    // instead of a value that may be outdated.
    let new = changed(&rows[4]);
    let written = changes(&table, Some(&rows[4]), Some(&new));
    let start = other.now().await;
    other.prewrite(start, &written, TTL).await.unwrap();
    let commit = other.now().await;
    let now = sql.now().await;
    for (plan, range) in access_paths(&table, 5) {
        let region = sql.region(&range.start).await;
        let data = prost::Message::encode_to_vec(&plan);
        let range = [range];
        let response = sql
            .run_at(&region, 103, now, &data, &range)
            .await
            .expect("request should not get a region error");
        let lock = response.locked.unwrap_or_else(|| panic!("expected a lock for plan {plan:?}"));
        assert!(response.data.is_empty() && response.other_error.is_empty());
        assert!(written.contains_key(&lock.key[..]), "lock should carry the user key: {lock:?}");
        assert_eq!(&lock.primary_lock[..], &written.keys().next().unwrap()[..]);
        assert_eq!((lock.lock_version, lock.lock_ttl), (start, TTL));
        let response = sql
            .run_at(&region, 103, before, &data, &range)
            .await
            .expect("request should not get a region error");
        assert!(
            response.locked.is_none() && !response.data.is_empty(),
            "a read before the transaction's start should ignore the lock"
        );
    }

    // A concurrent read above the commit timestamp waits for the commit.
    let keys: Vec<_> = written.keys().cloned().collect();
    let (found, ()) = tokio::join!(row_by_id(&mut sql, now, &table, 5), async {
        other.commit_keys(start, commit, &keys[..1]).await.unwrap();
    });
    assert_eq!(found.unwrap()[1], Value::Int(99));
    rows[4] = new;

    // The writer never commits its secondary keys, as if it had crashed, so the readers commit
    // them.
    for (plan, range) in access_paths(&table, 5) {
        select_checked(&mut sql, &table, &rows, &plan, &[range]).await;
    }
    assert_eq!(row_by_id(&mut sql, before, &table, 5).await.unwrap()[1], Value::Int(-5));

    // A writer that crashed before committing its primary key leaves no data and does not block
    // other transactions.
    let new = changed(&row(6));
    let written = Changes::from_iter(changes(&table, Some(&rows[5]), Some(&new)));
    let start = other.now().await;
    other.prewrite(start, &written, 1).await.unwrap();
    for (plan, range) in access_paths(&table, 6) {
        select_checked(&mut sql, &table, &rows, &plan, &[range]).await;
    }
    let start = sql.now().await;
    sql.commit(start, &changes(&table, Some(&rows[5]), None)).await.unwrap();
    let now = sql.now().await;
    assert_eq!(count(&mut sql, now, &table).await, 29);
}

#[tokio::test]
async fn only_one_of_two_conflicting_writers_commits() {
    let server = cluster(ApiMode::V1).await;
    let (mut sql, table, rows) = populate(&server, 1..=5).await;
    let mut other = Sql::start(&server).await;
    let first = sql.now().await;
    let second = other.now().await;
    let written = changes(&table, Some(&rows[0]), Some(&changed(&rows[0])));
    sql.commit(first, &written).await.unwrap();
    other.commit(second, &changes(&table, Some(&rows[0]), None)).await.unwrap_err();
    // The failed transaction left no data behind, and its snapshot is unchanged.
    assert_eq!(row_by_id(&mut other, second, &table, 1).await.unwrap()[1], Value::Int(-9));
    let now = other.now().await;
    assert_eq!(row_by_id(&mut other, now, &table, 1).await.unwrap()[1], Value::Int(99));
    assert_eq!(count(&mut other, now, &table).await, 5);
    other.commit(now, &changes(&table, Some(&changed(&rows[0])), None)).await.unwrap();
    assert_eq!(count(&mut other, now, &table).await, 5, "a snapshot should not see later commits");
    let now = other.now().await;
    assert_eq!(count(&mut other, now, &table).await, 4);
}
