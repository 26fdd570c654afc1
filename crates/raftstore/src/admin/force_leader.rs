//! Force leader: unsafe recovery of a region that has permanently lost its quorum, on an operator's
//! request.
//!
//! The chosen peer applies its whole log, including entries that are not known to be committed,
//! because some of them may have been acknowledged. The peer then restarts as the only member, with
//! an epoch that no other replica can have reached. It notifies any other surviving replicas that
//! they were removed, and the scheduler adds new replicas.
//!
//! ```text
//!  force_leader ── log sync ──► log tail, Task::ForceLeader ── engine sync ──► restart_as_sole_voter
//! ```
//!
//! A crash may interrupt any step. If the recovered region state is not durable yet, the store
//! restarts with the old state and the recovery tool repeats the request. All records use formats
//! that every tinykv version can read.
//!
//! A range with no surviving replica gets an empty region instead (`create_empty`).

use std::sync::Arc;

use raft::{ConfChange, ConfChangeKind, Entry, EntryKind, HardState};
use raft_log::{LogBatch, RaftLog, Ticket};
use types::{
    Bytes, PeerId, PeerRole, Region, RegionEpoch, RegionError, RegionId, TimeStamp,
    marks::sometimes,
};

use crate::{
    apply::{Applied, AppliedRegion, Applier, Effect, StateMachine, Task},
    error::{Error, Result},
    events::Output,
    log_storage::from_log,
    merge_state::MergeState,
    request::{Admission, Rejection},
    state::{self, ApplyState, FIRST_INDEX, FIRST_TERM, conf_of},
    store::{Store, hard_state, initial_log},
};

/// The maximum bytes of log entries read at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// A force leader recovery whose peer has been stopped and is waiting for the Raft log fsync.
#[derive(Debug)]
pub(crate) struct PendingForceLeader {
    ticket: Ticket,
    /// The peer's applied index when it was stopped.
    applied: u64,
    /// The desired state of the region after recovery.
    target: Region,
}

impl<A> Store<A> {
    /// Starts force leader recovery for a region. `target` is the desired region, with this store's
    /// peer as its only voter. Does nothing if the recovery is already in progress or complete.
    pub(crate) fn force_leader(&mut self, epoch: RegionEpoch, target: Region) -> Result<Admission> {
        let region_id = target.id;
        if self.force_leaders.contains_key(&region_id) {
            return Ok(Ok(()));
        }

        self.hibernator.wake(&mut self.cx, region_id);
        let Some(peer) =
            self.cx.peers.get(&region_id).filter(|peer| peer.lifecycle.is_initialized())
        else {
            return Ok(Err(RegionError::RegionNotFound { region: region_id }.into()));
        };
        if is_sole_voter(&peer.region, peer.id) && !peer.node.is_reset() {
            return Ok(Ok(()));
        }

        // Check the request, and then that the peer is ready for recovery.
        if epoch != peer.region.epoch {
            return Ok(Err(Rejection::StaleEpoch));
        }
        if !is_sole_voter(&target, peer.id) || target.epoch.conf_ver <= epoch.conf_ver {
            let reason = "cannot force leader: the target region must have a higher conf_ver and this peer \
                 as its only voter";
            return Ok(Err(peer.invalid(reason).into()));
        }

        if peer.node.needs_snapshot() && !peer.node.is_reset() {
            return Ok(Err(peer.corrupt().into()));
        }

        if peer.knows_live_leader() || !peer.lifecycle.is_active() {
            let reason = "cannot force leader: the peer has a leader, is installing a snapshot or is being \
                 removed";
            return Ok(Err(peer.busy(reason).into()));
        }
        // An intact replica may lead under a lease that this peer supported before its restart.
        if peer.node.is_reset() && !self.may_vote(region_id) {
            return Ok(Err(peer
                .busy("cannot force leader: a leader may still have a lease")
                .into()));
        }
        if let Some(first) = self.target_to_recover_first(&peer.region) {
            let reason = format!(
                "cannot force leader: region {first} may absorb this region, so recover it first"
            );
            return Ok(Err(peer.busy(&reason).into()));
        }

        sometimes!("store: force leader recovers a region without a quorum");
        // Rewrite the hard state only to obtain a log ticket. Once that ticket is durable, all
        // earlier log writes are durable too.
        let mut batch = LogBatch::new();
        let initial_state = || HardState { term: FIRST_TERM, ..HardState::default() }.encode();
        batch.put_state(region_id.0, self.cx.log.state(region_id.0).unwrap_or_else(initial_state));
        let ticket = self.cx.log.append(batch)?;
        self.cx.out.push(Output::SyncLog);

        // `apply_log_tails` resumes the recovery when the ticket is durable.
        let Some(peer) = self.stop_peer(region_id) else { return Ok(Ok(())) };
        self.regions.reserve_unsynced(peer.region.range.clone());
        let pending = PendingForceLeader { ticket, applied: peer.applied.index, target };
        self.force_leaders.insert(region_id, pending);
        Ok(Ok(()))
    }

