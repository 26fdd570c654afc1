//! Moves buffered changes to the backing engine. The drain thread and the simulator run the same
//! tasks.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use types::{KeyRange, limits, mutant};

use super::{
    Core, Writer,
    backing::{BackingSnapshot, LockKeys},
    change::{Change, LOCK_CF},
    layer::Layer,
};
use crate::{
    ColumnFamily, Engine, Error, Result, WriteBatch,
    cf_trees::CfTrees,
    tree::{Cursor, Entry},
};

/// The write buffer is flushed to SSTs after this long without a write, and this long after a
/// deletion.
const IDLE_FLUSH_DELAY: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 5_000 });

/// The buffer is busy if it grows by this much within [`IDLE_FLUSH_DELAY`].
pub(super) const BUSY_BYTES: usize = 64 << 10;

/// How often a busy buffer postpones the flush of deleted keys, which amounts to five minutes. Every
/// rollback deletes a key, so a busy store would otherwise keep flushing and compacting tiny SSTs.
pub(super) const POSTPONEMENTS_MAX: u32 = 60;

/// After writing buffered changes to the backing engine, the drain thread waits up to this many
/// milliseconds for readers to stop using the in-memory copy. It can then free that memory itself.
/// Most reads finish within this time.
const READER_WAIT_MS: u32 = 50;

/// How often a drain is retried while the disk is full.
pub(super) const RETRY_INTERVAL: Duration =
    Duration::from_millis(if cfg!(test) { 10 } else { 1_000 });

/// Buffered changes that are being written to the backing engine.
#[derive(Clone)]
pub(super) struct Frozen {
    pub(super) layer: Arc<Layer>,
    /// The sequence number of the last batch.
    number: u64,
    /// The capacity that the changes have used.
    pub(super) bytes: usize,
}

/// The next check for an early flush, with the writer's counters when it was scheduled.
#[derive(Clone, Copy)]
pub(super) struct IdleCheck {
    due_at: Duration,
    number: u64,
    unflushed: usize,
}

/// A step of the write buffer's background work.
#[derive(Clone, Copy, Debug)]
pub(super) enum Task {
    Freeze,
    WriteFrozen,
    RefreshBacking,
    Flush,
    /// Nothing is due for this long, unless a write or a compaction intervenes.
    Wait(Duration),
}

impl Core {
    /// Runs the drain thread until the buffer is closed. An error ends the thread. Callers still
    /// see the error, because it poisons the backing engine.
    pub(super) fn run_drain_loop(&self) -> Result<()> {
        loop {
            let mut writer = self.writer();
            if writer.is_closed {
                return Ok(());
            }

            let task = self.next_task(&mut writer);
            if let Task::Wait(timeout) = task {
                drop(self.shared.condvar.wait_timeout(writer, timeout));
                continue;
            }
            drop(writer);
            self.run_task(task)?;
        }
    }

    pub(super) fn next_task(&self, writer: &mut Writer) -> Task {
        if writer.draining.is_some() {
            return Task::WriteFrozen;
        }

        let now = self.env.clock.monotonic();
        if writer.retry_at.map_or(writer.bytes >= self.limit, |retry_at| now >= retry_at) {
            return Task::Freeze;
        }
        if std::mem::take(&mut writer.is_base_outdated) {
            return Task::RefreshBacking;
        }
        if let Some(retry_at) = writer.retry_at {
            return Task::Wait(retry_at - now);
        }
        if !writer.wants_flush() {
            writer.idle_check = None;
            return Task::Wait(Duration::MAX);
        }

        let Writer { number, unflushed, .. } = *writer;
        let next_check = IdleCheck { due_at: now + IDLE_FLUSH_DELAY, number, unflushed };
        let check = *writer.idle_check.get_or_insert(next_check);
        if now < check.due_at {
            return Task::Wait(check.due_at - now);
        }

        // Flush if no batch has arrived during the delay, or if data has been deleted.
        let may_postpone = unflushed >= check.unflushed + BUSY_BYTES && writer.postponements > 0;
        if number == check.number || (writer.has_deletions && !may_postpone) {
            writer.idle_check = None;
            return Task::Flush;
        }

        writer.postponements -= u32::from(writer.has_deletions);
        writer.idle_check = Some(next_check);
        Task::Wait(IDLE_FLUSH_DELAY)
    }

