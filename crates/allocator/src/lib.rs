//! The global allocator of the tinykv binaries, and a hook that notifies it of memory pressure.
//!
//! A binary installs the allocator by linking this crate. The `tinykv` library does not link it, so
//! an application that embeds the library keeps its own allocator.

// With glibc, linking mimalloc replaces `malloc`. That entry point takes a third of the instructions
// of the aligned one, which `MiMalloc` always calls.
#[cfg(all(feature = "mimalloc", target_env = "gnu"))]
use mimalloc as _;

#[cfg(all(feature = "mimalloc", not(target_env = "gnu")))]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Notifies the allocator that memory pressure has started or ended. Under pressure, freed memory
/// is returned to the OS immediately, which costs CPU time.
#[cfg(feature = "mimalloc")]
pub fn set_memory_pressure(under_pressure: bool) {
    use std::ffi::{c_int, c_long};

    unsafe extern "C" {
        fn mi_option_set_default(option: c_int, value: c_long);
        fn mi_collect(force: bool);
    }
    /// The ID of `mi_option_purge_delay`, which sets how many milliseconds mimalloc retains freed
    /// memory.
    const PURGE_DELAY: c_int = 15;
    /// mimalloc's default purge delay.
    const DEFAULT_PURGE_DELAY_MS: c_long = 1000;
    // SAFETY: both functions may be called from any thread at any time. `mi_option_set_default`
    // does not override a value set through the environment.
    unsafe {
        mi_option_set_default(PURGE_DELAY, if under_pressure { 0 } else { DEFAULT_PURGE_DELAY_MS });
        if under_pressure {
            mi_collect(true);
        }
    }
}

/// Does nothing, because only mimalloc reacts to memory pressure.
#[cfg(not(feature = "mimalloc"))]
pub fn set_memory_pressure(_: bool) {}
