//! Loses the Raft logs of stores, or restores earlier images of their volumes (`rollbacks.rs`), and
//! runs the recovery of `tinykv recover log`.
//!
//! During chaos, a store loses its log only if the other replicas keep every quorum. No unsafe
//! recovery runs then, so no acknowledged write may be lost. The loss phase also takes quorums.

use std::path::Path;

use raftstore::store::recover_log;
use runtime::Fs;
use storage::identity;

use super::{Cluster, phases::Phase};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    nemesis::NemesisAction,
    rng::{index, log_uniform},
    scheduler::EPOCH,
    store::{Action, process::open_files},
    swarm::SECOND,
    world::{MachineId, Side, network::exponential},
};

/// The mean interval between two attempts to lose a log. Many fail, because a conf change is pending.
const ATTEMPT_INTERVAL: u64 = 2 * SECOND;

/// The share of the attempts that restore a volume.
const IMAGE_PROBABILITY: f64 = 0.5;

/// The share of the images that wait for a later attempt.
const OLD_IMAGE_PROBABILITY: f64 = 0.4;

/// The share of the remaining attempts in which a running store resets itself and loses nothing.
const FALSE_ALARM_PROBABILITY: f64 = 0.3;

/// A step of the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogAction {
    /// Chooses the stores, and may cut one off so that it lags.
    Prepare,
    /// `victim` loses state. If there is a laggard, all other stores lose power at the same time.
    /// Only the victim can then elect the laggard, which lacks committed entries.
    Strike { victim: MachineId, laggard: Option<MachineId> },
}

impl Cluster {
    pub(super) fn schedule_log_loss(&mut self) {
        let delay = 1 + exponential(&mut self.lost_logs_rng, ATTEMPT_INTERVAL);
        self.world.schedule(delay, Action::LoseLog(LogAction::Prepare));
    }

    pub(super) fn on_log_action(&mut self, action: LogAction) {
        if self.phase != Phase::Chaos {
            return;
        }
        match action {
            LogAction::Prepare => self.prepare_log_loss(),
            LogAction::Strike { victim, laggard } => {
                self.strike(victim, laggard);
                self.schedule_log_loss();
            }
        }
    }

    fn prepare_log_loss(&mut self) {
        let stores = self.world.harness.stores.len();
        let imaged = self.image.as_ref().and_then(|it| self.world.harness.machine_of(it.store));
        let victim = imaged.unwrap_or_else(|| index(&mut self.lost_logs_rng, stores));
        if !self.tolerates_loss_of(victim) {
            return self.schedule_log_loss();
        }

        if imaged.is_none() && self.lost_logs_rng.chance(IMAGE_PROBABILITY) {
            self.take_image(victim);
            // An old image also lacks splits, merges and conf changes.
            if self.lost_logs_rng.chance(OLD_IMAGE_PROBABILITY) {
                return self.schedule_log_loss();
            }
        }

        let rng = &mut self.lost_logs_rng;
        let laggard = Some(index(rng, stores)).filter(|machine| *machine != victim);
        let delay = log_uniform(rng, 1e3, 1e6) as u64;
        if let Some(laggard) = laggard {
            self.world.network.set_isolated(laggard, Side::Both, true);
            self.record_fault_on(laggard);
        }
        self.world.schedule(delay, Action::LoseLog(LogAction::Strike { victim, laggard }));
    }

    fn strike(&mut self, victim: MachineId, laggard: Option<MachineId>) {
        if let Some(laggard) = laggard {
            self.world.network.set_isolated(laggard, Side::Both, false);
        }
        if !self.tolerates_loss_of(victim) {
            return;
        }

        self.record_fault_on(victim);
        let store = self.world.harness.stores[victim];
        if let Some(image) = self.image.take_if(|image| image.store == store) {
            self.restore_image(victim, image);
        } else if self.lost_logs_rng.chance(FALSE_ALARM_PROBABILITY) {
            self.raise_false_alarm(victim);
        } else {
            self.lose_log(victim);
        }

        let Some(laggard) = laggard else { return };
        let others =
            (0..self.world.harness.stores.len()).filter(|it| ![victim, laggard].contains(it));
        for machine in others {
            self.record_fault_on(machine);
            self.world.crash(machine);
            let downtime = self.lost_logs_rng.range(1..3 * self.options.election_max());
            self.world.schedule(downtime, NemesisAction::Boot(machine).into());
        }
    }

