//! Tests ADD INDEX, which backfills a new index while other sessions keep writing to the table.

use sql_oracle::{
    outcome::Outcome,
    plan::{index_scan, infos, limit, plan, table_scan},
    table::{Index, Row, Table, all_entries, all_records, record_key},
    value::Value,
};
use types::{ApiMode, KeyRange};

use super::{Change, Changes, Sql, changes, populate, row, select_checked};
use crate::common::cluster;

const ROWS: i64 = 200;
/// The flags that TinySQL sets on its internal queries. They mark a SELECT statement in strict
/// mode, in which no errors are ignored.
const IN_SELECT: u64 = 32;

/// Returns the largest row ID.
async fn last_id(sql: &mut Sql, table: &Table) -> i64 {
    let scan = table_scan(table.id, vec![table.columns[0].info(true)], true);
    let mut plan = plan(vec![scan, limit(1)], [0]);
    plan.flags = Some(IN_SELECT);
    let now = sql.now().await;
    let mut last = i64::MIN;
    for part in sql.select(now, &plan, &[all_records(table.id)]).await {
        let Outcome::Rows(response) = part.outcome else { panic!("{part:?}") };
        for row in response.rows {
            let Value::Int(id) = row[0] else { panic!("{row:?}") };
            last = last.max(id as i64);
        }
    }
    last
}

/// Backfills the index for the rows in `range`, retrying if any of those rows changes concurrently.
async fn backfill(sql: &mut Sql, table: &Table, index: &Index, range: KeyRange) {
    let mut plan = plan(vec![table_scan(table.id, infos(table), false)], 0..table.columns.len());
    plan.flags = Some(IN_SELECT);

    loop {
        let start = sql.now().await;
        let mut changes = Changes::new();
        for part in sql.select(start, &plan, std::slice::from_ref(&range)).await {
            let Outcome::Rows(response) = part.outcome else { panic!("{part:?}") };
            for values in response.rows {
                let Value::Int(id) = values[0] else { panic!("{values:?}") };
                let values = values.into_iter().map(Some).collect();
                let entry = table.index_entry(index, &Row { values, ..row(id as i64) });
                changes.insert(entry.key, Change::Put(entry.value));
                // Lock the row, so that a concurrent update causes a conflict.
                changes.insert(record_key(table.id, id as i64), Change::Lock);
            }
        }

        if sql.commit(start, &changes).await.is_ok() {
            return;
        }
    }
}

#[tokio::test]
async fn index_backfill_with_concurrent_writes_is_complete() {
    let server = cluster(ApiMode::V1).await;
    let (mut sql, mut table, mut rows) = populate(&server, 1..=ROWS).await;
    let mut writer = Sql::start(&server).await;

    // From here on, every write to a row also updates the new index.
    let index = Index { id: 3, unique: false, columns: vec![3] };
    table.indexes.push(index.clone());

    let writes = async {
        for number in 0..100 {
            let at = (number * 37 % ROWS) as usize;
            let mut new = rows[at].clone();
            new.values[3] = Some(Value::Real(-(number as f64)));
            loop {
                let start = writer.now().await;
                let changes = changes(&table, Some(&rows[at]), Some(&new));
                if writer.commit(start, &changes).await.is_ok() {
                    break;
                }
            }
            rows[at] = new;
        }
    };

    let filling = async {
        let last = last_id(&mut sql, &table).await;
        assert_eq!(last, ROWS);
        for first in (1..=last).step_by(16) {
            let range = KeyRange::new(
                record_key(table.id, first),
                record_key(table.id, (first + 16).min(last + 1)),
            );
            backfill(&mut sql, &table, &index, range).await;
        }
    };
    tokio::join!(writes, filling);

    let plan = plan(vec![index_scan(&table, &index, true, false)], [0, 1]);
    let ranges = [all_entries(table.id, index.id)];
    let found = select_checked(&mut sql, &table, &rows, &plan, &ranges).await;
    assert_eq!(found.len() as i64, ROWS);
}
