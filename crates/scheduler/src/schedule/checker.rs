//! Checkers, which detect problems with a single region and plan the most urgent repair, or
//! which find a small region to merge.

mod drain;
mod isolation;
pub(crate) mod leader;
pub(crate) mod merge;
mod rearrange;
mod replica;

use super::{
    fit::Fit,
    operator::{Cause, Change, Plan, Priority},
    view::ClusterView,
};
use crate::RegionInfo;

/// The maximum number of keys at which one operator splits a region.
const SPLIT_KEYS_MAX: usize = 64;

/// An operator's short name, and its change.
type Repair = (&'static str, Change);

/// Plans the next repair of a schedulable region. The repair may have to wait for its stores.
pub(crate) fn plan_repair(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    fit: &Fit<'_>,
) -> Option<Plan> {
    let (desc, change) = if region.is_joint() {
        ("leave-joint-state", Change::LeaveJoint)
    } else if let Some(repair) = leader::leave_full_store(view, region) {
        // Restoring write availability is more urgent than repairing replicas.
        repair
    } else if view.policies.is_mixed(&region.region.range) {
        split_at_rules(view, region)?
    } else {
        replica::check(view, region, fit)
            .or_else(|| rearrange::check(view, region, fit))
            .or_else(|| split_at_rules(view, region))?
    };

    let cause = Cause::Replica;
    let priority = Priority::High;
    Some(Plan { region: region.region.id, desc, cause, priority, change })
}

/// Returns whether the stores of a repair are ready for it. A peer that is lost or on an offline
/// store does not wait for its own store.
pub(crate) fn can_start(
    view: &ClusterView<'_>,
    region: &RegionInfo,
    fit: &Fit<'_>,
    plan: &Plan,
) -> bool {
    if let Change::Replace { from, .. } | Change::Remove { store: from } = plan.change
        && fit.member(from).is_some_and(|member| member.is_voter == Some(true))
        && view.filter_peer_source(from).is_some()
    {
        return false;
    }
    plan.new_stores(region, view.regions).into_iter().all(|store| view.accepts_repair(store))
}

/// Splits a region whose parts have different policies.
fn split_at_rules(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Repair> {
    let boundaries = view.policies.overrides.boundaries(&region.region.range);
    let keys: Vec<_> = boundaries.take(SPLIT_KEYS_MAX).cloned().collect();
    (!keys.is_empty()).then_some(("rule-split-region", Change::Split { keys }))
}
