//! Renews the leases of hibernated leaders with the pings between stores.
//!
//! A hibernated follower has *pledged* to treat each ping of its leader's store as a heartbeat.
//! docs/internals/decisions/0020-pings-renew-leases.md has the protocol and its safety argument.

use std::{collections::BTreeMap, mem};

use rustc_hash::FxHashMap;
use types::{
    Peer as Member, PeerRole, RegionId, StoreId,
    marks::{mutant, sometimes},
};

use crate::{
    config::StoreConfig,
    message::Renewal,
    peer::{
        Peer,
        view::{Lease, Supporters},
    },
    store::{Context, Output, worklist::Worklist},
};

/// The number of ticks without a ping after which a store's pledges are forgotten.
const FORGET_TICKS: u64 = 600;

/// The pledges that this store has given and received.
#[derive(Debug)]
pub(crate) struct Leases {
    /// A random number that offsets the ticks and sequence numbers of this process.
    offset: u64,
    partners: BTreeMap<StoreId, Partner>,
    /// The first tick after which no tick was missed.
    continuous_since: u64,
    /// The leaders whose lease may differ from the published one.
    changed: Worklist,
    /// The returned ticks that readers do not know yet.
    unpublished: Vec<(StoreId, u64)>,
}

/// The state of the pings to and from another store.
#[derive(Debug, Default)]
struct Partner {
    sent_pings: u64,
    unsent_pledges: FxHashMap<RegionId, Option<u64>>,
    /// The sequence number and the tick in the partner's last ping.
    last_ping: Option<(u64, u64)>,
    /// The local tick at which that ping arrived.
    pinged_at: u64,
    /// The term that each of the partner's followers has pledged.
    pledges: FxHashMap<RegionId, u64>,
    /// The latest local tick that the partner has returned.
    returned_tick: Option<u64>,
}

impl Leases {
    pub(crate) fn new(random: u64) -> Leases {
        Leases {
            offset: if mutant!("restart_reuses_ping_numbers") { 0 } else { random },
            partners: BTreeMap::new(),
            continuous_since: 0,
            changed: Worklist::default(),
            unpublished: Vec::new(),
        }
    }

    /// Records that a follower of a leader on `store` has hibernated in `term`.
    pub(super) fn pledge(&mut self, store: StoreId, region_id: RegionId, term: u64) {
        self.partners.entry(store).or_default().unsent_pledges.insert(region_id, Some(term));
    }

    /// Records that a follower of a leader on `store` has woken.
    pub(super) fn withdraw(&mut self, store: StoreId, region_id: RegionId) {
        if !mutant!("woken_follower_keeps_pledge") {
            self.partners.entry(store).or_default().unsent_pledges.insert(region_id, None);
        }
    }

    /// Returns the stores that need a ping to learn of changed pledges.
    pub(super) fn outdated_stores(&self) -> impl Iterator<Item = StoreId> {
        self.partners.iter().filter(|(_, it)| !it.unsent_pledges.is_empty()).map(|(id, _)| *id)
    }

    /// Returns the contents of the next ping to `store`.
    pub(super) fn next_ping(&mut self, store: StoreId, now: u64) -> Renewal {
        let partner = self.partners.entry(store).or_default();
        partner.sent_pings += 1;
        Renewal {
            sequence: self.offset.wrapping_add(partner.sent_pings),
            tick: self.offset.wrapping_add(now),
            returned_tick: partner.last_ping.map(|(_, tick)| tick),
            pledges: mem::take(&mut partner.unsent_pledges).into_iter().collect(),
        }
    }

    pub(crate) fn on_ping(&mut self, now: u64, from: StoreId, ping: Renewal) {
        let partner = self.partners.entry(from).or_default();
        partner.pinged_at = now;

        // A missing ping may have withdrawn any pledge.
        let previous = partner.last_ping.replace((ping.sequence, ping.tick));
        let has_gap = previous.is_none_or(|(last, _)| last.wrapping_add(1) != ping.sequence);
        if has_gap && !mutant!("lost_ping_keeps_pledges") {
            partner.forget_pledges(&mut self.changed);
        }

        let returned = ping.returned_tick.map(|tick| tick.wrapping_sub(self.offset));
        let mut returned = returned.filter(|tick| *tick <= now);
        if mutant!("lease_starts_when_ping_returns") {
            returned = Some(now);
        }

        let is_current = returned >= partner.returned_tick || mutant!("late_ping_adds_pledges");
        for (region_id, term) in ping.pledges {
            let term = term.filter(|_| is_current);
            let previous = match term {
                Some(term) => partner.pledges.insert(region_id, term),
                None => partner.pledges.remove(&region_id),
            };
            if term != previous {
                self.changed.push(region_id);
            }
        }

        if returned > partner.returned_tick {
            partner.returned_tick = returned;
            self.unpublished.extend(returned.map(|tick| (from, tick)));
        }
    }

