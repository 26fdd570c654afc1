//! Lets a store run after it has lost all or the end of its Raft log, without endangering the other
//! replicas. The operator declares such a loss, or another node proves it (`rollback.rs`).
//!
//! All peers of such a store are *reset*: they stay out of every quorum until a leader has repaired
//! them (`raft/reset.rs`), or until unsafe recovery chooses them (`admin/force_leader.rs`).
//!
//! The engine may lack some of those peers, for example the children of an unflushed split. The
//! store therefore records a bound on their IDs, and resets every peer within the bound that has no
//! hard state. The scheduler allocates ascending IDs, so any new ID is such a bound.
//!
//! A split that follows the parent's repair is newer than the loss. Its children are not reset,
//! whatever their IDs are.

use engine::{Engine, WriteBatch};
use raft::HardState;
use raft_log::{LogBatch, RaftLog};
use types::{Peer as Member, PeerId, Region, RegionEpoch, RegionId, StoreId, marks::sometimes};

use super::{Output, Store, rollback};
use crate::{
    admin::merge::supersedes,
    apply::Task,
    error::{Error, Result},
    snapshot::Snapshots,
    state::{self, ApplyState, FIRST_INDEX, PeerState},
};

/// The bound on the forgotten peer IDs until the scheduler has allocated a lower one.
const UNBOUNDED: PeerId = PeerId(u64::MAX);

/// An upper bound on the conf changes of a region that the scheduler has not heard of.
const UNREPORTED_CONF_CHANGES_MAX: u64 = 1000;

/// Durably records that a stopped store has lost its Raft log.
///
/// # Errors
/// Returns an error if the engine fails.
pub fn record_lost_log(engine: &dyn Engine) -> Result<()> {
    let mut batch = WriteBatch::new();
    state::put_forgotten_id_max(&mut batch, UNBOUNDED);
    engine.write(batch)?;
    Ok(engine.sync()?)
}

/// Resets all replicas of a stopped store, whose log is lost or whose disk was restored from a copy.
/// `now_ms` is the Unix time. Returns the number of replicas. The caller must fsync the log.
///
/// # Errors
/// Returns an error if the engine or the log fails.
pub fn recover_log(
    engine: &dyn Engine,
    log: &RaftLog,
    snapshots: &Snapshots,
    now_ms: u64,
) -> Result<usize> {
    let replicas = reset_stopped_peers(engine, log, snapshots)?;
    rollback::skip_marks(log, rollback::mark_bound(now_ms))?;
    Ok(replicas)
}

/// Resets all replicas of a store that is about to open, if the scheduler has `witnessed` a higher
/// log mark than the store has. Returns whether it has done so.
///
/// A log that ends before the engine's state is left alone, and the store then fails to open. Its
/// files may only be misplaced.
///
/// # Errors
/// Returns an error if the engine or the log fails.
pub fn reset_if_rolled_back(
    engine: &dyn Engine,
    log: &RaftLog,
    snapshots: &Snapshots,
    witnessed: u64,
) -> Result<bool> {
    if !rollback::proves_rollback(witnessed, rollback::log_mark(log)?) {
        return Ok(false);
    }
    let snapshot = engine.snapshot()?;
    if !truncated_logs(&live_regions(&*snapshot)?, &*snapshot, log)?.is_empty() {
        return Ok(false);
    }

    sometimes!("store: scheduler proves a rollback");
    reset_stopped_peers(engine, log, snapshots)?;
    rollback::skip_marks(log, witnessed)?;
    Ok(true)
}

/// Resets all replicas of a stopped store, and returns their number.
fn reset_stopped_peers(engine: &dyn Engine, log: &RaftLog, snapshots: &Snapshots) -> Result<usize> {
    let snapshot = engine.snapshot()?;
    let regions = live_regions(&*snapshot)?;
    let mut truncated = truncated_logs(&regions, &*snapshot, log)?;
    record_lost_log(engine)?;
    forget_votes(log)?;

    // The truncated logs keep the store from starting, so an interrupted run must leave one.
    let mut starts = interrupted_installs(&regions, &*snapshot, log, snapshots)?;
    truncated.retain(|(id, _)| starts.iter().all(|(installing, _)| installing != id));
    starts.extend(truncated);
    for (id, ApplyState { index, term }) in starts {
        let state = HardState { term, vote: HardState::VOTE_LOST, commit: index };
        let mut batch = LogBatch::new();
        batch.reset(id.0, index, term);
        batch.put_state(id.0, state.encode());
        log.append(batch)?;
    }
    Ok(regions.len())
}

