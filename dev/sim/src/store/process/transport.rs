//! Transports messages and snapshot files between stores.

use raftstore::{
    StoreMessage,
    message::MessageBody,
    snapshot::{Descriptor, ReceiveError},
    store::Input,
};

use super::{
    Envelope, Event, NetMessage, OrViolates, ProcessContext, StepResult, StoreProcess, exponential,
};

/// Microseconds until the sender learns that a snapshot was lost.
const SNAPSHOT_TIMEOUT: u64 = 500_000;

impl StoreProcess {
    pub(super) fn send(&mut self, message: Box<StoreMessage>, context: &mut ProcessContext<'_>) {
        let to = context.harness.machine_of(message.to.store_id);
        context.line(|| format!("-> {to:?} {message:?}"));
        if let Some(descriptor) = Descriptor::of(&message) {
            return self.send_snapshot(message, &descriptor, context);
        }
        if context.disk.condition.drops_data
            && let MessageBody::Raft { message, .. } = &message.body
            && let raft::MessageBody::Append { entries, .. } = &message.body
            && entries.iter().any(|entry| !entry.data.is_empty())
        {
            return;
        }

        // Drop the message if the target store no longer exists.
        if let Some(to) = to.filter(|to| *to != context.machine()) {
            context.send(to, NetMessage::Store(Envelope { message, file: None }));
        }
    }

    fn send_snapshot(
        &mut self,
        message: Box<StoreMessage>,
        descriptor: &Descriptor,
        context: &mut ProcessContext<'_>,
    ) {
        self.snapshots_in_flight += 1;
        let to = context.harness.machine_of(message.to.store_id);
        let region_id = message.region_id;
        let peer = message.to.id;
        let failed = Event::SnapshotSent { region_id, to: peer, arrived: false };

        let file = self.snapshots.send(descriptor).and_then(|sending| sending.read_all());
        let is_over_limit = self.snapshots_in_flight > context.harness.options.snapshots_max;
        let (Ok(bytes), Some(to), false) = (file, to, is_over_limit) else {
            return context.after(1, failed.into());
        };

        if std::mem::take(&mut context.harness.is_next_transfer_long) {
            let file = Some((bytes, context.pid()));
            return self.start_long_transfer(Envelope { message, file }, to, context);
        }

        let transfer_time = exponential(context.rng, context.harness.options.snapshot_delay);
        match context.network.send(context.now(), context.machine(), to).first() {
            None => context.after(SNAPSHOT_TIMEOUT, failed.into()),
            Some(time) => {
                let file = Some((bytes, context.pid()));
                context.deliver_at(
                    time + transfer_time,
                    to,
                    NetMessage::Store(Envelope { message, file }),
                );
            }
        }
    }

    pub(super) fn receive(
        &mut self,
        envelope: Envelope,
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        let Envelope { message, file } = envelope;
        if let Some((bytes, sender)) = file
            && let Some(descriptor) = Descriptor::of(&message)
        {
            let received = self.receive_snapshot(&descriptor, &bytes, context);
            let region_id = message.region_id;
            let to = message.to.id;
            let arrived = matches!(received, Ok(true));
            context.notify(1, sender, Event::SnapshotSent { region_id, to, arrived }.into());
            if !received? {
                return Ok(());
            }
        }
        self.input(Input::Message(message), context)
    }

    /// Stores a snapshot. Returns false if the store rejects it or has no space for it.
    fn receive_snapshot(
        &mut self,
        descriptor: &Descriptor,
        bytes: &[u8],
        context: &mut ProcessContext<'_>,
    ) -> StepResult<bool> {
        // In production, the store can change between this check and the end of the transfer.
        let is_checked = context.harness.faults_ended || context.rng.chance(0.5);
        if is_checked && let Err(rejection) = self.store.check_snapshot(descriptor) {
            context.line(|| format!("rejects the snapshot: {rejection:?}"));
            return Ok(false);
        }

        let received =
            context.disk.with_space_limit(|_| self.snapshots.receive_all(descriptor, bytes));
        context.line(|| format!("receives a snapshot of {} bytes: {received:?}", bytes.len()));
        let may_be_full =
            context.disk.free_space().is_some() && !context.disk.files.fs().has_failed();
        match received {
            Ok(()) => Ok(true),
            Err(ReceiveError::Corrupt(error)) => panic!("snapshot should decode: {error}"),
            Err(ReceiveError::Failed(error)) if !may_be_full => {
                Err(error).or_violates("snapshot receive succeeds")
            }
            Err(_) => Ok(false),
        }
    }

    /// Handles an undelivered message. The store core is always notified of an undelivered
    /// snapshot, but only sometimes of other undelivered messages.
    pub(super) fn on_undelivered(
        &mut self,
        envelope: Envelope,
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        let region_id = envelope.message.region_id;
        let peer = envelope.message.to.id;
        if envelope.file.is_some() {
            self.dispatch(Event::SnapshotSent { region_id, to: peer, arrived: false }, context)
        } else if context.rng.chance(0.3) {
            self.input(Input::Unreachable { region_id, peer }, context)
        } else {
            Ok(())
        }
    }
}
