//! Sends snapshots. The raftstore limits the number of concurrent transfers, and this module limits
//! their total bytes on the wire. A transfer continues for as long as it makes progress.

use std::{pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::stream;
use prost::Message as _;
use proto::internal::{
    SnapshotBegin, SnapshotData, SnapshotEnd, SnapshotPart, snapshot_part::Part,
    store_transport_client::StoreTransportClient,
};
use raftstore::{StoreMessage, shell::Inbox, snapshot::Sending};
use runtime::RateLimiter;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};
use tonic::Status;
use types::{PeerId, RegionId, limits, sync::Mutex};

use super::{CpuShare, PARTS_QUEUED_MAX, SPLIT_HEADER, spawn_worker};
use crate::{Addresses, Shared, connect::dial_store, counters::Counter, wire};

/// How long the receiver may take to make a snapshot durable. This takes several fsyncs, during
/// which the sender no longer pins any data.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);

/// The idle time that the rate limit makes up for. It covers the inaccuracy of timers.
const BURST: Duration = Duration::from_millis(10);

/// The minimum number of parts per second under the rate limit. A store has at most 16 transfers, so
/// each sends a part every second, and its receiver sees no stall.
const PARTS_PER_SECOND_MIN: u64 = 16;

/// The rate limit that all outgoing snapshots of a store share.
#[derive(Debug)]
pub(crate) struct Throttle {
    limiter: Mutex<RateLimiter>,
    started_at: Instant,
    bytes_per_second: watch::Sender<u64>,
}

impl Throttle {
    /// Creates a rate limit. 0 means no limit.
    pub(crate) fn new(bytes_per_second: u64) -> Throttle {
        Throttle {
            limiter: Mutex::new(RateLimiter::new(bytes_per_second).with_burst(BURST)),
            started_at: Instant::now(),
            bytes_per_second: watch::Sender::new(bytes_per_second),
        }
    }

    /// Changes the limit, and ends the waits that the old limit has caused.
    pub(crate) fn set_rate(&self, bytes_per_second: u64) {
        let mut limiter = self.limiter.lock();
        if *self.bytes_per_second.borrow() != bytes_per_second {
            *limiter = RateLimiter::new(bytes_per_second).with_burst(BURST);
            self.bytes_per_second.send_replace(bytes_per_second);
        }
    }

    fn part_bytes(&self) -> usize {
        part_bytes(*self.bytes_per_second.borrow())
    }

    async fn wait(&self, bytes: u64) {
        let mut rate = self.bytes_per_second.subscribe();
        // A part that was read under a higher limit must not look like a stall to the receiver.
        let bytes = bytes.min(2 * self.part_bytes() as u64);
        let delay = self.limiter.lock().consume(self.started_at.elapsed(), bytes);
        if !delay.is_zero() {
            tokio::select! {
                () = sleep(delay) => {}
                _ = rate.changed() => {}
            }
        }
    }
}

