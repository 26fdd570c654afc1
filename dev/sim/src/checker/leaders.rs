//! Checks election safety: there is at most one leader per term.

use std::collections::BTreeMap;

use super::{Verdict, Violation};

/// Tracks the leader of each term.
#[derive(Clone, Debug, Default)]
pub struct Leaders {
    by_term: BTreeMap<u64, u64>,
}

impl Leaders {
    /// Records that `peer` is the leader in `term`. Repeated calls are allowed.
    ///
    /// # Errors
    /// Returns a violation if another peer was the leader in that term.
    pub fn record_leader(&mut self, peer: u64, term: u64) -> Verdict {
        let first = *self.by_term.entry(term).or_insert(peer);
        if first == peer {
            return Ok(());
        }
        Err(Violation::new(
            "election safety",
            format!("peers {first} and {peer} were both leader in term {term}"),
        ))
    }

    /// Returns the number of terms that had a leader.
    pub fn elections(&self) -> u64 {
        self.by_term.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_two_leaders_in_one_term() {
        let mut leaders = Leaders::default();
        leaders.record_leader(1, 5).unwrap();
        leaders.record_leader(1, 5).unwrap();
        leaders.record_leader(2, 6).unwrap();
        assert!(leaders.record_leader(2, 5).is_err());
        assert_eq!(leaders.elections(), 2);
    }
}
