//! Decides whether this store's disk is slow. No other component judges that.
//!
//! A disk is slow only relative to the stores that replicate the same writes. Each of those *peers*
//! has as many votes as it shares bytes with this store, so an idle store is no yardstick. If a
//! majority is as slow as this store, no disk is slow.
//!
//! A saturated disk is judged by its throughput, because its fsyncs can take a hundred times as long
//! as just below its limit. Any other disk is judged by its fsync latency.
//!
//! The store only reports the verdict. The scheduler then evicts it, unless eviction is off.

use std::{cmp::Reverse, time::Duration};

use engine::WriteRate;
use types::{
    health::{SLOW_DISK_DELAY, SLOW_FSYNC, SLOW_FSYNC_FACTOR, SLOW_THROUGHPUT_PERCENT},
    marks::mutant,
};

use crate::config::whole_ticks;

/// What a store knows about the disk of a peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerDisk {
    /// The bytes that both stores have recently replicated.
    pub(crate) shared_bytes: u64,
    /// See [`StoreStatus::write_load`](crate::message::StoreStatus::write_load).
    pub(crate) load: Option<u64>,
    /// See [`WriteRate::disk_speed`].
    pub(crate) speed: Option<u64>,
    /// The fsync latency, or zero if it is too short to matter.
    pub(crate) fsync_latency: Duration,
}

impl PeerDisk {
    /// Returns the speed that the disk would have under this store's `load`. The log and the reads
    /// that come with a load take up to half of a disk.
    fn speed_at(&self, load: Option<u64>) -> Option<u64> {
        let speed = self.speed?;

        // While this store catches up, it appends bytes that the peer has appended earlier.
        let peer_load = self.load.map(|load| load.max(self.shared_bytes));
        match peer_load.zip(load) {
            Some((lighter, load)) if lighter < load => {
                Some((speed as f64 * f64::midpoint(1.0, lighter as f64 / load as f64)) as u64)
            }
            _ => Some(speed),
        }
    }
}

/// The verdict on a store's own disk.
#[derive(Debug, Default)]
pub(crate) struct SlowDisk {
    /// The last value of [`Input::FsyncLatency`](crate::store::Input::FsyncLatency).
    pub(crate) fsync_latency: Duration,
    /// The disk speed that a majority of the peers reaches.
    peer_speed: Option<u64>,
    /// Rises at each tick at which the disk looks slow, and falls at the others. The verdict changes
    /// only at the two ends of its range.
    evidence: u64,
    is_slow: bool,
}

impl SlowDisk {
    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow
    }

    /// Returns the write rate that this store could follow with the slowest acceptable disk.
    pub(crate) fn floor(&self, own: &WriteRate) -> Option<u64> {
        Some(own.capacity_at(self.speed_min()?))
    }

    /// Returns the speed of the disk, as a percentage of the peers' speed.
    pub(crate) fn speed_percent(&self, own: &WriteRate) -> Option<u64> {
        own.disk_speed?.saturating_mul(100).checked_div(self.peer_speed?)
    }

    /// Returns the fsync latency that the peers need for their verdicts. A healthy store returns
    /// zero, so that it need not send a status.
    pub(crate) fn announced_latency(&self) -> Duration {
        let matters = self.fsync_latency >= SLOW_FSYNC / SLOW_FSYNC_FACTOR;
        if matters { self.fsync_latency } else { Duration::ZERO }
    }

    /// Compares the disk, which has the write `load`, with those of `peers`.
    pub(crate) fn tick(&mut self, own: &WriteRate, load: Option<u64>, peers: &mut [PeerDisk]) {
        self.peer_speed =
            majority_by(peers, |peer| Reverse(peer.speed_at(load))).and_then(|it| it.0);
        let peer_latency = majority_by(peers, |peer| peer.fsync_latency);

        let looks_slow = self.has_low_throughput(own)
            || peer_latency.is_some_and(|latency| self.has_slow_fsyncs(own, latency));
        let evidence_max = if mutant!("slow_disk_verdict_has_no_delay") {
            1
        } else {
            whole_ticks(SLOW_DISK_DELAY)
        };
        if looks_slow {
            self.evidence = (self.evidence + 1).min(evidence_max);
            self.is_slow |= self.evidence == evidence_max;
        } else {
            self.evidence = self.evidence.saturating_sub(1);
            self.is_slow &= self.evidence > 0;
        }
    }

    /// Returns the speed of the slowest acceptable disk.
    fn speed_min(&self) -> Option<u64> {
        Some(self.peer_speed?.saturating_mul(SLOW_THROUGHPUT_PERCENT) / 100)
    }

    fn has_low_throughput(&self, own: &WriteRate) -> bool {
        let Some(speed) = own.disk_speed else { return false };
        let is_slower = self.speed_min().is_some_and(|speed_min| speed < speed_min);

        // A slower disk that keeps up does no harm, and snapshots can take most of a healthy disk.
        // Neither ends a verdict, or a slow disk would recover just by losing its load.
        let falls_behind = own.limit.is_some_and(|limit| Some(limit) < self.floor(own));
        (is_slower || mutant!("busy_disk_is_slow"))
            && (self.is_slow || (falls_behind && !own.is_moving))
    }

    fn has_slow_fsyncs(&self, own: &WriteRate, peer_latency: Duration) -> bool {
        let is_saturated = own.limit.is_some() && !mutant!("saturated_disk_is_judged_by_latency");
        let is_slower = self.fsync_latency >= peer_latency.saturating_mul(SLOW_FSYNC_FACTOR)
            || mutant!("fsync_latency_is_not_compared");
        self.fsync_latency >= SLOW_FSYNC && is_slower && !is_saturated
    }
}

