//! Helps keep a store within `memory.limit` by telling the allocator when memory is under pressure.
//!
//! An allocator normally caches freed memory, because reuse is faster than requesting more memory
//! from the OS. Under pressure, the allocator should instead return freed memory to the OS
//! immediately. This library does not know which allocator the binary uses, so the binary registers
//! a hook that notifies the allocator.

use std::{sync::OnceLock, time::Duration};

use runtime::platform::{allow_huge_pages, resident_bytes};
use server::config::ByteSize;

/// If `memory.limit` is below this size, the process is always treated as being under memory
/// pressure.
const SMALL_LIMIT: ByteSize = ByteSize::mib(512);

/// The interval between checks of the resident set size.
const INTERVAL: Duration = Duration::from_millis(100);

/// The resident size from which a store uses transparent huge pages. They save a few percent of CPU
/// time, but partly used ones waste about 50 MiB, which doubles the memory of a small store.
const HUGE_PAGES_FROM: ByteSize = ByteSize::mib(256);

static ALLOCATOR: OnceLock<fn(bool)> = OnceLock::new();

/// Registers the hook that tells the allocator when memory pressure starts (`true`) and ends
/// (`false`). Only the first call has an effect.
pub fn set_memory_pressure_hook(hook: fn(bool)) {
    ALLOCATOR.get_or_init(|| hook);
}

/// Monitors the process's resident set size against `limit`, and calls the hook whenever memory
/// pressure starts or ends.
pub(super) async fn watch(limit: ByteSize) {
    server::limit_resident(limit);
    let Some(hook) = ALLOCATOR.get() else { return };

    let mut ticks = server::timer::ticks(INTERVAL);
    let mut was_under_pressure = false;
    loop {
        let under_pressure =
            resident_bytes().is_some_and(|resident| is_under_pressure(limit, resident));
        if under_pressure != was_under_pressure {
            hook(under_pressure);
            was_under_pressure = under_pressure;
        }
        ticks.tick().await;
    }
}

/// Forbids transparent huge pages until the process is large.
pub(super) async fn delay_huge_pages(limit: ByteSize) {
    let allow = |is_allowed| {
        allow_huge_pages(is_allowed)
            .inspect_err(|error| tracing::debug!(%error, "cannot configure transparent huge pages"))
            .unwrap_or(false)
    };

    // A huge page cannot be returned to the OS while any part of it is in use.
    let were_allowed = allow(false);
    if !were_allowed || limit < SMALL_LIMIT {
        return;
    }

    let mut ticks = server::timer::ticks(10 * INTERVAL);
    while resident_bytes().is_some_and(|resident| resident < HUGE_PAGES_FROM.0) {
        ticks.tick().await;
    }
    allow(true);
}

/// Returns whether the process is under memory pressure. The threshold is 75% of the limit, which
/// leaves headroom for allocations until the next check.
fn is_under_pressure(limit: ByteSize, resident: u64) -> bool {
    limit < SMALL_LIMIT || resident > limit.0 / 4 * 3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_pressure_starts_below_limit() {
        let limit = ByteSize::mib(1024);
        assert!(!is_under_pressure(limit, 768 << 20) && is_under_pressure(limit, 769 << 20));
        assert!(is_under_pressure(ByteSize::mib(256), 0));
    }
}