    /// Creates an empty region for a range that has lost all of its replicas.
    pub(crate) fn create_empty(&mut self, target: Region) -> Result<Admission> {
        let region_id = target.id;
        let reject = |reason: &str| {
            Ok(Err(RegionError::Invalid { region: region_id, reason: reason.to_owned() }.into()))
        };

        let [local_peer] = target.peers[..] else {
            return reject("cannot create empty region: it must have exactly one peer");
        };
        if local_peer.store_id != self.cx.config.store_id || target.range.is_empty() {
            return reject(
                "cannot create empty region: its range is empty or its peer is on another store",
            );
        }

        let existing = state::region_state(&*self.cx.engine.snapshot()?, region_id)?;
        if existing.is_some() || self.cx.peers.contains_key(&region_id) {
            return reject("cannot create empty region: its ID is already in use");
        }
        if self.regions.overlaps(&target.range, region_id)
            || self.regions.is_reserved(&target.range)
        {
            return reject("cannot create empty region: its range overlaps another region");
        }

        sometimes!("store: empty region is created for a lost range");
        self.regions.reserve_unsynced(target.range.clone());
        let task = Task::CreateEmpty { peer_id: local_peer.id, region: target };
        self.cx.out.push(Output::Apply(task));
        Ok(Ok(()))
    }

    /// Resumes the recoveries whose logs are durable up to `ticket`, by sending their unapplied
    /// entries to the applier.
    pub(crate) fn apply_log_tails(&mut self, ticket: Ticket) -> Result<()> {
        let ready = self.force_leaders.extract_if(.., |_, pending| pending.ticket <= ticket);
        for (region_id, PendingForceLeader { applied, target, .. }) in ready {
            let peer_id = target.peers.first().map_or(PeerId(0), |peer| peer.id);
            for entries in log_tail(&self.cx.log, region_id, peer_id, applied)? {
                self.cx.out.push(Output::Apply(Task::Entries { region_id, peer_id, entries }));
            }
            self.cx.out.push(Output::Apply(Task::ForceLeader { peer_id, region: target }));
        }
        Ok(())
    }

    /// Starts the peer of a recovered region, once the new region state is durable.
    pub(crate) fn restart_as_sole_voter(
        &mut self,
        region: Region,
        applied: ApplyState,
    ) -> Result<()> {
        // The reserved range can be larger than the recovered region's range. Releasing all of it
        // is safe, because no other region can have claimed any part of it yet.
        self.regions.release_unsynced_overlapping(&region.range);

        let bounds = self.cx.log.bounds(region.id.0);
        if bounds.is_none_or(|bounds| bounds.base_index < FIRST_INDEX) {
            self.cx.log.append(initial_log(region.id, self.cx.log.state(region.id.0)))?;
        }

        // A sole voter has no earlier votes to honour.
        if let Some(state) = hard_state(&self.cx.log, region.id)?
            && state.vote == HardState::VOTE_LOST
        {
            sometimes!("store: unsafe recovery chooses a reset replica");
            let mut batch = LogBatch::new();
            batch.put_state(region.id.0, HardState { vote: 0, ..state }.encode());
            self.cx.log.append(batch)?;
        }

        let Some(local_peer) = region.peers.first().copied() else { return Ok(()) };
        self.restore_peer(region.into(), local_peer, applied)
    }
}

