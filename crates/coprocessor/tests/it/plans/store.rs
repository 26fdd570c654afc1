//! The in-memory table used by the golden scripts.

use std::collections::BTreeMap;
use std::ops::Bound;

use coprocessor::codec::{datum::Datum, key, row::RowWriter};
use coprocessor::{Direction, Result, Source};
use proto::tipb::{ColumnInfo, DagRequest};
use types::{Bytes, KeyRange};

use super::Fallible;

pub(crate) const TABLE: i64 = 24;
pub(crate) const INDEX_A: i64 = 1;
pub(crate) const INDEX_B: i64 = 2;

/// The name, MySQL type code and flags of each column. A column's ID is its position in this list,
/// starting at 1.
const COLUMNS: [(&str, i32, i32); 6] =
    [("id", 8, 3), ("a", 3, 8), ("b", 15, 4), ("c", 5, 0), ("u", 8, 32), ("d", 1, 0)];

/// An in-memory [`Source`] that counts its accesses.
#[derive(Default)]
pub(crate) struct Store {
    pairs: BTreeMap<Vec<u8>, Vec<u8>>,
    /// The unread part of the current range.
    range: Option<(KeyRange, Direction)>,
    last: Option<(Vec<u8>, Vec<u8>)>,
    trace: BTreeMap<&'static str, usize>,
}

/// Returns the `ColumnInfo` of the named column.
pub(crate) fn column(name: &str) -> Fallible<ColumnInfo> {
    let at = COLUMNS.iter().position(|(column, _, _)| *column == name);
    let at = at.ok_or_else(|| format!("unknown column {name}"))?;
    let mut default = Vec::new();
    if name == "d" {
        Datum::Int(7).write_value(&mut default);
    }
    Ok(ColumnInfo {
        column_id: Some(at as i64 + 1),
        tp: Some(COLUMNS[at].1),
        flag: Some(COLUMNS[at].2),
        default_val: (!default.is_empty()).then(|| default.into()),
        pk_handle: Some(name == "id"),
        ..ColumnInfo::default()
    })
}

/// Returns the key range of the whole table or index that a plan scans.
pub(crate) fn all_of(plan: &DagRequest) -> KeyRange {
    let start = match &plan.executors[0].idx_scan {
        Some(scan) => key::index_key(scan.table_id(), scan.index_id(), &[], None),
        None => key::record_key(TABLE, 0)[..11].to_vec(),
    };
    let end = types::key::prefix_end(&start);
    KeyRange::new(start, end)
}

impl Store {
    /// Inserts a row, given as its handle followed by `column=value` pairs.
    pub(crate) fn add(&mut self, row: &str) -> Fallible<()> {
        let mut writer = RowWriter::new();
        let mut a = Datum::Null;
        let mut b = Datum::Null;
        let (handle, cells) = row.split_once(' ').unwrap_or((row, ""));
        let handle: i64 = handle.parse()?;

        for cell in cells.split_whitespace() {
            let (name, value) = cell.split_once('=').ok_or("expected column=value")?;
            let id = column(name)?.column_id() as u32;
            match (name, value) {
                (_, "NULL") => writer.null(id),
                ("b", text) => {
                    b = Datum::Bytes(text.as_bytes().to_vec().into());
                    writer.bytes(id, text.as_bytes())
                }
                ("c", real) => writer.real(id, real.parse()?),
                ("u", uint) => writer.uint(id, uint.parse()?),
                (_, int) => {
                    let int = int.parse()?;
                    if name == "a" {
                        a = Datum::Int(int);
                    }
                    writer.int(id, int)
                }
            };
        }

        self.pairs.insert(key::record_key(TABLE, handle), writer.finish());
        self.pairs.insert(key::index_key(TABLE, INDEX_A, &[a], Some(handle)), b"0".to_vec());
        let (key, value) = match b {
            Datum::Null => (key::index_key(TABLE, INDEX_B, &[b], Some(handle)), b"0".to_vec()),
            _ => (key::index_key(TABLE, INDEX_B, &[b], None), handle.to_be_bytes().to_vec()),
        };
        self.pairs.insert(key, value);
        Ok(())
    }

    /// Returns the formatted access counts and resets them.
    pub(crate) fn take_trace(&mut self) -> String {
        let trace = std::mem::take(&mut self.trace);
        let trace: Vec<_> =
            trace.iter().map(|(access, count)| format!("{access}: {count}")).collect();
        trace.join(", ")
    }

    fn record_access(&mut self, access: &'static str) {
        *self.trace.entry(access).or_default() += 1;
    }
}

impl Source for Store {
    fn seek(&mut self, range: &KeyRange, direction: Direction, keys_only: bool) -> Result<()> {
        self.range = Some((range.clone(), direction));
        self.record_access(if keys_only { "key-only scans" } else { "key-value scans" });
        Ok(())
    }

    fn next(&mut self) -> Result<Option<(&[u8], &[u8])>> {
        let (range, direction) = self.range.as_mut().expect("seek must be called before next");
        let end =
            if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        if range.is_empty() {
            return Ok(None);
        }

        let mut pairs = self.pairs.range::<[u8], _>((Bound::Included(&range.start[..]), end));
        let next = match direction {
            Direction::Forward => pairs.next(),
            Direction::Reverse => pairs.next_back(),
        };
        self.last = next.map(|(key, value)| (key.clone(), value.clone()));

        // Shrink the range to exclude the returned key.
        if let Some((key, _)) = &self.last {
            match direction {
                Direction::Forward => range.start = [&key[..], &[0]].concat().into(),
                Direction::Reverse => range.end = key.clone().into(),
            }
            self.record_access("rows");
        }
        Ok(self.last.as_ref().map(|(key, value)| (&key[..], &value[..])))
    }

    fn visit(&mut self, needs_keys: bool, visitor: &mut coprocessor::Visitor<'_>) -> Result<()> {
        loop {
            let before = (self.range.clone(), self.trace.clone());
            let pair = self.next()?;
            if !pair.is_some_and(|(key, value)| visitor(if needs_keys { key } else { &[] }, value))
            {
                (self.range, self.trace) = before;
                return Ok(());
            }
        }
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>> {
        self.record_access("point gets");
        Ok(self.pairs.get(key).map(|value| Bytes::copy_from_slice(value)))
    }
}
