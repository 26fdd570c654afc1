//! Owns an engine's SST files: names them, and deletes them once nothing reads them.

mod check;
mod orphans;

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use runtime::Fs;
use types::sync::Mutex;

use super::{
    caches::Caches,
    manifest::Manifest,
    table::{Table, TableRecord},
};
use crate::{ColumnFamily, Error, Options, PerCf, Result};

/// The maximum number of SSTs to delete at a time. Deleting thousands of files can take a minute,
/// and must not delay flushes and compactions for that long.
const DELETE_FILES_MAX: usize = 32;

/// The highest valid SST ID or sequence number. At a billion per second, counting this far takes
/// centuries, and so does an overflow from here.
const NUMBER_MAX: u64 = u64::MAX / 2;

/// The SSTs of an engine, including replaced SSTs that a snapshot still reads.
pub(super) struct Files {
    pub(super) options: Options,
    pub(super) caches: Arc<Caches>,
    dir: PathBuf,
    table_dirs: PerCf<PathBuf>,
    numbers: Mutex<Numbers>,
    tables: Mutex<Vec<Arc<Table>>>,
    orphans: Mutex<Vec<PathBuf>>,
    deleting: Mutex<()>,
    /// The position in `tables` at which the next check starts, or `None` if it must cover them all.
    check_from: Mutex<Option<usize>>,
    disk_bytes: AtomicU64,
    stale_key_bytes: AtomicU64,
}

/// The source of SST IDs and sequence numbers.
struct Numbers {
    next: u64,
    /// The sequence numbers of the stages, and of the flushes and bulk loads in flight.
    uncommitted: BTreeSet<u64>,
}

impl Files {
    /// Creates an empty set with the directories of `manifest`.
    pub(super) fn new(
        caches: Arc<Caches>,
        dir: &Path,
        manifest: &Manifest,
        options: &Options,
    ) -> Files {
        Files {
            options: options.clone(),
            caches,
            dir: dir.to_owned(),
            table_dirs: manifest.0.each_ref().map(|cf| dir.join(&cf.table_dir)),
            numbers: Mutex::new(Numbers { next: 1, uncommitted: BTreeSet::new() }),
            tables: Mutex::default(),
            orphans: Mutex::default(),
            deleting: Mutex::default(),
            check_from: Mutex::new(Some(0)),
            disk_bytes: AtomicU64::new(0),
            stale_key_bytes: AtomicU64::new(0),
        }
    }

    pub(super) fn fs(&self) -> &dyn Fs {
        &*self.caches.descriptors.fs
    }

    /// Returns a number that is greater than every SST ID and sequence number so far.
    pub(super) fn next_number(&self) -> u64 {
        let mut numbers = self.numbers.lock();
        numbers.next += 1;
        numbers.next - 1
    }

    /// Returns true if no future SST or commit can get `number`.
    pub(super) fn is_allocated(&self, number: u64) -> bool {
        number < self.numbers.lock().next
    }

    /// Calls `commit` with a new sequence number for the entries that it commits.
    pub(super) fn with_sequence<T>(&self, commit: impl FnOnce(u64) -> T) -> T {
        let sequence = self.hold_new_sequence();
        let result = commit(sequence);
        self.release_sequence(sequence);
        result
    }

    /// Returns a new sequence number, which counts as uncommitted until it is released.
    pub(super) fn hold_new_sequence(&self) -> u64 {
        let mut numbers = self.numbers.lock();
        let sequence = numbers.next;
        numbers.next += 1;
        numbers.uncommitted.insert(sequence);
        sequence
    }

    /// Makes a sequence number from before a restart count as uncommitted again.
    pub(super) fn hold_sequence(&self, sequence: u64) {
        self.numbers.lock().uncommitted.insert(sequence);
    }

    pub(super) fn release_sequence(&self, sequence: u64) {
        self.numbers.lock().uncommitted.remove(&sequence);
    }

    /// Returns the lowest sequence number that a future commit can give to a new entry.
    pub(super) fn uncommitted_sequence(&self) -> u64 {
        let numbers = self.numbers.lock();
        numbers.uncommitted.first().copied().unwrap_or(numbers.next)
    }

    pub(super) fn table_dir(&self, cf: ColumnFamily) -> &Path {
        &self.table_dirs[cf as usize]
    }

    pub(super) fn path(&self, cf: ColumnFamily, id: u64) -> PathBuf {
        self.table_dir(cf).join(id.to_string())
    }

    /// Adds an SST. The file is deleted some time after the last clone of the result is dropped.
    pub(super) fn add(&self, cf: ColumnFamily, record: TableRecord) -> Result<Arc<Table>> {
        let path = self.path(cf, record.id);
        let table = Arc::new(Table::new(path, cf, record, &self.caches)?);

        let highest = table.record.id.max(table.properties.sequence_max);
        if highest > NUMBER_MAX {
            let detail = format!("the ID or sequence number {highest} is out of range");
            return Err(Error::Corrupt { path: table.path().to_owned(), detail });
        }
        let mut numbers = self.numbers.lock();
        numbers.next = numbers.next.max(highest + 1);
        drop(numbers);

        self.disk_bytes.fetch_add(table.file_bytes(), Ordering::Relaxed);
        if table.has_stale_key() {
            self.stale_key_bytes.fetch_add(table.file_bytes(), Ordering::Relaxed);
        }
        self.tables.lock().push(table.clone());
        Ok(table)
    }

    /// Deletes some of the SSTs that no version, iterator or writer refers to. `may_delete` is
    /// called after they have been selected, and cancels the deletion by returning false. Returns
    /// true if it deleted any.
    pub(super) fn delete_unused(&self, may_delete: impl FnOnce() -> bool) -> bool {
        // Wait for a concurrent call, so that this call does not return while files are pending.
        let _deleting = self.deleting.lock();
        let mut tables = self.tables.lock();
        let unused = tables.extract_if(.., |table| Arc::strong_count(table) == 1);
        let unused: Vec<_> = unused.take(DELETE_FILES_MAX).collect();
        drop(tables);
        if unused.is_empty() || !may_delete() {
            return false;
        }

        for table in unused {
            match self.rescue_replacement(&table) {
                Ok(()) => table.delete(),
                Err(error) => {
                    tracing::warn!(path = %table.path().display(), %error, "cannot delete unused SST")
                }
            }
            self.disk_bytes.fetch_sub(table.file_bytes(), Ordering::Relaxed);
            if table.has_stale_key() {
                self.stale_key_bytes.fetch_sub(table.file_bytes(), Ordering::Relaxed);
            }
        }
        true
    }

    /// Returns the number of SST files.
    pub(super) fn count(&self) -> u64 {
        self.tables.lock().len() as u64
    }

    /// Returns the total size of the SST files that do not have the newest encryption key.
    pub(super) fn stale_key_bytes(&self) -> u64 {
        self.stale_key_bytes.load(Ordering::Relaxed)
    }

    /// Returns the total size of the SST files.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.disk_bytes.load(Ordering::Relaxed)
    }
}