/// Returns the lowest `key` that more than half of the votes do not exceed. Every peer has at least
/// one vote, so that an idle cluster has a yardstick too.
fn majority_by<K: Ord>(peers: &mut [PeerDisk], key: impl Fn(&PeerDisk) -> K) -> Option<K> {
    let votes = |peer: &PeerDisk| {
        if mutant!("idle_store_is_a_yardstick") { 1 } else { peer.shared_bytes + 1 }
    };
    let total: u64 = peers.iter().map(votes).sum();
    peers.sort_unstable_by_key(&key);

    let mut counted = 0;
    let completes_majority = |peer: &&PeerDisk| {
        counted += votes(peer);
        2 * counted > total
    };
    peers.iter().find(completes_majority).map(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY_TICKS: u64 = whole_ticks(SLOW_DISK_DELAY);

    fn rate(speed: u64, limit: Option<u64>) -> WriteRate {
        let mut rate = WriteRate::default();
        rate.disk_speed = Some(speed);
        rate.work_percent = 500;
        rate.limit = limit;
        rate
    }

    fn peer(shared_bytes: u64, speed: u64, latency_ms: u64) -> PeerDisk {
        let fsync_latency = Duration::from_millis(latency_ms);
        PeerDisk { shared_bytes, load: Some(100), speed: Some(speed), fsync_latency }
    }

    fn run(disk: &mut SlowDisk, ticks: u64, own: WriteRate, peers: &[PeerDisk]) -> bool {
        for _ in 0..ticks {
            disk.tick(&own, Some(100), &mut peers.to_vec());
        }
        disk.is_slow()
    }

    fn is_slow(own: WriteRate, latency_ms: u64, peers: &[PeerDisk]) -> bool {
        let fsync_latency = Duration::from_millis(latency_ms);
        run(&mut SlowDisk { fsync_latency, ..SlowDisk::default() }, DELAY_TICKS, own, peers)
    }

    #[test]
    fn disk_is_slow_if_it_falls_behind_a_majority_of_its_peers() {
        let fast = peer(100, 1000, 0);
        assert!(is_slow(rate(500, Some(100)), 0, &[fast, fast]));
        assert!(!is_slow(rate(500, Some(130)), 0, &[fast, fast]), "it keeps up");
        assert!(!is_slow(rate(700, Some(1)), 0, &[fast, fast]), "it is only in debt");
        assert!(!is_slow(rate(500, Some(1)), 0, &[fast, peer(100, 500, 0)]));
        assert!(!is_slow(rate(500, Some(1)), 0, &[]));
    }

    #[test]
    fn idle_stores_are_no_yardstick_for_a_busy_one() {
        let [busy, idle] = [peer(100, 500, 200), peer(5, 5000, 0)];
        let peers = [idle, busy, idle, busy, idle];
        assert!(!is_slow(rate(500, Some(1)), 200, &peers));
        assert!(!is_slow(rate(500, None), 200, &peers));
    }

    #[test]
    fn heavier_load_or_snapshots_explain_a_lower_speed() {
        let light = [PeerDisk { load: Some(20), ..peer(20, 1000, 0) }; 2];
        assert!(!is_slow(rate(400, Some(1)), 0, &light));
        assert!(is_slow(rate(300, Some(1)), 0, &light));

        let ahead = [PeerDisk { shared_bytes: 100, ..light[0] }; 2];
        assert!(is_slow(rate(400, Some(1)), 0, &ahead), "catching up is no heavier load");

        let mut moving = rate(300, Some(1));
        moving.is_moving = true;
        assert!(!is_slow(moving, 0, &light));
    }

    #[test]
    fn only_an_unsaturated_disk_is_judged_by_latency() {
        let peers = |latency_ms| [peer(0, 1000, latency_ms); 2];
        assert!(is_slow(rate(1000, None), 250, &peers(50)));
        assert!(!is_slow(rate(1000, None), 250, &peers(60)));
        assert!(!is_slow(rate(1000, None), 90, &peers(0)));
        assert!(!is_slow(rate(1000, Some(200)), 250, &peers(0)));
    }

    #[test]
    fn verdict_changes_only_after_the_delay_and_outlasts_the_load() {
        let peers = [peer(100, 1000, 0); 2];
        let disk = &mut SlowDisk::default();
        assert!(!run(disk, DELAY_TICKS - 1, rate(300, Some(1)), &peers));
        assert!(run(disk, 1, rate(300, Some(1)), &peers));
        assert_eq!(disk.speed_percent(&rate(300, None)), Some(30));

        assert!(run(disk, 10 * DELAY_TICKS, rate(300, None), &peers));
        assert!(run(disk, DELAY_TICKS - 1, rate(1000, None), &peers));
        assert!(!run(disk, 1, rate(1000, None), &peers));
    }
}
