//! Keeps the admitted writes within the store's write limit.
//!
//! Credit arrives once per tick. The writes that wait for it then start together, and share an fsync.

use std::time::Duration;

use super::Work;

/// Writers can save the credit of this much time. A larger write starts once it has that much, and
/// the following writes wait for the rest.
const SAVINGS_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Credit {
    /// The limit in bytes per second.
    limit: Option<u64>,
    /// The bytes that may start. It is negative after writes that could not wait.
    bytes: i64,
    last_tick: Duration,
}

impl Credit {
    pub(super) fn limit(&self) -> Option<u64> {
        self.limit
    }

    pub(super) fn tick(&mut self, now: Duration, limit: Option<u64>) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.last_tick, now));
        let was_limited = std::mem::replace(&mut self.limit, limit).is_some();

        let earned = self.earned_in(if was_limited { elapsed } else { super::TICK });
        let saved = if was_limited { self.bytes } else { 0 };
        self.bytes = saved.saturating_add(earned).min(self.earned_in(SAVINGS_MAX));
    }

    /// Returns whether `work` may start. Finishing work never waits, because it releases locks.
    pub(super) fn covers(&self, work: &Work) -> bool {
        let needed = (work.bytes as i64).min(self.earned_in(SAVINGS_MAX));
        self.limit.is_none() || work.is_finishing() || self.bytes >= needed
    }

    pub(super) fn charge(&mut self, work: &Work) {
        if self.limit.is_some() {
            self.bytes = self.bytes.saturating_sub(work.bytes as i64);
        }
    }

    fn earned_in(&self, time: Duration) -> i64 {
        (self.limit.unwrap_or(0) as f64 * time.as_secs_f64()).ceil() as i64
    }
}
