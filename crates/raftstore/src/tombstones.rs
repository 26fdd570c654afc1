//! Compacts the old tombstones of merged regions, so that a store's metadata does not grow with each
//! region that it ever had.
//!
//! A tombstone keeps a late message from recreating a destroyed peer, which would have forgotten its
//! votes. No message is too late for that, so the store must remember the region for good. But one
//! bit suffices. A [`Chunk`] has these bits for 256 consecutive region IDs, and a bound on the IDs of
//! their destroyed peers.
//!
//! That bound can rise past the ID of a newer peer, and would then lock it out. A region that has
//! only moved away may return, so it keeps its whole tombstone. A merged region returns only through
//! unsafe recovery, and its first snapshot then clears the bit.
//!
//! Only a whole tombstone tells other stale peers of their removal, so the newest ones stay. After
//! that, a stale peer learns of its removal from the scheduler.

use std::collections::VecDeque;

use engine::{ColumnFamily, Snapshot, WriteBatch};
use raft_log::Ticket;
use types::{Bytes, KeyRange, Peer, RegionId, codec::DecodeError, marks::sometimes};

use crate::{
    apply::Task,
    known_ids::highest_of,
    state::{self, COMPACTED_TOMBSTONES, PeerState},
    store::{Context, Output},
};

/// The number of tombstones in one task, which then takes the applier about a millisecond.
const BATCH_MAX: usize = 256;

/// The tombstones of a store that are not compacted yet.
#[derive(Debug, Default)]
pub(crate) struct Tombstones {
    /// The merged regions whose peers and logs are gone, oldest first.
    queue: VecDeque<RegionId>,
    /// The log batch that removed the newest of these logs.
    last_removal: Ticket,
}

impl Tombstones {
    /// Adds the tombstones of `regions`, whose logs are gone once `removal` is durable.
    pub(crate) fn add(&mut self, regions: impl IntoIterator<Item = RegionId>, removal: Ticket) {
        for region_id in regions {
            self.queue.push_back(region_id);
            self.last_removal = self.last_removal.max(removal);
        }
    }

    /// Has the applier compact the oldest tombstones beyond the limit.
    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>) {
        let excess = self.queue.len().saturating_sub(cx.config.tombstones_max);
        if excess == 0 || !cx.engine.has_space_to_flush() {
            return;
        }
        // After a crash, only the whole tombstone could tell that a remaining log is obsolete.
        if cx.log.durable() < self.last_removal {
            return cx.out.push(Output::SyncLog);
        }

        let is_gone = |id: &RegionId| !cx.peers.contains_key(id) && cx.log.bounds(id.0).is_none();
        let regions = self.queue.drain(..excess.min(BATCH_MAX)).filter(is_gone).collect();
        cx.out.push(Output::Apply(Task::CompactTombstones(regions)));
    }
}

/// Returns whether this store has destroyed `peer` of the region, or a newer peer of it.
pub(crate) fn is_destroyed(
    snapshot: &dyn Snapshot,
    region_id: RegionId,
    peer: Peer,
) -> Result<bool, engine::Error> {
    match state::region_state(snapshot, region_id)? {
        Some(found) if found.state == PeerState::Normal => return Ok(false),
        Some(found) if found.is_tombstone_for(peer.id, peer.store_id) => return Ok(true),
        _ => {}
    }
    let chunk = Chunk::load(snapshot, region_id)?;
    Ok(chunk.contains(region_id) && peer.id.0 <= chunk.id_max)
}

/// Replaces the tombstones of `regions` with bits. Skips a region that has a peer or data again.
pub(crate) fn compact(
    snapshot: &dyn Snapshot,
    batch: &mut WriteBatch,
    mut regions: Vec<RegionId>,
) -> Result<(), engine::Error> {
    regions.sort_unstable();
    for neighbours in regions.chunk_by(|one, other| Chunk::key(*one) == Chunk::key(*other)) {
        let mut chunk = Chunk::load(snapshot, neighbours[0])?;
        for &region_id in neighbours {
            let Some(found) = state::region_state(snapshot, region_id)? else { continue };
            // The apply state is deleted after the data.
            if found.state == PeerState::Tombstone
                && state::apply_state(snapshot, region_id)?.is_none()
            {
                sometimes!("store: tombstone is compacted");
                chunk.set(region_id, true);
                chunk.id_max = chunk.id_max.max(highest_of(&found.region));
                state::delete_region_state(batch, region_id);
            }
        }
        chunk.save(batch, neighbours[0]);
    }
    Ok(())
}

/// Drops the compacted tombstone of a region that has a replica on this store again.
pub(crate) fn revive(
    snapshot: &dyn Snapshot,
    batch: &mut WriteBatch,
    region_id: RegionId,
) -> Result<(), engine::Error> {
    let mut chunk = Chunk::load(snapshot, region_id)?;
    if chunk.contains(region_id) {
        chunk.set(region_id, false);
        chunk.save(batch, region_id);
    }
    Ok(())
}