/// Returns the size of a part under a rate limit.
fn part_bytes(bytes_per_second: u64) -> usize {
    match bytes_per_second {
        0 => limits::SNAPSHOT_PART_BYTES,
        rate => {
            rate.div_ceil(PARTS_PER_SECOND_MIN).min(limits::SNAPSHOT_PART_BYTES as u64) as usize
        }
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
pub(crate) async fn send(
    shared: Arc<Shared>,
    addresses: Arc<dyn Addresses>,
    message: Box<StoreMessage>,
    data: Sending,
) {
    let Some(running) = shared.wait_until_running().await else { return };
    let inbox = running.inbox.clone();
    let mut outcome =
        Outcome { inbox, region: message.region_id, to: message.to.id, arrived: false };
    let descriptor = data.descriptor().clone();

    let sent = tokio::select! {
        sent = transfer(&shared, &*addresses, &message, data) => sent,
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

async fn transfer(
    shared: &Shared,
    addresses: &dyn Addresses,
    message: &StoreMessage,
    data: Sending,
) -> Result<(), String> {
    // Use a separate connection. Streams on one connection share a flow control window, so a
    // snapshot would delay Raft messages.
    let dialed = dial_store(addresses, message.to.store_id, data.descriptor().bytes);
    let dialed = timeout(limits::SNAPSHOT_STALL_MAX, dialed);
    let channel = dialed.await.map_err(|_| "timed out connecting to the receiver")??;
    let mut client = StoreTransportClient::new(channel);

    let epoch = data.descriptor().region.epoch;
    let on_error = |status: Status| {
        if let Some(running) = shared.running()
            && status.metadata().contains_key(SPLIT_HEADER)
        {
            running.inbox.snapshot_too_large(message.region_id, epoch);
        }
        format!("{}: {}", status.code(), status.message())
    };

    let begin = SnapshotBegin { is_urgent: data.is_urgent, ..begin(shared, message) };
    let mut may_compress = false;
    let is_large = data.descriptor().bytes > shared.snapshot_throttle.part_bytes() as u64;
    if is_large {
        let part = Some(Part::Begin(SnapshotBegin { is_offer: true, ..begin.clone() }));
        let response = client.snapshot(stream::iter([SnapshotPart { part }]));
        let response = timeout(limits::SNAPSHOT_STALL_MAX, response).await;
        let response = response.map_err(|_| "receiver did not respond to the offer")?;
        may_compress = response.map_err(on_error)?.get_ref().accepts_lz4;
    }

    let (connection, mut parts) = mpsc::channel(1);
    let mut response = pin!(client.snapshot(stream::poll_fn(move |cx| parts.poll_recv(cx))));
    tokio::select! {
        response = &mut response => return response.map(drop).map_err(on_error),
        streamed = stream_parts(shared, begin, data, may_compress, connection) => streamed?,
    }

    let response = timeout(FINISH_TIMEOUT, response).await;
    response.map_err(|_| "receiver did not confirm the snapshot")?.map(drop).map_err(on_error)
}

fn begin(shared: &Shared, message: &StoreMessage) -> SnapshotBegin {
    let hello = Some(shared.hello(message.to.store_id));
    let message = Bytes::from(wire::to_wire(message.clone()).encode_to_vec());
    SnapshotBegin { hello, crc32c: crc32c::crc32c(&message), message, ..SnapshotBegin::default() }
}

/// Reads a snapshot on a separate thread, and passes its parts to the connection.
async fn stream_parts(
    shared: &Shared,
    begin: SnapshotBegin,
    data: Sending,
    may_compress: bool,
    connection: mpsc::Sender<SnapshotPart>,
) -> Result<(), String> {
    let throttle = &shared.snapshot_throttle;
    let rate = throttle.bytes_per_second.subscribe();
    let (sender, parts) = mpsc::channel(PARTS_QUEUED_MAX);
    let reader = spawn_worker("snapshot-send", begin.is_urgent, move |cpu| {
        read_parts(begin, data, may_compress, cpu, &rate, &sender)
    });

    let count = |bytes| shared.counters.add(Counter::SnapshotBytesSent, bytes);
    forward(parts, &connection, throttle, count).await?;

    let read = reader.await.map_err(|error| error.to_string())?;
    read.map_err(|error| format!("cannot read the snapshot: {error}"))
}

/// Produces all parts of a snapshot, unless the transfer is aborted.
fn read_parts(
    begin: SnapshotBegin,
    mut snapshot: Sending,
    may_compress: bool,
    mut cpu: CpuShare,
    rate: &watch::Receiver<u64>,
    parts: &mpsc::Sender<Part>,
) -> raftstore::Result<()> {
    let mut end = SnapshotEnd::default();
    let mut part = Part::Begin(begin);
    while parts.blocking_send(part).is_ok() {
        let part_bytes = part_bytes(*rate.borrow());
        let data = snapshot.read(part_bytes)?;
        if data.is_empty() {
            // If the transfer has been aborted, its task reports the reason.
            let _ = parts.blocking_send(Part::End(end));
            break;
        }

        let offset = end.bytes;
        end.bytes += data.len() as u64;
        end.crc32c = crc32c::crc32c_append(end.crc32c, &data);
        let plain = SnapshotData { offset, crc32c: crc32c::crc32c(&data), data, plain_bytes: 0 };
        part = Part::Data(if may_compress { compress(plain) } else { plain });
        cpu.wait();
    }
    Ok(())
}

/// Compresses a part, unless that saves less than a sixteenth.
pub(super) fn compress(plain: SnapshotData) -> SnapshotData {
    let len = plain.data.len();
    let compressed = lz4_flex::block::compress(&plain.data);
    if compressed.len() >= len - len / 16 {
        return plain;
    }
    SnapshotData { data: compressed.into(), plain_bytes: len as u32, ..plain }
}

/// Forwards parts under the rate limit until either side closes, and counts their bytes.
/// Waiting for the rate limit does not count as a stall.
async fn forward(
    mut parts: mpsc::Receiver<Part>,
    connection: &mpsc::Sender<SnapshotPart>,
    throttle: &Throttle,
    count: impl Fn(u64),
) -> Result<(), &'static str> {
    loop {
        let part = timeout(limits::SNAPSHOT_STALL_MAX, parts.recv()).await;
        let Some(part) = part.map_err(|_| "reading the snapshot stalled")? else { return Ok(()) };
        let bytes = if let Part::Data(part) = &part { part.data.len() as u64 } else { 0 };
        throttle.wait(bytes).await;

        let sent =
            timeout(limits::SNAPSHOT_STALL_MAX, connection.send(SnapshotPart { part: Some(part) }))
                .await;
        if sent.map_err(|_| "receiver is stalled")?.is_err() {
            return Ok(());
        }
        count(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Forwards 1,000 parts to a receiver that takes `delay` for each.
    async fn forward_to_receiver(throttle: &Throttle, delay: Duration) -> Result<(), &'static str> {
        let data =
            SnapshotData { data: vec![0; throttle.part_bytes()].into(), ..Default::default() };
        let (sender, parts) = mpsc::channel(1000);
        while sender.try_send(Part::Data(data.clone())).is_ok() {}
        drop(sender);

        let (connection, mut received) = mpsc::channel(1);
        tokio::spawn(async move {
            while received.recv().await.is_some() {
                sleep(delay).await;
            }
        });
        forward(parts, &connection, throttle, |_| ()).await
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_transfers_share_the_limit_and_do_not_time_out() {
        let throttle = Throttle::new(1600);
        let start = Instant::now();
        let transfer = || forward_to_receiver(&throttle, Duration::ZERO);

        assert_eq!(tokio::join!(transfer(), transfer()), (Ok(()), Ok(())));
        assert_eq!(start.elapsed().as_secs_f64().round(), 125.0, "200 kB at 1,600 bytes/s");
    }

    #[tokio::test(start_paused = true)]
    async fn new_limit_applies_to_a_transfer_in_flight() {
        let throttle = Throttle::new(1600);
        let start = Instant::now();
        let raise = async {
            sleep(Duration::from_secs(25)).await;
            throttle.set_rate(6000);
        };

        assert_eq!(tokio::join!(forward_to_receiver(&throttle, Duration::ZERO), raise).0, Ok(()));
        assert_eq!(start.elapsed().as_secs_f64().round(), 35.0, "40 kB in 25 s, 60 kB in 10 s");
    }

    #[tokio::test(start_paused = true)]
    async fn transfer_is_aborted_only_if_it_stalls() {
        let throttle = Throttle::new(0);
        assert!(forward_to_receiver(&throttle, Duration::from_secs(15)).await.is_ok());

        let start = Instant::now();
        assert!(forward_to_receiver(&throttle, Duration::from_secs(3600)).await.is_err());
        assert_eq!(start.elapsed(), limits::SNAPSHOT_STALL_MAX);
    }
}
