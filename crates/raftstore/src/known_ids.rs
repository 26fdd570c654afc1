//! Which ids a store knows: none of them may be given out again. Ids of regions and peers are not told from those of
//! stores, since all come out of one sequence.
//!
//! Should a scheduler do so all the same, a region that lives here loses nothing by it:
//!
//! - A leader proposes no split whose new regions have ids that this store knows.
//! - A leader can't know what others hold. A follower that has another region under the id of a new one keeps it, and lacks
//!   the new one. That stops nobody: the split is the same at each replica, and the new region has its other members.
//! - Members of two regions with one id may hear each other, since messages are addressed by ids. They tell by the first key
//!   ([`is_another`]), which all messages have that may begin a conversation.

use engine::Engine;
use raft::{ConfChange, EntryKind};
use raft_log::{LogEntry, RaftLog};
use types::{Region, RegionId, codec::DecodeError};

use crate::{
    command::{AdminCommand, EpochAndPeers, Payload},
    error::{Error, Result},
    log_storage::from_log,
    state,
};

/// Bytes of entries that are looked at in one piece.
const PIECE: usize = 1 << 20;

/// The largest id that a store knows: of a store, a region or a peer, living or destroyed, also if it stands in a command
/// that is not applied yet. The store may be at work meanwhile.
///
/// # Errors
/// The engine or the log failed, or is damaged.
pub fn highest_id(engine: &dyn Engine, log: &RaftLog) -> Result<u64> {
    let mut highest = 0;
    // The log comes first: what is applied after it was looked at is in the engine then.
    for id in log.regions() {
        highest = highest.max(id).max(highest_in_log(engine, log, RegionId(id))?);
    }
    let snapshot = engine.snapshot()?;
    let states = state::region_states(&*snapshot)?;
    Ok(states.iter().map(|found| highest_of(&found.region)).fold(highest, u64::max))
}

/// Whether a region that begins at `start` is another one than `known`, though both have the same id. A region keeps its
/// first key as long as it lives: a split gives away keys at its end.
pub(crate) fn is_another(known: &Region, start: &[u8]) -> bool {
    !known.peers.is_empty() && known.range.start != start
}

fn highest_of(region: &Region) -> u64 {
    let of_peers = region.peers.iter().map(|peer| peer.id.0.max(peer.store_id.0));
    of_peers.fold(region.id.0, u64::max)
}

/// The largest id in the entries of a region that are not applied.
fn highest_in_log(engine: &dyn Engine, log: &RaftLog, region: RegionId) -> Result<u64> {
    let applied = state::apply_state(&*engine.snapshot()?, region)?.unwrap_or_default().index;
    let (mut highest, mut seen) = (0, applied);
    while let Some(bounds) = log.bounds(region.0) {
        // What the log has forgotten is applied, or came by a snapshot.
        seen = seen.max(bounds.base_index);
        let entries = match log.entries(region.0, seen + 1, bounds.last_index + 1, PIECE) {
            Ok(entries) => entries,
            // It was compacted, or cut, since its bounds were read.
            Err(raft_log::Error::Compacted { .. } | raft_log::Error::Unavailable { .. }) => {
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let Some(last) = entries.last() else { break };
        seen = last.index;
        for entry in entries {
            highest = highest.max(highest_in_entry(region, entry)?);
        }
    }
    Ok(highest)
}

fn highest_in_entry(region: RegionId, entry: LogEntry) -> Result<u64> {
    let damaged = |error| Error::damaged(region, error);
    let entry = from_log(entry).map_err(|_| damaged(DecodeError::Invalid("kind of entry")))?;
    if entry.kind == EntryKind::ConfChange {
        let change = ConfChange::decode(&entry.data).map_err(damaged)?;
        // The leader leaves a joint state by itself, and names nobody.
        if change.context.is_empty() {
            return Ok(0);
        }
        let said = EpochAndPeers::decode(&change.context).map_err(damaged)?;
        return Ok(said.peers.iter().map(|peer| peer.id.0.max(peer.store_id.0)).fold(0, u64::max));
    }
    match Payload::decode(&entry.data).map_err(damaged)? {
        Payload::Admin { command: AdminCommand::Split { children }, .. } => {
            let ids = children.iter().flat_map(|child| {
                child.peer_ids.iter().map(|peer| peer.0).chain([child.region_id.0])
            });
            Ok(ids.fold(0, u64::max))
        }
        Payload::Nothing | Payload::Write { .. } | Payload::Admin { .. } => Ok(0),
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
    fn every_id_counts_that_a_store_knows_from_somewhere() {
        let fs = SimFs::new();
        fs.create_dir_all(Path::new("/store")).unwrap();
        let opened = RaftLog::open(Arc::new(fs), Path::new("/store/raft"), &Options::in_memory());
        let (log, _writer) = opened.unwrap();
        let engine = MemoryEngine::new();
        let highest = || highest_id(&engine, &log).unwrap();
        assert_eq!(highest(), 0, "a new store knows none");

        put(&engine, 7, PeerState::Normal, vec![peer(8, 1), peer(9, 12)]);
        assert_eq!(highest(), 12, "a store among the members");
        put(&engine, 14, PeerState::Tombstone, vec![peer(15, 1)]);
        assert_eq!(highest(), 15, "a peer that was destroyed");
        let mut batch = LogBatch::new();
        batch.reset(20, 0, 0);
        batch.reset(7, FIRST_INDEX, FIRST_TERM);
        log.append(batch).unwrap();
        assert_eq!(highest(), 20, "a region that has only voted here");

        let child = |region, peer| SplitChild {
            start: Bytes::from_static(b"m"),
            region_id: RegionId(region),
            peer_ids: vec![PeerId(1), PeerId(peer)],
        };
        let (epoch, children) = (RegionEpoch::FIRST, vec![child(30, 31), child(33, 32)]);
        let command = AdminCommand::Split { children };
        let split = Payload::Admin { epoch, command }.encode();
        append(&log, 7, FIRST_INDEX + 1, EntryKind::Normal, split);
        assert_eq!(highest(), 33, "a region that a split will make");

        let context = EpochAndPeers { epoch, peers: vec![peer(40, 41)] }.encode();
        let changes = vec![ConfChangeSingle { kind: ConfChangeKind::AddLearner, id: 40 }];
        let change = ConfChange { changes, context, ..ConfChange::default() };
        append(&log, 7, FIRST_INDEX + 2, EntryKind::ConfChange, change.encode());
        assert_eq!(highest(), 41, "a member that is about to come");
    }
}
