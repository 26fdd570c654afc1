//! Rebuilds each region's index by replaying the digests of the live segments.
//!
//! Segments are freed oldest first, so the live segments contain a suffix of all operations. Any
//! live data from a freed segment was rewritten later in that suffix. During replay, a region's log
//! can therefore start in the middle and have holes. Rewritten entries fill the holes later, and no
//! holes may remain when the replay ends.

use std::collections::{BTreeMap, VecDeque};

use types::{Bytes, codec::Reader};

use crate::{
    format::{self, BLOB_ENTRY_BYTES, DigestOp, EntryDigest, FRAME_BYTES, FooterGroup},
    index::{Base, Region, State},
    segments::{Location, Ordinal},
};

/// The state built from the operations replayed so far.
#[derive(Debug, Default)]
pub(crate) struct Replay {
    regions: BTreeMap<u64, PartialRegion>,
}

/// A partially replayed region, which may still have holes or lack a base.
#[derive(Debug, Default)]
struct PartialRegion {
    base: Option<Base>,
    /// The log index of the first element of `slots`.
    first: u64,
    slots: VecDeque<Location>,
    /// The entries that did not continue `slots`, by index. A hole takes no memory, so an invalid
    /// index cannot exhaust it. If both hold an index, the entry in `slots` is the newer one.
    detached: BTreeMap<u64, Location>,
    /// The state value and the segment that contains it. Most state values are overwritten during
    /// replay, so the `Vec` is reused instead of reallocated.
    state: Option<(Vec<u8>, Ordinal)>,
}

impl Replay {
    /// Replays the operations of a write group in `segment`, whose groups end at offset `end`.
    ///
    /// # Errors
    /// Returns a description of the problem if the digest is invalid.
    pub(crate) fn apply(
        &mut self,
        segment: Ordinal,
        end: u64,
        group: &FooterGroup<'_>,
    ) -> Result<(), String> {
        let mut offset = u64::from(group.offset) + FRAME_BYTES as u64;
        let mut reader = Reader::new(group.digest);
        while reader.remaining() > 0 {
            let op = format::read_op(&mut reader).map_err(|error| error.to_string())?;
            self.apply_op(segment, &mut offset, op)?;
        }
        if offset > end {
            return Err("write group extends past the end of the segment".to_owned());
        }
        Ok(())
    }

    fn apply_op(
        &mut self,
        segment: Ordinal,
        offset: &mut u64,
        op: DigestOp<'_>,
    ) -> Result<(), String> {
        let locate = |term| {
            move |EntryDigest { len, crc }| {
                let location = Location { segment, offset: *offset as u32, len, crc, term };
                *offset += BLOB_ENTRY_BYTES as u64 + u64::from(len);
                location
            }
        };

        match op {
            DigestOp::Entries { region, first, term, sizes } => {
                let partial = self.region(region);
                partial.truncate(first);
                partial.insert(first, sizes.iter().map(locate(term)))
            }
            DigestOp::Rewritten { region, first, term, sizes } => {
                self.region(region).insert(first, sizes.iter().map(locate(term)))
            }
            DigestOp::State { region, state } => {
                let (value, state_segment) = self.region(region).state.get_or_insert_default();
                value.clear();
                value.extend_from_slice(state);
                *state_segment = segment;
                Ok(())
            }
            DigestOp::Base { index: u64::MAX, .. } | DigestOp::Reset { index: u64::MAX, .. } => {
                Err("base index is too large".to_owned())
            }
            DigestOp::Base { region, index, term } => {
                self.region(region).compact(Base { index, term, segment })
            }
            DigestOp::Reset { region, index, term } => {
                let partial = self.region(region);
                partial.truncate(0);
                partial.base = Some(Base { index, term, segment });
                Ok(())
            }
            DigestOp::Remove { region } => {
                self.regions.remove(&region);
                Ok(())
            }
        }
    }

    fn region(&mut self, region: u64) -> &mut PartialRegion {
        self.regions.entry(region).or_default()
    }

