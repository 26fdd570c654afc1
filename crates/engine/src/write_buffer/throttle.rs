//! Slows down and stalls writers when drains cannot keep up, or the disk is full.

use std::{sync::MutexGuard, time::Duration};

use super::{
    Core, Writer,
    drain::{RETRY_INTERVAL, unless_disk_full},
};
use crate::{ColumnFamily, Error, Op, Result, WriteBatch};

/// A drain delays no write until it has run for this long. A healthy disk needs less time.
const DRAIN_GRACE: Duration = Duration::from_millis(250);

/// Shorter delays are added up, because a thread cannot sleep precisely.
const DELAY_MIN: Duration = Duration::from_millis(1);
const DELAY_MAX: Duration = Duration::from_millis(250);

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
        remaining <= self.limit / 4 + bytes.min(self.limit / 2) || self.is_oversized(bytes)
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

    /// Blocks until the buffer accepts `batch`, which uses `bytes` bytes of its capacity. Returns
    /// the writer lock. A wait for a full buffer is recorded as a write stall.
    pub(super) fn wait_for_capacity(
        &self,
        batch: &WriteBatch,
        bytes: usize,
    ) -> Result<MutexGuard<'_, Writer>> {
        let mut writer = self.slow_down(self.writer(), bytes);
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
            if let Some(pacer) = self.engine.pacer() {
                pacer.hurry();
            }
            writer = self
                .shared
                .condvar
                .wait_timeout(writer, DELAY_MAX)
                .expect("writer lock poisoned")
                .0;
        }

        let waited = clock.monotonic().saturating_sub(started_at);
        writer.stalls.total += waited;
        writer.stalls.longest = waited.max(writer.stalls.longest);
        Ok(writer)
    }

    /// Delays a write to the last quarter of the buffer during a slow drain.
    fn slow_down<'a>(
        &self,
        mut writer: MutexGuard<'a, Writer>,
        bytes: usize,
    ) -> MutexGuard<'a, Writer> {
        let remaining = self.remaining_bytes(&writer);
        let Some(frozen) = &writer.draining else { return writer };
        if remaining <= self.limit * 3 / 4
            && let Some(pacer) = self.engine.pacer()
        {
            pacer.hurry();
        }
        if !self.env.has_threads || remaining == 0 || remaining > self.limit / 4 {
            return writer;
        }

        let drain_age = self.env.clock.monotonic().saturating_sub(frozen.at);
        writer.delay += delay(bytes, remaining, drain_age);
        if writer.delay < DELAY_MIN {
            return writer;
        }

        let delay = std::mem::take(&mut writer.delay);
        let is_tight = |writer: &mut Writer| self.remaining_bytes(writer) <= remaining;
        let waited = self.shared.condvar.wait_timeout_while(writer, delay, is_tight);
        waited.expect("writer lock poisoned").0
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

/// Returns the delay for a write of `bytes` bytes. It assumes that the drain needs half as long
/// again, and spreads the `remaining` capacity over that time.
fn delay(bytes: usize, remaining: usize, drain_age: Duration) -> Duration {
    let share = (bytes as f64 / remaining as f64).min(1.0);
    (drain_age.saturating_sub(DRAIN_GRACE) / 2).mul_f64(share).min(DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_gradually_and_bridge_a_slow_drain() {
        const WRITE_BYTES: usize = 4 << 10;
        assert_eq!(delay(WRITE_BYTES, 1, DRAIN_GRACE), Duration::ZERO);

        let mut age = Duration::from_secs(1);
        let mut previous = DELAY_MIN / 10;
        for writes_left in (1..=2_048).rev() {
            let next = delay(WRITE_BYTES, writes_left * WRITE_BYTES, age);
            assert!(previous <= next && next <= 2 * previous, "{previous:?}, then {next:?}");
            age += next;
            previous = next;
        }
        assert!(age > Duration::from_secs(10), "the buffer was full after {age:?}");
    }
}