    /// Frees the pledges of stores that have stopped pinging.
    pub(crate) fn tick(&mut self, now: u64) {
        for partner in self.partners.values_mut() {
            if now == partner.pinged_at + FORGET_TICKS {
                partner.forget_pledges(&mut self.changed);
            }
        }
    }

    pub(crate) fn on_ticks_missed(&mut self, now: u64) {
        if !mutant!("paused_leader_resumes_lease") {
            self.continuous_since = now + 1;
        }
    }

    pub(crate) fn on_leader_hibernated(&mut self, region_id: RegionId) {
        self.changed.push(region_id);
    }

    /// Publishes the changed leases, after all Readies have been handled. The returned ticks come
    /// last, because they must not extend a withdrawn pledge.
    pub(crate) fn publish<A>(&mut self, cx: &mut Context<A>) {
        for region_id in self.changed.take() {
            if let Some(peer) = cx.peers.get_mut(&region_id) {
                let lease = self.lease(&cx.config, cx.ticks, peer);
                peer.publish(cx.ticks, lease, &mut cx.out);
            }
        }
        if !self.unpublished.is_empty() {
            cx.out.push(Output::PledgesRenewed { ticks: mem::take(&mut self.unpublished) });
        }
    }

    /// Returns the lease of a hibernated leader, or no lease for any other peer.
    #[inline]
    pub(crate) fn lease(&self, config: &StoreConfig, now: u64, peer: &Peer) -> Lease {
        let may_hold_lease = || {
            peer.node.may_hold_lease() || (mutant!("pledges_outlast_transfer") && peer.is_leader())
        };
        if !peer.hibernation.is_hibernated() || !may_hold_lease() {
            return Lease::None;
        }

        // The pledges of a failed store must not replace the rest of the leader's own lease.
        let is_up = |partner: &Partner| now < partner.pinged_at + config.store_timeout_ticks;
        let is_supporter = |member: &Member| self.pledging_store(peer, member).is_some_and(is_up);
        match Supporters::new(&peer.region, needed_pledges(peer), is_supporter) {
            Some(supporters) => Lease::Pledged(supporters),
            None => peer.hibernation.lease_start().map_or(Lease::None, Lease::Since),
        }
    }

    /// Hands the lease or the promise of a waking peer back to its Raft node. `now` is the last
    /// tick that the awake peers have received.
    pub(crate) fn resume(&self, now: u64, peer: &mut Peer) {
        let Some(leader_store) = peer.hibernation.leader_store() else { return };
        let mut start = peer.hibernation.lease_start();

        if peer.is_leader() {
            // Find the latest tick that enough voters have reached.
            let ticks = || {
                peer.region
                    .peers
                    .iter()
                    .filter_map(|it| self.pledging_store(peer, it)?.returned_tick)
            };
            let has_quorum =
                |tick: &u64| ticks().filter(|it| it >= tick).count() >= needed_pledges(peer);
            start = start.max(ticks().filter(has_quorum).max());
            start = start.filter(|tick| *tick >= self.continuous_since);
            if mutant!("lease_does_not_age_in_hibernation") {
                start = Some(now);
            }
        } else if !mutant!("woken_follower_forgets_pings") {
            start = start.max(self.partners.get(&leader_store).map(|partner| partner.pinged_at));
        }

        if let Some(start) = start {
            peer.node.resume(now - start);
        }
    }

    /// Returns the store of `member`, if the member is a voter and has pledged the leader's term.
    fn pledging_store(&self, leader: &Peer, member: &Member) -> Option<&Partner> {
        let partner = self.partners.get(&member.store_id)?;
        let term = *partner.pledges.get(&leader.region_id())?;
        let is_voter = member.role == PeerRole::Voter || mutant!("learner_pledge_counts");
        (is_voter && term == leader.node.term()).then_some(partner)
    }
}

impl Partner {
    fn forget_pledges(&mut self, changed: &mut Worklist) {
        for region_id in mem::take(&mut self.pledges).into_keys() {
            sometimes!("store: pledge is forgotten after a lost ping");
            changed.push(region_id);
        }
    }
}

/// Returns the number of other voters with which a hibernated leader forms a quorum.
fn needed_pledges(leader: &Peer) -> usize {
    let conf = leader.node.conf();
    assert!(!conf.is_joint(), "a joint configuration must not hibernate");
    conf.voters.len() / 2
}
