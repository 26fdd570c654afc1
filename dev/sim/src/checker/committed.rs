//! Checks that all peers commit the same entry at each index, and that later leaders have all
//! committed entries.
//!
//! An entry counts as committed as soon as any peer reports it as committed. The commit happened in
//! the reporting peer's current term or earlier, so the leader of any later term must have the
//! entry (leader completeness). A stale leader of an earlier term does not need to have the entry.

use super::{Verdict, Violation};

/// A committed entry as seen by the checker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The entry's term.
    pub term: u64,
    /// A hash of the entry's content.
    pub fingerprint: u64,
    /// The lowest term in which any peer reported the entry as committed.
    reported_term: u64,
    /// The first peer that reported the entry as committed.
    first_peer: u64,
}

/// The committed prefix of the log, which must never change.
#[derive(Clone, Debug, Default)]
pub struct Committed {
    /// The index before the first tracked entry.
    base_index: u64,
    /// The entry with index `i` is stored at offset `i - base_index - 1`. There are no gaps,
    /// because peers commit in order.
    entries: Vec<Entry>,
}

impl Committed {
    /// Creates a checker for a log that starts at index `base_index + 1`.
    pub fn after(base_index: u64) -> Committed {
        Committed { base_index, entries: Vec::new() }
    }

    /// Returns the committed entry at `index`.
    pub fn at(&self, index: u64) -> Option<&Entry> {
        self.entries.get(self.offset(index)?)
    }

    /// Returns the index of the last committed entry.
    pub fn last(&self) -> u64 {
        self.base_index + self.entries.len() as u64
    }

    fn offset(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.base_index + 1)?).ok()
    }

    /// Forgets all entries from `index` on. This models the permanent loss of every replica that
    /// stored those entries.
    pub fn forget_from(&mut self, index: u64) {
        self.entries.truncate(self.offset(index).unwrap_or_default());
    }

    /// Records that `peer`, while in term `reported_term`, committed the entry with the given
    /// index, term and fingerprint.
    ///
    /// # Errors
    /// Returns a violation if a different entry was committed at that index, or if the commit
    /// leaves a gap in the log.
    pub fn commit(
        &mut self,
        peer: u64,
        reported_term: u64,
        index: u64,
        term: u64,
        fingerprint: u64,
    ) -> Verdict {
        if index == self.last() + 1 {
            self.entries.push(Entry { term, fingerprint, reported_term, first_peer: peer });
            return Ok(());
        }

        // Any other index must already be known, with the same entry.
        let last = self.last();
        let Some(entry) = self.offset(index).and_then(|offset| self.entries.get_mut(offset)) else {
            let details =
                format!("peer {peer} committed index {index}, but the last known commit is {last}");
            return Err(Violation::new("entries are committed in order", details));
        };
        entry.reported_term = entry.reported_term.min(reported_term);
        if (entry.term, entry.fingerprint) == (term, fingerprint) {
            return Ok(());
        }

        let details = format!(
            "conflicting commits at index {index}: peer {} has term {} ({:016x}), peer {peer} has \
             term {term} ({fingerprint:016x})",
            entry.first_peer, entry.term, entry.fingerprint
        );
        Err(Violation::new("committed entries match", details))
    }

    /// Checks that the log of `peer`, the leader in `term`, contains all committed entries. The log
    /// starts after `base_index`, and `term_at` returns the term of each entry.
    ///
    /// # Errors
    /// Returns a violation if an entry that was committed in an earlier term is missing or was
    /// replaced.
    pub fn check_leader(
        &self,
        peer: u64,
        term: u64,
        base_index: u64,
        term_at: impl Fn(u64) -> Option<u64>,
    ) -> Verdict {
        for index in (base_index + 1..=self.last()).rev() {
            let Some(entry) = self.at(index).filter(|entry| entry.reported_term < term) else {
                continue;
            };
            let actual_term = term_at(index);
            if actual_term != Some(entry.term) {
                let details = format!(
                    "peer {peer}, the leader in term {term}, has an entry of term {actual_term:?} \
                     at index {index}, but an entry of term {} was committed at that index no \
                     later than term {}",
                    entry.term, entry.reported_term
                );
                return Err(Violation::new("leader completeness", details));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_entries() -> Committed {
        let mut committed = Committed::default();
        committed.commit(1, 2, 1, 1, 100).unwrap();
        committed.commit(1, 2, 2, 2, 200).unwrap();
        committed.commit(1, 4, 3, 4, 300).unwrap();
        committed
    }

    #[test]
    fn detects_conflicting_commit() {
        three_entries().commit(2, 4, 2, 2, 200).unwrap();
        assert!(three_entries().commit(2, 4, 2, 3, 200).is_err());
        assert!(three_entries().commit(2, 4, 2, 2, 201).is_err());
    }

    #[test]
    fn log_can_start_after_index_zero() {
        let mut committed = Committed::after(5);
        committed.commit(1, 6, 6, 6, 100).unwrap();
        assert_eq!(
            (committed.last(), committed.at(5), committed.at(6).unwrap().term),
            (6, None, 6)
        );
        assert!(committed.clone().commit(1, 6, 5, 6, 100).is_err());
        assert!(committed.commit(2, 6, 6, 6, 101).is_err());
    }

    #[test]
    fn detects_gap_in_commits() {
        assert!(three_entries().commit(2, 4, 5, 4, 500).is_err());
        assert!(three_entries().commit(2, 4, 0, 4, 500).is_err());
    }

    #[test]
    fn detects_leader_missing_committed_entry() {
        let committed = three_entries();
        let log = |terms: &'static [u64]| {
            move |index: u64| terms.get(usize::try_from(index).unwrap() - 1).copied()
        };
        committed.check_leader(2, 5, 0, log(&[1, 2, 4])).unwrap();
        assert!(committed.check_leader(2, 5, 0, log(&[1, 2])).is_err());
        assert!(committed.check_leader(2, 5, 0, log(&[1, 3, 4])).is_err());
        // The entry committed in term 4 is only required of leaders in term 5 or later. Entries
        // covered by a snapshot are not checked.
        committed.check_leader(2, 4, 0, log(&[1, 2])).unwrap();
        committed.check_leader(2, 5, 2, log(&[9, 9, 4])).unwrap();
    }
}