    /// Finishes the replay and returns the regions.
    ///
    /// # Errors
    /// Returns a description of what is missing if any region is incomplete.
    pub(crate) fn finish(self) -> Result<BTreeMap<u64, Region>, String> {
        let mut regions = BTreeMap::new();
        for (id, partial) in self.regions {
            let region = partial.finish().map_err(|detail| format!("region {id}: {detail}"))?;
            regions.insert(id, region);
        }
        Ok(regions)
    }
}

impl PartialRegion {
    fn end(&self) -> u64 {
        self.first + self.slots.len() as u64
    }

    fn truncate(&mut self, from: u64) {
        let retained = from.saturating_sub(self.first);
        self.slots.truncate(usize::try_from(retained).unwrap_or(usize::MAX));
        self.detached.split_off(&from);
    }

    /// Stores entry locations starting at index `first`.
    fn insert(
        &mut self,
        first: u64,
        locations: impl ExactSizeIterator<Item = Location>,
    ) -> Result<(), String> {
        if self.base.is_some_and(|base| first <= base.index) {
            return Err(format!("entry {first} is at or below the base index"));
        }
        let end = first.checked_add(locations.len() as u64).ok_or("entry index is too large")?;

        if self.slots.is_empty() {
            self.first = first;
        }
        if first == self.end() {
            self.slots.extend(locations);
            return Ok(());
        }

        for (index, location) in (first..end).zip(locations) {
            if (self.first..self.end()).contains(&index) {
                self.slots[(index - self.first) as usize] = location;
            } else {
                self.detached.insert(index, location);
            }
        }
        Ok(())
    }

    fn compact(&mut self, base: Base) -> Result<(), String> {
        if self.base.is_some_and(|old| base.index < old.index) {
            return Err(format!("base index regressed to {}", base.index));
        }
        let dropped = (base.index + 1).saturating_sub(self.first).min(self.slots.len() as u64);
        self.slots.drain(..dropped as usize);
        self.first += dropped;
        self.detached = self.detached.split_off(&(base.index + 1));
        self.base = Some(base);
        Ok(())
    }

