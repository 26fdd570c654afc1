//! Checks the term and log indexes of a single peer.
//!
//! The invariant `truncated <= applied <= committed <= last` must hold both at runtime and after a
//! restart. The term must never decrease while the peer runs. A restart must recover everything
//! that was reported as durable.

use super::{Verdict, Violation};

/// A peer's term, vote and log indexes at one point in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerIndexes {
    /// The current term.
    pub term: u64,
    /// The candidate that the peer voted for in this term, or 0 for none.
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
pub struct IndexOrder {
    current: PeerIndexes,
    /// The state that was last reported as durable. A restart must recover this state.
    durable: PeerIndexes,
}

impl IndexOrder {
    /// Records the peer's current term and indexes.
    ///
    /// # Errors
    /// Returns a violation if the indexes are out of order, or if a monotonic value has decreased.
    pub fn observe(&mut self, peer: u64, indexes: PeerIndexes) -> Verdict {
        self.check_order(peer, indexes)?;
        let before = self.current;
        let regressed = indexes.term < before.term
            || indexes.applied < before.applied
            || indexes.committed < before.committed
            || indexes.truncated < before.truncated;
        self.current = indexes;
        if regressed {
            let details = format!("peer {peer} regressed from {before:?} to {indexes:?}");
            return Err(Violation::new("term and indexes are monotonic", details));
        }
        Ok(())
    }

    /// Records the state that was reported as durable to the peer's core.
    pub fn set_durable(&mut self, durable: PeerIndexes) {
        self.durable = durable;
    }

    /// Returns the state that a restart must recover.
    pub fn durable(&self) -> PeerIndexes {
        self.durable
    }

    /// Records that the peer restarted with `indexes` recovered from its disk.
    ///
    /// # Errors
    /// Returns a violation if the indexes are out of order, or if durable state was lost.
    pub fn record_start(&mut self, peer: u64, indexes: PeerIndexes) -> Verdict {
        self.check_order(peer, indexes)?;
        let durable = self.durable;
        let lost = indexes.term < durable.term
            || (indexes.term == durable.term && durable.vote != 0 && indexes.vote != durable.vote)
            || indexes.committed < durable.committed
            || indexes.truncated < durable.truncated;
        self.current = indexes;
        if lost {
            let details =
                format!("peer {peer} persisted {durable:?} but restarted with {indexes:?}");
            return Err(Violation::new("restart recovers durable state", details));
        }
        Ok(())
    }

    fn check_order(&self, peer: u64, indexes: PeerIndexes) -> Verdict {
        let PeerIndexes { truncated, applied, committed, last, .. } = indexes;
        if truncated <= applied && applied <= committed && committed <= last {
            return Ok(());
        }
        let details = format!("peer {peer}: {indexes:?}");
        Err(Violation::new("truncated <= applied <= committed <= last", details))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: PeerIndexes =
        PeerIndexes { term: 3, vote: 1, truncated: 1, applied: 2, committed: 3, last: 4 };

    #[test]
    fn detects_indexes_out_of_order() {
        IndexOrder::default().observe(1, GOOD).unwrap();
        for bad in [
            PeerIndexes { truncated: 3, ..GOOD },
            PeerIndexes { applied: 4, ..GOOD },
            PeerIndexes { committed: 5, ..GOOD },
        ] {
            assert!(IndexOrder::default().observe(1, bad).is_err());
            assert!(IndexOrder::default().record_start(1, bad).is_err());
        }
    }

    #[test]
    fn detects_regressing_term_and_indexes() {
        for bad in [
            PeerIndexes { term: 2, ..GOOD },
            PeerIndexes { applied: 1, ..GOOD },
            PeerIndexes { committed: 2, ..GOOD },
            PeerIndexes { truncated: 0, ..GOOD },
        ] {
            let mut order = IndexOrder::default();
            order.observe(1, GOOD).unwrap();
            assert!(order.observe(1, bad).is_err(), "{bad:?}");
        }
        // A follower may truncate its log, and a restart may resume from an older applied index.
        let mut order = IndexOrder::default();
        order.observe(1, GOOD).unwrap();
        order.observe(1, PeerIndexes { last: 3, ..GOOD }).unwrap();
        order.record_start(1, PeerIndexes { applied: 1, ..GOOD }).unwrap();
    }

    #[test]
    fn detects_durable_state_lost_on_restart() {
        for bad in [
            PeerIndexes { term: 2, ..GOOD },
            PeerIndexes { vote: 0, ..GOOD },
            PeerIndexes { vote: 2, ..GOOD },
            PeerIndexes { committed: 2, ..GOOD },
        ] {
            let mut order = IndexOrder::default();
            order.set_durable(GOOD);
            assert!(order.record_start(1, bad).is_err(), "{bad:?}");
        }
    }
}
