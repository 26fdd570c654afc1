//! An allocator that counts its calls.

use std::{
    alloc::{GlobalAlloc, Layout},
    sync::atomic::{AtomicUsize, Ordering},
};

/// Counts the allocations and reallocations of another allocator.
#[derive(Debug)]
pub struct CountingAllocator<A> {
    inner: A,
    count: AtomicUsize,
}

impl<A> CountingAllocator<A> {
    /// Wraps `inner`.
    pub const fn new(inner: A) -> Self {
        CountingAllocator { inner, count: AtomicUsize::new(0) }
    }

    /// Returns the count of all threads.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }
}

// SAFETY: each method passes its arguments to the same method of `inner`.
unsafe impl<A: GlobalAlloc> GlobalAlloc for CountingAllocator<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        self.count.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller upholds the same contract.
        unsafe { self.inner.alloc(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        self.count.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller upholds the same contract, and `inner` has allocated the block.
        unsafe { self.inner.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller upholds the same contract, and `inner` has allocated the block.
        unsafe { self.inner.dealloc(block, layout) }
    }
}
