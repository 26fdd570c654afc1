//! Applies the committed entries of all regions, batching their writes to the engine.
//!
//! The [`Applier`] owns the applied state. It receives entries in order, updates the engine and
//! returns the results. It never reads the Raft log or sends messages.
//!
//! An entry's data, region state and apply state are written in one atomic batch, so the applied
//! index always matches the data. The batch is not fsynced. The Raft log serves as the WAL, and
//! entries lost in a crash are applied again.
//!
//! Applying is deterministic: the effect of an entry depends only on the entry and the preceding
//! state. An entry is either applied or rejected, for example because the region epoch changed
//! after it was proposed. An entry that needs corrupt data halts its region until a snapshot
//! arrives. Any other engine failure stops the store.

mod changes;
mod deferred;
mod prefetch;
mod region;
mod replace;

use std::{collections::BTreeMap, fmt, sync::Arc};

use engine::{Engine, Snapshot, WriteBatch};
use raft::{ConfChange, Entry, EntryKind};
use runtime::blocking;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;
use types::{
    Bytes, KeyRange, Modify, PeerId, Region, RegionId, StoreId, TimeStamp, limits,
    marks::{mutant, sometimes},
    safe_points::KeyspaceSafePoints,
};

use crate::{
    admin::compact_log,
    command::{AdminCommand, Payload},
    error::{Error, Result},
    invariants::check_disjoint,
    merge_state::MergeState,
    snapshot::StoredSnapshot,
    split_check::RecordKind,
    state::{self, ApplyState, PeerState, RegionState},
    store::put_witnessed_marks,
};

pub use changes::{Changes, Written};
pub use prefetch::Prefetch;
pub(crate) use region::AppliedRegion;
pub use replace::{RangeJob, RangeJobResult};

/// Entries share an engine batch up to this many operations. The engine can apply such a batch in
/// place. During a long one it must keep a snapshot for readers, and copy every node that it changes.
const SHARED_BATCH_OPS: usize = 128;

/// The capacity of a batch that is expected to fill up. The last entry may exceed the limit.
const BATCH_CAPACITY: usize = SHARED_BATCH_OPS + SHARED_BATCH_OPS / 4;

/// The replicated state machine that interprets write commands. `storage` implements it for raw and
/// transactional commands.
pub trait StateMachine: Send {
    /// The result of applying a command.
    type Response: fmt::Debug + Send;

    /// Applies one command by adding its writes to `changes`. This must be deterministic, because
    /// every replica runs it.
    ///
    /// # Errors
    /// Returns only engine errors, and only before the command has had an effect. An invalid
    /// command must be reported in the response instead.
    fn apply(
        &mut self,
        command: &Bytes,
        changes: &mut Changes<'_>,
    ) -> Result<Self::Response, engine::Error>;

    /// Reads the data that applying `command` needs, so that the engine caches it.
    fn touch(_command: &Bytes, _snapshot: &dyn Snapshot) -> Result<(), engine::Error> {
        Ok(())
    }

    /// Returns true if applying `command` can take long even though the command is small. The poll
    /// thread never applies such a command itself.
    fn is_slow(_command: &[u8]) -> bool {
        false
    }

    /// Classifies a value of the `write` column family for a split check at the Unix time `now_ms`.
    fn record_kind(_record: &[u8], _now_ms: u64) -> RecordKind {
        RecordKind::ShortPut
    }

    /// Called before a snapshot replaces a region's data. `safe_point` is the snapshot's GC safe
    /// point, below which versions may be missing ([`Changes::raise_safe_point`]).
    fn before_install(&mut self, _safe_point: TimeStamp) {}

    /// Called before [`Self::before_install`] with the snapshot's safe points of keyspaces. If they
    /// raise any of the store's, returns the store's new safe points, which the applier persists.
    fn raise_keyspaces(&mut self, _: &KeyspaceSafePoints) -> Option<KeyspaceSafePoints> {
        None
    }

