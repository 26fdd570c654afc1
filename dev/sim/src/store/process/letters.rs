//! Transports messages and snapshot files between stores.

use std::sync::Arc;

use raft::MessageBody as RaftBody;
use raftstore::{StoreMessage, message::MessageBody, snapshot::Descriptor, store::Input};
use runtime::Fs;
use types::Bytes;

use super::{Done, Event, Hands, Letter, Mail, OrFails, StoreProcess, exponential};

/// Microseconds until the sender learns that a snapshot was lost.
const SNAPSHOT_LOST: u64 = 500_000;

impl StoreProcess {
    pub(super) fn send(&mut self, message: Box<StoreMessage>, hands: &mut Hands<'_>) {
        let to = hands.outside.machine_of(message.to.store_id);
        hands.line(|| format!("-> {to:?} {message:?}"));
        if let Some(descriptor) = snapshot_in(&message) {
            return self.send_snapshot(message, &descriptor, hands);
        }
        // Drop the message if the target store no longer exists.
        if let Some(to) = to.filter(|to| *to != hands.machine()) {
            hands.send(to, Mail::OfStore(Letter { message, file: None }));
        }
    }

    fn send_snapshot(
        &mut self,
        message: Box<StoreMessage>,
        descriptor: &Descriptor,
        hands: &mut Hands<'_>,
    ) {
        self.sends += 1;
        let to = hands.outside.machine_of(message.to.store_id);
        let (region_id, peer) = (message.region_id, message.to.id);
        let failed = Event::Sent { region_id, to: peer, arrived: false };
        let path = self.snapshots.made(descriptor.region.id, descriptor.applied);
        let file = hands.disk.files.fs().read(&path);
        let is_too_much = hands.outside.options.snapshots_max < self.sends;
        let (Ok(Some(bytes)), Some(to), false) = (file, to, is_too_much) else {
            return hands.after(1, failed.into());
        };
        let slow = exponential(hands.rng, hands.outside.options.snapshot_delay);
        match hands.network.send(hands.now(), hands.machine(), to).first() {
            None => hands.after(SNAPSHOT_LOST, failed.into()),
            Some(time) => {
                let file = Some((Bytes::from(bytes), hands.life()));
                hands.arrives(time + slow, to, Mail::OfStore(Letter { message, file }));
            }
        }
    }

    pub(super) fn receive(&mut self, letter: Letter, hands: &mut Hands<'_>) -> Done {
        let Letter { message, file } = letter;
        if let Some((bytes, sender)) = file
            && let Some(descriptor) = snapshot_in(&message)
        {
            let path = self.snapshots.received(descriptor.region.id, descriptor.applied);
            let written = hands.disk.files.fs().replace(&path, &bytes).map_err(|error| {
                let (operation, source) = ("snapshot receive", Arc::new(error));
                engine::Error::Io { operation, path, source }
            });
            let (region_id, to) = (message.region_id, message.to.id);
            let arrived = written.is_ok();
            hands.tell(1, sender, Event::Sent { region_id, to, arrived }.into());
            written.or_fails("snapshot receive succeeds")?;
        }
        self.input(Input::Message(message), hands)
    }

    /// Handles an undelivered message. The store is always notified of a failed snapshot, but only
    /// sometimes of other messages.
    pub(super) fn was_unheard(&mut self, letter: Letter, hands: &mut Hands<'_>) -> Done {
        let (region_id, peer) = (letter.message.region_id, letter.message.to.id);
        if letter.file.is_some() {
            self.happen(Event::Sent { region_id, to: peer, arrived: false }, hands)
        } else if hands.rng.chance(0.3) {
            self.input(Input::Unreachable { region_id, peer }, hands)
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