    fn finish(mut self) -> Result<Region, String> {
        let base = self.base.ok_or("base record is missing")?;
        if self.slots.is_empty() {
            self.first = base.index + 1;
        }

        // Attach the entries before the slots, and then those after them.
        while self.first > base.index + 1 {
            self.first -= 1;
            let Some(location) = self.detached.remove(&self.first) else {
                let known = self.detached.range(..self.first).next_back();
                let from = known.map_or(base.index, |(index, _)| *index) + 1;
                return Err(format!("entries {from} to {} are missing", self.first));
            };
            self.slots.push_front(location);
        }
        for (index, location) in self.detached.split_off(&self.end()) {
            if index != self.end() {
                return Err(format!("entry {} is missing", self.end()));
            }
            self.slots.push_back(location);
        }

        let state = self.state.map(|(value, segment)| State { value: Bytes::from(value), segment });
        Ok(Region { entries: self.slots, state, ..Region::new(base) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Origin;

    fn entries(origin: Origin, first: u64, count: usize, out: &mut Vec<u8>) {
        let sizes = vec![EntryDigest { len: 7, crc: 9 }; count];
        format::put_entries(out, origin, 1, first, 3, sizes.into_iter());
    }

    /// A function that encodes a write group's digest.
    type Write<'a> = &'a dyn Fn(&mut Vec<u8>);

    fn replay(groups: &[Write<'_>]) -> Result<BTreeMap<u64, Region>, String> {
        let mut replay = Replay::default();
        for (segment, group) in (0..).zip(groups) {
            let mut digest = Vec::new();
            group(&mut digest);
            replay.apply(segment, 1000, &FooterGroup { offset: 100 * segment, digest: &digest })?;
        }
        replay.finish()
    }

    fn segments(region: &Region) -> Vec<Ordinal> {
        region.entries.iter().map(|location| location.segment).collect()
    }

    #[test]
    fn new_entries_replace_existing_suffix() {
        let regions = replay(&[
            &|out| format::put_reset(out, 1, 10, 2),
            &|out| entries(Origin::New, 11, 5, out),
            &|out| entries(Origin::New, 13, 1, out),
            &|out| format::put_base(out, 1, 11, 3),
        ])
        .unwrap();
        let region = &regions[&1];
        assert_eq!(region.base, Base { index: 11, term: 3, segment: 3 });
        assert_eq!(segments(region), [1, 2]);
        assert_eq!(
            region.entries[0].offset,
            100 + 48 + 8,
            "entry 12 should be the second entry of its write group"
        );
    }

    #[test]
    fn rewritten_entries_fill_holes_without_truncating() {
        let regions = replay(&[
            &|out| entries(Origin::New, 7, 2, out),
            &|out| entries(Origin::Rewritten, 1, 2, out),
            &|out| entries(Origin::Rewritten, 5, 2, out),
            &|out| entries(Origin::Rewritten, 3, 2, out),
            &|out| format::put_base(out, 1, 0, 0),
        ])
        .unwrap();
        assert_eq!(segments(&regions[&1]), [1, 1, 3, 3, 2, 2, 0, 0]);
    }

    #[test]
    fn replay_errors_describe_the_inconsistency() {
        let replay_error = |groups: &[Write<'_>]| replay(groups).unwrap_err();
        assert_eq!(
            replay_error(&[&|out| entries(Origin::New, 7, 2, out)]),
            "region 1: base record is missing"
        );
        assert_eq!(
            replay_error(&[&|out| format::put_reset(out, 1, 3, 1), &|out| {
                entries(Origin::New, 7, 2, out);
            }]),
            "region 1: entries 4 to 6 are missing"
        );
        assert_eq!(
            replay_error(&[&|out| format::put_reset(out, 1, 0, 0), &|out| {
                entries(Origin::Rewritten, 1, 1, out);
                entries(Origin::New, 3, 1, out);
            }]),
            "region 1: entry 2 is missing"
        );

        assert_eq!(
            replay_error(&[&|out| format::put_reset(out, 1, 5, 0), &|out| {
                entries(Origin::Rewritten, 5, 1, out);
            }]),
            "entry 5 is at or below the base index"
        );
        assert_eq!(
            replay_error(&[&|out| format::put_base(out, 1, 5, 0), &|out| {
                format::put_base(out, 1, 4, 0);
            }]),
            "base index regressed to 4"
        );
    }

    #[test]
    fn extreme_numbers_are_rejected_without_allocating() {
        for (first, count, error) in [
            (1 << 28, 1, "region 1: entry 2 is missing"),
            (u64::MAX / 2, 1, "region 1: entry 2 is missing"),
            (u64::MAX, 1, "entry index is too large"),
            (2, 1000, "write group extends past the end of the segment"),
        ] {
            let replayed = replay(&[&|out| {
                format::put_reset(out, 1, 0, 0);
                entries(Origin::New, 1, 1, out);
                entries(Origin::New, first, count, out);
            }]);
            assert_eq!(replayed.unwrap_err(), error);
        }

        let replayed = replay(&[&|out| format::put_base(out, 1, u64::MAX, 0)]);
        assert_eq!(replayed.unwrap_err(), "base index is too large");
    }

    #[test]
    fn detached_entries_are_replaced_truncated_and_compacted() {
        let regions = replay(&[
            &|out| entries(Origin::Rewritten, 4, 1, out),
            &|out| entries(Origin::New, 6, 5, out),
            &|out| entries(Origin::Rewritten, 1, 3, out),
            &|out| entries(Origin::Rewritten, 5, 2, out),
            &|out| entries(Origin::New, 8, 1, out),
            &|out| format::put_base(out, 1, 2, 0),
        ])
        .unwrap();
        assert_eq!(segments(&regions[&1]), [2, 0, 3, 3, 1, 4]);
    }

    #[test]
    fn removed_region_leaves_no_state() {
        let regions = replay(&[
            &|out| format::put_reset(out, 1, 5, 5),
            &|out| format::put_state(out, 1, b"old"),
            &|out| format::put_remove(out, 1),
            &|out| format::put_reset(out, 1, 0, 0),
        ])
        .unwrap();
        assert_eq!((&regions[&1].state, regions[&1].last_index()), (&None, 0));
    }
}