    /// Called when the region with the range `parent` splits into `regions`. Like a command, it may
    /// add writes to `changes`, and must be deterministic.
    fn on_split(
        &mut self,
        _parent: &KeyRange,
        _regions: &[Region],
        _changes: &mut Changes<'_>,
    ) -> Result<(), engine::Error> {
        Ok(())
    }

    /// Called when a split or a merge ends an epoch version of `region` after the entry `last`. Each
    /// successor takes over some of the keys, after the given index of its own log.
    fn on_version_end(&mut self, _region: &Region, _last: ApplyState, _: &[(&Region, u64)]) {}

    /// Called when a snapshot has replaced the data in a range, before any request can read it. Also
    /// called when the data of a destroyed peer has been deleted.
    fn after_replace(&mut self, _: &dyn Engine, _: &KeyRange) -> Result<(), engine::Error> {
        Ok(())
    }

    /// Called when the writes of all applied commands are in the engine.
    fn after_write(&mut self, _: &dyn Engine) -> Result<(), engine::Error> {
        Ok(())
    }
}

/// A unit of work for the applier. The tasks of a region run in submission order.
#[derive(Debug)]
pub enum Task {
    /// Registers a peer whose data is already in the engine.
    Register {
        /// The peer's region.
        region: Arc<Region>,
        /// The ID of this store's peer.
        peer_id: PeerId,
        /// The peer's apply state.
        applied: ApplyState,
    },
    /// Applies committed entries, which must directly follow the previously submitted ones.
    Entries {
        /// The region that committed the entries.
        region_id: RegionId,
        /// The peer that applies the entries.
        peer_id: PeerId,
        /// The committed entries, in log order.
        entries: Vec<Entry>,
    },
    /// Replaces a region's data with a snapshot.
    Install {
        /// The peer that installs the snapshot.
        peer_id: PeerId,
        /// The region's metadata in the snapshot.
        region: Region,
        /// The snapshot's index and term.
        applied: ApplyState,
        /// The snapshot's data, or the reason why it is unreadable.
        source: Box<Result<StoredSnapshot>>,
    },
    /// Completes the task that started a [`RangeJob`].
    Finish(RangeJobResult),
    /// Resumes the entries that have waited for a [`Prefetch`].
    Prefetched,
    /// Writes a tombstone for a destroyed peer and deletes its data.
    Destroy {
        /// The region to record in the tombstone.
        region: Region,
        /// The key ranges to delete. No other region on this store may overlap them.
        ranges: Vec<KeyRange>,
    },
    /// Makes a peer the only member of its region.
    ForceLeader {
        /// The surviving peer.
        peer_id: PeerId,
        /// The desired state of the region after recovery.
        region: Region,
    },
    /// Creates an empty region.
    CreateEmpty {
        /// The region's only peer.
        peer_id: PeerId,
        /// The region to create.
        region: Region,
    },
    /// Deletes leftover data that belongs to no region on this store. This task produces no result.
    Sweep {
        /// The key ranges to delete.
        ranges: Vec<KeyRange>,
    },
    /// Records that the store's promise not to vote has become shorter. This task produces no
    /// result. If a crash loses the record, the next process only waits longer.
    ShortenPromise {
        /// The duration of the promise.
        ticks: u32,
    },
    /// Lowers [`state::forgotten_id_max`]. This task produces no result. If a crash loses the
    /// record, the next process allocates another ID.
    BoundForgottenIds(PeerId),
    /// Compacts the tombstones of these regions. This task produces no result.
    CompactTombstones(Vec<RegionId>),
    /// Records the log marks of other stores. This task produces no result.
    SaveWitnessedMarks(Vec<(StoreId, u64)>),
}

/// The result of an applier task.
#[derive(Debug)]
pub struct Applied<A> {
    /// The task's region.
    pub region_id: RegionId,
    /// The peer for which the task ran.
    pub peer_id: PeerId,
    /// The apply state after the task.
    pub state: ApplyState,
    /// The results of the applied entries, in log order. No-op entries have no result.
    pub results: SmallVec<EntryResult<A>, 1>,
    /// The effects that the store must handle, in order.
    pub effects: Vec<Effect>,
    /// The amount of data written.
    pub written: Written,
}

