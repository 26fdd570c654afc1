//! Hibernation: an idle region costs no ticks and no messages.
//!
//! The leader decides when to hibernate. It waits for
//! [`StoreConfig::hibernate_ticks`](crate::StoreConfig) without traffic, or fewer ticks if the
//! store has many regions. If all members are caught up, the leader then sends
//! [`MessageBody::Hibernate`] and hibernates. The message gives each follower the leader's ID and
//! the commit index. The follower applies its log and hibernates too. A follower that cannot
//! hibernate sends [`MessageBody::Wake`]. Any request or message wakes a peer.
//!
//! A hibernated leader sends no heartbeats, so stores that share a hibernated region ping each
//! other. When a store stops pinging, the followers of the regions that it leads wake and hold
//! elections. A follower also wakes periodically unless the leader's store has confirmed its term,
//! because the leader may have been destroyed while its store is still up.
//!
//! A member whose store is down does not keep a region awake, as long as the others form a quorum.
//! The leader wakes when that store sends a message again, so that the member can catch up. A
//! leader also wakes when it loses its quorum, so that it steps down.
//!
//! The pings also renew the leases of hibernated leaders (`leases.rs`), so a read wakes no peer.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft::{Message, MessageBody as RaftBody, ProgressKind, RoleKind};
use types::{Bytes, Peer as Member, RegionId, StoreId, marks::mutant};

use super::{
    leases::Leases,
    links::{Links, other_stores},
};
use crate::{
    config::StoreConfig,
    message::{HibernateNotice, MessageBody, StoreMessage},
    peer::Peer,
    store::{Context, Output, RegionMap},
};

/// The number of regions above which the idle timeout shrinks, down to a single tick. A write to a
/// quiet region of a large store is then followed by no heartbeat.
const FEW_REGIONS: u64 = 128;

/// The number of ticks for which a follower may stay busy after its leader hibernates. A follower
/// that is still busy then wakes the leader.
const PENDING_TICKS_MAX: u32 = 4;

/// The interval between shrink checks, in ticks. A peer that stayed hibernated for a whole interval
/// frees its buffers.
const SHRINK_TICKS: u64 = 50;

/// The maximum number of leaders that wake per tick for a store that has returned.
const RETURN_WAKES_MAX: usize = 256;

/// Manages hibernation for a store. Each peer holds its own hibernation state.
#[derive(Debug)]
pub(crate) struct Hibernator {
    pub(crate) leases: Leases,
    /// The number of hibernated regions, by the store of their leader.
    by_leader: BTreeMap<StoreId, usize>,
    /// The number of hibernated regions shared with each other store.
    partners: BTreeMap<StoreId, usize>,
    /// The regions whose leader hibernated without its member on a store, by that store.
    absent: BTreeMap<StoreId, BTreeSet<RegionId>>,
    /// The start key of the last region that `wake_unconfirmed` checked.
    scan_cursor: Option<Bytes>,
    /// Recently woken regions that still hold their buffers, each with the tick of its next shrink
    /// check.
    shrink_checks: VecDeque<(u64, RegionId)>,
}

impl Hibernator {
    /// Creates the hibernator of a starting store. `random` must differ between its starts.
    pub(crate) fn new(random: u64) -> Hibernator {
        Hibernator {
            leases: Leases::new(random),
            by_leader: BTreeMap::new(),
            partners: BTreeMap::new(),
            absent: BTreeMap::new(),
            scan_cursor: None,
            shrink_checks: VecDeque::new(),
        }
    }

    /// Returns the number of hibernated regions.
    pub(crate) fn count(&self) -> usize {
        self.by_leader.values().sum()
    }

    /// Returns whether this store pings `store`, because they share a hibernated region.
    pub(super) fn is_partner(&self, store: StoreId) -> bool {
        self.partners.contains_key(&store)
    }

    /// Returns the stores that share a hibernated region with this store.
    pub(crate) fn partner_stores(&self) -> impl Iterator<Item = StoreId> {
        self.partners.keys().copied()
    }