fn live_regions(engine: &dyn engine::Snapshot) -> Result<Vec<Region>> {
    let records = state::region_states(engine)?.into_iter();
    let live = records.filter(|record| record.state == PeerState::Normal);
    Ok(live.map(|record| record.region).collect())
}

/// Returns the regions whose log ends before their applied index. A new region may lack a log after
/// an ordinary crash, so it is not among them.
fn truncated_logs(
    regions: &[Region],
    engine: &dyn engine::Snapshot,
    log: &RaftLog,
) -> Result<Vec<(RegionId, ApplyState)>> {
    let mut truncated = Vec::new();
    for region in regions {
        let applied = state::apply_state(engine, region.id)?.unwrap_or(ApplyState::FIRST);
        let last_index = log.bounds(region.id.0).map_or(0, |bounds| bounds.last_index);
        if applied.index > last_index.max(FIRST_INDEX) {
            truncated.push((region.id, applied));
        }
    }
    Ok(truncated)
}

/// Marks every hard state as reset. The regions share one log, so each may have lost its newest
/// entries. They keep the rest, which unsafe recovery can use.
fn forget_votes(log: &RaftLog) -> Result<()> {
    for id in log.regions().into_iter().filter(|id| *id != rollback::STORE.0) {
        let known = hard_state(log, RegionId(id))?.unwrap_or_default();
        let mut batch = LogBatch::new();
        batch.put_state(id, HardState { vote: HardState::VOTE_LOST, ..known }.encode());
        log.append(batch)?;
    }
    Ok(())
}

/// Returns the positions of the snapshots that `regions` may have been installing. Only the lost log
/// recorded that their data is incomplete. A log that starts at the snapshot resumes the installation.
fn interrupted_installs(
    regions: &[Region],
    engine: &dyn engine::Snapshot,
    log: &RaftLog,
    snapshots: &Snapshots,
) -> Result<Vec<(RegionId, ApplyState)>> {
    let mut installs = Vec::new();
    for (id, position) in snapshots.received() {
        let Some(region) = regions.iter().find(|region| region.id == id) else { continue };
        let applied = state::apply_state(engine, id)?.unwrap_or(ApplyState::FIRST);
        let last_index = log.bounds(id.0).map_or(0, |bounds| bounds.last_index);
        if position.index <= applied.index.max(last_index) {
            continue;
        }

        // The store logs and deletes an unreadable snapshot when it starts.
        let Ok(Some(descriptor)) = snapshots.find_received(id, position) else { continue };
        let merge = crate::MergeState::load(engine, id)?;
        let source = merge.as_ref().and_then(crate::MergeState::source);
        let absorbed = source.filter(|it| supersedes(&descriptor.region, it)).map(|it| it.id);
        let is_in_the_way = |other: &Region| {
            other.id != id
                && Some(other.id) != absorbed
                && other.range.overlaps(&descriptor.region.range)
        };
        if !regions.iter().any(is_in_the_way) {
            installs.push((region.id, position));
        }
    }

    // The newest snapshot of a region is applied last.
    installs.sort_unstable_by_key(|(id, position)| (*id, position.index));
    Ok(installs)
}

/// Returns a region's hard state, or `None` if the log has none.
pub(crate) fn hard_state(log: &RaftLog, region: RegionId) -> Result<Option<HardState>> {
    let decoded = log.state(region.0).map(|bytes| HardState::decode(&bytes)).transpose();
    decoded.map_err(|error| Error::corrupt(region, error))
}

impl<A> Store<A> {
    /// Resets all peers, because the store `witness` has proved that this store has lost durable
    /// writes. `witnessed` is the log mark that it knows, if that is the proof.
    pub(super) fn reset_running_peers(&mut self, witness: StoreId, witnessed: u64) -> Result<()> {
        sometimes!("store: running store resets its peers");
        tracing::error!(
            store = self.cx.config.store_id.0,
            witness = witness.0,
            "this store has lost writes that it had acknowledged, so its replicas are reset and do \
             not vote until they are rebuilt; if it has voted since its start, writes may be lost"
        );

        // This is rare enough to make the Raft thread wait for the disk.
        runtime::blocking::allow(|| record_lost_log(&*self.cx.engine))?;
        self.forgotten_id_max = UNBOUNDED;
        forget_votes(&self.cx.log)?;
        self.marks.on_reset(&self.cx.log, witnessed)?;
        self.cx.out.push(Output::SyncLog);

        let regions: Vec<RegionId> = self.peers().map(|(region_id, _)| region_id).collect();
        for region_id in regions {
            self.hibernator.wake(&mut self.cx, region_id);
            let Some(peer) = self.cx.peers.get_mut(&region_id) else { continue };
            peer.node.reset();

            // Publish the loss of the lease first, because the aborted writes may still commit.
            peer.update_locks(|| self.merger.holds_locks_closed(region_id));
            peer.publish(self.cx.ticks, crate::Lease::None, &mut self.cx.out);
            peer.abort_requests(&mut self.cx.out);
        }
        Ok(())
    }

