//! A set of keys, stored as sorted ranges that neither overlap nor touch.

use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Included, Unbounded},
};

use crate::{Bytes, KeyRange};

/// A set of disjoint key ranges.
#[derive(Clone, Debug, Default)]
pub struct RangeSet {
    /// Maps each range's start key to its end key. Ranges neither overlap nor touch.
    ranges: BTreeMap<Bytes, Bytes>,
}

impl RangeSet {
    /// Adds a range, merging it with any overlapping or adjacent ranges.
    pub fn add(&mut self, range: KeyRange) {
        if range.is_empty() {
            return;
        }

        // Extend the range to the start of an earlier range that reaches it.
        let KeyRange { mut start, mut end } = range;
        if let Some((previous_start, range_end)) = self.ranges.range(..=start.clone()).next_back()
            && (range_end.is_empty() || start <= *range_end)
        {
            start = previous_start.clone();
        }

        // Absorb every range that starts inside the new range or at its end.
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

    /// Removes the keys of `range`.
    pub fn remove(&mut self, range: &KeyRange) {
        if range.is_empty() {
            return;
        }

        // After this, a single range covers all keys to remove.
        self.add(range.clone());
        let covering = self.ranges.range(..=range.start.clone()).next_back();
        let start = covering.expect("the range should have been added").0.clone();
        let end = self.ranges.remove(&start).unwrap_or_default();

        if start < range.start {
            self.ranges.insert(start, range.start.clone());
        }
        if end != range.end {
            self.ranges.insert(range.end.clone(), end);
        }
    }

    /// Returns whether a range in the set contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        let mut earlier = self.ranges.range::<[u8], _>((Unbounded, Included(key)));
        earlier.next_back().is_some_and(|(_, end)| end.is_empty() || key < &end[..])
    }

    /// Returns whether the set contains any key of `range`.
    pub fn overlaps(&self, range: &KeyRange) -> bool {
        let end = if range.end.is_empty() { Unbounded } else { Excluded(&range.end[..]) };
        let last = self.ranges.range::<[u8], _>((Unbounded, end)).next_back();
        !range.is_empty() && last.is_some_and(|(_, end)| end.is_empty() || range.start < *end)
    }

    /// Returns the first subrange of `range` that is not in the set.
    pub fn first_gap(&self, range: &KeyRange) -> Option<KeyRange> {
        // The gap starts after the range that contains `start`, if there is one.
        let mut start = range.start.clone();
        if let Some((_, range_end)) = self.ranges.range(..=start.clone()).next_back() {
            if range_end.is_empty() {
                return None;
            }
            start = start.max(range_end.clone());
        }

        // The gap ends where the next range starts.
        let next = self.ranges.range(start.clone()..).next();
        let mut gap = KeyRange { start, end: range.end.clone() };
        if let Some((next_start, _)) = next {
            gap = gap.intersect(&KeyRange::new("", next_start.clone()));
        }
        (!gap.is_empty()).then_some(gap)
    }

    /// Returns all subranges of `range` that are not in the set, in key order.
    pub fn gaps(&self, range: &KeyRange) -> Vec<KeyRange> {
        let mut gaps = Vec::new();
        let mut rest = range.clone();
        while let Some(gap) = self.first_gap(&rest) {
            rest.start = gap.end.clone();
            gaps.push(gap);
            // An unbounded end would be read as the start of the key space.
            if rest.start == rest.end {
                break;
            }
        }
        gaps
    }

    /// Returns the ranges in key order. They neither overlap nor touch.
    pub fn into_ranges(self) -> Vec<KeyRange> {
        self.ranges.into_iter().map(|(start, end)| KeyRange { start, end }).collect()
    }
}

impl FromIterator<KeyRange> for RangeSet {
    fn from_iter<I: IntoIterator<Item = KeyRange>>(ranges: I) -> RangeSet {
        let mut set = RangeSet::default();
        for range in ranges {
            set.add(range);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(start, end)
    }

    #[test]
    fn joins_touching_and_unbounded_ranges() {
        let ranges = [("x", ""), ("b", "c"), ("", "b"), ("w", "y"), ("m", "m")];
        let set = RangeSet::from_iter(ranges.map(|(start, end)| range(start, end)));
        assert_eq!(set.into_ranges(), [range("", "c"), range("w", "")]);
    }

    #[test]
    fn subtract_returns_uncovered_parts() {
        let whole = range("c", "m");
        assert_eq!(whole.subtract(vec![]), [range("c", "m")]);
        assert_eq!(whole.subtract(vec![KeyRange::all()]), []);

        let outside = vec![range("a", "c"), range("m", ""), range("f", "e")];
        assert_eq!(whole.subtract(outside), [range("c", "m")]);
        let inside = vec![range("k", ""), range("e", "h"), range("f", "g"), range("", "d")];
        assert_eq!(whole.subtract(inside), [range("d", "e"), range("h", "k")]);

        assert_eq!(KeyRange::all().subtract(vec![whole]), [range("", "c"), range("m", "")]);
    }

    #[test]
    fn finds_keys_and_overlaps() {
        let mut set = RangeSet::default();
        set.add(range("b", "d"));
        set.add(range("x", ""));
        let contained = ["a", "b", "c", "d", "z"].map(|key| set.contains(key.as_bytes()));
        assert_eq!(contained, [false, true, true, false, true]);
        for (start, end) in [("", "c"), ("c", "e"), ("a", "e"), ("e", ""), ("y", "z")] {
            assert!(set.overlaps(&range(start, end)), "{start}..{end}");
        }
        for (start, end) in [("", "b"), ("d", "x"), ("c", "c")] {
            assert!(!set.overlaps(&range(start, end)), "{start}..{end}");
        }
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