    fn add(
        &mut self,
        links: &mut Links,
        leader: StoreId,
        others: impl Iterator<Item = StoreId>,
        now: u64,
    ) {
        *self.by_leader.entry(leader).or_default() += 1;
        for store in others {
            let shared = self.partners.entry(store).or_default();
            *shared += 1;

            // A new partner is only now hibernating the region and has not sent a ping yet, so
            // restart the timeout for that store. Skip an absent store, which would otherwise seem
            // to have returned.
            if *shared == 1 && !self.absent.contains_key(&store) {
                links.record_contact(store, now);
            }
        }
    }

    fn remove(&mut self, leader: StoreId, others: impl Iterator<Item = StoreId>) {
        decrement(&mut self.by_leader, leader);
        for store in others {
            decrement(&mut self.partners, store);
        }
    }

    /// Wakes a peer. A follower also wakes its leader. Called for a request, or for a message that
    /// is not from the peer's leader.
    pub(crate) fn wake<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        let Some(peer) = cx.peers.get_mut(&region_id) else { return };
        self.leases.resume(cx.peer_ticks, peer);

        // Wake the leader too, so that the follower gets a heartbeat before its election timeout.
        if !peer.hibernation.is_awake()
            && let Some(to) = peer.find(peer.node.role().leader)
            && !peer.is_leader()
        {
            cx.out.push(peer.message_to(to, MessageBody::Wake));
        }
        self.wake_quietly(cx, region_id);
    }

    /// Wakes a peer without notifying its leader. Called for a message from the leader, which is
    /// therefore already awake. That message has renewed the peer's promise not to vote.
    pub(crate) fn wake_quietly<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        let Some(peer) = cx.peers.get_mut(&region_id) else { return };
        if let Some(leader) = peer.hibernation.wake() {
            if leader != cx.config.store_id {
                self.leases.withdraw(leader, region_id);
            }
            self.remove(leader, other_stores(peer, cx.config.store_id));
            for regions in self.absent.values_mut() {
                regions.remove(&region_id);
            }
            cx.awake.push(region_id);
        }
        cx.dirty.push(region_id);
    }

    fn hibernate<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        let peer = cx.peers.get_mut(&region_id).filter(|peer| !peer.hibernation.is_hibernated());
        let Some(peer) = peer else { return };
        let Some(leader) = peer.find(peer.node.role().leader) else { return };

        let age = peer.node.hibernate();
        let lease_start = if peer.is_leader() {
            self.leases.on_leader_hibernated(region_id);
            // The leader has not received the current tick.
            age.and_then(|age| cx.ticks.checked_sub(age + 1))
        } else {
            self.leases.pledge(leader.store_id, region_id, peer.node.term());
            age.map(|age| cx.ticks.saturating_sub(age))
        };

        if peer.hibernation.hibernate(leader.store_id, cx.ticks, lease_start) {
            peer.shrink();
            cx.log.evict_cache(region_id.0);
        } else if peer.hibernation.schedule_shrink() {
            self.shrink_checks.push_back((cx.ticks + SHRINK_TICKS, region_id));
        }

        let others = other_stores(peer, cx.config.store_id);
        self.add(&mut cx.links, leader.store_id, others, cx.ticks);
    }

    /// Frees the buffers of peers that have stayed hibernated since their last check. A peer that
    /// wakes frequently keeps its buffers, because it would only reallocate them.
    fn shrink_hibernated<A>(&mut self, cx: &mut Context<A>) {
        let now = cx.ticks;
        while let Some((_, region_id)) = self.shrink_checks.pop_front_if(|(due, _)| now >= *due) {
            let Some(peer) = cx.peers.get_mut(&region_id) else { continue };
            match peer.hibernation.check_shrink() {
                Some(true) => {
                    peer.shrink();
                    cx.log.evict_cache(region_id.0);
                }
                Some(false) => self.shrink_checks.push_back((now + SHRINK_TICKS, region_id)),
                // The peer that scheduled the check was destroyed.
                None => {}
            }
        }
    }

    /// Hibernates the given idle leaders and notifies their followers, with one message per store.
    pub(crate) fn hibernate_leaders<A>(&mut self, cx: &mut Context<A>, idle: Vec<RegionId>) {
        let mut notices = BTreeMap::<StoreId, Vec<HibernateNotice>>::new();
        for region_id in idle {
            let Some(peer) = cx.peers.get(&region_id) else { continue };
            assert!(peer.is_leader(), "only the leader may hibernate region {region_id}");

            let term = peer.node.term();
            let index = peer.node.last_index();
            for to in peer.region.peers.iter().filter(|member| member.id != peer.id) {
                // A notice would tell an absent member that it has the whole log.
                let progress = peer.node.peers().find(|member| member.id == to.id.0);
                if !progress.is_some_and(|follower| has_whole_log(&cx.config, peer, &follower)) {
                    self.absent.entry(to.store_id).or_default().insert(region_id);
                    continue;
                }

                let notice = HibernateNotice { region_id, from: peer.id, to: to.id, term, index };
                notices.entry(to.store_id).or_default().push(notice);
            }
            self.hibernate(cx, region_id);
        }

        for (store, regions) in notices {
            cx.send_to_store(store, MessageBody::Hibernate { regions });
        }
    }

    /// Handles a leader's notice that it has hibernated.
    pub(crate) fn on_leader_hibernated<A>(
        &mut self,
        cx: &mut Context<A>,
        store_id: StoreId,
        notice: HibernateNotice,
    ) {
        let HibernateNotice { region_id, from, to, .. } = notice;
        let leader = Member { id: from, store_id, ..Member::default() };
        let Some(peer) = cx.peers.get_mut(&region_id) else {
            // The peer has discarded its data, and only a Raft message can recreate it.
            cx.out.push(Output::Send(StoreMessage {
                region_id,
                from: Member { id: to, store_id: cx.config.store_id, ..Member::default() },
                to: leader,
                epoch: Default::default(),
                promise_ticks: 0,
                body: MessageBody::Wake,
            }));
            return;
        };
        if peer.id != to {
            return;
        }
        if !is_caught_up(peer, notice) {
            cx.out.push(peer.message_to(leader, MessageBody::Wake));
            return;
        }

        // A leader hibernates only when its whole log is committed.
        peer.node.learn_commit(notice.index);
        peer.hibernation.prepare();
        cx.dirty.push(region_id);
        self.try_hibernate(cx, region_id);
    }

    /// Hibernates a follower whose leader has hibernated, once the follower has no pending work. If
    /// the follower stays busy for too long, wakes the leader instead.
    pub(crate) fn try_hibernate<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        let Some(peer) = cx.peers.get(&region_id) else { return };
        if peer.is_quiescent() {
            self.hibernate(cx, region_id);
        } else if peer.hibernation.idle_ticks() >= PENDING_TICKS_MAX {
            self.wake(cx, region_id);
        }
    }

    /// Wakes the peers that a failed or returned store affects, and frees unused buffers.
    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>, regions: &RegionMap) {
        self.leases.tick(cx.ticks);

        self.wake_followers_of_unreachable(cx);
        self.wake_leaders_without_quorum(cx);
        self.wake_leaders_of_returned(cx);
        self.wake_unconfirmed(cx, regions);
        self.shrink_hibernated(cx);
    }

    /// Wakes the hibernated leaders that have lost their quorum. A store that receives nothing may
    /// still send pings, which would keep the followers from electing another leader.
    fn wake_leaders_without_quorum<A>(&mut self, cx: &mut Context<A>) {
        // A leader hibernates with a reachable quorum, so one scan per lost store is enough.
        let timeout = cx.config.down_ticks.max(cx.config.store_timeout_ticks);
        let silence = |store: StoreId| cx.links.ticks_since_contact(store, cx.ticks);
        let has_lost_store = self.partners.keys().any(|store| silence(*store) == timeout);
        if !has_lost_store || mutant!("deaf_leader_stays_hibernated") {
            return;
        }

        let mut leaders = Vec::new();
        for (region_id, peer) in cx.peers.iter().filter(|(_, peer)| peer.is_leader()) {
            let is_up = |member: Member| member.id == peer.id || silence(member.store_id) < timeout;
            if !peer.node.is_quorum(|id| peer.find(id).is_some_and(is_up)) {
                leaders.push(*region_id);
            }
        }

        leaders.sort_unstable();
        for region_id in leaders {
            self.wake(cx, region_id);
        }
    }

    /// Wakes some of the leaders whose absent member's store is reachable again.
    fn wake_leaders_of_returned<A>(&mut self, cx: &mut Context<A>) {
        self.absent.retain(|_, regions| !regions.is_empty());
        let returned = self
            .absent
            .iter()
            .filter(|(store, _)| cx.links.is_reachable(&cx.config, cx.ticks, **store));
        let due: Vec<RegionId> =
            returned.flat_map(|(_, regions)| regions).copied().take(RETURN_WAKES_MAX).collect();
        for region_id in due {
            self.wake(cx, region_id);
        }
    }

    /// Wakes the hibernated followers whose leader is on `store`.
    pub(crate) fn wake_followers_of<A>(&mut self, cx: &mut Context<A>, store: StoreId) {
        let mut followers = Vec::new();
        for (region_id, peer) in &cx.peers {
            if peer.hibernation.leader_store() == Some(store) {
                followers.push(*region_id);
            }
        }

        followers.sort_unstable();
        for region_id in followers {
            self.wake(cx, region_id);
        }
    }

    /// Wakes the hibernated followers whose leader's store has stopped pinging.
    fn wake_followers_of_unreachable<A>(&mut self, cx: &mut Context<A>) {
        let is_unreachable = |store: &StoreId| {
            *store != cx.config.store_id && !cx.links.is_reachable(&cx.config, cx.ticks, *store)
        };
        let unreachable: Vec<StoreId> =
            self.by_leader.keys().copied().filter(is_unreachable).collect();
        if unreachable.is_empty() {
            return;
        }

        // Count the time since the store's last message towards each follower's election timeout.
        let missed_ticks = u32::try_from(cx.config.store_timeout_ticks).unwrap_or(u32::MAX);
        let mut followers = Vec::new();
        for (region_id, peer) in &mut cx.peers {
            if peer.hibernation.leader_store().is_some_and(|leader| unreachable.contains(&leader)) {
                peer.node.add_missed_ticks(missed_ticks);
                followers.push(*region_id);
            }
        }

        followers.sort_unstable();
        for region_id in followers {
            self.wake(cx, region_id);
        }
    }

    /// Wakes hibernated followers whose leader has not been confirmed recently
    /// (`store/read/resolved.rs`). The scan is incremental, and visits each region once per recheck
    /// period.
    fn wake_unconfirmed<A>(&mut self, cx: &mut Context<A>, regions: &RegionMap) {
        let period = cx.config.hibernate_recheck_ticks.max(1);
        let local_store = cx.config.store_id;
        let batch_size = cx.peers.len().div_ceil(usize::try_from(period).unwrap_or(usize::MAX));

        let after = self.scan_cursor.take();
        let mut last = None;
        let mut due = Vec::new();
        for (start, region_id) in regions.after(after.as_deref()).take(batch_size) {
            last = Some(start.clone());
            let Some(peer) = cx.peers.get(&region_id) else { continue };
            let is_follower =
                peer.hibernation.leader_store().is_some_and(|leader| leader != local_store);
            if is_follower && cx.ticks >= peer.hibernation.confirmed_at() + period {
                due.push(region_id);
            }
        }
        self.scan_cursor = last;

        for region_id in due {
            self.wake(cx, region_id);
        }
    }
}