    pub(super) fn run_task(&self, task: Task) -> Result<()> {
        unless_disk_full(match task {
            Task::Freeze => self.freeze(&mut *self.lock_keys()?),
            Task::WriteFrozen => {
                let drained = self.write_frozen(&mut *self.lock_keys()?);
                drained.map(|drained| self.free_drained(drained))
            }
            Task::RefreshBacking => self.refresh_backing(),
            Task::Flush => self.flush(),
            Task::Wait(_) => Ok(()),
        })
    }

    /// Frees the in-memory changes that a drain has written to the backing engine. First waits
    /// briefly for readers to drop their snapshots of these changes.
    ///
    /// The thread that drops the last reference has to free the changes, which takes as long as a
    /// few hundred point reads. The wait makes it likely that the drain thread pays this cost
    /// instead of a short read. A long read may outlast the wait, but long reads are not
    /// latency-sensitive.
    fn free_drained(&self, drained: CfTrees<Change>) {
        let mut writer = self.writer();
        for _ in 0..READER_WAIT_MS {
            if !self.env.has_threads || !drained.are_shared() {
                break;
            }
            // Sleep for 1 ms with the writer lock released. The predicate is always true, so
            // notifications do not end the sleep early.
            let waited =
                self.shared.condvar.wait_timeout_while(writer, Duration::from_millis(1), |_| true);
            writer = waited.expect("writer lock poisoned").0;
        }
        drop(writer);
    }

    /// Writes all buffered changes to the backing engine. After `DiskFull`, they are still buffered.
    pub(super) fn drain(&self) -> Result<()> {
        let mut lock_keys = self.lock_keys()?;
        self.freeze(&mut lock_keys)?;
        let drained = self.write_frozen(&mut lock_keys);
        // Freeing the changes takes time, so release the lock first.
        drop(lock_keys);
        drained.map(drop)
    }

    /// Freezes the buffered changes. New writes go to an empty layer on top of them.
    pub(super) fn freeze(&self, lock_keys: &mut LockKeys) -> Result<()> {
        self.write_frozen(lock_keys)?;
        let mut writer = self.writer();
        if writer.bytes == 0 {
            return Ok(());
        }

        let layer = Arc::new(writer.newest.clone());
        writer.newest = Layer::on(layer.clone());
        writer.draining = Some(Frozen { layer, number: writer.number, bytes: writer.bytes });
        writer.generation += 1;
        writer.bytes = 0;
        if mutant!("engine_reports_durable_before_flush") {
            self.last_durable.fetch_max(writer.number, Ordering::Release);
        }

        drop(writer);
        self.shared.condvar.notify_all();
        Ok(())
    }

    /// Writes the frozen changes, if any, to the backing engine as one batch. Returns them, so that
    /// the caller can choose when to free them.
    pub(super) fn write_frozen(&self, lock_keys: &mut LockKeys) -> Result<CfTrees<Change>> {
        self.check_poison()?;
        let Some(Frozen { layer, number, .. }) = self.writer().draining.clone() else {
            return Ok(CfTrees::default());
        };

        // Write without the writer lock, so that reads and writes can continue.
        let result = self.engine.write(batch_of(&layer)).and_then(|()| self.engine.snapshot());
        if let Err(error @ Error::DiskFull { .. }) = result {
            self.thaw();
            return Err(error);
        }
        *lock_keys = lock_keys.with_changes(&layer.deleted, &layer.changes[LOCK_CF]);
        let progress = self.engine.progress();
        // The drain lock keeps the gaps from being replaced in the meantime.
        let gaps = self.writer().gaps.clone();
        let gaps = gaps.after_drain(&layer);

        // Replace the frozen layer with a snapshot of the backing engine, which now contains it.
        let mut writer = self.writer();
        let has_recovered = result.is_ok() && writer.retry_at.take().is_some();
        let result = result.map(|snapshot| {
            writer.newest.base = BackingSnapshot::new(snapshot, lock_keys.clone());
            writer.gaps = gaps;
            writer.draining = None;
            if progress.written <= progress.durable {
                self.last_durable.fetch_max(number, Ordering::Release);
            }
            // Publish a new snapshot, because the previous snapshot would keep the drained changes
            // in memory.
            self.publish(&writer);
        });
        drop(writer);
        self.shared.condvar.notify_all();

        if has_recovered {
            tracing::info!(dir = %self.dir.display(), "flushed write buffer after the disk was full");
        }
        result.map(|()| layer.changes.clone())
    }

