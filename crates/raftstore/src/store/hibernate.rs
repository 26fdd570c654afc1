//! Hibernation: an idle region costs no ticks and no messages.
//!
//! The leader decides. After [`StoreConfig::sleep_ticks`](crate::StoreConfig) without traffic, or sooner if many regions
//! are awake, a leader whose members are caught up sends [`MessageBody::Sleep`] and hibernates. The message tells a
//! follower the leader and the commit index. The follower applies its log and hibernates too, or else sends
//! [`MessageBody::Wake`]. Any request or message wakes a peer.
//!
//! A hibernated leader sends no heartbeats, so stores that share a hibernated region ping each other. When a store stops
//! pinging, the followers of its regions wake and hold elections. A follower also wakes periodically unless the leader's
//! store has confirmed its term, because the leader may be gone while its store is up.
//!
//! Safety does not depend on hibernation. A hibernated peer merely gets no ticks. It gives up its lease first, refuses
//! votes for longer than necessary, and contacts a quorum before its first read.

use std::collections::{BTreeMap, VecDeque};

use raft::{Message, MessageBody as RaftBody, ProgressKind, RoleKind};
use types::{Bytes, Peer as Member, RegionId, StoreId};

use super::{Context, RegionMap};
use crate::{
    config::StoreConfig,
    message::{Asleep, MessageBody, StoreMessage},
    peer::Peer,
};

/// With more regions awake than this, each sleeps the sooner, and of very many as soon as it can. What a region costs while it
/// is awake is then bounded for all of them together, whatever their number; few regions keep their leases for long.
const AWAKE_CHEAP: u64 = 128;

/// Ticks after which a follower says that it can't sleep.
const PENDING_TICKS_MAX: u32 = 4;

/// Ticks between two looks whether a region has slept all the time, and can do without the memory that it works with.
const SHRINK_TICKS: u64 = 50;

/// How many regions sleep, and what is known of the stores that answer for them. Which ones they are is noted in the peers.
#[derive(Debug, Default)]
pub(crate) struct Hibernator {
    /// By the store of their leader.
    by_leader: BTreeMap<StoreId, usize>,
    /// By the other stores that have them.
    partners: BTreeMap<StoreId, usize>,
    /// The tick at which each store was last heard of.
    heard: BTreeMap<StoreId, u64>,
    /// The last region of which it was looked whether its follower sleeps for too long, by its first key.
    scan_cursor: Option<Bytes>,
    /// Regions that wake now and then, and keep the memory of one at work: each with the tick at which it is looked at next.
    shrink_checks: VecDeque<(u64, RegionId)>,
}

impl Hibernator {
    /// The number of hibernated regions.
    pub(super) fn count(&self) -> usize {
        self.by_leader.values().sum()
    }

    /// A store has said something.
    pub(super) fn hear(&mut self, store: StoreId, now: u64) {
        self.heard.insert(store, now);
    }

    fn silence(&self, store: StoreId, now: u64) -> u64 {
        self.heard.get(&store).map_or(u64::MAX, |heard| now - heard)
    }

    /// Whether a store has been heard of lately.
    pub(super) fn hears(&self, config: &StoreConfig, now: u64, store: StoreId) -> bool {
        self.silence(store, now) < config.silence_ticks
    }

    /// Whether the stores of all other members have been heard of lately.
    pub(super) fn hears_all(&self, config: &StoreConfig, now: u64, peer: &Peer) -> bool {
        other_stores(peer, config.store_id).all(|store| self.hears(config, now, store))
    }

    fn add(&mut self, leader: StoreId, others: impl Iterator<Item = StoreId>, now: u64) {
        *self.by_leader.entry(leader).or_default() += 1;
        for store in others {
            *self.partners.entry(store).or_default() += 1;
            // Who falls asleep at the same moment has not pinged yet.
            self.heard.insert(store, now);
        }
    }

    fn remove(&mut self, leader: StoreId, others: impl Iterator<Item = StoreId>) {
        take_one(&mut self.by_leader, leader);
        others.for_each(|store| take_one(&mut self.partners, store));
    }

