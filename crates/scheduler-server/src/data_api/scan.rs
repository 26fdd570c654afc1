//! Reads one page of a scan, in bounded memory.
//!
//! The stores limit a scan by its number of pairs and not by its size. A page is therefore read in
//! small batches, and ends early once it is large.

use client::{Direction, Pair, Snapshot};
use serde_json::{Map, Value};
use types::{Bytes, KeyMode, KeyRange, limits};

use super::{admission::Reservation, cluster::Target, encoding::Encoding, error::Failure};

/// A request for one page.
#[derive(Debug)]
pub(super) struct Scan {
    /// The range of the whole scan.
    pub(super) range: KeyRange,
    /// The last key of the previous page.
    pub(super) after: Option<Bytes>,
    pub(super) limit: usize,
    pub(super) direction: Direction,
    pub(super) keys_only: bool,
    pub(super) encoding: Encoding,
}

impl Scan {
    /// Reads the page and returns the response. Transactional keys are read at one timestamp.
    pub(super) async fn run(
        &self,
        target: &Target,
        memory: &mut Reservation,
    ) -> Result<Map<String, Value>, Failure> {
        let snapshot = match target.key_mode {
            KeyMode::Raw => None,
            KeyMode::Txn => {
                Some(target.txn().snapshot(target.read(target.txn().timestamp()).await?))
            }
        };

        let mut pairs = Vec::new();
        let mut last = self.after.clone();
        let mut bytes = 0;
        let mut largest = 1;
        let has_more = 'page: loop {
            // One extra pair shows whether there is another page.
            let count = self.batch_size(pairs.len(), largest).min(self.limit + 1 - pairs.len());
            let batch = self.read(target, snapshot.as_ref(), last.as_ref(), count).await?;

            for Pair { key, value } in &batch {
                if pairs.len() == self.limit || bytes >= limits::HTTP_SCAN_BYTES {
                    break 'page true;
                }

                // If memory runs out, end the page early. Fail only if it would be empty.
                match memory.grow(self.encoding.memory(key) + self.encoding.memory(value)) {
                    Ok(()) => {}
                    Err(problem) if pairs.is_empty() => return Err(problem.into()),
                    Err(_) => break 'page true,
                }

                let mut pair = Map::new();
                self.encoding.set(&mut pair, "key", Some(key));
                if !self.keys_only {
                    self.encoding.set(&mut pair, "value", Some(value));
                }
                pairs.push(Value::Object(pair));
                bytes += key.len() + value.len();
                largest = largest.max(key.len() + value.len());
                // A copy, because the key shares its buffer with the whole batch.
                last = Some(Bytes::copy_from_slice(key));
            }

            if batch.len() < count {
                break false;
            }
        };

        let mut response = Map::new();
        response.insert("pairs".to_owned(), pairs.into());
        Encoding::Base64.set(&mut response, "cursor", last.as_deref().filter(|_| has_more));
        Ok(response)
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
        snapshot: Option<&Snapshot>,
        after: Option<&Bytes>,
        count: usize,
    ) -> Result<Vec<Pair>, Failure> {
        let rest = match (after, self.direction) {
            (None, _) => KeyRange::all(),
            (Some(key), Direction::Forward) => {
                KeyRange::new([key, &[0][..]].concat(), Bytes::new())
            }
            // An empty end would be unbounded.
            (Some(key), Direction::Reverse) if key.is_empty() => return Ok(Vec::new()),
            (Some(key), Direction::Reverse) => KeyRange::new(Bytes::new(), key.clone()),
        };

        let Scan { direction, keys_only, .. } = *self;
        let range = self.range.intersect(&rest);
        let scan = async {
            match snapshot {
                Some(snapshot) => snapshot.scan_with(range, count, direction, keys_only).await,
                None => target.raw().scan_with(range, count, direction, keys_only).await,
            }
        };
        target.read_values(if keys_only { 1 } else { count }, scan).await
    }
}
