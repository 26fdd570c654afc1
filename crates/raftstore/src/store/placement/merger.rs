//! Drives the merges of a store's regions. `admin/merge.rs` describes the protocol.
//!
//! A store plays up to three parts in a merge:
//!
//! - The source's leader pauses writes, collects an acknowledgement from every store, and proposes
//!   `Seal` or `Decline`.
//! - Every store acknowledges once it has durably applied `Begin` and the source's log.
//! - The target's leader proposes `Commit` or `Cancel`, according to the source's decision.
//!
//! Only the merge states are durable. A new leader starts its part again.

use std::collections::{BTreeMap, BTreeSet};

use types::{
    Peer as Member, Region, RegionEpoch, RegionError, RegionId, StoreId,
    marks::{mutant, sometimes},
};

use crate::{
    admin::merge::{MergeCommand, supersedes},
    apply::Effect,
    known_ids::is_id_collision,
    merge_state::{MergeId, MergePoint, MergeState},
    message::MessageBody,
    peer::Peer,
    store::{AfterSync, Context, Output, RequestKind, Store, liveness::hibernate::Hibernator},
};

/// The number of stale checks for which a source stays pinned after the recovery of its target.
/// With the default settings this is a minute, and the source's recovery follows within seconds.
const RECOVERY_PIN_CHECKS: u64 = 20;

/// The merges in which this store's regions take part.
#[derive(Debug, Default)]
pub(crate) struct Merger {
    /// The applier's merge states, by region. An entry outlives a stopped peer until the applier
    /// reports that it has dropped the region, because the applier may still commit the merge.
    pending: BTreeMap<RegionId, Pending>,
    /// The pauses of the sources that this store leads.
    pauses: BTreeMap<RegionId, Pause>,
    /// The acknowledgements that leaders have requested from this store, by source.
    checks: BTreeMap<RegionId, Check>,
    /// The sources whose target was recovered without them, each with its epoch and the tick of the
    /// recovery. The merge may have been committed on the lost stores. The scheduler then shows the
    /// source as absorbed, although this store has the last copy of its keys.
    left_by_recovery: BTreeMap<RegionId, (RegionEpoch, u64)>,
}

/// A region's part in a pending merge.
#[derive(Debug)]
struct Pending {
    state: MergeState,
    /// The tick at which this store learned of the state.
    since: u64,
    /// The term in which this store last proposed `Commit` or `Cancel`, or 0.
    proposed_term: u64,
    /// Whether the scheduler has shown that the source can no longer be sealed.
    has_source_moved_on: bool,
}

/// A source leader's attempt to seal its region.
#[derive(Debug)]
struct Pause {
    point: MergePoint,
    term: u64,
    epoch: RegionEpoch,
    /// The tick at which the pause started.
    since: u64,
    /// The tick at which the leader last requested acknowledgements.
    requested_at: Option<u64>,
    acknowledged: BTreeSet<StoreId>,
    /// The proposed `Seal` or `Decline`, if any.
    decision: Option<Decision>,
}

/// The log entry with which a source's leader ends a pause.
#[derive(Clone, Copy, Debug)]
struct Decision {
    index: u64,
    is_seal: bool,
}

/// A leader's request for an acknowledgement.
#[derive(Debug)]
struct Check {
    point: MergePoint,
    leader: Member,
    /// The tick at which the leader last sent the request.
    requested_at: u64,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Applying,
    Syncing,
    Durable,
}

impl Merger {
    /// Records a region's merge state.
    pub(crate) fn set_state(&mut self, region_id: RegionId, state: Option<MergeState>, now: u64) {
        let Some(state) = state else {
            self.pending.remove(&region_id);
            return;
        };
        if self.state(region_id) != Some(&state) {
            let pending =
                Pending { state, since: now, proposed_term: 0, has_source_moved_on: false };
            self.pending.insert(region_id, pending);
        }
    }

