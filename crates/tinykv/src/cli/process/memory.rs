//! Keeps a store within its `memory.limit`: while it comes near, what it frees goes back to the system at once.
//!
//! An allocator keeps freed memory for a while, since it is quicker to use it again than to ask for more. It belongs to the
//! program and not to this library, so the program says how its own is told.

use std::{convert::Infallible, sync::OnceLock, time::Duration};

use rustix::thread::disable_transparent_huge_pages;
use server::{config::ByteSize, resident_bytes};

/// With a limit below this memory is always short.
const SMALL: ByteSize = ByteSize::mib(512);

/// How often it is looked how much there is.
const INTERVAL: Duration = Duration::from_millis(100);

static ALLOCATOR: OnceLock<fn(bool)> = OnceLock::new();

/// Names what tells the allocator of this program whether memory is short. The first call counts.
pub fn when_memory_is_short(tell: fn(bool)) {
    ALLOCATOR.get_or_init(|| tell);
}

/// Watches the memory of this process, whose stores may take `limit`.
pub(super) async fn watch(limit: ByteSize) -> Infallible {
    server::limit_resident(limit);
    let Some(tell) = ALLOCATOR.get() else { return std::future::pending().await };
    if limit < SMALL {
        // Of a huge page nothing goes back while a part of it is in use. Systems that don't know the call keep them.
        let _ = disable_transparent_huge_pages(true);
    }
    let mut ticks = tokio::time::interval(INTERVAL);
    let mut was_short = false;
    loop {
        ticks.tick().await;
        let is_short = resident_bytes().is_some_and(|taken| is_short(limit, taken));
        if is_short != was_short {
            tell(is_short);
            was_short = is_short;
        }
    }
}

/// What is left has to last until the next look.
fn is_short(limit: ByteSize, taken: u64) -> bool {
    limit < SMALL || limit.0 / 4 * 3 < taken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_is_short_before_the_limit_is_reached() {
        let limit = ByteSize::mib(1024);
        assert!(!is_short(limit, 768 << 20) && is_short(limit, 769 << 20));
        assert!(is_short(ByteSize::mib(256), 0));
    }
}