    /// Something is wanted of a peer, or said to it by somebody who does not lead.
    pub(crate) fn wake<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        let Some(peer) = cx.peers.get(&region_id) else { return };
        // A follower needs to hear of its leader again, before it campaigns.
        if !peer.hibernation.is_awake()
            && let Some(to) = peer.find(peer.node.role().leader)
            && !peer.leads()
        {
            cx.out.push(peer.message_to(to, MessageBody::Wake));
        }
        self.wake_quietly(cx, region_id);
    }

    /// The leader of a peer is awake, and has said something to it.
    pub(super) fn wake_quietly<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        let Some(peer) = cx.peers.get_mut(&region_id) else { return };
        if let Some(leader) = peer.hibernation.wake() {
            self.remove(leader, other_stores(peer, cx.config.store_id));
            cx.awake.note(region_id);
        }
        cx.dirty.note(region_id);
    }

    fn hibernate<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        let peer = cx.peers.get_mut(&region_id).filter(|peer| !peer.hibernation.is_hibernated());
        let Some(peer) = peer else { return };
        let Some(leader) = peer.find(peer.node.role().leader) else { return };
        peer.node.rest();
        if peer.hibernation.hibernate(leader.store_id, cx.ticks) {
            peer.shrink();
            cx.log.rest(region_id.0);
        } else if peer.hibernation.schedule_shrink() {
            self.shrink_checks.push_back((cx.ticks + SHRINK_TICKS, region_id));
        }
        let others = other_stores(peer, cx.config.store_id);
        self.add(leader.store_id, others, cx.ticks);
        // Its lease is given up, which others have to know.
        if peer.leads() {
            cx.dirty.note(region_id);
        }
    }

    /// Has regions give back the memory that they work with, if they have slept since they were looked at last. What wakes
    /// every second would only ask for it again.
    fn shrink_hibernated<A>(&mut self, cx: &mut Context<A>) {
        let now = cx.ticks;
        while let Some((_, region_id)) = self.shrink_checks.pop_front_if(|(due, _)| *due <= now) {
            let Some(peer) = cx.peers.get_mut(&region_id) else { continue };
            match peer.hibernation.check_shrink() {
                Some(true) => {
                    peer.shrink();
                    cx.log.rest(region_id.0);
                }
                Some(false) => self.shrink_checks.push_back((now + SHRINK_TICKS, region_id)),
                // The peer that scheduled the check was destroyed.
                None => {}
            }
        }
    }

    /// Lets these regions sleep, which are led here and have nothing to do.
    pub(super) fn hibernate_leaders<A>(&mut self, cx: &mut Context<A>, idle: Vec<RegionId>) {
        let mut told = BTreeMap::<StoreId, Vec<Asleep>>::new();
        for region_id in idle {
            let Some(peer) = cx.peers.get(&region_id) else { continue };
            let (term, index) = (peer.node.term(), peer.node.last_index());
            for to in peer.region.peers.iter().filter(|member| member.id != peer.id) {
                let asleep = Asleep { region_id, from: peer.id, to: to.id, term, index };
                told.entry(to.store_id).or_default().push(asleep);
            }
            self.hibernate(cx, region_id);
        }
        for (store, regions) in told {
            cx.send_to_store(store, MessageBody::Sleep { regions });
        }
    }

    /// Handles a leader's notice that it hibernates.
    pub(super) fn on_leader_hibernated<A>(
        &mut self,
        cx: &mut Context<A>,
        store_id: StoreId,
        asleep: Asleep,
    ) {
        let Asleep { region_id, from, to, .. } = asleep;
        let Some(peer) = cx.peers.get_mut(&region_id).filter(|peer| peer.id == to) else { return };
        if !follows(peer, asleep) {
            let leader = Member { id: from, store_id, ..Member::default() };
            cx.out.push(peer.message_to(leader, MessageBody::Wake));
            return;
        }
        // A leader hibernates only when its whole log is committed.
        peer.node.learn_commit(asleep.index);
        peer.hibernation.prepare();
        cx.dirty.note(region_id);
        self.try_hibernate(cx, region_id);
    }

    /// A follower whose leader sleeps does as well if it can, and wakes the leader if it can't.
    pub(super) fn try_hibernate<A>(&mut self, cx: &mut Context<A>, region_id: RegionId) {
        let Some(peer) = cx.peers.get(&region_id) else { return };
        if peer.is_quiescent() {
            self.hibernate(cx, region_id);
        } else if PENDING_TICKS_MAX <= peer.hibernation.idle_ticks() {
            self.wake(cx, region_id);
        }
    }

    /// Pings the stores that have to hear of this one, and wakes whose leader's store is silent.
    pub(super) fn tick<A>(&mut self, cx: &mut Context<A>, regions: &RegionMap) {
        let now = cx.ticks;
        if now.is_multiple_of(cx.config.ping_ticks.max(1)) {
            let partners: Vec<StoreId> = self.partners.keys().copied().collect();
            for store in partners {
                cx.send_to_store(store, MessageBody::Ping);
            }
        }
        let limit = cx.config.silence_ticks;
        let own = cx.config.store_id;
        let leaders = self.by_leader.keys().filter(|store| **store != own);
        let silent = leaders.filter(|store| limit <= self.silence(**store, now));
        let silent: Vec<StoreId> = silent.copied().collect();
        if !silent.is_empty() {
            let mut woken = Vec::new();
            for (region_id, peer) in &mut cx.peers {
                if peer.hibernation.leader_store().is_some_and(|leader| silent.contains(&leader)) {
                    // The silence of the leader's store is one of the leader.
                    peer.node.hear_silence(u32::try_from(limit).unwrap_or(u32::MAX));
                    woken.push(*region_id);
                }
            }
            woken.sort_unstable();
            woken.into_iter().for_each(|region_id| self.wake(cx, region_id));
        }
        self.wake_unconfirmed(cx, regions);
        self.shrink_hibernated(cx);
    }

    /// Wakes the followers that have not heard for long that their leaders lead (`resolved.rs`). Each is looked at once in a
    /// period.
    fn wake_unconfirmed<A>(&mut self, cx: &mut Context<A>, regions: &RegionMap) {
        let (period, own) = (cx.config.doze_ticks.max(1), cx.config.store_id);
        let share = cx.peers.len().div_ceil(usize::try_from(period).unwrap_or(usize::MAX));
        let after = self.scan_cursor.take();
        let (mut last, mut due) = (None, Vec::new());
        for (start, region_id) in regions.after(after.as_deref()).take(share) {
            last = Some(start.clone());
            let Some(peer) = cx.peers.get(&region_id) else { continue };
            let follows = peer.hibernation.leader_store().is_some_and(|leader| leader != own);
            if follows && peer.hibernation.confirmed_at() + period <= cx.ticks {
                due.push(region_id);
            }
        }
        self.scan_cursor = last;
        due.into_iter().for_each(|region_id| self.wake(cx, region_id));
    }
}