/// Returns whether a peer is a leader that has been idle for `timeout` ticks. A quorum must have
/// the whole log, and the stores of all other members must be down.
pub(crate) fn is_idle(
    config: &StoreConfig,
    links: &Links,
    now: u64,
    timeout: u32,
    peer: &Peer,
) -> bool {
    if timeout == 0
        || peer.hibernation.idle_ticks() < timeout
        || !peer.is_leader()
        || !peer.is_quiescent()
    {
        return false;
    }

    let is_present = |id: u64| {
        let is_reachable = |member: Member| links.is_reachable(config, now, member.store_id);
        id == peer.id.0 || peer.find(id).is_some_and(is_reachable)
    };
    let is_settled = |member: raft::PeerStatus| {
        // The scheduler must first learn that the member is down.
        if !is_present(member.id) {
            return member.ticks_since_contact >= config.down_ticks;
        }
        has_whole_log(config, peer, &member)
    };
    let mut followers = peer.node.peers().filter(|member| member.id != peer.id.0);
    followers.all(is_settled) && peer.node.is_quorum(is_present)
}

/// Returns the number of idle ticks after which a region hibernates, given the store's number
/// of regions. 0 means never.
pub(crate) fn idle_timeout(config: &StoreConfig, regions: usize) -> u32 {
    let max_ticks = u64::from(config.hibernate_ticks);
    let regions = (regions as u64).max(FEW_REGIONS);
    let timeout = max_ticks * FEW_REGIONS.pow(2) / regions.pow(2);
    // If the timeout is at most one heartbeat interval, staying awake would only add a heartbeat
    // exchange. Hibernate after one tick instead.
    let outlasts_heartbeat = timeout > u64::from(config.core.heartbeat_ticks);
    u32::try_from(if outlasts_heartbeat { timeout } else { max_ticks.min(1) }).unwrap_or(u32::MAX)
}

