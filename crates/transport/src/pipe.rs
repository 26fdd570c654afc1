//! A link without a socket, for the cost meter. Its messages take the same path through the outbox,
//! the codec and the checks of the receiver.

use std::sync::Arc;

use raftstore::StoreMessage;
use tokio::io::{AsyncWriteExt, DuplexStream, duplex};

use crate::{Receiver, Shared, StoreTransport, handshake::RemoteStore, link, outbox::Outbox, wire};

/// Carries the messages of one store to another store.
pub struct Pipe {
    sender: Arc<Shared>,
    outbox: Arc<Outbox>,
    messages: Vec<StoreMessage>,
    frames: Vec<u8>,
    stream: DuplexStream,
    link: link::Receiver<DuplexStream>,
    receiver: Receiver,
    remote: RemoteStore,
}

impl Pipe {
    /// Connects two transports, before `from` has sent anything.
    pub fn new(from: &StoreTransport, to: &StoreTransport) -> Pipe {
        let store = to.shared.store_id;
        let outbox = Arc::new(Outbox::new(store, from.shared.options.queue_bytes_max));
        outbox.open();
        let replaced = from.shared.outboxes.write().insert(store, Arc::clone(&outbox));
        assert!(replaced.is_none(), "the stores are already connected");

        let remote = to.shared.check_hello(Some(from.shared.hello(store)));
        let (stream, other_end) = duplex(usize::MAX);
        Pipe {
            sender: Arc::clone(&from.shared),
            outbox,
            messages: Vec::new(),
            frames: Vec::new(),
            stream,
            link: link::Receiver::new(other_end),
            receiver: to.receiver.clone(),
            remote: remote.expect("the stores should be in one cluster"),
        }
    }

    /// Delivers one batch, if any message is queued.
    pub async fn transfer(&mut self) {
        let Pipe { sender, outbox, messages, frames, .. } = self;
        outbox.take_urgent(messages);
        outbox.take_bulk(messages);
        outbox.finish_bulk();
        if messages.is_empty() {
            return;
        }

        frames.clear();
        link::put_frame(frames, 0, |out| wire::put_batch(messages, out, &sender.counters));
        self.stream.write_all(frames).await.expect("the pipe should be open");

        let payload = self.link.batch().await.expect("the frame should be intact");
        self.receiver.deliver(&self.remote, payload).expect("the batch should be valid");
    }
}
