//! The keys that recent rounds have written, against which transactions are validated.
//!
//! The history keeps a round only while an open transaction does not see it.

use std::collections::{BTreeMap, VecDeque};

use types::{Bytes, KeyRange, key::RangeSet};

/// The maximum memory of the finished rounds. It holds 200,000 keys of 50 bytes. A transaction
/// fails to commit if the history has dropped a round that the transaction does not see.
const HISTORY_BYTES_MAX: usize = 16 << 20;

/// The keys that one write may change.
#[derive(Debug)]
pub(super) struct Written {
    keys: Vec<Bytes>,
    ranges: Vec<KeyRange>,
}

impl Written {
    pub(super) fn new<'a>(
        keys: impl IntoIterator<Item = &'a Bytes>,
        ranges: Vec<KeyRange>,
    ) -> Written {
        Written { keys: keys.into_iter().cloned().collect(), ranges }
    }

    pub(super) fn is_one_key(&self) -> bool {
        self.keys.len() == 1 && self.ranges.is_empty()
    }

    /// Returns the keys and the ranges, all as ranges.
    pub(super) fn to_ranges(&self) -> Vec<KeyRange> {
        self.keys.iter().map(|key| KeyRange::point(key)).chain(self.ranges.clone()).collect()
    }

    /// Returns a written key, or the start of a written range, if the write overlaps `set`.
    pub(super) fn find_in(&self, set: &RangeSet) -> Option<&Bytes> {
        let in_range = || Some(&self.ranges.iter().find(|range| set.overlaps(range))?.start);
        self.keys.iter().find(|key| set.contains(key)).or_else(in_range)
    }

    fn memory_bytes(&self) -> usize {
        let bounds = self.ranges.iter().flat_map(|range| [&range.start, &range.end]);
        let keys = self.keys.iter().chain(bounds);
        size_of::<(u64, Written)>() + keys.map(|key| size_of::<Bytes>() + key.len()).sum::<usize>()
    }
}

/// The reason why a transaction cannot commit.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Conflict {
    /// A write in `round` changed a key that the transaction has read or written.
    Key { key: Bytes, round: u64 },
    /// The history no longer reaches back to the start of the transaction.
    TooOld,
}

/// The recent writes, and the open transactions.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The writes with their rounds, oldest first.
    writes: VecDeque<(u64, Written)>,
    bytes: usize,
    /// The first round whose writes are all in the history.
    first_round: u64,
    /// The number of open transactions, by the first round that they do not see.
    transactions: BTreeMap<u64, usize>,
}

impl History {
    pub(super) fn begin_transaction(&mut self, round: u64) {
        *self.transactions.entry(round).or_default() += 1;
    }

    pub(super) fn end_transaction(&mut self, round: u64) {
        match self.transactions.get_mut(&round) {
            Some(count) if *count > 1 => *count -= 1,
            _ => _ = self.transactions.remove(&round),
        }
    }

    pub(super) fn record(&mut self, round: u64, written: Written) {
        self.bytes += written.memory_bytes();
        self.writes.push_back((round, written));
    }

    /// Checks that no write since the start of round `since` has changed a key in `keys`.
    pub(super) fn validate(&self, since: u64, keys: &RangeSet) -> Result<(), Conflict> {
        if since < self.first_round {
            return Err(Conflict::TooOld);
        }
        for (round, written) in self.writes.iter().rev().take_while(|(round, _)| *round >= since) {
            if let Some(key) = written.find_in(keys) {
                return Err(Conflict::Key { key: key.clone(), round: *round });
            }
        }
        Ok(())
    }

    /// Drops the writes that no open transaction needs, and the oldest writes beyond the memory
    /// limit. Must be called between two rounds.
    pub(super) fn trim(&mut self) {
        let needed = self.transactions.first_key_value().map_or(u64::MAX, |(round, _)| *round);
        while let Some((round, written)) =
            self.writes.pop_front_if(|(round, _)| *round < needed || self.bytes > HISTORY_BYTES_MAX)
        {
            self.bytes -= written.memory_bytes();
            self.first_round = round + 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(start: &'static str, end: &'static str) -> RangeSet {
        let mut set = RangeSet::default();
        set.add(KeyRange::new(start, end));
        set
    }

    #[test]
    fn transaction_conflicts_only_with_rounds_that_it_does_not_see() {
        let mut history = History::default();
        history.begin_transaction(0);
        history.record(0, Written::new([&"b".into()], Vec::new()));
        history.trim();
        history.record(1, Written::new([], vec![KeyRange::new("x", "")]));
        let conflict = |key: &'static str, round| Err(Conflict::Key { key: key.into(), round });
        assert_eq!(history.validate(0, &set("a", "c")), conflict("b", 0));
        assert_eq!(history.validate(1, &set("a", "c")), Ok(()));
        assert_eq!(history.validate(0, &set("c", "x")), Ok(()));
        assert_eq!(history.validate(1, &set("y", "z")), conflict("x", 1));

        history.end_transaction(0);
        history.trim();
        assert_eq!((history.writes.len(), history.bytes), (0, 0));
    }

    #[test]
    fn forgotten_transaction_cannot_exhaust_memory() {
        let mut history = History::default();
        history.begin_transaction(0);
        for round in 0..20 {
            history.record(round, Written::new([&vec![b'k'; 1 << 20].into()], Vec::new()));
            history.trim();
            assert!(history.bytes <= HISTORY_BYTES_MAX);
        }
        assert_eq!(history.validate(0, &set("a", "b")), Err(Conflict::TooOld));
        assert_eq!(history.validate(10, &set("a", "b")), Ok(()));
    }
}
