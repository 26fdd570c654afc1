//! An engine that counts its puts, deletes, point reads and iterators.

use std::{
    borrow::Cow,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use engine::{ColumnFamily, Engine, Iter, Progress, Result, Snapshot, Statistics, WriteBatch};
use types::{Bytes, KeyRange};

use crate::meter;

static OPERATIONS: AtomicUsize = AtomicUsize::new(0);

/// Returns the number of operations on all engines so far.
pub(crate) fn operations() -> usize {
    OPERATIONS.load(Ordering::Relaxed)
}

/// Wraps an engine or a snapshot.
#[derive(Debug)]
pub(crate) struct Counted<T: ?Sized>(pub(crate) Arc<T>);

/// Forwards methods. Each call counts as the given number of operations.
macro_rules! forward {
    ($($count:expr => $method:ident($($name:ident: $type:ty),*) -> $result:ty;)*) => {$(
        fn $method(&self, $($name: $type),*) -> $result {
            OPERATIONS.fetch_add($count, Ordering::Relaxed);
            self.0.$method($($name),*)
        }
    )*};
}

impl Engine for Counted<dyn Engine> {
    fn inner(&self) -> Option<&dyn Engine> {
        Some(&*self.0)
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        meter::exclude_allocations(1);
        Ok(Arc::new(Counted(self.0.snapshot()?)))
    }

    forward! {
        batch.len() => write(batch: WriteBatch) -> Result<()>;
        1 => sync() -> Result<()>;
        1 => flush() -> Result<()>;
        1 => compact() -> Result<()>;
        1 => ingest(name: &str, ranges: &[(ColumnFamily, KeyRange)]) -> Result<()>;
        1 => approximate_size(cf: ColumnFamily, range: &KeyRange) -> Result<u64>;
        1 => middle_key(cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>>;
        0 => check_poison() -> Result<()>;
        0 => progress() -> Progress;
        0 => statistics() -> Statistics;
    }
}

impl Snapshot for Counted<dyn Snapshot> {
    forward! {
        1 => get(cf: ColumnFamily, key: &[u8]) -> Result<Option<Bytes>>;
        1 => newest(key: &[u8]) -> Result<Option<(u64, Bytes)>>;
        1 => value_of(key: &[u8], version: u64, value_version: u64) -> Result<Option<Bytes>>;
        1 => iter(cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>>;
        1 => iter_bounded(cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>>;
        1 => scan(cf: ColumnFamily, range: &KeyRange) -> Result<Box<dyn Iter>>;
        0 => prefetch(cf: ColumnFamily, keys: &[Cow<'_, [u8]>]) -> ();
    }
}
