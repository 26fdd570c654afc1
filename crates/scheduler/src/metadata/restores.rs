//! Records where the MVCC history of restored key ranges begins.
//!
//! A restore, a copy and a standby write at new timestamps. A flashback to an earlier timestamp
//! would find no versions, and delete every key.
//!
//! Each range is an item of the global configuration, outside the paths that PD's API can reach.

use types::{
    Bytes, KeyRange, TimeStamp,
    codec::{DecodeError, Reader, Writer},
};

use super::Metadata;
use crate::{Error, Record, Result, cluster::Cluster, extension::Extension};

/// These limits leave most of the global configuration to clients. Ranges consist of whole
/// keyspaces, whose prefixes have four bytes.
const RANGES_MAX: usize = 2048;
const BOUND_BYTES_MAX: usize = 4;

/// The origin of the data in a key range. Both timestamps are zero if it was never restored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The source's timestamp of the restored snapshot.
    pub source_ts: TimeStamp,
    /// The first timestamp at which this cluster had the whole snapshot of another cluster.
    pub start_ts: TimeStamp,
}

/// The history of one restored range.
pub(crate) struct RestoredRange<'a>(pub(crate) &'a KeyRange);

impl Extension for RestoredRange<'_> {
    const NAME: &'static str = "/tinykv/history/";
    type Stored = Bytes;
    type Value = (KeyRange, History);
    type Error = DecodeError;

    fn encode((range, history): &Self::Value) -> Bytes {
        let mut out = Writer::new();
        out.bytes(&range.start).bytes(&range.end).u64(history.source_ts.0).u64(history.start_ts.0);
        out.finish().into()
    }

    fn decode(bytes: &Bytes) -> Result<Self::Value, DecodeError> {
        let mut reader = Reader::new(bytes);
        let range = KeyRange::new(reader.owned()?, reader.owned()?);
        let source_ts = TimeStamp(reader.u64()?);
        Ok((range, History { source_ts, start_ts: TimeStamp(reader.u64()?) }))
    }

    fn key(&self) -> String {
        format!("{}{}-{}", Self::NAME, hex::encode(&self.0.start), hex::encode(&self.0.end))
    }
}

/// The timestamp of the last gap in the history of all keys.
pub(crate) struct HistoryGap;

impl Extension for HistoryGap {
    const NAME: &'static str = "/tinykv/history-gap";
    type Stored = Bytes;
    type Value = TimeStamp;
    type Error = DecodeError;

    fn encode(ts: &Self::Value) -> Bytes {
        Writer::new().u64(ts.0).finish().into()
    }

    fn decode(bytes: &Bytes) -> Result<Self::Value, DecodeError> {
        Reader::new(bytes).u64().map(TimeStamp)
    }
}

impl Metadata {
    /// Returns the highest timestamps that are recorded for any part of `range`.
    pub(crate) fn history(&self, range: &KeyRange) -> Result<History> {
        let mut highest = History::default();
        for entry in RestoredRange::scan(&self.config) {
            let (_, (restored, history)) = entry.map_err(undecodable)?;
            if restored.overlaps(range) {
                highest.source_ts = highest.source_ts.max(history.source_ts);
                highest.start_ts = highest.start_ts.max(history.start_ts);
            }
        }
        Ok(highest)
    }

    /// Returns the timestamp after which only the recorded deletions have erased versions in `range`.
    pub(crate) fn intact_since(&self, range: &KeyRange) -> Result<TimeStamp> {
        let mut ts = self.history(range)?.start_ts;
        if let Some(gap) = HistoryGap.try_get(&self.config).map_err(undecodable)? {
            ts = ts.max(gap);
        }
        Ok(ts)
    }

    /// Evaluates a call of [`crate::Scheduler::record_restore`].
    pub(crate) fn record_restore(
        &self,
        cluster: &Cluster,
        range: &KeyRange,
        mut history: History,
    ) -> Result<Vec<Record>> {
        if range.start.len().max(range.end.len()) > BOUND_BYTES_MAX {
            return Err(Error::invalid("cannot record the restore of a part of a keyspace"));
        }

        let config = &self.config;
        let entry = RestoredRange(range);
        if let Some((_, earlier)) = entry.try_get(config).map_err(undecodable)? {
            history.start_ts = history.start_ts.max(earlier.start_ts);
        } else if RestoredRange::scan(config).count() >= RANGES_MAX {
            return Err(Error::invalid(format!("cannot record over {RANGES_MAX} restored ranges")));
        }

        // Unlike a gap or a deletion, a restore can be rejected, so the quota applies to it.
        let value = RestoredRange::encode(&(range.clone(), history));
        self.change_global_config(cluster, [(entry.key(), Some(value))].into())
    }
}

fn undecodable(error: DecodeError) -> Error {
    Error::invalid(format!("cannot decode the record of a restore or history gap: {error}"))
}