impl<M: StateMachine> Applier<M> {
    /// Makes a peer the only member of its region. The peer must have applied its whole log. The
    /// new range is the intersection of the current range and the range of `target`.
    pub(crate) fn apply_force_leader(
        &mut self,
        peer_id: PeerId,
        target: Region,
    ) -> Result<Applied<M::Response>> {
        let region_id = target.id;
        let replica = self.regions.get_mut(&region_id).filter(|replica| replica.peer_id == peer_id);
        let Some(replica) = replica else {
            let error =
                raft::Error::State("cannot force leader: peer is not registered with the applier");
            return Err(Error::Raft { region: region_id, error });
        };

        let RegionEpoch { conf_ver, version } = replica.region.epoch;
        let epoch = RegionEpoch {
            conf_ver: target.epoch.conf_ver.max(conf_ver + 1),
            version: target.epoch.version.max(version),
        };

        // A split in the log tail may have shrunk the region since the operator inspected it. The
        // planned range of a merge's target includes the source, because the tail may commit the
        // merge.
        let intersection = target.range.intersect(&replica.region.range);
        let range =
            if intersection.is_empty() { replica.region.range.clone() } else { intersection };
        let region = Arc::new(Region { range, epoch, ..target });

        replica.set_conf(conf_of(&region), region.clone());
        // Recovery ends a pending merge. The planner recovers a target before its source.
        replica.merge = None;
        let applied = replica.applied;

        MergeState::save(&mut self.batch, region_id, None);
        self.put_region(&region);
        Ok(Applied::from_effect(region.id, peer_id, applied, Effect::Recovered { region }))
    }

    /// Clears the region's range and writes the initial state of an empty region.
    pub(crate) fn apply_create_empty(
        &mut self,
        peer_id: PeerId,
        region: Region,
    ) -> Result<Applied<M::Response>> {
        self.clear(&region.range)?;
        let region = Arc::new(region);
        let applied = ApplyState::FIRST;
        self.put_region(&region);
        state::put_apply_state(&mut self.batch, region.id, applied);
        let replica = AppliedRegion::new(region.clone(), peer_id, applied, TimeStamp::ZERO);
        self.regions.insert(region.id, Box::new(replica));
        Ok(Applied::from_effect(region.id, peer_id, applied, Effect::Recovered { region }))
    }
}

/// Returns whether `peer` is a voter and the region's only member.
fn is_sole_voter(region: &Region, peer: PeerId) -> bool {
    matches!(region.peers[..], [only] if only.id == peer && only.role == PeerRole::Voter)
}

/// Returns a region's unapplied entries in chunks. A conf change that removes `survivor` is
/// replaced by a no-op, because the region has no other peer left.
fn log_tail(
    log: &RaftLog,
    region: RegionId,
    survivor: PeerId,
    applied: u64,
) -> Result<Vec<Vec<Entry>>> {
    let last = log.bounds(region.0).map_or(applied, |bounds| bounds.last_index);
    let mut chunks = Vec::new();
    let mut last_read = applied;

    while last_read < last {
        let mut chunk = Vec::new();
        // Unsafe recovery is rare enough to make the Raft thread wait for the disk.
        let read = || log.entries(region.0, last_read + 1, last + 1, CHUNK_BYTES);
        for entry in runtime::blocking::allow(read)? {
            let entry =
                from_log(entry).map_err(|error| Error::Raft { region, error: error.into() })?;
            last_read = entry.index;
            chunk.push(if removes_peer(&entry, survivor) {
                Entry { kind: EntryKind::Normal, data: Bytes::new(), ..entry }
            } else {
                entry
            });
        }
        chunks.push(chunk);
    }
    Ok(chunks)
}

/// Returns whether `entry` is a conf change that removes `peer_id`.
fn removes_peer(entry: &Entry, peer_id: PeerId) -> bool {
    entry.kind == EntryKind::ConfChange
        && ConfChange::decode(&entry.data).is_ok_and(|change| {
            let is_removal = |single: &raft::ConfChangeSingle| {
                single.kind == ConfChangeKind::Remove && single.id == peer_id.0
            };
            change.changes.iter().any(is_removal)
        })
}
