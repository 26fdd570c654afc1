//! Checks the term and log indexes of a single peer.
//!
//! The invariant `truncated <= applied <= committed <= last` must hold both at runtime and after a
//! restart. The term must never decrease while the peer runs. A restart must recover everything
//! that was reported as durable.

use super::{Verdict, Violation};

/// A peer's term, vote and log indexes at one point in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Numbers {
    /// The current term.
    pub term: u64,
    /// The peer voted for in this term, or 0 for none.
    pub vote: u64,
    /// The index up to which the log was compacted.
    pub truncated: u64,
    /// The applied index.
    pub applied: u64,
    /// The commit index.
    pub committed: u64,
    /// The index of the last log entry.
    pub last: u64,
}

/// Tracks one peer's term and indexes across restarts.
#[derive(Clone, Debug, Default)]
pub struct Order {
    now: Numbers,
    /// The state last reported as durable, which a restart must recover.
    durable: Numbers,
}

impl Order {
    /// Records the peer's current term and indexes.
    ///
    /// # Errors
    /// Returns a violation if the indexes are out of order, or if a monotonic value has decreased.
    pub fn is_at(&mut self, peer: u64, numbers: Numbers) -> Verdict {
        self.ordered(peer, numbers)?;
        let before = self.now;
        let fallen = numbers.term < before.term
            || numbers.applied < before.applied
            || numbers.committed < before.committed
            || numbers.truncated < before.truncated;
        self.now = numbers;
        if fallen {
            let details = format!("peer {peer} regressed from {before:?} to {numbers:?}");
            return Err(Violation::new("term and indexes are monotonic", details));
        }
        Ok(())
    }

    /// Records the state that was reported as durable to the peer's core.
    pub fn is_durable(&mut self, durable: Numbers) {
        self.durable = durable;
    }

    /// Returns the state that a restart must recover.
    pub fn durable(&self) -> Numbers {
        self.durable
    }

    /// Records that the peer restarted with `indexes` recovered from its disk.
    ///
    /// # Errors
    /// Returns a violation if the indexes are out of order, or if durable state was lost.
    pub fn starts(&mut self, peer: u64, numbers: Numbers) -> Verdict {
        self.ordered(peer, numbers)?;
        let durable = self.durable;
        let lost = numbers.term < durable.term
            || (numbers.term == durable.term && durable.vote != 0 && numbers.vote != durable.vote)
            || numbers.committed < durable.committed
            || numbers.truncated < durable.truncated;
        self.now = numbers;
        if lost {
            let details = format!("peer {peer} persisted {durable:?} but restarted with {numbers:?}");
            return Err(Violation::new("restart recovers durable state", details));
        }
        Ok(())
    }

    fn ordered(&self, peer: u64, numbers: Numbers) -> Verdict {
        let Numbers { truncated, applied, committed, last, .. } = numbers;
        if truncated <= applied && applied <= committed && committed <= last {
            return Ok(());
        }
        let details = format!("peer {peer}: {numbers:?}");
        Err(Violation::new("truncated <= applied <= committed <= last", details))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: Numbers =
        Numbers { term: 3, vote: 1, truncated: 1, applied: 2, committed: 3, last: 4 };

    #[test]
    fn wrong_order_is_found() {
        Order::default().is_at(1, GOOD).unwrap();
        for bad in [
            Numbers { truncated: 3, ..GOOD },
            Numbers { applied: 4, ..GOOD },
            Numbers { committed: 5, ..GOOD },
        ] {
            assert!(Order::default().is_at(1, bad).is_err());
            assert!(Order::default().starts(1, bad).is_err());
        }
    }

    #[test]
    fn falling_numbers_are_found() {
        for bad in [
            Numbers { term: 2, ..GOOD },
            Numbers { applied: 1, ..GOOD },
            Numbers { committed: 2, ..GOOD },
            Numbers { truncated: 0, ..GOOD },
        ] {
            let mut order = Order::default();
            order.is_at(1, GOOD).unwrap();
            assert!(order.is_at(1, bad).is_err(), "{bad:?}");
        }
        // A follower may truncate its log, and a restart may resume from an older applied index.
        let mut order = Order::default();
        order.is_at(1, GOOD).unwrap();
        order.is_at(1, Numbers { last: 3, ..GOOD }).unwrap();
        order.starts(1, Numbers { applied: 1, ..GOOD }).unwrap();
    }

    #[test]
    fn a_start_that_lost_something_durable_is_found() {
        for bad in [
            Numbers { term: 2, ..GOOD },
            Numbers { vote: 0, ..GOOD },
            Numbers { vote: 2, ..GOOD },
            Numbers { committed: 2, ..GOOD },
        ] {
            let mut order = Order::default();
            order.is_durable(GOOD);
            assert!(order.starts(1, bad).is_err(), "{bad:?}");
        }
    }
}
