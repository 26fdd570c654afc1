//! Lists the replicas on a store's disk. Recovery uses this to find out which data has survived.

use std::collections::BTreeMap;

use engine::Engine;
use raft_log::RaftLog;
use types::{KeyRange, LogPoint, Replica, ReplicaContents, StoreId};

use crate::{
    error::Result,
    merge_state::MergeState,
    state::{self, ApplyState, PeerState},
    store::hard_state,
};

/// Returns all current and destroyed peers of the store `store_id`, ordered by region ID. This
/// function is safe to call while the store is running.
///
/// # Errors
/// Returns an error if the engine or the Raft log fails or is corrupt.
pub fn replicas(engine: &dyn Engine, log: &RaftLog, store_id: StoreId) -> Result<Vec<Replica>> {
    // Read the log before the engine. In this order, the log's base index can exceed the applied
    // index only if a snapshot is being installed.
    let mut logs = BTreeMap::new();
    for region in log.regions() {
        logs.insert(region, log_span(log, region)?);
    }

    let snapshot = engine.snapshot()?;
    let corrupt_ranges = engine.corrupt_ranges();
    let forgotten_id_max = state::forgotten_id_max(&*snapshot)?;
    let mut replicas = Vec::new();
    for region_state in state::region_states(&*snapshot)? {
        let region = region_state.region;
        let Some(peer) = region.peer_on(store_id).map(|peer| peer.id) else { continue };

        let applied = state::apply_state(&*snapshot, region.id)?.unwrap_or(ApplyState::FIRST);
        let applied = LogPoint { term: applied.term, index: applied.index };
        let (base, last) = logs.get(&region.id.0).copied().unwrap_or_default();
        let holds = match region_state.state {
            PeerState::Tombstone => ReplicaContents::Nothing,
            PeerState::Normal if applied.index < base => ReplicaContents::Part,
            PeerState::Normal => ReplicaContents::Data,
        };

        let merge = MergeState::load(&*snapshot, region.id)?;
        let absorbing = merge.as_ref().and_then(MergeState::source).cloned();
        let end = absorbing.as_ref().unwrap_or(&region).range.end.clone();
        let corrupt = span_within(&corrupt_ranges, &KeyRange::new(region.range.start.clone(), end));
        let last = last.max(applied);
        let is_reset = match hard_state(log, region.id)? {
            Some(state) => state.vote == raft::HardState::VOTE_LOST,
            None => peer <= forgotten_id_max,
        };
        replicas.push(Replica { region, peer, holds, applied, last, absorbing, corrupt, is_reset });
    }
    Ok(replicas)
}

/// Returns the smallest range that covers the parts of the sorted `ranges` within `bounds`.
fn span_within(ranges: &[KeyRange], bounds: &KeyRange) -> Option<KeyRange> {
    let first = ranges.iter().find(|range| range.overlaps(bounds))?;
    let last = ranges.iter().rfind(|range| range.overlaps(bounds))?;
    Some(KeyRange::new(first.start.clone(), last.end.clone()).intersect(bounds))
}

/// Returns the base index of a region's log and the position of its last entry.
fn log_span(log: &RaftLog, region: u64) -> Result<(u64, LogPoint)> {
    while let Some(bounds) = log.bounds(region) {
        match log.term(region, bounds.last_index) {
            Ok(term) => {
                return Ok((bounds.base_index, LogPoint { term, index: bounds.last_index }));
            }
            // The log was compacted or truncated after its bounds were read. Retry.
            Err(raft_log::Error::Compacted { .. } | raft_log::Error::Unavailable { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok((0, LogPoint::default()))
}
