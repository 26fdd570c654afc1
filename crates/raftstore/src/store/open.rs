//! Opens a store from its persisted state, and recovers from a crash.
//!
//! Applying entries does not fsync the engine. After a crash the engine can therefore lag behind
//! the Raft log, and the log is replayed from the applied index. Recovery relies on three
//! invariants:
//!
//! - There is no gap between a region's applied index and its log, except during a snapshot
//!   installation. The store fails to open if entries are missing.
//! - If a region's log starts after the applied index, a snapshot was being installed and its file
//!   still exists. This also holds if the engine only has the tombstone of an earlier peer.
//! - A log without a region state belongs to a split that was lost from the engine, and replaying
//!   the split recreates the region. The store may also have the file of a snapshot that it
//!   rejected before the split, at the same log position. The snapshot's key range distinguishes
//!   the two cases: if the range overlaps another local region, the log belongs to a split.

use std::sync::Arc;

use engine::{Engine, WriteBatch};
use raft_log::{LogBatch, RaftLog};
use types::{
    Region, RegionId,
    marks::{mutant, sometimes},
};

use super::{
    Context, Output, Store, initial_log,
    liveness::{hibernate::Hibernator, promises::Promises},
    rollback::LogMarks,
    snapshot::installs,
};
use crate::{
    admin::merge::{put_absorbed, supersedes},
    apply::Task,
    config::StoreConfig,
    error::{Error, Result},
    merge_state::MergeState,
    snapshot::Snapshots,
    state::{self, ApplyState, FIRST_INDEX, PeerState},
};

/// Writes the initial regions of a store to the engine in one batch, and fsyncs it.
///
/// # Errors
/// Returns an error if the engine fails.
pub fn bootstrap(engine: &dyn Engine, regions: &[Region]) -> Result<()> {
    let mut batch = WriteBatch::new();
    for region in regions {
        let normal = state::RegionState { state: PeerState::Normal, region: region.clone() };
        state::put_region_state(&mut batch, &normal);
        state::put_apply_state(&mut batch, region.id, ApplyState::FIRST);
    }
    engine.write(batch)?;
    engine.sync()?;
    Ok(())
}

/// Tombstones the source of each merge whose target was installing a snapshot from after the merge.
/// The target resumes the installation, and [`Store::sweep`] deletes the source's other keys.
fn remove_absorbed_sources(engine: &dyn Engine, log: &RaftLog, files: &Snapshots) -> Result<()> {
    let snapshot = engine.snapshot()?;
    let mut batch = WriteBatch::new();
    let live_region = |id| {
        let found = state::region_state(&*snapshot, id)?;
        Ok::<_, Error>(found.filter(|it| it.state == PeerState::Normal).map(|it| it.region))
    };

    for target in log.regions().into_iter().map(RegionId) {
        let Some(MergeState::Target { source, .. }) = MergeState::load(&*snapshot, target)? else {
            continue;
        };
        let Some(bounds) = log.bounds(target.0) else { continue };
        let position = ApplyState { index: bounds.base_index, term: bounds.base_term };
        if live_region(target)?.is_some()
            && let Some(installing) = files.find_received(target, position)?
            && let Some(source) = live_region(source.id)?
            && supersedes(&installing.region, &source)
        {
            sometimes!("store: snapshot of a merged region resumes after a crash");
            put_absorbed(&mut batch, &source);
        }
    }

    if !batch.is_empty() {
        engine.write(batch)?;
        engine.sync()?;
    }
    Ok(())
}

/// Marks the rebuilds that a crash has undone as incomplete, so that their installations resume. The
/// other replicas may have been removed while the rebuilt one was intact.
fn reopen_lost_rebuilds(engine: &dyn Engine, log: &RaftLog, files: &Snapshots) -> Result<()> {
    let corrupt = engine.corrupt_ranges();
    if corrupt.is_empty() {
        return Ok(());
    }

    let snapshot = engine.snapshot()?;
    let mut batch = WriteBatch::new();
    for state::RegionState { state, region } in state::region_states(&*snapshot)? {
        let Some(bounds) = log.bounds(region.id.0) else { continue };
        let position = ApplyState { index: bounds.base_index, term: bounds.base_term };
        if state == PeerState::Normal
            && corrupt.iter().any(|range| range.overlaps(&region.range))
            && state::apply_state(&*snapshot, region.id)? == Some(position)
        {
            let before = ApplyState { index: position.index - 1, ..position };
            match files.is_installable(region.id, position) {
                Ok(true) => state::put_apply_state(&mut batch, region.id, before),
                Ok(false) => {}
                Err(error) => tracing::warn!(region = region.id.0, %error, "cannot resume rebuild"),
            }
        }
    }

    if !batch.is_empty() {
        engine.write(batch)?;
        engine.sync()?;
    }
    Ok(())
}

