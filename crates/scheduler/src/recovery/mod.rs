//! What is made of what stores have, when others have lost it: a lost scheduler ([`rebuild()`]), and regions whose majority is
//! gone for good ([`plan_regions`]).
//!
//! Both are functions of [`Survivor`]es. They ask nobody and change nothing: who calls them shows what will be done, and has
//! it done when somebody has agreed.

mod rebuild;
mod regions;

pub use rebuild::{Rebuilt, Unusable, rebuild};
pub(crate) use regions::is_anything_lost;
pub use regions::{Alone, Empty, RegionsPlan, Waiting, plan_regions};

use types::{Bytes, Inventory, KeyRange};

use crate::Store;

/// What a store says of itself and has of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survivor {
    /// As it registers. Without an address if only its disk was asked.
    pub store: Store,
    /// What it has.
    pub inventory: Inventory,
}

/// The keys that none of these ranges has, which are in the order of their first keys and may overlap.
fn holes<'a>(ranges: impl Iterator<Item = &'a KeyRange>) -> Vec<KeyRange> {
    let mut holes = Vec::new();
    // Where the next range has to begin; `None`: all keys after it have one.
    let mut next = Some(Bytes::new());
    for range in ranges {
        let Some(start) = next else { break };
        if start < range.start {
            holes.push(KeyRange { start: start.clone(), end: range.start.clone() });
        }
        next = if range.end.is_empty() { None } else { Some(start.max(range.end.clone())) };
    }
    holes.extend(next.map(|start| KeyRange { start, end: Bytes::new() }));
    holes
}
