//! The accounting behind a memory quota. This is a pure state machine that never blocks.
//!
//! A caller that needs more bytes than are available joins a FIFO queue. A waiter must not hold a
//! reservation, so that waiters cannot deadlock each other. While the queue is not empty, no
//! reservation may grow. This rule keeps small requests from starving a large request.

use std::collections::VecDeque;

/// A byte budget with a FIFO queue of waiters.
#[derive(Debug)]
pub(super) struct Budget {
    max: usize,
    reserved: usize,
    waiting: VecDeque<Waiter>,
    last_id: u64,
}

#[derive(Clone, Copy, Debug)]
struct Waiter {
    id: u64,
    bytes: usize,
}

/// The reason why a reservation was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Denied {
    /// The request exceeds the entire budget.
    TooLarge,
    /// Too few bytes are free, or other callers are already waiting.
    Exhausted,
}

impl Budget {
    /// Creates a budget of `max` bytes, all of them free.
    pub(super) fn new(max: usize) -> Budget {
        Budget { max, reserved: 0, waiting: VecDeque::new(), last_id: 0 }
    }

    /// Returns the size of the budget in bytes.
    pub(super) fn max(&self) -> usize {
        self.max
    }

    /// Returns the number of reserved bytes.
    pub(super) fn reserved(&self) -> usize {
        self.reserved
    }

    /// Grows a reservation from `current` to `requested` bytes.
    pub(super) fn grow(&mut self, current: usize, requested: usize) -> Result<(), Denied> {
        let extra = requested.saturating_sub(current);
        if requested > self.max {
            return Err(Denied::TooLarge);
        }
        if !self.waiting.is_empty() || self.reserved + extra > self.max {
            return Err(Denied::Exhausted);
        }
        self.reserved += extra;
        Ok(())
    }

    /// Reserves `bytes` unconditionally, even if the total then exceeds the budget.
    pub(super) fn force_reserve(&mut self, bytes: usize) {
        self.reserved += bytes;
    }

    /// Releases `bytes`, and grants the freed memory to the waiters at the front of the queue.
    /// Returns a (waiter ID, granted bytes) pair for each grant.
    pub(super) fn release(&mut self, bytes: usize) -> Vec<(u64, usize)> {
        self.reserved -= bytes;
        self.grant()
    }

    /// Adds a waiter for `bytes` to the queue and returns the waiter's ID. A request that exceeds
    /// the budget waits for the entire budget instead.
    ///
    /// The caller must release its current reservation first. When the memory is granted, the
    /// waiter's ID appears in the result of [`release`](Budget::release) or
    /// [`cancel`](Budget::cancel).
    pub(super) fn enqueue(&mut self, bytes: usize) -> u64 {
        self.last_id += 1;
        self.waiting.push_back(Waiter { id: self.last_id, bytes: bytes.min(self.max) });
        self.last_id
    }

    /// Removes waiter `id` from the queue, if present. The removal may unblock the waiters behind
    /// it. Returns a (waiter ID, granted bytes) pair for each of them.
    pub(super) fn cancel(&mut self, id: u64) -> Vec<(u64, usize)> {
        self.waiting.retain(|waiter| waiter.id != id);
        self.grant()
    }

    fn grant(&mut self) -> Vec<(u64, usize)> {
        let mut granted = Vec::new();
        while let Some(&Waiter { id, bytes }) = self.waiting.front()
            && self.reserved + bytes <= self.max
        {
            self.reserved += bytes;
            self.waiting.pop_front();
            granted.push((id, bytes));
        }
        granted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_above_budget_are_too_large() {
        let mut budget = Budget::new(100);
        assert_eq!(budget.grow(0, 101), Err(Denied::TooLarge));
        assert_eq!(budget.grow(0, 100), Ok(()));
        assert_eq!(budget.grow(0, 1), Err(Denied::Exhausted));
        assert_eq!(budget.release(100), []);
        assert_eq!(
            (budget.grow(0, 60), budget.grow(60, 100), budget.reserved()),
            (Ok(()), Ok(()), 100)
        );
    }

    #[test]
    fn waiters_are_granted_in_fifo_order() {
        let mut budget = Budget::new(100);
        assert_eq!((budget.grow(0, 50), budget.grow(0, 50)), (Ok(()), Ok(())));
        let large = budget.enqueue(100);
        let small = budget.enqueue(10);
        assert_eq!(budget.release(50), []);
        assert_eq!(
            budget.grow(50, 51),
            Err(Denied::Exhausted),
            "reservations must not grow while there are waiters"
        );
        assert_eq!(budget.release(50), [(large, 100)]);
        assert_eq!(budget.release(100), [(small, 10)]);
    }

    #[test]
    fn cancelling_a_waiter_unblocks_later_waiters() {
        let mut budget = Budget::new(100);
        budget.force_reserve(50);
        let large = budget.enqueue(200);
        let small = budget.enqueue(30);
        let other = budget.enqueue(20);
        assert_eq!(budget.cancel(large), [(small, 30), (other, 20)]);
        assert_eq!(budget.cancel(small), [], "cancelling a granted waiter should be a no-op");
        budget.force_reserve(70);
        assert_eq!((budget.reserved(), budget.release(170)), (170, vec![]));
    }
}
