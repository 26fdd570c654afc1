//! Moves leaders off stores whose disk is full.
//!
//! A full store rejects writes to the regions that it leads. Transferring leadership to a store with
//! free space keeps the region writable, as long as a quorum has free space.

use crate::{
    cluster::{ClusterView, RegionInfo},
    operator::Change,
};

pub(super) fn check(view: &ClusterView<'_>, region: &RegionInfo) -> Option<(&'static str, Change)> {
    let leader = region.leader?.store_id;
    if region.is_joint() || !view.health.is_full(leader) {
        return None;
    }
    let to = view.best_leader(region, leader)?;
    let change = Change::TransferLeader { to };
    view.filter_leader_target(to).is_none().then_some(("leave-full-store", change))
}
