//! Lets a store run after it has lost its Raft log, without endangering the other replicas.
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
use types::{Peer as Member, PeerId, Region, RegionEpoch, RegionId, marks::sometimes};

use super::{Output, Store};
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

/// Resets all replicas of a stopped store if the log of any replica ends before its applied index.
/// Returns the number of reset replicas. The caller must fsync the log.
///
/// # Errors
/// Returns an error if the engine or the log fails.
pub fn reset_lost_logs(engine: &dyn Engine, log: &RaftLog, snapshots: &Snapshots) -> Result<usize> {
    let snapshot = engine.snapshot()?;
    let records = state::region_states(&*snapshot)?.into_iter();
    let live = records.filter(|record| record.state == PeerState::Normal);
    let regions: Vec<Region> = live.map(|record| record.region).collect();

    // A new region may lack a log after an ordinary crash, so it proves no loss.
    let mut truncated = Vec::new();
    for region in &regions {
        let applied = state::apply_state(&*snapshot, region.id)?.unwrap_or(ApplyState::FIRST);
        let last_index = log.bounds(region.id.0).map_or(0, |bounds| bounds.last_index);
        if applied.index > last_index.max(FIRST_INDEX) {
            truncated.push((region.id, applied));
        }
    }
    if truncated.is_empty() {
        return Ok(0);
    }
    record_lost_log(engine)?;

    // The regions share one log, so the others may have lost their newest entries too. They keep
    // the rest, which unsafe recovery can use.
    for id in log.regions() {
        let known = hard_state(log, RegionId(id))?.unwrap_or_default();
        let mut batch = LogBatch::new();
        batch.put_state(id, HardState { vote: HardState::VOTE_LOST, ..known }.encode());
        log.append(batch)?;
    }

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

    /// Restarts a reset peer if the scheduler confirms that its `region` has no other replica. The
    /// operator has accepted the loss of the log, and no better copy exists. The engine alone cannot
    /// show that, because it may lack the conf changes that added the other replicas.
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