    /// Updates the merge states from an effect that the applier reported for `region_id`.
    pub(crate) fn observe(&mut self, region_id: RegionId, effect: &Effect, now: u64) {
        match effect {
            Effect::MergeStep { merge, .. } | Effect::Installed { merge, .. } => {
                self.set_state(region_id, merge.clone(), now);
            }
            Effect::Merged { source, .. } => {
                self.pending.remove(&region_id);
                self.pending.remove(&source.id);
            }
            Effect::Destroyed | Effect::Discarded { .. } => _ = self.pending.remove(&region_id),
            Effect::Recovered { .. } => {
                let ended = self.pending.remove(&region_id);
                if let Some(source) = ended.as_ref().and_then(|ended| ended.state.source()) {
                    self.left_by_recovery.insert(source.id, (source.epoch, now));
                }
            }
            Effect::ConfChange { .. }
            | Effect::Split { .. }
            | Effect::CompactLog { .. }
            | Effect::Halted => {}
        }
    }

    pub(crate) fn state(&self, region_id: RegionId) -> Option<&MergeState> {
        self.pending.get(&region_id).map(|pending| &pending.state)
    }

    /// Returns the merges that this store's targets wait for, each with its source.
    fn merges(&self) -> impl Iterator<Item = (MergeId, &Region)> {
        self.pending.iter().filter_map(|(target, pending)| match &pending.state {
            MergeState::Target { source, index } => {
                Some((MergeId { target: *target, index: *index }, source))
            }
            MergeState::Sealed(_) => None,
        })
    }

    /// Returns the target on this store that waits to absorb `region`, if any.
    fn target_of(&self, region: &Region) -> Option<RegionId> {
        let mut merges = self.merges();
        let found =
            merges.find(|(_, source)| source.id == region.id && source.epoch == region.epoch);
        found.map(|(id, _)| id.target)
    }

    /// Returns whether a target on this store or unsafe recovery may still need the data of
    /// `region`. A newer region with the same keys does not destroy a pinned region.
    pub(crate) fn is_pinned(&self, region: &Region) -> bool {
        self.target_of(region).is_some()
            || self.left_by_recovery.get(&region.id).is_some_and(|(at, _)| *at == region.epoch)
    }

    /// Returns whether the region is the target or the source of a pending merge.
    pub(crate) fn involves(&self, region_id: RegionId) -> bool {
        self.pending.contains_key(&region_id)
            || self.merges().any(|(_, source)| source.id == region_id)
    }

    /// Returns whether the region's leader must not append entries, so that it can be sealed.
    pub(crate) fn is_paused(&self, region_id: RegionId) -> bool {
        let pause = self.pauses.get(&region_id);
        pause.is_some_and(|pause| pause.decision.is_none_or(|decision| decision.is_seal))
    }

    /// Returns whether a merge would drop new in-memory locks of the region.
    pub(crate) fn holds_locks_closed(&self, region_id: RegionId) -> bool {
        self.involves(region_id) || self.is_paused(region_id)
    }

    /// Returns the error for a request that a merge does not allow right now.
    pub(crate) fn admit(&self, peer: &Peer, kind: &RequestKind) -> Result<(), RegionError> {
        let region_id = peer.region_id();
        let is_blocked = match kind {
            RequestKind::Write { .. } => peer.is_sealed,
            RequestKind::Split { .. }
            | RequestKind::ConfChange { .. }
            | RequestKind::Merge { .. } => self.pending.contains_key(&region_id),
            _ => return Ok(()),
        };

        if self.is_paused(region_id) {
            return Err(peer.not_leader());
        }
        if is_blocked {
            return Err(peer.merge_in_progress());
        }
        Ok(())
    }

