//! Snapshot transfer between stores. A transfer consists of a Raft snapshot message and the
//! snapshot file that the message describes.
//!
//! The sender starts with the message, so that the receiver can reject the snapshot before any data
//! is sent. The file follows in parts, and HTTP/2 flow control limits the sender to the speed of
//! the receiver's disk. Each data part carries its offset and a checksum, and the final part
//! carries the length and checksum of the whole file.
//!
//! Once the file is complete and durable under its final name, the receiver delivers the message to
//! its raftstore. Only then does it respond to the sender. Transfers are not resumed. After a
//! failure, Raft generates and sends a new snapshot.
//!
//! All file I/O runs on the blocking pool.

use std::{
    future::Future,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, stream};
use prost::Message as _;
use proto::internal::{
    SnapshotBegin, SnapshotData, SnapshotEnd, SnapshotPart, StreamHello, snapshot_part::Part,
    store_transport_client::StoreTransportClient,
};
use raft::MessageBody;
use raftstore::{
    StoreMessage,
    message::MessageBody as StoreBody,
    shell::Inbox,
    snapshot::{Descriptor, Receiving, Sending, Snapshots},
};
use tokio::{
    runtime::Handle,
    sync::Semaphore,
    time::{Instant, sleep_until, timeout},
};
use tonic::{Status, Streaming};
use types::{PeerId, RegionId, limits};

use super::{
    Addresses, Running, Shared,
    connect::dial_store,
    counters::Counter,
    handshake::RemoteStore,
    receive::{check_stores, reject},
    wire::{self, WireError},
};
use crate::node::disk;

/// Limits the number of outgoing snapshots that are in flight or queued.
#[derive(Debug)]
pub(super) struct SendLimiter {
    waiting: AtomicUsize,
    permits: Semaphore,
}

impl Default for SendLimiter {
    fn default() -> SendLimiter {
        let permits = Semaphore::new(limits::SNAPSHOT_SENDS_MAX);
        SendLimiter { waiting: AtomicUsize::new(0), permits }
    }
}

/// A guard that occupies one slot in the snapshot send queue until it is dropped.
struct QueueGuard<'a>(&'a AtomicUsize);

