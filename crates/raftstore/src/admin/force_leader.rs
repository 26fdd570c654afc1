//! Regions that go on though the majority of their voters is gone for good, because an operator has said so.
//!
//! The peer that was chosen carries out its whole log, also what nobody knows to be committed: some of it was acknowledged.
//! Then it is the only member, under an epoch that nobody else can have reached, and begins anew. What others of the region
//! still live learn from it that they are gone, and replicas are added as to any region that lacks some.
//!
//! ```text
//!  go_on_alone ── log is durable ──► the rest of the log, Task::BeAlone ── engine is durable ──► the peer leads alone
//! ```
//!
//! Each step may be cut short by a crash: until the new region is durable the store finds the old one again, with a part more
//! of its log applied, and is asked once more. All that is written has the forms that every version knows.

use raft::{ConfChange, ConfChangeKind, Entry, EntryKind, HardState};
use raft_log::{LogBatch, RaftLog, Ticket};
use types::{
    Bytes, PeerId, PeerRole, Region, RegionEpoch, RegionError, RegionId, marks::sometimes,
};

use super::{Output, Store, life::first_log};
use crate::{
    apply::Task,
    error::{Error, Result},
    log_storage::from_log,
    peer::propose::Refusal,
    state::{self, ApplyState, FIRST_INDEX, FIRST_TERM},
};

/// Bytes of entries that are read in one piece.
const PIECE: usize = 1 << 20;

/// A peer that waits for its log to be durable.
#[derive(Debug)]
pub(super) struct Resting {
    ticket: Ticket,
    /// What is applied.
    applied: u64,
    /// How the region is to be.
    wanted: Region,
}

impl<A> Store<A> {
    /// Has the peer of a region go on alone: `wanted` is the region as it is to be, with this store's peer as its only voter.
    /// Nothing happens if that is so already.
    pub(super) fn go_on_alone(
        &mut self,
        epoch: RegionEpoch,
        wanted: Region,
    ) -> Result<Result<(), Refusal>> {
        let region_id = wanted.id;
        if self.resting.contains_key(&region_id) {
            return Ok(Ok(()));
        }
        self.wake(region_id);
        let Some(peer) = self.peers.get(&region_id).filter(|peer| peer.is_initialised()) else {
            return Ok(Err(RegionError::RegionNotFound { region: region_id }.into()));
        };
        if is_alone(&peer.region, peer.id) {
            return Ok(Ok(()));
        }
        if epoch != peer.region.epoch {
            return Ok(Err(Refusal::Epoch));
        }
        if !is_alone(&wanted, peer.id) || wanted.epoch.conf_ver <= epoch.conf_ver {
            let reason = "who goes on alone is the only voter, under a later epoch";
            return Ok(Err(peer.invalid(reason).into()));
        }
        // A learner never hears that its leader is gone.
        let is_led = peer.node.role().leader != 0 && peer.member().role != PeerRole::Learner;
        if is_led || peer.installing.is_some() || peer.is_removed {
            let reason = "it has a leader, a snapshot is taking its place, or it is on its way out";
            return Ok(Err(peer.busy(reason).into()));
        }
        sometimes!("store: a region goes on without its majority");
        // The log is durable up to here when this state is.
        let mut batch = LogBatch::new();
        let first = || HardState { term: FIRST_TERM, ..HardState::default() }.encode();
        batch.put_state(region_id.0, self.log.state(region_id.0).unwrap_or_else(first));
        let ticket = self.log.append(batch)?;
        self.out.push(Output::SyncLog);
        let Some(peer) = self.end_peer(region_id) else { return Ok(Ok(())) };
        self.unsettled.push(peer.region.range.clone());
        let resting = Resting { ticket, applied: peer.applied.index, wanted };
        self.resting.insert(region_id, resting);
        Ok(Ok(()))
    }