    /// Joins the frozen changes with the newer ones after a drain has found the disk full. Later
    /// deletions can then shrink the batch, and the buffer can release replaced SSTs.
    fn thaw(&self) {
        let mut writer = self.writer();
        let Some(frozen) = writer.draining.take() else { return };
        let mut layer = Layer::clone(&frozen.layer);
        layer.absorb(&writer.newest);
        writer.newest = layer;
        writer.bytes += frozen.bytes;
        writer.generation += 1;
        self.publish(&writer);

        let is_first = writer.retry_at.is_none();
        writer.retry_at = Some(self.env.clock.monotonic() + RETRY_INTERVAL);
        drop(writer);
        self.shared.condvar.notify_all();

        if is_first {
            tracing::warn!(dir = %self.dir.display(), "cannot flush write buffer: the disk is full; retrying");
        }
    }

    /// Makes all earlier writes durable by draining the buffer and then calling `persist` on the
    /// backing engine.
    pub(super) fn persist(&self, persist: fn(&dyn Engine) -> Result<()>) -> Result<()> {
        let number = self.last_written.load(Ordering::Acquire);
        self.drain()?;
        persist(&*self.engine)?;
        self.last_durable.fetch_max(number, Ordering::Release);
        Ok(())
    }

    /// Flushes all earlier writes to SSTs.
    pub(super) fn flush(&self) -> Result<()> {
        let mut writer = self.writer();
        writer.unflushed = 0;
        writer.has_deletions = false;
        writer.postponements = POSTPONEMENTS_MAX;
        drop(writer);
        self.refresh_backing()?;
        self.persist(|engine| engine.flush())
    }

    /// Returns true if the disk has enough free space for a flush, and for the writes that arrive
    /// meanwhile.
    pub(super) fn has_space_to_flush(&self) -> bool {
        let (capacity, available) = self.env.fs.space(&self.dir);
        let needed = 2 * self.inspect(Writer::buffered_bytes);
        let reserve = (limits::DISK_LAST_RESERVE_BYTES / 2).min(capacity / 8);
        capacity == 0 || available >= needed + reserve
    }
}

/// Accepts a drain that has found the disk full. It has been logged, and will be retried.
pub(super) fn unless_disk_full(drained: Result<()>) -> Result<()> {
    match drained {
        Err(Error::DiskFull { .. }) => Ok(()),
        drained => drained,
    }
}

/// Converts a layer's changes into a single write batch for the backing engine.
pub(super) fn batch_of(layer: &Layer) -> WriteBatch {
    let mut batch = WriteBatch::new();
    for cf in ColumnFamily::ALL {
        for range in layer.deleted.of(cf) {
            batch.delete_range(cf, range.clone());
        }
        let mut cursor = Cursor::new(&layer.changes[cf], &KeyRange::all());
        cursor.seek_to_first();
        while let Some(Entry { key, value: change }) = cursor.entry() {
            match change {
                Change::New(value, _) | Change::Put(value, _) => {
                    batch.put(cf, key.clone(), value.clone())
                }
                Change::Removed => batch.delete(cf, key.clone()),
                Change::Durable(_) => {}
            }
            cursor.next();
        }
    }
    batch
}
