//! A test double for the engine of earlier releases, which wrote through fjall's journal.

use std::{fmt, path::Path, path::PathBuf, sync::Arc};

use ::fjall::{AbstractTree, Database, Keyspace, PersistMode};
use types::{Bytes, KeyRange};

use super::{convert_error, startup};
use crate::{
    ColumnFamily, Engine, MemoryEngine, Op, Options, Progress, Result, Snapshot, Statistics,
    WriteBatch, missing_stage,
};

/// Reads and writes a directory with fjall, as an earlier release does. Tests use it to create
/// directories to migrate, and to check that a rollback works. It has no background threads.
pub struct OldRelease {
    dir: PathBuf,
    database: Database,
    keyspaces: Vec<Keyspace>,
}

impl OldRelease {
    /// Opens the database in `dir`, creating it if it is missing.
    pub fn open(dir: &Path) -> Result<OldRelease> {
        startup::prepare(dir)?;
        let opened = super::open(dir, &Options::default()).and_then(|opened| {
            startup::sync_keyspaces(dir)?;
            Ok(opened)
        });
        let (database, keyspaces) = opened.map_err(|error| convert_error(dir, error))?;
        Ok(OldRelease { dir: dir.to_owned(), database, keyspaces })
    }

    fn run<T>(&self, operation: impl FnOnce() -> ::fjall::Result<T>) -> Result<T> {
        operation().map_err(|error| convert_error(&self.dir, error))
    }
}

impl Engine for OldRelease {
    fn inner(&self) -> Option<&dyn Engine> {
        None
    }

    /// Copies the database into memory. Panics if a point read disagrees with a scan, because
    /// fjall orders SSTs by their position for the former and by sequence number for the latter.
    fn snapshot(&self) -> Result<Arc<dyn Snapshot>> {
        let mut batch = WriteBatch::new();
        self.run(|| {
            for (cf, keyspace) in ColumnFamily::ALL.into_iter().zip(&self.keyspaces) {
                for pair in keyspace.iter() {
                    let (key, value) = pair.into_inner()?;
                    assert_eq!(keyspace.get(&key)?.as_ref(), Some(&value), "{cf:?} {key:?}");
                    batch.put(cf, key, value);
                }
            }
            Ok(())
        })?;
        let copy = MemoryEngine::new();
        copy.write(batch)?;
        copy.snapshot()
    }

    fn write(&self, batch: WriteBatch) -> Result<()> {
        let mut out = self.database.batch().durability(Some(PersistMode::Buffer));
        self.run(|| {
            for op in batch.into_ops() {
                let keyspace = &self.keyspaces[op.cf() as usize];
                match op {
                    Op::Put(_, key, value) => out.insert(keyspace, key, value),
                    Op::Delete(_, key) => out.remove(keyspace, key),
                    Op::DeleteRange(_, range) => {
                        for pair in keyspace.iter() {
                            let key = pair.key()?;
                            if range.contains(&key) {
                                out.remove(keyspace, key);
                            }
                        }
                    }
                }
            }
            out.commit()
        })
    }

    fn sync(&self) -> Result<()> {
        self.run(|| self.database.persist(PersistMode::SyncAll))
    }

    fn progress(&self) -> Progress {
        Progress::UNKNOWN
    }

    fn ingest(&self, name: &str, _: &[(ColumnFamily, KeyRange)]) -> Result<()> {
        Err(missing_stage(name.into()))
    }

    /// Flushes the memtables. The SSTs keep all overwritten values.
    fn flush(&self) -> Result<()> {
        self.sync()?;
        self.run(|| {
            for keyspace in &self.keyspaces {
                keyspace.tree.flush_active_memtable(0)?;
            }
            Ok(())
        })
    }

    fn compact(&self) -> Result<()> {
        self.flush()?;
        self.run(|| {
            for keyspace in &self.keyspaces {
                keyspace.major_compact()?;
            }
            Ok(())
        })
    }

    fn approximate_size(&self, _: ColumnFamily, _: &KeyRange) -> Result<u64> {
        Ok(0)
    }

    fn middle_key(&self, _: ColumnFamily, _: &KeyRange) -> Result<Option<Bytes>> {
        Ok(None)
    }

    fn statistics(&self) -> Statistics {
        Statistics::default()
    }
}

impl fmt::Debug for OldRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OldRelease").field("dir", &self.dir).finish_non_exhaustive()
    }
}
