//! A set of key ranges. A GC pass uses it to track the ranges that it has already scanned.

use std::collections::BTreeMap;

use types::{Bytes, KeyRange};

/// A set of disjoint key ranges.
#[derive(Clone, Debug, Default)]
pub(crate) struct RangeSet {
    /// Maps each range's start key to its end key. Ranges neither overlap nor touch.
    ranges: BTreeMap<Bytes, Bytes>,
}

impl RangeSet {
    /// Adds a range, merging it with any overlapping or adjacent ranges.
    pub(crate) fn add(&mut self, range: KeyRange) {
        if range.is_empty() {
            return;
        }
        let KeyRange { mut start, mut end } = range;
        if let Some((previous_start, range_end)) = self.ranges.range(..=start.clone()).next_back()
            && (range_end.is_empty() || start <= *range_end)
        {
            start = previous_start.clone();
        }
        while let Some((next, range_end)) = self.ranges.range(start.clone()..).next()
            && (end.is_empty() || *next <= end)
        {
            if range_end.is_empty() || (!end.is_empty() && end < *range_end) {
                end = range_end.clone();
            }
            let next = next.clone();
            self.ranges.remove(&next);
        }
        self.ranges.insert(start, end);
    }

    /// Returns the first subrange of `range` that is not in the set.
    pub(crate) fn first_gap(&self, range: &KeyRange) -> Option<KeyRange> {
        let mut start = range.start.clone();
        if let Some((_, range_end)) = self.ranges.range(..=start.clone()).next_back() {
            if range_end.is_empty() {
                return None;
            }
            start = start.max(range_end.clone());
        }
        let next = self.ranges.range(start.clone()..).next().map(|(next, _)| next.clone());
        let gap = KeyRange { start, end: range.end.clone() };
        let gap = next.map_or(gap.clone(), |next| gap.intersect(&KeyRange::new("", next)));
        (!gap.is_empty()).then_some(gap)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(start, end)
    }

    #[test]
    fn merges_ranges_and_finds_gaps() {
        let mut set = RangeSet::default();
        assert_eq!(set.first_gap(&KeyRange::all()), Some(KeyRange::all()));
        for (start, end) in [("b", "c"), ("f", "h"), ("c", "d"), ("e", "e")] {
            set.add(range(start, end));
        }
        assert_eq!(set.ranges.len(), 2);
        assert_eq!(set.first_gap(&KeyRange::all()), Some(range("", "b")));
        assert_eq!(set.first_gap(&range("b", "")), Some(range("d", "f")));
        assert_eq!(set.first_gap(&range("b", "d")), None);
        assert_eq!(set.first_gap(&range("c", "e")), Some(range("d", "e")));
        set.add(range("a", "g"));
        assert_eq!(set.first_gap(&range("a", "")), Some(range("h", "")));
        set.add(range("h", ""));
        set.add(range("z", ""));
        assert_eq!((set.ranges.len(), set.first_gap(&range("a", ""))), (1, None));
        set.add(range("", "a"));
        assert_eq!(set.first_gap(&KeyRange::all()), None);
    }
}
