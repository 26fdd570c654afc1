//! Snapshot transfer between stores. A transfer consists of a Raft snapshot message and the data
//! that the message describes.
//!
//! The sender first offers a large snapshot, so that the receiver can reject it before any data is
//! read. The transfer then starts with the message, and the data follows in parts. Each data part
//! carries its offset and a checksum, and the final part carries the total length and checksum.
//!
//! Once the snapshot is verified and durable, the receiver delivers the message to its raftstore.
//! Only then does it respond to the sender. Transfers are not resumed. After a failure, Raft
//! generates and sends a new snapshot.
//!
//! On each side, a low-priority thread does the disk I/O and the encoding. Reading, sending and
//! writing thus overlap, and the network threads only pass buffers along.

mod receive;
mod send;

use std::io;

pub(crate) use receive::receive;
pub(crate) use send::{Throttle, send};

/// The number of parts that can wait between a transfer's thread and its task.
const PARTS_QUEUED_MAX: usize = 2;

/// The header of a rejection that asks the sender to split the region.
const SPLIT_HEADER: &str = "tinykv-split-region";

/// Starts `work` on a new low-priority thread, and returns a future for the result. A thread cannot
/// regain its priority, so the blocking pool only joins it. That makes a shutdown wait for it.
fn spawn_worker<T: Send + 'static>(
    name: &'static str,
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = io::Result<T>> {
    let joined = tokio::task::spawn_blocking(move || {
        let thread = runtime::task::spawn(name, || {
            runtime::task::lower_priority();
            work()
        })?;
        thread.join().map_err(|_| io::Error::other("snapshot thread panicked"))
    });
    async { joined.await? }
}
