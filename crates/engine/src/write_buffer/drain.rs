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
    ColumnFamily, Engine, Result, WriteBatch,
    cf_trees::CfTrees,
    tree::{Cursor, Entry},
};

/// The write buffer is flushed to SSTs after this long without a write, and this long after a
/// deletion.
const IDLE_FLUSH_DELAY: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 5_000 });

/// After writing buffered changes to the backing engine, the drain thread waits up to this many
/// milliseconds for readers to stop using the in-memory copy. It can then free that memory itself.
/// Most reads finish within this time.
const READER_WAIT_MS: u32 = 50;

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
        if writer.bytes >= self.limit {
            return Task::Freeze;
        }
        if std::mem::take(&mut writer.is_base_outdated) {
            return Task::RefreshBacking;
        }
        if !writer.wants_flush() {
            writer.idle_check = None;
            return Task::Wait(Duration::MAX);
        }

        let now = self.env.clock.monotonic();
        let next_check = (now + IDLE_FLUSH_DELAY, writer.number);
        let (due_at, number) = *writer.idle_check.get_or_insert(next_check);
        if now < due_at {
            return Task::Wait(due_at - now);
        }

        // Flush if no batch has arrived during the delay, or if data has been deleted.
        let is_due = writer.number == number || writer.has_deletions;
        if is_due && self.has_space_to_flush(writer) {
            writer.idle_check = None;
            return Task::Flush;
        }
        writer.idle_check = Some(next_check);
        Task::Wait(IDLE_FLUSH_DELAY)
    }

    pub(super) fn run_task(&self, task: Task) -> Result<()> {
        match task {
            Task::Freeze => self.freeze(&mut *self.lock_keys()?),
            Task::WriteFrozen => {
                let drained = self.write_frozen(&mut *self.lock_keys()?)?;
                if self.env.has_threads {
                    self.free_drained(drained);
                }
                Ok(())
            }
            Task::RefreshBacking => self.refresh_backing(),
            Task::Flush => self.flush(),
            Task::Wait(_) => Ok(()),
        }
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
            if !drained.are_shared() {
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

    /// Writes all buffered changes to the backing engine.
    pub(super) fn drain(&self) -> Result<()> {
        let mut lock_keys = self.lock_keys()?;
        self.freeze(&mut lock_keys)?;
        let drained = self.write_frozen(&mut lock_keys);
        // Freeing the changes takes time, so release the lock first.
        drop(lock_keys);
        drained.map(drop)
    }

    /// Freezes the buffered changes. New writes go to an empty layer on top of them.
    fn freeze(&self, lock_keys: &mut LockKeys) -> Result<()> {
        self.write_frozen(lock_keys)?;
        let mut writer = self.writer();
        if writer.bytes == 0 {
            return Ok(());
        }

        let layer = Arc::new(writer.newest.clone());
        writer.newest = Layer::on(layer.clone());
        writer.draining = Some((layer, writer.number));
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
        let Some((layer, number)) = self.writer().draining.clone() else {
            return Ok(CfTrees::default());
        };

        // Write without the writer lock, so that reads and writes can continue.
        let result = self.engine.write(batch_of(&layer)).and_then(|()| self.engine.snapshot());
        *lock_keys = lock_keys.with_changes(&layer.deleted, &layer.changes[LOCK_CF]);
        let progress = self.engine.progress();

        // Replace the frozen layer with a snapshot of the backing engine, which now contains it.
        let mut writer = self.writer();
        let result = result.map(|snapshot| {
            writer.newest.base = BackingSnapshot::new(snapshot, lock_keys.clone());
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

        result.map(|()| layer.changes.clone())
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
        drop(writer);
        self.refresh_backing()?;
        self.persist(|engine| engine.flush())
    }

    /// Returns true if the disk has enough free space for a flush. With RocksDB, a flush writes
    /// the buffered changes to the WAL, and then writes both those changes and the existing
    /// memtables to SSTs. Running out of space during a flush would poison the engine.
    pub(super) fn has_space_to_flush(&self, writer: &Writer) -> bool {
        let (capacity, available) = self.env.fs.space(&self.dir);
        let needed = 2 * writer.buffered_bytes() + self.engine.statistics().memory_bytes;
        capacity == 0 || available >= needed + limits::DISK_LAST_RESERVE_BYTES / 2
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
            match change.value() {
                Some(value) => batch.put(cf, key.clone(), value.clone()),
                None => batch.delete(cf, key.clone()),
            }
            cursor.next();
        }
    }
    batch
}
