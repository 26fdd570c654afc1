//! One replica of a region: its Raft node and its pending requests.
//!
//! `propose.rs` and `read_queue.rs` admit requests, and `ready.rs` handles Raft's output. A peer
//! knows nothing of the other peers on its store. It communicates only by pushing [`Output`]s.

mod heartbeat;
mod hibernation;
mod lifecycle;
mod locks;
mod propose;
mod read_queue;
pub(crate) mod ready;
pub(crate) mod resolved;
pub(crate) mod size;
mod snapshot_sender;
pub(crate) mod view;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use raft::{Config, Node, RoleKind};
use raft_log::RaftLog;
use types::{
    Peer as Member, PeerId, PeerRole, Region, RegionError, RegionId, StoreId,
    marks::{mutant, sometimes},
};

use self::{
    heartbeat::LastHeartbeat, hibernation::Hibernation, lifecycle::Lifecycle,
    read_queue::ReadQueue, ready::UnpersistedReady, size::ApproximateSize,
};
use crate::{
    admin::ProposedAdmin,
    config::StoreConfig,
    error::{Error, Result},
    events::Output,
    log_storage::LogStorage,
    request::Token,
    state::{ApplyState, FIRST_TERM, conf_of},
};

/// Adapts the runtime's random number generator for the Raft node.
#[derive(Debug)]
pub(crate) struct CoreRng(pub(crate) runtime::Rng);

impl raft::Rng for CoreRng {
    fn range(&mut self, low: u32, high: u32) -> u32 {
        self.0.range(u64::from(low)..u64::from(high)) as u32
    }
}

/// This store's replica of one region.
#[derive(Debug)]
pub(crate) struct Peer {
    store_id: StoreId,
    pub(crate) id: PeerId,
    /// The region's metadata as of the applied index. It has no peers while this peer is
    /// uninitialized.
    pub(crate) region: Arc<Region>,
    pub(crate) node: Node<LogStorage, CoreRng>,
    /// The last apply state reported by the applier.
    pub(crate) applied: ApplyState,
    /// Pending proposals, by index and term. A leader that steps down and is re-elected can have
    /// several proposals at the same index. Any of them may still commit until that index is
    /// applied.
    proposals: BTreeMap<(u64, u64), Token>,
    pub(crate) proposed_admin: ProposedAdmin,
    /// An upper bound on the size of the writes that are proposed but not applied. It is reset
    /// whenever the whole log is applied.
    pub(crate) unapplied_bytes: usize,
    reads: ReadQueue,
    /// The in-memory pessimistic locks, while the peer is the leader.
    locks: Option<Box<locks::LeaderLocks>>,
    unpersisted: VecDeque<UnpersistedReady>,
    pub(crate) lifecycle: Lifecycle,
    /// Whether the region is the sealed source of a merge. It then serves no reads or writes.
    pub(crate) is_sealed: bool,
    pub(crate) hibernation: Hibernation,
    /// Ticks since the last message from a leader.
    pub(crate) leaderless_ticks: u32,
    /// Whether no Raft message has arrived since the last stale check.
    pub(crate) is_unheard: bool,
    /// The highest `conf_ver` seen in any Raft message to this peer.
    pub(crate) max_seen_conf_ver: u64,
    /// Peers that have sent this peer a message but are not members of `region`. They are recorded
    /// so that responses can be routed to them.
    pub(crate) addresses: BTreeMap<PeerId, Member>,
    pub(crate) size: ApproximateSize,
    pub(crate) resolved: resolved::Progress,
    /// The number of snapshots installed since the store started.
    installs: u32,
    last_heartbeat: LastHeartbeat,
    published: view::Published,
}

impl Peer {
    /// Creates a peer from its persisted state. If `region` has no peers, the peer is uninitialized
    /// and waits for a snapshot.
    ///
    /// # Errors
    /// Returns an error if the persisted state is corrupt or inconsistent.
    pub(crate) fn new(
        config: &StoreConfig,
        log: RaftLog,
        id: PeerId,
        region: Arc<Region>,
        applied: ApplyState,
        rng: runtime::Rng,
    ) -> Result<Peer> {
        let region_id = region.id;
        let conf = conf_of(&region);
        let storage = LogStorage::open(log, region_id, conf, applied.index)?;
        let core = Config {
            id: id.0,
            applied: applied.index,
            first_term: FIRST_TERM,
            ..config.core.clone()
        };
        let mut node = Node::new(core, storage, CoreRng(rng))
            .map_err(|error| Error::Raft { region: region_id, error })?;

        // A split created this log, but a crash lost the split's data. The parent may be removed or
        // may install a snapshot before it replays the split.
        if region.peers.is_empty() && node.last_index() > 0 {
            node.request_snapshot();
        }

        let lifecycle =
            if region.peers.is_empty() { Lifecycle::Uninitialized } else { Lifecycle::Active };
        let reads = ReadQueue::new(node.last_index());
        Ok(Peer {
            store_id: config.store_id,
            id,
            region,
            node,
            applied,
            proposals: BTreeMap::new(),
            proposed_admin: ProposedAdmin::default(),
            unapplied_bytes: 0,
            reads,
            locks: None,
            unpersisted: VecDeque::new(),
            lifecycle,
            is_sealed: false,
            hibernation: Hibernation::default(),
            leaderless_ticks: 0,
            is_unheard: false,
            max_seen_conf_ver: 0,
            addresses: BTreeMap::new(),
            size: ApproximateSize::default(),
            resolved: resolved::Progress::starting_at(applied.index),
            installs: 0,
            last_heartbeat: LastHeartbeat::default(),
            published: view::Published::default(),
        })
    }