    /// Keeps merging regions awake, and asks the scheduler about merges that take long.
    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>, hibernator: &mut Hibernator) {
        for (region_id, pending) in &self.pending {
            let source = pending.state.source();
            hibernator.wake(cx, *region_id);
            if let Some(source) = source {
                hibernator.wake(cx, source.id);
            }

            let age = cx.ticks - pending.since;
            let Some(peer) = cx.peers.get(region_id).filter(|peer| peer.is_leader()) else {
                continue;
            };
            // A target's store may lack the source's replica. A sealed source may have been
            // absorbed everywhere except on the stores that installed a later snapshot.
            if age.is_multiple_of(u64::from(cx.config.stale_ticks.max(1))) {
                let region = source.unwrap_or(&peer.region);
                let start_key = region.range.start.clone();
                cx.out.push(Output::FetchRegion { region_id: region.id, start_key });
            }
        }

        // Expire the checks that no leader repeats, and the pins that recovery left.
        let timeout = cx.config.merge_pause_ticks;
        self.checks.retain(|_, check| cx.ticks <= check.requested_at + timeout);
        let timeout = RECOVERY_PIN_CHECKS * u64::from(cx.config.stale_ticks);
        self.left_by_recovery.retain(|_, (_, since)| cx.ticks <= *since + timeout);
    }

    /// Notes the merges whose source can no longer be sealed, according to a region from the
    /// scheduler.
    pub(crate) fn on_region_fetched(&mut self, region: &Region) {
        for pending in self.pending.values_mut() {
            pending.has_source_moved_on |= pending.state.source().is_some_and(|source| {
                let is_same =
                    region.id == source.id && !is_id_collision(source, &region.range.start);
                (is_same && is_after(region.epoch, source.epoch)) || supersedes(region, source)
            });
        }
    }

    /// Takes the next step of every merge that can make progress.
    pub(crate) fn advance<A>(&mut self, cx: &mut Context<A>, after_sync: &mut Vec<AfterSync>) {
        if self.pending.is_empty() && self.pauses.is_empty() {
            return;
        }

        self.start_pauses(cx);
        for source in self.pauses.keys().copied().collect::<Vec<_>>() {
            self.advance_pause(cx, source);
        }
        self.sync_for_checks(cx, after_sync);
        for id in self.merges().map(|(id, _)| id).collect::<Vec<_>>() {
            self.finish_merge(cx, id);
        }
    }

    // The source's leader.

    /// Drops the pauses that have ended, and pauses the sources that a local target waits for.
    fn start_pauses<A>(&mut self, cx: &mut Context<A>) {
        self.pauses.retain(|source, pause| {
            let Some(peer) = cx.peers.get(source) else { return false };
            let is_decided =
                pause.decision.is_some_and(|decision| peer.applied.index >= decision.index);
            let is_same = peer.node.term() == pause.term && peer.region.epoch == pause.epoch;
            peer.is_leader() && is_same && !is_decided
        });

        let mut started = Vec::new();
        for (id, source) in
            self.merges().filter(|(_, source)| !self.pauses.contains_key(&source.id))
        {
            let Some(peer) = cx.peers.get_mut(&source.id) else { continue };
            if peer.is_up_to_date() && peer.region.epoch == source.epoch && !peer.is_sealed {
                // If Raft rejects the flush, the next call tries again.
                if peer.flush_locks().is_err() {
                    continue;
                }
                cx.dirty.push(source.id);

                let pause = Pause {
                    point: MergePoint { id, last: peer.node.last_index() },
                    term: peer.node.term(),
                    epoch: source.epoch,
                    since: cx.ticks,
                    requested_at: None,
                    acknowledged: BTreeSet::new(),
                    decision: None,
                };
                started.push((source.id, pause));
            }
        }
        self.pauses.extend(started);
    }

    /// Proposes `Seal` or `Decline` if the outcome is known, and requests the missing
    /// acknowledgements otherwise.
    fn advance_pause<A>(&mut self, cx: &mut Context<A>, source: RegionId) {
        let Some(pause) = self.pauses.get_mut(&source) else { return };
        let Some(peer) = cx.peers.get_mut(&source) else { return };
        if pause.decision.is_some() {
            return;
        }

        // Decline if the source is in another merge, its log has grown, the pause has timed out or
        // a store is unreachable. Seal once every store has acknowledged.
        let point = pause.point;
        let must_decline = self.pending.contains_key(&source)
            || peer.node.last_index() != point.last
            || cx.ticks >= pause.since + cx.config.merge_pause_ticks
            || !cx.links.are_all_reachable(&cx.config, cx.ticks, peer);
        let needed = if mutant!("merge_needs_only_a_quorum") {
            peer.region.peers.len() / 2 + 1
        } else {
            peer.region.peers.len()
        };
        if must_decline || pause.acknowledged.len() >= needed {
            let step = if must_decline { MergeCommand::Decline } else { MergeCommand::Seal(point) };
            // If Raft rejects the proposal, the next call proposes it again.
            if let Ok((index, _)) = peer.propose_merge_step(step) {
                pause.decision = Some(Decision { index, is_seal: !must_decline });
                cx.dirty.push(source);
            }
            return;
        }

        // An acknowledgement names only an index, so that index must be committed first.
        if peer.applied.index < point.last || pause.requested_at == Some(cx.ticks) {
            return;
        }

        // Request the missing acknowledgements once per tick, including this store's own.
        pause.requested_at = Some(cx.ticks);
        peer.node.broadcast_commit();
        cx.dirty.push(source);
        let leader = peer.member();
        for to in &peer.region.peers {
            if to.id != leader.id && !pause.acknowledged.contains(&to.store_id) {
                cx.out.push(peer.message_to(*to, MessageBody::CheckMerge(point)));
            }
        }
        self.on_check(cx, source, leader, point);
    }

    /// Records a store's acknowledgement.
    pub(crate) fn on_acknowledged(&mut self, source: RegionId, from: StoreId, point: MergePoint) {
        if let Some(pause) = self.pauses.get_mut(&source).filter(|pause| pause.point == point) {
            pause.acknowledged.insert(from);
        }
    }

    // Every store.

    /// Handles a leader's request for an acknowledgement.
    pub(crate) fn on_check<A>(
        &mut self,
        cx: &mut Context<A>,
        source: RegionId,
        leader: Member,
        point: MergePoint,
    ) {
        let known = self.checks.get(&source).filter(|check| check.point == point);
        let stage = known.map_or(Stage::Applying, |check| check.stage);
        self.checks.insert(source, Check { point, leader, requested_at: cx.ticks, stage });
        if stage == Stage::Durable {
            self.on_engine_synced(cx, source, point);
        }
    }

    /// Requests an engine sync for each check whose entries are applied. Without the sync, a
    /// restarted store could replay the target's `Commit` before the source's last writes.
    fn sync_for_checks<A>(&mut self, cx: &Context<A>, after_sync: &mut Vec<AfterSync>) {
        let mut ready = Vec::new();
        for (id, source) in self.merges() {
            let Some(check) = self.checks.get(&source.id) else { continue };
            let is_applied = cx.peers.get(&source.id).is_some_and(|peer| {
                let is_current = peer.lifecycle.is_active() && peer.region.epoch == source.epoch;
                // A snapshot of the source must not arrive after the target has taken its keys.
                is_current && peer.applied.index >= check.point.last && !peer.node.needs_snapshot()
            });
            if check.point.id == id && check.stage == Stage::Applying && is_applied {
                ready.push((source.id, check.point));
            }
        }

        for (source, point) in ready {
            self.checks.entry(source).and_modify(|check| check.stage = Stage::Syncing);
            after_sync.push(AfterSync::AcknowledgeMerge(source, point));
        }
    }

    /// Sends the acknowledgement for a check whose entries are now durable in the engine.
    pub(crate) fn on_engine_synced<A>(
        &mut self,
        cx: &mut Context<A>,
        source: RegionId,
        point: MergePoint,
    ) {
        let check = self.checks.get_mut(&source).filter(|check| check.point == point);
        let (Some(check), Some(peer)) = (check, cx.peers.get(&source)) else { return };
        check.stage = Stage::Durable;
        if check.leader.id == peer.id {
            self.on_acknowledged(source, cx.config.store_id, point);
        } else {
            cx.out.push(peer.message_to(check.leader, MessageBody::CheckMergeResponse(point)));
        }
    }

    // The target's leader.

    /// Proposes `Commit` if the source is sealed for this merge, or `Cancel` if it never will be.
    fn finish_merge<A>(&mut self, cx: &mut Context<A>, id: MergeId) {
        let Some(target) = cx.peers.get(&id.target).filter(|peer| peer.is_up_to_date()) else {
            return;
        };
        let Some(pending) = self.pending.get(&id.target) else { return };
        let Some(source) = pending.state.source() else { return };
        if pending.proposed_term == target.node.term() {
            return;
        }

        // Learn the source's decision from its local replica, or else from the scheduler.
        let local = cx.peers.get(&source.id).map(|peer| &peer.region);
        let local = local.filter(|local| !is_id_collision(local, &source.range.start));
        let has_timed_out = mutant!("merge_is_cancelled_on_timeout")
            && cx.ticks > pending.since + cx.config.merge_pause_ticks / 4;
        let cancel = MergeCommand::Cancel { index: id.index };
        let step = match self.state(source.id) {
            Some(MergeState::Sealed(point)) if point.id == id => MergeCommand::Commit(*point),
            // The source is left over from an earlier merge.
            Some(MergeState::Sealed(_)) if local.is_some_and(|it| **it == *source) => cancel,
            _ if local.is_some_and(|local| is_after(local.epoch, source.epoch)) => cancel,
            _ if pending.has_source_moved_on || has_timed_out => {
                sometimes!("store: target learns of the source's decision from the scheduler");
                cancel
            }
            _ => return,
        };

        // If Raft rejects the proposal, the next call proposes it again.
        let Some(target) = cx.peers.get_mut(&id.target) else { return };
        if let Ok((_, term)) = target.propose_merge_step(step) {
            self.pending.entry(id.target).and_modify(|pending| pending.proposed_term = term);
            cx.dirty.push(id.target);
        }
    }
}

