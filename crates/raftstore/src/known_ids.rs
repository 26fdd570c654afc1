//! Finds the IDs in use on a store, which the scheduler must never allocate again. Store, region
//! and peer IDs come from one sequence, so this module does not distinguish them.
//!
//! An existing region loses no data even if the scheduler does reuse its ID:
//!
//! - A leader rejects a split if a child's region ID is already in use on the leader's store.
//! - The leader cannot know the IDs on other stores. If a follower's store already has a different
//!   region with a child's ID, the store keeps that region and does not create the child. The split
//!   still applies on every replica, and the child runs on the other stores.
//! - Messages are addressed by ID, so peers of two regions with the same ID can receive each
//!   other's messages. They detect this by comparing start keys ([`is_id_collision`]). Every
//!   message that can be a peer's first contact includes the start key.

use engine::Engine;
use raft::{ConfChange, EntryKind};
use raft_log::{LogEntry, RaftLog};
use types::{Region, RegionId, codec::DecodeError};

use crate::{
    command::{AdminCommand, ConfChangeContext, Payload},
    error::{Error, Result},
    log_storage::from_log,
    state, tombstones,
};

/// The maximum bytes of log entries read at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// Returns the highest store, region or peer ID that this store knows, including the IDs of
/// destroyed peers and IDs in unapplied log entries. This function is safe to call while the store
/// is running.
///
/// # Errors
/// Returns an error if the engine or the Raft log fails or is corrupt.
pub fn highest_id(engine: &dyn Engine, log: &RaftLog) -> Result<u64> {
    let mut highest = 0;
    // Scan the log before taking the engine snapshot, so that an entry that is applied concurrently
    // is seen in at least one of the two.
    for id in log.regions() {
        highest = highest.max(id).max(highest_in_log(engine, log, RegionId(id))?);
    }
    let snapshot = engine.snapshot()?;
    highest = highest.max(tombstones::highest_id(&*snapshot)?);
    let states = state::region_states(&*snapshot)?;
    Ok(states.iter().map(|found| highest_of(&found.region)).fold(highest, u64::max))
}

/// Returns whether a region that starts at `start` is a different region from `known`, despite
/// having the same ID. A region's start key never changes, because a split only removes keys from
/// the end of the range.
pub(crate) fn is_id_collision(known: &Region, start: &[u8]) -> bool {
    !known.peers.is_empty() && known.range.start != start
}

pub(crate) fn highest_of(region: &Region) -> u64 {
    let peer_ids = region.peers.iter().map(|peer| peer.id.0.max(peer.store_id.0));
    peer_ids.fold(region.id.0, u64::max)
}

/// Returns the highest ID in a region's unapplied log entries.
fn highest_in_log(engine: &dyn Engine, log: &RaftLog, region: RegionId) -> Result<u64> {
    let applied = state::apply_state(&*engine.snapshot()?, region)?.unwrap_or_default().index;
    let mut highest = 0;
    let mut last_scanned = applied;

    while let Some(bounds) = log.bounds(region.0) {
        // Entries before the start of the log are already applied or covered by a snapshot.
        last_scanned = last_scanned.max(bounds.base_index);
        let first = last_scanned + 1;
        let entries = match log.entries(region.0, first, bounds.last_index + 1, CHUNK_BYTES) {
            Ok(entries) => entries,
            // The log was compacted or truncated after its bounds were read. Retry.
            Err(raft_log::Error::Compacted { .. } | raft_log::Error::Unavailable { .. }) => {
                continue;
            }
            Err(error) => return Err(error.into()),
        };

        let Some(last) = entries.last() else { break };
        last_scanned = last.index;
        for entry in entries {
            highest = highest.max(highest_in_entry(region, entry)?);
        }
    }
    Ok(highest)
}

