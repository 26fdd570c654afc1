//! Moves leaders off stores whose disk is full.
//!
//! A full store rejects writes to the regions it leads, but keeps replicating as a follower for as
//! long as it can. Transferring leadership to a store with free space keeps the region writable,
//! since the remaining peers form a quorum even if the full store stops.

use crate::{
    cluster::{Picture, RegionInfo},
    operator::Change,
};

pub(super) fn check(picture: &Picture<'_>, region: &RegionInfo) -> Option<(&'static str, Change)> {
    let leader = region.leader?.store_id;
    if region.is_joint() || !picture.health.is_full(leader) {
        return None;
    }
    let to = picture.best_leader(region, leader)?;
    let change = Change::TransferLeader { to };
    picture.refuses_leader(to).is_none().then_some(("leave-full-store", change))
}
