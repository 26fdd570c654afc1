//! An in-memory engine with fault injection. Tests plan which writes fail or panic.

use std::{
    collections::VecDeque,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use engine::{ColumnFamily, Engine, Error, MemoryEngine, Result, Snapshot, Statistics, WriteBatch};
use types::{Bytes, KeyRange, sync::Mutex};

/// An in-memory engine whose writes follow a fault plan.
pub(crate) struct PlannedEngine {
    pub(crate) memory: MemoryEngine,
    plan: Mutex<VecDeque<Outcome>>,
    /// The size of the largest write batch so far, in bytes.
    pub(crate) largest_batch: AtomicUsize,
}

/// The planned outcome of a write or range deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The operation succeeds.
    Success,
    /// The operation fails with a disk full error and writes nothing.
    DiskFull,
    /// The operation panics.
    Panic,
}

impl PlannedEngine {
    /// Creates an empty engine with no planned faults.
    pub(crate) fn new() -> Arc<PlannedEngine> {
        Arc::new(PlannedEngine {
            memory: MemoryEngine::with_journal(),
            plan: Mutex::default(),
            largest_batch: AtomicUsize::new(0),
        })
    }

    /// Plans the outcomes of the next writes and range deletions, in order. Later operations
    /// succeed.
    pub(crate) fn plan(&self, outcomes: &[Outcome]) {
        *self.plan.lock() = outcomes.iter().copied().collect();
    }

    fn run_planned(&self, change: impl FnOnce() -> Result<()>) -> Result<()> {
        let planned = self.plan.lock().pop_front().unwrap_or(Outcome::Success);
        match planned {
            Outcome::Success => change(),
            Outcome::DiskFull => Err(Error::DiskFull { path: "test".into() }),
            Outcome::Panic => panic!("injected engine panic"),
        }
    }
}

impl fmt::Debug for PlannedEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PlannedEngine")
    }
}

impl Engine for PlannedEngine {
    fn inner(&self) -> Option<&dyn Engine> {
        Some(&self.memory)
    }

    fn progress(&self) -> engine::Progress {
        engine::Progress::UNKNOWN
    }

    fn ingest(&self, name: &str, ranges: &[(ColumnFamily, KeyRange)]) -> Result<()> {
        self.run_planned(|| self.memory.ingest(name, ranges))
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.memory.snapshot()
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        self.largest_batch.fetch_max(batch.bytes(), Ordering::Relaxed);
        self.run_planned(|| self.memory.write(batch))
    }

    fn sync(&self) -> Result<()> {
        self.memory.sync()
    }

    fn delete_range(&self, cf: ColumnFamily, range: &KeyRange) -> Result<()> {
        self.run_planned(|| self.memory.delete_range(cf, range))
    }

    fn flush(&self) -> Result<()> {
        self.memory.flush()
    }

    fn compact(&self) -> Result<()> {
        self.memory.compact()
    }

    fn approximate_size(&self, cf: ColumnFamily, range: &KeyRange) -> Result<u64> {
        self.memory.approximate_size(cf, range)
    }

    fn middle_key(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>> {
        self.memory.middle_key(cf, range)
    }

    fn statistics(&self) -> Statistics {
        self.memory.statistics()
    }
}
