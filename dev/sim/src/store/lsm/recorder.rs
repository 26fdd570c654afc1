//! An engine wrapper that records all writes and durability reports in a [`Model`].

use std::{fmt, sync::Arc};

use engine::{
    ColumnFamily, Engine, Error, Op, Pairs, Progress, Result, Snapshot, Stager, Statistics,
    WriteBatch,
};
use types::{Bytes, KeyRange, sync::Mutex};

use super::model::Model;

/// The engine that a store sees. Reads go straight to the real engine.
pub(super) struct Recorder {
    engine: Arc<dyn Engine>,
    model: Arc<Mutex<Model>>,
}

impl Recorder {
    pub(super) fn new(engine: Arc<dyn Engine>, model: Model) -> Recorder {
        Recorder { engine, model: Arc::new(Mutex::new(model)) }
    }

    /// Calls `read` with the model, which includes the engine's latest durability report.
    pub(super) fn with_model<T>(&self, read: impl FnOnce(&Model) -> T) -> T {
        let mut model = self.model.lock();
        model.on_durable(self.engine.progress().durable);
        read(&model)
    }

    /// Records a write. A failed write may survive a crash, but is never known to be durable.
    fn record_write(&self, ops: Vec<Op>, result: Result<()>) -> Result<()> {
        if let Err(Error::DiskFull { .. }) = result {
            return result;
        }
        let number = if result.is_ok() { self.engine.progress().written } else { u64::MAX };
        self.model.lock().write(number, ops);
        result
    }

    fn record_sync(&self, result: Result<()>) -> Result<()> {
        result.map(|()| self.model.lock().on_durable(self.engine.progress().written))
    }
}

impl Engine for Recorder {
    fn inner(&self) -> Option<&dyn Engine> {
        Some(&*self.engine)
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        self.record_write(batch.ops().to_vec(), self.engine.write(batch))
    }

    fn write_through(&self, batch: WriteBatch) -> Result<()> {
        let ops = batch.ops().to_vec();
        let result = self.engine.write_through(batch);
        self.model.lock().write_through(ops, result.is_ok());
        result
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

    fn stage(&self, name: &str) -> Result<Option<Box<dyn Stager>>> {
        let Some(stager) = self.engine.stage(name)? else { return Ok(None) };
        let model = self.model.clone();
        Ok(Some(Box::new(StageRecorder { stager, model, name: name.to_owned(), puts: Vec::new() })))
    }

    fn ingest(&self, name: &str, ranges: &[(ColumnFamily, KeyRange)]) -> Result<()> {
        let staged = self.model.lock().stages.get(name).cloned().unwrap_or_default();
        let mut ops = Vec::new();
        for (cf, range) in ranges {
            let is_inside = |op: &&Op| matches!(op, Op::Put(_, key, _) if range.contains(key));
            ops.push(Op::DeleteRange(*cf, range.clone()));
            ops.extend(staged.iter().filter(|op| op.cf() == *cf).filter(is_inside).cloned());
        }
        self.record_sync(self.record_write(ops, self.engine.ingest(name, ranges)))
    }

    fn unstage(&self, name: &str) -> Result<()> {
        self.engine.unstage(name)?;
        self.model.lock().stages.remove(name);
        Ok(())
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

    fn statistics(&self) -> Statistics {
        self.engine.statistics()
    }
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.engine.fmt(f)
    }
}

/// Records the pairs of a stage in the model.
struct StageRecorder {
    stager: Box<dyn Stager>,
    model: Arc<Mutex<Model>>,
    name: String,
    puts: Vec<Op>,
}

impl Stager for StageRecorder {
    fn put(&mut self, cf: ColumnFamily, key: Bytes, value: Bytes) -> Result<()> {
        self.puts.push(Op::Put(cf, key.clone(), value.clone()));
        self.stager.put(cf, key, value)
    }

    fn finish(self: Box<Self>) -> Result<()> {
        self.model.lock().stages.insert(self.name, self.puts);
        self.stager.finish()
    }
}