/// Returns whether a follower is responsive and has acknowledged the leader's whole log.
fn has_whole_log(config: &StoreConfig, leader: &Peer, follower: &raft::PeerStatus) -> bool {
    follower.kind == ProgressKind::Replicate
        && follower.matched == leader.node.last_index()
        && follower.ticks_since_contact < u64::from(config.core.election_ticks)
}

/// Returns whether a peer follows the leader that sent `notice`, with the same term and last index.
fn is_caught_up(peer: &Peer, notice: HibernateNotice) -> bool {
    peer.node.role().role == RoleKind::Follower
        && !peer.node.needs_snapshot()
        && peer.node.role().leader == notice.from.0
        && (peer.node.term(), peer.node.last_index()) == (notice.term, notice.index)
}

/// Returns a Raft heartbeat synthesized from a hibernation notice, if the follower's term, leader
/// or last index does not match the notice. This is needed because a leader on a busy store may
/// hibernate again before it sends a real heartbeat.
pub(crate) fn missed_heartbeat<A>(
    cx: &Context<A>,
    store_id: StoreId,
    notice: HibernateNotice,
) -> Option<StoreMessage> {
    let HibernateNotice { region_id, from, to, term, index } = notice;
    let peer =
        cx.peers.get(&region_id).filter(|peer| peer.id == to && !is_caught_up(peer, notice))?;
    let body = RaftBody::Heartbeat { commit: index, round: 0 };
    let message = Message { from: from.0, to: to.0, term, body };
    Some(StoreMessage {
        body: MessageBody::Raft { message, range: peer.region.range.clone() },
        from: Member { id: from, store_id, ..Member::default() },
        to: Member { id: to, ..Member::default() },
        epoch: peer.region.epoch,
        promise_ticks: 0,
        region_id,
    })
}

fn decrement(counts: &mut BTreeMap<StoreId, usize>, store: StoreId) {
    match counts.get_mut(&store) {
        Some(1) => drop(counts.remove(&store)),
        Some(count) => *count -= 1,
        None => {}
    }
}
