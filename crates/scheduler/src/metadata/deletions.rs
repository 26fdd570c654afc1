//! Records the recent range deletions, which erase MVCC history that a backup or a watch needs.
//!
//! The scheduler keeps these records so that they outlive splits, merges and lost stores. A record
//! may overstate its range and its end, but is never dropped.

use types::{
    Bytes, KeyRange, TimeStamp,
    codec::{DecodeError, Reader, Writer},
    key::prefix_end,
};

use super::{Metadata, MetadataChange};
use crate::{Error, Record, Result, extension::Extension};

/// The records take at most 46 KiB. They are exempt from the limits of the global configuration,
/// so that a full configuration cannot block deletions.
const RECORDS_MAX: usize = 256;
const BOUND_BYTES_MAX: usize = 64;

/// A deleted range, and a timestamp by which the deletion has ended.
pub(crate) type Deletion = (KeyRange, TimeStamp);

/// The record of a deletion. The encoding widens a range with long bounds.
pub(crate) enum DeletedRange {
    StartedAt(TimeStamp),
    /// The item that covers all evicted records.
    Evicted,
}

impl Extension for DeletedRange {
    const NAME: &'static str = "/tinykv/deletions/";
    type Stored = Bytes;
    type Value = Deletion;
    type Error = DecodeError;

    fn encode((KeyRange { start, end }, end_ts): &Self::Value) -> Bytes {
        let start = start.get(..BOUND_BYTES_MAX).unwrap_or(start);
        let end = if end.len() > BOUND_BYTES_MAX {
            prefix_end(&end[..BOUND_BYTES_MAX])
        } else {
            end.to_vec()
        };
        Writer::new().bytes(start).bytes(&end).u64(end_ts.0).finish().into()
    }

    fn decode(bytes: &Bytes) -> Result<Self::Value, DecodeError> {
        let mut reader = Reader::new(bytes);
        Ok((KeyRange::new(reader.owned()?, reader.owned()?), TimeStamp(reader.u64()?)))
    }

    fn key(&self) -> String {
        match self {
            DeletedRange::StartedAt(ts) => format!("{}{}", Self::NAME, ts.0),
            DeletedRange::Evicted => format!("{}evicted", Self::NAME),
        }
    }
}

impl Metadata {
    /// Returns the deletions that may have run after `since`.
    pub(crate) fn deletions(&self, since: TimeStamp) -> Result<Vec<Deletion>> {
        let all = self.stored_deletions()?.into_iter().map(|(_, deletion)| deletion);
        Ok(all.filter(|(_, end_ts)| *end_ts > since).collect())
    }

    /// If there are too many deletions, returns the records that evict the oldest one.
    pub(crate) fn evict_deletion(&self) -> Result<Vec<Record>> {
        let evicted_key = DeletedRange::Evicted.key();
        let (evicted, records): (Vec<_>, Vec<_>) =
            self.stored_deletions()?.into_iter().partition(|(key, _)| **key == evicted_key);
        if records.len() > RECORDS_MAX
            && let Some((key, oldest)) = records.into_iter().min_by_key(|(_, (_, end_ts))| *end_ts)
        {
            let key = key.clone();
            let merged = evicted.into_iter().map(|(_, deletion)| deletion).fold(oldest, merge);
            let removal = Record::Metadata(MetadataChange::ConfigRemoved { key });
            return Ok(vec![DeletedRange::Evicted.put(&merged), removal]);
        }
        Ok(Vec::new())
    }

    fn stored_deletions(&self) -> Result<Vec<(&String, Deletion)>> {
        let corrupt = |error| Error::invalid(format!("cannot decode a range deletion: {error}"));
        DeletedRange::scan(&self.config).map(|entry| entry.map_err(corrupt)).collect()
    }
}

fn merge((a, a_ts): Deletion, (b, b_ts): Deletion) -> Deletion {
    let end = std::cmp::max_by_key(a.end, b.end, |end| (end.is_empty(), end.clone()));
    (KeyRange::new(a.start.min(b.start), end), a_ts.max(b_ts))
}
