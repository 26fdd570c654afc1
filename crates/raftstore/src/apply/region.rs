//! The applier's state for one region.

use std::sync::Arc;

use raft::ConfState;
use types::{PeerId, Region, RegionId, TimeStamp};

use crate::{
    merge_state::MergeState,
    state::{ApplyState, FIRST_INDEX, conf_of},
};

/// A region's metadata and apply state as seen by the applier, like TiKV's `ApplyDelegate`.
#[derive(Debug)]
pub(crate) struct AppliedRegion {
    pub(crate) region: Arc<Region>,
    /// The ID of this store's peer.
    pub(crate) peer_id: PeerId,
    /// The Raft configuration while it is joint. The peer roles in `region` do not fully describe a
    /// joint configuration.
    joint: Option<Box<ConfState>>,
    pub(crate) applied: ApplyState,
    /// The region's GC safe point. Reads below it may miss garbage-collected versions.
    pub(crate) safe_point: TimeStamp,
    /// Whether the peer has applied its own removal. If so, it ignores all later entries.
    pub(crate) is_removed: bool,
    /// Whether an entry needed corrupt data. If so, the peer ignores it and all later entries.
    pub(crate) is_halted: bool,
    /// The region's part in a pending merge.
    pub(crate) merge: Option<Box<MergeState>>,
}

impl AppliedRegion {
    pub(crate) fn new(
        region: Arc<Region>,
        peer_id: PeerId,
        applied: ApplyState,
        safe_point: TimeStamp,
    ) -> AppliedRegion {
        AppliedRegion {
            region,
            peer_id,
            joint: None,
            applied,
            safe_point,
            is_removed: false,
            is_halted: false,
            merge: None,
        }
    }

    /// Returns whether the region is the sealed source of a merge. If so, it rejects all entries.
    pub(crate) fn is_sealed(&self) -> bool {
        self.merge.as_deref().is_some_and(MergeState::is_sealed)
    }

    /// Returns the current Raft configuration.
    pub(crate) fn conf(&self) -> ConfState {
        match &self.joint {
            Some(conf) => ConfState::clone(conf),
            None => conf_of(&self.region),
        }
    }

    /// Sets the Raft configuration and the region after a conf change.
    pub(crate) fn set_conf(&mut self, conf: ConfState, region: Arc<Region>) {
        self.joint = conf.is_joint().then(|| Box::new(conf));
        self.region = region;
    }

    /// Checks the state of a replica that the applier has registered under `id`.
    pub(super) fn check_invariants(&self, id: RegionId) -> Result<(), String> {
        let region = &*self.region;
        if region.id != id {
            return Err(format!("region {} is registered as region {id}", region.id));
        }
        if !self.is_removed && region.peers.iter().all(|peer| peer.id != self.peer_id) {
            return Err(format!("peer {} is not a member of region {id}", self.peer_id));
        }
        if self.applied.index < FIRST_INDEX {
            return Err(format!("region {id} is before its first index: {:?}", self.applied));
        }

        // A pending merge blocks splits, so the target still ends where the source starts.
        if let Some(source) = self.merge.as_deref().and_then(MergeState::source)
            && source.range.start != region.range.end
        {
            return Err(format!("region {id} is not adjacent to its merge source {}", source.id));
        }
        Ok(())
    }
}
