//! Client barriers, which protect the open transactions and snapshots of tinykv's own client.
//!
//! Every role may set a client barrier, so the scheduler bounds their cost. It chooses the ID and
//! the TTL, limits the number of barriers, and can limit their age.

use std::time::Duration;

use types::{
    Bytes, TimeStamp,
    barrier::BarrierName,
    limits::{SERVICE_ID_BYTES_MAX, SERVICE_SAFE_POINTS_MAX},
};

use super::Gc;
use crate::ServiceSafePoint;

/// The number of clients that get a barrier of their own. Further clients share barriers, which
/// leaves most service safe points for backups and other services.
const OWN_BARRIERS_MAX: usize = SERVICE_SAFE_POINTS_MAX / 4;

/// The TTL of a client barrier. It is longer than a scheduler election.
pub(crate) const CLIENT_BARRIER_TTL_SECONDS: u64 = 15;

impl Gc {
    /// Returns the update of a client's barrier, and the lowest timestamp that can be protected.
    pub(crate) fn client_barrier(
        &self,
        now_seconds: u64,
        client: (&str, u64),
        oldest_ts: Option<TimeStamp>,
        age_max: Duration,
    ) -> (ServiceSafePoint, TimeStamp) {
        let oldest_allowed_ms = now_seconds.saturating_sub(age_max.as_secs()) * 1000;
        let protectable_min =
            self.safe_points.txn(now_seconds).max(TimeStamp::compose(oldest_allowed_ms, 0));

        let mut service = barrier_id(client);
        let Some(oldest_ts) = oldest_ts else {
            let removal = ServiceSafePoint { service, safe_point: TimeStamp::ZERO, ttl_seconds: 0 };
            return (removal, protectable_min);
        };

        // Stay below the transaction, because TiDB's GC also resolves the locks at the safe point.
        let mut barrier_ts = TimeStamp(oldest_ts.0.saturating_sub(1)).max(protectable_min);
        if self.safe_points.service(&service).is_none()
            && self.safe_points.client_barrier_count() >= OWN_BARRIERS_MAX
        {
            // A shared barrier only moves backwards, so each period uses a new one.
            let period = now_seconds / CLIENT_BARRIER_TTL_SECONDS;
            service = BarrierName::Client(format!("shared-{period}").as_bytes()).to_bytes();
            if let Some(shared) = self.safe_points.service(&service) {
                barrier_ts = barrier_ts.min(shared.safe_point);
            }
        }

        let ttl_seconds = CLIENT_BARRIER_TTL_SECONDS.cast_signed();
        (ServiceSafePoint { service, safe_point: barrier_ts, ttl_seconds }, protectable_min)
    }
}

/// Returns the ID of a client's own barrier. The ID contains the certificate name, so a caller
/// cannot change the barrier of another name.
fn barrier_id((name, client_id): (&str, u64)) -> Bytes {
    let client = format!("{client_id:016x}/{name}");
    let mut id =
        BarrierName::Client(client.strip_suffix('/').unwrap_or(&client).as_bytes()).to_bytes();
    id.truncate(SERVICE_ID_BYTES_MAX);
    id
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId, StoreId};

    use super::*;
    use crate::{Now, Scheduler, Store};

    const START_SECONDS: u64 = 1_763_800_000;

    fn at(seconds: u64) -> Now {
        Now { monotonic: Duration::from_secs(seconds), wall_ms: (START_SECONDS + seconds) * 1000 }
    }

    fn ts(seconds: u64) -> TimeStamp {
        TimeStamp::compose(at(seconds).wall_ms, 1)
    }

    fn just_before(ts: TimeStamp) -> TimeStamp {
        TimeStamp(ts.0 - 1)
    }

    fn bootstrapped() -> Scheduler {
        let mut scheduler = Scheduler::new(ClusterId(1), ApiMode::V1);
        let store = Store { id: StoreId(1), address: "host:1".to_owned(), ..Store::default() };
        let _ = scheduler.bootstrap(store, Vec::new(), ApiMode::V1).unwrap();
        scheduler
    }

    fn hold(scheduler: &mut Scheduler, seconds: u64, client: (&str, u64), ts: Option<TimeStamp>) {
        let _ = scheduler.set_client_barrier(at(seconds), client, ts, Duration::MAX).unwrap();
    }

    /// Advances the txn safe point as far as possible, and returns it.
    fn advance(scheduler: &mut Scheduler, seconds: u64) -> TimeStamp {
        scheduler.advance_txn_safe_point(at(seconds), ts(seconds)).unwrap().value.new
    }

    #[test]
    fn barrier_holds_until_its_owner_removes_it_or_it_expires() {
        let mut scheduler = bootstrapped();
        hold(&mut scheduler, 10, ("app", 1), Some(ts(5)));
        hold(&mut scheduler, 10, ("crashed", 2), Some(ts(7)));
        hold(&mut scheduler, 10, ("other", 1), None);
        assert_eq!(advance(&mut scheduler, 11), just_before(ts(5)));
        hold(&mut scheduler, 12, ("app", 1), None);
        assert_eq!(advance(&mut scheduler, 25), just_before(ts(7)));
        assert_eq!(advance(&mut scheduler, 26), ts(26));
    }

    #[test]
    fn age_limit_lets_gc_advance_despite_renewals() {
        let mut scheduler = bootstrapped();
        for seconds in (100..1000).step_by(10) {
            let age_max = Duration::from_secs(60);
            let set = scheduler.set_client_barrier(at(seconds), ("r", 1), Some(ts(0)), age_max);
            assert_eq!(set.unwrap().value, just_before(ts(seconds - 60)));
            assert_eq!(advance(&mut scheduler, seconds), just_before(ts(seconds - 60)));
        }
    }

    #[test]
    fn many_clients_are_protected_by_a_bounded_number_of_barriers() {
        let mut scheduler = bootstrapped();
        for client in 0..2 * SERVICE_SAFE_POINTS_MAX as u64 {
            let oldest = if client == 1500 { ts(3) } else { ts(9) };
            hold(&mut scheduler, 10, ("app", client), Some(oldest));
        }
        assert_eq!(scheduler.gc_state(at(10)).unwrap().value.barriers.len(), OWN_BARRIERS_MAX + 1);
        assert_eq!(advance(&mut scheduler, 11), just_before(ts(3)));
    }
}
