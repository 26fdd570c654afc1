//! Checks state machine safety: all peers have the same state at the same applied index, and each
//! peer applies entries in order without gaps.

use std::collections::BTreeMap;

use super::{Verdict, Violation};

/// Tracks the state fingerprint at each index and the applied index of each peer.
#[derive(Clone, Debug, Default)]
pub struct Applied {
    states: BTreeMap<u64, u64>,
    peers: BTreeMap<u64, u64>,
}

impl Applied {
    /// Records that `peer` started, or installed a snapshot, with state `fingerprint` at `index`.
    ///
    /// # Errors
    /// Returns a violation if another peer had a different state at that index.
    pub fn record_start(&mut self, peer: u64, index: u64, fingerprint: u64) -> Verdict {
        self.peers.insert(peer, index);
        self.compare(peer, index, fingerprint)
    }

    /// Records that `peer` applied the entry at `index`, resulting in state `fingerprint`.
    ///
    /// # Errors
    /// Returns a violation if the peer skipped or repeated an index, or if another peer had a
    /// different state at that index.
    pub fn record_apply(&mut self, peer: u64, index: u64, fingerprint: u64) -> Verdict {
        let previous = self.peers.insert(peer, index);
        if previous != Some(index.wrapping_sub(1)) {
            let details = format!(
                "peer {peer} applied index {index}, but its previous applied index was \
                 {previous:?}"
            );
            return Err(Violation::new("entries are applied in order", details));
        }
        self.compare(peer, index, fingerprint)
    }

    /// Returns the state fingerprint at `index`, if any peer has applied that index.
    pub fn state(&self, index: u64) -> Option<u64> {
        self.states.get(&index).copied()
    }

    fn compare(&mut self, peer: u64, index: u64, fingerprint: u64) -> Verdict {
        let first = *self.states.entry(index).or_insert(fingerprint);
        if first == fingerprint {
            return Ok(());
        }
        let details = format!(
            "state diverged at index {index}: peer {peer} has {fingerprint:016x}, other peers \
             have {first:016x}"
        );
        Err(Violation::new("state machine safety", details))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_diverging_state() {
        let mut applied = Applied::default();
        applied.record_start(1, 0, 7).unwrap();
        applied.record_start(2, 0, 7).unwrap();
        applied.record_apply(1, 1, 8).unwrap();
        assert!(applied.clone().record_apply(2, 1, 9).is_err());
        assert!(
            applied.record_start(3, 1, 9).is_err(),
            "a diverging snapshot should be detected too"
        );
    }

    #[test]
    fn detects_skipped_and_repeated_index() {
        let mut applied = Applied::default();
        applied.record_start(1, 4, 7).unwrap();
        applied.record_apply(1, 5, 8).unwrap();
        assert!(applied.clone().record_apply(1, 5, 8).is_err());
        assert!(applied.clone().record_apply(1, 7, 8).is_err());
        assert!(applied.record_apply(2, 1, 8).is_err(), "a peer should not apply before it starts");
    }
}
