//! Finds the keys that an ingest has written more than once. TiDB uses the result to detect
//! violations of a unique index.

use engine::{ColumnFamily, Iter, Snapshot};
use types::{Bytes, Cf, KeyRange, TimeStamp};

use crate::{
    cursor::{is_at, replace, skip_versions, split_write_key},
    error::Result,
    layout::{self, Key},
    reader::{current_record, load_value, user_key},
    write::{Write, WriteKind},
};

/// A page ends after the key that brings it to this many bytes.
const PAGE_BYTES: usize = 1 << 20;

/// One version of a key that has several live versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Duplicate {
    /// The user key.
    pub key: Bytes,
    /// The value, or an empty value if the scan reads only keys.
    pub value: Bytes,
    /// The version's commit timestamp.
    pub commit_ts: TimeStamp,
}

/// A scan for keys where one put has replaced another put.
#[derive(Clone, Debug)]
pub struct DuplicateScan {
    /// The user keys to scan.
    pub range: KeyRange,
    /// Only puts above this timestamp count as replacing another put.
    pub since: TimeStamp,
    /// Whether to omit the values.
    pub key_only: bool,
    /// The maximum number of keys to scan for one page. Must not be zero.
    pub keys_max: usize,
}

impl DuplicateScan {
    /// Returns one page of duplicates and the key at which to resume, if any. The versions of a key
    /// are listed newest first. A delete hides all older versions.
    ///
    /// # Errors
    /// Returns an error if the engine fails or a record is corrupt.
    pub fn page(&self, snapshot: &dyn Snapshot) -> Result<(Vec<Duplicate>, Option<Bytes>)> {
        let mut found = Vec::new();
        let mut encoded = Vec::new();
        if self.range.is_empty() {
            return Ok((found, None));
        }

        let mut records = snapshot.scan(ColumnFamily::Write, &layout::stored_range(&self.range))?;
        records.seek_to_first()?;
        let mut scanned = 0;
        let mut bytes = 0;
        while records.valid() {
            replace(&mut encoded, split_write_key(records.key())?.0);
            if scanned >= self.keys_max || bytes >= PAGE_BYTES {
                return Ok((found, Some(user_key(Cf::Write, &encoded)?.user().clone())));
            }
            scanned += 1;

            let puts = self.read_puts(snapshot, &mut *records, &encoded)?;
            skip_versions(&mut *records, &encoded)?;
            if puts.len() < 2 {
                continue;
            }
            let key = user_key(Cf::Write, &encoded)?;
            if let [newer, (_, older)] = &puts[..]
                && is_ingested_again(snapshot, &key, newer, older)?
            {
                continue;
            }

            for (commit_ts, write) in puts {
                let value = if self.key_only {
                    Bytes::new()
                } else {
                    load_value(snapshot, &key, write.short_value, write.start_ts)?
                };
                let size = key.user().len() + value.len();
                snapshot.add_response_bytes(size)?;
                bytes += size;
                found.push(Duplicate { key: key.user().clone(), value, commit_ts });
            }
        }
        Ok((found, None))
    }

    /// Returns the puts of a key, newest first. Stops at a delete, at a put that expired before it
    /// was replaced, or after the first put at or below `since`. The iterator must be on the key's
    /// newest record.
    fn read_puts(
        &self,
        snapshot: &dyn Snapshot,
        records: &mut dyn Iter,
        encoded: &[u8],
    ) -> Result<Vec<(TimeStamp, Write)>> {
        let mut puts: Vec<(TimeStamp, Write)> = Vec::new();
        while let Some((ts, write)) = current_record(records, is_at(records, encoded))? {
            match write.kind {
                WriteKind::Lock | WriteKind::Rollback => {}
                WriteKind::Delete => break,
                WriteKind::Put => {
                    let replaced_at = puts.last().map_or(ts, |(newer_ts, _)| *newer_ts);
                    if !write.is_live_at(replaced_at) {
                        break;
                    }
                    if !puts.is_empty() {
                        snapshot.add_response_bytes(records.value().len())?;
                    }
                    puts.push((ts, write));
                    if ts <= self.since {
                        break;
                    }
                }
            }
            records.next()?;
        }
        Ok(puts)
    }
}

/// Returns true if `older` was ingested beneath an existing transactional put of the same value.
///
/// This happens when TiDB resumes a job after a restore. The restore has written the finished part
/// of the job's work in transactions, and the job ingests that part again at its old timestamp.
fn is_ingested_again(
    snapshot: &dyn Snapshot,
    key: &Key,
    (newer_commit_ts, newer): &(TimeStamp, Write),
    older: &Write,
) -> Result<bool> {
    let arrived_later = older.ingest_ts().is_some_and(|ts| ts >= *newer_commit_ts);
    if !arrived_later || newer.ingest_ts().is_some() || newer.deadline != older.deadline {
        return Ok(false);
    }

    let value =
        |write: &Write| load_value(snapshot, key, write.short_value.clone(), write.start_ts);
    Ok(value(newer)? == value(older)?)
}
