//! The accounting behind a memory quota. This is a pure state machine that never blocks.
//!
//! A caller that needs more bytes than are available joins a FIFO queue. It holds no bytes while it
//! waits, so the callers ahead of it can finish. While the queue is not empty, no reservation may
//! grow. This keeps small requests from starving a large one.

use std::collections::VecDeque;

/// A byte budget with a FIFO queue of waiters.
#[derive(Debug)]
pub(super) struct Budget {
    max: usize,
    held: usize,
    waiting: VecDeque<Waiting>,
    last: u64,
}

#[derive(Clone, Copy, Debug)]
struct Waiting {
    id: u64,
    bytes: usize,
}

/// The reason why a reservation was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The request exceeds the entire budget.
    TooLarge,
    /// Too few bytes are free, or other callers are already waiting.
    NoRoom,
}

impl Budget {
    /// Creates a budget of `max` bytes, all of them free.
    pub(super) fn new(max: usize) -> Budget {
        Budget { max, held: 0, waiting: VecDeque::new(), last: 0 }
    }

    /// Returns the size of the budget in bytes.
    pub(super) fn max(&self) -> usize {
        self.max
    }

    /// Returns the number of reserved bytes.
    pub(super) fn held(&self) -> usize {
        self.held
    }

    /// Grows a reservation from `current` to `wanted` bytes.
    pub(super) fn grow(&mut self, own: usize, wanted: usize) -> Result<(), Refusal> {
        let more = wanted.saturating_sub(own);
        if self.max < wanted {
            return Err(Refusal::TooLarge);
        }
        if !self.waiting.is_empty() || self.max < self.held + more {
            return Err(Refusal::NoRoom);
        }
        self.held += more;
        Ok(())
    }

    /// Reserves `bytes` unconditionally, even if that exceeds the budget.
    pub(super) fn take(&mut self, bytes: usize) {
        self.held += bytes;
    }

    /// Releases `bytes`. Returns the ID and reserved bytes of each waiter that was granted memory
    /// as a result.
    pub(super) fn give_back(&mut self, bytes: usize) -> Vec<(u64, usize)> {
        self.held -= bytes;
        self.grant()
    }

    /// Queues a waiter for `bytes`, capped at the size of the budget. The caller must hold no
    /// bytes. Returns the ID under which [`release`](Budget::release) or [`cancel`](Budget::cancel)
    /// will report the grant.
    pub(super) fn wait(&mut self, bytes: usize) -> u64 {
        self.last += 1;
        self.waiting.push_back(Waiting { id: self.last, bytes: bytes.min(self.max) });
        self.last
    }

    /// Removes waiter `id` from the queue, if present. Returns the waiters that were granted memory
    /// as a result.
    pub(super) fn leave(&mut self, id: u64) -> Vec<(u64, usize)> {
        self.waiting.retain(|waiting| waiting.id != id);
        self.grant()
    }

    fn grant(&mut self) -> Vec<(u64, usize)> {
        let mut granted = Vec::new();
        while let Some(&Waiting { id, bytes }) = self.waiting.front()
            && self.held + bytes <= self.max
        {
            self.held += bytes;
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
    fn only_what_is_larger_than_the_whole_budget_is_refused_for_good() {
        let mut budget = Budget::new(100);
        assert_eq!(budget.grow(0, 101), Err(Refusal::TooLarge));
        assert_eq!(budget.grow(0, 100), Ok(()));
        assert_eq!(budget.grow(0, 1), Err(Refusal::NoRoom));
        assert_eq!(budget.give_back(100), []);
        assert_eq!(
            (budget.grow(0, 60), budget.grow(60, 100), budget.held()),
            (Ok(()), Ok(()), 100)
        );
    }

    #[test]
    fn who_waits_is_served_in_turn_and_not_overtaken() {
        let mut budget = Budget::new(100);
        assert_eq!((budget.grow(0, 50), budget.grow(0, 50)), (Ok(()), Ok(())));
        let (large, small) = (budget.wait(100), budget.wait(10));
        assert_eq!(budget.give_back(50), []);
        assert_eq!(budget.grow(50, 51), Err(Refusal::NoRoom), "reservations must not grow while there are waiters");
        assert_eq!(budget.give_back(50), [(large, 100)]);
        assert_eq!(budget.give_back(100), [(small, 10)]);
    }

    #[test]
    fn who_gives_up_lets_those_behind_pass() {
        let mut budget = Budget::new(100);
        budget.take(50);
        let (large, small, other) = (budget.wait(200), budget.wait(30), budget.wait(20));
        assert_eq!(budget.leave(large), [(small, 30), (other, 20)]);
        assert_eq!(budget.leave(small), [], "cancelling a granted waiter should be a no-op");
        budget.take(70);
        assert_eq!((budget.held(), budget.give_back(170)), (170, vec![]));
    }
}
