//! Routes messages from other stores, and creates or destroys peers as needed.
//!
//! When two peers disagree about membership, the one with the higher `conf_ver` wins. A store
//! notifies a stale sender that the sender was removed. A peer destroys itself when it receives a
//! removal notice with a newer configuration.
//!
//! A message for an unknown region creates an uninitialized peer. That peer accepts no entries
//! until a snapshot arrives, but it does vote. The vote is needed when a majority of a new region's
//! members skipped the split by installing a snapshot of the parent. The vote stays in the Raft
//! log, so that the region's next peer on this store honours it.

use std::{collections::VecDeque, sync::Arc};

use raft::{Message, MessageBody as RaftBody};
use types::{
    KeyRange, Peer as Member, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId,
    marks::{mutant, sometimes},
};

use super::{Output, Store, liveness::hibernate};
use crate::{
    RegionEvent, RegionEventKind,
    admin::merge::supersedes,
    error::{Error, Result},
    known_ids::is_id_collision,
    merge_state::MergeState,
    message::{MessageBody, StoreMessage},
    peer::{
        Peer,
        ready::{is_from_leader, may_create_peer},
    },
    snapshot::Descriptor,
    state::{self, ApplyState, PeerState},
};

impl<A> Store<A> {
    pub(crate) fn on_message(&mut self, message: StoreMessage) -> Result<()> {
        let region_id = message.region_id;
        let from_store = message.from.store_id;
        if message.to.store_id != self.cx.config.store_id {
            return Ok(());
        }
        // Echoes are rarer than the store timeout, so they would make a store's reachability flap.
        if !matches!(message.body, MessageBody::Echo(_) | MessageBody::EchoResponse(_)) {
            self.cx.links.record_contact(from_store, self.cx.ticks);
        }
        self.promises.observe(&mut self.cx, message.promise_ticks);
        if self.regions.destroying(region_id).is_some() || self.promises.forbids(&message.body) {
            return Ok(());
        }

        match message.body {
            MessageBody::Raft { .. } => return self.on_raft(message),
            MessageBody::PeerRemoved { region } => {
                self.hibernator.wake(&mut self.cx, region_id);
                self.on_peer_removed(message.from.id, message.to.id, &region);
            }
            MessageBody::CheckStalePeer => {
                self.hibernator.wake(&mut self.cx, region_id);
                self.on_check_stale_peer(&message)?;
            }
            MessageBody::Ping => self.on_ping(from_store),
            MessageBody::Renew(renewal) => {
                self.hibernator.leases.on_ping(self.cx.ticks, from_store, renewal);
                self.on_ping(from_store);
            }
            MessageBody::Status(status) => {
                self.cx.links.record_status(from_store, status, self.cx.ticks);
            }
            MessageBody::Echo(echo) => {
                self.compare_marks(from_store, echo)?;
                let response = self.marks.echo(&self.cx, from_store, echo.tick);
                self.cx.send_to_store(from_store, MessageBody::EchoResponse(response));
            }
            MessageBody::EchoResponse(echo) => {
                self.compare_marks(from_store, echo)?;
                self.cx.links.record_echo(from_store, echo.tick, self.cx.ticks);
            }
            MessageBody::Hibernate { regions } => {
                for notice in regions {
                    if let Some(heartbeat) =
                        hibernate::missed_heartbeat(&self.cx, from_store, notice)
                    {
                        self.on_raft(heartbeat)?;
                    }
                    self.hibernator.on_leader_hibernated(&mut self.cx, from_store, notice);
                }
            }
            MessageBody::Wake => {
                self.hibernator.wake(&mut self.cx, region_id);
                // Check whether the sender is stale. A peer that was removed while hibernated sends
                // no other message until its next periodic wake-up.
                self.on_check_stale_peer(&message)?;
            }
            MessageBody::ReadAt { message: raft, ts } => {
                let body = MessageBody::Raft { message: raft, range: KeyRange::default() };
                let message = StoreMessage { body, ..message };
                if let Some(message) = self.follower_reads.enqueue(&self.cx, message, ts) {
                    return self.on_message(message);
                }
            }
            MessageBody::CheckMerge(point) => {
                if self.cx.peers.get(&region_id).is_some_and(|peer| peer.id == message.to.id) {
                    self.merger.on_check(&mut self.cx, region_id, message.from, point);
                }
            }
            MessageBody::CheckMergeResponse(point) => {
                self.merger.on_acknowledged(region_id, from_store, point);
            }
            MessageBody::CheckLeader { ts, regions } => {
                self.resolver.on_check_leader(&mut self.cx, from_store, ts, regions);
            }
            MessageBody::CheckLeaderResponse { ts, except } => {
                self.resolver.on_check_leader_response(&mut self.cx, from_store, ts, except);
            }
            MessageBody::Resolved { ts, except } => {
                self.resolver.on_resolved(&mut self.cx, from_store, ts, &except);
            }
        }
        Ok(())
    }

