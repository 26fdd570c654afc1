//! Raft tick timing, and conversion of the leader lease from ticks to monotonic time.
//!
//! The Raft node measures time in ticks, one every [`SCHEDULER_TICK`]. A late tick shortens the
//! interval to the next tick, but missed ticks are not replayed. A period of n ticks therefore
//! lasts at least n - 2 tick intervals. One interval is lost because the first tick may fire
//! immediately. Another is lost because that first tick may be up to one interval late.
//!
//! The leader records when each of its ticks started. Its lease expires according to the monotonic
//! clock, even if no tick has fired in the meantime.
//!
//! Late acknowledgements or late ticks can leave a leader with a quorum but no lease. Another leader
//! might do no better, so this one then confirms each response through the log.

use std::{collections::VecDeque, time::Duration};

use raft::{Lease, ReadMode};
use runtime::LogLimiter;
use scheduler::{LogPosition, Record};
use types::{
    limits::{SCHEDULER_ELECTION_TICKS, SCHEDULER_TICK},
    marks::mutant,
};

use super::Replicated;

/// The maximum tolerated clock drift between members, in percent.
const DRIFT_PERCENT: u32 = 10;

/// The minimum time for which a follower rejects votes after hearing from the leader, in tick
/// intervals.
const LEASE_TICKS: u32 = SCHEDULER_ELECTION_TICKS - 2;

pub(super) const READ_MODE: ReadMode =
    ReadMode::Lease { ticks: LEASE_TICKS, drift_percent: DRIFT_PERCENT };

/// Schedules Raft ticks and records when the recent ones started.
#[derive(Debug)]
pub(super) struct Ticks {
    /// The start times of recent ticks, oldest first. A tick is dropped once any lease based on it
    /// has expired.
    started: VecDeque<Duration>,
    /// When the next tick is due.
    due: Duration,
    /// The log position of the first response without a lease that has not been reported yet.
    unleased: Option<LogPosition>,
    lease_warnings: LogLimiter,
}

impl Ticks {
    pub(super) fn new(now: Duration) -> Ticks {
        Ticks {
            started: VecDeque::from([now]),
            due: now + SCHEDULER_TICK,
            unleased: None,
            lease_warnings: LogLimiter::new(1, Duration::from_secs(60)),
        }
    }

    /// Starts a tick at `now` if one is due. Returns whether a tick was started.
    pub(super) fn start_if_due(&mut self, now: Duration) -> bool {
        if now < self.due {
            return false;
        }

        let is_very_late = now >= self.due + SCHEDULER_TICK;
        self.due = SCHEDULER_TICK + if is_very_late { now } else { self.due };
        if self.started.len() > SCHEDULER_ELECTION_TICKS as usize {
            self.started.pop_front();
        }
        self.started.push_back(now);
        true
    }

    /// Returns the start time of an earlier tick. `ticks_ago` is 0 for the current tick, 1 for the
    /// previous tick, and so on.
    fn start_time(&self, ticks_ago: u64) -> Option<Duration> {
        let last = self.started.len().checked_sub(1)?;
        let ticks_ago = usize::try_from(ticks_ago).ok()?;
        self.started.get(last.checked_sub(ticks_ago)?).copied()
    }
}

impl Replicated {
    /// Returns the position to await for a response that depends on `after`. Without a lease, that
    /// position is not proposed yet, so its commit confirms the leadership.
    pub fn confirm_through_log(&mut self, after: LogPosition, now: Duration) -> LogPosition {
        if self.holds_lease(now) {
            return after;
        }

        // Repeating the leader's own record changes nothing, and every release can apply it.
        if self.batch.is_empty()
            && let Some(member) = self.scheduler.members().get(&self.node.id()).cloned()
        {
            self.scheduler.commit_membership(Record::MemberPut(member));
            self.drain_outbox();
        }

        let position = self.scheduler.position();
        self.ticks.unleased.get_or_insert(position);
        position
    }

    /// Returns true, at most once a minute, if this leader has served a request without a lease.
    pub(crate) fn take_lease_warning(&mut self, now: Duration) -> bool {
        self.ticks.unleased.take_if(|position| *position <= self.committed).is_some()
            && self.ticks.lease_warnings.admit(now).is_some()
    }

    /// Returns whether this member holds the leader lease at `now`, so that no other member can be
    /// the leader.
    pub(super) fn holds_lease(&self, now: Duration) -> bool {
        if mutant!("scheduler_responds_without_lease") {
            return true;
        }
        match self.node.lease() {
            Lease::None => false,
            Lease::SoleVoter => true,
            Lease::Ticks(ticks_ago) => self.ticks.start_time(ticks_ago).is_some_and(|since| {
                now < since + SCHEDULER_TICK * LEASE_TICKS * 100 / (100 + DRIFT_PERCENT)
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use runtime::Rng;

    use super::*;

    #[test]
    fn n_ticks_span_at_least_n_minus_two_intervals() {
        let mut rng = Rng::new(1);
        let mut now = Duration::ZERO;
        let mut ticks = Ticks::new(now);
        let mut started = Vec::new();

        for _ in 0..10_000 {
            now += match rng.range(0..20) {
                0 => Duration::from_millis(rng.range(0..1000)),
                _ => Duration::from_millis(rng.range(1..80)),
            };
            if ticks.start_if_due(now) {
                started.push(now);
            }
        }

        for window in started.windows(SCHEDULER_ELECTION_TICKS as usize) {
            assert!(window[window.len() - 1] - window[0] >= SCHEDULER_TICK * LEASE_TICKS);
        }
        let mean = (started[started.len() - 1] - started[0]) / started.len() as u32;
        assert!(mean < SCHEDULER_TICK * 2, "mean tick interval is too long: {mean:?}");
    }
}
