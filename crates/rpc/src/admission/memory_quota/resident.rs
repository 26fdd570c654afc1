//! Delays large requests and rejects bulk splits when the resident set size (RSS) of the process is
//! near its limit.
//!
//! A large write keeps using memory after its response is sent, while its data is flushed to SSTs
//! and then compacted. No quota accounts for that memory. The next large request therefore pauses
//! before it allocates more memory, to give the flush and compaction time to finish.

use std::{sync::OnceLock, time::Duration};

use config::ByteSize;
pub use runtime::platform::resident_bytes;

/// The memory needed for the largest request plus a compaction of large values.
const HEADROOM: ByteSize = ByteSize::mib(96);

/// How long a request sleeps before it checks the RSS again.
const PAUSE: Duration = Duration::from_millis(10);

/// A request pauses at most `size / BYTES_PER_PAUSE` times. Because of this bound, permanently high
/// memory usage slows requests down but never blocks them.
const BYTES_PER_PAUSE: usize = 256 << 10;

/// The memory that one region uses in a store and in the scheduler combined. Both are counted,
/// because a store and the scheduler may share a process.
const REGION_BYTES: u64 = 8 << 10;

/// A split that creates at most this many regions is always allowed. Automatic size-based splits
/// fall under this limit.
const SMALL_SPLIT_REGIONS: usize = 64;

static LIMIT: OnceLock<ByteSize> = OnceLock::new();

/// Sets the RSS limit for the whole process. Only the first call has an effect. An application that
/// embeds a store should not set a limit, because the application's own memory would count against
/// it.
pub fn limit_resident(limit: ByteSize) {
    LIMIT.get_or_init(|| limit);
}

/// Returns whether the process has enough memory for `count` more regions. Unlike requests, regions
/// hold their memory indefinitely, so new regions must leave the headroom free.
pub fn has_memory_for_regions(count: usize) -> bool {
    let usage = LIMIT.get().zip(resident_bytes());
    usage.is_none_or(|(limit, resident)| regions_fit(count, resident, *limit))
}

fn regions_fit(count: usize, resident: u64, limit: ByteSize) -> bool {
    let headroom = HEADROOM.min(limit.share(1, 4));
    count <= SMALL_SPLIT_REGIONS || resident + count as u64 * REGION_BYTES + headroom.0 <= limit.0
}

/// Delays a request of size `bytes` while the process is near its RSS limit.
pub(super) async fn pace(bytes: usize) {
    let Some(limit) = LIMIT.get() else { return };
    pause_while(bytes, || resident_bytes().is_some_and(|resident| resident + HEADROOM.0 > limit.0))
        .await;
}

async fn pause_while(bytes: usize, is_near_limit: impl Fn() -> bool) {
    for _ in 0..bytes / BYTES_PER_PAUSE {
        if !is_near_limit() {
            return;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn bulk_split_requires_memory_headroom() {
        let fit = |count, mib: u64| regions_fit(count, mib << 20, ByteSize::mib(256));
        assert!(fit(4096, 160) && !fit(4096, 161));
        assert!(fit(SMALL_SPLIT_REGIONS, 300) && !fit(SMALL_SPLIT_REGIONS + 1, 300));
    }

    #[tokio::test(start_paused = true)]
    async fn request_pauses_until_memory_is_freed_or_pause_limit() {
        for (freed_after, pauses) in [(0, 0), (3, 3), (1000, 8)] {
            let start = Instant::now();
            pause_while(8 * BYTES_PER_PAUSE, || start.elapsed() < freed_after * PAUSE).await;
            assert_eq!(start.elapsed(), pauses * PAUSE);
        }
    }
}
