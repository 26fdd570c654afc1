//! The TopN executor (`ORDER BY ... LIMIT n`), which can also keep the first rows of each
//! partition.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::rc::Rc;
use std::{iter, mem, vec};

use crate::Result;
use crate::batch::Batch;
use crate::context::{Context, Dialect};
use crate::exec::Executor;
use crate::exec::groups::Groups;
use crate::exec::key::{KeyColumns, SortKey};
use crate::expr::RowError;
use crate::rows::Schema;

/// Keeps the first N rows of each partition in sort order. Partitions are output in order of first
/// appearance, and their rows need not be adjacent in the input.
///
/// For TinySQL the sort is stable. For TiDB the heap orders equal rows, as it does in TiKV, because
/// TiDB's tests depend on that order.
#[derive(Debug)]
pub(crate) struct TopN<'p> {
    order_by: KeyColumns<'p>,
    partition_by: KeyColumns<'p>,
    schema: Rc<Schema>,
    partitions: Groups,
    top: Heaps,
    /// The sorted output rows. Set once the input has ended.
    sorted: Option<iter::Flatten<vec::IntoIter<Vec<Entry>>>>,
}

/// A row. Entries are ordered by their sort key, and then by their number.
#[derive(Debug)]
struct Entry {
    key: SortKey,
    number: u64,
    row: Vec<u8>,
}

impl Ord for Entry {
    fn cmp(&self, other: &Entry) -> Ordering {
        (&self.key, self.number).cmp(&(&other.key, other.number))
    }
}

impl PartialOrd for Entry {
    fn partial_cmp(&self, other: &Entry) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Entry {}

/// A bounded max-heap of rows for each partition. The top of a heap is the row that sorts last,
/// which is the next row to be evicted.
#[derive(Debug, Default)]
struct Heaps {
    limit: usize,
    heaps: Vec<BinaryHeap<Entry>>,
    /// The total number of rows in the heaps.
    rows: usize,
    /// The total size in bytes of the keys and rows in the heaps.
    entry_bytes: usize,
    /// The number of the next entry, which breaks ties. It stays 0 unless the sort is stable.
    count: u64,
}

impl<'p> TopN<'p> {
    /// Creates an executor that returns the first `limit` rows of each partition. If `partition_by`
    /// is empty, all rows form one partition.
    pub(crate) fn new(
        order_by: KeyColumns<'p>,
        partition_by: KeyColumns<'p>,
        limit: u64,
        schema: Rc<Schema>,
    ) -> TopN<'p> {
        let top = Heaps { limit: usize::try_from(limit).unwrap_or(usize::MAX), ..Heaps::default() };
        TopN { order_by, partition_by, schema, partitions: Groups::default(), top, sorted: None }
    }
}

impl Heaps {
    /// Inserts a row if it sorts among the first `limit` rows of its partition so far. To avoid an
    /// allocation, this may swap `key` with the key of the evicted row.
    #[inline]
    fn offer(&mut self, partition: usize, key: &mut SortKey, row: &[u8]) {
        if partition == self.heaps.len() {
            self.heaps.push(BinaryHeap::with_capacity(1));
        }

        let heap = &mut self.heaps[partition];
        if heap.len() < self.limit {
            self.rows += 1;
            self.entry_bytes += key.memory() + row.len();
            heap.push(Entry { key: key.clone(), number: self.count, row: row.to_vec() });
        } else if let Some(mut last) = heap.peek_mut()
            && *key < last.key
        {
            // Replace the worst entry, and reuse its buffers.
            self.entry_bytes =
                self.entry_bytes + key.memory() + row.len() - last.key.memory() - last.row.len();
            mem::swap(&mut last.key, key);
            last.number = self.count;
            last.row.clear();
            last.row.extend_from_slice(row);
        }
    }
}

impl Executor for TopN<'_> {
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), RowError> {
        self.order_by.load(batch, cx)?;
        self.partition_by.load(batch, cx)?;
        let columns = self.order_by.run(batch, cx)?;
        let partitions = self.partitions.assign(&self.partition_by, batch, cx)?;
        let mut key = SortKey::default();
        let is_stable = cx.dialect() == Dialect::TinySql;
        for (nth, position) in batch.positions().iter().enumerate() {
            self.top.count += u64::from(is_stable);
            self.order_by.write_sort_key(&columns, nth, &mut key, cx)?;
            self.top.offer(partitions.group(nth), &mut key, batch.row(position));
        }
        drop(columns);
        batch.truncate(0);
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.top.limit == 0
    }

    fn drain(&mut self, batch: &mut Batch, _: &mut Context<'_>) -> Result<()> {
        let heaps = &mut self.top.heaps;
        let sorted = self.sorted.get_or_insert_with(|| {
            let sorted = mem::take(heaps).into_iter().map(BinaryHeap::into_sorted_vec);
            sorted.collect::<Vec<_>>().into_iter().flatten()
        });
        batch.reset(&self.schema);
        while !batch.is_full()
            && let Some(entry) = sorted.next()
        {
            self.top.entry_bytes -= entry.row.len();
            batch.push_encoded(&entry.row);
        }
        Ok(())
    }

    fn buffered_rows(&self) -> Option<usize> {
        Some(self.top.rows)
    }

    fn memory(&self) -> usize {
        // A heap doubles its capacity when it grows.
        let entries = 2 * self.top.rows * size_of::<Entry>();
        let heaps = self.top.heaps.capacity() * size_of::<BinaryHeap<Entry>>();
        self.top.entry_bytes + entries + heaps + self.partitions.memory()
    }
}
