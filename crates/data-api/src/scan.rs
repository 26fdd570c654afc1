//! Reads one page of a scan, in bounded memory.
//!
//! The client's scanner bounds the size of each read. A page ends early once it is large.

use client::{Direction, ScanOptions, Scanner, Transaction, VersionedPair};
use serde_json::{Map, Value};
use types::{Bytes, FeatureLevel, KeyRange, TimeStamp, key::successor, limits};

use crate::{
    admission::Reservation,
    cluster::{Target, VALUES_PER_BATCH},
    cursor::Cursor,
    digest::{Digest, DigestBuilder},
    encoding::Format,
    error::Failure,
};

/// A request for one page.
#[derive(Clone, Debug)]
pub(crate) struct Scan {
    /// The range of the whole scan.
    pub(crate) range: KeyRange,
    /// The last key of the previous page.
    pub(crate) after: Option<Bytes>,
    pub(crate) limit: usize,
    pub(crate) direction: Direction,
    pub(crate) keys_only: bool,
}

/// The result of a [`Scan`].
#[derive(Debug)]
pub(crate) struct Page {
    pub(crate) pairs: Vec<VersionedPair>,
    /// Whether the page reaches the end of the range.
    is_last: bool,
    keys_only: bool,
}

impl Scan {
    /// Returns the options of the page's scanner. They are always within the scan's range, whatever
    /// cursor the caller has sent.
    pub(crate) fn options(&self) -> ScanOptions {
        let rest = match (&self.after, self.direction) {
            (None, _) => KeyRange::all(),
            (Some(key), Direction::Forward) => KeyRange::new(successor(key), Bytes::new()),
            // An empty end would be unbounded.
            (Some(key), Direction::Reverse) if key.is_empty() => KeyRange::new("\0", "\0"),
            (Some(key), Direction::Reverse) => KeyRange::new(Bytes::new(), key.clone()),
        };

        let mut options = ScanOptions::new(self.range.intersect(&rest));
        // One extra pair shows whether there is another page.
        options.limit = self.limit + 1;
        options.direction = self.direction;
        options.keys_only = self.keys_only;
        options
    }

    /// Reads the page from a scanner with [`Scan::options`], and reserves the memory of its JSON.
    pub(crate) async fn read(
        &self,
        target: &Target,
        scanner: Scanner,
        format: Format,
        memory: &mut Reservation,
    ) -> Result<Page, Failure> {
        let mut pairs = Vec::new();
        let add = |mut pair: VersionedPair| {
            // If memory runs out, end the page early. Fail only if it would be empty.
            match memory.grow(format.memory(&pair.key, &pair.value)) {
                Ok(()) => {}
                Err(problem) if pairs.is_empty() => return Err(problem.into()),
                Err(_) => return Ok(false),
            }

            // The pair shares its buffer with a whole response, which the quota does not cover.
            pair.key = Bytes::copy_from_slice(&pair.key);
            pair.value = Bytes::copy_from_slice(&pair.value);
            pairs.push(pair);
            Ok(true)
        };
        let is_last = self.visit(target, scanner, limits::HTTP_SCAN_BYTES, add).await?;
        Ok(Page { pairs, is_last, keys_only: self.keys_only })
    }

    /// Returns the digest of the range, if `page` holds all of it.
    pub(crate) fn digest(&self, page: &Page) -> Option<Digest> {
        if self.after.is_some() || !page.is_last {
            return None;
        }
        let mut digest = DigestBuilder::default();
        for pair in &page.pairs {
            digest.push(pair);
        }
        Some(digest.finish(self.direction, self.keys_only))
    }

    /// Returns whether `range` has `digest` in `txn`. A range that exceeds a page has no digest.
    pub(crate) async fn has_digest(
        target: &Target,
        txn: &Transaction,
        range: KeyRange,
        digest: Digest,
    ) -> Result<bool, Failure> {
        let scan = Scan {
            range,
            after: None,
            limit: limits::HTTP_SCAN_PAIRS_MAX,
            direction: Direction::Forward,
            keys_only: digest.keys_only,
        };
        let mut found = DigestBuilder::default();
        let add = |pair| {
            found.push(&pair);
            Ok(true)
        };

        // The last pair of a page can cross the size limit, and it comes first after a reverse scan.
        let bytes_max = limits::HTTP_SCAN_BYTES + limits::MESSAGE_BYTES_MAX;
        let is_whole = scan.visit(target, txn.scanner(scan.options()), bytes_max, add).await?;
        Ok(is_whole && found.finish(scan.direction, scan.keys_only) == digest)
    }

    /// Passes each pair of the page to `add`, which returns false to end the page before that pair.
    /// Returns whether the page reaches the end of the range.
    pub(crate) async fn visit(
        &self,
        target: &Target,
        mut scanner: Scanner,
        bytes_max: usize,
        mut add: impl FnMut(VersionedPair) -> Result<bool, Failure>,
    ) -> Result<bool, Failure> {
        let values = if self.keys_only { 1 } else { VALUES_PER_BATCH };
        let mut pairs = 0;
        let mut bytes = 0;
        while let Some(batch) = target.read_values(values, scanner.next_versioned_page()).await? {
            for pair in batch {
                let size = pair.key.len() + pair.value.len();
                if pairs == self.limit || bytes >= bytes_max || !add(pair)? {
                    return Ok(false);
                }
                pairs += 1;
                bytes += size;
            }
        }
        Ok(true)
    }
}

impl Page {
    /// Builds the fields `pairs` and `cursor`. `ts` is the page's snapshot, or `None` for raw keys.
    pub(crate) fn into_json(
        self,
        target: &Target,
        format: Format,
        ts: Option<TimeStamp>,
    ) -> Map<String, Value> {
        let cursor = self.pairs.last().filter(|_| !self.is_last).map(|last| {
            // Below this level, a scheduler of 0.5.0 may get the cursor and take all of it for a key.
            let snapshot = ts.filter(|_| target.has_level(FeatureLevel::DEADLINES));
            Cursor { after: last.key.clone(), snapshot }.encode()
        });
        let describe = if self.keys_only { Format::key } else { Format::pair };
        let ts = ts.unwrap_or_default();
        let pairs = self.pairs.into_iter().map(|pair| describe(format, &pair.key, Some(&pair), ts));

        let mut object = Map::new();
        object.insert("pairs".to_owned(), pairs.collect());
        object.insert("cursor".to_owned(), cursor.into());
        object
    }
}
