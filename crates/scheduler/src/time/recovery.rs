//! ID and TSO recovery: after a restart, the scheduler checks its log against the stores before it
//! allocates IDs or timestamps.
//!
//! The log normally gives an upper bound on all allocated IDs and timestamps. If the log was
//! restored from an old backup, however, the stores have seen higher values. After a start from
//! disk, allocation therefore waits until every store has reported its high-water marks ([`Seen`]),
//! or until [`ID_RECOVERY_TIMEOUT`] has elapsed. All other requests are served immediately.
//!
//! There are three outcomes:
//!
//! - The log covers everything the stores have seen. The log is current, and allocation resumes
//!   after the ID and TSO windows in the log.
//! - A store has seen a value that the log does not cover, so the log is stale. IDs resume
//!   [`IDS_SKIPPED`] above the highest reported ID, and timestamps resume [`TS_AHEAD_MAX`] above
//!   the highest reported timestamp. These margins allow for values that are in flight or known
//!   only to clients.
//! - Some stores did not report in time. IDs resume [`IDS_SKIPPED`] above the highest ID known from
//!   the log or any store.
//!
//! Timestamps follow the clocks, so they are usually safe even without recovery. They can repeat
//! only when the TSO is ahead of the clocks. A store can lose track of its latest timestamps in a
//! power failure, and then knows only an upper bound ([`Seen::timestamp_bound`]). That bound is up
//! to a minute too high. If the TSO is ahead, timestamps resume above the bound or above the highest
//! time that the clocks allow, whichever is lower.
//!
//! Suppose that a backup was taken before the clock was set back. Recovery detects the stale log if
//! a store has persisted a higher timestamp since the backup was taken. If no store has done so,
//! the backup cannot be distinguished from a current log.
//!
//! The IDs in region heartbeats count as well, because PD's API has no report of high-water marks.
//! They, and a late report from a store that was unreachable, also apply after recovery has finished.
//!
//! The GC safe point and the key mode are also recovered from the stores, because the stores' data
//! depends on them. The safe points of keyspaces are recovered
//! whenever a store polls them (see `gc/keyspace.rs`).

use std::{collections::BTreeSet, ops::Range, time::Duration};

use types::{
    ApiMode, Region, Seen, StoreId, TimeStamp,
    limits::{ID_RECOVERY_TIMEOUT, IDS_SKIPPED, TS_AHEAD_MAX, TSO_WINDOW},
    marks::mutant,
    timestamp::LOGICAL_BITS,
};

use super::{Time, clocks::Nodes, id_alloc, tso};
use crate::{
    Error, LogPosition, Now, Record, Result, StoreState, cluster::Cluster, stores::Stores,
};

/// How long a new leader that is unsure of the time waits for the stores' clocks. Stores reconnect
/// within two seconds.
const CLOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of ID and TSO recovery.
#[derive(Debug, Default)]
pub(crate) struct IdTsoRecovery {
    phase: Phase,
    /// Whether a store's key mode has replaced that of a stale log.
    is_key_mode_replaced: bool,
    /// The stores that have reported their high-water marks.
    reported: BTreeSet<StoreId>,
    /// The highest values reported by any store so far.
    seen: Seen,
    outcome: Option<RecoveryOutcome>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    /// No recovery is needed, because the stores cannot have seen any ID or timestamp that is
    /// unknown to this scheduler.
    #[default]
    NotNeeded,
    /// Allocation is blocked until all stores have reported or this deadline passes.
    Waiting(Duration),
    /// The log is current, but allocation is blocked until the time is known, all stores have
    /// reported or this deadline passes.
    WaitingForClocks(Duration),
    /// Allocation has resumed. Late reports are still applied.
    Finished,
}

/// The outcome of ID and TSO recovery, for logging.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryOutcome {
    /// Whether the log was stale, i.e. the stores had seen values that the log does not cover.
    pub was_behind: bool,
    /// The stores that did not report before the deadline.
    pub unreported: Vec<StoreId>,
    /// The ID at which allocation resumes.
    pub next_id: u64,
    /// Timestamp allocation resumes after this timestamp.
    pub last_timestamp: TimeStamp,
}

impl Time {
    /// Blocks allocation until the stores have reported. Returns whether that is necessary.
    pub(crate) fn start_recovery(&mut self, cluster: &Cluster, now: Now) -> bool {
        // A new cluster has never allocated anything, so there is nothing to recover.
        let is_new = !cluster.bootstrapped && self.ids.next() == 1;
        if is_new || mutant!("restore_skips_id_recovery") {
            return false;
        }
        self.recovery.phase = Phase::Waiting(now.monotonic + ID_RECOVERY_TIMEOUT);
        true
    }

