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
pub use regions::{BlockedRegion, EmptyRegion, ForceLeader, RegionsPlan, plan_regions};

use types::{Bytes, Inventory, KeyRange};

use crate::Store;

/// The metadata and data inventory reported by a surviving store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survivor {
    /// The store's metadata. The address is empty if the inventory was read directly from the
    /// store's disk.
    pub store: Store,
    /// The replicas and high-water marks found on the store.
    pub inventory: Inventory,
}

/// Returns the key ranges that `ranges` do not cover. The input must be sorted by start key and may
/// overlap.
fn gaps<'a>(ranges: impl Iterator<Item = &'a KeyRange>) -> Vec<KeyRange> {
    let mut gaps = Vec::new();
    // The first key not covered so far, or `None` if the end of the key range has been reached.
    let mut next = Some(Bytes::new());
    for range in ranges {
        let Some(start) = next else { break };
        if start < range.start {
            gaps.push(KeyRange { start: start.clone(), end: range.start.clone() });
        }
        next = if range.end.is_empty() { None } else { Some(start.max(range.end.clone())) };
    }
    gaps.extend(next.map(|start| KeyRange { start, end: Bytes::new() }));
    gaps
}
