//! Restores earlier images of the stores' volumes. `lost_logs.rs` decides when.
//!
//! The operator runs `tinykv recover log` only if the scheduler rejects the store, or has no proof of
//! the rollback. Otherwise the store must reset itself. Other stores may have a proof too, but the
//! store could vote before it hears from them, so the run injects their proof only as a false alarm.

use raftstore::{
    StoreMessage,
    message::{Echo, MessageBody},
    store::{Input, log_mark},
};
use types::{Peer, RegionEpoch, RegionId, StoreId};

use super::Cluster;
use crate::{
    counts::count,
    store::{
        machine::Disks,
        process::{Event, open_files},
    },
    world::{Disk, MachineId},
};

/// A crash-consistent image of a store's volume.
#[derive(Debug)]
pub(super) struct Image {
    pub(super) store: StoreId,
    disks: Disks,
}

impl Cluster {
    pub(super) fn take_image(&mut self, machine: MachineId) {
        let store = self.world.harness.stores[machine];
        self.image = Some(Image { store, disks: self.world.disk_mut(machine).copy() });
    }

    /// Crashes a store, and replaces its volume with the image.
    pub(super) fn restore_image(&mut self, machine: MachineId, Image { store, disks }: Image) {
        self.world.crash(machine);
        *self.world.disk_mut(machine) = disks;
        self.world.harness.persisted_timestamps.remove(&store);
        self.unchecked_volumes.insert(store);

        count("volumes_restored");
        self.world.trace.line(self.world.now(), || format!("m{machine} has a restored volume"));
        self.boot_reset_store(machine);
    }

    /// Acts as the operator, once the scheduler has responded to a store with a restored volume.
    pub(super) fn check_restored_volume(&mut self, machine: MachineId, is_rejected: bool) {
        let store = self.world.harness.stores[machine];
        if !self.unchecked_volumes.remove(&store) {
            return;
        }

        let files = open_files(self.world.disk(machine), &self.options);
        let mark = files.and_then(|(_, log, ..)| log_mark(&log)).expect("the log should open");
        if !is_rejected && self.world.harness.witnessed_mark(store) > mark {
            return count("rollbacks_proved");
        }

        count("volumes_recovered");
        self.recover_log(machine).expect("recovery should succeed");
        if is_rejected {
            self.world.harness.pending_joins.remove(&machine);
            self.world.register(machine);
        }
    }

    /// Makes a running store believe that it has gone back in time.
    pub(super) fn raise_false_alarm(&mut self, machine: MachineId) {
        let stores = &self.world.harness.stores;
        let Some(process) = self.world.store(machine) else { return };
        let witnessed_mark = log_mark(&process.log).expect("the mark should be intact") + 1;

        let member = |store_id| Peer { store_id, ..Peer::default() };
        let message = StoreMessage {
            region_id: RegionId(0),
            from: member(stores[(machine + 1) % stores.len()]),
            to: member(stores[machine]),
            epoch: RegionEpoch::default(),
            promise_ticks: u32::MAX,
            body: MessageBody::Echo(Echo { witnessed_mark, ..Echo::default() }),
        };

        count("false_rollback_alarms");
        self.expect_reset(machine);
        self.world.input(machine, Event::Store(Box::new(Input::Message(Box::new(message)))).into());
    }
}
