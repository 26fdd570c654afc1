//! Reads one page of a scan, in bounded memory.
//!
//! The stores limit a scan by its number of pairs and not by its size. A page is therefore read in
//! small batches, and ends early once it is large.

use client::{Direction, Pair, Snapshot, Transaction};
use serde_json::{Map, Value};
use types::{Bytes, KeyMode, KeyRange, TimeStamp, key::successor, limits};

use crate::{
    admission::Reservation,
    cluster::Target,
    digest::{Digest, DigestBuilder},
    encoding::Encoding,
    error::Failure,
};

/// A request for one page.
#[derive(Debug)]
pub(crate) struct Scan {
    /// The range of the whole scan.
    pub(crate) range: KeyRange,
    /// The last key of the previous page.
    pub(crate) after: Option<Bytes>,
    pub(crate) limit: usize,
    pub(crate) direction: Direction,
    pub(crate) keys_only: bool,
    pub(crate) encoding: Encoding,
}

/// The data that a scan reads.
enum Source<'a> {
    Raw,
    Snapshot(Snapshot),
    Txn(&'a Transaction),
}

/// How a page ended.
enum PageEnd {
    /// More pairs follow this key.
    After(Option<Bytes>),
    /// The page has reached the end of the range, and its pairs have this digest.
    Last(Digest),
}

impl Scan {
    /// Reads the page and returns the response. Also returns the timestamp at which it has read
    /// transactional keys.
    pub(crate) async fn run(
        &self,
        target: &Target,
        memory: &mut Reservation,
    ) -> Result<(Map<String, Value>, Option<TimeStamp>), Failure> {
        let read_ts = target.read_ts().await?;
        let source = read_ts.map_or(Source::Raw, |ts| Source::Snapshot(target.txn().snapshot(ts)));

        let mut pairs = Vec::new();
        let add = |Pair { key, value }: &Pair| {
            // If memory runs out, end the page early. Fail only if it would be empty.
            match memory.grow(self.encoding.memory(key) + self.encoding.memory(value)) {
                Ok(()) => {}
                Err(problem) if pairs.is_empty() => return Err(problem.into()),
                Err(_) => return Ok(false),
            }

            let mut pair = Map::new();
            self.encoding.set(&mut pair, "key", Some(key));
            if !self.keys_only {
                self.encoding.set(&mut pair, "value", Some(value));
            }
            pairs.push(Value::Object(pair));
            Ok(true)
        };
        let end = self.read_page(target, &source, limits::HTTP_SCAN_BYTES, add).await?;

        let mut response = Map::new();
        response.insert("pairs".to_owned(), pairs.into());
        match end {
            PageEnd::After(key) => Encoding::Base64.set(&mut response, "cursor", key.as_deref()),
            PageEnd::Last(digest) => {
                Encoding::Base64.set(&mut response, "cursor", None);
                if self.after.is_none() && target.key_mode == KeyMode::Txn {
                    response.insert("digest".to_owned(), digest.to_string().into());
                }
            }
        }
        Ok((response, read_ts))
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
            encoding: Encoding::default(),
        };

        // The last pair of a page can cross the size limit, and it comes first after a reverse scan.
        let bytes_max = limits::HTTP_SCAN_BYTES + limits::MESSAGE_BYTES_MAX;
        let end = scan.read_page(target, &Source::Txn(txn), bytes_max, |_| Ok(true)).await?;
        Ok(matches!(end, PageEnd::Last(found) if found == digest))
    }

    /// Passes each pair of the page to `add`, which returns false to end the page before that pair.
    async fn read_page(
        &self,
        target: &Target,
        source: &Source<'_>,
        bytes_max: usize,
        mut add: impl FnMut(&Pair) -> Result<bool, Failure>,
    ) -> Result<PageEnd, Failure> {
        let mut digest = DigestBuilder::default();
        let mut last = self.after.clone();
        let mut pairs = 0;
        let mut bytes = 0;
        let mut largest = 1;
        loop {
            // One extra pair shows whether there is another page.
            let count = self.batch_size(pairs, largest).min(self.limit + 1 - pairs);
            let batch = self.read(target, source, last.as_ref(), count).await?;

            for pair in &batch {
                if pairs == self.limit || bytes >= bytes_max || !add(pair)? {
                    return Ok(PageEnd::After(last));
                }

                let size = pair.key.len() + pair.value.len();
                pairs += 1;
                bytes += size;
                largest = largest.max(size);
                digest.push(pair);
                // A copy, because the key shares its buffer with the whole batch.
                last = Some(Bytes::copy_from_slice(&pair.key));
            }

            if batch.len() < count {
                return Ok(PageEnd::Last(digest.finish(self.direction, self.keys_only)));
            }
        }
    }

    /// Returns how many pairs to read next, given the number of pairs so far and the largest size.
    fn batch_size(&self, pairs: usize, largest: usize) -> usize {
        if self.keys_only {
            return limits::HTTP_SCAN_BYTES / limits::KEY_BYTES_MAX;
        }
        (limits::HTTP_SCAN_BYTES / largest)
            .min(2 * pairs)
            .clamp(1, limits::HTTP_VALUES_IN_FLIGHT_MAX / 2)
    }

    /// Reads up to `count` pairs that follow the key `after`. The result is always within the
    /// scan's range, whatever cursor the caller has sent.
    async fn read(
        &self,
        target: &Target,
        source: &Source<'_>,
        after: Option<&Bytes>,
        count: usize,
    ) -> Result<Vec<Pair>, Failure> {
        let rest = match (after, self.direction) {
            (None, _) => KeyRange::all(),
            (Some(key), Direction::Forward) => KeyRange::new(successor(key), Bytes::new()),
            // An empty end would be unbounded.
            (Some(key), Direction::Reverse) if key.is_empty() => return Ok(Vec::new()),
            (Some(key), Direction::Reverse) => KeyRange::new(Bytes::new(), key.clone()),
        };

        let Scan { direction, keys_only, .. } = *self;
        let range = self.range.intersect(&rest);
        let scan = async {
            match source {
                Source::Raw => target.raw().scan_with(range, count, direction, keys_only).await,
                Source::Snapshot(at) => at.scan_with(range, count, direction, keys_only).await,
                Source::Txn(txn) => txn.scan_with(range, count, direction, keys_only).await,
            }
        };
        target.read_values(if keys_only { 1 } else { count }, scan).await
    }
}
