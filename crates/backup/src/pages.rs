//! Adaptive page sizing for range scans.
//!
//! A store rejects a scan if the response would be too large, and pair sizes are not known in
//! advance. A scan therefore starts with a small limit and adapts the limit to the pair sizes of
//! the previous page. After a rejection, the scan reduces the limit.

use client::ExpiringPair;
use types::{KeyRange, key::successor, limits};

/// The target page size in bytes. The scan limit is derived from this size and from the average
/// pair size of the previous page.
const PAGE_BYTES: usize = 4 << 20;

/// The scan limit for the first page.
pub(crate) const INITIAL_LIMIT: usize = 64;

/// Returns the scan limit that fills a page with pairs of the same average size as `pairs`.
pub(crate) fn limit_for(pairs: &[ExpiringPair]) -> usize {
    let bytes: usize = pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum();
    let pairs_per_page = PAGE_BYTES.saturating_mul(pairs.len().max(1)) / bytes.max(1);
    pairs_per_page.clamp(1, limits::CLIENT_SCAN_PAGE)
}

/// The pagination state of a range scan.
#[derive(Clone, Debug)]
pub(crate) struct Pages {
    remaining: Option<KeyRange>,
    limit: usize,
    /// The factor by which the limit may grow from one page to the next.
    growth_max: usize,
}

impl Pages {
    /// Starts a scan at the beginning of `range`.
    pub(crate) fn new(range: KeyRange) -> Pages {
        Pages {
            remaining: (!range.is_empty()).then_some(range),
            limit: INITIAL_LIMIT,
            growth_max: usize::MAX,
        }
    }

    /// Starts a scan with a page of at most `limit` pairs, and lets the pages grow gradually. A few
    /// small pairs say little about the next ones, and TiKV builds a response of any size.
    pub(crate) fn gradual(range: KeyRange, limit: usize) -> Pages {
        Pages { limit, growth_max: 4, ..Pages::new(range) }
    }

    /// Returns the range and limit for the next scan request, or `None` if the scan is complete.
    pub(crate) fn next(&self) -> Option<(KeyRange, usize)> {
        self.remaining.clone().map(|range| (range, self.limit))
    }

    /// Advances past `page` and adapts the limit. `scanned` is the requested range, which may end
    /// before the unread range does. Returns the range that the page covers completely.
    pub(crate) fn advance(&mut self, scanned: KeyRange, page: &[ExpiringPair]) -> KeyRange {
        let mut covered = scanned;
        if let Some(last) = page.last() {
            // A full page says nothing about the keys after its last one.
            if page.len() == self.limit {
                covered.end = successor(&last.key);
            }
            self.limit = limit_for(page).min(self.limit.saturating_mul(self.growth_max));
        }

        self.remaining.take_if(|remaining| remaining.end == covered.end);
        if let Some(remaining) = &mut self.remaining {
            debug_assert_eq!(remaining.start, covered.start, "pages must be consecutive");
            remaining.start = covered.end.clone();
        }
        covered
    }

    /// Reduces the limit after a rejection that may be due to the response size. Returns false if
    /// the limit was already 1.
    pub(crate) fn reduce_limit(&mut self) -> bool {
        let previous_limit = self.limit;
        self.limit = (previous_limit / 8).max(1);
        previous_limit > 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(pairs: usize, bytes: usize) -> Vec<ExpiringPair> {
        let pair = |number| ExpiringPair {
            key: format!("{number:04}").into(),
            value: vec![0; bytes].into(),
            expire_at_ms: None,
        };
        (0..pairs).map(pair).collect()
    }

    fn advance(pages: &mut Pages, page: &[ExpiringPair]) {
        let (range, _) = pages.next().unwrap();
        pages.advance(range, page);
    }

    #[test]
    fn page_limit_adapts_to_pair_size() {
        let mut pages = Pages::new(KeyRange::new("", "z"));
        assert_eq!(pages.next(), Some((KeyRange::new("", "z"), INITIAL_LIMIT)));
        advance(&mut pages, &page(INITIAL_LIMIT, 10));
        let next = KeyRange::new("0063\0", "z");
        assert_eq!(pages.next(), Some((next.clone(), limits::CLIENT_SCAN_PAGE)));
        assert!(pages.reduce_limit());
        assert_eq!(pages.next(), Some((next, limits::CLIENT_SCAN_PAGE / 8)));
        advance(&mut pages, &page(128, 1 << 20));
        assert_eq!(pages.next().map(|(_, limit)| limit), Some(3));
        advance(&mut pages, &page(3, 8 << 20));
        assert_eq!(pages.next().map(|(_, limit)| limit), Some(1));
        assert!(!pages.reduce_limit());
        advance(&mut pages, &[]);
        assert_eq!(pages.next(), None, "a short page should end the scan");
    }

    #[test]
    fn scan_continues_after_the_end_of_a_region() {
        let mut pages = Pages::gradual(KeyRange::all(), 2);
        assert_eq!(pages.advance(KeyRange::new("", "m"), &page(2, 1)), KeyRange::new("", "0001\0"));
        assert_eq!(pages.next(), Some((KeyRange::new("0001\0", ""), 8)));

        let rest_of_region = KeyRange::new("0001\0", "m");
        assert_eq!(pages.advance(rest_of_region.clone(), &[]), rest_of_region);
        assert_eq!(pages.next(), Some((KeyRange::new("m", ""), 8)));

        advance(&mut pages, &[]);
        assert_eq!(pages.next(), None);
    }
}
