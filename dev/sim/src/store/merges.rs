//! Checks that the replicas of two merging regions agree on the outcome of the merge.

use std::collections::{BTreeMap, BTreeSet};

use raftstore::{MergeState, apply::Effect};
use types::{RegionId, StoreId};

use super::clients::is_voter;
use crate::{
    checker::{Verdict, Violation},
    counts::count,
};

/// A merge, identified by the target's ID and the index of the `Begin` entry.
type Merge = (RegionId, u64);

/// The outcomes of all merges so far.
#[derive(Debug, Default)]
pub(super) struct Merges {
    /// The merge that each replica has begun and not yet ended, since its store started.
    begun: BTreeMap<(StoreId, RegionId), Merge>,
    /// The merge for which each region was sealed.
    sealed: BTreeMap<RegionId, Merge>,
    cancelled: BTreeSet<Merge>,
    /// Whether a region was sealed since the last call to `take_new_seal`.
    has_new_seal: bool,
    /// Whether unsafe recovery has started. Recovery may abandon a sealed merge.
    is_recovering: bool,
}

impl Merges {
    pub(super) fn allow_recovery(&mut self) {
        self.is_recovering = true;
    }

    /// Returns whether a region was sealed since the last call.
    pub(super) fn take_new_seal(&mut self) -> bool {
        std::mem::take(&mut self.has_new_seal)
    }

    /// Forgets a store's pending merges, because the store may have lost them in a crash.
    pub(super) fn on_store_start(&mut self, store: StoreId) {
        self.begun.retain(|(other, _), _| *other != store);
    }

    /// Checks an effect that `store` has applied to the region `id`.
    pub(super) fn on_effect(&mut self, store: StoreId, id: RegionId, effect: &Effect) -> Verdict {
        let begun = self.begun.remove(&(store, id));
        match effect {
            Effect::MergeStep { merge: Some(MergeState::Target { index, .. }), .. } => {
                self.begun.insert((store, id), (id, *index));
            }
            Effect::MergeStep { merge: Some(MergeState::Sealed(point)), .. } => {
                let merge = (point.id.target, point.id.index);
                self.has_new_seal |= self.sealed.insert(id, merge).is_none();
            }
            Effect::MergeStep { merge: None, .. } if begun.is_some() => {
                count("merges_cancelled");
                self.cancelled.extend(begun);
            }
            Effect::Merged { region, source } => {
                count("merges_applied");
                if !region.peers.iter().all(is_voter) {
                    count("merges_with_learners");
                }
                if region.epoch.version <= source.epoch.version {
                    let details = format!("{region:?} has absorbed {source:?}");
                    return Err(Violation::new("a key's version grows with each owner", details));
                }
                if !self.sealed.contains_key(&source.id) {
                    let details = format!("{region:?} has absorbed {source:?}");
                    return Err(Violation::new("only a sealed region is absorbed", details));
                }
            }
            Effect::CompactLog { .. } | Effect::ConfChange { .. } => {
                self.begun.extend(begun.map(|merge| ((store, id), merge)));
            }
            _ => {}
        }

        let abandoned = self.sealed.iter().find(|(_, merge)| self.cancelled.contains(merge));
        match abandoned.filter(|_| !self.is_recovering) {
            Some((source, (target, _))) => {
                let details = format!("region {target} cancelled its merge with region {source}");
                Err(Violation::new("a sealed region is absorbed", details))
            }
            None => Ok(()),
        }
    }
}
