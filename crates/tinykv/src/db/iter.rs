//! Lazy, double-ended iteration over a snapshot and a transaction's own writes.
//!
//! An iterator reads pages from both ends of its range. It keeps no engine iterator between pages,
//! so it holds nothing but its snapshot that the database must revoke when it closes.

use std::{collections::VecDeque, fmt, iter::FusedIterator};

use storage::{KvPair, PageLimits};
use types::{Bytes, KeyRange, key::successor};

use super::{Snapshot, transaction::ReadSet};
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
    /// The pairs before and after `unread`, each in key order.
    front: VecDeque<KvPair>,
    back: VecDeque<KvPair>,
    page: PageLimits,
    /// The transaction's remaining writes in key order. `None` is a deletion.
    writes: VecDeque<(Bytes, Option<Bytes>)>,
    /// The transaction's read set, which receives the range that the caller has consumed.
    reads: Option<ReadSet>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Front,
    Back,
}

impl End {
    fn peek<T>(self, queue: &VecDeque<T>) -> Option<&T> {
        if self == End::Front { queue.front() } else { queue.back() }
    }

    fn pop<T>(self, queue: &mut VecDeque<T>) -> Option<T> {
        if self == End::Front { queue.pop_front() } else { queue.pop_back() }
    }

    /// Returns whether iteration from this end reaches `key` before `other`.
    fn is_before(self, key: &Bytes, other: &Bytes) -> bool {
        if self == End::Front { key < other } else { other < key }
    }
}

impl Iter {
    pub(super) fn new(snapshot: Snapshot, range: KeyRange) -> Result<Iter> {
        snapshot.read(|view| view.check_range(&range))?;
        Ok(Iter {
            snapshot: Some(snapshot),
            unread: Some(range.clone()),
            range,
            front: VecDeque::new(),
            back: VecDeque::new(),
            page: FIRST_PAGE,
            writes: VecDeque::new(),
            reads: None,
        })
    }

    /// Overlays a transaction's writes in the iterator's range, and records reads in `reads`.
    pub(super) fn in_transaction(
        self,
        writes: VecDeque<(Bytes, Option<Bytes>)>,
        reads: ReadSet,
    ) -> Iter {
        Iter { writes, reads: Some(reads), ..self }
    }

    fn advance(&mut self, end: End) -> Option<Result<(Bytes, Bytes)>> {
        // Fail as soon as the database is closed, even if pairs are buffered.
        let next = self.snapshot.as_ref()?.read(|_| Ok(())).and_then(|()| self.next_pair(end));

        // A transaction depends on every key from this end of the range up to the returned pair.
        if let (Some(reads), Ok(pair)) = (&self.reads, &next) {
            let mut consumed = self.range.clone();
            match (pair, end) {
                (Some((key, _)), End::Front) => consumed.end = successor(key),
                (Some((key, _)), End::Back) => consumed.start = Bytes::copy_from_slice(key),
                (None, _) => {}
            }
            reads.add(consumed);
        }

        if !matches!(next, Ok(Some(_))) {
            self.snapshot = None;
        }
        next.transpose()
    }

    /// Merges the stored pairs with the transaction's writes.
    fn next_pair(&mut self, end: End) -> Result<Option<(Bytes, Bytes)>> {
        loop {
            self.fill(end)?;
            // Once the whole range has been read, one end continues in the other end's buffer.
            let stored = match end {
                End::Front if !self.front.is_empty() => &mut self.front,
                End::Back if self.back.is_empty() => &mut self.front,
                End::Front | End::Back => &mut self.back,
            };

            match (end.peek(stored), end.peek(&self.writes)) {
                // The write replaces the stored pair.
                (Some(pair), Some((key, _))) if pair.key == *key => _ = end.pop(stored),
                // The write comes first.
                (Some(pair), Some((key, _))) if end.is_before(key, &pair.key) => {}
                (None, Some(_)) => {}
                // The stored pair comes first, or nothing is left.
                _ => return Ok(end.pop(stored).map(|pair| (pair.key, pair.value))),
            }

            // Return the write, or skip it if it is a deletion.
            if let Some((key, Some(value))) = end.pop(&mut self.writes) {
                return Ok(Some((key, value)));
            }
        }
    }

    /// Reads the next page at `end` if that end's buffer is empty.
    fn fill(&mut self, end: End) -> Result<()> {
        let buffer = if end == End::Front { &mut self.front } else { &mut self.back };
        if !buffer.is_empty() {
            return Ok(());
        }
        let (Some(snapshot), Some(unread)) = (&self.snapshot, &mut self.unread) else {
            return Ok(());
        };

        let (mut pairs, has_more) = snapshot.read(|view| match end {
            End::Front => view.local_first(unread, self.page),
            End::Back => view.local_last(unread, self.page),
        })?;
        match (pairs.last().filter(|_| has_more), end) {
            (Some(last), End::Front) => unread.start = successor(&last.key),
            (Some(last), End::Back) => unread.end = last.key.clone(),
            (None, _) => self.unread = None,
        }

        if end == End::Back {
            pairs.reverse();
        }
        *buffer = pairs.into();
        self.page.pairs = PAGE_PAIRS_MAX.min(4 * self.page.pairs);
        Ok(())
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
