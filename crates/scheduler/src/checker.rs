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

/// Returns a repair plan if the region needs repair. Returns `None` for a region that cannot be
/// scheduled, for example because it has no quorum.
pub(crate) fn check(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Plan> {
    if view.is_schedulable(region) { check_schedulable(view, region) } else { None }
}

/// Like [`check`], for a region that is already known to be schedulable.
pub(crate) fn check_schedulable(view: &ClusterView<'_>, region: &RegionInfo) -> Option<Plan> {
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
