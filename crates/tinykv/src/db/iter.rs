//! Lazy, double-ended iteration over a snapshot and a transaction's own writes.
//!
//! An iterator reads pages from both ends of its range. It keeps no engine iterator between pages,
//! so it holds nothing but its snapshot that the database must revoke when it closes.

use std::{collections::VecDeque, fmt, iter::FusedIterator};

use storage::{KvPair, PageLimits};
use types::{Bytes, KeyRange};

use super::{Snapshot, bounds::End, overlay::OverlayCopy, transaction::ReadSet};
use crate::Result;

/// The first page is small, because many iterators return only a few pairs. Each further page has
/// four times as many pairs, until the seek at its start is negligible.
const FIRST_PAGE: PageLimits = PageLimits { pairs: 8, bytes: 256 << 10 };
const PAGE_PAIRS_MAX: usize = 2048;

/// An iterator over key-value pairs in key order. [`rev`](Iterator::rev) reverses the order.
///
/// The iterator reads from a snapshot, so later writes do not change its results. It buffers at
/// most 256 KiB and one pair at each end of its range. It ends after the first error.
#[must_use = "an iterator reads nothing until it is advanced"]
pub struct Iter {
    /// The whole range of the iterator.
    range: KeyRange,
    /// The snapshot, until the iterator has ended.
    snapshot: Option<Snapshot>,
    /// The range between the two buffers, or `None` if all of it has been read.
    unread: Option<KeyRange>,
    /// The pairs before and after `unread`, each from its end of the range inwards.
    front: VecDeque<KvPair>,
    back: VecDeque<KvPair>,
    limits: PageLimits,
    /// The transaction's writes, and its read set, which receives the range that the caller has
    /// consumed.
    transaction: Option<(OverlayCopy, ReadSet)>,
}

/// The pairs at one end of a range, from that end inwards.
#[derive(Default)]
pub(super) struct Page {
    pub(super) pairs: Vec<KvPair>,
    /// The last key that the page covers, or `None` if it covers the whole range.
    pub(super) last: Option<Bytes>,
}

impl Iter {
    pub(super) fn new(snapshot: Snapshot, range: KeyRange) -> Result<Iter> {
        snapshot.read(|view| view.check_range(&range))?;
        Ok(Iter {
            snapshot: Some(snapshot),
            unread: (!range.is_empty()).then(|| range.clone()),
            range,
            front: VecDeque::new(),
            back: VecDeque::new(),
            limits: FIRST_PAGE,
            transaction: None,
        })
    }

    /// Overlays a transaction's writes, and records reads in `reads`.
    pub(super) fn in_transaction(self, writes: OverlayCopy, reads: ReadSet) -> Iter {
        Iter { transaction: Some((writes, reads)), ..self }
    }

    fn advance(&mut self, end: End) -> Option<Result<(Bytes, Bytes)>> {
        // Fail as soon as the database is closed, even if pairs are buffered.
        let next = self.snapshot.as_ref()?.read(|_| Ok(())).and_then(|()| self.next_pair(end));

        // A transaction depends on every key from this end of the range up to the returned pair.
        if let (Some((_, reads)), Ok(pair)) = (&self.transaction, &next) {
            reads.add(match pair {
                Some((key, _)) => end.through(&self.range, key),
                None => self.range.clone(),
            });
        }

        if !matches!(next, Ok(Some(_))) {
            self.snapshot = None;
        }
        next.transpose()
    }

    fn next_pair(&mut self, end: End) -> Result<Option<(Bytes, Bytes)>> {
        let (near, far) = match end {
            End::Front => (&mut self.front, &mut self.back),
            End::Back => (&mut self.back, &mut self.front),
        };

        // A page is empty if the transaction has deleted all of its pairs.
        while near.is_empty()
            && let (Some(snapshot), Some(unread)) = (&self.snapshot, &self.unread)
        {
            let read = |range: &KeyRange| read_page(snapshot, range, end, self.limits);
            let page = match &self.transaction {
                Some((writes, _)) => writes.page(unread, end, self.limits.pairs, read)?,
                None => read(unread)?,
            };
            #[cfg(test)]
            super::tests::count_pairs(page.pairs.len());

            self.unread = page.last.and_then(|last| end.beyond(unread, &last));
            self.limits.pairs = PAGE_PAIRS_MAX.min(4 * self.limits.pairs);
            *near = page.pairs.into();
        }

        // Once the whole range has been read, one end continues in the other end's buffer.
        Ok(near.pop_front().or_else(|| far.pop_back()).map(|pair| (pair.key, pair.value)))
    }
}

impl Iterator for Iter {
    type Item = Result<(Bytes, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        self.advance(End::Front)
    }

    /// Reads the last pair directly, instead of reading all pairs.
    fn last(mut self) -> Option<Self::Item> {
        self.next_back()
    }
}

impl DoubleEndedIterator for Iter {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.advance(End::Back)
    }
}

impl FusedIterator for Iter {}

impl fmt::Debug for Iter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Iter").field("range", &self.range).finish_non_exhaustive()
    }
}

fn read_page(snapshot: &Snapshot, range: &KeyRange, end: End, limits: PageLimits) -> Result<Page> {
    let (pairs, has_more) = snapshot.read(|view| match end {
        End::Front => view.local_first(range, limits),
        End::Back => view.local_last(range, limits),
    })?;
    #[cfg(test)]
    super::tests::count_pairs(pairs.len());

    let last = pairs.last().filter(|_| has_more).map(|pair| pair.key.clone());
    Ok(Page { pairs, last })
}
