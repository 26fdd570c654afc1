//! Generates random executor chains and key ranges.

use proto::tipb::{ColumnInfo, Executor, Expr, ExprType, FieldType};
use sql_oracle::{
    plan::{
        aggregate, aggregation, field_type, index_scan, infos, int, kind_of, limit, plan,
        projection, selection, table_scan, top_n,
    },
    table::{Entry, Table, all_entries, all_records, point},
    value::{Kind, YEAR},
};
use types::KeyRange;

use super::{Case, generator::Generator};

impl Generator {
    pub(super) fn case(&mut self) -> Case {
        let (table, rows) = self.table();
        let index = self.rng.usize(..2 * table.indexes.len() + 1);
        let desc = self.percent(30);

        let mut executors = Vec::new();
        let ranges;
        let scanned: Vec<ColumnInfo>;
        if let Some(index) = table.indexes.get(index) {
            let entries: Vec<_> = rows.iter().map(|row| table.index_entry(index, row)).collect();
            let with_handle = self.percent(60);
            let mut scan = index_scan(&table, index, with_handle, desc);
            ranges = self.ranges(entries, all_entries(table.id, index.id));
            let message = scan.idx_scan.as_mut().unwrap();
            scanned = message.columns.clone();
            if ranges.len() == 1 {
                // TinySQL sets `unique` only when it looks up a value for every indexed column, so
                // the flag may be false even for a unique index.
                message.unique = Some(index.unique && self.percent(50));
            }
            executors.push(scan);
        } else {
            let entries = rows.iter().map(|row| table.record(row)).collect();
            ranges = self.ranges(entries, all_records(table.id));
            scanned = self.some_columns(&table);
            executors.push(table_scan(table.id, scanned.clone(), desc));
        }

        let mut columns: Vec<FieldType> = scanned.iter().map(type_of).collect();
        let steps = *self.pick(&[0, 1, 1, 1, 1, 2, 2, 2, 3, 4]);
        for _ in 0..steps {
            executors.extend(self.step(&mut columns));
        }

        let mut offsets: Vec<usize> = (0..columns.len()).collect();
        if self.percent(30) {
            let count = self.rng.usize(1..4);
            offsets = (0..count).map(|_| self.rng.usize(..columns.len())).collect();
        }

        let locked = self.locked(&table.entries(&rows));
        Case { table, rows, locked, plan: plan(executors, offsets), ranges }
    }

    fn some_columns(&mut self, table: &Table) -> Vec<ColumnInfo> {
        let mut columns = infos(table);
        if table.handle.is_none() && self.percent(50) {
            columns.push(table.handle_column().info(true));
        }
        self.rng.shuffle(&mut columns);
        if self.percent(50) {
            columns.truncate(self.rng.usize(1..=columns.len()));
        }
        columns
    }

    fn locked(&mut self, entries: &[Entry]) -> Vec<Vec<u8>> {
        if entries.is_empty() || !self.percent(6) {
            return Vec::new();
        }
        vec![self.pick(entries).key.clone()]
    }

    /// Generates sorted, non-overlapping key ranges.
    fn ranges(&mut self, mut entries: Vec<Entry>, all: KeyRange) -> Vec<KeyRange> {
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        if entries.is_empty() || self.percent(40) {
            return vec![all];
        }

        let mut ranges = Vec::new();
        for _ in 0..*self.pick(&[1, 1, 1, 2, 3, 10, 100]) {
            let Entry { mut key, value, .. } = self.pick(&entries).clone();
            if value == b"0" {
                // Strip the handle to cover all index entries with these values.
                key.truncate(key.len() - 9);
            }
            if self.percent(10) {
                // Perturb the key, so that it often matches nothing.
                *key.last_mut().unwrap() ^= 1;
            }
            ranges.push(match self.rng.u8(..10) {
                0..6 => point(key),
                6..7 => KeyRange::new(key.clone(), [&key[..], b"\0"].concat()),
                _ => KeyRange::new(key, self.pick(&entries).key.clone()),
            });
        }

        // Keep only valid ranges that do not overlap.
        ranges.retain(|range| range.start < range.end && all.covers(range));
        ranges.sort_by(|a, b| (&a.start, &a.end).cmp(&(&b.start, &b.end)));
        let mut disjoint: Vec<KeyRange> = Vec::new();
        for range in ranges {
            if disjoint.last().is_none_or(|last| last.end <= range.start) {
                disjoint.push(range);
            }
        }
        if disjoint.is_empty() { vec![all] } else { disjoint }
    }

