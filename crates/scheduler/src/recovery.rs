//! Disaster recovery from the data on surviving stores. [`rebuild()`] rebuilds a lost scheduler,
//! and [`plan_regions`] plans the recovery of regions that have permanently lost their quorum.
//!
//! Both are pure functions of what the stores report (see [`Survivor`]). They perform no I/O and
//! change nothing. The caller shows the plan to the administrator and executes it after
//! confirmation.

mod rebuild;
mod regions;

pub use rebuild::{RebuildError, Rebuilt, rebuild};
pub(crate) use regions::needs_recovery;
pub use regions::{
    BlockedRegion, DiscardedReplica, EmptyRegion, ForceLeader, RegionsPlan, plan_regions,
};

use std::convert::Infallible;

use types::{Inventory, KeyRange, key::RangeSet};

use crate::{Store, extension::Extension};

/// The metadata and data inventory reported by a surviving store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survivor {
    /// The store's metadata. The address is empty if the inventory was read directly from the
    /// store's disk.
    pub store: Store,
    /// The replicas and high-water marks found on the store.
    pub inventory: Inventory,
}

/// Whether a confirmed recovery of regions is still running, as `true` or `false`.
pub(crate) struct PendingRecovery;

impl Extension for PendingRecovery {
    const NAME: &'static str = "unsafe-recovery";
    type Stored = String;
    type Value = bool;
    type Error = Infallible;

    fn encode(is_pending: &bool) -> String {
        is_pending.to_string()
    }

    fn decode(text: &String) -> Result<bool, Infallible> {
        Ok(text == "true")
    }
}

/// Returns the key ranges that `ranges` do not cover.
fn gaps<'a>(ranges: impl Iterator<Item = &'a KeyRange>) -> Vec<KeyRange> {
    ranges.cloned().collect::<RangeSet>().gaps(&KeyRange::default())
}
