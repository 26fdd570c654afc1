//! Scans a range in pages, and merges the stored pairs with a transaction's writes.
//!
//! Invariant: the result does not depend on the size of the pages. Each stored pair is read once,
//! and each write is merged once.
#![cfg_attr(not(feature = "driver"), allow(dead_code, reason = "only the driver reads in pages"))]

use std::collections::VecDeque;

use types::{Bytes, KeyRange, key::successor, limits};

use crate::{
    Direction, VersionedPair,
    txn::buffer::{Buffer, Entry, writes_in},
};

/// The first read of a scan without a limit is small, because many loops end after a few pairs.
const FIRST_READ_PAIRS: usize = 16;

/// The size at which a page ends, and that a read aims for.
pub(crate) const PAGE_BYTES: usize = 4 << 20;

/// The parameters of a scan in pages.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ScanOptions {
    /// The keys to scan. The end is exclusive in both directions.
    pub range: KeyRange,
    /// The maximum number of pairs in all pages together.
    pub limit: usize,
    /// The order of the keys.
    pub direction: Direction,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// The maximum number of pairs in one page.
    pub page_pairs: usize,
}

impl ScanOptions {
    /// Returns the options for all pairs of `range`, in ascending order.
    pub fn new(range: KeyRange) -> ScanOptions {
        ScanOptions {
            range,
            limit: usize::MAX,
            direction: Direction::Forward,
            keys_only: false,
            page_pairs: limits::CLIENT_SCAN_PAGE,
        }
    }

    /// Returns the options of a caller that collects all pairs.
    pub(crate) fn at_once(
        range: KeyRange,
        limit: usize,
        direction: Direction,
        keys_only: bool,
    ) -> ScanOptions {
        ScanOptions { range, limit, direction, keys_only, page_pairs: usize::MAX }
    }
}

/// The position of a scan. The driver takes pages until there is none, and then performs the next
/// read. The scan has ended if there is no read either.
#[derive(Debug)]
pub(crate) struct Cursor {
    /// The range and the limit cover the pairs that have not been returned yet.
    rest: ScanOptions,
    writes: Buffer,
    /// The stored pairs at the start of the remaining range.
    stored: VecDeque<VersionedPair>,
    /// Whether no stored pair follows `stored`.
    has_read_all: bool,
    /// The maximum number of pairs in the next read.
    read_pairs: usize,
}

impl Cursor {
    pub(crate) fn new(mut options: ScanOptions, writes: Buffer) -> Cursor {
        options.page_pairs = options.page_pairs.max(1);
        let read_pairs = match (options.page_pairs, options.limit) {
            (usize::MAX, _) => usize::MAX,
            (pairs, usize::MAX) => pairs.min(FIRST_READ_PAIRS),
            (pairs, _) => pairs.min(limits::CLIENT_SCAN_PAGE),
        };
        Cursor { rest: options, writes, stored: VecDeque::new(), has_read_all: false, read_pairs }
    }

    /// Returns the scan that the stores must run next.
    pub(crate) fn next_read(&self) -> Option<ScanOptions> {
        let rest = &self.rest;
        if self.has_read_all || rest.limit == 0 || rest.range.is_empty() {
            return None;
        }
        assert!(self.stored.is_empty(), "the driver should take all pages before it reads");

        // Each deletion may hide a stored pair. Counting all of them would take quadratic time.
        let next_writes =
            writes_in(&self.writes, &rest.range, rest.direction).take(limits::CLIENT_SCAN_PAGE);
        let hidden = next_writes.filter(|(_, entry)| entry.is_deletion()).count();
        let limit = rest.limit.saturating_add(hidden).min(self.read_pairs);
        Some(ScanOptions { limit, ..rest.clone() })
    }

    /// Accepts the result of a read of up to `limit` pairs.
    pub(crate) fn on_read(&mut self, limit: usize, pairs: Vec<VersionedPair>) {
        let largest = pairs.iter().map(VersionedPair::size).fold(1, usize::max);
        let grown = self.read_pairs.saturating_mul(4);
        self.read_pairs = grown.min(PAGE_BYTES / largest).clamp(1, self.rest.page_pairs);

        self.has_read_all = pairs.len() < limit;
        self.stored = pairs.into();
    }

