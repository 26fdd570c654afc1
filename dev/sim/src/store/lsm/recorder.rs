//! An engine wrapper that records all writes and durability reports in a [`Model`].

use std::{fmt, sync::Arc};

use engine::{ColumnFamily, Engine, Op, Pairs, Progress, Result, Snapshot, Statistics, WriteBatch};
use types::{Bytes, KeyRange, sync::Mutex};

use super::model::Model;

/// The engine that a store sees. Reads go straight to the real engine.
pub(super) struct Recorder {
    engine: Arc<dyn Engine>,
    model: Mutex<Model>,
}

impl Recorder {
    pub(super) fn new(engine: Arc<dyn Engine>, model: Model) -> Recorder {
        Recorder { engine, model: Mutex::new(model) }
    }

    /// Calls `read` with the model, which includes the engine's latest durability report.
    pub(super) fn with_model<T>(&self, read: impl FnOnce(&Model) -> T) -> T {
        let mut model = self.model.lock();
        model.on_durable(self.engine.progress().durable);
        read(&model)
    }

    /// Records a write. A failed write may survive a crash, but is never known to be durable.
    fn record_write(&self, ops: Vec<Op>, result: Result<()>) -> Result<()> {
        let number = if result.is_ok() { self.engine.progress().written } else { u64::MAX };
        self.model.lock().write(number, ops);
        result
    }

    fn record_sync(&self, result: Result<()>) -> Result<()> {
        result.map(|()| self.model.lock().on_durable(self.engine.progress().written))
    }
}

impl Engine for Recorder {
    fn write(&self, batch: WriteBatch) -> Result<()> {
        self.record_write(batch.ops().to_vec(), self.engine.write(batch))
    }

    fn delete_range(&self, cf: ColumnFamily, range: &KeyRange) -> Result<()> {
        let ops = vec![Op::DeleteRange(cf, range.clone())];
        self.record_write(ops, self.engine.delete_range(cf, range))
    }

    /// Records the load as one batch, because the on-disk engine commits it at once.
    fn load(&self, cf: ColumnFamily, pairs: &mut Pairs<'_>) -> Result<()> {
        let mut ops = Vec::new();
        let mut pairs =
            pairs.inspect(|(key, value)| ops.push(Op::Put(cf, key.clone(), value.clone())));
        let result = self.engine.load(cf, &mut pairs);
        self.record_write(ops, result)
    }

    fn sync(&self) -> Result<()> {
        self.record_sync(self.engine.sync())
    }

    fn flush(&self) -> Result<()> {
        self.record_sync(self.engine.flush())
    }

    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        self.engine.snapshot()
    }

    fn progress(&self) -> Progress {
        self.engine.progress()
    }

    fn check_poison(&self) -> Result<()> {
        self.engine.check_poison()
    }

    fn compact(&self) -> Result<()> {
        self.engine.compact()
    }

    fn approximate_size(&self, cf: ColumnFamily, range: &KeyRange) -> Result<u64> {
        self.engine.approximate_size(cf, range)
    }

    fn middle_key(&self, cf: ColumnFamily, range: &KeyRange) -> Result<Option<Bytes>> {
        self.engine.middle_key(cf, range)
    }

    fn headroom(&self) -> u64 {
        self.engine.headroom()
    }

    fn reclaim_space(&self) {
        self.engine.reclaim_space();
    }

    fn statistics(&self) -> Statistics {
        self.engine.statistics()
    }
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.engine.fmt(f)
    }
}
