//! Exponential backoff with jitter, and the budget for retries at busy stores.
//!
//! Each [`BackoffReason`] has its own schedule, in which the delay doubles from a base value up to
//! a cap. Half of each delay is fixed and half is random, so that clients that fail together do not
//! retry together. This module does not limit the number of attempts. The caller gives up when the
//! next delay would end after the call's deadline.
//!
//! Jitter comes from a seeded generator, so that the simulator can reproduce every delay.

use std::time::Duration;

/// The reason for a retry, which selects the backoff schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackoffReason {
    /// The cached route was stale and has been updated or invalidated. The first retry is
    /// immediate.
    Route,
    /// The region has no leader. An election takes about a second.
    NoLeader,
    /// The store is overloaded.
    Busy,
    /// The store is unreachable.
    Store,
    /// The scheduler is unreachable, or does not have the requested route yet.
    Scheduler,
    /// The key is locked by another transaction.
    Lock,
    /// A write conflict occurred, and a retry with a newer timestamp may succeed. The first retry
    /// is immediate.
    Conflict,
}

/// The base delay and the cap for each `BackoffReason`, in milliseconds.
const SCHEDULES: [(u64, u64); 7] = [
    (2, 500),    // Route
    (20, 500),   // NoLeader
    (50, 2_000), // Busy
    (20, 1_000), // Store
    (20, 1_000), // Scheduler
    (10, 1_000), // Lock
    (2, 500),    // Conflict
];

/// The backoff state of one request. Attempts are counted separately for each reason.
#[derive(Clone, Debug)]
pub struct Backoff {
    attempts: [u32; SCHEDULES.len()],
    random: u64,
}

impl Backoff {
    /// Creates a backoff with no failed attempts. `seed` determines the jitter.
    pub fn new(seed: u64) -> Backoff {
        Backoff { attempts: [0; SCHEDULES.len()], random: seed }
    }

    /// Records a failed attempt and returns the delay before the next one. Zero means retry
    /// immediately.
    pub fn next(&mut self, reason: BackoffReason) -> Duration {
        let attempts = &mut self.attempts[reason as usize];
        let (base, cap) = SCHEDULES[reason as usize];
        let previous_attempts = *attempts;
        *attempts = attempts.saturating_add(1);
        // Only the first retry with a corrected route or timestamp is immediate. Later retries back
        // off, so that a store that keeps returning region errors is not retried in a tight loop.
        let doublings = match (reason, previous_attempts) {
            (BackoffReason::Route | BackoffReason::Conflict, 0) => return Duration::ZERO,
            (BackoffReason::Route | BackoffReason::Conflict, n) => n - 1,
            (_, n) => n,
        };
        let max_delay =
            base.checked_shl(doublings.min(16)).map_or(cap, |wait| wait.min(cap)) * 1000;
        let jitter = splitmix64(&mut self.random) % (max_delay / 2 + 1);
        Duration::from_micros(max_delay / 2 + jitter)
    }

    /// Returns a seed for the backoff of a request derived from this one.
    pub fn fork(&mut self) -> u64 {
        splitmix64(&mut self.random)
    }
}

/// A token bucket for a client's retries after `ServerIsBusy`. Backoff alone lets each of many calls
/// retry several times, which multiplies the load on an overloaded store.
#[derive(Debug, Default)]
pub(crate) struct RetryBudget {
    /// The time at which the bucket is full again.
    full_at: Duration,
}

impl RetryBudget {
    /// The time that earns one retry. A lone caller backs off for longer, so it never runs out.
    const REFILL_INTERVAL: Duration = Duration::from_millis(100);
    const RETRIES_MAX: u32 = 100;
    const SUCCESSES_PER_RETRY: u32 = 10;

    /// Takes one retry from the budget. Returns false if the budget is empty.
    pub(crate) fn try_take(&mut self, now: Duration) -> bool {
        let full_at = self.full_at.max(now) + Self::REFILL_INTERVAL;
        if full_at > now + Self::REFILL_INTERVAL * Self::RETRIES_MAX {
            return false;
        }
        self.full_at = full_at;
        true
    }

    /// Credits a request that a store has served.
    pub(crate) fn on_success(&mut self) {
        let credit = Self::REFILL_INTERVAL / Self::SUCCESSES_PER_RETRY;
        self.full_at = self.full_at.saturating_sub(credit);
    }
}

/// Returns the next value of the SplitMix64 generator (Steele, Lea and Flood). Any 64-bit state is
/// a valid seed.
pub(crate) fn splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [BackoffReason; 7] = [
        BackoffReason::Route,
        BackoffReason::NoLeader,
        BackoffReason::Busy,
        BackoffReason::Store,
        BackoffReason::Scheduler,
        BackoffReason::Lock,
        BackoffReason::Conflict,
    ];

    #[test]
    fn delay_doubles_up_to_cap_with_half_jitter() {
        for reason in ALL {
            let (base, cap) = SCHEDULES[reason as usize];
            let mut backoff = Backoff::new(7);
            if matches!(reason, BackoffReason::Route | BackoffReason::Conflict) {
                assert_eq!(backoff.next(reason), Duration::ZERO);
            }
            for i in 0..40 {
                let max_delay =
                    Duration::from_millis(base.checked_shl(i).map_or(cap, |wait| wait.min(cap)));
                let wait = backoff.next(reason);
                assert!(
                    max_delay / 2 <= wait && wait <= max_delay,
                    "{reason:?} attempt {i}: delay {wait:?} is not between 50% and 100% of \
                     {max_delay:?}"
                );
            }
        }
    }

    #[test]
    fn retry_budget_is_refilled_by_time_and_successes() {
        let drain = |budget: &mut RetryBudget, now_s| {
            (0..1000).filter(|_| budget.try_take(Duration::from_secs(now_s))).count()
        };
        let budget = &mut RetryBudget::default();
        assert_eq!(drain(budget, 60), 100);
        assert_eq!(drain(budget, 61), 10);
        for _ in 0..50 {
            budget.on_success();
        }
        assert_eq!(drain(budget, 61), 5);
    }

    #[test]
    fn attempts_are_counted_per_reason() {
        let mut backoff = Backoff::new(1);
        for _ in 0..10 {
            backoff.next(BackoffReason::Busy);
        }
        assert!(backoff.next(BackoffReason::Store) <= Duration::from_millis(20));
    }

    #[test]
    fn delays_are_determined_by_seed() {
        let waits = |seed| {
            let mut backoff = Backoff::new(seed);
            [(); 20].map(|()| backoff.next(BackoffReason::NoLeader))
        };
        assert_eq!(waits(1), waits(1));
        assert_ne!(waits(1), waits(2));
    }

    #[test]
    fn splitmix64_matches_reference_values() {
        let mut state = 1234567;
        assert_eq!(splitmix64(&mut state), 6457827717110365317);
        assert_eq!(splitmix64(&mut state), 3203168211198807973);
    }
}