impl<A> Applied<A> {
    /// Returns the result of a task that has one effect and applies no entries.
    pub(crate) fn from_effect(
        region_id: RegionId,
        peer_id: PeerId,
        state: ApplyState,
        effect: Effect,
    ) -> Self {
        let results = SmallVec::new();
        let written = Written::default();
        Applied { region_id, peer_id, state, results, effects: vec![effect], written }
    }
}

/// The result of one applied entry.
#[derive(Debug)]
pub struct EntryResult<A> {
    /// The entry's index.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
    /// The entry's outcome.
    pub outcome: Outcome<A>,
}

/// The outcome of applying an entry.
#[derive(Debug)]
pub enum Outcome<A> {
    /// The write command was applied, with this response from the state machine.
    Written(A),
    /// The admin command was applied and resulted in these regions.
    Changed(Vec<Region>),
    /// The entry had no effect, because the region epoch changed after it was proposed.
    EpochNotMatch,
    /// The entry had no effect, because the region takes part in a merge.
    Merging,
    /// The entry had no effect, because it is invalid for the given reason.
    Rejected(&'static str),
}

/// A side effect of a task that the store must handle, like TiKV's `ExecResult`.
#[derive(Clone, Debug)]
pub enum Effect {
    /// A conf change was applied and must be passed to the Raft node.
    ConfChange {
        /// The conf change, or a no-op change if it was rejected.
        change: ConfChange,
        /// The region after the change.
        region: Arc<Region>,
    },
    /// The region was split.
    Split {
        /// The resulting regions in key order. The first one keeps the parent's ID.
        regions: Vec<Arc<Region>>,
    },
    /// A merge was begun, sealed, declined or cancelled.
    MergeStep {
        /// The region after the step. Its range has not changed.
        region: Arc<Region>,
        /// The region's merge state after the step.
        merge: Option<MergeState>,
    },
    /// The region has absorbed its right neighbour, by a log entry or by a snapshot.
    Merged {
        /// The region after the merge.
        region: Arc<Region>,
        /// The neighbour, which no longer exists.
        source: Arc<Region>,
    },
    /// The Raft log can be truncated.
    CompactLog {
        /// The index of the last entry to remove.
        index: u64,
    },
    /// A snapshot has replaced the region's data.
    Installed {
        /// The region's metadata from the snapshot.
        region: Arc<Region>,
        /// The region's merge state from the snapshot.
        merge: Option<MergeState>,
    },
    /// The next entry needs corrupt or lost data, so the peer applies nothing until it installs a
    /// snapshot.
    Halted,
    /// A snapshot could not be installed, and the replica's data and records have been deleted. The
    /// peer keeps its log and its vote, and needs another snapshot.
    Discarded {
        /// The key ranges that a crash could still return to the replica.
        ranges: Vec<KeyRange>,
    },
    /// The data of a destroyed peer has been deleted.
    Destroyed,
    /// A [`Task::ForceLeader`] or [`Task::CreateEmpty`] has made this store's peer the region's
    /// only member. The store must now start the peer.
    Recovered {
        /// The recovered region.
        region: Arc<Region>,
    },
}

/// Runs apply tasks for all regions of a store.
pub struct Applier<M> {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) machine: M,
    /// The values are boxed because each task removes its region from the map and reinserts it.
    pub(crate) regions: FxHashMap<RegionId, Box<AppliedRegion>>,
    pub(crate) batch: WriteBatch,
    /// The jobs that the driver has not taken yet.
    jobs: Vec<RangeJob>,
    /// A buffer for the changes of one command.
    pub(crate) pending: Vec<Modify>,
    deferred: deferred::Deferred,
    /// The last index of each region in the prefetch that has just finished.
    prefetched: BTreeMap<RegionId, u64>,
}

impl<M> fmt::Debug for Applier<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Applier").field("regions", &self.regions.len()).finish_non_exhaustive()
    }
}

impl<M: StateMachine> Applier<M> {
    /// Creates an applier with no registered regions.
    pub fn new(engine: Arc<dyn Engine>, machine: M) -> Applier<M> {
        Applier {
            engine,
            machine,
            regions: FxHashMap::default(),
            batch: WriteBatch::new(),
            jobs: Vec::new(),
            pending: Vec::new(),
            deferred: Default::default(),
            prefetched: BTreeMap::new(),
        }
    }