/// Returns the highest ID that a compacted tombstone had, or 0.
pub(crate) fn highest_id(snapshot: &dyn Snapshot) -> Result<u64, engine::Error> {
    let mut highest = 0;
    let mut iter = snapshot.iter(ColumnFamily::Meta, &KeyRange::all())?;
    let mut valid = iter.seek_to_first()?;
    while valid {
        if let Some((region_id, COMPACTED_TOMBSTONES)) = state::split_meta_key(iter.key()) {
            highest = highest.max(Chunk::load(snapshot, region_id)?.id_max);
        }
        valid = iter.next()?;
    }
    Ok(highest)
}

/// The compacted tombstones of the regions whose IDs differ only in their last byte.
#[derive(Debug, Default)]
struct Chunk {
    /// The highest store, region or peer ID in any of the tombstones.
    id_max: u64,
    bits: [u64; 4],
}

impl Chunk {
    fn key(region_id: RegionId) -> Bytes {
        state::meta_key(RegionId(region_id.0 | 0xff), COMPACTED_TOMBSTONES)
    }

    fn load(snapshot: &dyn Snapshot, region_id: RegionId) -> Result<Chunk, engine::Error> {
        Ok(state::read(snapshot, &Chunk::key(region_id), Chunk::decode)?.unwrap_or_default())
    }

    fn decode(bytes: &[u8]) -> Result<Chunk, DecodeError> {
        let mut reader = state::payload(bytes)?;
        let mut chunk = Chunk { id_max: reader.u64()?, ..Chunk::default() };
        for word in &mut chunk.bits {
            *word = reader.u64()?;
        }
        reader.finish().map(|()| chunk)
    }

    fn save(&self, batch: &mut WriteBatch, region_id: RegionId) {
        let words = std::iter::once(self.id_max).chain(self.bits);
        let payload: Vec<u8> = words.flat_map(u64::to_be_bytes).collect();
        batch.put(ColumnFamily::Meta, Chunk::key(region_id), state::record(&payload));
    }

    fn contains(&self, region_id: RegionId) -> bool {
        let (word, mask) = Chunk::position(region_id);
        self.bits[word] & mask != 0
    }

    fn set(&mut self, region_id: RegionId, is_destroyed: bool) {
        let (word, mask) = Chunk::position(region_id);
        self.bits[word] =
            if is_destroyed { self.bits[word] | mask } else { self.bits[word] & !mask };
    }

    fn position(region_id: RegionId) -> (usize, u64) {
        let bit = region_id.0 % 256;
        ((bit / 64) as usize, 1 << (bit % 64))
    }
}

#[cfg(test)]
mod tests {
    use engine::{Engine, MemoryEngine};
    use types::{PeerId, PeerRole, Region, StoreId};

    use super::*;
    use crate::state::{ApplyState, RegionState};

    fn peer(id: u64) -> Peer {
        Peer { id: PeerId(id), store_id: StoreId(1), role: PeerRole::Voter }
    }

    fn write(engine: &MemoryEngine, change: impl FnOnce(&dyn Snapshot, &mut WriteBatch)) {
        let mut batch = WriteBatch::new();
        change(&*engine.snapshot().unwrap(), &mut batch);
        engine.write(batch).unwrap();
    }

    #[test]
    fn compaction_keeps_destroyed_peers_out_and_lets_newer_ones_in() {
        let engine = MemoryEngine::new();
        let ids = [10, 20, 30, 300].map(RegionId);
        write(&engine, |_, batch| {
            for id in ids {
                let region = Region { id, peers: vec![peer(id.0 + 1)], ..Region::default() };
                let state = if id.0 == 20 { PeerState::Normal } else { PeerState::Tombstone };
                state::put_region_state(batch, &RegionState { state, region });
            }
            state::put_apply_state(batch, RegionId(30), ApplyState::FIRST);
        });
        write(&engine, |snapshot, batch| compact(snapshot, batch, ids.to_vec()).unwrap());

        let snapshot = engine.snapshot().unwrap();
        let states = state::region_states(&*snapshot).unwrap();
        assert_eq!(Vec::from_iter(states.iter().map(|it| it.region.id.0)), [20, 30]);
        assert_eq!(highest_id(&*snapshot).unwrap(), 301);

        let is_out = |region, id| {
            is_destroyed(&*engine.snapshot().unwrap(), RegionId(region), peer(id)).unwrap()
        };
        assert!(is_out(10, 11) && is_out(10, 5) && is_out(30, 31) && is_out(300, 301));
        assert!(!is_out(10, 12) && !is_out(11, 5) && !is_out(20, 21));

        write(&engine, |snapshot, batch| revive(snapshot, batch, RegionId(10)).unwrap());
        assert!(!is_out(10, 11) && is_out(300, 301));
    }
}