impl<A> Store<A> {
    /// Opens the store persisted in `engine`, `log` and `snapshots`. The first call to
    /// [`Store::handle_ready`] returns its initial outputs.
    ///
    /// # Errors
    /// Returns an error if the persisted state is corrupt or inconsistent.
    pub fn open(
        config: StoreConfig,
        engine: Arc<dyn Engine>,
        log: RaftLog,
        snapshots: &Snapshots,
        rng: runtime::Rng,
    ) -> Result<Store<A>> {
        // A killed process may have left engine writes that are not durable. The code below deletes
        // logs and snapshot files based on the engine's contents, so make those contents durable
        // first.
        engine.sync()?;
        reopen_lost_rebuilds(&*engine, &log, snapshots)?;
        installs::discard_unreadable(&*engine, &log, snapshots)?;
        remove_absorbed_sources(&*engine, &log, snapshots)?;

        let promises = Promises::open(&config, &*engine)?;
        let mut store = Store::new(config, engine, log, promises, rng);
        store.forgotten_id_max = state::forgotten_id_max(&*store.cx.engine.snapshot()?)?;
        store.marks = LogMarks::load(&store.cx.log, &*store.cx.engine.snapshot()?)?;
        store.promises.update_timing(&mut store.cx);
        store.open_regions(snapshots)?;
        store.delete_unused_snapshots(snapshots);
        store.restore_repairs();
        store.watchdog.tick(&mut store.cx);
        Ok(store)
    }

    /// Creates a store without peers.
    fn new(
        config: StoreConfig,
        engine: Arc<dyn Engine>,
        log: RaftLog,
        promises: Promises,
        mut rng: runtime::Rng,
    ) -> Self {
        let hibernator = Hibernator::new(rng.u64());
        Store {
            cx: Context {
                config,
                engine,
                log,
                log_hold: Default::default(),
                links: Default::default(),
                peers: Default::default(),
                dirty: Default::default(),
                awake: Default::default(),
                ticks: 0,
                peer_ticks: 0,
                out: Vec::new(),
            },
            regions: Default::default(),
            rng,
            unpersisted: Default::default(),
            early_votes: Default::default(),
            force_leaders: Default::default(),
            forgotten_id_max: Default::default(),
            tombstones: Default::default(),
            marks: Default::default(),
            has_unproven_log: false,
            after_sync: Vec::new(),
            syncing: None,
            truncations: Default::default(),
            log_gc: Default::default(),
            fetcher: Default::default(),
            elections: 0,
            disk_space: Default::default(),
            apply_queue: Default::default(),
            large_writes: Default::default(),
            backlog: Default::default(),
            local_status: Default::default(),
            promises,
            full_followers: Default::default(),
            rates: Default::default(),
            slow_disk: Default::default(),
            repairs: Default::default(),
            shedding: Default::default(),
            hibernator,
            reporter: Default::default(),
            split_checker: Default::default(),
            merger: Default::default(),
            snapshots: Default::default(),
            arrived_snapshots: Vec::new(),
            resolver: Default::default(),
            watchdog: Default::default(),
            prober: Default::default(),
            follower_reads: Default::default(),
            atomic_writes: Default::default(),
            drain: None,
            region_events: None,
        }
    }

