//! Decides when a client sets, renews and removes its GC barrier.
//!
//! A client has at most one barrier, at its oldest open transaction or snapshot. A transaction
//! needs the barrier only after [`PROTECT_AFTER`], so short transactions cause no request. Until
//! then, the GC life time protects the transaction.

use std::{collections::BTreeMap, time::Duration};

use types::TimeStamp;

/// How long a transaction or snapshot must be open before the barrier protects it.
const PROTECT_AFTER: Duration = Duration::from_millis(500);

/// How often the driver calls [`GcBarrier::poll`].
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The timestamp of an open transaction or snapshot, and a number that makes the pair unique.
pub(crate) type ReaderId = (TimeStamp, u64);

/// The open transactions and snapshots of one client, and the state of its barrier.
#[derive(Debug, Default)]
pub(crate) struct GcBarrier {
    /// The time at which each reader was opened.
    readers: BTreeMap<ReaderId, Duration>,
    opened_count: u64,
    /// The scheduler cannot protect older timestamps. Ignoring their readers keeps one expired
    /// snapshot from blocking GC.
    protectable_min: TimeStamp,
    /// The timestamp that the barrier protects, and the time at which to renew the barrier.
    held: Option<(TimeStamp, Duration)>,
    retry_at: Duration,
}

/// The next step for the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Set or renew the barrier, and report the result.
    Set(TimeStamp),
    /// Remove the barrier. If that fails, the barrier expires.
    Remove,
    /// Poll again later.
    Wait,
    /// Stop polling until the next reader opens.
    Stop,
}

impl GcBarrier {
    pub(crate) fn open(&mut self, now: Duration, ts: TimeStamp) -> ReaderId {
        self.opened_count += 1;
        self.readers.insert((ts, self.opened_count), now);
        (ts, self.opened_count)
    }

    pub(crate) fn close(&mut self, reader: ReaderId) {
        self.readers.remove(&reader);
    }

    pub(crate) fn poll(&mut self, now: Duration) -> Action {
        let mut readers = self.readers.range((self.protectable_min, 0)..);
        let oldest = readers.find(|(_, opened_at)| **opened_at + PROTECT_AFTER <= now);
        match (oldest.map(|((ts, _), _)| *ts), self.held) {
            // The barrier moves forward only when it is renewed, which limits the request rate.
            (Some(ts), Some((held, renew_at))) if held <= ts && now < renew_at => Action::Wait,
            (Some(_), _) if now < self.retry_at => Action::Wait,
            (Some(ts), _) => Action::Set(ts),
            (None, Some(_)) => {
                self.held = None;
                Action::Remove
            }
            (None, None) if self.readers.is_empty() => Action::Stop,
            (None, None) => Action::Wait,
        }
    }

    /// Records that the scheduler has set the barrier for `ts`, or for `protectable_min` if that is
    /// later. `sent_at` is the time of the request.
    pub(crate) fn on_set(
        &mut self,
        sent_at: Duration,
        ts: TimeStamp,
        protectable_min: TimeStamp,
        ttl: Duration,
    ) {
        self.protectable_min = protectable_min;
        self.held = Some((ts.max(protectable_min), sent_at.saturating_add(ttl / 5)));
    }

    /// Records that the request failed, and must not be repeated before `retry_at`.
    pub(crate) fn on_failure(&mut self, retry_at: Duration) {
        self.retry_at = retry_at;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(15);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn short_transactions_cause_no_request() {
        let mut barrier = GcBarrier::default();
        for start in (0..10_000).step_by(400) {
            let reader = barrier.open(ms(start), TimeStamp(start));
            assert_eq!(barrier.poll(ms(start + 400)), Action::Wait);
            barrier.close(reader);
        }
        assert_eq!(barrier.poll(ms(20_000)), Action::Stop);
    }

    #[test]
    fn one_barrier_follows_the_oldest_reader() {
        let mut barrier = GcBarrier::default();
        let [first, twin, later] = [10, 10, 20].map(|ts| barrier.open(ms(0), TimeStamp(ts)));
        assert_eq!(barrier.poll(ms(500)), Action::Set(TimeStamp(10)));
        barrier.on_set(ms(500), TimeStamp(10), TimeStamp(1), TTL);

        barrier.close(first);
        assert_eq!(barrier.poll(ms(3499)), Action::Wait);
        assert_eq!(barrier.poll(ms(3500)), Action::Set(TimeStamp(10)));

        barrier.on_failure(ms(4000));
        barrier.close(twin);
        assert_eq!(barrier.poll(ms(3750)), Action::Wait);
        assert_eq!(barrier.poll(ms(4000)), Action::Set(TimeStamp(20)));
        barrier.on_set(ms(4000), TimeStamp(20), TimeStamp(1), TTL);

        // An older snapshot does not wait for the next renewal.
        let older = barrier.open(ms(4000), TimeStamp(5));
        assert_eq!(barrier.poll(ms(4500)), Action::Set(TimeStamp(5)));

        barrier.close(older);
        barrier.close(later);
        assert_eq!(
            [barrier.poll(ms(4750)), barrier.poll(ms(5000))],
            [Action::Remove, Action::Stop]
        );
    }

    #[test]
    fn expired_snapshot_is_ignored() {
        let mut barrier = GcBarrier::default();
        let [_, live] = [10, 90].map(|ts| barrier.open(ms(0), TimeStamp(ts)));
        assert_eq!(barrier.poll(ms(500)), Action::Set(TimeStamp(10)));
        barrier.on_set(ms(500), TimeStamp(10), TimeStamp(50), TTL);
        assert_eq!(barrier.poll(ms(3500)), Action::Set(TimeStamp(90)));
        barrier.close(live);
        assert_eq!(
            [barrier.poll(ms(3750)), barrier.poll(ms(9000))],
            [Action::Remove, Action::Wait]
        );
    }
}