    /// Begins a region that nobody has any more, without data.
    pub(super) fn begin_empty(&mut self, wanted: Region) -> Result<Result<(), RegionError>> {
        let region_id = wanted.id;
        let refused = |reason: &str| {
            Ok(Err(RegionError::Invalid { region: region_id, reason: reason.to_owned() }))
        };
        let [own] = wanted.peers[..] else { return refused("a new region has one peer") };
        if own.store_id != self.config.store_id || wanted.range.is_empty() {
            return refused("a new region has keys, and its peer is on this store");
        }
        let known = state::region_state(&*self.engine.snapshot()?, region_id)?;
        if known.is_some() || self.peers.contains_key(&region_id) {
            return refused("a new region has an id that nobody had");
        }
        let destroying = self.destroying.values().flat_map(|destroying| &destroying.ranges);
        let mut others = destroying.chain(&self.unsettled);
        if self.overlaps(&wanted.range, region_id)
            || others.any(|range| !range.intersect(&wanted.range).is_empty())
        {
            return refused("another region has some of these keys");
        }
        sometimes!("store: a region begins again without data");
        self.unsettled.push(wanted.range.clone());
        self.out.push(Output::Apply(Task::BeginEmpty { peer_id: own.id, region: wanted }));
        Ok(Ok(()))
    }

    /// The log is durable up to `ticket`: those that have waited for it carry out the rest of theirs.
    pub(super) fn apply_rests(&mut self, ticket: Ticket) -> Result<()> {
        let ready = self.resting.extract_if(.., |_, resting| resting.ticket <= ticket);
        for (region_id, Resting { applied, wanted, .. }) in ready {
            let peer_id = wanted.peers.first().map_or(PeerId(0), |peer| peer.id);
            for entries in rest_of(&self.log, region_id, peer_id, applied)? {
                self.out.push(Output::Apply(Task::Entries { region_id, peer_id, entries }));
            }
            self.out.push(Output::Apply(Task::BeAlone { peer_id, region: wanted }));
        }
        Ok(())
    }

    /// It is durable that a region is this store's alone: its peer begins.
    pub(super) fn begin_alone(&mut self, region: Region, applied: ApplyState) -> Result<()> {
        // It may have had more keys before; nobody else has any of them yet.
        self.unsettled.retain(|range| range.intersect(&region.range).is_empty());
        let bounds = self.log.bounds(region.id.0);
        if bounds.is_none_or(|bounds| bounds.base_index < FIRST_INDEX) {
            self.log.append(first_log(region.id, self.log.state(region.id.0)))?;
        }
        let Some(own) = region.peers.first().copied() else { return Ok(()) };
        self.begin_known(region.into(), own, applied)
    }
}

/// Whether `peer` is the only member.
fn is_alone(region: &Region, peer: PeerId) -> bool {
    matches!(region.peers[..], [only] if only.id == peer && only.role == PeerRole::Voter)
}

/// What is not applied of a region's log, in pieces, without what would remove `own`: nobody else is left.
fn rest_of(log: &RaftLog, region: RegionId, own: PeerId, applied: u64) -> Result<Vec<Vec<Entry>>> {
    let last = log.bounds(region.0).map_or(applied, |bounds| bounds.last_index);
    let (mut pieces, mut done) = (Vec::new(), applied);
    while done < last {
        let mut piece = Vec::new();
        for entry in log.entries(region.0, done + 1, last + 1, PIECE)? {
            let entry =
                from_log(entry).map_err(|error| Error::Raft { region, error: error.into() })?;
            done = entry.index;
            piece.push(match removes(&entry, own) {
                true => Entry { kind: EntryKind::Normal, data: Bytes::new(), ..entry },
                false => entry,
            });
        }
        pieces.push(piece);
    }
    Ok(pieces)
}

/// Whether an entry is a change of the members after which `own` is none.
fn removes(entry: &Entry, own: PeerId) -> bool {
    entry.kind == EntryKind::ConfChange
        && ConfChange::decode(&entry.data).is_ok_and(|change| {
            let goes = |single: &raft::ConfChangeSingle| {
                single.kind == ConfChangeKind::Remove && single.id == own.0
            };
            change.changes.iter().any(goes)
        })
}
