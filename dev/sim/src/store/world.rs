//! Helpers to start, inspect and send requests to the processes of the simulated cluster.

use std::sync::Arc;

use raftstore::store::{Request, RequestKind};
use scheduler::RegionInfo;
use types::{Bytes, KeyRange, Peer, Region, RegionEpoch, RegionId, StoreId};

use super::{
    harness::{Harness, Outcome},
    invariants::{Pairs, pairs},
    machine::Process,
    operators,
    process::{Event, StoreProcess},
};
use crate::{
    counts::count,
    scheduler::Input,
    swarm::SECOND,
    world::{Disk, FreezeScope, MachineId, Time},
};
use crate::{
    rng::{Seed, pick},
    world::keys::KeyFile,
};

/// The share of the seeds in safety mode that use encryption at rest.
const ENCRYPTION_PROBABILITY: f64 = 0.3;

/// How long the TSO window saved in a copy of the scheduler's disk may still cover new timestamps.
const TSO_WINDOW: Time = 4 * SECOND;

/// If the latest timestamp is more than this many milliseconds ahead of a store's last persisted
/// timestamp, the clock is assumed to have jumped.
const CLOCK_JUMP_MS: u64 = 30_000;

/// A world in which the store machines are numbered first, followed by the scheduler machines.
pub(super) type World = crate::world::World<Process>;

impl World {
    /// Gives the machines key files in a share of the runs. A machine without a key at first enables
    /// encryption in a later restart.
    pub(super) fn maybe_encrypt(&mut self, seed: Seed, machines: usize) {
        let mut rng = seed.stream("encryption");
        if !rng.chance(ENCRYPTION_PROBABILITY) {
            return;
        }

        let empty = KeyFile::new(rng.fork(), *pick(&mut rng, &[0.1, 0.5]));
        for machine in 0..machines {
            let key_file = &mut self.disk_mut(machine).files.key_file;
            *key_file = empty.clone();
            if rng.chance(0.6) {
                key_file.rotate();
            }
        }
    }

    /// Creates the run's storage engine on the empty disk of a store.
    pub(super) fn create_engine(&mut self, machine: MachineId) {
        if let Some(options) = self.harness.options.lsm.clone() {
            let violations = self.harness.engine_violations.clone();
            self.disk_mut(machine).create_lsm(options, violations);
        }
    }

    /// Boots a machine unless it is already running. A store only starts after it has registered
    /// with the scheduler.
    pub(super) fn boot(&mut self, machine: MachineId) {
        match self.process(machine) {
            Some(_) => {}
            None if self.harness.members.member_on(machine).is_some() => self.open(machine),
            // This scheduler machine has not joined the group yet.
            None if self.harness.schedulers().contains(&machine) => {}
            None => self.register(machine),
        }
    }

    /// Starts the machine's process from the state on its disk.
    pub(super) fn open(&mut self, machine: MachineId) {
        let opened = match self.harness.stores.get(machine) {
            Some(&store_id) => {
                let now = self.monotonic(machine);
                let rng = self.fork_rng(machine);
                StoreProcess::open(store_id, self.disk(machine), &self.harness, now, rng)
                    .inspect(|store| self.check_first_report(machine, store))
                    .map(|store| (Process::Store(Box::new(store)), Event::Started.into()))
                    .map_err(|error| error.to_string())
            }
            None => {
                let scheduler = self.open_scheduler(machine).map_err(|error| error.to_string());
                scheduler.map(|scheduler| (scheduler, Input::Tick.into()))
            }
        };

        match opened {
            Ok((process, first_input)) => {
                self.start(machine, process, first_input);
                self.harness.pending_joins.remove(&machine);
            }
            Err(error) => {
                self.harness.checker.fail("process starts", format!("m{machine}: {error}"));
            }
        }
    }

    /// Rolls the scheduler's disk back to the saved copy. If no copy exists yet, saves a copy
    /// instead.
    ///
    /// The rollback only happens if both of these conditions hold:
    ///
    /// - Every store has persisted a timestamp beyond the copy's TSO window. Timestamps that a
    ///   store has seen but not persisted do not count, because a power loss erases them.
    /// - Every store has persisted a timestamp from after the most recent clock jump. Until then,
    ///   the store would not serve requests at the new timestamps, so no real client could have
    ///   used them.
    pub(super) fn roll_back_scheduler(&mut self, machine: MachineId) {
        let Some((copied_at, mut disks)) = self.harness.saved_scheduler_disk.take() else {
            self.harness.saved_scheduler_disk = Some((self.now(), self.disk_mut(machine).copy()));
            return;
        };

        let Harness {
            stores, persisted_timestamps: recorded, is_rolled_back, recovered_at, ..
        } = &self.harness;
        let since = copied_at.max(*recovered_at) + TSO_WINDOW;
        let latest = self.harness.checker.latest_timestamp().physical_ms();
        let is_recorded = |store| {
            let recorded = recorded.get(store);
            recorded.is_some_and(|&(requested_at, ts)| {
                since < requested_at && latest <= ts.physical_ms() + CLOCK_JUMP_MS
            })
        };

        if !is_rolled_back && stores.iter().all(is_recorded) {
            *self.disk_mut(machine) = disks.copy();
            self.harness.is_rolled_back = true;
            self.harness.checker.on_scheduler_rollback();
            count("disk_rollbacks");
        }
        self.harness.saved_scheduler_disk = Some((copied_at, disks));
    }

