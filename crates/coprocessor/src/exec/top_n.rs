//! The TopN executor (`ORDER BY ... LIMIT n`).

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::rc::Rc;
use std::vec;

use crate::Result;
use crate::batch::Batch;
use crate::codec::datum::Datum;
use crate::context::Context;
use crate::exec::Executor;
use crate::exec::row_wise::run_all;
use crate::expr::{Program, RowError, Vector};
use crate::rows::Schema;
use crate::value::Type;

/// Keeps the first N rows in sort order. The sort is stable.
#[derive(Debug)]
pub(crate) struct TopN<'p> {
    order_by: Vec<Program<'p>>,
    orders: Vec<Order>,
    schema: Rc<Schema>,
    top: BoundedHeap,
    /// The sorted output rows. Set once the input has ended.
    sorted: Option<vec::IntoIter<Entry>>,
}

/// A sort direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Ascending,
    Descending,
}

#[derive(Debug)]
struct Entry {
    /// The memcomparable sort key.
    key: Vec<u8>,
    number: u64,
    row: Vec<u8>,
}

/// A bounded max-heap of rows. The top of the heap is the row that sorts last, which is the next
/// row to be evicted.
#[derive(Debug)]
struct BoundedHeap {
    limit: usize,
    heap: BinaryHeap<Entry>,
    /// The total size in bytes of the keys and rows in the heap.
    entry_bytes: usize,
    /// The number of rows offered so far. Used as a sequence number to break ties.
    count: u64,
}

impl<'p> TopN<'p> {
    /// Creates an executor that returns the first `limit` rows, sorted by the expressions in
    /// `order_by`.
    pub(crate) fn new(
        order_by: Vec<(Program<'p>, Order)>,
        limit: u64,
        schema: Rc<Schema>,
    ) -> TopN<'p> {
        let (order_by, orders) = order_by.into_iter().unzip();
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        let top = BoundedHeap { limit, heap: BinaryHeap::new(), entry_bytes: 0, count: 0 };
        TopN { order_by, orders, schema, top, sorted: None }
    }
}

impl BoundedHeap {
    /// Inserts a row if it sorts among the first `limit` rows seen so far. To avoid an allocation,
    /// this may swap `key` with the key buffer of the evicted row.
    #[inline]
    fn offer(&mut self, key: &mut Vec<u8>, row: &[u8]) {
        self.count += 1;
        if self.heap.len() < self.limit {
            self.entry_bytes += key.len() + row.len();
            self.heap.push(Entry { key: key.clone(), number: self.count, row: row.to_vec() });
        } else if let Some(mut last) = self.heap.peek_mut()
            && *key < last.key
        {
            self.entry_bytes =
                self.entry_bytes + key.len() + row.len() - last.key.len() - last.row.len();
            std::mem::swap(&mut last.key, key);
            last.number = self.count;
            last.row.clear();
            last.row.extend_from_slice(row);
        }
    }
}

impl Executor for TopN<'_> {
    fn push(&mut self, batch: &mut Batch, cx: &mut Context<'_>) -> Result<(), RowError> {
        for expression in &self.order_by {
            batch.load(expression.columns(), cx)?;
        }
        let columns = run_all(&self.order_by, batch, cx)?;
        let mut key = Vec::new();
        for (nth, position) in batch.positions().iter().enumerate() {
            key.clear();
            for ((column, expression), order) in
                columns.iter().zip(&self.order_by).zip(&self.orders)
            {
                let start = key.len();
                write_key(column, nth, expression.ty(), &mut key);
                if *order == Order::Descending {
                    key[start..].iter_mut().for_each(|byte| *byte = !*byte);
                }
                cx.grow(key.len() - start)?;
            }
            self.top.offer(&mut key, batch.row(position));
        }
        drop(columns);
        batch.truncate(0);
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.top.limit == 0
    }

    fn drain(&mut self, batch: &mut Batch, _: &mut Context<'_>) -> Result<()> {
        let heap = &mut self.top.heap;
        let sorted =
            self.sorted.get_or_insert_with(|| std::mem::take(heap).into_sorted_vec().into_iter());
        batch.reset(&self.schema);
        while !batch.is_full()
            && let Some(entry) = sorted.next()
        {
            batch.push_row(|row| row.extend_from_slice(&entry.row));
        }
        Ok(())
    }

    fn memory(&self) -> usize {
        self.top.entry_bytes + self.top.heap.capacity() * size_of::<Entry>()
    }
}

/// Appends the memcomparable encoding of a value. The encoding is prefix-free, so sort keys can be
/// concatenated.
#[inline]
fn write_key(vector: &Vector<'_>, nth: usize, ty: Type, out: &mut Vec<u8>) {
    let datum = match vector {
        _ if vector.is_null(nth) => Datum::Null,
        Vector::Int(items) if ty == Type::Uint => Datum::Uint(items.values[nth] as u64),
        Vector::Int(items) => Datum::Int(items.values[nth]),
        Vector::Real(items) => Datum::Real(items.values[nth]),
        Vector::Bytes(items) => Datum::Bytes(Cow::Borrowed(&items.values[nth])),
    };
    datum.write_key(out);
}

impl Ord for Entry {
    fn cmp(&self, other: &Entry) -> Ordering {
        self.key.cmp(&other.key).then(self.number.cmp(&other.number))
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