    /// Routes a Raft message to its peer, after creating or replacing the peer if necessary.
    fn on_raft(&mut self, message: StoreMessage) -> Result<()> {
        let region_id = message.region_id;
        if !self.ensure_recipient(&message)? {
            return Ok(());
        }
        let Some(peer) = self.cx.peers.get_mut(&region_id) else { return Ok(()) };

        // A sender that was removed from the region gets a notice instead of a response.
        if let Some(notice) = removal_notice(&message, &peer.region) {
            self.cx.out.push(notice);
            return Ok(());
        }
        let MessageBody::Raft { message: raft, .. } = message.body else { return Ok(()) };

        // Record the sender even if the message is rejected below. A new peer may know no other
        // peer to send a stale check to.
        if peer.region.peers.iter().all(|member| member.id != message.from.id) {
            peer.addresses.insert(message.from.id, message.from);
        }
        peer.is_unheard = false;
        peer.max_seen_conf_ver = peer.max_seen_conf_ver.max(message.epoch.conf_ver);

        if let RaftBody::Snapshot(snapshot) = &raft.body
            && !self.accepts_snapshot(region_id, &snapshot.data, message.to.id.0)
        {
            return Ok(());
        }

        if matches!(raft.body, RaftBody::Barrier { .. })
            && self.merge_delays_repair(region_id, message.from.store_id)
        {
            return Ok(());
        }
        self.step_peer(region_id, message.from.store_id, raft)
    }

    /// Ensures that the recipient of a Raft message is the region's peer on this store. Returns
    /// false if the message must not be delivered.
    fn ensure_recipient(&mut self, message: &StoreMessage) -> Result<bool> {
        let region_id = message.region_id;
        let Some(peer) = self.cx.peers.get(&region_id) else {
            return self.create_peer_for_message(message);
        };

        if is_from_colliding_region(peer, message) {
            sometimes!("store: message is for a different region with the same ID");
            return Ok(false);
        }
        if message.to.id == peer.id {
            return Ok(true);
        }
        if message.to.id < peer.id {
            // The message is for an older peer of this region on this store.
            self.notify_if_removed(message);
            return Ok(false);
        }

        // The message is for a newer peer on this store, so the local peer was removed. An
        // initialized peer trusts only a sender with a newer configuration.
        if message.epoch.conf_ver <= peer.region.epoch.conf_ver && peer.lifecycle.is_initialized() {
            return Ok(false);
        }
        self.destroy(region_id);

        // If the old peer has data to delete first, a later message creates the new peer.
        if self.regions.destroying(region_id).is_some() {
            return Ok(false);
        }
        self.create_peer_for_message(message)
    }

    /// Returns false if this store's disk cannot keep up with a message, which is then dropped.
    fn has_room_for(&mut self, region_id: RegionId, message: &RaftBody) -> bool {
        let is_hung = self.backlog.is_log_hung()
            && self.cx.peers.get(&region_id).is_some_and(|peer| peer.has_unpersisted_ready());
        !is_hung && self.backlog.admit(&self.cx, self.disk_space, message)
    }

