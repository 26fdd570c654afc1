//! What a store has of its regions, read from its disk: for those who must find out what is left of a cluster.

use std::collections::BTreeMap;

use engine::Engine;
use raft_log::RaftLog;
use types::{Holds, LogPoint, Replica, StoreId};

use crate::{
    error::Result,
    state::{self, ApplyState, PeerState},
};

/// Every peer that the store `own` has or had, in the order of their regions. The store may be at work meanwhile.
///
/// # Errors
/// The engine or the log failed, or is damaged.
pub fn replicas(engine: &dyn Engine, log: &RaftLog, own: StoreId) -> Result<Vec<Replica>> {
    // The log comes first: it never begins after what is applied later, unless a snapshot is being installed.
    let mut logs = BTreeMap::new();
    for region in log.regions() {
        logs.insert(region, ends(log, region)?);
    }
    let snapshot = engine.snapshot()?;
    let mut replicas = Vec::new();
    for found in state::region_states(&*snapshot)? {
        let region = found.region;
        let Some(peer) = region.peer_on(own).map(|peer| peer.id) else { continue };
        let applied = state::apply_state(&*snapshot, region.id)?.unwrap_or(ApplyState::FIRST);
        let applied = LogPoint { term: applied.term, index: applied.index };
        let (base, last) = logs.get(&region.id.0).copied().unwrap_or_default();
        let holds = match found.state {
            PeerState::Tombstone => Holds::Nothing,
            PeerState::Normal if applied.index < base => Holds::Part,
            PeerState::Normal => Holds::Data,
        };
        replicas.push(Replica { region, peer, holds, applied, last: last.max(applied) });
    }
    Ok(replicas)
}

/// The entry after which a region's log begins, and its last one.
fn ends(log: &RaftLog, region: u64) -> Result<(u64, LogPoint)> {
    while let Some(bounds) = log.bounds(region) {
        match log.term(region, bounds.last_index) {
            Ok(term) => {
                return Ok((bounds.base_index, LogPoint { term, index: bounds.last_index }));
            }
            // It was compacted, or cut, since its bounds were read.
            Err(raft_log::Error::Compacted { .. } | raft_log::Error::Unavailable { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok((0, LogPoint::default()))
}
