//! Loads memory into the CPU cache ahead of its use.
//!
//! The write buffer and the row cache are much larger than the CPU cache, so their operations mostly
//! wait for memory. The CPU cannot overlap these waits by itself, because each operation has an atomic
//! instruction or an unpredictable branch. Prefetching for several operations at once overlaps them.

/// The size of a CPU cache line.
const LINE_BYTES: usize = 64;

/// The maximum number of CPU cache lines to prefetch per value. The CPU's hardware prefetcher loads
/// any further lines while the value is being read.
const LINES_PREFETCHED: usize = 8;

/// Starts loading `value` into the CPU cache without waiting. Does nothing except on x86-64,
/// because stable Rust has no prefetch intrinsic for other architectures.
#[inline]
pub(crate) fn prefetch<T: ?Sized>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<i8>();
    let bytes = start.addr() % LINE_BYTES + size_of_val(value);
    for line in 0..bytes.div_ceil(LINE_BYTES).min(LINES_PREFETCHED) {
        let _address = start.wrapping_add(line * LINE_BYTES);
        #[cfg(target_arch = "x86_64")]
        // SAFETY: every x86-64 CPU supports the instruction, and it never faults, whatever the
        // address.
        unsafe {
            use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
            _mm_prefetch::<_MM_HINT_T0>(_address);
        }
    }
}

/// Like [`prefetch`], for a block of an SST that is about to be scanned.
pub(crate) fn prefetch_block(block: &[u8]) {
    /// A larger block mostly consists of a value that the scan may not read.
    const BYTES_MAX: usize = 16 << 10;

    for byte in block.iter().take(BYTES_MAX).step_by(LINE_BYTES) {
        prefetch(byte);
    }
}