    /// Blocks allocation briefly if this scheduler needs the stores' clocks to know the time.
    pub(crate) fn wait_for_clocks(&mut self, nodes: Nodes<'_>, now: Now) {
        if !self.knows_the_time(nodes, now) && !self.unreported_stores(nodes).is_empty() {
            self.recovery.phase = Phase::WaitingForClocks(now.monotonic + CLOCK_TIMEOUT);
        }
    }

    /// Takes the recovery outcome.
    pub(crate) fn take_recovery_outcome(&mut self) -> Option<RecoveryOutcome> {
        self.recovery.outcome.take()
    }

    /// Validates and remembers a store's high-water marks. Returns them with their bounds
    /// corrected.
    pub(crate) fn report_seen(&mut self, store: StoreId, seen: Seen) -> Result<Seen> {
        // The safe point is itself an allocated timestamp.
        let timestamp = seen.timestamp.max(seen.safe_point);
        let seen = Seen { timestamp, timestamp_bound: seen.timestamp_bound.max(timestamp), ..seen };
        if seen.id > id_alloc::RECOVERED_ID_MAX
            || !self.oracle.can_resume_after(seen.timestamp_bound)
        {
            return Err(Error::invalid(format!(
                "store {store} reported id {} and timestamp {}: at least one is too high to \
                 resume allocation from",
                seen.id, seen.timestamp_bound
            )));
        }

        self.recovery.reported.insert(store);
        self.recovery.seen = self.recovery.seen.and(seen);
        Ok(seen)
    }

    /// Treats the region, peer and store IDs in a region heartbeat as allocated. Returns whether
    /// they show that the log is stale.
    pub(crate) fn observe_region_ids(&mut self, region: &Region) -> bool {
        if self.recovery.phase == Phase::NotNeeded {
            return false;
        }
        let peer_ids = region.peers.iter().map(|peer| peer.id.0.max(peer.store_id.0));
        let highest = peer_ids.fold(region.id.0, u64::max);
        if highest <= id_alloc::RECOVERED_ID_MAX && self.recovery.seen.id < highest {
            self.recovery.seen.id = highest;
            if self.recovery.phase == Phase::Finished && self.ids.next() <= highest {
                self.skip_ids();
                self.set_recovery_outcome(true, Vec::new());
                return true;
            }
        }
        false
    }

    /// Returns whether recovery is in progress, so that no IDs or timestamps are allocated.
    pub(crate) fn is_recovering(&self) -> bool {
        matches!(self.recovery.phase, Phase::Waiting(_) | Phase::WaitingForClocks(_))
    }

    /// Returns whether recovery is running, and has enough reports or has reached its deadline.
    pub(crate) fn can_finish_recovery(&self, nodes: Nodes<'_>, now: Now) -> bool {
        let phase = self.recovery.phase;
        let (Phase::Waiting(deadline) | Phase::WaitingForClocks(deadline)) = phase else {
            return false;
        };
        let is_log_current = matches!(phase, Phase::WaitingForClocks(_));
        let unreported = self.unreported_stores(nodes);
        let has_enough =
            unreported.is_empty() || (is_log_current && self.knows_the_time(nodes, now));
        has_enough || now.monotonic >= deadline
    }

    /// Unblocks allocation. Unless the log is known to be current, returns the stores that have not
    /// reported, and the caller must [`catch_up`](Time::catch_up).
    pub(crate) fn finish_recovery(&mut self, nodes: Nodes<'_>) -> Option<Vec<StoreId>> {
        assert!(self.is_recovering(), "no recovery is running");
        let is_log_current = matches!(self.recovery.phase, Phase::WaitingForClocks(_));
        self.recovery.phase = if is_log_current { Phase::NotNeeded } else { Phase::Finished };
        (!is_log_current).then(|| self.unreported_stores(nodes))
    }

    /// Returns whether a recovery has run, so that late reports must still be applied.
    pub(crate) fn has_finished_recovery(&self) -> bool {
        self.recovery.phase == Phase::Finished
    }

    /// Returns a record that makes the blocked requests retry. They wait for the next log position.
    pub(crate) fn wake_up_record(&self) -> Record {
        Record::IdWindow { end: self.ids.next().saturating_add(types::limits::ID_WINDOW) }
    }

