//! Generates random tables with rows and indexes.

use std::collections::BTreeSet;

use super::generator::Generator;

use sql_oracle::{
    table::{Column, Format, Index, Row, Table},
    value::{BIT, Kind, UNSIGNED, Value, YEAR},
};

/// The MySQL type codes and flags to choose from. Repeated entries are more likely to be picked.
const TYPES: [(i32, u32); 17] = [
    (8, 0),
    (8, 0),
    (3, 0),
    (3, 0),
    (1, 0),
    (2, 0),
    (9, 0),
    (8, UNSIGNED),
    (8, UNSIGNED),
    (3, UNSIGNED),
    (YEAR, 0),
    (5, 0),
    (5, 0),
    (4, 0),
    (15, 0),
    (15, 0),
    (252, 0),
];

impl Generator {
    /// Generates a table and its rows.
    pub(super) fn table(&mut self) -> (Table, Vec<Row>) {
        let mut ids = BTreeSet::new();
        for _ in 0..self.rng.usize(1..7) {
            ids.insert(if self.percent(3) {
                self.rng.i64(256..70_000)
            } else {
                self.rng.i64(1..9)
            });
        }

        let mut columns = Vec::new();
        for id in ids {
            let (tp, flag) = if self.percent(2) { (BIT, 0) } else { *self.pick(&TYPES) };
            let mut column = Column::new(id, tp, flag);
            if self.percent(30) {
                column.default = self.value(tp, column.kind());
            }
            columns.push(column);
        }

        let can_be_handle = |column: &Column| {
            matches!(column.kind(), Kind::Int | Kind::Uint) && ![BIT, YEAR].contains(&column.tp)
        };
        let handle = columns.iter().position(can_be_handle).filter(|_| self.percent(60));
        let mut table = Table { id: self.rng.i64(1..300), columns, handle, indexes: Vec::new() };
        if let Some(at) = handle {
            table.columns[at].default = Value::Null;
        }

        let max_rows = match self.rng.u8(..100) {
            0..50 => 12,
            50..90 => 80,
            90..98 => 300,
            _ => 2_500,
        };
        let rows = self.rows(&table, max_rows);

        for id in 1..=self.rng.i64(1..3) {
            let can_be_indexed = |&at: &usize| table.columns[at].tp != BIT;
            let mut columns: Vec<_> = (0..table.columns.len()).filter(can_be_indexed).collect();
            self.rng.shuffle(&mut columns);
            columns.truncate(self.rng.usize(1..3));
            if !columns.is_empty() {
                let mut index = Index { id, unique: true, columns };
                let keys: BTreeSet<_> =
                    rows.iter().map(|row| table.index_entry(&index, row).key).collect();
                index.unique = keys.len() == rows.len() && self.percent(80);
                table.indexes.push(index);
            }
        }
        (table, rows)
    }

    /// Generates fewer than `max_rows` rows. Occasionally adds two more rows, with the minimum and
    /// maximum handles.
    pub(crate) fn rows(&mut self, table: &Table, max_rows: usize) -> Vec<Row> {
        let mut handles = BTreeSet::new();
        let mut next = self.rng.i64(-20..20);
        for _ in 0..self.rng.usize(..max_rows) {
            next += if self.percent(80) { 1 } else { self.rng.i64(2..5) };
            handles.insert(next);
        }
        if self.percent(10) {
            handles.extend([i64::MIN, i64::MAX]);
        }

        // Sometimes give one column distinct values, so that the table can have a unique index.
        let distinct = self.rng.usize(..=2 * table.columns.len());
        let mut rows = Vec::new();
        for (number, handle) in handles.into_iter().enumerate() {
            let format = match self.rng.u8(..100) {
                0..90 => Format::V2,
                90..95 => Format::V2Large,
                _ => Format::V1,
            };

            let mut values = Vec::new();
            for (at, column) in table.columns.iter().enumerate() {
                let value = match column.kind() {
                    _ if self.percent(15) => Value::Null,
                    Kind::Text if at == distinct => Value::text(&format!("x{number}")),
                    Kind::Int if at == distinct && column.tp == 8 => Value::Int(number as i128 * 3),
                    kind => self.value(column.tp, kind),
                };
                values.push(Some(value));
            }
            if self.percent(20) {
                // Simulate a row that was written before the trailing columns were added.
                let from = self.rng.usize(..=values.len());
                values[from..].fill(None);
            }

            rows.push(Row { handle, values, format });
        }
        rows
    }
}
