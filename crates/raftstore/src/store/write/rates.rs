//! Divides a store's write rate among the stores whose leaders write to it, and finds the rate at
//! which this store's leaders may write. See docs/internals/decisions/0024-write-rate.md.
//!
//! A store announces one *share*, which is the most that any store should send it. The share is the
//! store's limit times the fraction of the writes that come from the heaviest sender. Heavy senders
//! thus get equal shares, and together use what the light ones leave.
//!
//! A store also announces a *floor*, which is the share that the slowest acceptable disk would get.
//! Leaders do not go below the floor unless their quorum needs that follower. A slower follower
//! keeps the excess in its log, and is suspended once that is full (`full_followers.rs`).

use std::collections::BTreeMap;

use engine::WriteRate;
use types::{RegionId, StoreId, health::SLOW_THROUGHPUT_PERCENT, marks::mutant};

use crate::{
    message::StoreStatus,
    peer::Peer,
    store::{Context, DiskSpace},
};

/// The counts of written bytes lose this fraction (1/n) per tick.
const DECAY_DIVISOR: u64 = 16;

/// A store announces a new rate once it has changed by this fraction (1/n).
const CHANGE_DIVISOR: u64 = 16;

/// The bytes per second at which a store should admit writes, so that their replicas keep up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WriteLimits {
    /// The limit for all writes together.
    pub all: Option<u64>,
    /// A tighter limit, for only the regions that have a replica on this other store.
    pub follower: Option<(StoreId, u64)>,
}

/// What the rates depend on, besides the engine.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StoreState {
    /// The limit that the slowest acceptable disk would ask of all its leaders together.
    pub(crate) floor: Option<u64>,
    /// Whether the applier has a backlog.
    pub(crate) is_behind: bool,
    /// Whether the verdict on the disk needs the counts.
    pub(crate) is_compared: bool,
}

/// The recently appended bytes that concern one other store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    /// The bytes of the regions that have a replica on that store.
    shared: u64,
    /// The part of `shared` that the other store has led.
    received: u64,
    /// The part of `shared` that this store has led.
    sent: u64,
    /// The part of `sent` for which no better follower completes a quorum.
    needed: u64,
}

/// The write rates of a store. All rates are in bytes per second.
#[derive(Debug, Default)]
pub(crate) struct WriteRates {
    /// The last value of [`Input::WriteRate`](crate::store::Input::WriteRate).
    pub(crate) engine: WriteRate,
    /// The last value of [`Input::GcDebt`](crate::store::Input::GcDebt).
    pub(crate) gc_debt_percent: u64,
    /// The counts of each store, including this one.
    counts: BTreeMap<StoreId, Counts>,
    /// Whether any store is limited or slow. The bytes are only counted then.
    is_counting: bool,
    /// Whether any bytes were counted since the last tick.
    has_appended: bool,
    share: Option<u64>,
    floor: Option<u64>,
    /// See [`StoreStatus::write_load`].
    load: Option<u64>,
    limits: WriteLimits,
    /// The rate that `limits` allow in total, at the recent mix of regions.
    total_limit: Option<u64>,
}

impl WriteRates {
    /// Counts the entries that a peer has appended to its log.
    #[inline]
    pub(crate) fn count<A>(&mut self, cx: &Context<A>, region_id: RegionId, bytes: u64) {
        if !self.is_counting || bytes == 0 {
            return;
        }
        let Some(peer) = cx.peers.get(&region_id) else { return };

        self.has_appended = true;
        let leader = peer.node.role().leader;
        for member in &peer.region.peers {
            let counts = self.counts.entry(member.store_id).or_default();
            counts.shared += bytes;
            if member.id.0 == leader {
                counts.received += bytes;
            }
            if peer.is_leader() {
                counts.sent += bytes;
                if is_needed_below_floor(cx, peer, member.store_id) {
                    counts.needed += bytes;
                }
            }
        }
    }

    /// Returns the bytes that this store and `store` have both appended recently.
    pub(crate) fn shared_bytes(&self, store: StoreId) -> u64 {
        self.counts.get(&store).map_or(0, |counts| counts.shared)
    }

    /// See [`StoreStatus::write_load`].
    pub(crate) fn load(&self) -> Option<u64> {
        self.load
    }

    pub(crate) fn limits(&self) -> WriteLimits {
        self.limits
    }

    /// Returns the rate at which this store's leaders may accept writes, if anything limits it.
    pub(crate) fn limit(&self) -> Option<u64> {
        self.total_limit
    }

    /// Fills in the rates of the next status. They keep their values in `old` through small changes,
    /// because each change is sent to all stores.
    pub(crate) fn announce(&self, old: &StoreStatus, new: &mut StoreStatus) {
        let settle = |old: Option<u64>, new: Option<u64>| match old.zip(new) {
            Some((old, new)) if old.abs_diff(new) <= old / CHANGE_DIVISOR => Some(old),
            _ => new,
        };
        new.write_share = settle(old.write_share, self.share);
        new.write_floor = settle(old.write_floor, self.floor);
        new.write_load = settle(old.write_load, self.load);
        new.disk_speed = settle(old.disk_speed, self.engine.disk_speed);
    }

