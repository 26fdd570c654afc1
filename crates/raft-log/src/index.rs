//! The in-memory index. For each region, it holds the base, the state and the disk location of
//! every entry.

use std::{collections::VecDeque, ops::Range};

use rustc_hash::FxHashMap;
use types::Bytes;

use crate::{
    Error, Result,
    cache::{Cache, CachedEntry},
    log::{Bounds, Ticket},
    segments::{Location, Ordinal, RECORD_COST, Segments},
};

/// The index of one region's log.
#[derive(Debug)]
pub(crate) struct Region {
    pub(crate) base: Base,
    /// The location of each entry, starting at `base.index + 1`.
    pub(crate) entries: VecDeque<Location>,
    /// The total payload size of `entries`, in bytes.
    pub(crate) bytes: u64,
    /// The cached suffix of the region's entries.
    pub(crate) cached: VecDeque<CachedEntry>,
    pub(crate) state: Option<State>,
}

/// The index and term of the entry just before a region's first retained entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Base {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The segment that contains the most recent on-disk record of this base.
    pub(crate) segment: Ordinal,
}

/// A region's state: a small opaque value set by the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) value: Bytes,
    /// The segment that contains the most recent on-disk record of this state.
    pub(crate) segment: Ordinal,
}

impl State {
    fn cost(&self) -> u64 {
        // The value is stored twice, in the digest and in the footer.
        2 * self.value.len() as u64 + RECORD_COST
    }
}

impl Region {
    pub(crate) fn new(base: Base) -> Region {
        let entries = VecDeque::new();
        let cached = VecDeque::new();
        Region { base, entries, bytes: 0, cached, state: None }
    }

    pub(crate) fn bounds(&self) -> Bounds {
        Bounds {
            base_index: self.base.index,
            base_term: self.base.term,
            last_index: self.last_index(),
        }
    }

    /// Returns the total payload size of the region's entries.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the lowest compaction index that leaves at most `bytes` of payload in the log.
    pub(crate) fn compact_index_for_size(&self, bytes: u64) -> u64 {
        let mut sum = 0;
        let fits = |location: &&Location| {
            sum += u64::from(location.len);
            sum <= bytes
        };
        self.last_index() - self.entries.iter().rev().take_while(fits).count() as u64
    }

    pub(crate) fn last_index(&self) -> u64 {
        self.base.index + self.entries.len() as u64
    }

    /// Returns the index of the first cached entry, or `last_index + 1` if none is cached.
    pub(crate) fn first_cached(&self) -> u64 {
        self.last_index() + 1 - self.cached.len() as u64
    }

    /// Returns the disk location of the entry at `index`.
    pub(crate) fn location(&self, index: u64) -> Option<&Location> {
        self.entries.get(self.position(index)?)
    }

    pub(crate) fn location_mut(&mut self, index: u64) -> Option<&mut Location> {
        let position = self.position(index)?;
        self.entries.get_mut(position)
    }

    /// Returns the entry at `index` if it is cached.
    pub(crate) fn cached_entry(&self, index: u64) -> Option<&CachedEntry> {
        let position = index.checked_sub(self.first_cached())?;
        self.cached.get(usize::try_from(position).ok()?)
    }

    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.base.index + 1)?).ok()
    }
}

/// Returns the total payload size of `entries`.
fn total_len<'a>(entries: impl Iterator<Item = &'a Location>) -> u64 {
    entries.map(|location| u64::from(location.len)).sum()
}

/// The index of all regions, together with the live data accounting for each segment and the entry
/// cache.
#[derive(Debug)]
pub(crate) struct Index {
    /// Regions are boxed so that the map's unused slots take little memory.
    pub(crate) regions: FxHashMap<u64, Box<Region>>,
    pub(crate) segments: Segments,
    pub(crate) cache: Cache,
}

/// An entry to add to the index and the cache.
pub(crate) struct NewEntry {
    pub(crate) location: Location,
    pub(crate) kind: u8,
    pub(crate) data: Bytes,
}

impl Index {
    /// Creates `region` with base (0, 0) if it does not exist, and counts the base record as live
    /// data in `segment`. Returns whether the region was created.
    #[inline]
    pub(crate) fn ensure_region(&mut self, region: u64, segment: Ordinal) -> Created {
        if self.regions.contains_key(&region) {
            return Created::No;
        }
        let new = Region::new(Base { index: 0, term: 0, segment });
        self.regions.insert(region, Box::new(new));
        self.segments.retain_record(region, segment, RECORD_COST);
        Created::Yes
    }

    /// Appends `entries`, replacing all existing entries from index `first` onwards. The new
    /// entries must all be in one segment and must not leave a gap in the log.
    pub(crate) fn append(
        &mut self,
        id: u64,
        first: u64,
        ticket: Ticket,
        entries: impl Iterator<Item = NewEntry>,
    ) {
        let Index { regions, segments, cache } = self;
        let region = regions.get_mut(&id).expect("region should have been created");

        // Remove the entries that the new ones replace.
        let retained = (first - region.base.index - 1) as usize;
        if retained < region.entries.len() {
            let retained_cached = first.saturating_sub(region.first_cached()) as usize;
            cache.release(region.cached.drain(retained_cached.min(region.cached.len())..));
            region.bytes -= total_len(region.entries.range(retained..));
            segments.release_entries(id, region.entries.drain(retained..));
        }

        let mut index = first;
        let Region { entries: region_entries, bytes, cached, .. } = &mut **region;
        let locations = entries.map(|NewEntry { location, kind, data }| {
            region_entries.push_back(location);
            *bytes += u64::from(location.len);
            cache.push(cached, ticket, (id, index), (kind, data));
            index += 1;
            location
        });
        segments.retain_entries(id, locations);
    }