fn highest_in_entry(region: RegionId, entry: LogEntry) -> Result<u64> {
    let corrupt = |error| Error::corrupt(region, error);
    let entry = from_log(entry).map_err(|_| corrupt(DecodeError::Invalid("entry kind")))?;

    if entry.kind == EntryKind::ConfChange {
        let change = ConfChange::decode(&entry.data).map_err(corrupt)?;
        // The conf change that the leader proposes automatically to leave a joint configuration has
        // no context, and thus no IDs.
        if change.context.is_empty() {
            return Ok(0);
        }
        let context = ConfChangeContext::decode(&change.context).map_err(corrupt)?;
        let ids = context.peers.iter().map(|peer| peer.id.0.max(peer.store_id.0));
        return Ok(ids.fold(0, u64::max));
    }

    match Payload::decode(&entry.data).map_err(corrupt)? {
        Payload::Admin { command: AdminCommand::Split { children }, .. } => {
            let ids = children.iter().flat_map(|child| {
                child.peer_ids.iter().map(|peer| peer.0).chain([child.region_id.0])
            });
            Ok(ids.fold(0, u64::max))
        }
        Payload::Noop | Payload::Write { .. } | Payload::Admin { .. } => Ok(0),
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::Arc};

    use engine::{MemoryEngine, WriteBatch};
    use raft::{ConfChangeKind, ConfChangeSingle, Entry};
    use raft_log::{LogBatch, Options};
    use runtime::{Fs, sim::SimFs};
    use types::{Bytes, Peer, PeerId, PeerRole, RegionEpoch, StoreId};

    use super::*;
    use crate::{
        command::SplitChild,
        log_storage::to_log,
        state::{ApplyState, FIRST_INDEX, FIRST_TERM, PeerState, RegionState},
    };

    fn peer(id: u64, store: u64) -> Peer {
        Peer { id: PeerId(id), store_id: StoreId(store), role: PeerRole::Voter }
    }

    fn put(engine: &MemoryEngine, id: u64, state: PeerState, peers: Vec<Peer>) {
        let mut batch = WriteBatch::new();
        let region = Region { id: RegionId(id), peers, ..Region::default() };
        state::put_region_state(&mut batch, &RegionState { state, region });
        state::put_apply_state(&mut batch, RegionId(id), ApplyState::FIRST);
        engine.write(batch).unwrap();
    }

    fn append(log: &RaftLog, region: u64, index: u64, kind: EntryKind, data: Bytes) {
        let mut batch = LogBatch::new();
        batch.append(region, vec![to_log(Entry { term: FIRST_TERM, index, kind, data })]);
        log.append(batch).unwrap();
    }

    #[test]
    fn highest_id_covers_engine_and_log() {
        let fs = SimFs::new();
        fs.create_dir_all(Path::new("/store")).unwrap();
        let opened = RaftLog::open(Arc::new(fs), Path::new("/store/raft"), &Options::in_memory());
        let (log, _writer) = opened.unwrap();
        let engine = MemoryEngine::new();
        let highest = || highest_id(&engine, &log).unwrap();
        assert_eq!(highest(), 0, "an empty store should know no IDs");

        put(&engine, 7, PeerState::Normal, vec![peer(8, 1), peer(9, 12)]);
        assert_eq!(highest(), 12, "a peer's store ID should count");
        put(&engine, 14, PeerState::Tombstone, vec![peer(15, 1)]);
        assert_eq!(highest(), 15, "a tombstone's peer ID should count");
        let mut batch = LogBatch::new();
        batch.reset(20, 0, 0);
        batch.reset(7, FIRST_INDEX, FIRST_TERM);
        log.append(batch).unwrap();
        assert_eq!(highest(), 20, "a region with only a Raft log should count");

        let child = |region, peer| SplitChild {
            start: Bytes::from_static(b"m"),
            region_id: RegionId(region),
            peer_ids: vec![PeerId(1), PeerId(peer)],
        };
        let epoch = RegionEpoch::FIRST;
        let children = vec![child(30, 31), child(33, 32)];
        let command = AdminCommand::Split { children };
        let split = Payload::Admin { epoch, command }.encode();
        append(&log, 7, FIRST_INDEX + 1, EntryKind::Normal, split);
        assert_eq!(highest(), 33, "IDs in an unapplied split should count");

        let context = ConfChangeContext { epoch, peers: vec![peer(40, 41)] }.encode();
        let changes = vec![ConfChangeSingle { kind: ConfChangeKind::AddLearner, id: 40 }];
        let change = ConfChange { changes, context, ..ConfChange::default() };
        append(&log, 7, FIRST_INDEX + 2, EntryKind::ConfChange, change.encode());
        assert_eq!(highest(), 41, "IDs in an unapplied conf change should count");
    }
}
