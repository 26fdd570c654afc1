//! Merge: a region (the *target*) absorbs its right neighbour (the *source*). The left region
//! always survives, because a region never changes its start key.
//!
//! ```text
//!  target's log   Begin ──────────────────────────────► Commit     or  Cancel
//!                   │                                     ▲              ▲
//!  source's log     └─► pause writes ─► every store ──► Seal       or  Decline
//!                                       acknowledges
//! ```
//!
//! Both regions must have their voters on the same stores, and likewise their learners.
//!
//! Every store, also that of a learner, acknowledges that it has durably applied `Begin` and the
//! source's whole log. `Commit` therefore changes only metadata, and no entries move between the
//! two Raft groups. The source's log decides the outcome: `Seal` and `Decline` apply only at the
//! source epoch that `Begin` names, so the first of the two wins. The target follows that decision
//! and never cancels on a timeout. `store/placement/merger.rs` proposes the entries.
//!
//! docs/internals/walkthroughs/region-merge.md lists the invariants.

use std::sync::Arc;

use engine::WriteBatch;
use types::{
    KeyRange, PeerRole, Region, RegionEpoch, RegionId,
    codec::{DecodeError, Reader, Writer},
    marks::{mutant, sometimes},
};

use crate::{
    apply::{AppliedRegion, Applier, Effect, Outcome, StateMachine},
    command::{AdminCommand, Payload},
    error::{Error, Result},
    merge_state::{MergePoint, MergeState},
    peer::Peer,
    region_event::RegionEventKind,
    request::{Admission, Token},
    state::{self, PeerState, RegionState, get_region, put_region},
    store::{AfterSync, Store},
};

const BEGIN: u8 = 1;
const SEAL: u8 = 2;
const DECLINE: u8 = 3;
const COMMIT: u8 = 4;
const CANCEL: u8 = 5;

/// One step of a merge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MergeCommand {
    /// In the target's log: starts a merge.
    Begin {
        /// The right neighbour.
        source: Region,
    },
    /// In the source's log: decides that the merge succeeds.
    Seal(MergePoint),
    /// In the source's log: decides that the merge fails, by raising the source's `conf_ver`.
    Decline,
    /// In the target's log: absorbs the sealed source.
    Commit(MergePoint),
    /// In the target's log: ends a merge whose source can no longer be sealed.
    Cancel {
        /// The index of the `Begin` entry.
        index: u64,
    },
}