    /// Restores every region that has a state in the engine or a Raft log.
    fn open_regions(&mut self, snapshots: &Snapshots) -> Result<()> {
        let snapshot = self.cx.engine.snapshot()?;
        let records = state::region_states(&*snapshot)?;
        let live_regions: Vec<&Region> = records
            .iter()
            .filter(|record| record.state == PeerState::Normal)
            .map(|record| &record.region)
            .collect();
        self.queue_merged_tombstones(&records, &live_regions);

        for record in &records {
            let region = &record.region;
            let applied = state::apply_state(&*snapshot, region.id)?;
            match record.state {
                PeerState::Tombstone => {
                    self.finish_tombstone(region, applied, &live_regions, snapshots)?;
                }
                PeerState::Normal => {
                    let applied = applied.unwrap_or(ApplyState::FIRST);
                    self.open_peer(region.clone(), applied, snapshots)?;
                    if let Some(peer) = self.cx.peers.get_mut(&region.id) {
                        peer.size.is_restored = true;
                    }
                    let merge = MergeState::load(&*snapshot, region.id)?;
                    self.restore_merge(region.id, merge);
                }
            }
        }

        self.open_orphans(snapshots)?;
        if !records.is_empty() {
            self.sweep();
        }
        Ok(())
    }

    /// Lets the tombstones be compacted whose logs are gone, and whose keys a live region has taken.
    fn queue_merged_tombstones(&mut self, records: &[state::RegionState], live: &[&Region]) {
        let mut live = live.to_vec();
        live.sort_unstable_by_key(|region| &region.range.start);

        let is_merged = |record: &&state::RegionState| {
            let region = &record.region;
            let after = live.partition_point(|other| other.range.start <= region.range.start);
            record.state == PeerState::Tombstone
                && live[..after].last().is_some_and(|owner| supersedes(owner, region))
                && self.cx.log.bounds(region.id.0).is_none()
        };
        let merged = records.iter().filter(is_merged).map(|record| record.region.id);
        self.tombstones.add(merged, self.cx.log.durable());
    }

    /// Resumes the merge in which a restored peer takes part.
    fn restore_merge(&mut self, region_id: RegionId, merge: Option<MergeState>) {
        let merge = merge.filter(|_| !mutant!("restart_forgets_merge"));
        if let Some(peer) = self.cx.peers.get_mut(&region_id) {
            peer.is_sealed = merge.as_ref().is_some_and(MergeState::is_sealed);
        }
        self.merger.set_state(region_id, merge, 0);
    }

    /// Deletes data that belongs to no region. Such data can remain if a crash interrupts the
    /// installation of a snapshot that shrinks a region. The resumed installation clears only the
    /// new, smaller range.
    fn sweep(&mut self) {
        let ranges = self.regions.gaps();
        if !ranges.is_empty() {
            self.cx.out.push(Output::Apply(Task::Sweep { ranges }));
        }
    }

    /// Finishes destroying a tombstoned peer, whose data or log may remain after a crash.
    fn finish_tombstone(
        &mut self,
        region: &Region,
        applied: Option<ApplyState>,
        live_regions: &[&Region],
        snapshots: &Snapshots,
    ) -> Result<()> {
        // The apply state is deleted after the data, so without it only the log can remain.
        let Some(applied) = applied else { return self.remove_tombstone_log(region, snapshots) };

        // Other regions may now own part of the range, and their data must not be deleted.
        let is_free = live_regions.iter().all(|other| !other.range.overlaps(&region.range));
        let ranges = if is_free { vec![region.range.clone()] } else { Vec::new() };
        sometimes!("store: peer destruction resumes after a crash");
        self.regions.reserve_destroying(region.id, vec![region.range.clone()], applied);
        self.cx.out.push(Output::Apply(Task::Destroy { region: region.clone(), ranges }));
        Ok(())
    }

    /// Removes the log of a tombstoned region, unless the log belongs to a newer peer.
    fn remove_tombstone_log(&mut self, region: &Region, snapshots: &Snapshots) -> Result<()> {
        let Some(bounds) = self.cx.log.bounds(region.id.0) else { return Ok(()) };
        if bounds.base_index < FIRST_INDEX {
            // The log holds only the votes of a newer, uninitialized peer. Keep it.
            return Ok(());
        }

        // The log may belong to a newer peer that has acknowledged a snapshot. In that case the
        // snapshot must be installed.
        let position = ApplyState { index: bounds.base_index, term: bounds.base_term };
        let local_peer_id =
            |region: &Region| region.peer_on(self.cx.config.store_id).map(|peer| peer.id);
        if let Some(descriptor) = snapshots.find_received(region.id, position)?
            && local_peer_id(&descriptor.region) > local_peer_id(region)
        {
            return self.resume_install(descriptor);
        }

        let mut batch = LogBatch::new();
        batch.remove(region.id.0);
        self.cx.log.append(batch)?;
        Ok(())
    }