    /// Steps a peer's Raft node, and wakes the peer unless the message needs no action.
    fn step_peer(&mut self, region_id: RegionId, from: StoreId, raft: Message) -> Result<()> {
        if !self.has_room_for(region_id, &raft.body) {
            return Ok(());
        }
        self.large_writes.on_message(&self.cx, region_id, &raft.body);
        let Some(peer) = self.cx.peers.get_mut(&region_id) else { return Ok(()) };

        // Classify the message before Raft consumes it.
        let idle_ticks = peer.hibernation.idle_ticks();
        let is_hibernated = peer.hibernation.is_hibernated();
        let is_heartbeat =
            matches!(raft.body, RaftBody::Heartbeat { .. } | RaftBody::HeartbeatResponse { .. });
        // A heartbeat response can arrive after the leader has hibernated, and must not wake the
        // leader.
        let is_late = is_hibernated && matches!(raft.body, RaftBody::HeartbeatResponse { .. });
        let is_append_response = matches!(raft.body, RaftBody::AppendResponse { .. });
        let is_from_current_leader = is_from_leader(&raft.body) && raft.term >= peer.node.term();

        // A removed learner keeps reporting its last known leader. Staleness is therefore detected
        // from the time since the last message from a leader.
        if is_from_current_leader {
            peer.leaderless_ticks = 0;
        }

        match peer.node.step(raft) {
            Ok(()) => {}
            Err(raft::Error::EntriesLost { .. }) => return self.reset_running_peers(from, 0),
            Err(error) if error.class() == types::ErrorClass::Fatal => {
                return Err(Error::Raft { region: region_id, error });
            }
            // Drop an invalid message, as if the network had lost it.
            Err(error) => {
                if let Some(events) = &mut self.region_events {
                    events.push(RegionEvent {
                        region: Region::clone(&peer.region),
                        peer_id: PeerId(peer.node.id()),
                        kind: RegionEventKind::MessageDropped { reason: error.to_string() },
                    });
                }
            }
        }

        if is_late {
            self.cx.dirty.push(region_id);
            return Ok(());
        }
        if is_append_response && !is_hibernated && !peer.node.has_ready() {
            // The response changed nothing, for example because a quorum had already acknowledged
            // the entry.
            peer.hibernation.set_idle_ticks(0);
            return Ok(());
        }

        if peer.hibernation.is_awake() && !is_heartbeat {
            // The common case needs no further lookup of the peer.
            peer.hibernation.set_idle_ticks(0);
            self.cx.dirty.push(region_id);
        } else if is_from_current_leader {
            self.hibernator.wake_quietly(&mut self.cx, region_id);
        } else {
            self.hibernator.wake(&mut self.cx, region_id);
        }
        if is_heartbeat && let Some(peer) = self.cx.peers.get_mut(&region_id) {
            // Heartbeats do not count as activity, so restore the idle tick count.
            peer.hibernation.set_idle_ticks(idle_ticks);
        }
        Ok(())
    }

    /// Creates an uninitialized peer for a region that is not on this store, unless the message
    /// must not create one. Returns whether a peer was created.
    fn create_peer_for_message(&mut self, message: &StoreMessage) -> Result<bool> {
        let region_id = message.region_id;
        let MessageBody::Raft { message: Message { body, .. }, range } = &message.body else {
            return Ok(false);
        };

        let snapshot = self.cx.engine.snapshot()?;
        if let Some(region_state) = state::region_state(&*snapshot, region_id)? {
            if region_state.state != PeerState::Tombstone {
                // A split has created the region in the engine, but the applier has not reported
                // the split yet.
                self.buffer_early_vote(message);
                return Ok(false);
            }
            // Never recreate a removed peer. Peer IDs are not reused, and newer peers have higher
            // IDs.
            if region_state.is_tombstone_for(message.to.id, self.cx.config.store_id) {
                sometimes!("store: message to a tombstoned peer is rejected");
                self.cx.out.extend(removal_notice(message, &region_state.region));
                return Ok(false);
            }
        }

        if crate::tombstones::is_destroyed(&*snapshot, region_id, message.to)? {
            return Ok(false);
        }

        // The sender's range may prove that a merge has absorbed a local region.
        if may_create_peer(body) {
            self.destroy_superseded(region_id, range, message.epoch.version);
        }
        if message.epoch != RegionEpoch::default() && self.regions.overlaps(range, region_id) {
            // The range overlaps a local region, so a split that this store has not applied yet
            // will create the peer.
            if matches!(body, RaftBody::Snapshot(_)) {
                sometimes!("store: snapshot arrives before the split that creates its region");
            }
            self.buffer_early_vote(message);
            return Ok(false);
        }

        let is_vote_request = matches!(body, RaftBody::Vote { .. } | RaftBody::PreVote { .. });
        if !is_from_leader(body) && !is_vote_request {
            return Ok(false);
        }

        self.reset_if_forgotten(region_id, message.to.id)?;
        let region = Arc::new(Region { id: region_id, ..Region::default() });
        let peer = self.create_peer(message.to.id, region, ApplyState::default())?;

        // The peer ignores the request, because its predecessor may have promised not to vote. It
        // could expire before a slow candidate asks again, and so could each of its successors.
        if peer.node.has_promised_not_to_vote() {
            self.buffer_early_vote(message);
        }
        Ok(true)
    }

