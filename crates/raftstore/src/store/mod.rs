//! All peers of one store, as one step machine.
//!
//! [`Store::step`] takes one input; [`Store::turn`] then does what has come of all of them: one Ready of every peer that
//! has one, their log writes in one batch, as often as there is more. Nothing here waits. What must be waited for is an
//! output now and an input later: the sync of the log, the application of entries, the making of snapshots.
//!
//! A store and its applier are two machines so that entries are applied while others are being replicated. The store
//! believes what the applier has told it; who reads looks into the engine itself.

mod alone;
mod hand_over;
mod hibernate;
mod in_out;
mod life;
mod log_gc;
mod look;
mod messages;
mod open;
mod reads;
mod reports;
mod requests;
mod resolved;
mod snapshots;
mod splits;
mod worklist;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::Bound::{Excluded, Unbounded},
    sync::Arc,
};

use engine::{Engine, Snapshot as EngineSnapshot};
use raft_log::{LogBatch, RaftLog, Ticket};
use rustc_hash::FxHashMap;
use types::{
    Bytes, KeyRange, PeerId, Region, RegionError, RegionId,
    marks::{mutant, sometimes},
};

use crate::{
    apply::{Applied, Effect},
    config::StoreConfig,
    error::{Error, Result},
    message::StoreMessage,
    peer::Peer,
    state::{self, ApplyState},
};

pub use in_out::{DiskRoom, Input, Output, Response, Token};
pub use open::bootstrap;
pub(crate) use reports::Reported;
pub use requests::{Request, RequestKind};
pub(crate) use splits::Extent;

use worklist::Worklist;

/// What has to be durable in the engine first.
#[derive(Debug)]
enum AfterSync {
    /// Then the log may be compacted.
    Compact(RegionId, PeerId, u64),
    /// Then the log of a region that is gone may go.
    Remove(RegionId),
    /// Then the file of a snapshot may go.
    Forget(RegionId, ApplyState),
    /// Then nobody comes back to these keys who was there before.
    Settle(KeyRange),
    /// Then the only peer of a region may begin.
    Begin(Region, ApplyState),
}

/// A region whose peer here is being destroyed.
#[derive(Debug)]
struct Destroying {
    /// Its keys, and those that it had when the applier was last heard of.
    ranges: Vec<KeyRange>,
    /// How far it was.
    applied: ApplyState,
}

/// All peers of a store.
pub struct Store<A> {
    config: StoreConfig,
    engine: Arc<dyn Engine>,
    log: RaftLog,
    rng: runtime::Rng,
    /// Boxed: the map is at most full, and a peer has more than a kilobyte.
    peers: FxHashMap<RegionId, Box<Peer>>,
    /// The regions that are initialised here, by their first keys. They never overlap.
    ranges: BTreeMap<Bytes, RegionId>,
    /// Peers that may have a Ready.
    dirty: Worklist,
    /// Peers that get ticks; the others sleep (`hibernate.rs`). Who has fallen asleep is in it until the next tick.
    awake: Worklist,
    sleepers: hibernate::Sleepers,
    /// Peers whose Readies wait for the disk.
    flying: Worklist,
    /// Regions whose peer here is being destroyed: nobody new lives there before that is durable.
    destroying: BTreeMap<RegionId, Destroying>,
    /// Keys that splits have given to regions of their own: until that is durable, a start may find the old region with
    /// them and apply its entries again.
    unsettled: Vec<KeyRange>,
    /// Regions whose peers here are about to go on alone (`alone.rs`).
    resting: BTreeMap<RegionId, alone::Resting>,
    /// The regions of snapshots that were accepted in this turn: after it, their peers say that they install them.
    accepted: Vec<Region>,
    /// The first votes for regions that a split is going to make here.
    early: VecDeque<StoreMessage>,
    after_sync: Vec<AfterSync>,
    /// Those of a sync that is under way.
    syncing: Option<Vec<AfterSync>>,
    /// Regions that the scheduler is told of, by the tick of each period in which it is (`reports.rs`).
    reporting: BTreeSet<(u64, RegionId)>,
    /// Regions that may have grown too much: they are looked at with the next check (`splits.rs`).
    grown: BTreeSet<RegionId>,
    /// Regions that are to be looked at, and how many are being looked at.
    to_check: BTreeSet<RegionId>,
    checking: usize,
    snapshots: snapshots::Snapshotting,
    resolving: resolved::Resolving,
    /// Requests of followers whose timestamps are not noted yet (`reads.rs`), and the number of the last one.
    held_reads: VecDeque<reads::HeldRead>,
    last_held: u64,
    /// It is about to stop.
    leaving: Option<Box<hand_over::HandOver>>,
    disk_room: DiskRoom,
    ticks: u64,
    out: Vec<Output<A>>,
}