    /// Restores the peer of a live region, after checking that its log matches `applied`.
    fn open_peer(
        &mut self,
        region: Region,
        applied: ApplyState,
        snapshots: &Snapshots,
    ) -> Result<()> {
        let region_id = region.id;
        let region = Arc::new(region);
        let Some(local_peer) = region.peer_on(self.cx.config.store_id).copied() else {
            // Every region state except a tombstone must include this store's peer.
            return Err(Error::Raft {
                region: region_id,
                error: raft::Error::State("persisted region has no peer on this store"),
            });
        };

        // Only a new region, which has applied no entries, may lack a log.
        let bounds = self.cx.log.bounds(region_id.0);
        let base = bounds.map_or(0, |bounds| bounds.base_index);
        if base < FIRST_INDEX {
            if applied.index != FIRST_INDEX {
                return Err(Error::LogMissing { region: region_id, applied: applied.index });
            }
            self.reset_if_forgotten(region_id, local_peer.id)?;
            self.cx.log.append(initial_log(region_id, self.cx.log.state(region_id.0)))?;
            self.has_unproven_log |= region.peers.len() == 1;
        }

        // A log that starts after the applied index was reset for a snapshot.
        if let Some(bounds) = bounds
            && applied.index < bounds.base_index
        {
            let position = ApplyState { index: bounds.base_index, term: bounds.base_term };
            let Some(descriptor) = snapshots.find_received(region_id, position)? else {
                return Err(Error::Gap { region: region_id, applied: applied.index, base });
            };
            return self.resume_install(descriptor);
        }

        // The log must reach the applied index.
        if let Some(bounds) = bounds
            && base >= FIRST_INDEX
            && bounds.last_index < applied.index
        {
            return Err(Error::LogMissing { region: region_id, applied: applied.index });
        }

        self.restore_peer(region, local_peer, applied)
    }

    /// Restarts a snapshot installation. The store crashed after resetting the log to the snapshot,
    /// but before the data was durable in the engine.
    fn resume_install(&mut self, descriptor: crate::snapshot::Descriptor) -> Result<()> {
        sometimes!("store: snapshot installation resumes after a crash");
        let region = Arc::new(descriptor.region.clone());
        let Some(local_peer) = region.peer_on(self.cx.config.store_id).copied() else {
            return Err(Error::Raft {
                region: region.id,
                error: raft::Error::State("received snapshot has no peer on this store"),
            });
        };

        self.regions.reserve_installing(&region);
        let peer = self.create_peer(local_peer.id, region, descriptor.applied)?;
        peer.lifecycle.start_install(Box::new(descriptor.clone()));
        self.cx.out.push(Output::Install { peer_id: local_peer.id, descriptor });
        Ok(())
    }

    /// Recovers regions that have a Raft log but no state in the engine.
    ///
    /// Logs that start at `FIRST_INDEX` may come from a split. Those logs are handled last, so that
    /// their ranges can be checked against all other regions. They are handled in ID order, which
    /// puts older regions first.
    fn open_orphans(&mut self, snapshots: &Snapshots) -> Result<()> {
        let is_at_first_index = |id: &u64| {
            self.cx.log.bounds(*id).is_some_and(|bounds| bounds.base_index == FIRST_INDEX)
        };
        let (at_first_index, others): (Vec<u64>, Vec<u64>) =
            self.cx.log.regions().into_iter().partition(is_at_first_index);

        for id in others.into_iter().chain(at_first_index) {
            let region_id = RegionId(id);
            if self.cx.peers.contains_key(&region_id)
                || self.regions.destroying(region_id).is_some()
            {
                continue;
            }

            // A log without a matching snapshot file needs no action. For example, it may hold only
            // the votes of an uninitialized peer.
            let Some(bounds) = self.cx.log.bounds(id) else { continue };
            let position = ApplyState { index: bounds.base_index, term: bounds.base_term };
            let Some(descriptor) = snapshots.find_received(region_id, position)? else { continue };

            if self.regions.overlaps(&descriptor.region.range, region_id) {
                sometimes!("store: orphaned log belongs to a lost split rather than a snapshot");
                continue;
            }
            self.resume_install(descriptor)?;
        }
        Ok(())
    }
}