    /// Runs `tasks`. On return, the writes of all results are in the engine but not fsynced. The
    /// caller must then [take the jobs](Applier::take_jobs) and [the prefetch](Applier::take_prefetch).
    /// A task that starts or depends on either has its result in a later call.
    ///
    /// # Errors
    /// Returns an error if the engine fails or an entry is missing or cannot be decoded. The store
    /// must then stop.
    pub fn apply(
        &mut self,
        tasks: impl IntoIterator<Item = Task, IntoIter: ExactSizeIterator>,
    ) -> Result<Vec<Applied<M::Response>>> {
        let tasks = tasks.into_iter();
        let mut results = Vec::with_capacity(tasks.len());
        let batch_ops = (4 * tasks.len()).min(BATCH_CAPACITY);
        for task in tasks {
            if self.batch.is_empty() {
                self.batch.reserve(batch_ops);
            }
            self.run_task(task, &mut results)?;

            // A flush is safe between tasks, because each one leaves its apply state in the batch.
            if self.is_batch_full() {
                self.flush()?;
            }
        }

        // The caller responds to clients with these results, so later reads must find the writes.
        self.flush()?;
        self.pending.shrink_to(SHARED_BATCH_OPS);
        self.machine.after_write(&*self.engine)?;
        Ok(results)
    }

    /// Checks the invariants that hold between successful calls to [`Applier::apply`]. The cost
    /// grows with the number of regions.
    ///
    /// # Errors
    /// Describes the first violation.
    pub fn check_invariants(&self) -> Result<(), String> {
        if !self.batch.is_empty() {
            return Err("applied writes are not in the engine".to_owned());
        }

        let mut ranges = Vec::with_capacity(self.regions.len());
        for (&id, replica) in &self.regions {
            replica.check_invariants(id)?;
            ranges.push((id, &replica.region.range));
        }

        // All regions share the engine, so overlapping replicas would overwrite each other's data.
        check_disjoint("applied", ranges)?;
        self.deferred.check_invariants()
    }

    fn run_task(&mut self, task: Task, results: &mut Vec<Applied<M::Response>>) -> Result<()> {
        let Some(task) = self.deferred.admit(task, &self.regions) else { return Ok(()) };
        match task {
            Task::Register { region, peer_id, applied } => {
                self.register(region, peer_id, applied)?;
            }
            Task::Entries { region_id, peer_id, entries } => {
                // Skip entries for a peer that was destroyed or replaced by a newer peer.
                let Some(mut replica) = self.regions.remove(&region_id) else { return Ok(()) };
                if replica.peer_id == peer_id {
                    results.push(self.apply_entries(&mut replica, entries)?);
                }
                self.regions.insert(region_id, replica);
            }
            Task::Install { peer_id, region, applied, source } => {
                self.start_install(peer_id, region, applied, source);
            }
            Task::Finish(result) => {
                results.extend(self.finish_job(result)?);
                // A released task may depend on another job too, so it must be admitted again.
                for task in self.deferred.on_job_finished() {
                    self.run_task(task, results)?;
                }
            }
            Task::Prefetched => {
                let (prefetched, tasks) = self.deferred.on_prefetched();
                self.prefetched = prefetched;
                for task in tasks {
                    self.run_task(task, results)?;
                }
                self.prefetched.clear();
            }
            Task::Destroy { region, ranges } => {
                results.extend(self.start_destroy(region, ranges));
            }
            Task::ForceLeader { peer_id, region } => {
                results.push(self.apply_force_leader(peer_id, region)?)
            }
            Task::CreateEmpty { peer_id, region } => {
                results.push(self.apply_create_empty(peer_id, region)?);
            }
            Task::Sweep { ranges } => self.start_sweep(ranges),
            Task::ShortenPromise { ticks } => state::put_promise_ticks(&mut self.batch, ticks),
            Task::SaveWitnessedMarks(marks) => put_witnessed_marks(&mut self.batch, &marks),
            Task::CompactTombstones(regions) => {
                // The compaction reads from the engine, which lacks the region states in the batch.
                self.flush()?;
                crate::tombstones::compact(&*self.engine.snapshot()?, &mut self.batch, regions)?;
            }
            Task::BoundForgottenIds(id) => {
                // After a crash, the next bound would be higher, and would reset further peers.
                state::put_forgotten_id_max(&mut self.batch, id);
                self.flush()?;
                if self.engine.has_space_to_flush() {
                    self.engine.sync()?;
                }
            }
        }
        Ok(())
    }