impl MergeCommand {
    pub(crate) fn encode(&self, writer: &mut Writer) {
        match self {
            MergeCommand::Begin { source } => put_region(writer.u8(BEGIN), source),
            MergeCommand::Seal(point) => point.encode(writer.u8(SEAL)),
            MergeCommand::Decline => _ = writer.u8(DECLINE),
            MergeCommand::Commit(point) => point.encode(writer.u8(COMMIT)),
            MergeCommand::Cancel { index } => _ = writer.u8(CANCEL).u64(*index),
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<MergeCommand, DecodeError> {
        Ok(match reader.u8()? {
            BEGIN => MergeCommand::Begin { source: get_region(reader)? },
            SEAL => MergeCommand::Seal(MergePoint::decode(reader)?),
            DECLINE => MergeCommand::Decline,
            COMMIT => MergeCommand::Commit(MergePoint::decode(reader)?),
            CANCEL => MergeCommand::Cancel { index: reader.u64()? },
            _ => return Err(DecodeError::NewerKind("a merge command")),
        })
    }
}

impl Peer {
    /// Proposes to absorb `source`. `is_source_current` is true if this store's replica of the
    /// source has the same metadata.
    pub(crate) fn propose_merge(
        &mut self,
        epoch: RegionEpoch,
        source: Region,
        is_source_current: bool,
        token: Token,
    ) -> Admission {
        self.check_leader_and_epoch(epoch)?;
        if let Some(reason) = merge_error(&self.region, &source) {
            return Err(self.invalid(reason).into());
        }
        if !is_source_current {
            let id = source.id;
            let epoch = source.epoch;
            let reason = format!("cannot merge: this store has no region {id} at epoch {epoch}");
            return Err(self.busy(&reason).into());
        }

        let result = self.propose_merge_step(MergeCommand::Begin { source });
        self.track_proposal(result, token)
    }

    /// Proposes one step of a merge at the region's current epoch.
    pub(crate) fn propose_merge_step(
        &mut self,
        step: MergeCommand,
    ) -> Result<(u64, u64), raft::ProposeError> {
        if matches!(step, MergeCommand::Commit(_)) {
            self.flush_locks()?;
        }

        let is_seal = matches!(step, MergeCommand::Seal(_));
        let epoch = self.region.epoch;
        let command = AdminCommand::Merge(step);
        let (index, term) = self.node.propose(Payload::Admin { epoch, command }.encode())?;
        if is_seal {
            self.proposed_admin.seal_index = index;
        }
        Ok((index, term))
    }

    /// Returns whether the region is sealed, or may be sealed without this peer knowing. The target
    /// may then accept writes to this region's keys on another store.
    pub(crate) fn may_be_sealed(&self) -> bool {
        self.is_sealed || self.applied.index < self.proposed_admin.seal_index
    }
}

impl<M: StateMachine> Applier<M> {
    /// Applies one step of a merge. `epoch` is the region's epoch when the step was proposed.
    pub(crate) fn apply_merge(
        &mut self,
        replica: &mut AppliedRegion,
        epoch: RegionEpoch,
        command: MergeCommand,
        effects: &mut Vec<Effect>,
    ) -> Result<Outcome<M::Response>> {
        let is_current = epoch == replica.region.epoch;
        let pending = match replica.merge.as_deref() {
            Some(MergeState::Target { source, index }) => Some((source.clone(), *index)),
            _ => None,
        };

        // `Commit` and `Cancel` name their `Begin` entry and ignore the epoch. A target's
        // `conf_ver` rises if it declines to be the source of another merge.
        let merge = match (command, pending) {
            (MergeCommand::Commit(point), Some((source, index))) if index == point.id.index => {
                return self.commit_merge(replica, &source, point.last, effects);
            }
            (MergeCommand::Cancel { index }, Some((_, begin))) if index == begin => {
                sometimes!("store: merge is cancelled");
                None
            }
            (MergeCommand::Commit(_) | MergeCommand::Cancel { .. }, _) => {
                return Ok(Outcome::Rejected("the merge has already ended"));
            }
            _ if !is_current => return Ok(Outcome::EpochNotMatch),
            (MergeCommand::Decline, pending) => {
                sometimes!("store: source declines a merge");
                let epoch = RegionEpoch { conf_ver: epoch.conf_ver + 1, ..epoch };
                replica.region = Arc::new(Region { epoch, ..Region::clone(&replica.region) });
                self.put_region(&replica.region.clone());
                pending.map(|(source, index)| MergeState::Target { source, index })
            }
            (_, Some(_)) => return Ok(Outcome::Merging),
            (MergeCommand::Begin { source }, None) => {
                if let Some(reason) = merge_error(&replica.region, &source) {
                    return Ok(Outcome::Rejected(reason));
                }
                Some(MergeState::Target { source, index: replica.applied.index + 1 })
            }
            (MergeCommand::Seal(point), None) => Some(MergeState::Sealed(point)),
        };

        MergeState::save(&mut self.batch, replica.region.id, merge.as_ref());
        replica.merge = merge.clone().map(Box::new);
        effects.push(Effect::MergeStep { region: replica.region.clone(), merge });
        Ok(Outcome::Changed(vec![Region::clone(&replica.region)]))
    }

    /// Extends the target over the source's keys and tombstones the source, in one batch.
    fn commit_merge(
        &mut self,
        target: &mut AppliedRegion,
        source: &Region,
        last: u64,
        effects: &mut Vec<Effect>,
    ) -> Result<Outcome<M::Response>> {
        // This store acknowledged the source's log up to `last` before the source was sealed.
        let is_complete = self.regions.get(&source.id).is_some_and(|replica| {
            replica.region.epoch == source.epoch && replica.applied.index >= last
        });
        let absorbed = if is_complete { self.regions.remove(&source.id) } else { None };
        let Some(absorbed) = absorbed else {
            // A store that has gone back in time since then needs a snapshot of the merged region.
            if target.peer_id <= state::forgotten_id_max(&*self.engine.snapshot()?)? {
                target.is_halted = true;
                effects.push(Effect::Halted);
                return Ok(Outcome::Merging);
            }

            let reason = "cannot commit a merge: this store lacks the source region's data";
            return Err(Error::Raft {
                region: target.region.id,
                error: raft::Error::State(reason),
            });
        };

        // Extend the target. Its new version must exceed the versions of both regions.
        let old = &*target.region;
        let newest = if mutant!("merge_ignores_source_version") {
            old.epoch.version
        } else {
            old.epoch.version.max(source.epoch.version)
        };
        let region = Arc::new(Region {
            range: KeyRange::new(old.range.start.clone(), source.range.end.clone()),
            epoch: RegionEpoch { version: newest + 1, ..old.epoch },
            ..old.clone()
        });
        let successor = [(&*region, target.applied.index)];
        self.machine.on_version_end(old, target.applied, &successor);
        self.machine.on_version_end(source, absorbed.applied, &successor);

        target.region = region.clone();
        target.merge = None;
        self.put_region(&region);
        MergeState::save(&mut self.batch, region.id, None);

        // GC may have removed versions of the source's keys up to the source's safe point.
        if target.safe_point < absorbed.safe_point {
            target.safe_point = absorbed.safe_point;
            state::put_safe_point(&mut self.batch, region.id, target.safe_point);
        }

        put_absorbed(&mut self.batch, source);

        let changed = Outcome::Changed(vec![Region::clone(&region)]);
        effects.push(Effect::Merged { region, source: absorbed.region });
        Ok(changed)
    }

    /// Removes the source of a merge before the target installs a snapshot that covers the source's
    /// start key. Such a snapshot was taken after the merge. `merge` is the target's state before
    /// the installation.
    pub(crate) fn absorb_by_snapshot(
        &mut self,
        merge: Option<&MergeState>,
        region: &Arc<Region>,
    ) -> Option<Effect> {
        let source = merge.and_then(MergeState::source).filter(|source| supersedes(region, source));
        let absorbed = self.regions.remove(&source?.id)?;

        sometimes!("store: snapshot of a merged region replaces the source");
        put_absorbed(&mut self.batch, &absorbed.region);
        Some(Effect::Merged { region: region.clone(), source: absorbed.region })
    }
}

impl<A> Store<A> {
    /// Stops the peer of a region that `target` has absorbed. The source's log is removed after the
    /// next engine sync, because a crash before then would restore the source.
    pub(crate) fn post_apply_merge(&mut self, target: &Region, source: &Region) {
        if let Some(peer) = self.cx.peers.get_mut(&source.id) {
            peer.reject_proposals(&mut self.cx.out);
            let peer_id = peer.id;
            self.record_event(source, peer_id, RegionEventKind::Removed);
        }

        let applied = self.stop_peer(source.id).map(|peer| peer.applied).unwrap_or_default();
        self.regions.reserve_destroying(source.id, vec![source.range.clone()], applied);
        self.after_sync.push(AfterSync::FinishDestroy(source.id));
        self.after_sync.push(AfterSync::QueueTombstone(source.id));
        self.after_sync.push(AfterSync::DeleteSnapshot(source.id, applied));

        if !self.cx.peers.contains_key(&target.id) {
            sometimes!("store: merge is applied after the target's peer has stopped");
            self.regions.extend_reservation(target);
        }
    }
}

/// Writes the tombstone of a region whose keys now belong to another region. The tombstone has no
/// apply state, so a restart does not delete those keys.
pub(crate) fn put_absorbed(batch: &mut WriteBatch, source: &Region) {
    let tombstone = RegionState { state: PeerState::Tombstone, region: source.clone() };
    state::put_region_state(batch, &tombstone);
    state::delete_peer_records(batch, source.id);
}

/// Returns whether `newer` proves that `region` no longer exists. A region owns its start key for
/// its whole life, and a key's version grows with each change of owner.
pub(crate) fn supersedes(newer: &Region, region: &Region) -> bool {
    supersedes_range(newer.id, &newer.range, newer.epoch.version, region)
}

/// Like [`supersedes`], for a region whose members are unknown.
pub(crate) fn supersedes_range(
    id: RegionId,
    range: &KeyRange,
    version: u64,
    region: &Region,
) -> bool {
    let is_newer = region.epoch.version < version;
    id != region.id && is_newer && range.contains(&region.range.start)
}

/// Returns the reason why `target` cannot absorb `source`, or `None` if it can.
fn merge_error(target: &Region, source: &Region) -> Option<&'static str> {
    if target.range.end.is_empty() || target.range.end != source.range.start {
        return Some("cannot merge: the source is not the region's right neighbour");
    }
    let mut roles = target.peers.iter().chain(&source.peers).map(|peer| peer.role);
    if roles.any(|role| matches!(role, PeerRole::IncomingVoter | PeerRole::DemotingVoter)) {
        return Some("cannot merge: a region is in a joint configuration");
    }

    let is_colocated = target.peers.len() == source.peers.len()
        && target.peers.iter().all(|peer| source.peer_on(peer.store_id).is_some());
    if !is_colocated {
        return Some("cannot merge: the regions have peers on different stores");
    }

    // Unsafe recovery relies on both regions losing their quorum together.
    let source_role = |store| source.peer_on(store).map(|peer| peer.role);
    if target.peers.iter().any(|peer| source_role(peer.store_id) != Some(peer.role)) {
        return Some("cannot merge: a store has a voter of one region and a learner of the other");
    }
    None
}