/// Ticks without traffic after which a region sleeps, with so many awake; 0: never.
pub(super) fn idle_timeout(config: &StoreConfig, awake: usize) -> u32 {
    let (most, awake) = (u64::from(config.sleep_ticks), (awake as u64).max(AWAKE_CHEAP));
    let timeout = most * AWAKE_CHEAP.pow(2) / awake.pow(2);
    // Whoever waits for the next heartbeat answers it as well.
    let is_worth_it = u64::from(config.core.heartbeat_ticks) < timeout;
    u32::try_from(if is_worth_it { timeout } else { most.min(1) }).unwrap_or(u32::MAX)
}

/// Whether a leader has had nothing to do for long enough, and its members have everything.
pub(super) fn is_idle(config: &StoreConfig, timeout: u32, peer: &Peer) -> bool {
    if timeout == 0
        || peer.hibernation.idle_ticks() < timeout
        || !peer.leads()
        || !peer.is_quiescent()
    {
        return false;
    }
    let last = peer.node.last_index();
    let silence = u64::from(config.core.election_ticks);
    let mut members = peer.node.peers().filter(|member| member.id != peer.id.0);
    members.all(|member| {
        member.kind == ProgressKind::Replicate
            && member.matched == last
            && member.silent_ticks < silence
    })
}

/// Whether a peer follows a leader that sleeps, and has all that this one has.
fn follows(peer: &Peer, asleep: Asleep) -> bool {
    peer.node.role().role == RoleKind::Follower
        && peer.node.role().leader == asleep.from.0
        && (peer.node.term(), peer.node.last_index()) == (asleep.term, asleep.index)
}

/// The heartbeat that a hibernation notice implies, if the follower is not in step with its leader. A busy store's leader
/// may hibernate again before it sends a real one.
pub(super) fn missed_heartbeat<A>(
    cx: &Context<A>,
    store_id: StoreId,
    asleep: Asleep,
) -> Option<StoreMessage> {
    let Asleep { region_id, from, to, term, index } = asleep;
    let peer = cx.peers.get(&region_id).filter(|peer| peer.id == to && !follows(peer, asleep))?;
    let body = RaftBody::Heartbeat { commit: index, round: 0 };
    let message = Message { from: from.0, to: to.0, term, body };
    Some(StoreMessage {
        body: MessageBody::Raft { message, range: peer.region.range.clone() },
        from: Member { id: from, store_id, ..Member::default() },
        to: Member { id: to, ..Member::default() },
        epoch: peer.region.epoch,
        region_id,
    })
}

/// The stores of the other members.
fn other_stores(peer: &Peer, own: StoreId) -> impl Iterator<Item = StoreId> {
    let stores = peer.region.peers.iter().map(|member| member.store_id);
    stores.filter(move |store| *store != own)
}

fn take_one(counts: &mut BTreeMap<StoreId, usize>, store: StoreId) {
    match counts.get_mut(&store) {
        Some(1) => drop(counts.remove(&store)),
        Some(count) => *count -= 1,
        None => {}
    }
}