    fn register(
        &mut self,
        region: Arc<Region>,
        peer_id: PeerId,
        applied: ApplyState,
    ) -> Result<()> {
        let id = region.id;
        // Prefer the in-memory state, because the state of a new split child may not be in the
        // engine yet.
        let known = self.regions.remove(&id).filter(|replica| replica.peer_id == peer_id);
        let (safe_point, merge) = match known {
            Some(replica) => (replica.safe_point, replica.merge),
            None => {
                let snapshot = self.engine.snapshot()?;
                let merge = MergeState::load(&*snapshot, id)?.map(Box::new);
                (state::safe_point(&*snapshot, id)?, merge)
            }
        };

        let mut replica = AppliedRegion::new(region, peer_id, applied, safe_point);
        replica.merge = merge;
        self.regions.insert(id, Box::new(replica));
        Ok(())
    }

    /// Applies one region's committed entries, and adds the new apply state to the batch.
    fn apply_entries(
        &mut self,
        replica: &mut AppliedRegion,
        entries: Vec<Entry>,
    ) -> Result<Applied<M::Response>> {
        let region_id = replica.region.id;
        let peer_id = replica.peer_id;
        let mut results = SmallVec::with_capacity(entries.len());
        let mut effects = Vec::new();
        let mut written = Written::default();

        if mutant!("applied_index_before_its_effects")
            && let Some(last) = entries.last()
        {
            let state = ApplyState { index: last.index, term: last.term };
            state::put_apply_state(&mut self.batch, region_id, state);
            self.flush()?;
        }

        // A prefetched entry may wait for the disk, or a cache that is too small would stop its region.
        let last_prefetched = self.prefetched.get(&region_id).copied().unwrap_or(0);

        for (position, entry) in entries.iter().enumerate() {
            let index = entry.index;
            let term = entry.term;

            // Not every command is idempotent, so an entry must not run twice. Raft delivers
            // ahead of the applier, so entries can also follow a removal or a halt.
            if index <= replica.applied.index || replica.is_removed || replica.is_halted {
                continue;
            }

            // The applied index comes from the engine and the entries from the Raft log, so a disk
            // that has lost writes can leave a gap.
            let applied = replica.applied.index;
            if index != applied + 1 {
                return Err(Error::Gap { region: region_id, applied, base: index - 1 });
            }

            // Each batch carries the apply state that matches its data.
            if self.is_batch_full() {
                state::put_apply_state(&mut self.batch, region_id, replica.applied);
                self.flush()?;
                self.batch.reserve(BATCH_CAPACITY);
            }

            let epoch = replica.region.epoch;
            let outcome = match entry.kind {
                EntryKind::Normal => {
                    // All regions share the applier, so one read from disk would delay them all.
                    let mut apply =
                        || self.apply_normal(replica, entry, &mut effects, &mut written);
                    let outcome =
                        if index > last_prefetched { blocking::in_memory(apply) } else { apply() };

                    // A command reads before it writes, so a failed entry has had no effect.
                    match outcome {
                        Err(Error::Engine(engine::Error::NotInMemory)) => {
                            sometimes!("store: applier defers entries that need the disk");
                            assert_eq!(
                                replica.region.epoch, epoch,
                                "an entry that will run again must not have changed its region"
                            );
                            let entries = entries[position..].to_vec();
                            self.deferred
                                .on_miss(replica, Task::Entries { region_id, peer_id, entries });
                            break;
                        }
                        // The other replicas can read their copies and apply the entry. Rejecting
                        // or skipping it here would make this replica diverge from them.
                        Err(Error::Engine(error)) if error.is_corrupt_data() => {
                            replica.is_halted = true;
                            effects.push(Effect::Halted);
                            break;
                        }
                        // A merge lacks its source's data, so its entry does not count as applied.
                        Ok(_) if replica.is_halted => break,
                        outcome => outcome?,
                    }
                }
                EntryKind::ConfChange => {
                    // Other replicas may be able to decode the entry, so it cannot be skipped.
                    let change = ConfChange::decode(&entry.data)
                        .map_err(|error| Error::corrupt(region_id, error))?;
                    Some(self.apply_conf_change(replica, change, &mut effects)?)
                }
            };

            // A proposer retries a rejected command, and relies on it having had no effect.
            assert!(
                replica.region.epoch == epoch || matches!(outcome, Some(Outcome::Changed(_))),
                "only a successful admin command may change the region epoch"
            );

            // A rejected entry advances the applied index too, because every replica rejects it.
            replica.applied = ApplyState { index, term };
            if let Some(outcome) = outcome {
                results.push(EntryResult { index, term, outcome });
            }
        }

        // The applied index shares a batch with the data. If a crash could keep one without the
        // other, the restart would skip entries or apply them twice.
        state::put_apply_state(&mut self.batch, region_id, replica.applied);
        Ok(Applied { region_id, peer_id, state: replica.applied, results, effects, written })
    }