impl<A> std::fmt::Debug for Store<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("id", &self.config.store_id)
            .field("peers", &self.peers.len())
            .finish_non_exhaustive()
    }
}

impl<A> Store<A> {
    /// Takes one input.
    ///
    /// # Errors
    /// The store can't go on.
    pub fn step(&mut self, input: Input<A>) -> Result<()> {
        match input {
            Input::Tick => self.tick(),
            Input::TimeLost => {
                // Who sleeps has none.
                for region_id in self.awake.take() {
                    self.awake.note(region_id);
                    let Some(peer) = self.peers.get_mut(&region_id) else { continue };
                    if peer.leads() {
                        peer.node.forget_lease();
                        self.dirty.note(region_id);
                    }
                }
            }
            Input::Message(message) => self.on_message(*message)?,
            Input::Request(request) => self.on_request(request)?,
            Input::LogSynced(ticket) => {
                self.on_log_synced(ticket);
                self.apply_rests(ticket)?;
            }
            Input::Applied(applied) => {
                for applied in applied {
                    self.on_applied(applied)?;
                }
            }
            Input::EngineSynced => self.on_engine_synced()?,
            Input::DiskRoom(room) => self.disk_room = room,
            Input::ReportAll => self.report_all(),
            Input::HandOver { stopping } => self.on_hand_over(stopping),
            Input::RegionKnown(region) => self.on_region_known(&region),
            Input::Resolve { since, ts, held } => self.on_resolve(since, ts, &held),
            Input::ReadNoted(number) => self.on_read_noted(number)?,
            Input::SnapshotMade { region_id, descriptor } => {
                self.on_snapshot_made(region_id, descriptor);
            }
            Input::SnapshotSent { region_id, to, arrived } => {
                self.on_snapshot_sent(region_id, to, arrived);
            }
            Input::SplitChecked { region_id, epoch, found } => {
                self.on_split_checked(region_id, epoch, found);
            }
            Input::Unreachable { region_id, peer } => {
                if let Some(own) = self.peers.get_mut(&region_id) {
                    own.node.report_unreachable(peer.0);
                    self.dirty.note(region_id);
                }
            }
        }
        Ok(())
    }

    /// Does what has come of the inputs so far, and says what is to be done.
    ///
    /// # Errors
    /// The store can't go on.
    pub fn turn(&mut self) -> Result<Vec<Output<A>>> {
        let mut must_sync = false;
        self.ask_of_reads();
        while !self.dirty.is_empty() {
            let dirty = self.dirty.take();
            let mut batch = LogBatch::new();
            let mut persisting = Vec::new();
            for &region_id in &dirty {
                let Some(peer) = self.peers.get_mut(&region_id) else { continue };
                let (snapshots, most) = (&mut self.snapshots, self.config.snapshots_sending_max);
                let may_send = |to| snapshots.may_send(region_id, to, most);
                if let Some(ready) = peer.take_ready(&mut batch, &mut self.out, may_send)? {
                    must_sync |= ready.must_sync;
                    persisting.push((region_id, ready));
                }
            }
            let ticket = match batch.is_empty() {
                true => {
                    // A log that has failed hands out no entries. Peers that have some to apply would ask again for ever.
                    self.log.check()?;
                    self.log.durable()
                }
                false => self.log.append(batch)?,
            };
            let durable = self.log.durable();
            for (region_id, ready) in persisting {
                let Some(peer) = self.peers.get_mut(&region_id) else { continue };
                peer.appended(ready, ticket);
                // Those that wait for nothing.
                let is_alone = peer.region.peers.len() == 1;
                let durable = match is_alone && mutant!("alone_answers_before_sync") {
                    true => ticket,
                    false => durable,
                };
                peer.synced(durable, &mut self.out);
                if peer.is_flying() {
                    self.flying.note(region_id);
                }
            }
            for region_id in dirty {
                self.make_snapshot_if_wanted(region_id);
                let Some(peer) = self.peers.get_mut(&region_id) else { continue };
                peer.publish(self.ticks, &mut self.out);
                if peer.is_removed && !peer.leads() {
                    self.destroy(region_id);
                } else if peer.node.has_ready() {
                    self.dirty.note(region_id);
                }
            }
        }
        self.accepted.clear();
        if must_sync {
            self.out.push(Output::SyncLog);
        }
        if self.syncing.is_none() && !self.after_sync.is_empty() {
            self.syncing = Some(std::mem::take(&mut self.after_sync));
            self.out.push(Output::SyncEngine);
        }
        // The next turn mostly says as much.
        let room = Vec::with_capacity(self.out.len());
        Ok(std::mem::replace(&mut self.out, room))
    }

    /// A peer begins, and is awake.
    fn begin(&mut self, peer: Peer) {
        let region_id = peer.region_id();
        self.peers.insert(region_id, Box::new(peer));
        self.awake.note(region_id);
        self.dirty.note(region_id);
    }