impl<A> Store<A> {
    /// Returns the target that must be recovered before `source`, if any. The log of a target
    /// without a leader may hold a `Commit`, which stops the store if the source has changed.
    pub(crate) fn target_to_recover_first(&self, source: &Region) -> Option<RegionId> {
        let is_leaderless = |target: &RegionId| {
            self.cx.peers.get(target).is_none_or(|peer| !peer.knows_live_leader())
        };
        self.merger.target_of(source).filter(is_leaderless)
    }

    /// Returns whether the reset replica of `target` on `store` must wait for the end of a merge.
    /// That store may have forgotten the source's entries that it has acknowledged. The repaired
    /// replica would then halt at `Commit`.
    ///
    /// The store that leads the source does not wait. It has the source's whole log, and only it can
    /// decide the merge, which it learns of from the repaired target.
    pub(crate) fn merge_delays_repair(&self, target: RegionId, store: StoreId) -> bool {
        let Some(source) = self.merger.state(target).and_then(MergeState::source) else {
            return false;
        };
        let source = self.cx.peers.get(&source.id);
        let leader = source.and_then(|peer| peer.find(peer.node.role().leader));
        leader.is_none_or(|leader| leader.store_id != store)
    }
}

/// Returns whether a region has changed since it had the epoch `earlier`.
fn is_after(epoch: RegionEpoch, earlier: RegionEpoch) -> bool {
    epoch.conf_ver > earlier.conf_ver || epoch.version > earlier.version
}