    /// Shrinks the next read, because a read of `limit` pairs was too large.
    pub(crate) fn on_too_large(&mut self, limit: usize) {
        self.read_pairs = (limit / 8).max(1);
    }

    /// Drops the pairs that were read ahead, so that the next read covers them again.
    pub(crate) fn forget_read_ahead(&mut self) {
        self.has_read_all &= self.stored.is_empty();
        self.stored.clear();
    }

    /// Returns up to `pairs_max` next pairs, or `None` if none is known without a read.
    pub(crate) fn take_page(&mut self, pairs_max: usize) -> Option<Vec<VersionedPair>> {
        let ScanOptions { limit, direction, keys_only, page_pairs, .. } = self.rest;
        let mut writes = writes_in(&self.writes, &self.rest.range, direction).peekable();
        let mut page = Vec::new();
        let mut bytes = 0;
        let mut last_key = None;

        while page.len() < limit.min(page_pairs).min(pairs_max) && bytes < PAGE_BYTES {
            let write = writes.next_if(|(key, _)| match (self.stored.front(), direction) {
                (Some(stored), Direction::Forward) => **key <= stored.key,
                (Some(stored), Direction::Reverse) => **key >= stored.key,
                (None, _) => self.has_read_all,
            });

            let (key, pair) = if let Some((key, entry)) = write {
                let stored = self.stored.pop_front_if(|stored| stored.key == key);
                let pair = match entry {
                    Entry::Put(value) | Entry::Insert(value) => Some(value.to_pair(key)),
                    Entry::Delete | Entry::CheckNotExists => None,
                    Entry::Lock => stored,
                };
                (key.clone(), pair)
            } else if let Some(stored) = self.stored.pop_front() {
                (stored.key.clone(), Some(stored))
            } else {
                break;
            };

            if let Some(mut pair) = pair {
                if keys_only {
                    pair.value = Bytes::new();
                }
                bytes += pair.size();
                page.push(pair);
            }
            last_key = Some(key);
        }

        let last_key = last_key?;
        self.rest.limit -= page.len();
        match direction {
            Direction::Forward => self.rest.range.start = successor(&last_key),
            // An empty end would be unbounded.
            Direction::Reverse if last_key.is_empty() => self.rest.limit = 0,
            Direction::Reverse => self.rest.range.end = Bytes::copy_from_slice(&last_key),
        }
        (!page.is_empty()).then_some(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Pair;

    #[test]
    fn deleted_keys_are_read_once_and_in_large_pages() {
        let key = |n: u32| Bytes::copy_from_slice(&n.to_be_bytes());
        let stored: Vec<VersionedPair> =
            (0..20_000).map(|n| Pair::new(key(n), "v").into()).collect();
        let deleted = (0..19_999).map(|n| (key(n), Entry::Delete)).collect();
        let options = ScanOptions { limit: 1, ..ScanOptions::new(KeyRange::all()) };
        let mut cursor = Cursor::new(options, deleted);

        let mut found = Vec::new();
        let mut limits = Vec::new();
        while let Some(read) = cursor.next_read() {
            let pairs = stored.iter().filter(|pair| read.range.contains(&pair.key));
            cursor.on_read(read.limit, pairs.take(read.limit).cloned().collect());
            found.extend(cursor.take_page(usize::MAX));
            limits.push(read.limit);
        }

        assert_eq!(found, [&stored[19_999..]]);
        assert_eq!((limits.len(), limits.iter().sum()), (20, stored.len()));
    }

    #[test]
    fn first_read_is_small_only_without_a_limit() {
        for (limit, first) in [(5, 5), (100, 100), (50_000, 1024), (usize::MAX, 16)] {
            let options = ScanOptions { limit, ..ScanOptions::new(KeyRange::all()) };
            let cursor = Cursor::new(options, Buffer::default());
            assert_eq!(cursor.next_read().unwrap().limit, first);
        }
    }
}
