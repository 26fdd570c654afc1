//! Receives snapshots, and responds to offers of snapshots.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use proto::internal::{SnapshotData, SnapshotPart, snapshot_part::Part};
use raft::MessageBody;
use raftstore::{
    StoreMessage,
    message::MessageBody as StoreBody,
    snapshot::{Descriptor, ReceiveError, Receiving, Rejection},
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::{Instant, sleep, timeout, timeout_at},
};
use tonic::{Status, Streaming};
use types::limits;

use super::{CpuShare, PARTS_QUEUED_MAX, SPLIT_HEADER, spawn_worker};
use crate::{
    Running, Shared,
    counters::Counter,
    handshake::RemoteStore,
    receive::{check_stores, reject},
    wire::{self, WireError},
};

/// How long a snapshot waits for other transfers and installations before it is rejected.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(1);
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long the raftstore may take to respond to an offer.
const OFFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Receives a snapshot, and delivers its Raft message to the raftstore once the data is durable. For
/// an offer, only checks that the snapshot would be accepted.
///
/// # Errors
/// Returns an error if the snapshot is rejected or corrupt, if the stream stalls or ends early, or
/// if the raftstore's queue is full. The snapshot's data is then deleted.
pub(crate) async fn receive(
    shared: &Arc<Shared>,
    permits: &Arc<Semaphore>,
    record_handshake: impl Fn(u64, Result<RemoteStore, Status>) -> Result<RemoteStore, Status>,
    mut parts: Streaming<SnapshotPart>,
) -> Result<(), Status> {
    let Some(running) = shared.running() else {
        return Err(Status::unavailable("store is starting"));
    };

    // The first part carries the hello and the Raft message.
    let Some(Part::Begin(begin)) = next_part(&mut parts).await? else {
        return Err(Status::invalid_argument("snapshot stream does not start with a Begin part"));
    };
    let sender = begin.hello.as_ref().map_or(0, |hello| hello.from_store);
    let from = record_handshake(sender, shared.check_hello(begin.hello))?.store;
    let message = wire::check(&begin.message, begin.crc32c)
        .and_then(|()| wire::message(begin.message))
        .and_then(|message| check_stores(shared, from, &message).map(|()| message))
        .map_err(|error| reject(shared, &error))?;
    let descriptor = descriptor(&message).map_err(|error| reject(shared, &error))?;

    let transfer = Transfer { shared: shared.clone(), running, message, descriptor };
    let received = if begin.is_offer {
        transfer.clone().check_offer(permits).await
    } else {
        transfer.clone().run(permits, begin.is_urgent, parts).await
    };

    let Transfer { message, descriptor, .. } = &transfer;
    received.inspect_err(|status| {
        shared.snapshot_log.on_receive_failed(message, descriptor, status.message());
    })
}

/// An incoming snapshot whose message is valid.
#[derive(Clone)]
struct Transfer {
    shared: Arc<Shared>,
    running: Arc<Running>,
    message: StoreMessage,
    descriptor: Descriptor,
}

impl Transfer {
    async fn check_offer(self, permits: &Arc<Semaphore>) -> Result<(), Status> {
        let permit = self.admit(permits).await?;
        let checked = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            self.start().map(drop)
        });
        checked.await.map_err(|error| Status::internal(error.to_string()))?
    }

    async fn run(
        self,
        permits: &Arc<Semaphore>,
        is_urgent: bool,
        stream: Streaming<SnapshotPart>,
    ) -> Result<(), Status> {
        // The thread holds the permit, so that threads cannot pile up on a hung disk. It also
        // delivers the message, so that cancelling this future cannot orphan a stored snapshot.
        let permit = self.admit(permits).await?;
        let (sender, parts) = mpsc::channel(PARTS_QUEUED_MAX);
        let mut writer = pin!(spawn_worker("snapshot-recv", is_urgent, move |cpu| {
            let _permit = permit;
            self.write_parts(parts, cpu)?;
            self.deliver()
        }));

        let written = tokio::select! {
            written = &mut writer => written,
            () = forward(stream, sender) => writer.await,
        };
        written.map_err(|error| Status::internal(error.to_string()))?
    }

    /// Takes a permit, and checks that the raftstore wants the snapshot.
    async fn admit(&self, permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Status> {
        let deadline = Instant::now() + BUSY_WAIT_MAX;
        let Ok(Ok(permit)) = timeout_at(deadline, permits.clone().acquire_owned()).await else {
            return Err(self.status(Rejection::Busy.into()));
        };

        loop {
            let (reply, response) = std::sync::mpsc::channel();
            self.running.inbox.offer_snapshot(self.descriptor.clone(), reply);
            let response =
                tokio::task::spawn_blocking(move || response.recv_timeout(OFFER_TIMEOUT));
            let Ok(Ok(verdict)) = response.await else {
                return Err(Status::unavailable("the store's Raft thread does not respond"));
            };

            match verdict {
                Ok(()) => return Ok(permit),
                Err(Rejection::Busy) if Instant::now() < deadline => {
                    sleep(BUSY_POLL_INTERVAL).await
                }
                Err(rejection) => return Err(self.status(rejection.into())),
            }
        }
    }

    fn start(&self) -> Result<Receiving, Status> {
        self.running.snapshots.receive(&self.descriptor).map_err(|error| self.status(error))
    }

    /// Verifies and writes the remaining parts, and makes the snapshot durable.
    fn write_parts(
        &self,
        mut parts: mpsc::Receiver<Result<Part, Status>>,
        mut cpu: CpuShare,
    ) -> Result<(), Status> {
        let shared = &self.shared;
        let mut receiving = self.start()?;
        let mut offset = 0;
        let mut crc32c = 0;
        let end = loop {
            let part = match parts.blocking_recv().transpose()? {
                Some(Part::Data(part)) if part.offset == offset => part,
                Some(Part::End(end)) if end.bytes == offset => break end,
                Some(_) => {
                    return Err(Status::invalid_argument("snapshot part is missing or duplicated"));
                }
                None => return Err(Status::data_loss("snapshot stream ended without an End part")),
            };

            shared.counters.add(Counter::SnapshotBytesReceived, part.data.len() as u64);
            let data = unpack(part).map_err(|error| reject(shared, &error))?;
            offset += data.len() as u64;
            crc32c = crc32c::crc32c_append(crc32c, &data);
            receiving.write(&data).map_err(|error| self.status(error))?;
            cpu.wait();
        };

        if end.crc32c != crc32c {
            return Err(reject(
                shared,
                &WireError::Checksum { sent: end.crc32c, computed: crc32c },
            ));
        }
        receiving.finish().map_err(|error| self.status(error))
    }

    /// Hands the stored snapshot to the raftstore, or deletes it.
    fn deliver(&self) -> Result<(), Status> {
        self.shared.snapshot_log.on_received(&self.message, &self.descriptor);
        if self.running.inbox.deliver(vec![self.message.clone()]) > 0 {
            self.shared.counters.add(Counter::SnapshotsReceived, 1);
            return Ok(());
        }

        let Descriptor { region, applied, .. } = &self.descriptor;
        let deleted = self.running.snapshots.delete_received(region.id, *applied);
        deleted.map_err(|error| self.status(error.into()))?;
        Err(Status::resource_exhausted(
            "cannot deliver snapshot: the store's message queue is full",
        ))
    }

    fn status(&self, error: ReceiveError) -> Status {
        match error {
            ReceiveError::Rejected(rejection) => {
                let mut status = Status::resource_exhausted(error.to_string());
                if rejection.asks_for_split(self.descriptor.bytes) {
                    status.metadata_mut().insert(SPLIT_HEADER, 1.into());
                }
                status
            }
            ReceiveError::Corrupt(_) => {
                self.shared.counters.add(Counter::Corrupt, 1);
                Status::data_loss(error.to_string())
            }
            _ => Status::internal(error.to_string()),
        }
    }
}

