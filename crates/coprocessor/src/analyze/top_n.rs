//! Finds the most frequent values in a sorted sequence.

use std::{cmp::Reverse, collections::BinaryHeap, mem};

/// The most frequent values so far, with their exact counts. Of two values with the same count, the
/// smaller one is preferred.
pub(super) struct TopN {
    capacity: usize,
    /// The kept values, with the next one to evict on top.
    kept: BinaryHeap<(Reverse<u64>, Vec<u8>)>,
    kept_bytes: usize,
    /// The latest value and its number of occurrences.
    run: (Vec<u8>, u64),
}

impl TopN {
    pub(super) fn new(capacity: usize) -> TopN {
        TopN { capacity, kept: BinaryHeap::new(), kept_bytes: 0, run: (Vec::new(), 0) }
    }

    /// Adds a value. Values must be inserted in ascending order.
    pub(super) fn insert(&mut self, value: &[u8]) {
        if self.run.0 != value {
            self.end_run();
            value.clone_into(&mut self.run.0);
        }
        self.run.1 += 1;
    }

    pub(super) fn memory(&self) -> usize {
        self.kept_bytes + self.kept.capacity() * size_of_val(&self.run) + self.run.0.capacity()
    }

    /// Returns the values and their counts, most frequent first.
    pub(super) fn finish(mut self) -> Vec<(Vec<u8>, u64)> {
        self.end_run();
        let sorted = self.kept.into_sorted_vec().into_iter();
        sorted.map(|(Reverse(count), value)| (value, count)).collect()
    }

    fn end_run(&mut self) {
        let count = mem::take(&mut self.run.1);
        if count == 0 {
            return;
        }
        if self.kept.len() == self.capacity {
            if self.kept.peek().is_none_or(|(Reverse(least), _)| count <= *least) {
                return;
            }
            self.kept_bytes -= self.kept.pop().map_or(0, |(_, evicted)| evicted.len());
        }
        self.kept_bytes += self.run.0.len();
        self.kept.push((Reverse(count), self.run.0.clone()));
    }
}
