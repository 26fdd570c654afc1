//! A snapshot transfer that makes steady progress, but outlasts every fixed timeout.
//!
//! Some runs have one such transfer after the clients have stopped, when virtual time is cheap.

use raftstore::store::Input;
use scheduler::Step;
use types::{PeerId, RegionId};

use super::{Envelope, Event, NetMessage, ProcessContext, StoreProcess};
use crate::{
    checker::{Verdict, Violation},
    counts::count,
    store::world::World,
    swarm::SECOND,
    world::{MachineId, Time},
};

/// The longest timeout is the ten minutes of an operator.
const DURATION: Time = 660 * SECOND;

/// The interval at which bytes arrive.
const PART_TICKS: u64 = 5;

pub(super) struct LongTransfer {
    envelope: Envelope,
    to: MachineId,
    ends_at: Time,
}

impl StoreProcess {
    pub(super) fn start_long_transfer(
        &mut self,
        envelope: Envelope,
        to: MachineId,
        context: &mut ProcessContext<'_>,
    ) {
        self.long_transfer = Some(LongTransfer { envelope, to, ends_at: context.now() + DURATION });
        self.send_snapshot_part(context);
    }

    pub(super) fn send_snapshot_part(&mut self, context: &mut ProcessContext<'_>) {
        let Some(transfer) = self.long_transfer.take() else { return };
        let now = context.now();
        if now >= transfer.ends_at {
            count("long_transfers");
            return context.deliver_at(now + 1, transfer.to, NetMessage::Store(transfer.envelope));
        }

        let progress = Input::SnapshotProgress(transfer.envelope.message.region_id);
        context.schedule_input(1, transfer.to, Event::Store(Box::new(progress)).into());
        context.after(PART_TICKS * context.harness.options.tick, Event::SnapshotPart.into());
        self.long_transfer = Some(transfer);
    }

    /// Aborts the long transfer. The bytes of any other transfer are already on their way.
    pub(super) fn cancel_snapshot(
        &mut self,
        region_id: RegionId,
        to: PeerId,
        context: &mut ProcessContext<'_>,
    ) {
        let recipient =
            |it: &LongTransfer| (it.envelope.message.region_id, it.envelope.message.to.id);
        if self.long_transfer.take_if(|it| recipient(it) == (region_id, to)).is_some() {
            count("long_transfers_cancelled");
            context.after(1, Event::SnapshotSent { region_id, to, arrived: false }.into());
        }
    }
}

impl World {
    /// Checks that the scheduler has not given up on the recipient of a long transfer. Returns `None`
    /// if no such transfer is running.
    pub(in crate::store) fn check_long_transfer(&self) -> Option<Verdict> {
        let transfer = self.stores().find_map(|(_, _, process)| process.long_transfer.as_ref())?;
        let message = &transfer.envelope.message;
        let operator = self.scheduler().and_then(|core| core.operator(message.region_id).ok());

        // A young learner can lose its operator for other reasons, such as a scheduler's restart.
        let is_old = self.now() + DURATION / 2 > transfer.ends_at;
        let is_removal =
            |step: &Step| matches!(step, Step::RemovePeer { peer } if peer.id == message.to.id);
        let is_abandoned = operator.is_some_and(|it| {
            it.value.desc == "remove-learner" && it.value.steps.iter().any(is_removal)
        });
        Some(if is_old && is_abandoned {
            let details = format!("peer {} is removed while its snapshot arrives", message.to.id);
            Err(Violation::new("transfers that make progress finish", details))
        } else {
            Ok(())
        })
    }
}
