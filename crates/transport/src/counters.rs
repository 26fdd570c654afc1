//! Transport counters, which `store-server/node/metrics.rs` exports.

use std::sync::atomic::{AtomicU64, Ordering};

/// Identifies one transport counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Counter {
    /// Messages handed to a connection.
    Sent,
    /// Message batches sent.
    SentBatches,
    /// Payload bytes of the batches sent.
    SentBytes,
    /// Outgoing messages dropped because their queue was full.
    DroppedFull,
    /// Outgoing messages dropped because the destination store was disconnected.
    DroppedDisconnected,
    /// Outgoing messages dropped because they can never be sent. This indicates a bug.
    DroppedInvalid,
    /// Valid messages received.
    Received,
    /// Message batches received.
    ReceivedBatches,
    /// Payload bytes of the batches received.
    ReceivedBytes,
    /// Received messages dropped because the raftstore could not accept them.
    ReceivedDropped,
    /// Batches and snapshot parts received with a checksum mismatch.
    Corrupt,
    /// Incoming streams rejected because of a wrong cluster, store or protocol version, or a
    /// malformed message.
    Rejected,
    /// Outgoing streams that disconnected or failed to connect.
    Disconnects,
    /// Snapshots sent successfully.
    SnapshotsSent,
    /// Snapshots that failed to send.
    SnapshotsNotSent,
    /// Snapshot bytes sent, including failed transfers.
    SnapshotBytesSent,
    /// Snapshots received successfully.
    SnapshotsReceived,
    /// Incoming snapshots that failed or were rejected.
    SnapshotsNotReceived,
    /// Snapshot bytes received, including failed transfers.
    SnapshotBytesReceived,
}

/// The number of [`Counter`] variants.
pub const COUNTERS: usize = Counter::SnapshotBytesReceived as usize + 1;

/// The current value of each [`Counter`].
#[derive(Debug, Default)]
pub struct Counters {
    values: [AtomicU64; COUNTERS],
}

impl Counters {
    /// Adds `count` to a counter.
    pub(crate) fn add(&self, counter: Counter, count: u64) {
        if count > 0 {
            self.values[counter as usize].fetch_add(count, Ordering::Relaxed);
        }
    }

    /// Returns a counter's current value.
    pub fn get(&self, counter: Counter) -> u64 {
        self.values[counter as usize].load(Ordering::Relaxed)
    }
}
