//! Walks over the keys of the `write` column family, and both uses and renews their summaries.
//!
//! The hash of a key decides whether a segment starts at that key. All scans therefore agree on the
//! bounds, whatever their own ranges are.

use engine::Iter;
use types::{Bytes, Cf, Deadline, KeyRange, TimeStamp, codec::DecodeError, key, marks::sometimes};
use xxhash_rust::xxh3::xxh3_64;

use super::{Summary, SummaryView};
use crate::{
    Error, Write,
    cursor::{pass_non_changes, replace, skip_versions, split_write_key, view},
    error::Result,
    history::{put_hash, visible_from},
};

/// The average number of keys in a segment. A scattered change costs a scan about twice as many.
pub(crate) const SEGMENT_KEYS: u64 = 128;

/// The state of one ascending scan.
pub(crate) struct Walk<'a> {
    view: &'a SummaryView,
    /// Summaries count the keys that have expired by this timestamp as deleted.
    until: TimeStamp,
    segment_keys: u64,
    /// The start of the current segment and its summary so far, if the walk has seen all of it.
    segment: Option<(Bytes, Summary)>,
    /// The current key, encoded and decoded.
    encoded: Vec<u8>,
    key: Vec<u8>,
}

impl<'a> Walk<'a> {
    pub(crate) fn new(view: &'a SummaryView, until: TimeStamp, segment_keys: u64) -> Walk<'a> {
        Walk { view, until, segment_keys, segment: None, encoded: Vec::new(), key: Vec::new() }
    }

    /// Returns the encoded key that [`Walk::skip`] has last stopped at.
    pub(crate) fn encoded_key(&self) -> &[u8] {
        &self.encoded
    }

    /// Moves past the key that `records` is at, or past whole segments up to the stored key `end`, if
    /// `can_skip` accepts their summary. An empty `end` is unbounded.
    ///
    /// Otherwise, returns `None` and stops at the key's newest put or deletion, if it has one. The
    /// caller must then move past that key.
    pub(crate) fn skip(
        &mut self,
        records: &mut dyn Iter,
        end: &[u8],
        can_skip: impl Fn(&Summary) -> bool,
    ) -> Result<Option<Summary>> {
        replace(&mut self.encoded, split_write_key(records.key())?.0);
        if xxh3_64(&self.encoded).is_multiple_of(self.segment_keys) {
            self.start_segment();

            let accepts = |summary: &Summary, segment_end: &[u8]| {
                can_skip(summary) && (end.is_empty() || segment_end <= end)
            };
            if let Some((summary, next)) = self.view.lookup(&self.encoded, accepts) {
                sometimes!("feed: a scan skips an unchanged segment");
                records.seek(&next)?;
                self.segment = Some((next, Summary::EMPTY));
                return Ok(Some(summary));
            }
        }

        let summary = match pass_non_changes(records, &self.encoded)? {
            Some(commit_ts) => self.summarize(commit_ts, &view(records)?)?,
            None => Summary::EMPTY,
        };
        if let Some((_, sum)) = &mut self.segment {
            *sum += summary;
        }
        if !can_skip(&summary) {
            return Ok(None);
        }
        skip_versions(records, &self.encoded)?;
        Ok(Some(summary))
    }

    /// Reports the segment that ends at the current key, and starts the next one.
    fn start_segment(&mut self) {
        let end = Bytes::copy_from_slice(&self.encoded);
        if let Some((start, summary)) = self.segment.replace((end.clone(), Summary::EMPTY))
            && start < end
        {
            self.view.report(KeyRange { start, end }, summary);
        }
    }

    /// Returns the summary of the current key, whose newest put or deletion is `write`.
    fn summarize(&mut self, commit_ts: TimeStamp, write: &Write<&[u8]>) -> Result<Summary> {
        let ts = visible_from(commit_ts, write);
        let expiry_ts = write.deadline.filter(|it| !it.is_suspended()).map(Deadline::ts);
        let deleted = Summary { from: ts, ingested_by: write.ingested_by, ..Summary::EMPTY };
        if !write.is_live_at(ts.max(self.until)) {
            return Ok(Summary { from: ts.max(expiry_ts.unwrap_or_default()), ..deleted });
        }

        if key::decode_into(&self.encoded, &mut self.key) != Some(self.encoded.len()) {
            let key = Bytes::copy_from_slice(&self.encoded);
            let source = DecodeError::Invalid("memcomparable key");
            return Err(Error::Corrupt { cf: Cf::Write, key, source });
        }
        let digest = put_hash(&mut self.key, ts, write.start_ts);
        Ok(Summary {
            horizon: expiry_ts.unwrap_or(TimeStamp::MAX),
            live_keys: 1,
            digest,
            ..deleted
        })
    }
}
