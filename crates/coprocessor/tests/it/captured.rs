//! Runs plans captured from a real TinySQL server and checks their results against the oracle.

use prost::Message;
use proto::tipb::{ColumnInfo, DagRequest};
use sql_oracle::{
    eval::Failure,
    table::{Column, Index, Row, Table, all_entries, all_records},
};
use types::KeyRange;

use crate::random::{Case, Generator};

const CAPTURED: &str = include_str!("captured/tinysql.txt");

/// Returns the captured plans, each with the first key range of its request.
pub(crate) fn captured() -> Vec<(KeyRange, Vec<u8>)> {
    let hex = |text: &str| -> Vec<u8> {
        let bytes = text.as_bytes().chunks(2).map(|two| std::str::from_utf8(two).unwrap());
        bytes.map(|two| u8::from_str_radix(two, 16).unwrap()).collect()
    };
    let lines = CAPTURED.lines().filter(|line| !line.starts_with('#'));
    let read = |line: &str| {
        let [start, end, plan] =
            <[&str; 3]>::try_from(line.split(' ').collect::<Vec<_>>()).unwrap();
        (KeyRange::new(hex(start), hex(end)), hex(plan))
    };
    lines.map(read).collect()
}

/// Builds a table with the columns and index that the plan scans.
fn table_for(plan: &DagRequest) -> Table {
    let table_scan = &plan.executors[0].tbl_scan;
    let index_scan = &plan.executors[0].idx_scan;
    let infos: &[ColumnInfo] = match (table_scan, index_scan) {
        (Some(scan), _) => &scan.columns,
        (None, scan) => &scan.as_ref().unwrap().columns,
    };

    let columns_info: Vec<_> = infos.iter().filter(|info| info.column_id() != -1).collect();
    let column = |info: &&ColumnInfo| Column::new(info.column_id(), info.tp(), info.flag() as u32);
    let handle = columns_info.iter().position(|info| info.pk_handle());
    let indexes = index_scan.iter().map(|scan| Index {
        id: scan.index_id(),
        unique: scan.unique(),
        columns: (0..columns_info.len()).filter(|&at| handle != Some(at)).collect(),
    });

    let id = match table_scan {
        Some(scan) => scan.table_id(),
        None => index_scan.as_ref().unwrap().table_id(),
    };
    Table {
        id,
        columns: columns_info.iter().map(column).collect(),
        handle,
        indexes: indexes.collect(),
    }
}

#[test]
fn captured_tinysql_plans_match_oracle() {
    let plans = captured();
    assert!(plans.len() > 20);

    let total = 2 * plans.len();
    let mut succeeded = 0;
    for (number, (range, bytes)) in plans.into_iter().enumerate() {
        let plan = DagRequest::decode(&bytes[..]).unwrap();
        let table = table_for(&plan);
        let mut rows = Generator::without_extremes(number as u64).rows(&table, 200);
        if let Some(index) = table.indexes.first().filter(|index| index.unique) {
            let mut keys = std::collections::BTreeSet::new();
            rows.retain(|row: &Row| keys.insert(table.index_entry(index, row).key));
        }

        let all = match table.indexes.first() {
            Some(index) => all_entries(table.id, index.id),
            None => all_records(table.id),
        };
        for ranges in [vec![range], vec![all]] {
            let case = Case {
                table: table.clone(),
                rows: rows.clone(),
                locked: Vec::new(),
                plan: plan.clone(),
                ranges,
            };
            let (expected, verdict) = case.run();
            verdict.unwrap_or_else(|mismatch| panic!("plan {number}: {mismatch}\n{plan:?}"));
            succeeded += usize::from(expected.failure.is_none());
            assert!(!matches!(expected.failure, Some(Failure::Invalid(_))), "plan {number}");
        }
    }

    assert!(
        succeeded >= total * 9 / 10,
        "only {succeeded} of {total} runs are expected to return rows"
    );
}
