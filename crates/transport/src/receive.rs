//! The receiving side of the transport, as a link service and a gRPC service.
//!
//! The service runs on the connection's task and never blocks. It verifies, decodes and delivers
//! each batch, and drops the messages that the raftstore cannot accept. A stream that sends invalid
//! data is closed with an error status.

use std::{pin::pin, sync::Arc};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::future::{Either, select};
use proto::internal::{
    MessageBatch, MessagesDone, SnapshotDone, SnapshotPart,
    store_transport_server::StoreTransport as Rpc,
};
use raft::MessageBody;
use raftstore::{StoreMessage, message::MessageBody as StoreBody};
use rpc::net::links::{LinkService, STARTUP_WAIT};
use tokio::io::BufReader;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, Streaming};
use types::{StoreId, limits};

use crate::{
    Shared,
    counters::Counter,
    handshake::{RejectionLog, RemoteStore},
    link, snapshots,
    wire::{self, WireError},
};

/// Receives messages and snapshots from other stores. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Receiver {
    shared: Arc<Shared>,
    rejections: Arc<RejectionLog>,
    /// Limits the number of snapshots that are received concurrently.
    snapshot_permits: Arc<Semaphore>,
}

impl Receiver {
    pub(crate) fn new(shared: Arc<Shared>) -> Receiver {
        let snapshot_permits = Arc::new(Semaphore::new(limits::SNAPSHOT_RECEIVES_MAX));
        Receiver { shared, rejections: Arc::default(), snapshot_permits }
    }

    async fn receive(&self, mut batches: Streaming<MessageBatch>) -> Result<(), Status> {
        let Some(mut batch) = batches.message().await? else { return Ok(()) };
        let sender = batch.hello.as_ref().map_or(0, |hello| hello.from_store);
        let remote = self.record_handshake(sender, self.shared.check_hello(batch.hello.take()))?;
        self.shared.notify_alive(remote.store);

        loop {
            // Always log this error. Only handshake rejections are deduplicated, and this stream
            // has passed its handshake.
            wire::check(&batch.payload, batch.crc32c)
                .map_err(|error| reject(&self.shared, &error))
                .and_then(|()| self.deliver(&remote, batch.payload))
                .inspect_err(|status| log_rejection(sender, status))?;
            match batches.message().await? {
                Some(next) => batch = next,
                None => return Ok(()),
            }
        }
    }

    async fn receive_link(&self, stream: BufReader<tls::Stream>) -> Result<(), link::Error> {
        let mut link = link::Receiver::new(stream);

        // A rejected sender retries with gRPC, which logs and reports the reason.
        let Ok(remote) = self.shared.check_hello(Some(link.hello().await?)) else { return Ok(()) };
        let started = tokio::time::timeout(STARTUP_WAIT, self.shared.wait_until_running());
        if !matches!(started.await, Ok(Some(_))) {
            return Ok(());
        }

        link.accept().await?;
        self.rejections.clear(remote.store.0);
        self.shared.notify_alive(remote.store);

        loop {
            let delivered = match link.batch().await {
                Ok(payload) => self.deliver(&remote, payload),
                Err(link::Error::Wire(error)) => Err(reject(&self.shared, &error)),
                Err(error) => return Err(error),
            };
            if let Err(status) = delivered {
                log_rejection(remote.store.0, &status);
                return Ok(());
            }
        }
    }

    /// Delivers a verified batch, dropping the messages that the raftstore cannot accept.
    pub(crate) fn deliver(&self, remote: &RemoteStore, payload: Bytes) -> Result<(), Status> {
        remote.check()?;
        let counters = &self.shared.counters;
        let bytes = payload.len() as u64;
        let messages =
            self.decode(remote.store, payload).map_err(|error| reject(&self.shared, &error))?;

        let count = messages.len();
        counters.add(Counter::Received, count as u64);
        counters.add(Counter::ReceivedBatches, 1);
        counters.add(Counter::ReceivedBytes, bytes);
        let delivered = self.shared.running().map_or(0, |running| running.inbox.deliver(messages));
        counters.add(Counter::ReceivedDropped, count.saturating_sub(delivered) as u64);
        Ok(())
    }

