//! Moves leaders off full stores, and to the stores that placement rules prefer.

use super::Repair;
use crate::{
    RegionInfo,
    schedule::{
        fit::Fit,
        operator::{Cause, Change, Plan, Priority},
        view::ClusterView,
    },
};

/// A full store rejects writes to the regions that it leads. A leader on a store with free space keeps
/// the region writable, as long as a quorum has free space.
pub(super) fn leave_full_store(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Repair> {
    let leader = region.leader?.store_id;
    if !view.health.is_full(leader) {
        return None;
    }
    let to = view.best_leader(region, leader)?;
    let change = Change::TransferLeader { to };
    view.filter_leader_target(to).is_none().then_some(("leave-full-store", change))
}

/// Plans a transfer to a voter with a better role. Raft may elect any voter, so stores need no
/// knowledge of the rules.
pub(crate) fn plan_return(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    fit: &Fit<'_>,
) -> Option<Plan> {
    let leader = region.leader?.store_id;
    if has_best_role(region, fit)
        || region.is_joint()
        || view.policies.is_mixed(&region.region.range)
        || view.may_lead(region, leader)
    {
        return None;
    }

    let change = Change::TransferLeader { to: view.best_leader(region, leader)? };
    let cause = Cause::Evict;
    let priority = Priority::Normal;
    Some(Plan { region: region.region.id, desc: "fix-leader-role", cause, priority, change })
}

/// Returns whether the leader has the role that the policy prefers.
pub(crate) fn has_best_role(region: &RegionInfo, fit: &Fit<'_>) -> bool {
    let best = fit.policy.rules[0].selector.role;
    !fit.policy.prefers_leaders()
        || region.leader.is_some_and(|it| fit.best_role(it.store_id) == best)
}
