//! Checks that a peer votes for at most one candidate per term, even across restarts.
//!
//! Only votes that were sent to another peer count. If a restart loses a vote, the checker detects
//! the loss when the peer votes for a different candidate in the same term.

use std::collections::BTreeMap;

use super::{Verdict, Violation};

/// Tracks every vote that was sent.
#[derive(Clone, Debug, Default)]
pub struct Votes {
    votes: BTreeMap<(u64, u64), u64>,
}

impl Votes {
    /// Records that `peer` sent a vote for `candidate` in `term`. A vote request counts as a vote
    /// for the sender.
    ///
    /// # Errors
    /// Returns a violation if the peer already voted for a different candidate in that term.
    pub fn record_vote(&mut self, peer: u64, term: u64, candidate: u64) -> Verdict {
        let first = *self.votes.entry((peer, term)).or_insert(candidate);
        if first == candidate {
            return Ok(());
        }
        let details = format!("peer {peer} voted for both {first} and {candidate} in term {term}");
        Err(Violation::new("one vote per term", details))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_double_vote() {
        let mut votes = Votes::default();
        votes.record_vote(1, 3, 2).unwrap();
        votes.record_vote(1, 3, 2).unwrap();
        votes.record_vote(1, 4, 3).unwrap();
        votes.record_vote(2, 3, 3).unwrap();
        assert!(votes.record_vote(1, 3, 1).is_err());
    }
}
