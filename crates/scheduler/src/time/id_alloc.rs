//! The ID allocator. Stores, regions and peers share a single ID sequence.
//!
//! IDs are allocated from a *window*, a range that is reserved in the log in advance. A restart
//! skips the unused remainder of the window.
//!
//! Invariant: an ID is returned to a client only after its window is durable, so no ID is allocated
//! twice, even across crashes.

use types::limits::ID_WINDOW;

/// The highest ID that a store may report during ID recovery. Resuming above a higher ID would
/// leave too few IDs to allocate.
pub(crate) const RECOVERED_ID_MAX: u64 = 1 << 62;

/// A range of consecutive IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdBatch {
    /// The first ID in the batch.
    pub first: u64,
    /// The last ID in the batch (inclusive).
    pub last: u64,
}

/// Allocates IDs from a persisted window.
#[derive(Clone, Debug)]
pub(crate) struct IdAllocator {
    /// The next ID to allocate. ID 0 is invalid and never allocated.
    next: u64,
    /// The exclusive end of the current window.
    window_end: u64,
}

/// The reason why an ID allocation failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AllocError {
    /// The window must first be extended to `end`. The allocator is unchanged.
    NeedWindow {
        /// The required end of the window.
        end: u64,
    },
    /// The ID space is exhausted.
    Exhausted,
}

impl Default for IdAllocator {
    fn default() -> IdAllocator {
        IdAllocator { next: 1, window_end: 1 }
    }
}

impl IdAllocator {
    /// Allocates `count` consecutive IDs. A count of 0 is treated as 1.
    pub(crate) fn allocate(&mut self, count: u32) -> Result<IdBatch, AllocError> {
        let count = u64::from(count.max(1));
        let end = self.next.checked_add(count).ok_or(AllocError::Exhausted)?;
        if end > self.window_end {
            let window_end =
                self.next.checked_add(count.max(ID_WINDOW)).ok_or(AllocError::Exhausted)?;
            return Err(AllocError::NeedWindow { end: window_end });
        }
        let batch = IdBatch { first: self.next, last: end - 1 };
        self.next = end;
        Ok(batch)
    }

    /// Extends the window. The caller must not return IDs beyond the previous end to clients until
    /// the new window is durable.
    pub(crate) fn extend(&mut self, window_end: u64) {
        assert!(self.window_end < window_end, "id window must not shrink");
        self.window_end = window_end;
    }

    /// Skips the rest of the window, since those IDs may have been allocated before the restart.
    pub(crate) fn restart(&mut self) {
        self.next = self.window_end;
    }

    /// Skips all IDs below `first`, even if `first` is beyond the end of the window.
    pub(crate) fn skip_to(&mut self, first: u64) {
        self.next = self.next.max(first);
    }

    /// Returns the next ID to be allocated.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// Returns the exclusive end of the window.
    pub(crate) fn window_end(&self) -> u64 {
        self.window_end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allocate_with_window(ids: &mut IdAllocator, count: u32) -> (u64, u64) {
        if let Err(AllocError::NeedWindow { end }) = ids.clone().allocate(count) {
            ids.extend(end);
        }
        let batch = ids.allocate(count).unwrap();
        (batch.first, batch.last)
    }

    #[test]
    fn allocation_requires_a_window() {
        let mut ids = IdAllocator::default();
        assert_eq!(ids.allocate(1), Err(AllocError::NeedWindow { end: 1001 }));
        assert_eq!(allocate_with_window(&mut ids, 1), (1, 1));
        assert_eq!(
            allocate_with_window(&mut ids, 0),
            (2, 2),
            "a count of 0 should allocate one id"
        );
        assert_eq!(allocate_with_window(&mut ids, 998), (3, 1000));
        assert_eq!(ids.allocate(1), Err(AllocError::NeedWindow { end: 2001 }));
    }

    #[test]
    fn batch_larger_than_window_is_contiguous() {
        let mut ids = IdAllocator::default();
        allocate_with_window(&mut ids, 10);
        assert_eq!(allocate_with_window(&mut ids, 5000), (11, 5010));
    }

    #[test]
    fn restart_skips_rest_of_window() {
        let mut ids = IdAllocator::default();
        allocate_with_window(&mut ids, 1);
        ids.restart();
        assert_eq!(allocate_with_window(&mut ids, 1), (1001, 1001));
    }

    #[test]
    fn ids_do_not_wrap_around() {
        let mut ids = IdAllocator { next: u64::MAX - 1500, window_end: u64::MAX - 1500 };
        assert_eq!(allocate_with_window(&mut ids, 1000), (u64::MAX - 1500, u64::MAX - 501));
        assert_eq!(ids.allocate(1), Err(AllocError::Exhausted));
        assert_eq!(ids.allocate(u32::MAX), Err(AllocError::Exhausted));
    }
}
