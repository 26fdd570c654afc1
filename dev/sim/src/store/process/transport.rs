//! Transports messages and snapshot files between stores.

use std::sync::Arc;

use raft::MessageBody as RaftBody;
use raftstore::{StoreMessage, message::MessageBody, snapshot::Descriptor, store::Input};
use runtime::Fs;
use types::Bytes;

use super::{
    Envelope, Event, NetMessage, OrViolates, ProcessContext, StepResult, StoreProcess, exponential,
};

/// Microseconds until the sender learns that a snapshot was lost.
const SNAPSHOT_TIMEOUT: u64 = 500_000;

impl StoreProcess {
    pub(super) fn send(&mut self, message: Box<StoreMessage>, context: &mut ProcessContext<'_>) {
        let to = context.harness.machine_of(message.to.store_id);
        context.line(|| format!("-> {to:?} {message:?}"));
        if let Some(descriptor) = snapshot_in(&message) {
            return self.send_snapshot(message, &descriptor, context);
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

        let path = self.snapshots.generated_path(descriptor.region.id, descriptor.applied);
        let file = context.disk.files.fs().read(&path);
        let is_over_limit = self.snapshots_in_flight > context.harness.options.snapshots_max;
        let (Ok(Some(bytes)), Some(to), false) = (file, to, is_over_limit) else {
            return context.after(1, failed.into());
        };

        let transfer_time = exponential(context.rng, context.harness.options.snapshot_delay);
        match context.network.send(context.now(), context.machine(), to).first() {
            None => context.after(SNAPSHOT_TIMEOUT, failed.into()),
            Some(time) => {
                let file = Some((Bytes::from(bytes), context.pid()));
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
            && let Some(descriptor) = snapshot_in(&message)
        {
            let path = self.snapshots.received_path(descriptor.region.id, descriptor.applied);
            let written = context.disk.files.fs().replace(&path, &bytes).map_err(|error| {
                let operation = "snapshot receive";
                let source = Arc::new(error);
                engine::Error::Io { operation, path, source }
            });
            let region_id = message.region_id;
            let to = message.to.id;
            let arrived = written.is_ok();
            context.notify(1, sender, Event::SnapshotSent { region_id, to, arrived }.into());
            written.or_violates("snapshot receive succeeds")?;
        }
        self.input(Input::Message(message), context)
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

/// Returns the snapshot descriptor in `message`, if it is a snapshot message.
fn snapshot_in(message: &StoreMessage) -> Option<Descriptor> {
    let MessageBody::Raft { message: raft, .. } = &message.body else { return None };
    let RaftBody::Snapshot(snapshot) = &raft.body else { return None };
    Some(Descriptor::decode(&snapshot.data).expect("snapshot descriptor should decode"))
}