impl<'a> QueueGuard<'a> {
    /// Takes a slot in the queue, or returns `None` if the queue is full.
    fn enter(waiting: &'a AtomicUsize) -> Option<QueueGuard<'a>> {
        let before = waiting.fetch_add(1, Ordering::Relaxed);
        let guard = QueueGuard(waiting);
        (before < limits::SNAPSHOT_SENDS_WAITING_MAX).then_some(guard)
    }
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A guard that reports a snapshot's outcome to the raftstore when it is dropped. The outcome is
/// thus reported exactly once, even if the transfer is cancelled.
struct Outcome {
    inbox: Arc<dyn Inbox>,
    region: RegionId,
    to: PeerId,
    arrived: bool,
}

impl Drop for Outcome {
    fn drop(&mut self) {
        self.inbox.snapshot_sent(self.region, self.to, self.arrived);
    }
}

/// Sends a snapshot and reports success or failure to the raftstore.
pub(super) async fn send(
    shared: Arc<Shared>,
    addresses: Arc<dyn Addresses>,
    sends: Arc<SendLimiter>,
    message: Box<StoreMessage>,
    descriptor: Descriptor,
    file: PathBuf,
) {
    let Some(running) = shared.wait_until_running().await else { return };
    let region = message.region_id;
    let to = message.to;
    let inbox = running.inbox.clone();
    let mut outcome = Outcome { inbox, region, to: to.id, arrived: false };

    let sent = tokio::select! {
        sent = send_one(&shared, &*addresses, &running, &sends, &message, &descriptor, &file) => sent,
        () = shared.stopped() => Err("store is shutting down".to_owned()),
    };
    match sent {
        Ok(()) => {
            outcome.arrived = true;
            shared.counters.add(Counter::SnapshotsSent, 1);
            shared.snapshot_log.on_sent(&message, &descriptor);
        }
        Err(problem) => {
            shared.counters.add(Counter::SnapshotsNotSent, 1);
            shared.snapshot_log.on_send_failed(&message, &descriptor, &problem);
        }
    }
}

async fn send_one(
    shared: &Arc<Shared>,
    addresses: &dyn Addresses,
    running: &Running,
    sends: &SendLimiter,
    message: &StoreMessage,
    descriptor: &Descriptor,
    file: &Path,
) -> Result<(), String> {
    // Wait in a bounded queue for a send permit.
    let waiting =
        QueueGuard::enter(&sends.waiting).ok_or("too many snapshots are queued for sending")?;
    let permit = timeout(limits::SNAPSHOT_WAIT_MAX, sends.permits.acquire());
    let permit = permit.await.map_err(|_| "timed out in the snapshot send queue")?;
    let _permit = permit.map_err(|error| error.to_string())?;
    drop(waiting);

    let snapshots = running.snapshots.clone();
    let path = file.to_owned();
    let opened = blocking(move || snapshots.send(&path)).await?;
    let sending = opened.map_err(|error| error.to_string())?;
    if sending.bytes() != descriptor.bytes {
        let found = sending.bytes();
        let expected = descriptor.bytes;
        return Err(format!("snapshot file has {found} bytes, expected {expected}"));
    }

    // The deadline grows with the file size, and allows for the rate limit.
    let min_bytes_per_second = match shared.options.snapshot_bytes_per_second {
        Some(rate) => rate.get().div_ceil(2).min(limits::SNAPSHOT_BYTES_PER_SECOND_MIN),
        None => limits::SNAPSHOT_BYTES_PER_SECOND_MIN,
    };
    let deadline =
        limits::SNAPSHOT_STALL_MAX + Duration::from_secs(descriptor.bytes / min_bytes_per_second);

    let store = message.to.store_id;
    let sent = timeout(deadline, async {
        // Use a separate connection. Streams on one connection share a flow control window, so a
        // snapshot would delay Raft messages.
        let channel = dial_store(addresses, store).await?;
        let parts = parts(shared.clone(), shared.hello(store), message, sending);
        let response = StoreTransportClient::new(channel).snapshot(parts).await;
        response.map_err(|status| format!("{}: {}", status.code(), status.message()))
    });
    sent.await.map_err(|_| "snapshot transfer timed out")??;
    Ok(())
}

/// The state of an outgoing snapshot stream.
struct Progress {
    shared: Arc<Shared>,
    sending: Sending,
    next: NextPart,
    offset: u64,
    crc32c: u32,
    start: Instant,
}

enum NextPart {
    Begin(SnapshotPart),
    Data,
    Done,
}

/// Returns the stream of a snapshot's parts. If reading the file fails, the stream ends without the
/// final part, so the receiver rejects the snapshot.
fn parts(
    shared: Arc<Shared>,
    hello: StreamHello,
    message: &StoreMessage,
    sending: Sending,
) -> impl Stream<Item = SnapshotPart> + Send + 'static {
    let message = Bytes::from(wire::to_wire(message.clone()).encode_to_vec());
    let crc32c = crc32c::crc32c(&message);
    let begin = Part::Begin(SnapshotBegin { hello: Some(hello), message, crc32c });
    let next = NextPart::Begin(SnapshotPart { part: Some(begin) });
    let start = Instant::now();
    let progress = Progress { shared, sending, next, offset: 0, crc32c: 0, start };
    stream::unfold(progress, |mut progress| async {
        let part = progress.part().await?;
        Some((part, progress))
    })
}

impl Progress {
    async fn part(&mut self) -> Option<SnapshotPart> {
        match std::mem::replace(&mut self.next, NextPart::Data) {
            NextPart::Begin(part) => Some(part),
            NextPart::Done => None,
            NextPart::Data => {
                let part = match self.sending.bytes() - self.offset {
                    0 => {
                        self.next = NextPart::Done;
                        Part::End(SnapshotEnd { bytes: self.offset, crc32c: self.crc32c })
                    }
                    _ => Part::Data(self.data().await?),
                };
                Some(SnapshotPart { part: Some(part) })
            }
        }
    }

    async fn data(&mut self) -> Option<SnapshotData> {
        self.throttle().await;
        let sending = self.sending.clone();
        let offset = self.offset;
        let read = blocking(move || sending.read(offset, limits::SNAPSHOT_PART_BYTES)).await;

        let data = match read.and_then(|read| read.map_err(|error| error.to_string())) {
            Ok(data) => data,
            Err(error) => {
                tracing::warn!(error, "failed to read snapshot file");
                return None;
            }
        };

        self.offset += data.len() as u64;
        self.crc32c = crc32c::crc32c_append(self.crc32c, &data);
        self.shared.counters.add(Counter::SnapshotBytesSent, data.len() as u64);
        Some(SnapshotData { offset, crc32c: crc32c::crc32c(&data), data })
    }

