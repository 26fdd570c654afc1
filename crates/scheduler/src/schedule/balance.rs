//! Balancers, which even out region sizes, leader counts and traffic across stores.
//!
//! A move is made only if it narrows the load gap between two stores. The gap must also be too
//! large to be explained by rounding or delayed heartbeats. A balanced cluster therefore does not
//! oscillate.

mod hot;
mod leader;
mod region;

use runtime::Rng;
use types::{RegionId, StoreId};

use super::{
    operator::{Cause, Change, Plan, Priority},
    view::ClusterView,
};
use crate::{RegionInfo, cluster::StoreRole};
pub(crate) use hot::balance as balance_hot;
pub(crate) use leader::balance as balance_leader;
pub(crate) use region::balance as balance_region;

/// The number of regions to sample per store. Several are sampled because some regions may not be
/// movable.
const SAMPLE_SIZE: usize = 5;

fn plan(region: &RegionInfo, desc: &'static str, change: Change) -> Plan {
    let cause = Cause::Balance;
    let priority = Priority::Normal;
    Plan { region: region.region.id, desc, cause, priority, change }
}

/// Randomly samples up to [`SAMPLE_SIZE`] regions in which `store` has the given role.
fn sample_regions(
    view: &ClusterView<'_>,
    store: StoreId,
    role: StoreRole,
    rng: &mut Rng,
) -> Vec<RegionId> {
    let regions = view.regions.on_store(store, role);
    if regions.is_empty() {
        return Vec::new();
    }
    // Looking up a random region misses the CPU caches.
    view.budget.charge(8 * SAMPLE_SIZE);
    (0..SAMPLE_SIZE).map(|_| regions[rng.range(0..regions.len() as u64) as usize]).collect()
}