    /// Returns true if a store of the loss phase should lose only its log.
    pub(super) fn keeps_engine(&mut self) -> bool {
        self.options.loses_logs && self.lost_logs_rng.chance(0.6)
    }

    /// Crashes a store, deletes all or the newest of its log segments, and recovers it.
    pub(super) fn lose_log(&mut self, machine: MachineId) {
        self.world.crash(machine);

        let is_partial = self.lost_logs_rng.chance(0.3);
        self.delete_segments(machine, if is_partial { 1 } else { usize::MAX });
        if is_partial && self.recover_log(machine).is_ok() {
            count("logs_truncated");
        } else {
            self.delete_segments(machine, usize::MAX);
            self.recover_log(machine).expect("recovery should succeed");
        }

        count("logs_lost");
        self.world.trace.line(self.world.now(), || format!("m{machine} has lost its Raft log"));
        self.boot_reset_store(machine);
    }

    /// Schedules the start of a store that has lost state.
    pub(super) fn boot_reset_store(&mut self, machine: MachineId) {
        self.expect_reset(machine);
        let downtime = self.lost_logs_rng.range(1..SECOND);
        self.world.schedule(downtime, NemesisAction::Boot(machine).into());
    }

    pub(super) fn expect_reset(&mut self, machine: MachineId) {
        let store = self.world.harness.stores[machine];
        self.placement.reset_stores.insert(store);
        self.ever_reset.insert(store);
    }

    /// Deletes the `segments` newest segments of a stopped store's log.
    fn delete_segments(&self, machine: MachineId, segments: usize) {
        let fs = self.world.disk(machine).files.fs();
        let paths = fs.list(Path::new("/store/raft")).expect("the log should exist");
        let newest = paths.iter().rev().filter(|path| path.extension() == Some("log".as_ref()));
        for path in newest.take(segments) {
            fs.remove(path).expect("the disk should be healthy");
        }
        fs.sync_dir(Path::new("/store/raft")).expect("the disk should be healthy");
    }

    /// Does what `tinykv recover log` does to a stopped store.
    pub(super) fn recover_log(&self, machine: MachineId) -> raftstore::Result<()> {
        let disks = self.world.disk(machine);
        let engine = disks.engine();
        let now_ms = (EPOCH as u64 + self.world.now()) / 1_000;

        let (_, log, mut writer, snapshots) = open_files(disks, &self.options)?;
        recover_log(&*engine, &log, &snapshots, now_ms)?;
        writer.sync()?;

        let state = identity::load_registration_state(&*engine).expect("engine should be healthy");
        if let Some(mut state) = state {
            state.supersede(now_ms);
            identity::save_registration_state(&*engine, &state).expect("engine should be healthy");
        }
        Ok(())
    }

    /// Checks that no ordinary fault looks like a rollback.
    pub(super) fn check_resets(&self) -> Verdict {
        let mut intact = self.world.stores().filter(|it| !self.ever_reset.contains(&it.1));
        match intact.find(|it| it.2.store.lacks_id_bound() || it.2.store.has_reset_peers()) {
            Some((_, store, _)) => {
                Err(Violation::new("an intact store is never reset", format!("store {store}")))
            }
            None => Ok(()),
        }
    }

    /// Forgets the stores that have a repaired replica of each of their regions.
    pub(super) fn check_log_repairs(&mut self) {
        if self.placement.reset_stores.is_empty() || !self.all_running() {
            return;
        }

        let world = &self.world;
        self.placement.reset_stores.retain(|&store| {
            let process = world.harness.machine_of(store).and_then(|machine| world.store(machine));
            let Some(process) = process else { return true };
            let mut regions = world.stores().flat_map(|(_, _, other)| other.store.regions());
            let lacks_replica = regions.any(|region| {
                region.peer_on(store).is_some()
                    && process.store.regions().all(|local| local.id != region.id)
            });
            lacks_replica || process.store.has_reset_peers() || process.store.lacks_id_bound()
        });
    }
}