    /// Sleeps until the average transfer rate is within the rate limit.
    async fn throttle(&self) {
        if let Some(rate) = self.shared.options.snapshot_bytes_per_second {
            let due = Duration::from_secs_f64(self.offset as f64 / rate.get() as f64);
            sleep_until(self.start + due).await;
        }
    }
}

/// Receives a snapshot file and delivers the snapshot's Raft message to the raftstore. The message
/// is delivered only after the file has been fsynced and renamed to its final name.
///
/// # Errors
/// Returns an error if the snapshot is rejected or corrupt, or if the stream stalls or ends early.
/// In these cases, the partial file is removed.
///
/// Also returns an error if the raftstore's queue is full. In this case, the complete file is kept.
/// The raftstore may be applying an earlier copy of the same snapshot, which has the same file
/// name, and deleting the file would make that apply fail. If the snapshot is sent again, the new
/// file overwrites the kept file.
pub(super) async fn receive(
    shared: &Arc<Shared>,
    permits: &Semaphore,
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

    // Hold the permit until the transfer ends.
    let Ok(_permit) = permits.try_acquire() else {
        return Err(Status::resource_exhausted("too many snapshots are being received"));
    };
    if let Err(status) = receive_file(shared, &running.snapshots, &descriptor, &mut parts).await {
        shared.snapshot_log.on_receive_failed(&message, &descriptor, status.message());
        return Err(status);
    }
    shared.snapshot_log.on_received(&message, &descriptor);

    if running.inbox.deliver(vec![message]) == 0 {
        let reason = "cannot deliver snapshot: the store's message queue is full";
        return Err(Status::resource_exhausted(reason));
    }
    Ok(())
}

/// Writes the remaining parts to a file, verifies its length and checksum, and makes it durable.
async fn receive_file(
    shared: &Shared,
    snapshots: &Snapshots,
    descriptor: &Descriptor,
    parts: &mut Streaming<SnapshotPart>,
) -> Result<(), Status> {
    let mut file = PartialFile::create(snapshots.clone(), descriptor.clone()).await?;
    let mut file_crc32c = 0;
    let end = loop {
        match next_part(parts).await? {
            Some(Part::Data(part)) => {
                wire::check(&part.data, part.crc32c).map_err(|error| reject(shared, &error))?;
                file_crc32c = crc32c::crc32c_append(file_crc32c, &part.data);
                shared.counters.add(Counter::SnapshotBytesReceived, part.data.len() as u64);
                file.write(part).await?;
            }
            Some(Part::End(end)) => break end,
            Some(Part::Begin(_)) => {
                return Err(Status::invalid_argument(
                    "snapshot stream contains a second Begin part",
                ));
            }
            None => return Err(Status::data_loss("snapshot stream ended without an End part")),
        }
    };

    if end.bytes != descriptor.bytes {
        return Err(Status::invalid_argument("snapshot length does not match its descriptor"));
    }
    if end.crc32c != file_crc32c {
        let mismatch = WireError::Checksum { sent: end.crc32c, computed: file_crc32c };
        return Err(reject(shared, &mismatch));
    }
    file.finish().await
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

/// Extracts and validates the snapshot descriptor from a message. An inconsistent snapshot must be
/// rejected before it is saved, because the store treats an invalid file on its own disk as a fatal
/// error.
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

/// A snapshot file that is being received. Dropping an incomplete `PartialFile` removes the file on
/// the blocking pool.
struct PartialFile {
    file: Option<Receiving>,
    pool: Handle,
}

impl PartialFile {
    /// Creates the temporary file, if the disk has room for the snapshot.
    async fn create(snapshots: Snapshots, descriptor: Descriptor) -> Result<PartialFile, Status> {
        let create = move || {
            // `capacity` is 0 if the disk space is unknown. Skip the check in that case.
            let (capacity, available) = disk::space(snapshots.dir());
            if capacity > 0 && available < descriptor.bytes {
                return Err(Status::resource_exhausted("not enough disk space for the snapshot"));
            }
            snapshots.receive(&descriptor).map_err(|error| failed(&error))
        };
        Ok(PartialFile { file: Some(on_disk(create).await?), pool: Handle::current() })
    }

    fn take(&mut self) -> Result<Receiving, Status> {
        self.file.take().ok_or_else(|| Status::internal("snapshot file is already closed"))
    }

    async fn write(&mut self, part: SnapshotData) -> Result<(), Status> {
        let mut file = self.take()?;
        if part.offset != file.written() {
            self.file = Some(file);
            return Err(Status::invalid_argument("snapshot part is missing or duplicated"));
        }
        // If this future is cancelled, the file is dropped on the blocking pool.
        let written =
            on_disk(move || file.write(&part.data).map(|()| file).map_err(|error| failed(&error)));
        self.file = Some(written.await?);
        Ok(())
    }

    async fn finish(mut self) -> Result<(), Status> {
        let file = self.take()?;
        on_disk(move || file.finish().map_err(|error| failed(&error))).await
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if let Some(file) = self.file.take() {
            drop(self.pool.spawn_blocking(move || drop(file)));
        }
    }
}

fn failed(error: &raftstore::Error) -> Status {
    Status::internal(error.to_string())
}

/// Runs disk I/O on the blocking pool.
async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    blocking(work).await.unwrap_or_else(|error| Err(Status::internal(error)))
}

fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, String>> {
    let work = tokio::task::spawn_blocking(work);
    async { work.await.map_err(|error| error.to_string()) }
}
