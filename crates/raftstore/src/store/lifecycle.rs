//! Peers that begin because of a split, and peers that end. (Those that a message begins: `messages.rs`.)

use std::{collections::VecDeque, sync::Arc};

use raft_log::LogBatch;
use types::{
    Bytes, Region, RegionId, TimeStamp,
    marks::{mutant, sometimes},
};

use super::{AfterSync, Destroying, Output, Store};
use crate::{
    apply::{Effect, Task},
    error::Result,
    known_ids::is_another,
    peer::{Peer, resolved::Progress},
    snapshot::Descriptor,
    state::{self, ApplyState, FIRST_INDEX, FIRST_TERM},
};

impl<A> Store<A> {
    /// A peer that is gone has still applied something: what a split has made of its region lives on.
    pub(super) fn on_applied_by_gone(
        &mut self,
        effects: &[Effect],
        applied: ApplyState,
    ) -> Result<()> {
        for effect in effects {
            match effect {
                Effect::Split { regions } => {
                    sometimes!("store: a peer is gone before its last split is known");
                    self.begin_children(regions, false, TimeStamp::ZERO)?;
                }
                Effect::Alone { region } => {
                    self.after_sync.push(AfterSync::Begin(Region::clone(region), applied));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// A region that was resolved up to `resolved_ts` was cut into `regions`; the first one keeps its id.
    pub(super) fn begin_children(
        &mut self,
        regions: &[Arc<Region>],
        campaigns: bool,
        resolved_ts: TimeStamp,
    ) -> Result<()> {
        for child in &regions[1..] {
            self.unsettled.push(child.range.clone());
            self.after_sync.push(AfterSync::Settle(child.range.clone()));
            self.begin_child(child, campaigns, resolved_ts)?;
        }
        Ok(())
    }

    /// A region has come from a split: its peer here begins.
    fn begin_child(
        &mut self,
        region: &Arc<Region>,
        campaigns: bool,
        resolved_ts: TimeStamp,
    ) -> Result<()> {
        let store = self.config.store_id;
        let Some(own) = region.peer_on(store).copied() else { return Ok(()) };
        let namesake = self.peers.get(&region.id);
        if namesake.is_some_and(|found| is_another(&found.region, &region.range.start)) {
            sometimes!("store: a split finds another region under the id of a new one");
            let ranges = vec![region.range.clone()];
            self.out.push(Output::Apply(Task::Sweep { ranges }));
            return Ok(());
        }
        // The region was here before the one that it comes from, by a snapshot, and was removed.
        let tombstone = state::region_state(&*self.engine.snapshot()?, region.id)?
            .filter(|found| found.buries(own.id, store));
        let mut moved_away = tombstone.is_some();
        if let Some(found) = self.peers.get_mut(&region.id) {
            // Who was told of the region before the split was applied here. Its votes stay in the log.
            sometimes!("store: a split replaces a peer that a message has made");
            moved_away |= own.id < found.id && !mutant!("split_revives_who_moved_away");
            found.end(&mut self.out);
            self.wake(region.id);
            self.peers.remove(&region.id);
        }
        if moved_away {
            // What the split has made is nobody's. If the region has come back, its peer begins again when that is gone.
            sometimes!("store: a split finds that its region has moved away");
            let last = tombstone.map_or_else(|| Region::clone(region), |found| found.region);
            self.remove_data(Region { range: region.range.clone(), ..last }, ApplyState::FIRST);
            return Ok(());
        }
        let bounds = self.log.bounds(region.id.0);
        // After a crash the log may be ahead of the engine.
        if bounds.is_some_and(|bounds| FIRST_INDEX <= bounds.base_index) {
            sometimes!("store: a split is applied again after a crash");
        }
        if bounds.is_none_or(|bounds| bounds.base_index < FIRST_INDEX)
            || mutant!("split_resets_log")
        {
            self.log.append(first_log(region.id, self.log.state(region.id.0)))?;
        }
        let rng = self.rng.fork();
        let applied = ApplyState::FIRST;
        let mut peer =
            Peer::new(&self.config, self.log.clone(), own.id, region.clone(), applied, rng)?;
        peer.resolved = Progress::since_split(resolved_ts);
        if campaigns || region.peers.len() == 1 {
            peer.node.campaign();
        }
        self.ranges.insert(region.range.start.clone(), region.id);
        self.begin(peer);
        let (known, other): (VecDeque<_>, VecDeque<_>) =
            self.early.drain(..).partition(|message| message.region_id == region.id);
        self.early = other;
        for message in known {
            sometimes!("store: an early message reaches the region that a split has made");
            self.on_message(message)?;
        }
        Ok(())
    }

    /// The peer of a region is gone from here for good, and so are its data.
    pub(super) fn destroy(&mut self, region_id: RegionId) {
        let Some(mut peer) = self.end_peer(region_id) else { return };
        let own = peer.member();
        match peer.installing.take() {
            // The applier may be at it.
            Some(descriptor) => {
                let Descriptor { region, applied, .. } = *descriptor;
                self.remove_data(with_own(region, own), applied);
                // It may still have to apply a split from before the snapshot, which makes regions of the keys that this one has lost.
                if peer.is_initialised()
                    && let Some(destroying) = self.destroying.get_mut(&region_id)
                {
                    destroying.ranges.push(peer.region.range.clone());
                }
            }
            None if peer.is_initialised() => {
                self.remove_data(with_own(Arc::unwrap_or_clone(peer.region), own), peer.applied)
            }
            // There are no data. Its votes stay in the log.
            None => sometimes!("store: a peer without data is destroyed"),
        }
    }

    /// The peer of a region ends. Its data stay.
    pub(super) fn end_peer(&mut self, region_id: RegionId) -> Option<Box<Peer>> {
        self.wake(region_id);
        let mut peer = self.peers.remove(&region_id)?;
        peer.end(&mut self.out);
        self.out.push(Output::Gone { region_id });
        if self.ranges.get(&peer.region.range.start) == Some(&region_id) {
            self.ranges.remove(&peer.region.range.start);
        }
        self.forget_made(region_id, peer.node.storage().drop_snapshot());
        self.snapshots.sending.retain(|(region, _)| *region != region_id);
        Some(peer)
    }

    /// Has the data of a region removed, and everything that is known of it but a tombstone. Nobody lives there before.
    pub(super) fn remove_data(&mut self, region: Region, applied: ApplyState) {
        let ranges = vec![region.range.clone()];
        self.destroying.insert(region.id, Destroying { ranges: ranges.clone(), applied });
        self.out.push(Output::Apply(Task::Destroy { region, ranges }));
    }
}

/// The region for a tombstone, which remembers who lived here though that is no member any more.
fn with_own(mut region: Region, own: types::Peer) -> Region {
    let is_missing = region.peers.iter().all(|peer| peer.id != own.id);
    if is_missing && !mutant!("tombstone_forgets_who_lived_there") {
        region.peers.push(own);
    }
    region
}

/// The log of a new group. A vote that was given before is kept.
pub(super) fn first_log(region: RegionId, state: Option<Bytes>) -> LogBatch {
    let mut batch = LogBatch::new();
    batch.reset(region.0, FIRST_INDEX, FIRST_TERM);
    if state.is_none() {
        let hard_state = raft::HardState { term: FIRST_TERM, vote: 0, commit: FIRST_INDEX };
        batch.put_state(region.0, hard_state.encode());
    }
    batch
}
