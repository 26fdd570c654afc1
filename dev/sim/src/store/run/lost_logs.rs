//! Loses the Raft logs of stores, and runs the recovery of `tinykv recover log`.
//!
//! During chaos, a store loses its log only if the other replicas keep every quorum. No unsafe
//! recovery runs then, so no acknowledged write may be lost. The loss phase also takes quorums.

use std::path::Path;

use raftstore::store::{record_lost_log, reset_lost_logs};
use runtime::Fs;

use super::{Cluster, phases::Phase};
use crate::{
    counts::count,
    nemesis::NemesisAction,
    rng::{index, log_uniform},
    store::{Action, process::open_files},
    swarm::SECOND,
    world::{MachineId, Side, network::exponential},
};

/// The mean interval between two attempts to lose a log. Many fail, because a conf change is pending.
const ATTEMPT_INTERVAL: u64 = 2 * SECOND;

/// A step of the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogAction {
    /// Chooses the stores, and may cut one off so that it lags.
    Prepare,
    /// `victim` loses its log. If there is a laggard, all other stores lose power at the same time.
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
        let victim = index(&mut self.lost_logs_rng, stores);
        if !self.tolerates_loss_of(victim) {
            return self.schedule_log_loss();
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
        self.lose_log(victim);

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

        // The recovery cannot notice a partial loss that spares all applied entries.
        let is_partial = self.lost_logs_rng.chance(0.3);
        if is_partial && matches!(self.recover_log(machine, 1), Ok(1..)) {
            count("logs_truncated");
        } else if self.recover_log(machine, usize::MAX).expect("recovery should succeed") == 0 {
            // No region was flushed. The command records such a loss if the log is unreadable.
            record_lost_log(&*self.world.disk(machine).engine()).expect("engine should be healthy");
        }

        count("logs_lost");
        self.world.trace.line(self.world.now(), || format!("m{machine} has lost its Raft log"));
        self.placement.reset_stores.insert(self.world.harness.stores[machine]);
        let downtime = self.lost_logs_rng.range(1..SECOND);
        self.world.schedule(downtime, NemesisAction::Boot(machine).into());
    }

    /// Deletes the `segments` newest segments, and returns the number of reset replicas.
    fn recover_log(&self, machine: MachineId, segments: usize) -> raftstore::Result<usize> {
        let disks = self.world.disk(machine);
        let fs = disks.files.fs();
        let paths = fs.list(Path::new("/store/raft")).expect("the log should exist");
        let newest = paths.iter().rev().filter(|path| path.extension() == Some("log".as_ref()));
        for path in newest.take(segments) {
            fs.remove(path).expect("the disk should be healthy");
        }
        fs.sync_dir(Path::new("/store/raft")).expect("the disk should be healthy");

        let (_, log, mut writer, snapshots) = open_files(disks, &self.options)?;
        let replicas = reset_lost_logs(&*disks.engine(), &log, &snapshots)?;
        writer.sync()?;
        Ok(replicas)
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

            // A crash resets a replica again until its snapshot is durable.
            let mut statuses =
                process.store.regions().flat_map(|it| process.store.raft_status(it.id));
            let awaits_fsync = statuses.any(|status| status.persisted + 1 < status.first_index);

            lacks_replica
                || awaits_fsync
                || process.store.has_reset_peers()
                || process.store.lacks_id_bound()
        });
    }
}
