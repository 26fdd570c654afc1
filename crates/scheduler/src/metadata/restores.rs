//! Records where the MVCC history of restored key ranges begins.
//!
//! A restore, a copy and a standby write at new timestamps. A flashback to an earlier timestamp
//! would find no versions, and delete every key.
//!
//! Each range is an item of the global configuration, outside the paths that PD's API can reach.
//! Older versions therefore replicate and keep it, and it needs no new feature level.

use types::{
    FeatureLevel, KeyRange, TimeStamp,
    codec::{DecodeError, Reader, Writer},
    hex,
};

use super::MetadataChange;
use crate::{Error, Record, Response, Result, Scheduler};

const PATH: &str = "/tinykv/history/";
/// The item with the timestamp of the last gap in the history of all keys.
const GAP: &str = "/tinykv/history-gap";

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

impl Scheduler {
    /// Returns the highest timestamps that are recorded for any part of `range`.
    ///
    /// # Errors
    /// Returns `Invalid` if a record cannot be decoded.
    pub fn history(&self, range: &KeyRange) -> Result<Response<History>> {
        let mut highest = History::default();
        for (key, value) in self.global_config().value {
            if !key.starts_with(PATH) {
                continue;
            }
            let (restored, history) = decode(value).map_err(undecodable)?;
            if restored.overlaps(range) {
                highest.source_ts = highest.source_ts.max(history.source_ts);
                highest.start_ts = highest.start_ts.max(history.start_ts);
            }
        }
        Ok(self.metadata_response(highest))
    }

    /// Returns the timestamp after which only the recorded deletions have erased versions in `range`,
    /// or `None` if the feature level is too low to record them.
    ///
    /// # Errors
    /// Returns `Invalid` if a record cannot be decoded.
    pub fn intact_since(&self, range: &KeyRange) -> Result<Response<Option<TimeStamp>>> {
        let mut ts = self.history(range)?.value.start_ts;
        if let Some(value) = self.global_config().value.get(GAP) {
            ts = ts.max(TimeStamp(Reader::new(value).u64().map_err(undecodable)?));
        }
        Ok(self.metadata_response((self.level() >= FeatureLevel::SCHEDULER_METADATA).then_some(ts)))
    }

    /// Records that versions or the records of deletions may have been lost, so that resumed watches
    /// reset. It allocates no timestamp, because the TSO may be waiting for lost stores.
    pub fn record_history_gap(&mut self) -> Response<()> {
        self.record_history_gap_at(TimeStamp(self.oracle.last_timestamp().0.saturating_add(1)));
        self.metadata_response(())
    }

    pub(crate) fn record_history_gap_at(&mut self, ts: TimeStamp) {
        if self.level() >= FeatureLevel::SCHEDULER_METADATA {
            let key = GAP.to_owned();
            let value = Writer::new().u64(ts.0).finish().into();
            self.commit(Record::Metadata(MetadataChange::ConfigPut { key, value }));
        }
    }

    /// Records a restore of `range`. The start of its history never moves back.
    ///
    /// # Errors
    /// Returns `Invalid` if the feature level is too low, or a limit is exceeded.
    pub fn record_restore(
        &mut self,
        range: &KeyRange,
        mut history: History,
    ) -> Result<Response<()>> {
        self.check_metadata_level("record the restore")?;
        if range.start.len().max(range.end.len()) > BOUND_BYTES_MAX {
            return Err(Error::invalid("cannot record the restore of a part of a keyspace"));
        }

        let config = self.global_config().value;
        let key = format!("{PATH}{}-{}", hex::lower(&range.start), hex::lower(&range.end));
        if let Some(value) = config.get(&key) {
            let (_, earlier) = decode(value).map_err(undecodable)?;
            history.start_ts = history.start_ts.max(earlier.start_ts);
        } else if config.keys().filter(|key| key.starts_with(PATH)).count() >= RANGES_MAX {
            return Err(Error::invalid(format!("cannot record over {RANGES_MAX} restored ranges")));
        }

        let mut out = Writer::new();
        out.bytes(&range.start).bytes(&range.end).u64(history.source_ts.0).u64(history.start_ts.0);
        self.change_global_config([(key, Some(out.finish().into()))].into())
    }
}

fn decode(value: &[u8]) -> std::result::Result<(KeyRange, History), DecodeError> {
    let mut reader = Reader::new(value);
    let range = KeyRange::new(reader.owned()?, reader.owned()?);
    Ok((range, History { source_ts: TimeStamp(reader.u64()?), start_ts: TimeStamp(reader.u64()?) }))
}

fn undecodable(error: DecodeError) -> Error {
    Error::invalid(format!("cannot decode the record of a restore or history gap: {error}"))
}
