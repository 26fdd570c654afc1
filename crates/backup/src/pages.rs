//! Adaptive page sizing for range scans.
//!
//! A store rejects a scan if the response would be too large, and pair sizes are not known in
//! advance. A scan therefore starts with a small limit and adapts the limit to the pair sizes of
//! the previous page. After a rejection, the scan reduces the limit.

use client::Pair;
use types::{Bytes, KeyRange, limits};

/// The target page size in bytes. The scan limit is derived from this size and from the average
/// pair size of the previous page.
const PAGE_BYTES: usize = 4 << 20;

/// The scan limit for the first page.
pub(crate) const INITIAL_LIMIT: usize = 64;

/// Returns the scan limit that fills a page with pairs of the same average size as `pairs`.
pub(crate) fn limit_for(pairs: &[Pair]) -> usize {
    let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
    let pairs_per_page = PAGE_BYTES.saturating_mul(pairs.len().max(1)) / bytes.max(1);
    pairs_per_page.clamp(1, limits::CLIENT_SCAN_PAGE)
}

/// The pagination state of a range scan.
#[derive(Clone, Debug)]
pub(crate) struct Pages {
    remaining: Option<KeyRange>,
    limit: usize,
}

impl Pages {
    /// Starts a scan at the beginning of `range`.
    pub(crate) fn new(range: KeyRange) -> Pages {
        Pages { remaining: (!range.is_empty()).then_some(range), limit: INITIAL_LIMIT }
    }

    /// Returns the range and limit for the next scan request, or `None` if the scan is complete.
    pub(crate) fn next(&self) -> Option<(KeyRange, usize)> {
        self.remaining.clone().map(|range| (range, self.limit))
    }

    /// Advances past a received page and adapts the limit. A page with fewer pairs than the limit
    /// ends the scan.
    pub(crate) fn advance(&mut self, page: &[Pair]) {
        let Some(last) = page.last().filter(|_| page.len() == self.limit) else {
            self.remaining = None;
            return;
        };
        if let Some(range) = &mut self.remaining {
            range.start = [&last.key[..], &[0]].concat().into();
        }
        self.remaining.take_if(|range| range.is_empty());
        self.limit = limit_for(page);
    }

    /// Reduces the limit after a rejection that may be due to the response size. Returns false if
    /// the limit was already 1.
    pub(crate) fn reduce_limit(&mut self) -> bool {
        let previous_limit = self.limit;
        self.limit = (previous_limit / 8).max(1);
        previous_limit > 1
    }

    /// Returns the start key of the unread range, or `None` if the scan is complete.
    pub(crate) fn position(&self) -> Option<&Bytes> {
        self.remaining.as_ref().map(|range| &range.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(pairs: usize, bytes: usize) -> Vec<Pair> {
        (0..pairs).map(|number| Pair::new(format!("{number:04}"), vec![0; bytes])).collect()
    }

    #[test]
    fn page_limit_adapts_to_pair_size() {
        let mut pages = Pages::new(KeyRange::new("", "z"));
        assert_eq!(pages.next(), Some((KeyRange::new("", "z"), INITIAL_LIMIT)));
        pages.advance(&page(INITIAL_LIMIT, 10));
        let next = KeyRange::new("0063\0", "z");
        assert_eq!(pages.next(), Some((next.clone(), limits::CLIENT_SCAN_PAGE)));
        assert!(pages.reduce_limit());
        assert_eq!(pages.next(), Some((next, limits::CLIENT_SCAN_PAGE / 8)));
        pages.advance(&page(128, 1 << 20));
        assert_eq!(pages.next().map(|(_, limit)| limit), Some(3));
        pages.advance(&page(3, 8 << 20));
        assert_eq!(pages.next().map(|(_, limit)| limit), Some(1));
        assert!(!pages.reduce_limit());
        pages.advance(&[]);
        assert_eq!(pages.next(), None, "a short page should end the scan");
    }
}