    /// Checks that the leases of all earlier leaders ended before each new leader was elected. The
    /// clients would notice an overlap only if a write and a read of one key fell into it.
    pub(super) fn check_leases(&mut self) {
        for (region, term) in std::mem::take(&mut self.harness.checker.new_leaders) {
            for machine in 0..self.harness.stores.len() {
                self.with(machine, |process, context| {
                    if let Process::Store(store) = process {
                        store.check_lease(region, term, context);
                    }
                });
            }
        }
    }

    /// Returns the store that is running on `machine`, if any.
    pub(super) fn store(&self, machine: MachineId) -> Option<&StoreProcess> {
        match self.process(machine)? {
            Process::Store(store) => Some(store),
            Process::Scheduler(_) => None,
        }
    }

    /// Iterates over the running stores with their machines and IDs.
    pub(super) fn stores(&self) -> impl Iterator<Item = (MachineId, StoreId, &StoreProcess)> {
        let entry = |machine| self.store(machine).map(|store| (machine, store.store_id, store));
        (0..self.len()).filter_map(entry)
    }

    /// Returns the regions as the scheduler sees them. Returns an empty list if there is no
    /// scheduler leader.
    pub(super) fn scheduler_regions(&self) -> Vec<Arc<RegionInfo>> {
        let regions = self.scheduler().and_then(|core| core.scan_regions(&KeyRange::all(), 0).ok());
        regions.map(|response| response.value).unwrap_or_default()
    }

    /// Returns the region that contains `key` and its leader, as the scheduler sees them.
    pub(super) fn route(&self, key: &[u8]) -> Option<(Region, Peer)> {
        let known = self.scheduler()?.get_region(key).ok()?.value?;
        Some((known.region.clone(), known.leader?))
    }

    /// Sends an admin request from the scheduler's machine to the region's peer on `store`.
    pub(super) fn send_admin_request(
        &mut self,
        store: StoreId,
        region: (RegionId, RegionEpoch),
        kind: RequestKind,
    ) {
        self.with(self.harness.scheduler(), |_, context| {
            operators::send_admin_request(store, region, kind, context)
        });
    }

    /// Delivers a request to a store after `delay`. For a read, `read_range` is the key range to
    /// return.
    pub(super) fn request(
        &mut self,
        delay: Time,
        store: StoreId,
        request: Request,
        read_range: Option<KeyRange>,
    ) {
        if let Some(range) = read_range {
            self.harness.read_ranges.insert(request.token, range);
        }
        match self.harness.machine_of(store) {
            Some(machine) => {
                self.schedule_input(delay, machine, Event::Request(Box::new(request)).into())
            }
            None => self.harness.respond(request.token, Outcome::Undelivered),
        }
    }

    /// Polls a store's woken futures, unless the whole process is frozen. Returns true if any were
    /// polled.
    pub(super) fn poll(&mut self, machine: MachineId) -> bool {
        let is_due = self.store(machine).is_some_and(StoreProcess::is_woken)
            && self.freeze_scope(machine) != Some(FreezeScope::Process);
        if is_due {
            self.with(machine, |process, context| {
                if let Process::Store(store) = process {
                    store.poll(context);
                }
            });
        }
        is_due
    }

    /// Returns the region that contains `key`, along with its leader's machine. If several peers
    /// claim leadership, picks the peer with the highest region version and then the highest term.
    pub(super) fn leader_of(&self, key: &[u8]) -> Option<(MachineId, Region)> {
        let mut best: Option<((u64, u64), MachineId, &Region)> = None;
        for (machine, _, process) in self.stores() {
            for region in process.store.regions().filter(|region| region.range.contains(key)) {
                let Some(status) = process.store.raft_status(region.id) else { continue };
                let rank = (region.epoch.version, status.term);
                let is_leader = status.role == raft::RoleKind::Leader;
                if is_leader && best.as_ref().is_none_or(|best| best.0 < rank) {
                    best = Some((rank, machine, region));
                }
            }
        }
        best.map(|(_, machine, region)| (machine, region.clone()))
    }

    /// Returns the key-value pairs in `range` from a machine's engine.
    pub(super) fn content(&self, machine: MachineId, range: &KeyRange) -> Vec<(Bytes, Bytes)> {
        let stored = self.stored(machine, range);
        stored.into_iter().map(|(_, key, value)| (key, value)).collect()
    }

    /// Returns the key-value pairs in `range` from a machine's engine, along with their column
    /// families.
    pub(super) fn stored(&self, machine: MachineId, range: &KeyRange) -> Pairs {
        let snapshot = self.disk(machine).engine().snapshot();
        pairs(&*snapshot.expect("engine snapshot should succeed"), range)
            .expect("data should be intact")
    }

    /// Describes the status of every peer on every running store, one per line.
    pub(super) fn describe(&self) -> String {
        let mut text = String::new();
        for (machine, store, process) in self.stores() {
            for status in process.store.statuses() {
                text += &format!("\n  m{machine} store {store}: {status}");
            }
        }
        text
    }
}
