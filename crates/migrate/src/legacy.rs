//! Reads legacy SSTs, which have the table format of the `lsm-tree` crate.

use std::{
    fs, io,
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
};

use disk::{Error, Result};
use engine::offline::{EngineDir, Entry, Properties};
use lsm_tree::{Cache, Checksum, Table, UserKey};
use types::{Bytes, KeyRange, key::successor};

use crate::{
    files::{self, corrupt},
    manifest::Legacy,
};

/// The directory in which earlier releases cache a summary of each legacy SST.
const SUMMARIES_DIR: &str = "summaries";

/// An open legacy SST.
pub(crate) struct LegacySst {
    pub(crate) path: PathBuf,
    table: Table,
}

impl LegacySst {
    pub(crate) fn open(table_dir: &Path, id: u64, legacy: Legacy) -> Result<LegacySst> {
        let path = table_dir.join(id.to_string());
        let table = guard(&path, || {
            let checksum = Checksum::from_raw(legacy.checksum);
            let cache = Arc::new(Cache::with_capacity_bytes(0));
            Table::recover(path.clone(), checksum, legacy.seqno_base, 0, cache, None, false, false)
        })?;

        if table.id() != id {
            return Err(corrupt(&path, format!("it holds SST {}", table.id())));
        }
        Ok(LegacySst { path, table })
    }

    /// Returns the properties, which only version 2 of the manifest records.
    pub(crate) fn properties(&self) -> Result<Properties> {
        let metadata = &self.table.metadata;
        let keys = &metadata.key_range;
        Ok(Properties {
            range: KeyRange::new(Bytes::copy_from_slice(keys.min()), successor(keys.max())),
            file_bytes: guard(&self.path, || Ok(fs::metadata(&self.path)?.len()))?,
            data_blocks: metadata.data_block_count,
            values: metadata.item_count - self.table.tombstone_count(),
            tombstones: self.table.tombstone_count(),
            sequence_max: self.table.get_highest_seqno(),
            ..Properties::default()
        })
    }

    /// Returns the newest entry of each key in `range`. An SST that fjall wrote can hold several
    /// entries per key, newest first. The caller must stop at the first error.
    pub(crate) fn entries(&self, range: KeyRange) -> impl Iterator<Item = Result<Entry>> {
        let expected_count = (range == KeyRange::all()).then_some(self.table.metadata.item_count);
        let bound = |key: Bytes| Some(key).filter(|key| !key.is_empty()).map(UserKey::from);
        let start = bound(range.start).map_or(Bound::Unbounded, Bound::Included);
        let end = bound(range.end).map_or(Bound::Unbounded, Bound::Excluded);

        let mut stored = self.table.range((start, end));
        let mut count = 0;
        let mut last_key = UserKey::from(Bytes::new());
        let mut next = move || {
            // The checksums do not detect an intact block in the wrong place. The order and the
            // number of the entries do.
            while let Some(entry) = guard(&self.path, || stored.next().transpose())? {
                count += 1;
                if entry.key.user_key < last_key {
                    return Err(corrupt(&self.path, "the keys are not ascending"));
                }
                if entry.key.user_key > last_key {
                    last_key = entry.key.user_key.clone();
                    return Ok(Some(entry));
                }
            }
            match expected_count.filter(|expected| *expected != count) {
                Some(expected) => {
                    Err(corrupt(&self.path, format!("found {count} of {expected} entries")))
                }
                None => Ok(None),
            }
        };
        std::iter::from_fn(move || next().transpose())
    }
}

/// Deletes the summaries. They are derived from legacy SSTs, and hold user keys in plaintext.
pub(crate) fn remove_summaries(engine: &EngineDir) -> Result<()> {
    for path in files::list(&engine.path().join(SUMMARIES_DIR))? {
        let name = files::name(&path);
        if name.len() == 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            files::remove(engine.fs(), &path)?;
        }
    }
    Ok(())
}

/// Runs a read of the SST at `path`, and converts its error. A panic is reported as corruption,
/// because `lsm-tree` panics on some malformed files.
fn guard<T>(path: &Path, read: impl FnOnce() -> lsm_tree::Result<T>) -> Result<T> {
    let read = catch_unwind(AssertUnwindSafe(read));
    read.map_err(|_| corrupt(path, "the SST is malformed"))?.map_err(|error| match error {
        lsm_tree::Error::Io(error) => match error.kind() {
            io::ErrorKind::NotFound => corrupt(path, "the SST is missing"),
            // A truncated file or a corrupt length field produces these errors.
            io::ErrorKind::UnexpectedEof
            | io::ErrorKind::InvalidData
            | io::ErrorKind::InvalidInput => corrupt(path, format!("SST read: {error}")),
            _ => Error::io("SST read", path, error),
        },
        error => corrupt(path, format!("SST read: {error}")),
    })
}
