//! Who may have how many of the bytes that all share. A step machine: it waits for nobody.
//!
//! Who wants more than there is stands in a queue and holds nothing meanwhile, so that those before him come to an end. From
//! then on nobody else gets more than he has: a large request is not overtaken for ever by smaller ones.

use std::collections::VecDeque;

/// The bytes, and who waits for some.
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

/// Why somebody does not get what he wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// It is more than all may have.
    TooLarge,
    /// Others have it, or wait for it.
    NoRoom,
}

impl Budget {
    /// Nobody has any of `max` bytes.
    pub(super) fn new(max: usize) -> Budget {
        Budget { max, held: 0, waiting: VecDeque::new(), last: 0 }
    }

    /// Bytes that all may have together.
    pub(super) fn max(&self) -> usize {
        self.max
    }

    /// Bytes that somebody has.
    pub(super) fn held(&self) -> usize {
        self.held
    }

    /// Somebody who has `own` bytes wants to have `wanted`.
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

    /// Somebody has `bytes` more, whether there is room or not.
    pub(super) fn take(&mut self, bytes: usize) {
        self.held += bytes;
    }

    /// Somebody gives `bytes` back. Returns whose turn it is: each has what he waited for.
    pub(super) fn give_back(&mut self, bytes: usize) -> Vec<(u64, usize)> {
        self.held -= bytes;
        self.grant()
    }

    /// Somebody who has nothing waits for `bytes`, not more than the budget. Some [`give_back`](Budget::give_back) or
    /// [`leave`](Budget::leave) will name what is returned.
    pub(super) fn wait(&mut self, bytes: usize) -> u64 {
        self.last += 1;
        self.waiting.push_back(Waiting { id: self.last, bytes: bytes.min(self.max) });
        self.last
    }

    /// `id` waits no longer, if he does. Returns whose turn it is.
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
        assert_eq!(budget.grow(50, 51), Err(Refusal::NoRoom), "somebody waits");
        assert_eq!(budget.give_back(50), [(large, 100)]);
        assert_eq!(budget.give_back(100), [(small, 10)]);
    }

    #[test]
    fn who_gives_up_lets_those_behind_pass() {
        let mut budget = Budget::new(100);
        budget.take(50);
        let (large, small, other) = (budget.wait(200), budget.wait(30), budget.wait(20));
        assert_eq!(budget.leave(large), [(small, 30), (other, 20)]);
        assert_eq!(budget.leave(small), [], "he has it already");
        budget.take(70);
        assert_eq!((budget.held(), budget.give_back(170)), (170, vec![]));
    }
}
