//! Split: divides a region at one or more keys. The parent keeps its ID and the keys before the
//! first split key.
//!
//! `store/placement/split_checker.rs` decides when to split, and the scheduler allocates the new
//! IDs.

use std::sync::Arc;

use types::{
    KeyRange, Peer as Member, PeerId, Region, RegionEpoch, RegionId, TimeStamp,
    limits::SPLIT_REGIONS_MAX,
    marks::{mutant, sometimes},
};

use crate::{
    apply::{AppliedRegion, Applier, Changes, Effect, Outcome, StateMachine, Task},
    command::{AdminCommand, Payload, SplitChild},
    error::Result,
    events::Output,
    known_ids::is_id_collision,
    peer::{Peer, resolved::Progress},
    region_event::RegionEventKind,
    request::{Admission, Token},
    state::{self, ApplyState, FIRST_INDEX, PeerState},
    store::{AfterSync, Store, initial_log},
    tombstones::is_destroyed,
};

impl Peer {
    /// Proposes a split. `used_id` is the result of [`Store::find_used_id`].
    pub(crate) fn propose_split(
        &mut self,
        epoch: RegionEpoch,
        children: Vec<SplitChild>,
        used_id: Option<RegionId>,
        token: Token,
    ) -> Admission {
        if let Some(id) = used_id
            && self.is_leader()
            && epoch == self.region.epoch
        {
            sometimes!("store: split is rejected because a child's ID is in use");
            let reason = format!("cannot split: new region ID {id} is already in use");
            return Err(self.invalid(&reason).into());
        }
        self.check_leader_and_epoch(epoch)?;
        if let Some(reason) = split_error(&self.region.range, self.region.peers.len(), &children) {
            return Err(self.invalid(reason).into());
        }

        self.flush_locks().map_err(|error| self.rejection(error))?;
        let command = AdminCommand::Split { children };
        let result = self.node.propose(Payload::Admin { epoch, command }.encode());
        if let Ok((index, _)) = result {
            self.proposed_admin.split_index = index;
        }
        self.track_proposal(result, token)
    }
}

impl<M: StateMachine> Applier<M> {
    /// Applies a split. The parent keeps the keys before the first split key. Each child is a new
    /// Raft group with peers on the same stores as the parent.
    pub(crate) fn apply_split(
        &mut self,
        replica: &mut AppliedRegion,
        epoch: RegionEpoch,
        children: &[SplitChild],
        effects: &mut Vec<Effect>,
    ) -> Result<Outcome<M::Response>> {
        if epoch != replica.region.epoch {
            return Ok(Outcome::EpochNotMatch);
        }
        if replica.merge.is_some() {
            return Ok(Outcome::Merging);
        }
        let parent = replica.region.clone();
        if let Some(reason) = split_error(&parent.range, parent.peers.len(), children) {
            return Ok(Outcome::Rejected(reason));
        }

        // The state machine may add writes of its own to the split.
        let regions = split_regions(&parent, children);
        let mut changes = Changes::new(
            &*self.engine,
            &mut self.batch,
            &mut self.pending,
            parent.id,
            replica.applied,
            &mut replica.safe_point,
        );
        self.machine.on_split(&parent.range, &regions, &mut changes)?;
        changes.finish()?;

        let mut successors = Vec::from_iter(regions.iter().map(|region| (region, FIRST_INDEX)));
        successors[0].1 = replica.applied.index;
        self.machine.on_version_end(&parent, replica.applied, &successors);

        // Shrink the parent.
        let shared: Vec<Arc<Region>> = regions.iter().cloned().map(Arc::new).collect();
        replica.region = shared[0].clone();
        self.put_region(&shared[0]);

        // Create this store's replica of each child. No data moves, because all regions share the
        // engine.
        let store =
            parent.peers.iter().find(|peer| peer.id == replica.peer_id).map(|peer| peer.store_id);
        let snapshot = self.engine.snapshot()?;
        for region in &shared[1..] {
            let Some(local_peer) = store.and_then(|store| region.peer_on(store)) else { continue };

            // Skip the child if a different region on this store has the same ID. Also skip the child
            // if its peer on this store was already destroyed, because a recreated peer would have
            // lost its votes and acknowledged entries.
            let is_collision =
                state::region_state(&*snapshot, region.id)?.is_some_and(|existing| {
                    existing.state == PeerState::Normal
                        && is_id_collision(&existing.region, &region.range.start)
                });
            if is_collision || is_destroyed(&*snapshot, region.id, *local_peer)? {
                continue;
            }

            self.put_region(region);
            state::put_apply_state(&mut self.batch, region.id, ApplyState::FIRST);
            if replica.safe_point != TimeStamp::ZERO {
                state::put_safe_point(&mut self.batch, region.id, replica.safe_point);
            }
            let child = AppliedRegion::new(
                region.clone(),
                local_peer.id,
                ApplyState::FIRST,
                replica.safe_point,
            );
            self.regions.insert(region.id, Box::new(child));
        }

        effects.push(Effect::Split { regions: shared });
        Ok(Outcome::Changed(regions))
    }
}