    /// Applies a write or an admin command. Returns `None` for a leader's no-op entry.
    fn apply_normal(
        &mut self,
        replica: &mut AppliedRegion,
        entry: &Entry,
        effects: &mut Vec<Effect>,
        written: &mut Written,
    ) -> Result<Option<Outcome<M::Response>>> {
        // Commands derive their own log index from the apply state.
        assert_eq!(entry.index, replica.applied.index + 1, "entries must be applied in log order");

        let region_id = replica.region.id;
        let payload =
            Payload::decode(&entry.data).map_err(|error| Error::corrupt(region_id, error))?;

        match payload {
            Payload::Noop => Ok(None),
            // The target of the merge may already serve these keys on another store. It would miss
            // any write that is applied here.
            _ if replica.is_sealed() => {
                sometimes!("store: entry is rejected because its region is sealed");
                Ok(Some(Outcome::Merging))
            }
            // The leader checked the epoch when it proposed the write, but a split may have been
            // ahead of it in the log. A conf change moves no keys, so only the version matters.
            Payload::Write { version, .. }
                if version != replica.region.epoch.version
                    && !mutant!("write_applied_after_a_split") =>
            {
                sometimes!("store: write is rejected at apply time");
                Ok(Some(Outcome::EpochNotMatch))
            }
            Payload::Write { command, .. } => {
                let mut changes = Changes::new(
                    &*self.engine,
                    &mut self.batch,
                    &mut self.pending,
                    region_id,
                    replica.applied,
                    &mut replica.safe_point,
                );
                let response = self.machine.apply(&command, &mut changes)?;
                *written += changes.finish()?;
                Ok(Some(Outcome::Written(response)))
            }
            Payload::Admin { epoch, command } => Ok(Some(match command {
                AdminCommand::Split { children } => {
                    self.apply_split(replica, epoch, &children, effects)?
                }
                AdminCommand::CompactLog { index } => compact_log::apply(replica, index, effects),
                AdminCommand::Merge(step) => self.apply_merge(replica, epoch, step, effects)?,
            })),
        }
    }

    pub(crate) fn put_region(&mut self, region: &Region) {
        let state = RegionState { state: PeerState::Normal, region: region.clone() };
        state::put_region_state(&mut self.batch, &state);
    }

    fn is_batch_full(&self) -> bool {
        self.batch.len() >= SHARED_BATCH_OPS || self.batch.bytes() > limits::WRITE_BATCH_BYTES_MAX
    }

    fn flush(&mut self) -> Result<()> {
        if !self.batch.is_empty() {
            self.engine.write(std::mem::take(&mut self.batch))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
