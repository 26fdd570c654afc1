//! Divides a store's write rate among the stores whose leaders write to it, and finds the rate at
//! which this store's leaders may write. See docs/internals/decisions/0024-write-rate.md.
//!
//! A store announces one *share*, which is the most that any store should send it. The share is the
//! store's limit times the fraction of the writes that come from the heaviest sender. Heavy senders
//! thus get equal shares, and together use what the light ones leave.
//!
//! Leaders do not wait for a store whose disk is several times slower than the others. That store
//! sheds its leaders, falls behind, and is then suspended (`full_followers.rs`).

use std::collections::BTreeMap;

use engine::WriteRate;
use types::StoreId;

use crate::{
    message::StoreStatus,
    peer::Peer,
    store::{Context, DiskSpace},
};

/// A disk is slow if the median disk is this many times as fast. Saturation alone costs about half.
const SLOW_FACTOR: u64 = 5;

/// The counts of written bytes lose this fraction (1/n) per tick.
const DECAY_DIVISOR: u64 = 16;

/// A store announces a new rate once it has changed by this fraction (1/n).
const CHANGE_DIVISOR: u64 = 16;

/// The write rates of a store. All rates are in bytes per second.
#[derive(Debug, Default)]
pub(crate) struct WriteRates {
    /// The last value of [`Input::WriteRate`](crate::store::Input::WriteRate).
    pub(crate) engine: WriteRate,
    /// The last value of [`Input::GcDebt`](crate::store::Input::GcDebt).
    pub(crate) gc_debt_percent: u64,
    /// The recently committed bytes, by the store of their leader.
    received: BTreeMap<StoreId, u64>,
    /// The recently committed bytes of this store's leaders, by each store that has a replica.
    sent: BTreeMap<StoreId, u64>,
    /// Whether any store is limited. The bytes are only counted then.
    is_counting: bool,
    share: Option<u64>,
    limit: Option<u64>,
    is_slow: bool,
}

impl WriteRates {
    /// Counts the entries that `peer` hands to the applier.
    #[inline]
    pub(crate) fn count(&mut self, peer: &Peer, bytes: usize) {
        if !self.is_counting {
            return;
        }
        if let Some(leader) = peer.find(peer.node.role().leader) {
            *self.received.entry(leader.store_id).or_default() += bytes as u64;
        }
        if peer.is_leader() {
            for member in &peer.region.peers {
                *self.sent.entry(member.store_id).or_default() += bytes as u64;
            }
        }
    }

    /// Returns the rate at which this store's leaders may accept writes, if anything limits it.
    pub(crate) fn limit(&self) -> Option<u64> {
        // Only a leader runs GC, so the other stores need not slow down for its backlog.
        let is_gc_behind = self.gc_debt_percent > 100 && self.engine.is_busy;
        let capacity = self.engine.capacity.filter(|_| is_gc_behind);
        let for_gc = capacity.map(|capacity| scale(capacity, 100, self.gc_debt_percent));
        self.limit.into_iter().chain(for_gc).min()
    }

    /// Returns whether this store limits its writers although its disk is much slower than others.
    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow
    }

    /// Returns whether this store limits its writers, with a disk that is as fast as the others.
    pub(crate) fn is_saturated(&self) -> bool {
        self.engine.limit.is_some() && self.engine.disk_speed.is_some() && !self.is_slow
    }

    /// Returns the share and the disk speed for the next status. They keep their values in `old`
    /// through small changes, because each change is sent to all stores.
    pub(crate) fn announcement(&self, old: &StoreStatus) -> (Option<u64>, Option<u64>) {
        let settle = |old: Option<u64>, new: Option<u64>| match old.zip(new) {
            Some((old, new)) if old.abs_diff(new) <= old / CHANGE_DIVISOR => Some(old),
            _ => new,
        };
        (settle(old.write_share, self.share), settle(old.disk_speed, self.engine.disk_speed))
    }

    pub(crate) fn tick<A>(&mut self, cx: &Context<A>) {
        let others = || cx.links.reachable_statuses(&cx.config, cx.ticks);
        self.is_counting =
            self.engine.limit.is_some() || others().any(|(_, status)| status.write_share.is_some());
        if !self.is_counting {
            let WriteRates { engine, gc_debt_percent, .. } = *self;
            *self = WriteRates { engine, gc_debt_percent, ..WriteRates::default() };
            return;
        }

        // A store without recent flushes reports no speed, so an idle store is no yardstick.
        let speeds = others().filter_map(|(_, status)| status.disk_speed);
        let median = median(speeds.chain(self.engine.disk_speed).collect());
        let is_slow = |speed: Option<u64>| speed.is_some_and(|speed| speed < median / SLOW_FACTOR);
        self.is_slow = self.engine.limit.is_some() && is_slow(self.engine.disk_speed);

        let heaviest = self.received.values().copied().max().unwrap_or(1);
        let total = self.received.values().sum();
        self.share = self.engine.limit.map(|limit| scale(limit, heaviest, total));

        // A follower's share limits only the part of the writes that reaches this follower.
        let all_sent = self.sent.get(&cx.config.store_id).copied().unwrap_or(0);
        let followers = others().filter_map(|(store, status)| {
            let keeps_up =
                status.capacity() == DiskSpace::Sufficient && !is_slow(status.disk_speed);
            let share = status.write_share.filter(|_| keeps_up)?;
            Some(scale(share, all_sent, *self.sent.get(&store)?))
        });
        self.limit = followers.chain(self.share).min();

        for counts in [&mut self.received, &mut self.sent] {
            counts.retain(|_, bytes| {
                *bytes -= bytes.div_ceil(DECAY_DIVISOR);
                *bytes > 0
            });
        }
    }
}

/// Returns the median, or 0 for no values. Of two middle values, it returns the lower one, so that
/// a majority is never ignored.
fn median(mut values: Vec<u64>) -> u64 {
    values.sort_unstable();
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

/// Returns `rate * numerator / denominator`, and at least 1.
fn scale(rate: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(rate) * u128::from(numerator) / u128::from(denominator.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX).max(1)
}