    fn decode(&self, from: StoreId, payload: Bytes) -> Result<Vec<StoreMessage>, WireError> {
        let messages = wire::messages(payload)?;
        for message in &messages {
            check_stores(&self.shared, from, message)?;
            if let StoreBody::Raft { message, .. } = &message.body
                && let MessageBody::Snapshot(_) = message.body
            {
                return Err(WireError::Invalid("message: snapshot sent without its file"));
            }
        }
        Ok(messages)
    }

    /// Records the result of a handshake. Counts every rejection, but logs it only if it differs
    /// from the sender's last rejection.
    fn record_handshake<T>(&self, sender: u64, checked: Result<T, Status>) -> Result<T, Status> {
        match &checked {
            Ok(_) => self.rejections.clear(sender),
            Err(status) => {
                self.shared.counters.add(Counter::Rejected, 1);
                if self.rejections.is_new(sender, status.message()) {
                    log_rejection(sender, status);
                }
            }
        }
        checked
    }
}

fn log_rejection(sender: u64, status: &Status) {
    tracing::warn!(sender, problem = status.message(), "rejected stream from another store");
}

/// Checks that a message is from the stream's sender and is addressed to this store.
///
/// # Errors
/// Returns `Invalid` if the source or the destination store is wrong.
pub(crate) fn check_stores(
    shared: &Shared,
    from: StoreId,
    message: &StoreMessage,
) -> Result<(), WireError> {
    if message.from.store_id == from && message.to.store_id == shared.store_id {
        Ok(())
    } else {
        Err(WireError::Invalid("message: source or destination store does not match the stream"))
    }
}

/// Counts a wire error and converts it to the status that ends the stream.
pub(crate) fn reject(shared: &Shared, error: &WireError) -> Status {
    match error {
        WireError::Checksum { .. } => {
            shared.counters.add(Counter::Corrupt, 1);
            Status::data_loss(error.to_string())
        }
        WireError::Decode(_) | WireError::Invalid(_) => {
            shared.counters.add(Counter::Rejected, 1);
            Status::invalid_argument(error.to_string())
        }
    }
}

impl LinkService for Receiver {
    fn serve(&self, stream: BufReader<tls::Stream>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let stopped = pin!(self.shared.stopped());
            let receiving = pin!(self.receive_link(stream));
            if let Either::Right((Err(error), _)) = select(stopped, receiving).await {
                // The sender logs a warning.
                tracing::debug!(%error, "link from another store closed");
            }
        })
    }
}

impl Rpc for Receiver {
    async fn messages(
        &self,
        request: Request<Streaming<MessageBatch>>,
    ) -> Result<Response<MessagesDone>, Status> {
        let stopped = pin!(self.shared.stopped());
        let receiving = pin!(self.receive(request.into_inner()));
        match select(stopped, receiving).await {
            Either::Left(((), _)) => {}
            Either::Right((received, _)) => received?,
        }
        Ok(Response::new(MessagesDone {}))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotPart>>,
    ) -> Result<Response<SnapshotDone>, Status> {
        let counters = &self.shared.counters;
        let stopped = pin!(self.shared.stopped());
        let record_handshake = |sender, checked| self.record_handshake(sender, checked);
        let receiving = pin!(snapshots::receive(
            &self.shared,
            &self.snapshot_permits,
            record_handshake,
            request.into_inner()
        ));
        let received = match select(stopped, receiving).await {
            Either::Left(((), _)) => Err(Status::unavailable("store is shutting down")),
            Either::Right((received, _)) => received,
        };

        if received.is_err() {
            counters.add(Counter::SnapshotsNotReceived, 1);
        }
        received.map(|()| Response::new(SnapshotDone { accepts_lz4: true }))
    }
}