    fn tick(&mut self) {
        self.ticks += 1;
        let looks = self.ticks.is_multiple_of(u64::from(self.config.log_gc_ticks.max(1)));
        let (mut lost, mut news) = (Vec::new(), Vec::new());
        let (mut idle, mut drowsy) = (Vec::new(), Vec::new());
        let patience = self.config.stale_ticks;
        let until_sleep = hibernate::patience(&self.config, self.peers.len() - self.sleeping());
        for region_id in self.awake.take() {
            let peer = self.peers.get_mut(&region_id).filter(|peer| peer.sleeps_under.is_none());
            let Some(peer) = peer else { continue };
            self.awake.note(region_id);
            peer.idle = peer.idle.saturating_add(1);
            peer.leaderless = if peer.leads() { 0 } else { peer.leaderless + 1 };
            if patience <= peer.leaderless {
                peer.leaderless = 0;
                lost.push(region_id);
            }
            if looks && peer.leads() {
                log_gc::compact_if_long(&self.config, &self.log, peer);
            }
            if looks && peer.node.storage().has_snapshot() {
                let patience = self.config.snapshot_ticks;
                if let Some(applied) = snapshots::drop_if_unused(peer, self.ticks, patience) {
                    self.out.push(Output::ForgetMade { region_id, applied });
                }
            }
            if reports::has_news(&self.config, peer) {
                news.push(region_id);
            }
            // Who falls asleep need not say any more that it is there.
            if hibernate::is_idle(&self.config, until_sleep, peer)
                && self.sleepers.hears_all(&self.config, self.ticks, peer)
            {
                idle.push(region_id);
                continue;
            }
            peer.node.tick();
            // Most followers have only grown older.
            if peer.leads() || peer.node.has_ready() {
                self.dirty.note(region_id);
            }
            if peer.is_drowsy {
                drowsy.push(region_id);
            }
        }
        for region_id in lost {
            self.ask_membership(region_id);
        }
        for region_id in news {
            self.report_progress(region_id, true);
        }
        self.report_due();
        if self.ticks.checked_rem(self.config.split_check_ticks.into()) == Some(0) {
            self.check_grown();
        }
        self.let_sleep(idle);
        for region_id in drowsy {
            self.nod_off(region_id);
        }
        self.watch_sleepers();
        self.shrink_sleepers();
        self.resolve_some();
        self.hand_over_some();
    }

    fn on_log_synced(&mut self, ticket: Ticket) {
        for region_id in self.flying.take() {
            let Some(peer) = self.peers.get_mut(&region_id) else { continue };
            if peer.synced(ticket, &mut self.out) && peer.node.has_ready() {
                self.dirty.note(region_id);
            }
            if peer.is_flying() {
                self.flying.note(region_id);
            }
        }
    }

    fn on_applied(&mut self, applied: Applied<A>) -> Result<()> {
        let region_id = applied.region_id;
        if applied.effects.iter().any(|effect| matches!(effect, Effect::Destroyed)) {
            self.after_sync.push(AfterSync::Remove(region_id));
            if let Some(Destroying { applied, .. }) = self.destroying.get(&region_id) {
                self.after_sync.push(AfterSync::Forget(region_id, *applied));
            }
            return Ok(());
        }
        let Some(peer) = self.peers.get_mut(&region_id).filter(|peer| peer.id == applied.peer_id)
        else {
            return self.on_applied_by_gone(&applied.effects, applied.state);
        };
        let effects = applied.effects.clone();
        let (epoch, resolved_ts) = (peer.region.epoch, peer.resolved.ts());
        peer.extent.grow(applied.written);
        let mut splits = Vec::new();
        for effect in &effects {
            let before = peer.region.range.clone();
            if let Some(applied) = peer.take_effect(effect, applied.state.index) {
                self.out.push(Output::ForgetMade { region_id, applied });
            }
            match effect {
                Effect::CompactLog { index } if mutant!("log_compacted_before_engine_sync") => {
                    let mut batch = LogBatch::new();
                    batch.compact_to(region_id.0, *index);
                    self.log.append(batch)?;
                }
                Effect::CompactLog { index } => {
                    let compact = AfterSync::Compact(region_id, peer.id, *index);
                    self.after_sync.push(compact);
                }
                Effect::Installed { .. } if mutant!("snapshot_forgotten_before_engine_sync") => {
                    let applied = applied.state;
                    self.out.push(Output::ForgetSnapshot { region_id, applied });
                }
                Effect::Installed { .. } => {
                    let forget = AfterSync::Forget(region_id, applied.state);
                    self.after_sync.push(forget);
                }
                Effect::Split { regions } => splits.push(regions.clone()),
                Effect::Members { .. } | Effect::Destroyed | Effect::Alone { .. } => {}
            }
            if peer.region.range != before || matches!(effect, Effect::Installed { .. }) {
                peer.extent.forget();
                let range = peer.region.range.clone();
                if self.ranges.get(&before.start) == Some(&region_id) {
                    self.ranges.remove(&before.start);
                }
                self.ranges.insert(range.start, region_id);
            }
        }
        peer.on_applied(applied, &mut self.out);
        let (leads, is_drowsy) = (peer.leads(), peer.is_drowsy);
        // Of a follower that has only applied more there is nothing to say.
        if leads || !effects.is_empty() || peer.node.has_ready() {
            self.dirty.note(region_id);
        }
        let is_changed = peer.region.epoch != epoch;
        if leads && peer.extent.is_due(&self.config.split) {
            self.grown.insert(region_id);
        }
        if is_drowsy {
            self.nod_off(region_id);
        }
        self.report_progress(region_id, is_changed);
        for regions in splits {
            self.begin_children(&regions, leads, resolved_ts)?;
            if leads {
                let regions = regions.iter().map(|region| Region::clone(region)).collect();
                self.out.push(Output::WasSplit { regions });
            }
        }
        Ok(())
    }

