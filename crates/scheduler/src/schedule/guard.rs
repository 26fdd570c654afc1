//! Keeps requested and running operators from breaking the placement rules.

use types::{KeyRange, Peer, PeerRole, RegionId, StoreId};

use super::{Coordinator, operator::Operator, view::ClusterView};
use crate::{Change, RegionInfo};

impl Coordinator<'_> {
    /// Cancels the operators that a change of rules or labels has outdated.
    pub(crate) fn cancel_forbidden_operators(&mut self) {
        let regions = &self.cluster.regions;
        let is_forbidden = |operator: &&Operator| {
            let Some(region) = regions.get(operator.region) else { return false };
            let view = self.view();
            let is_mixed = view.policies.is_mixed(&region.region.range);
            operator
                .stores_to_fill()
                .any(|store| is_mixed || view.policy(region).rules_of(store) == Some(0))
                || operator
                    .partner()
                    .is_some_and(|other| check_merge(&view, region, other).is_err())
        };

        let forbidden = self.state.operators().running().filter(is_forbidden);
        for region in forbidden.map(|operator| operator.region).collect::<Vec<_>>() {
            self.state.cancel_operator(region, "the placement rules or store labels changed");
        }
    }
}

/// Checks a change that an administrator has requested. Removing a peer is always allowed, because
/// that is how a replica is rebuilt.
pub(super) fn check_change(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    change: &Change,
) -> Result<(), String> {
    let voter = |store: &StoreId| (*store, PeerRole::Voter);
    let learner = |store: &StoreId| (*store, PeerRole::Learner);
    let mut after = region.clone();

    let placed = match change {
        Change::Add { store } | Change::Promote { store } => vec![voter(store)],
        Change::AddLearner { store } => vec![learner(store)],
        Change::Demote { store, successor } => {
            successor.iter().map(voter).chain([learner(store)]).collect()
        }
        Change::Replace { from, to } => {
            after.region.peers.retain(|peer| peer.store_id != *from);
            region.region.peer_on(*from).map(|peer| (*to, peer.role)).into_iter().collect()
        }
        Change::Relocate { stores, learners, .. } => {
            after.region.peers.clear();
            stores.iter().map(voter).chain(learners.iter().map(learner)).collect()
        }
        Change::TransferLeader { to } => return check_leader(view, region, *to),
        Change::Merge { target } => return check_merge(view, region, *target),
        Change::Remove { .. } | Change::Split { .. } | Change::LeaveJoint => return Ok(()),
    };
    if view.policies.is_mixed(&region.region.range) {
        return Err("its keys have different placement rules, and it is not split yet".into());
    }

    let policy = view.policy(region);
    for (store, role) in placed {
        let is_voter = role != PeerRole::Learner;
        let rules = policy.rules_with(|role| role.votes() == is_voter);
        if policy.rules_of(store).is_some_and(|matching| matching & rules == 0) {
            let role = if is_voter { "voter" } else { "learner" };
            return Err(format!("no placement rule allows a {role} on store {store}"));
        }
        after.region.peers.retain(|peer| peer.store_id != store);
        after.region.peers.push(Peer { store_id: store, role, ..Peer::default() });
    }

    let before = view.fit(region);
    let fit = view.fit(&after);
    if fit.overlap.violations > before.overlap.violations {
        return Err("the replicas would violate the isolation level".into());
    }
    if !policy.is_plain && fit.quality() < before.quality() {
        return Err("a placement rule would lose one of its replicas".into());
    }
    match change {
        Change::Relocate { leader: Some(to), .. } => check_leader(view, &after, *to),
        _ => Ok(()),
    }
}

/// Unlike the scheduler, an administrator may choose a preferred store that is on probation.
fn check_leader(view: &ClusterView<'_>, region: &RegionInfo, to: StoreId) -> Result<(), String> {
    let fit = view.fit(region);
    if fit.policy.prefers_leaders()
        && view.best_ready_role(region, &fit).is_some_and(|best| best < fit.best_role(to))
    {
        return Err(format!("a placement rule prefers another leader to store {to}"));
    }
    Ok(())
}

fn check_merge(view: &ClusterView<'_>, region: &RegionInfo, other: RegionId) -> Result<(), String> {
    let Some(target) = view.regions.get(other) else { return Ok(()) };
    let Some((left, right)) = region.in_key_order_with(target) else { return Ok(()) };

    let merged = KeyRange::new(left.region.range.start.clone(), right.region.range.end.clone());
    if view.policies.is_mixed(&merged) {
        return Err(format!("region {other} has different placement rules"));
    }

    let policy = view.policy(region);
    let stores = target.region.peers.iter().map(|peer| peer.store_id);
    let mut new = stores.filter(|&store| region.region.peer_on(store).is_none());
    match new.find(|&store| policy.rules_of(store) == Some(0)) {
        Some(store) => Err(format!("no placement rule allows a replica on store {store}")),
        None => Ok(()),
    }
}
