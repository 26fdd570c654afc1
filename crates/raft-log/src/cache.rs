//! The in-memory entry cache. It holds entries that are not on disk yet, and recently written
//! entries that are likely to be read soon.
//!
//! Each region caches a contiguous suffix of its log. The size limit is shared by all regions, and
//! entries are evicted in append order (FIFO).

use std::collections::VecDeque;

use rustc_hash::FxHashMap;
use types::Bytes;

use crate::{index::Region, log::Ticket};

/// A cached entry. Its term and disk position are in the corresponding `Location`.
#[derive(Clone, Debug)]
pub(crate) struct CachedEntry {
    ticket: Ticket,
    pub(crate) kind: u8,
    pub(crate) data: Bytes,
}

/// An item in the eviction queue. It may refer to an entry that has since been truncated or
/// compacted.
#[derive(Debug)]
struct EvictionItem {
    ticket: Ticket,
    region: u64,
    index: u64,
}

/// The estimated memory overhead per entry: its slots in the eviction queue and the region's cache,
/// and the `Bytes` allocation.
const OVERHEAD: usize = 128;

/// The eviction queue and size accounting shared by all regions. Each `Region` stores its own
/// cached entries.
#[derive(Debug)]
pub(crate) struct Cache {
    queue: VecDeque<EvictionItem>,
    data_bytes: usize,
    max_bytes: usize,
}

impl Cache {
    pub(crate) fn new(max_bytes: usize) -> Cache {
        Cache { queue: VecDeque::new(), data_bytes: 0, max_bytes }
    }

    /// Returns the approximate memory usage in bytes. A discarded entry still counts as `OVERHEAD`
    /// bytes until it leaves the eviction queue.
    pub(crate) fn bytes(&self) -> usize {
        self.data_bytes + self.queue.len() * OVERHEAD
    }

    /// Caches the entry at `index`, which must be the last entry of its region.
    pub(crate) fn push(
        &mut self,
        cached: &mut VecDeque<CachedEntry>,
        ticket: Ticket,
        (region, index): (u64, u64),
        (kind, data): (u8, Bytes),
    ) {
        self.data_bytes += data.len();
        self.queue.push_back(EvictionItem { ticket, region, index });
        cached.push_back(CachedEntry { ticket, kind, data });
    }

    /// Evicts all of a region's cached entries. Does nothing if any of them is not durable yet.
    pub(crate) fn evict_region(&mut self, cached: &mut VecDeque<CachedEntry>, durable: Ticket) {
        if cached.iter().all(|entry| entry.ticket <= durable) {
            self.release(std::mem::take(cached).into_iter());
        }
    }

    /// Updates the cache size after the `dropped` entries have been removed from a region's cache.
    pub(crate) fn release(&mut self, dropped: impl Iterator<Item = CachedEntry>) {
        self.data_bytes -= dropped.map(|cached| cached.data.len()).sum::<usize>();
    }

    /// Evicts the oldest entries until the cache is within its limit. Entries with a ticket after
    /// `durable` are never evicted.
    pub(crate) fn trim(&mut self, regions: &mut FxHashMap<u64, Box<Region>>, durable: Ticket) {
        while self.bytes() > self.max_bytes
            && let Some(EvictionItem { ticket, region, index }) = self.queue.front()
            && *ticket <= durable
        {
            if let Some(region) = regions.get_mut(region)
                && region.first_cached() == *index
                && region.cached.front().is_some_and(|cached| cached.ticket == *ticket)
            {
                self.release(region.cached.pop_front().into_iter());
            }
            self.queue.pop_front();
        }
    }
}
