//! Tells writers how fast drains can follow. Stalls them if the buffer or the disk is full.

use std::{sync::MutexGuard, time::Duration};

use super::{
    Core, Writer,
    drain::{RETRY_INTERVAL, unless_disk_full},
};
use crate::{ColumnFamily, Error, Op, Result, WriteBatch, WriteRate};

/// How often a stalled writer checks whether the engine has failed.
const POISON_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// On a full disk, deletions and metadata may use this much memory beyond the largest size that
/// other writes can reach. That is enough for 64 range deletions.
const DELETION_BYTES: usize = 4 << 20;

impl Core {
    /// Implements [`Engine::would_block`](crate::Engine::would_block).
    pub(super) fn would_block(&self, bytes: usize) -> bool {
        // Assume that the current drain fails, because it can do so before the caller writes.
        let remaining = self.inspect(|writer| {
            let after_failure = (2 * self.limit).saturating_sub(writer.undrained_bytes());
            self.remaining_bytes(writer).min(after_failure)
        });

        // A buffer that needs no drain must accept a write of any ordinary size.
        remaining <= bytes.min(self.limit / 2) || self.is_oversized(bytes)
    }

    /// Implements [`Engine::write_rate`](crate::Engine::write_rate).
    pub(super) fn write_rate(&self) -> WriteRate {
        let mut rate = self.engine.write_rate();
        rate.limit_to_buffer(|| self.inspect(|writer| self.remaining_bytes(writer)));
        rate
    }

    /// Returns the capacity that is left until writes stall. The buffer holds twice `limit` bytes,
    /// and the changes in a drain count as half of that. After a failed drain they count in full,
    /// or each retry would admit more writes.
    fn remaining_bytes(&self, writer: &Writer) -> usize {
        if writer.draining.is_some() && writer.retry_at.is_none() {
            return self.limit.saturating_sub(writer.bytes);
        }
        (2 * self.limit).saturating_sub(writer.undrained_bytes())
    }

    fn must_stall(&self, writer: &Writer, batch: &WriteBatch) -> bool {
        if self.remaining_bytes(writer) > 0 {
            return false;
        }

        // A deletion may be the only way to free space.
        let adds_data = |op: &Op| matches!(op, Op::Put(cf, ..) if *cf != ColumnFamily::Meta);
        writer.retry_at.is_none()
            || writer.undrained_bytes() >= 3 * self.limit + DELETION_BYTES
            || batch.ops().iter().any(adds_data)
    }

    /// Blocks until the buffer accepts `batch`, and returns the writer lock. A wait is recorded as a
    /// write stall.
    pub(super) fn wait_for_capacity(&self, batch: &WriteBatch) -> Result<MutexGuard<'_, Writer>> {
        let mut writer = self.writer();
        if !self.must_stall(&writer, batch) {
            return Ok(writer);
        }

        let clock = &self.env.clock;
        let started_at = clock.monotonic();
        writer.stalls.count += 1;
        if !self.env.has_threads {
            drop(writer);
            unless_disk_full(self.drain())?;
            return Ok(self.writer());
        }
        while self.must_stall(&writer, batch) {
            self.check_poison()?;
            if writer.retry_at.is_some() && !writer.waits_for_space {
                return Err(Error::DiskFull { path: self.dir.clone() });
            }
            let waited = self.shared.condvar.wait_timeout(writer, POISON_CHECK_INTERVAL);
            writer = waited.expect("writer lock poisoned").0;
        }

        let waited = clock.monotonic().saturating_sub(started_at);
        writer.stalls.total += waited;
        writer.stalls.longest = waited.max(writer.stalls.longest);
        Ok(writer)
    }

    /// Repeats `operation` for as long as it finds the disk full, unless the engine must not wait.
    pub(super) fn wait_for_space(&self, operation: impl Fn() -> Result<()>) -> Result<()> {
        loop {
            let result = operation();
            if !matches!(result, Err(Error::DiskFull { .. })) || !self.writer().waits_for_space {
                return result;
            }
            let condvar = &self.shared.condvar;
            drop(condvar.wait_timeout_while(self.writer(), RETRY_INTERVAL, |writer| {
                writer.waits_for_space
            }));
        }
    }
}
