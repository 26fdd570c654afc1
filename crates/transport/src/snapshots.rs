//! Snapshot transfer between stores. A transfer consists of a Raft snapshot message and the data
//! that the message describes.
//!
//! The sender first offers a large snapshot, so that the receiver can reject it before any data is
//! read. The transfer then starts with the message, and the data follows in parts. Each data part
//! carries its offset and a checksum, and the final part carries the total length and checksum. If
//! the response to the offer allows it, the parts are compressed.
//!
//! Once the snapshot is verified and durable, the receiver delivers the message to its raftstore.
//! Only then does it respond to the sender. Transfers are not resumed. After a failure, Raft
//! generates and sends a new snapshot.
//!
//! On each side, a low-priority thread does the disk I/O and the encoding. Reading, sending and
//! writing thus overlap, and the network threads only pass buffers along.

mod receive;
mod send;

use std::{io, sync::LazyLock, time::Duration};

use runtime::{
    Clock as _, RateLimiter,
    blocking::{self, Priority},
    real::RealClock,
    task,
};
use types::sync::Mutex;

pub(crate) use receive::receive;
pub(crate) use send::{Throttle, send};

/// The number of parts that can wait between a transfer's thread and its task.
const PARTS_QUEUED_MAX: usize = 2;

/// The header of a rejection that asks the sender to split the region.
const SPLIT_HEADER: &str = "tinykv-split-region";

/// Snapshots use at most this share of the process's CPU quota.
const CPU_QUOTA_PERCENT: u64 = 30;

/// The CPU time of all snapshots in this process, in microseconds. A quota applies to the process.
static CPU: LazyLock<(RealClock, Mutex<RateLimiter>)> =
    LazyLock::new(|| (RealClock::new(), Mutex::new(RateLimiter::new(0))));

/// Keeps a transfer's thread within the snapshots' share of a CPU quota. A low priority does not
/// help there, because the thread spends the quota on cores that are otherwise idle.
struct CpuShare {
    used: Duration,
}

impl CpuShare {
    fn new() -> CpuShare {
        let quota = runtime::platform::cgroup_cpu_quota().unwrap_or(0);
        CPU.1.lock().set_rate(quota.saturating_mul(CPU_QUOTA_PERCENT) / 100);
        CpuShare { used: Duration::ZERO }
    }

    /// Waits until the share has paid for the thread's CPU time so far.
    fn wait(&mut self) {
        let used = task::thread_cpu_time().unwrap_or_default();
        let micros = used.saturating_sub(std::mem::replace(&mut self.used, used)).as_micros();
        let (clock, limiter) = &*CPU;
        let delay = limiter.lock().consume(clock.monotonic(), micros as u64);

        // The other side must not take the pause for a stall.
        #[expect(clippy::disallowed_methods, reason = "no event ends the delay")]
        std::thread::sleep(delay.min(types::limits::SNAPSHOT_STALL_MAX / 10));
    }
}

/// Starts `work` on a new low-priority thread, and returns a future for the result. A thread cannot
/// regain its priority, so the blocking pool only joins it. That makes a shutdown wait for it.
fn spawn_worker<T: Send + 'static>(
    name: &'static str,
    is_urgent: bool,
    work: impl FnOnce(CpuShare) -> T + Send + 'static,
) -> impl Future<Output = io::Result<T>> {
    let joined = tokio::task::spawn_blocking(move || {
        let thread = task::spawn(name, move || {
            task::lower_priority();
            let priority = if is_urgent { Priority::Repair } else { Priority::Move };
            blocking::with_priority(priority, || work(CpuShare::new()))
        })?;
        thread.join().map_err(|_| io::Error::other("snapshot thread panicked"))
    });
    async { joined.await? }
}
