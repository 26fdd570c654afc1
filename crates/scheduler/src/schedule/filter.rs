//! Store filters and target store selection. A filter decides whether a store may gain or lose a
//! peer or leader.

use std::time::Duration;

use types::{PeerRole, StoreId, limits, marks::mutant};

use super::{fit::Fit, view::ClusterView};
use crate::{
    Fault, RegionInfo, RuleRole, ScheduleConfig, StoreState, StoreStats, stores::Liveness,
};

/// A store that has had too many pending peers for this long is stuck, and no repair waits for it.
const PENDING_TIME_MAX: Duration = Duration::from_secs(10 * 60);

/// When a store can receive a new peer, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Readiness {
    Now,
    /// The store is at a momentary limit.
    Soon,
    /// The store has corrupt replicas or is on probation. Both can last, so neither may block the
    /// repair of a region.
    LastResort,
    /// The store is disconnected or busy, for example because it restarts.
    Later,
}

/// The reason why a store is excluded from a scheduling decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterReason {
    /// The store is offline, a tombstone or unknown.
    NotUp,
    /// The store has sent no heartbeat for `max_store_down_time`.
    Down,
    /// The store has missed its recent heartbeats.
    Disconnected,
    /// The store reports that it is busy.
    Busy,
    /// The store's leaders are evicted.
    Evicted,
    /// The store is slow, backlogged or cut off.
    Sick,
    /// The store has corrupt replicas, but passes all other filters.
    Corrupt,
    /// The store's disk is nearly full.
    LowSpace,
    /// The store is not tinykv's, and has reached `max_snapshot_count`.
    Snapshots,
    /// The store has reached `max_pending_peer_count`.
    Pending,
    /// The store has reached `store_add_limit` or `store_remove_limit`.
    Limit,
}

impl FilterReason {
    /// Returns a human-readable description of the reason.
    pub fn name(self) -> &'static str {
        match self {
            FilterReason::NotUp => "not up",
            FilterReason::Down => "down",
            FilterReason::Disconnected => "disconnected",
            FilterReason::Busy => "busy",
            FilterReason::Evicted => "evicted",
            FilterReason::Sick => "sick",
            FilterReason::Corrupt => "corrupt replicas",
            FilterReason::LowSpace => "low on space",
            FilterReason::Snapshots => "too many snapshots",
            FilterReason::Pending => "too many pending peers",
            FilterReason::Limit => "limit reached",
        }
    }
}

impl ScheduleConfig {
    /// Returns whether a store has too little free space for new peers.
    pub fn is_low_on_space(&self, stats: &StoreStats) -> bool {
        let used = stats.capacity.saturating_sub(stats.available) as f64;
        stats.available < limits::LOW_SPACE_BYTES
            && stats.capacity > 0
            && used >= self.low_space_ratio * stats.capacity as f64
    }
}