    pub(crate) fn region_id(&self) -> RegionId {
        self.region.id
    }

    #[inline]
    pub(crate) fn is_leader(&self) -> bool {
        self.node.role().role == RoleKind::Leader
    }

    /// Returns whether the peer knows that its region has a leader. A learner cannot tell, because
    /// it never campaigns, and so keeps reporting a leader that has failed.
    pub(crate) fn knows_live_leader(&self) -> bool {
        self.node.role().leader != 0 && self.member().role != PeerRole::Learner
    }

    /// Returns whether this peer is the leader, and has heard from the member `id` within an
    /// election timeout.
    pub(crate) fn is_responsive(&self, config: &StoreConfig, id: u64) -> bool {
        let timeout = u64::from(config.core.election_ticks);
        self.node.peers().any(|member| member.id == id && member.ticks_since_contact < timeout)
    }

    /// Lets an impaired peer campaign after the other members. An impaired follower also redirects
    /// the reads that wait for entries, because it may not catch up soon.
    pub(crate) fn set_impaired<A>(
        &mut self,
        config: &StoreConfig,
        is_impaired: bool,
        out: &mut Vec<Output<A>>,
    ) {
        self.node.set_priority(config.core.priority.saturating_sub(is_impaired.into()));
        if is_impaired && !self.is_leader() {
            self.redirect_confirmed_reads(out);
        }
    }

    /// Frees the buffers that an idle peer does not need.
    pub(crate) fn shrink(&mut self) {
        self.node.shrink();
        if self.unpersisted.is_empty() {
            self.unpersisted = VecDeque::new();
        }
    }

    /// Returns whether the peer has no pending work, and its whole log is committed and applied.
    pub(crate) fn is_quiescent(&self) -> bool {
        let last = self.node.last_index();
        self.lifecycle.is_active()
            && self.applied.index == last
            && self.unpersisted.is_empty()
            && self.proposals.is_empty()
            && self.reads.is_empty()
            && !self.node.storage().has_snapshot()
            && !self.node.needs_ticks()
            && !self.node.needs_snapshot()
            && !self.node.has_ready()
    }

    /// Returns whether any proposal is still waiting for its result.
    pub(crate) fn has_proposals(&self) -> bool {
        !self.proposals.is_empty()
    }

    /// Returns this peer's metadata: its ID, store and role.
    #[inline]
    pub(crate) fn member(&self) -> Member {
        let local_peer = self.region.peers.iter().find(|peer| peer.id == self.id).copied();
        local_peer.unwrap_or(Member { id: self.id, store_id: self.store_id, ..Member::default() })
    }

    /// Looks up a peer by ID, among the region's members and the senders of received messages.
    #[inline]
    pub(crate) fn find(&self, id: u64) -> Option<Member> {
        let id = PeerId(id);
        let member = self.region.peers.iter().find(|peer| peer.id == id);
        member.or_else(|| self.addresses.get(&id)).copied()
    }

    /// Returns a `NotLeader` error, with a leader hint if the leader is known.
    pub(crate) fn not_leader(&self) -> RegionError {
        let leader = self.node.role().leader;
        let leader = if leader == self.id.0 { None } else { self.find(leader) };
        RegionError::NotLeader { region: self.region_id(), leader }
    }

    /// Fails the pending proposals of a region that a merge has absorbed. The results up to the
    /// seal have already been reported, and no later entry takes effect.
    pub(crate) fn reject_proposals<A>(&mut self, out: &mut Vec<Output<A>>) {
        let error = RegionError::RegionNotFound { region: self.region_id() };
        let tokens = std::mem::take(&mut self.proposals).into_values();
        out.extend(tokens.map(|token| Output::Reply { token, result: Err(error.clone()) }));
    }

    /// Fails all pending requests because the peer is stopping. Pending proposals fail with
    /// `Undetermined`, because they may still commit.
    pub(crate) fn abort_requests<A>(&mut self, out: &mut Vec<Output<A>>) {
        let region = self.region_id();
        for token in std::mem::take(&mut self.proposals).into_values() {
            let reason =
                format!("the peer of region {region} was stopped before the proposal was applied");
            sometimes!("store: write is undetermined because its peer was stopped");
            let error = if mutant!("undetermined_write_is_rejected") {
                RegionError::RegionNotFound { region }
            } else {
                RegionError::Undetermined { reason }
            };
            out.push(Output::Reply { token, result: Err(error) });
        }
        self.reads.fail_all(&RegionError::RegionNotFound { region }, out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A store may have ten thousand idle peers, so each must be small. An idle peer's heap usage
    /// is mostly two copies of the region's range and members, plus a leader's progress for each
    /// member (112 bytes).
    #[test]
    fn idle_peer_stays_within_size_limit() {
        let bytes = size_of::<Peer>();
        println!("{bytes} bytes");
        // With debug assertions, the Raft node keeps extra state for its invariant checks.
        let max_bytes = if raft::CHECKS_INVARIANTS { 1344 } else { 1280 };
        assert!(bytes <= max_bytes, "{bytes} bytes");
    }
}