    /// Discards the entries up to and including `base.index`, and sets the base.
    pub(crate) fn compact(&mut self, id: u64, base: Base) {
        let region = self.regions.get_mut(&id).expect("region should have been created");
        let first_cached = region.first_cached();
        let dropped = (base.index - region.base.index) as usize;
        let dropped_cached = (base.index + 1).saturating_sub(first_cached) as usize;
        self.cache.release(region.cached.drain(..dropped_cached.min(region.cached.len())));
        region.bytes -= total_len(region.entries.range(..dropped));
        self.segments.release_entries(id, region.entries.drain(..dropped));
        shrink(&mut region.entries);
        self.move_base(id, base);
    }

    /// Discards all entries and sets the base.
    pub(crate) fn reset(&mut self, id: u64, base: Base) {
        let region = self.regions.get_mut(&id).expect("region should have been created");
        self.cache.release(region.cached.drain(..));
        region.bytes = 0;
        self.segments.release_entries(id, region.entries.drain(..));
        self.move_base(id, base);
    }

    fn move_base(&mut self, id: u64, base: Base) {
        let region = self.regions.get_mut(&id).expect("region should have been created");
        if region.base.segment != base.segment {
            self.segments.release_record(id, region.base.segment, RECORD_COST);
            self.segments.retain_record(id, base.segment, RECORD_COST);
        }
        region.base = base;
    }

    pub(crate) fn put_state(&mut self, id: u64, state: State) {
        let region = self.regions.get_mut(&id).expect("region should have been created");
        let new = (state.segment, state.cost());
        let old = region.state.replace(state).map(|old| (old.segment, old.cost()));
        // Usually the segment and size are unchanged, so the accounting needs no update.
        if old != Some(new) {
            if let Some((segment, cost)) = old {
                self.segments.release_record(id, segment, cost);
            }
            self.segments.retain_record(id, new.0, new.1);
        }
    }

    /// Implements [`RaftLog::evict_cache`](super::RaftLog::evict_cache).
    pub(crate) fn evict_cache(&mut self, id: u64, durable: Ticket) {
        if let Some(region) = self.regions.get_mut(&id) {
            self.cache.evict_region(&mut region.cached, durable);
            // Shrink only small buffers. Shrinking a large buffer would copy it every time the
            // region hibernates.
            if region.entries.capacity() <= SMALL_CAPACITY {
                region.entries.shrink_to_fit();
            }
        }
    }

    pub(crate) fn remove(&mut self, id: u64) {
        let Some(region) = self.regions.remove(&id) else { return };
        self.cache.release(region.cached.into_iter());
        self.segments.release_entries(id, region.entries.into_iter());
        self.segments.release_record(id, region.base.segment, RECORD_COST);
        if let Some(state) = &region.state {
            self.segments.release_record(id, state.segment, state.cost());
        }
    }

    /// Updates the location of the entry at `index` from `old` to `new`. Does nothing if the entry
    /// is no longer at `old`.
    pub(crate) fn relocate(&mut self, id: u64, index: u64, old: &Location, new: Location) {
        let Some(region) = self.regions.get_mut(&id) else { return };
        if let Some(location) = region.location_mut(index).filter(|location| *location == old) {
            *location = new;
            // Encryption changes the length.
            region.bytes = region.bytes - u64::from(old.len) + u64::from(new.len);
            self.segments.release_entries(id, std::iter::once(*old));
            self.segments.retain_entries(id, std::iter::once(new));
        }
    }

    /// Inserts a region that was rebuilt during recovery.
    pub(crate) fn restore(&mut self, id: u64, mut region: Region) {
        region.bytes = total_len(region.entries.iter());
        self.segments.retain_record(id, region.base.segment, RECORD_COST);
        if let Some(state) = &region.state {
            self.segments.retain_record(id, state.segment, state.cost());
        }
        self.segments.retain_entries(id, region.entries.iter().copied());
        self.regions.insert(id, Box::new(region));
    }

    /// Returns the bounds of a region's log, which are all zero for an unknown region.
    pub(crate) fn bounds(&self, id: u64) -> Bounds {
        self.regions.get(&id).map(|region| region.bounds()).unwrap_or_default()
    }

    /// Returns the region's index after checking that its log contains all of `range`. `range` must
    /// not be empty.
    pub(crate) fn find(&self, id: u64, range: &Range<u64>) -> Result<&Region> {
        let region = self.regions.get(&id);
        let Bounds { base_index, last_index, .. } =
            region.map(|region| region.bounds()).unwrap_or_default();
        if range.start <= base_index {
            return Err(Error::Compacted { region: id, index: range.start, base_index });
        }
        match region {
            Some(region) if range.end - 1 <= last_index => Ok(region),
            _ => Err(Error::Unavailable { region: id, index: range.end - 1, last_index }),
        }
    }
}

/// A region's location buffer is not shrunk after compaction if its capacity is at most this.
const SMALL_CAPACITY: usize = 64;

/// Shrinks the buffer if it is less than a quarter full, so that a log that was once long releases
/// its memory.
fn shrink(entries: &mut VecDeque<Location>) {
    if SMALL_CAPACITY.max(4 * entries.len()) < entries.capacity() {
        entries.shrink_to(2 * entries.len());
    }
}

/// Whether [`Index::ensure_region`] created the region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Created {
    Yes,
    No,
}
