//! Routes messages from other stores, and creates or destroys peers as they require.
//!
//! The side with the higher `conf_ver` is trusted. A store tells a stale sender that it was removed, and a peer destroys
//! itself when a sender with a newer configuration says the same of it.
//!
//! A message for an unknown region creates an uninitialized peer. That peer takes no entries until a snapshot arrives, but
//! it votes: most members of a new region may have skipped the split through a snapshot of the parent, and the others need
//! their votes. Its votes stay in the log, so that the next peer of the region on this store honours them.

use std::sync::Arc;

use raft::{Message, MessageBody as RaftBody};
use types::{
    KeyRange, Peer as Member, PeerId, PeerRole, Region, RegionEpoch, RegionId,
    marks::{mutant, sometimes},
};

use super::{Output, Store, hibernate};
use crate::{
    error::{Error, Result},
    known_ids::is_another,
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
        if message.to.store_id != self.cx.config.store_id {
            return Ok(());
        }
        self.hibernator.hear(message.from.store_id, self.cx.ticks);
        if self.regions.destroying(region_id).is_some() {
            return Ok(());
        }
        match message.body {
            MessageBody::Raft { .. } => return self.on_raft(message),
            MessageBody::Gone { region } => {
                self.hibernator.wake(&mut self.cx, region_id);
                self.on_gone(message.from.id, message.to.id, &region);
            }
            MessageBody::AmIMember => {
                self.hibernator.wake(&mut self.cx, region_id);
                self.on_am_i_member(&message)?;
            }
            MessageBody::Ping => {}
            MessageBody::Sleep { regions } => {
                for asleep in regions {
                    let from = message.from.store_id;
                    if let Some(heartbeat) = hibernate::missed_heartbeat(&self.cx, from, asleep) {
                        self.on_raft(heartbeat)?;
                    }
                    self.hibernator.on_leader_hibernated(&mut self.cx, from, asleep);
                }
            }
            MessageBody::Wake => {
                self.hibernator.wake(&mut self.cx, region_id);
                // A removed peer that slept meanwhile says nothing else before its next doze is over.
                self.on_am_i_member(&message)?;
            }
            MessageBody::ReadAt { message: raft, ts } => {
                let body = MessageBody::Raft { message: raft, range: KeyRange::default() };
                let message = StoreMessage { body, ..message };
                if let Some(message) = self.follower_reads.hold(&self.cx, message, ts) {
                    return self.on_message(message);
                }
            }
            MessageBody::Resolve { ts, regions } => {
                self.resolver.on_claims(&mut self.cx, message.from.store_id, ts, regions);
            }
            MessageBody::Agree { ts, but } => {
                self.resolver.on_agreement(&mut self.cx, message.from.store_id, ts, but);
            }
            MessageBody::Resolved { ts, but } => {
                self.resolver.on_resolved(&mut self.cx, message.from.store_id, ts, &but);
            }
        }
        Ok(())
    }

    /// A message from one core of a region to another.
    fn on_raft(&mut self, message: StoreMessage) -> Result<()> {
        let region_id = message.region_id;
        if let Some(peer) = self.cx.peers.get(&region_id) {
            if is_of_another(peer, &message) {
                sometimes!("store: a message is for another region with the same id");
                return Ok(());
            }
            if message.to.id < peer.id {
                // For somebody who lived here before.
                self.tell_gone(&message);
                return Ok(());
            }
            if peer.id < message.to.id {
                // Who lives here was removed, and somebody new was added on this store.
                if message.epoch.conf_ver <= peer.region.epoch.conf_ver
                    && peer.lifecycle.is_initialized()
                {
                    return Ok(());
                }
                self.destroy(region_id);
                if self.regions.destroying(region_id).is_some() {
                    return Ok(());
                }
            }
        }
        if !self.cx.peers.contains_key(&region_id) && !self.create_peer_for_message(&message)? {
            return Ok(());
        }
        let Some(peer) = self.cx.peers.get_mut(&region_id) else { return Ok(()) };
        if let Some(gone) = gone_message(&message, &peer.region) {
            self.cx.out.push(gone);
            return Ok(());
        }
        let MessageBody::Raft { message: raft, .. } = message.body else { return Ok(()) };
        // Also from what is refused below: a peer that has just begun knows nobody else to ask whether it is a member.
        if peer.region.peers.iter().all(|member| member.id != message.from.id) {
            peer.addresses.insert(message.from.id, message.from);
        }
        peer.max_seen_conf_ver = peer.max_seen_conf_ver.max(message.epoch.conf_ver);
        if let RaftBody::Snapshot(snapshot) = &raft.body
            && !self.accepts_snapshot(region_id, &snapshot.data, message.to.id.0)
        {
            return Ok(());
        }
        self.step_peer(region_id, raft)
    }

    /// Steps a peer's Raft node, and wakes the peer unless the message needs no action.
    fn step_peer(&mut self, region_id: RegionId, raft: Message) -> Result<()> {
        let Some(peer) = self.cx.peers.get_mut(&region_id) else { return Ok(()) };
        let (idle, is_hibernated) =
            (peer.hibernation.idle_ticks(), peer.hibernation.is_hibernated());
        let beats =
            matches!(raft.body, RaftBody::Heartbeat { .. } | RaftBody::HeartbeatResponse { .. });
        // The answer to a heartbeat may come when the leader sleeps already.
        let is_late = is_hibernated && matches!(raft.body, RaftBody::HeartbeatResponse { .. });
        let is_answer = matches!(raft.body, RaftBody::AppendResponse { .. });
        let is_led = is_from_leader(&raft.body) && peer.node.term() <= raft.term;
        // A learner that is removed goes on believing in its last leader: silence is what tells.
        if is_led {
            peer.leaderless_ticks = 0;
        }
        match peer.node.step(raft) {
            Ok(()) => {}
            Err(error) if error.class() == types::ErrorClass::Fatal => {
                return Err(Error::Raft { region: region_id, error });
            }
            // What makes no sense is dropped, as if it had been lost.
            Err(_) => {}
        }
        if is_late {
            self.cx.dirty.note(region_id);
            return Ok(());
        }
        if is_answer && !is_hibernated && !peer.node.has_ready() {
            // Enough others have said so before.
            peer.hibernation.set_idle_ticks(0);
            return Ok(());
        }
        if is_led {
            self.hibernator.wake_quietly(&mut self.cx, region_id);
        } else {
            self.hibernator.wake(&mut self.cx, region_id);
        }
        if beats && let Some(peer) = self.cx.peers.get_mut(&region_id) {
            // That the leader is there is nothing to do.
            peer.hibernation.set_idle_ticks(idle);
        }
        Ok(())
    }

    /// Begins a peer for a region that is not here, if the message says that there should be one.
    fn create_peer_for_message(&mut self, message: &StoreMessage) -> Result<bool> {
        let region_id = message.region_id;
        let MessageBody::Raft { message: Message { body, .. }, range } = &message.body else {
            return Ok(false);
        };
        let snapshot = self.cx.engine.snapshot()?;
        if let Some(found) = state::region_state(&*snapshot, region_id)? {
            if found.state != PeerState::Tombstone {
                // A split has made it, and the applier has not said so yet.
                self.keep_early_vote(message);
                return Ok(false);
            }
            // A removed peer must not come back. Its id is never used again, and later ones are larger.
            if found.buries(message.to.id, self.cx.config.store_id) {
                sometimes!("store: a message to a removed peer is refused");
                self.cx.out.extend(gone_message(message, &found.region));
                return Ok(false);
            }
        }
        if message.epoch != RegionEpoch::default() && self.regions.overlaps(range, region_id) {
            // It will come by a split that is not applied here yet.
            if matches!(body, RaftBody::Snapshot(_)) {
                sometimes!("store: a snapshot comes before the split that makes its region");
            }
            self.keep_early_vote(message);
            return Ok(false);
        }
        let asks = matches!(body, RaftBody::Vote { .. } | RaftBody::PreVote { .. });
        if !is_from_leader(body) && !asks {
            return Ok(false);
        }
        let region = Arc::new(Region { id: region_id, ..Region::default() });
        self.create_peer(message.to.id, region, ApplyState::default())?;
        Ok(true)
    }

    /// Keeps the first vote of a region that is about to come.
    fn keep_early_vote(&mut self, message: &StoreMessage) {
        let MessageBody::Raft { message: raft, .. } = &message.body else { return };
        if matches!(raft.body, RaftBody::Vote { .. } | RaftBody::PreVote { .. }) {
            if self.cx.config.early_messages_max <= self.early_votes.len() {
                self.early_votes.pop_front();
            }
            sometimes!("store: an early message is kept");
            self.early_votes.push_back(message.clone());
        }
    }

    /// Whether the peer `to` may install a snapshot, in which case its range is reserved. The leader resends a rejected one.
    fn accepts_snapshot(&mut self, region_id: RegionId, data: &[u8], to: u64) -> bool {
        let Ok(Descriptor { region, .. }) = Descriptor::decode(data) else { return false };
        let limit = self.cx.config.snapshots_receiving_max;
        region.peers.iter().any(|peer| peer.id.0 == to)
            && self.regions.try_reserve_snapshot(region_id, &region.range, limit)
    }

    /// A peer here was removed, as somebody says who knows the members `region` has since.
    ///
    /// A voter does not believe a learner: of those who vote, nobody may know it yet (the learner heard it from a leader
    /// that removes itself), and then they need this peer's vote. It asks those who vote.
    fn on_gone(&mut self, from: PeerId, peer_id: PeerId, region: &Region) {
        let Some(peer) = self.cx.peers.get_mut(&region.id) else { return };
        let is_later = peer.region.epoch.conf_ver < region.epoch.conf_ver;
        let is_member = region.peers.iter().any(|member| member.id == peer_id);
        let is_another = is_another(&peer.region, &region.range.start);
        if peer.id != peer_id
            || !is_later
            || is_member
            || is_another
            || peer.lifecycle.installing().is_some()
        {
            return;
        }
        let learner = |member: &&Member| member.role == PeerRole::Learner;
        let is_told_by_learner = region.peers.iter().filter(learner).any(|peer| peer.id == from);
        if is_told_by_learner && peer.member().role != PeerRole::Learner {
            let voters = region.peers.iter().filter(|member| !learner(member));
            peer.addresses.extend(voters.map(|member| (member.id, *member)));
            self.ask_membership(region.id);
            return;
        }
        sometimes!("store: a peer learns that it is gone");
        self.destroy_removed(region);
    }

    /// The scheduler knows a region, and the peer here has heard of no leader: it goes, if its leaders went on without it.
    ///
    /// Members have an order. Who removed this peer told the scheduler after that was applied, and so durable, where it
    /// led. A peer without data has no members to compare: it was spoken to as one when they were `max_seen_conf_ver`, so that
    /// later ones without it have removed it.
    pub(super) fn on_region_known(&mut self, region: &Region) {
        let Some(peer) = self.cx.peers.get(&region.id) else { return };
        let known = peer.region.epoch.conf_ver.max(peer.max_seen_conf_ver);
        let is_member = region.peers.iter().any(|member| member.id == peer.id);
        let is_another = is_another(&peer.region, &region.range.start);
        let is_later = 0 < known && known < region.epoch.conf_ver;
        if !is_later || is_member || is_another || peer.lifecycle.installing().is_some() {
            return;
        }
        sometimes!("store: a peer learns from the scheduler that it is gone");
        self.destroy_removed(region);
    }

    /// The peer of a region was removed: `region` is how it is since.
    fn destroy_removed(&mut self, region: &Region) {
        let Some(peer) = self.cx.peers.get_mut(&region.id) else { return };
        // The tombstone remembers since when, and who the members elsewhere are since: it may be asked by one of them.
        // Of this store it remembers who goes (`destroy`). Who knew nothing of the region leaves none.
        if peer.lifecycle.is_initialized() {
            let store = self.cx.config.store_id;
            let elsewhere = region.peers.iter().filter(|member| member.store_id != store);
            let last = Arc::make_mut(&mut peer.region);
            last.epoch.conf_ver = region.epoch.conf_ver;
            last.peers = elsewhere.copied().collect();
        }
        self.destroy(region.id);
    }

    /// Somebody hears of no leader. Who lives here knows, or who did: a tombstone remembers the members of its time.
    fn on_am_i_member(&mut self, message: &StoreMessage) -> Result<()> {
        if self.cx.peers.contains_key(&message.region_id) {
            self.tell_gone(message);
            return Ok(());
        }
        let snapshot = self.cx.engine.snapshot()?;
        if let Some(found) = state::region_state(&*snapshot, message.region_id)? {
            self.cx.out.extend(gone_message(message, &found.region));
        }
        Ok(())
    }

    /// Asks the members of a region whether this store's peer still is one, and the scheduler, should none of them be left.
    pub(super) fn ask_membership(&mut self, region_id: RegionId) {
        if mutant!("nobody_asks_whether_it_is_a_member") {
            return;
        }
        let Some(peer) = self.cx.peers.get(&region_id) else { return };
        sometimes!("store: a peer asks whether it is a member");
        let others = peer.region.peers.iter().chain(peer.addresses.values());
        for to in others.filter(|member| member.id != peer.id) {
            self.cx.out.push(peer.message_to(*to, MessageBody::AmIMember));
        }
        self.cx.out.push(Output::AskRegion { region_id });
    }

    /// Tells the sender if the local peer knows that the sender was removed.
    fn tell_gone(&mut self, message: &StoreMessage) {
        let peer = self.cx.peers.get(&message.region_id);
        self.cx.out.extend(peer.and_then(|peer| gone_message(message, &peer.region)));
    }
}

/// Whether a message comes from another region with the id of this one. Its sender says where it begins, unless it knows no
/// region itself, or has had an answer before.
fn is_of_another(peer: &Peer, message: &StoreMessage) -> bool {
    match &message.body {
        MessageBody::Raft { message: raft, range } => {
            message.epoch != RegionEpoch::default()
                && may_create_peer(&raft.body)
                && is_another(&peer.region, &range.start)
        }
        _ => false,
    }
}

/// The reply for a sender that `region` shows to be removed. An uninitialized region has `conf_ver` 0 and shows nothing.
fn gone_message<A>(message: &StoreMessage, region: &Region) -> Option<Output<A>> {
    let is_removed = message.epoch.conf_ver < region.epoch.conf_ver
        && region.peers.iter().all(|peer| peer.id != message.from.id);
    is_removed.then(|| {
        let StoreMessage { region_id, from, to, .. } = *message;
        let (epoch, body) = (region.epoch, MessageBody::Gone { region: region.clone() });
        Output::Send(Box::new(StoreMessage { region_id, from: to, to: from, epoch, body }))
    })
}