    /// Skips the timestamps that stores may have seen and forgotten, unless the clocks have passed
    /// the log. Returns the skipped time.
    pub(crate) fn skip_unconfirmed_timestamps(&mut self, now: Now) -> Option<Range<Duration>> {
        let bound = self.recovery.seen.timestamp_bound;
        let last = self.oracle.last_timestamp();
        if last >= bound || last.physical_ms() < tso::millis(self.oracle.reference(now)) {
            return None;
        }

        // Clients may hold timestamps up to one window beyond what any store has seen.
        let mut ts = add_duration(bound, TSO_WINDOW);
        if let Some(limit_ms) = self.oracle.limit_by_clock(now).map(tso::millis)
            && limit_ms < ts.physical_ms()
        {
            ts = TimeStamp::compose(limit_ms, 1);
        }
        Some(self.resume_timestamps_after(now, ts))
    }

    /// Advances the ID allocator and the TSO past the reported values, if necessary. Returns the
    /// skipped time if the log was stale.
    pub(crate) fn catch_up(
        &mut self,
        now: Now,
        unreported: Vec<StoreId>,
    ) -> Option<Range<Duration>> {
        assert!(self.has_finished_recovery(), "the reports are not complete yet");
        let seen = self.recovery.seen;
        let was_behind =
            self.ids.next() <= seen.id || self.oracle.last_timestamp() < seen.timestamp;
        if !was_behind && unreported.is_empty() {
            return None;
        }

        self.skip_ids();
        let highest = add_duration(seen.timestamp_bound, TS_AHEAD_MAX);
        let skipped = was_behind.then(|| self.resume_timestamps_after(now, highest));
        self.set_recovery_outcome(was_behind, unreported);
        skipped
    }

    /// Adopts a store's key mode if the log has none, or if the log predates a release.
    pub(crate) fn recover_key_mode(
        &mut self,
        cluster: &Cluster,
        stores: &Stores,
        store: StoreId,
        seen: Seen,
    ) -> Vec<Record> {
        let Some(mode) = seen.key_mode else { return Vec::new() };
        // A removed store takes no part in a release, so its copy may be stale.
        if cluster.api_mode != ApiMode::V1 || stores.is_removed(store) {
            return Vec::new();
        }

        let is_log_stale = self.is_recovering() && seen.timestamp > self.oracle.last_timestamp();
        if is_log_stale
            && cluster.key_mode.is_some_and(|pinned| pinned != mode)
            && !self.recovery.is_key_mode_replaced
        {
            self.recovery.is_key_mode_replaced = true;
            return vec![Record::KeyModeReleased, Record::KeyModePinned(mode)];
        }
        Vec::from_iter(cluster.key_mode.is_none().then_some(Record::KeyModePinned(mode)))
    }

    fn unreported_stores(&self, nodes: Nodes<'_>) -> Vec<StoreId> {
        let stores = nodes.stores.values().map(|known| &known.store);
        let expected = stores.filter(|store| store.state != StoreState::Tombstone);
        let reported = &self.recovery.reported;
        expected.map(|store| store.id).filter(|id| !reported.contains(id)).collect()
    }

    fn resume_timestamps_after(&mut self, now: Now, ts: TimeStamp) -> Range<Duration> {
        let start = self.oracle.reached(now);
        if !mutant!("tso_recovery_is_skipped") {
            self.oracle.skip_past(ts);
        }
        start..self.oracle.reached(now)
    }

    fn skip_ids(&mut self) {
        let highest = self.ids.next().max(self.recovery.seen.id);
        self.ids.skip_to(highest.saturating_add(IDS_SKIPPED));
    }

    fn set_recovery_outcome(&mut self, was_behind: bool, unreported: Vec<StoreId>) {
        let next_id = self.ids.next();
        let last_timestamp = self.oracle.last_timestamp();
        self.recovery.outcome =
            Some(RecoveryOutcome { was_behind, unreported, next_id, last_timestamp });
    }
}

/// Returns `ts` advanced by the given duration.
fn add_duration(ts: TimeStamp, duration: Duration) -> TimeStamp {
    let duration = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    TimeStamp(ts.0.saturating_add(duration << LOGICAL_BITS))
}

/// Returns the error for a request that recovery blocks. `position` is the end of the log.
pub(crate) fn recovering(position: LogPosition) -> Error {
    Error::Recovering { retry_after: LogPosition(position.0 + 1) }
}
