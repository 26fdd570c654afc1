//! Resident memory of the process, and what waits or is refused while little of it is left.
//!
//! A large write takes memory after its answer, too: on its way into tables, and in the merge that follows. No quota sees that. So
//! the next large request gives this work time to end before it adds its own memory.

use std::{sync::OnceLock, time::Duration};

use config::ByteSize;

/// What the largest request and a merge of large values take together.
const HEADROOM: ByteSize = ByteSize::mib(96);

/// How long a request waits before it looks again.
const PAUSE: Duration = Duration::from_millis(10);

/// A request pauses at most once for so many of its bytes: memory that is in use for good slows it down, and never stops it.
const BYTES_PER_PAUSE: usize = 256 << 10;

/// What a region takes in a store and in a scheduler, which may share the process.
const REGION_BYTES: u64 = 8 << 10;

/// Splits into no more regions are never refused: those of regions that have grown are among them.
const FEW_REGIONS: usize = 64;

static LIMIT: OnceLock<ByteSize> = OnceLock::new();

/// Says that this process as a whole has to stay within `limit`. A program that embeds a store does not call this, since its own
/// memory would count. The first call holds.
pub fn limit_resident(limit: ByteSize) {
    LIMIT.get_or_init(|| limit);
}

/// Bytes of this process that lie in memory, if the system tells.
pub fn resident_bytes() -> Option<u64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = statm.split_ascii_whitespace().nth(1)?.parse().ok()?;
    pages.checked_mul(u64::try_from(rustix::param::page_size()).ok()?)
}

/// Whether the process has memory for `count` more regions. Unlike a request they keep it, so headroom has to stay.
pub fn has_room_for_regions(count: usize) -> bool {
    let known = LIMIT.get().zip(resident_bytes());
    known.is_none_or(|(limit, taken)| regions_fit(count, taken, *limit))
}

fn regions_fit(count: usize, taken: u64, limit: ByteSize) -> bool {
    let headroom = HEADROOM.min(limit.share(1, 4));
    count <= FEW_REGIONS || taken + count as u64 * REGION_BYTES + headroom.0 <= limit.0
}

/// Holds back a request of `bytes` while the process is near its limit.
pub(super) async fn pace(bytes: usize) {
    let Some(limit) = LIMIT.get() else { return };
    pause_while(bytes, || resident_bytes().is_some_and(|taken| limit.0 < taken + HEADROOM.0)).await;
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
    fn many_regions_are_made_only_while_headroom_stays() {
        let fit = |count, mib: u64| regions_fit(count, mib << 20, ByteSize::mib(256));
        assert!(fit(4096, 160) && !fit(4096, 161));
        assert!(fit(FEW_REGIONS, 300) && !fit(FEW_REGIONS + 1, 300));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_until_memory_is_freed_or_as_long_as_its_size_allows() {
        for (freed_after, pauses) in [(0, 0), (3, 3), (1000, 8)] {
            let began = Instant::now();
            pause_while(8 * BYTES_PER_PAUSE, || began.elapsed() < freed_after * PAUSE).await;
            assert_eq!(began.elapsed(), pauses * PAUSE);
        }
    }
}
