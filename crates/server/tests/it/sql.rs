//! Emulates TinySQL to test the requests that a SQL layer sends, from startup through to statistics
//! collection. Plans are built by hand. Results are checked against the oracle, a reference
//! implementation in the crate `sql-oracle`.

mod client;
mod history;
mod index;
mod locks;
mod lookup;
mod request;
mod snapshots;
mod statements;
mod txn;

use proto::{
    kvrpcpb::SplitRegionRequest,
    tikvpb::tikv_client::TikvClient,
    tipb::{DagRequest, Expr},
};
use server::Server;
use sql_oracle::{
    eval::Failure,
    expect,
    outcome::Outcome,
    plan,
    table::{Column, Format, Index, Row, Table, all_records, point, record_key},
    value::{UNSIGNED, Value},
};
use types::{ApiMode, KeyRange};

use crate::common::cluster;
use client::{Sql, bootstrap_key};
use txn::{Change, Changes};

/// Returns the test table:
/// `t(id bigint primary key, a int, b varchar(32), c double, u bigint unsigned, d int default 7, key ia(a), unique ub(b))`.
/// Column `d` was added after the table was created.
fn table() -> Table {
    let types = [(8, 3), (3, 8), (15, 4), (5, 0), (8, UNSIGNED), (3, 0)];
    let mut columns: Vec<_> =
        types.iter().zip(1..).map(|(&(tp, flag), id)| Column::new(id, tp, flag)).collect();
    columns[5].default = Value::Int(7);
    let indexes = vec![
        Index { id: 1, unique: false, columns: vec![1] },
        Index { id: 2, unique: true, columns: vec![2] },
    ];
    Table { id: 24, columns, handle: Some(0), indexes }
}

/// Returns the row with the given ID. Every tenth row has a NULL `b`. Rows with odd IDs have no
/// value for `d`, as if they were written before that column was added.
fn row(id: i64) -> Row {
    let b = if id % 10 == 0 { Value::Null } else { Value::text(&format!("x{id}")) };
    let values = vec![
        None,
        Some(Value::Int((id % 50 - 10).into())),
        Some(b),
        Some(Value::Real(id as f64 / 4.0)),
        Some(Value::Int(id.into())),
        (id % 2 == 0).then_some(Value::Int(id.into())),
    ];
    Row { handle: id, values, format: Format::V2 }
}

/// Returns the key changes that replace row `old` with row `new`. A missing `old` means an insert,
/// and a missing `new` means a delete.
fn changes(table: &Table, old: Option<&Row>, new: Option<&Row>) -> Changes {
    let entries =
        |row: Option<&Row>| table.entries(row.map(std::slice::from_ref).unwrap_or_default());
    let deleted = entries(old).into_iter().map(|entry| (entry.key, Change::Delete));
    let put = entries(new).into_iter().map(|entry| (entry.key, Change::Put(entry.value)));
    deleted.chain(put).collect()
}

/// Starts a session and inserts the rows with the given IDs, 100 per transaction.
async fn populate(server: &Server, ids: std::ops::RangeInclusive<i64>) -> (Sql, Table, Vec<Row>) {
    let mut sql = Sql::start(server).await;
    let table = table();
    let rows: Vec<_> = ids.map(row).collect();
    for rows in rows.chunks(100) {
        let start = sql.now().await;
        let changes = rows.iter().flat_map(|row| changes(&table, None, Some(row))).collect();
        sql.commit(start, &changes).await.unwrap();
    }
    (sql, table, rows)
}

/// Splits the region that contains `key` at that key.
async fn split(sql: &mut Sql, key: &[u8]) {
    loop {
        let region = sql.region(key).await;
        let response = sql.call_region(&region, async |channel, context| {
            let split_keys = vec![key.to_vec().into()];
            let split = SplitRegionRequest { context, split_keys, ..Default::default() };
            TikvClient::new(channel).split_region(split).await
        });
        if let Some(response) = response.await {
            return assert!(response.errors.is_empty(), "{response:?}");
        }
    }
}

/// Returns an expression that references column `at` of the table.
fn column_ref(table: &Table, at: usize) -> Expr {
    plan::column(at, table.columns[at].field_type())
}

/// Runs a plan at the current timestamp, checks each region's response against the oracle, and
/// returns all rows.
async fn select_checked(
    sql: &mut Sql,
    table: &Table,
    rows: &[Row],
    plan: &DagRequest,
    ranges: &[KeyRange],
) -> Vec<Vec<Value>> {
    let now = sql.now().await;
    let entries = table.entries(rows);
    let mut found = Vec::new();
    for part in sql.select(now, plan, ranges).await {
        let expected = expect(plan, &part.ranges, &entries, &[]);
        expected.check(&part.outcome).unwrap_or_else(|wrong| panic!("{wrong}\n{plan:?}"));
        match part.outcome {
            Outcome::Rows(response) => found.extend(response.rows),
            other => assert!(matches!(expected.failure, Some(Failure::Value(_))), "{other:?}"),
        }
    }
    found
}

#[tokio::test]
async fn bootstrap_flag_is_visible_to_later_session() {
    let server = cluster(ApiMode::V1).await;
    let mut first = Sql::start(&server).await;
    let start = first.now().await;
    assert_eq!(
        first.get(start, &bootstrap_key()).await,
        None,
        "a new cluster should have no bootstrap flag"
    );
    let flag = Changes::from([(bootstrap_key(), Change::Put(b"1".to_vec()))]);
    first.commit(start, &flag).await.unwrap();
    let mut second = Sql::start(&server).await;
    let now = second.now().await;
    assert_eq!(second.get(now, &bootstrap_key()).await.as_deref(), Some(&b"1"[..]));
}

/// Returns all columns of a row, or `None` if the row does not exist.
async fn row_by_id(sql: &mut Sql, at: u64, table: &Table, id: i64) -> Option<Vec<Value>> {
    let scan = plan::table_scan(table.id, plan::infos(table), false);
    let plan = plan::plan(vec![scan], 0..table.columns.len());
    let mut parts = sql.select(at, &plan, &[point(record_key(table.id, id))]).await;
    match parts.pop().expect("one region should respond to a point select").outcome {
        Outcome::Rows(mut response) => response.rows.pop(),
        other => panic!("{other:?}"),
    }
}

/// Returns the number of rows in the table at timestamp `at`.
async fn count(sql: &mut Sql, at: u64, table: &Table) -> i128 {
    let scan = plan::table_scan(table.id, plan::infos(table), false);
    let count = plan::aggregation(vec![plan::count()], vec![], false);
    let plan = plan::plan(vec![scan, count], [0]);
    let mut sum = 0;
    for part in sql.select(at, &plan, &[all_records(table.id)]).await {
        let Outcome::Rows(response) = part.outcome else { panic!("{part:?}") };
        // An empty region returns no rows.
        for row in response.rows {
            let [Value::Int(count)] = row[..] else { panic!("{row:?}") };
            sum += count;
        }
    }
    sum
}