    fn on_engine_synced(&mut self) -> Result<()> {
        let mut batch = LogBatch::new();
        for after in self.syncing.take().unwrap_or_default() {
            match after {
                AfterSync::Compact(region_id, peer_id, index) => {
                    let lives = self.peers.get(&region_id).is_some_and(|peer| peer.id == peer_id);
                    let last = self.log.bounds(region_id.0).map_or(0, |bounds| bounds.last_index);
                    if lives && index <= last {
                        batch.compact_to(region_id.0, index);
                    }
                }
                AfterSync::Remove(region_id) => {
                    // Who lives here by now is a later peer, and the log is its own (see `begin_child`).
                    if !self.peers.contains_key(&region_id) {
                        batch.remove(region_id.0);
                    }
                    self.destroying.remove(&region_id);
                }
                AfterSync::Begin(region, applied) => self.begin_alone(region, applied)?,
                AfterSync::Forget(region_id, applied) => {
                    self.out.push(Output::ForgetSnapshot { region_id, applied });
                }
                AfterSync::Settle(range) => {
                    if let Some(at) = self.unsettled.iter().position(|other| *other == range) {
                        self.unsettled.swap_remove(at);
                    }
                }
            }
        }
        if !batch.is_empty() {
            self.log.append(batch)?;
        }
        Ok(())
    }

    /// Whether keys of `range` are in an initialised region of this store, other than `except`.
    fn overlaps(&self, range: &KeyRange, except: RegionId) -> bool {
        if mutant!("overlap_is_not_checked") {
            return false;
        }
        let end = match range.end.is_empty() {
            true => Unbounded,
            false => Excluded(&range.end[..]),
        };
        // They never overlap each other: from the end of `range` back, whoever ends before it is the last to look at.
        for (_, id) in self.ranges.range::<[u8], _>((Unbounded, end)).rev() {
            let Some(peer) = self.peers.get(id) else { continue };
            let end = &peer.region.range.end;
            if !end.is_empty() && *end <= range.start {
                return false;
            }
            if *id != except {
                return true;
            }
        }
        false
    }
}

/// The region that a read may look at, in a snapshot of the engine that was taken after [`Output::Read`].
///
/// Entries of a later term than the read's must not be shown: their leader may answer reads from what it has applied, which
/// may be less, as long as nobody has asked it.
///
/// # Errors
/// The region has changed, or is gone, or has a later leader. `Err(Err(_))`: the engine failed.
pub fn check_read(
    snapshot: &dyn EngineSnapshot,
    region_id: RegionId,
    version: u64,
    term: u64,
) -> Result<Region, Result<RegionError, Error>> {
    let found = state::region_state(snapshot, region_id).map_err(|error| Err(error.into()))?;
    match found {
        Some(found)
            if found.state == state::PeerState::Normal || mutant!("read_of_a_tombstone") =>
        {
            if found.region.epoch.version != version && !mutant!("read_without_region_check") {
                sometimes!("store: a read is refused in the snapshot because of a split");
                return Err(Ok(RegionError::EpochNotMatch { regions: vec![found.region] }));
            }
            let applied =
                state::apply_state(snapshot, region_id).map_err(|error| Err(error.into()))?;
            if applied.is_some_and(|applied| term < applied.term) {
                sometimes!("store: a read is refused in the snapshot because of a later leader");
                return Err(Ok(RegionError::NotLeader { region: region_id, leader: None }));
            }
            Ok(found.region)
        }
        _ => {
            sometimes!("store: a read is refused in the snapshot because the peer is gone");
            Err(Ok(RegionError::RegionNotFound { region: region_id }))
        }
    }
}
