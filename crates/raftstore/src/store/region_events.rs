//! Records [`RegionEvent`]s for a driver that logs them. Writes have no [`Effect`], so they never
//! reach this module.

use types::{PeerId, Region};

use super::Store;
use crate::{
    apply::{Applied, Effect},
    merge_state::MergeState,
    region_event::{RegionEvent, RegionEventKind},
};

impl<A> Store<A> {
    /// Starts recording region events. The driver must then call [`Store::take_region_events`]
    /// after each [`Store::handle_ready`].
    pub fn record_region_events(&mut self) {
        self.region_events.get_or_insert_default();
    }

    /// Returns the events since the previous call, oldest first.
    pub fn take_region_events(&mut self) -> Vec<RegionEvent> {
        self.region_events.as_mut().map(std::mem::take).unwrap_or_default()
    }

    pub(crate) fn record_event(&mut self, region: &Region, peer_id: PeerId, kind: RegionEventKind) {
        if let Some(events) = &mut self.region_events {
            events.push(RegionEvent { region: region.clone(), peer_id, kind });
        }
    }

    /// Records the events for one effect of `applied`. The store must not have handled the effect
    /// yet, because some events depend on the previous state.
    pub(super) fn record_effect(&mut self, applied: &Applied<A>, effect: &Effect) {
        let (region, kind) = match effect {
            // The applier replaces a rejected change with a no-op, which names peer 0.
            Effect::ConfChange { change, .. }
                if change.changes.iter().any(|single| single.id == 0) =>
            {
                return;
            }
            Effect::ConfChange { region, .. } => (region, RegionEventKind::ConfChanged),
            Effect::Split { regions } => {
                let children = regions[1..].iter().map(|child| child.id).collect();
                (&regions[0], RegionEventKind::Split { children })
            }
            Effect::MergeStep { region, merge } => {
                (region, merge_step(self.merger.state(region.id), merge.as_ref()))
            }
            Effect::Merged { region, source } => {
                (region, RegionEventKind::MergeCommitted { source: source.id })
            }
            Effect::Installed { region, .. } => {
                let peer = self.cx.peers.get(&region.id);
                if peer.is_some_and(|peer| !peer.lifecycle.is_initialized()) {
                    self.record_event(region, applied.peer_id, RegionEventKind::CreatedBySnapshot);
                }
                (region, RegionEventKind::SnapshotInstalled { index: applied.state.index })
            }
            Effect::Recovered { region } => (region, RegionEventKind::Recovered),
            Effect::CompactLog { .. }
            | Effect::Destroyed
            | Effect::Discarded { .. }
            | Effect::Halted => return,
        };

        self.record_event(region, applied.peer_id, kind);
    }
}

/// Identifies a step of a merge from the region's merge states before and after the step.
fn merge_step(before: Option<&MergeState>, after: Option<&MergeState>) -> RegionEventKind {
    match (before, after) {
        (_, Some(MergeState::Sealed(point))) => {
            RegionEventKind::MergeSealed { target: point.id.target }
        }
        (None, Some(MergeState::Target { source, .. })) => {
            RegionEventKind::MergePrepared { source: source.id }
        }
        (Some(MergeState::Target { source, .. }), None) => {
            RegionEventKind::MergeCancelled { source: source.id }
        }
        // Only `Decline` leaves the merge state unchanged.
        _ => RegionEventKind::MergeDeclined,
    }
}