impl ClusterView<'_> {
    /// Returns the reason why `store` cannot receive a new peer, if any.
    pub(crate) fn filter_peer_target(&self, store: StoreId) -> Option<FilterReason> {
        if let Some(reason) = self.filter_target(store) {
            return Some(reason);
        }

        let stats = self.health.store(store).and_then(|known| known.stats.as_ref());
        let Some(stats) = stats else { return Some(FilterReason::Disconnected) };
        let receiving = self
            .foreign_stats(store)
            .map(|stats| stats.receiving_snapshots.saturating_add(stats.applying_snapshots));
        let pending = self.regions.store_counts(store).pending;

        if self.config.is_low_on_space(stats) {
            Some(FilterReason::LowSpace)
        } else if receiving >= Some(self.config.max_snapshot_count) {
            Some(FilterReason::Snapshots)
        } else if pending >= self.config.max_pending_peer_count {
            Some(FilterReason::Pending)
        } else if self.load(store).adding >= self.config.store_add_limit {
            Some(FilterReason::Limit)
        } else if self.health.has_fault(store, Fault::Corrupt) {
            Some(FilterReason::Corrupt)
        } else if self.health.has_fault(store, Fault::Evicted) {
            // A manual eviction is no sign of sickness, and concerns only leaders.
            Some(FilterReason::Evicted)
        } else {
            None
        }
    }

    /// Returns the statistics of a store that is not tinykv's. Only its snapshot counts limit moves.
    /// A heartbeat is too old for that purpose, and our stores queue their snapshots themselves.
    pub(crate) fn foreign_stats(&self, store: StoreId) -> Option<&StoreStats> {
        let known = self.health.store(store)?;
        known.stats.as_ref().filter(|_| known.supported_level.is_none())
    }

    /// Returns the reason why a peer cannot be moved off `store`, if any. Repairs of peers on down
    /// or offline stores bypass this filter.
    pub(crate) fn filter_peer_source(&self, store: StoreId) -> Option<FilterReason> {
        let Some(known) = self.health.store(store) else { return Some(FilterReason::NotUp) };
        match self.health.liveness(store) {
            Liveness::Down => return Some(FilterReason::Down),
            Liveness::Disconnected => return Some(FilterReason::Disconnected),
            Liveness::Serving => {}
        }
        if known.stats.as_ref().is_some_and(|stats| stats.is_busy) {
            return Some(FilterReason::Busy);
        }
        (self.load(store).removing >= self.config.store_remove_limit).then_some(FilterReason::Limit)
    }

    /// Returns the reason why `store` cannot receive a leader, if any.
    pub(crate) fn filter_leader_target(&self, store: StoreId) -> Option<FilterReason> {
        let evicted = || self.health.is_unfit_to_lead(store).then_some(FilterReason::Evicted);
        self.filter_target(store).or_else(evicted)
    }

    /// Returns the reason why `store` can receive neither a peer nor a leader, if any.
    fn filter_target(&self, store: StoreId) -> Option<FilterReason> {
        let Some(known) = self.health.store(store) else { return Some(FilterReason::NotUp) };
        if known.store.state != StoreState::Up {
            return Some(FilterReason::NotUp);
        }

        let is_busy = known.stats.as_ref().is_some_and(|stats| stats.is_busy);
        let is_sick = || self.health.is_impaired(store) && !mutant!("sick_store_is_a_target");
        match self.health.liveness(store) {
            Liveness::Down => Some(FilterReason::Down),
            Liveness::Disconnected => Some(FilterReason::Disconnected),
            Liveness::Serving if is_busy => Some(FilterReason::Busy),
            Liveness::Serving if self.health.is_full(store) => Some(FilterReason::LowSpace),
            Liveness::Serving if is_sick() => Some(FilterReason::Sick),
            Liveness::Serving => None,
        }
    }

    /// Returns when `store` can receive a new peer, or `None` if that is not foreseeable.
    pub(crate) fn readiness(&self, store: StoreId) -> Option<Readiness> {
        use FilterReason::*;

        let has_fault = |fault| self.health.has_fault(store, fault);
        let pending_since = self.health.store(store)?.pending_since;
        let is_stuck =
            pending_since.is_some_and(|since| self.health.now >= since + PENDING_TIME_MAX);
        match self.filter_peer_target(store) {
            None => Some(Readiness::Now),
            Some(NotUp | Down | Sick | LowSpace) => None,
            Some(Disconnected | Busy) => Some(Readiness::Later),
            Some(_) if is_stuck || mutant!("busy_zone_is_skipped") => None,
            Some(_) if has_fault(Fault::Corrupt) || has_fault(Fault::Evicted) => {
                Some(Readiness::LastResort)
            }
            Some(_) => Some(Readiness::Soon),
        }
    }

    /// Returns whether only a momentary limit, if anything, keeps `store` from receiving a peer.
    pub(crate) fn is_target_soon(&self, store: StoreId) -> bool {
        self.readiness(store).is_some_and(|readiness| readiness <= Readiness::Soon)
    }

    /// Returns whether a repair may add a peer on `store` now.
    pub(crate) fn accepts_repair(&self, store: StoreId) -> bool {
        matches!(
            self.filter_peer_target(store),
            None | Some(FilterReason::Corrupt | FilterReason::Evicted)
        )
    }

    /// Ranks equally isolated stores for a new peer. Less is better. A move that `can_wait` avoids
    /// a store that has its share, because the balancer would move the data a second time.
    pub(crate) fn target_rank(
        &self,
        region: &RegionInfo,
        store: StoreId,
        readiness: Readiness,
        can_wait: bool,
    ) -> impl Ord + use<> {
        let has_spare_room = self.has_spare_room(store, region);
        let has_room = has_spare_room || self.has_room(store, region);
        let has_share = can_wait && self.load(store).weight >= self.share(store);
        (readiness.max(Readiness::Soon), !has_room, !has_spare_room, has_share, readiness)
    }

    /// Returns whether `store` may get a new peer, which changes the region's fit from `before` to
    /// `after`. Every move of a peer must pass this check.
    pub(crate) fn can_hold(
        &self,
        region: &RegionInfo,
        store: StoreId,
        before: &Fit<'_>,
        after: &Fit<'_>,
    ) -> bool {
        after.role(store).is_some()
            && after.keeps_rules_of(before)
            && self.can_receive(region, store)
    }

    /// Returns whether `store` could get a new peer of the region, if there were no rules.
    pub(crate) fn can_receive(&self, region: &RegionInfo, store: StoreId) -> bool {
        region.region.peer_on(store).is_none()
            && self.health.time_cut_off(region, store).is_none()
            && !self.health.is_corrupt(region.region.id, store)
    }

    /// Returns whether the region's peer can move between two stores without reducing isolation.
    pub(crate) fn can_replace(
        &self,
        region: &RegionInfo,
        fit: &Fit<'_>,
        from: StoreId,
        to: StoreId,
    ) -> bool {
        self.budget.charge(fit.policy.rules.len());
        let after = fit.moved(from, to);
        // An evicted store may hold any peer but the one that a rule wants to lead.
        let strands_leader =
            || after.role(to) == Some(RuleRole::Leader) && self.health.is_evicted(to);
        // The new peer votes if the old one did. It must not count on a swap with a spare learner.
        let is_voter = region.voter_stores().any(|store| store == from);
        (after.overlap <= fit.overlap || mutant!("moves_ignore_isolation"))
            && after.role(to).is_some_and(|role| role.votes() == is_voter)
            && self.can_hold(region, to, fit, &after)
            && !strands_leader()
    }

    /// Returns whether the rules let the voter on `store` lead. They do unless a voter with a better
    /// role is ready. A store that has just returned cannot win by its role yet. Every transfer that
    /// is not forced must pass this check.
    pub(crate) fn may_lead(&self, region: &RegionInfo, store: StoreId) -> bool {
        if !self.policy(region).prefers_leaders() || mutant!("leaders_ignore_roles") {
            return true;
        }

        let fit = self.fit(region);
        let role = fit.best_role(store);
        let is_proven = region.is_led_by(store) || !self.health.is_on_probation(store);
        self.best_ready_role(region, &fit)
            .is_none_or(|best| role == best || (role < best && is_proven))
    }

    /// Returns the best role among the voters that lead or are ready to.
    pub(crate) fn best_ready_role(&self, region: &RegionInfo, fit: &Fit<'_>) -> Option<RuleRole> {
        let is_ready = |&store: &StoreId| {
            if region.is_led_by(store) {
                return !self.health.is_unfit_to_lead(store);
            }
            fit.member(store).is_some_and(|member| member.is_healthy)
                && self.filter_leader_target(store).is_none()
                && !self.health.is_on_probation(store)
        };
        region.voter_stores().filter(is_ready).map(|store| fit.best_role(store)).min()
    }

    /// Returns the best store, other than `except`, to lead the region. Among the healthy voters with
    /// the best role, picks the store with the fewest leaders. Offline or busy stores come next, and
    /// stores that are unfit to lead are the last resort.
    pub(crate) fn best_leader(&self, region: &RegionInfo, except: StoreId) -> Option<StoreId> {
        let fit = self.policy(region).prefers_leaders().then(|| self.fit(region));
        let peers = region.region.peers.iter().filter(|peer| peer.store_id != except);
        peers
            .filter(|peer| matches!(peer.role, PeerRole::Voter | PeerRole::IncomingVoter))
            .filter(|peer| self.health.is_healthy(region, peer))
            .map(|peer| peer.store_id)
            .min_by_key(|&store| {
                let is_unfit = self.health.is_unfit_to_lead(store);
                let is_filtered = self.filter_leader_target(store).is_some();
                let role =
                    fit.as_ref().map(|fit| (!self.may_lead(region, store), fit.best_role(store)));
                (is_unfit, is_filtered, role, self.load(store).leaders)
            })
    }
}