    /// Returns whether a reset replica must wait for the leader of `successor`, which covers its
    /// keys. If that region's replicas have all gone back in time, it holds the last copy.
    pub(super) fn awaits_successor(&self, successor: &Region) -> bool {
        let is_reset = |id| self.cx.peers.get(&id).is_some_and(|peer| peer.node.is_reset());
        successor.peer_on(self.cx.config.store_id).is_some()
            && self.regions.overlapping(&successor.range).any(is_reset)
    }

    /// Marks a peer as reset if it may have had a hard state in the lost log. Call this before the
    /// peer's log is created.
    pub(crate) fn reset_if_forgotten(&mut self, region_id: RegionId, id: PeerId) -> Result<()> {
        if id > self.forgotten_id_max || self.cx.log.state(region_id.0).is_some() {
            return Ok(());
        }

        sometimes!("store: peer that is missing from a lost log is reset");
        let state = HardState { vote: HardState::VOTE_LOST, ..HardState::default() };
        let mut batch = LogBatch::new();
        batch.put_state(region_id.0, state.encode());
        self.cx.log.append(batch)?;
        Ok(())
    }

    /// Returns whether the entries that a peer has applied up to `index` are newer than any lost
    /// log. The snapshot that repairs a peer may overtake the results of its earlier entries.
    pub(super) fn follows_repair(&self, region_id: RegionId, index: u64) -> bool {
        let peer = self.cx.peers.get(&region_id);
        peer.is_some_and(|peer| !peer.node.is_reset() && index + 1 >= peer.node.first_index())
    }

    /// Removes the mark of a peer that a message has created, and that has never voted.
    pub(crate) fn unmark_new_peer(&mut self, region_id: RegionId) -> Result<()> {
        let state = hard_state(&self.cx.log, region_id)?;
        if let Some(state) = state.filter(|state| state.vote == HardState::VOTE_LOST) {
            let mut batch = LogBatch::new();
            batch.put_state(region_id.0, HardState { vote: 0, ..state }.encode());
            self.cx.log.append(batch)?;
        }
        Ok(())
    }

    /// Returns whether the store has lost its log, and still resets every new peer.
    pub fn lacks_id_bound(&self) -> bool {
        self.forgotten_id_max == UNBOUNDED
    }

    /// Requests a bound on the forgotten peer IDs. Without one, every future peer would be reset.
    pub(super) fn tick_forgotten_ids(&mut self) {
        let period = u64::from(self.cx.config.core.election_ticks);
        if self.lacks_id_bound() && (self.cx.ticks - 1).is_multiple_of(period) {
            self.cx.out.push(Output::AllocateId);
        }
    }

    pub(super) fn on_id_allocated(&mut self, id: u64) {
        if self.lacks_id_bound() {
            self.forgotten_id_max = PeerId(id);
            self.cx.out.push(Output::Apply(Task::BoundForgottenIds(PeerId(id))));
        }
    }

    /// Restarts a reset peer if the scheduler confirms that its `region` has no other replica. No
    /// better copy exists then. The engine alone cannot show that, because it may lack the conf
    /// changes that added the other replicas.
    pub(super) fn recover_sole_replica(&mut self, region: &Region) -> Result<()> {
        let Some(peer) = self.cx.peers.get(&region.id) else { return Ok(()) };
        let is_sole = matches!(region.peers[..], [Member { id, .. }] if id == peer.id);
        let has_seen_newer = peer.max_seen_conf_ver > region.epoch.conf_ver;
        if !peer.node.is_reset() || !is_sole || *peer.region != *region || has_seen_newer {
            return Ok(());
        }

        let epoch = RegionEpoch {
            conf_ver: region.epoch.conf_ver + UNREPORTED_CONF_CHANGES_MAX,
            version: region.epoch.version + 1,
        };
        if let Err(rejection) =
            self.force_leader(region.epoch, Region { epoch, ..region.clone() })?
        {
            tracing::debug!(region = region.id.0, ?rejection, "will retry to recover sole replica");
        }
        Ok(())
    }
}