    /// Updates the rates.
    pub(crate) fn tick<A>(&mut self, cx: &Context<A>, state: StoreState) {
        let StoreState { floor, is_behind, is_compared } = state;

        // An applier that works off a backlog fills the write buffer whatever the leaders send, so
        // the engine's limit falls to nothing. A quorum that needs this store must not stop for that.
        let speed = self.engine.disk_speed.filter(|_| is_behind).unwrap_or(0);
        let while_behind = self.engine.capacity_at(scale(speed, SLOW_THROUGHPUT_PERCENT, 100));
        let limit = self.engine.limit.map(|limit| limit.max(while_behind));

        let received = self.counts.values().map(|counts| counts.received);
        let heaviest = received.clone().max().unwrap_or(0).max(1);
        let total = received.sum();
        self.share = limit.map(|limit| scale(limit, heaviest, total));
        self.floor = self.share.and(floor).map(|floor| scale(floor, heaviest, total));
        self.load = self.is_counting.then_some(total);

        // This store's own leaders wait for its applier, so they keep to the engine's limit.
        self.update_limits(cx, self.engine.limit.map(|limit| scale(limit, heaviest, total)));

        let mut others = cx.links.reachable_statuses(&cx.config, cx.ticks);
        self.is_counting =
            is_compared || self.share.is_some() || others.any(|(_, it)| it.write_share.is_some());

        // A suspended store appends nothing, but must remember its peers to have a floor on its return.
        let has_appended = std::mem::take(&mut self.has_appended);
        self.counts.retain(|_, counts| {
            let Counts { shared, received, sent, needed } = counts;
            for bytes in [received, sent, needed].into_iter().chain(has_appended.then_some(shared))
            {
                *bytes -= bytes.div_ceil(DECAY_DIVISOR);
            }
            *counts != Counts::default()
        });
    }

    fn update_limits<A>(&mut self, cx: &Context<A>, own_share: Option<u64>) {
        // Only a leader runs GC, so the other stores need not slow down for its backlog.
        let is_gc_behind = self.gc_debt_percent > 100 && self.engine.is_busy;
        let capacity = self.engine.capacity.filter(|_| is_gc_behind);
        let for_gc = capacity.map(|capacity| scale(capacity, 100, self.gc_debt_percent));
        let own = own_share.into_iter().chain(for_gc).min();

        // A follower limits only the part of the writes that reaches it.
        let all_sent = self.counts.get(&cx.config.store_id).map_or(0, |counts| counts.sent);
        let mut followers = Vec::new();
        for (store, status) in cx.links.reachable_statuses(&cx.config, cx.ticks) {
            if let Some(counts) = self.counts.get(&store)
                && let Some(limit) = follower_limit(status, counts)
            {
                followers.push((scale(limit, all_sent, counts.sent), store, limit));
            }
        }
        followers.sort_unstable();
        let mut totals = followers.iter().map(|(total, ..)| *total);
        self.total_limit = totals.next().into_iter().chain(own).min();

        // The tightest follower gets a queue of its own, unless every write would wait in it.
        let tightest = followers.first().filter(|(total, store, _)| {
            self.total_limit == Some(*total)
                && self.counts[store].sent < all_sent
                && !mutant!("slow_follower_delays_all_regions")
        });
        self.limits = match tightest {
            Some(&(_, store, limit)) => {
                WriteLimits { all: totals.chain(own).min(), follower: Some((store, limit)) }
            }
            None => WriteLimits { all: self.total_limit, follower: None },
        };
    }
}

/// Returns the rate at which this store's leaders may write to a follower's store.
fn follower_limit(status: &StoreStatus, counts: &Counts) -> Option<u64> {
    let is_receiving = status.capacity() == DiskSpace::Sufficient && counts.sent > 0;
    let share = status.write_share.filter(|_| is_receiving)?;
    if mutant!("follower_is_not_paced") {
        return None;
    }

    let floor = status.write_floor.filter(|_| !mutant!("pacing_has_no_floor")).unwrap_or(0);
    let for_quorum = (counts.needed > 0).then(|| scale(share, counts.sent, counts.needed));
    Some(share.max(floor.min(for_quorum.unwrap_or(u64::MAX))))
}

/// Returns whether `store` asks for less than its floor, and the quorum of `leader` needs it or a
/// follower that asks for even less. Such a follower must keep up, or its full log would stop the
/// region.
fn is_needed_below_floor<A>(cx: &Context<A>, leader: &Peer, store: StoreId) -> bool {
    let Some(status) = cx.links.status(store) else { return false };
    let Some(share) = status.write_share.filter(|&share| Some(share) < status.write_floor) else {
        return false;
    };

    let is_better = |id| {
        let Some(member) = leader.find(id) else { return false };
        let other = member.store_id;
        let other_share = cx.links.status(other).and_then(|status| status.write_share);
        leader.is_responsive(&cx.config, id)
            && cx.links.capacity(other) == DiskSpace::Sufficient
            && (other_share.unwrap_or(u64::MAX), other) > (share, store)
    };
    !leader.node.is_quorum(is_better) && !mutant!("quorum_member_falls_behind")
}

/// Returns `rate * numerator / denominator`, and at least 1.
fn scale(rate: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(rate) * u128::from(numerator) / u128::from(denominator.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX).max(1)
}