/// The state of the parent's peer when it has applied a split. The default is a stopped peer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Parent {
    /// The children of a leader campaign, and its store reports the split to the scheduler.
    pub(crate) is_leader: bool,
    /// Whether the split is newer than any log that the store has lost.
    pub(crate) is_repaired: bool,
    /// The resolved timestamp, which the children inherit.
    pub(crate) resolved_ts: TimeStamp,
}

impl<A> Store<A> {
    /// Returns the first child region ID that is already in use on this store.
    pub(crate) fn find_used_id(&self, children: &[SplitChild]) -> Option<RegionId> {
        let snapshot = self.cx.engine.snapshot();
        let is_used = |id: &RegionId| {
            let is_local = self.cx.peers.contains_key(id) || self.cx.log.bounds(id.0).is_some();
            // Treat an engine error as a used ID. The error will stop the store, and no split may
            // proceed in the meantime.
            let Ok(snapshot) = &snapshot else { return true };
            let has_no_state = matches!(state::region_state(&**snapshot, *id), Ok(None));
            is_local || !has_no_state
        };
        children.iter().map(|child| child.region_id).find(is_used)
    }

    /// Creates the children of an applied split. The first element of `regions` is the parent.
    pub(crate) fn post_apply_split(
        &mut self,
        regions: &[Arc<Region>],
        parent: Parent,
    ) -> Result<()> {
        for child in &regions[1..] {
            self.regions.reserve_unsynced(child.range.clone());
            self.after_sync.push(AfterSync::ReleaseRange(child.range.clone()));
            self.create_child(regions[0].id, child, parent)?;
        }
        if parent.is_leader {
            let regions = regions.iter().map(|region| Region::clone(region)).collect();
            self.cx.out.push(Output::ReportSplit { regions });
        }
        Ok(())
    }

    /// Creates this store's peer of a region that a split produced.
    fn create_child(
        &mut self,
        parent_id: RegionId,
        region: &Arc<Region>,
        parent: Parent,
    ) -> Result<()> {
        let store = self.cx.config.store_id;
        let Some(local_peer) = region.peer_on(store).copied() else { return Ok(()) };

        // If a different region has the child's ID, keep that region and delete the child's data.
        let same_id_peer = self.cx.peers.get(&region.id);
        if same_id_peer
            .is_some_and(|existing| is_id_collision(&existing.region, &region.range.start))
        {
            sometimes!("store: split finds a different region with a child's ID");
            let ranges = vec![region.range.clone()];
            self.cx.out.push(Output::Apply(Task::Sweep { ranges }));
            return Ok(());
        }
        if !self.clear_peer_for_child(region, local_peer)? {
            return Ok(());
        }

        // After a crash, the child's log may already exist although the engine lost the split.
        let bounds = self.cx.log.bounds(region.id.0);
        let has_log = bounds.is_some_and(|bounds| bounds.base_index >= FIRST_INDEX);
        if has_log {
            sometimes!("store: split is replayed after a crash");
        }
        if !has_log || mutant!("split_resets_log") {
            if parent.is_repaired {
                self.unmark_new_peer(region.id)?;
            } else {
                self.reset_if_forgotten(region.id, local_peer.id)?;
            }
            self.cx.log.append(initial_log(region.id, self.cx.log.state(region.id.0)))?;
        }

        let peer = self.create_peer(local_peer.id, region.clone(), ApplyState::FIRST)?;
        peer.resolved = Progress::inherit(parent.resolved_ts);
        if parent.is_leader || region.has_quorum(|member| member.id == local_peer.id) {
            peer.node.campaign();
        }
        self.record_event(
            region,
            local_peer.id,
            RegionEventKind::CreatedBySplit { parent: parent_id },
        );

        // Deliver the vote requests of peers on stores that applied the split earlier.
        for message in self.take_early_votes(region.id) {
            sometimes!("store: buffered vote request is delivered to a split child");
            self.on_message(message)?;
        }
        Ok(())
    }