    /// Generates the next executor, or a sort followed by a stream aggregation.
    fn step(&mut self, columns: &mut Vec<FieldType>) -> Vec<Executor> {
        match self.rng.u8(..100) {
            0..40 => {
                let count = self.rng.usize(1..4);
                let condition = |generator: &mut Generator| {
                    let kind = if generator.percent(90) { Kind::Int } else { generator.kind() };
                    generator.expr(kind, columns, 3)
                };
                vec![selection((0..count).map(|_| condition(self)).collect())]
            }
            40..65 => self.aggregation(columns),
            65..80 => {
                let count = self.rng.usize(1..3);
                let items = (0..count).map(|_| (self.any(columns), self.percent(50))).collect();
                vec![top_n(items, self.row_limit())]
            }
            80..92 => vec![limit(self.row_limit())],
            _ => {
                let count = self.rng.usize(1..4);
                let exprs: Vec<Expr> = (0..count).map(|_| self.any(columns)).collect();
                *columns = exprs.iter().map(|expr| expr.field_type.clone().unwrap()).collect();
                vec![projection(exprs)]
            }
        }
    }

    fn row_limit(&mut self) -> u64 {
        match self.rng.u8(..100) {
            0..3 => 0,
            3..6 => u64::MAX,
            6..70 => self.rng.u64(1..10),
            _ => self.rng.u64(10..1_500),
        }
    }

    fn any(&mut self, columns: &[FieldType]) -> Expr {
        let kind = self.kind();
        let depth = *self.pick(&[0, 0, 1, 2]);
        self.expr(kind, columns, depth)
    }

    fn aggregation(&mut self, columns: &mut Vec<FieldType>) -> Vec<Executor> {
        let groups = *self.pick(&[0, 0, 1, 1, 2]);
        let group_by: Vec<Expr> = (0..groups).map(|_| self.any(columns)).collect();
        let functions = self.rng.usize(usize::from(groups == 0)..4);
        let functions: Vec<Expr> = (0..functions).map(|_| self.function(columns)).collect();

        let mut results = Vec::new();
        for function in &functions {
            if matches!(function.tp(), ExprType::Count | ExprType::Avg) {
                results.push(field_type(Kind::Int));
            }
            if function.tp() != ExprType::Count {
                results.push(function.field_type.clone().unwrap());
            }
        }
        results.extend(group_by.iter().map(|expr| expr.field_type.clone().unwrap()));
        *columns = results;

        let streamed = self.percent(15);
        let mut steps = Vec::new();
        if streamed && !group_by.is_empty() {
            // Sort by the group-by expressions, so that the rows of each group are adjacent.
            let order = group_by.iter().map(|expr| (expr.clone(), false)).collect();
            steps.push(top_n(order, u64::MAX));
        }
        steps.push(aggregation(functions, group_by, streamed));
        steps
    }

    fn function(&mut self, columns: &[FieldType]) -> Expr {
        let functions = [
            ExprType::Count,
            ExprType::Sum,
            ExprType::Avg,
            ExprType::Min,
            ExprType::Max,
            ExprType::First,
        ];
        let tp = *self.pick(&functions);
        if tp == ExprType::Count && self.percent(50) {
            return aggregate(tp, field_type(Kind::Int), vec![int(1)]);
        }

        let arg = self.any(columns);
        let arg_type = arg.field_type.clone().unwrap();
        let result = match (tp, kind_of(&arg)) {
            (ExprType::Count, _) => field_type(Kind::Int),
            (ExprType::Sum | ExprType::Avg, Some(Kind::Int | Kind::Uint))
                if arg_type.tp() != YEAR =>
            {
                field_type(Kind::Int)
            }
            (ExprType::Sum | ExprType::Avg, _) => field_type(Kind::Real),
            _ => arg_type,
        };
        aggregate(tp, result, vec![arg])
    }
}

/// Returns the field type for references to a scanned column.
fn type_of(info: &ColumnInfo) -> FieldType {
    FieldType { tp: info.tp, flag: Some(info.flag() as u32), ..FieldType::default() }
}