    /// Buffers a vote request that no peer can handle yet. Other messages are dropped.
    fn buffer_early_vote(&mut self, message: &StoreMessage) {
        let MessageBody::Raft { message: raft, .. } = &message.body else { return };
        if matches!(raft.body, RaftBody::Vote { .. } | RaftBody::PreVote { .. }) {
            if self.early_votes.len() >= self.cx.config.early_votes_max {
                self.early_votes.pop_front();
            }
            sometimes!("store: early vote request is buffered");
            self.early_votes.push_back(message.clone());
        }
    }

    /// Removes and returns the buffered vote requests for a region.
    pub(crate) fn take_early_votes(&mut self, region_id: RegionId) -> VecDeque<StoreMessage> {
        let (taken, others) =
            self.early_votes.drain(..).partition(|message| message.region_id == region_id);
        self.early_votes = others;
        taken
    }

    /// Returns whether the peer `to` may install a snapshot. If so, reserves the snapshot's range.
    /// The leader resends a rejected snapshot.
    fn accepts_snapshot(&mut self, region_id: RegionId, data: &[u8], to: u64) -> bool {
        // The transport has already rejected a snapshot with an invalid descriptor.
        let Ok(Descriptor { region, .. }) = Descriptor::decode(data) else { return false };
        if region.peers.iter().all(|peer| peer.id.0 != to)
            || self.regions.predates_discarded(&region)
        {
            return false;
        }
        self.destroy_superseded(region_id, &region.range, region.epoch.version);

        // The source of a merge stays until the applier installs the snapshot. Raft may still
        // ignore the snapshot, and the target then needs the source to apply its log.
        let source = self.merger.state(region_id).and_then(MergeState::source);
        let absorbed = source.filter(|source| supersedes(&region, source)).map(|source| source.id);

        let limit = self.cx.config.snapshots_receiving_max;
        self.regions.try_reserve_snapshot(region_id, &region.range, absorbed, limit)
    }

    /// Handles a notice that the local peer was removed. `region` is the sender's newer state of
    /// the region.
    ///
    /// A voter does not trust a notice from a learner, and asks the other voters instead. The
    /// learner may have learned of the change from a leader that removed itself. In that case the
    /// other voters may not know of the change yet, and may still need this peer's vote.
    fn on_peer_removed(&mut self, from: PeerId, peer_id: PeerId, region: &Region) {
        let Some(peer) = self.cx.peers.get_mut(&region.id) else { return };
        let is_newer = region.epoch.conf_ver > peer.region.epoch.conf_ver;
        let is_member = region.peers.iter().any(|member| member.id == peer_id);
        let is_collision = is_id_collision(&peer.region, &region.range.start);
        if peer.id != peer_id
            || !is_newer
            || is_member
            || is_collision
            || peer.lifecycle.installing().is_some()
        {
            return;
        }

        let is_learner = |member: &Member| member.role == PeerRole::Learner;
        let is_from_learner =
            region.peers.iter().any(|member| member.id == from && is_learner(member));
        if is_from_learner && !is_learner(&peer.member()) {
            // Ask each voter once, and leave retries to the periodic check. Asking the learners
            // again would multiply their notices while no voter responds.
            for voter in region.peers.iter().filter(|member| !is_learner(member)) {
                if peer.addresses.insert(voter.id, *voter).is_none() {
                    self.cx.out.push(peer.message_to(*voter, MessageBody::CheckStalePeer));
                }
            }
            return;
        }

        sometimes!("store: peer learns of its removal from another peer");
        self.destroy_removed(region);
    }

    /// Handles a region fetched from the scheduler for a local peer that has no leader. Destroys
    /// the peer if a newer configuration excludes it, or if a merge has absorbed its region.
    ///
    /// Configurations are ordered by `conf_ver`. A leader reports a configuration only after
    /// applying it, so the removal is durable. An uninitialized peer has no configuration of its
    /// own, but it was a member at `max_seen_conf_ver`. Any later configuration that excludes the
    /// peer proves that it was removed.
    pub(super) fn on_region_fetched(&mut self, region: &Region) {
        self.merger.on_region_fetched(region);
        if !self.awaits_successor(region) {
            self.destroy_superseded(region.id, &region.range, region.epoch.version);
        }

        let Some(peer) = self.cx.peers.get(&region.id) else { return };
        let known_conf_ver = peer.region.epoch.conf_ver.max(peer.max_seen_conf_ver);
        let is_member = region.peers.iter().any(|member| member.id == peer.id);
        let is_collision = is_id_collision(&peer.region, &region.range.start);
        let is_newer = known_conf_ver > 0 && known_conf_ver < region.epoch.conf_ver;
        if !is_newer || is_member || is_collision || peer.lifecycle.installing().is_some() {
            return;
        }

        sometimes!("store: peer learns of its removal from the scheduler");
        self.destroy_removed(region);
    }