/// Decompresses and verifies a part.
fn unpack(part: SnapshotData) -> Result<Bytes, WireError> {
    let data = match part.plain_bytes as usize {
        0 => part.data,
        len if len > limits::SNAPSHOT_PART_BYTES => {
            return Err(WireError::Invalid("snapshot: size of a compressed part"));
        }
        len => lz4_flex::block::decompress(&part.data, len)
            .map_err(|_| WireError::Invalid("snapshot: compressed part"))?
            .into(),
    };
    wire::check(&data, part.crc32c)?;
    Ok(data)
}

/// Passes the parts of a stream to the transfer's thread, up to the first that is not data.
async fn forward(mut stream: Streaming<SnapshotPart>, parts: mpsc::Sender<Result<Part, Status>>) {
    while let Some(part) = next_part(&mut stream).await.transpose() {
        let is_last = !matches!(part, Ok(Part::Data(_)));
        if parts.send(part).await.is_err() || is_last {
            return;
        }
    }
}

/// Reads the next part of a snapshot stream. Fails if no part arrives within the stall timeout.
async fn next_part(parts: &mut Streaming<SnapshotPart>) -> Result<Option<Part>, Status> {
    let Ok(received) = timeout(limits::SNAPSHOT_STALL_MAX, parts.message()).await else {
        return Err(Status::deadline_exceeded("snapshot transfer stalled"));
    };
    let Some(SnapshotPart { part }) = received? else { return Ok(None) };
    if part.is_none() {
        return Err(Status::invalid_argument("unknown snapshot part type"));
    }
    Ok(part)
}

/// Extracts and validates the snapshot descriptor from a message.
fn descriptor(message: &StoreMessage) -> Result<Descriptor, WireError> {
    let StoreBody::Raft { message: raft, .. } = &message.body else {
        return Err(WireError::Invalid("snapshot: not a Raft message"));
    };
    let MessageBody::Snapshot(snapshot) = &raft.body else {
        return Err(WireError::Invalid("snapshot: not a Raft snapshot message"));
    };
    let descriptor = Descriptor::decode(&snapshot.data)
        .map_err(|_| WireError::Invalid("snapshot descriptor"))?;

    let region = &descriptor.region;
    let matches_message = region.id == message.region_id
        && (descriptor.applied.index, descriptor.applied.term)
            == (snapshot.meta.index, snapshot.meta.term)
        && region.peer_on(message.to.store_id).is_some_and(|peer| peer.id == message.to.id);
    if matches_message {
        Ok(descriptor)
    } else {
        Err(WireError::Invalid("snapshot: descriptor does not match the Raft message"))
    }
}

#[cfg(test)]
mod tests {
    use super::{super::send::compress, *};

    #[test]
    fn compressed_part_is_restored_or_rejected() {
        let data = Bytes::from("key=value;".repeat(1000));
        let crc32c = crc32c::crc32c(&data);
        let part = compress(SnapshotData { data: data.clone(), crc32c, ..Default::default() });
        assert!(part.data.len() < 100);
        assert_eq!(unpack(part.clone()).unwrap(), data);

        for corrupt in [
            SnapshotData { plain_bytes: u32::MAX, ..part.clone() },
            SnapshotData { plain_bytes: 10, ..part.clone() },
            SnapshotData { data: part.data.slice(1..), ..part.clone() },
            SnapshotData { crc32c: 0, ..part },
        ] {
            assert!(unpack(corrupt).is_err());
        }
    }
}
