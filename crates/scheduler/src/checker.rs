//! Checkers, which detect problems with a single region and plan the most urgent repair, or
//! which find a small region to merge.

mod leader;
pub(crate) mod merge;
mod replica;
mod space;

use crate::{
    cluster::{ClusterView, RegionInfo},
    operator::{Cause, Change, Plan, Priority},
};

/// The maximum number of keys at which one operator splits a region.
const SPLIT_KEYS_MAX: usize = 64;

/// Returns a repair that can start now. Returns `None` for a region that cannot be scheduled, for
/// example because it has no quorum.
#[cfg(feature = "testing")]
pub(crate) fn check(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Plan> {
    let plan = view.is_schedulable(region).then(|| plan_repair(view, region))??;
    can_start(view, region, &plan).then_some(plan)
}

/// Returns whether the store that a repair adds a peer to, if any, can receive that peer now.
pub(crate) fn can_start(view: &ClusterView<'_>, region: &RegionInfo, plan: &Plan) -> bool {
    plan.new_stores(region, view.regions).into_iter().all(|store| view.accepts_repair(store))
}

/// Plans the next repair of a schedulable region. The repair may have to wait for its target store.
pub(crate) fn plan_repair(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Plan> {
    // Move the leader off a full store first, because restoring write availability is more urgent
    // than repairing replicas.
    let repair = leader::check(view, region).or_else(|| replica::check(view, region));
    let (desc, change) = repair.or_else(|| split_at_rules(view, region))?;
    let cause = Cause::Replica;
    let priority = Priority::High;
    Some(Plan { region: region.region.id, desc, cause, priority, change })
}

/// Splits a region whose parts need different numbers of replicas.
fn split_at_rules(view: &ClusterView<'_>, region: &RegionInfo) -> Option<(&'static str, Change)> {
    let boundaries = view.overrides.boundaries(&region.region.range);
    let keys: Vec<_> = boundaries.take(SPLIT_KEYS_MAX).cloned().collect();
    (!keys.is_empty()).then_some(("rule-split-region", Change::Split { keys }))
}