    /// Destroys a peer that was removed from its region. `region` is a state of the region after
    /// the removal.
    fn destroy_removed(&mut self, region: &Region) {
        let Some(peer) = self.cx.peers.get_mut(&region.id) else { return };
        // Record the new `conf_ver` and the members on other stores in the tombstone, so that this
        // store can still respond to stale checks. `destroy` adds the local peer to the tombstone.
        // An uninitialized peer leaves no tombstone.
        if peer.lifecycle.is_initialized() {
            let store = self.cx.config.store_id;
            let remote_members = region.peers.iter().filter(|member| member.store_id != store);
            let tombstone_region = Arc::make_mut(&mut peer.region);
            tombstone_region.epoch.conf_ver = region.epoch.conf_ver;
            tombstone_region.peers = remote_members.copied().collect();
        }
        self.destroy(region.id);
    }

    /// Sends a removal notice if the local peer or the region's tombstone shows that the sender has
    /// been removed.
    fn on_check_stale_peer(&mut self, message: &StoreMessage) -> Result<()> {
        if self.cx.peers.contains_key(&message.region_id) {
            self.notify_if_removed(message);
            return Ok(());
        }
        let snapshot = self.cx.engine.snapshot()?;
        if let Some(region_state) = state::region_state(&*snapshot, message.region_id)? {
            self.cx.out.extend(removal_notice(message, &region_state.region));
        }
        Ok(())
    }

    /// Asks the region's other members whether the local peer was removed. Also asks the scheduler,
    /// in case none of those members exist any more.
    pub(super) fn check_stale(&mut self, region_id: RegionId) -> Result<()> {
        if mutant!("stale_peer_check_is_skipped") {
            return Ok(());
        }

        // The promise of a new peer has expired by now.
        if self.cx.peers.get(&region_id).is_some_and(|peer| peer.lifecycle.is_uninitialized()) {
            for message in self.take_early_votes(region_id) {
                self.on_raft(message)?;
            }
        }
        let Some(peer) = self.cx.peers.get_mut(&region_id) else { return Ok(()) };

        // No replica can respond for a region that a merge has absorbed, and an uninitialized peer
        // does not know its keys. The peer has no data, and the next message would recreate it.
        let was_unheard = std::mem::replace(&mut peer.is_unheard, true);
        if was_unheard && peer.lifecycle.is_uninitialized() && !peer.has_unpersisted_ready() {
            sometimes!("store: uninitialized peer expires");
            self.destroy(region_id);
            return Ok(());
        }

        sometimes!("store: leaderless peer checks whether it is stale");
        let others = peer.region.peers.iter().chain(peer.addresses.values());
        for to in others.filter(|member| member.id != peer.id) {
            self.cx.out.push(peer.message_to(*to, MessageBody::CheckStalePeer));
        }
        let start_key = peer.region.range.start.clone();
        self.cx.out.push(Output::FetchRegion { region_id, start_key });
        Ok(())
    }

    /// Notifies the sender if the local peer knows that the sender was removed.
    fn notify_if_removed(&mut self, message: &StoreMessage) {
        let peer = self.cx.peers.get(&message.region_id);
        self.cx.out.extend(peer.and_then(|peer| removal_notice(message, &peer.region)));
    }
}

/// Returns whether a message comes from a different region with the same ID. This is detectable
/// only if the sender is initialized and the message is of a type that carries the region's range.
fn is_from_colliding_region(peer: &Peer, message: &StoreMessage) -> bool {
    match &message.body {
        MessageBody::Raft { message: raft, range } => {
            message.epoch != RegionEpoch::default()
                && may_create_peer(&raft.body)
                && is_id_collision(&peer.region, &range.start)
        }
        _ => false,
    }
}

/// Returns a removal notice for the sender, if `region` is newer than the sender's epoch and
/// excludes the sender. An uninitialized region has `conf_ver` 0, so it never yields a notice.
fn removal_notice<A>(message: &StoreMessage, region: &Region) -> Option<Output<A>> {
    let is_removed = message.epoch.conf_ver < region.epoch.conf_ver
        && region.peers.iter().all(|peer| peer.id != message.from.id);
    if !is_removed {
        return None;
    }

    let StoreMessage { region_id, from, to, .. } = *message;
    let epoch = region.epoch;
    let body = MessageBody::PeerRemoved { region: region.clone() };
    let notice = StoreMessage { region_id, from: to, to: from, epoch, promise_ticks: 0, body };
    Some(Output::Send(notice))
}