    /// Removes any peer that a message created for the child before the split was applied. If
    /// `local_peer` has already been removed from the child region, deletes the child's data and
    /// returns false.
    fn clear_peer_for_child(&mut self, region: &Region, local_peer: Member) -> Result<bool> {
        // A snapshot may have created the child's peer before the parent applied the split, and
        // that peer may since have been removed.
        let snapshot = self.cx.engine.snapshot()?;
        let tombstone = state::region_state(&*snapshot, region.id)?
            .filter(|existing| existing.is_tombstone_for(local_peer.id, local_peer.store_id));
        let mut was_removed = is_destroyed(&*snapshot, region.id, local_peer)?;

        if let Some(existing) = self.cx.peers.get_mut(&region.id) {
            // A message created this peer before the split was applied. Its votes stay in the log.
            sometimes!("store: split replaces a peer created by a message");
            was_removed |= local_peer.id < existing.id;
            existing.abort_requests(&mut self.cx.out);
            self.regions.remove(&existing.region);
            self.hibernator.wake(&mut self.cx, region.id);
            self.cx.peers.remove(&region.id);
        }

        if was_removed {
            // No peer owns the child's data. If the region has a newer peer on this store, a
            // message recreates it after the data is deleted.
            sometimes!("store: split finds that the child's peer was already removed");
            let last = tombstone.map_or_else(|| Region::clone(region), |existing| existing.region);
            self.remove_data(
                Region { range: region.range.clone(), ..last },
                ApplyState::FIRST,
                None,
            );
        }
        Ok(!was_removed)
    }
}

/// Returns `region` and the right-hand neighbours that it may have split off since epoch version
/// `version`. `starting_at` looks up a local region by its start key.
pub(crate) fn split_successors(
    region: &Region,
    version: u64,
    starting_at: impl Fn(&[u8]) -> Option<Region>,
) -> Vec<Region> {
    let next = |last: &Region| {
        if last.range.end.is_empty() {
            return None;
        }
        starting_at(&last.range.end).filter(|next| next.epoch.version > version)
    };

    // A split raises the version by one per child, but a merge can raise it by any amount.
    let children = region.epoch.version.saturating_sub(version).min(u64::from(SPLIT_REGIONS_MAX));
    std::iter::successors(Some(region.clone()), next).take(1 + children as usize).collect()
}

/// Returns the regions that result from a split, in key order.
fn split_regions(parent: &Region, children: &[SplitChild]) -> Vec<Region> {
    let version = parent.epoch.version + children.len() as u64;
    let epoch = RegionEpoch { version, ..parent.epoch };

    let mut regions = vec![Region {
        range: KeyRange::new(parent.range.start.clone(), children[0].start.clone()),
        epoch,
        ..Region::clone(parent)
    }];

    // Each child ends where the next one starts.
    let ends = children[1..].iter().map(|child| &child.start).chain([&parent.range.end]);
    for (child, end) in children.iter().zip(ends) {
        let successor = |(peer, id): (&Member, &PeerId)| Member { id: *id, ..*peer };
        regions.push(Region {
            id: child.region_id,
            range: KeyRange::new(child.start.clone(), end.clone()),
            epoch,
            peers: parent.peers.iter().zip(&child.peer_ids).map(successor).collect(),
        });
    }
    regions
}

/// Returns the reason why a split of `range` is invalid, or `None` if it is valid. `peers` is the
/// parent's peer count.
fn split_error(range: &KeyRange, peers: usize, children: &[SplitChild]) -> Option<&'static str> {
    if children.is_empty() {
        return Some("cannot split: no split keys given");
    }

    let mut previous_start = &range.start;
    for child in children {
        if child.start <= *previous_start || !range.contains(&child.start) {
            return Some(
                "cannot split: split keys must be ascending and strictly inside the region",
            );
        }
        if child.peer_ids.len() != peers {
            return Some("cannot split: each new region must have as many peers as the parent");
        }
        previous_start = &child.start;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::tests::child;

    #[test]
    fn invalid_splits_are_rejected() {
        let range = KeyRange::new("a", "z");
        assert_eq!(split_error(&range, 2, &[child()]), None);
        for (range, peers, children) in [
            (KeyRange::new("a", "z"), 2, vec![]),
            (KeyRange::new("m", "z"), 2, vec![child()]),
            (KeyRange::new("a", "m"), 2, vec![child()]),
            (KeyRange::new("a", "z"), 3, vec![child()]),
            (KeyRange::new("a", "z"), 2, vec![child(), child()]),
        ] {
            assert!(split_error(&range, peers, &children).is_some(), "{range:?} {children:?}");
        }
    }
}
