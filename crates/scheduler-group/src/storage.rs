//! The on-disk log and snapshot of a scheduler member, accessed through [`runtime::Fs`].
//!
//! The `SNAPSHOT` file contains the records that reproduce a state. It also contains the sequence
//! number `n` of the log file `LOG-n`, which holds everything written since the snapshot. A
//! standalone member's log contains *batches* of records. A group member's log contains *writes*,
//! each consisting of Raft entries and a hard state. A batch or write is appended only after the
//! previous one is fsynced, so only the last one can be torn.
//!
//! To compact the log, a new log file is created first. The snapshot is then atomically replaced by
//! a new snapshot that refers to the new log file. The snapshot on disk therefore always has a
//! matching log.
//!
//! Recovery truncates a torn tail. If an intact batch follows the corrupt data, that data was
//! fsynced and may have been acknowledged, so recovery fails instead of truncating. Corruption of
//! the last batch cannot be distinguished from a torn write.
//!
//! A member that has always been standalone uses the file format of the first release.
//! [`Storage::put_group_snapshot`] irreversibly converts the member's files to the group format.
//!
//! With encryption, both files have the same key. Opening them with a newer key replaces both.
//!
//! The formats are described in docs/internals/formats.md. This is not a general-purpose log: it
//! has a single writer and is read only at startup.

mod format;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use disk::{Error, Result};
use encryption::{Context, FileKind, Keyring};
use raft::{Entry, HardState, SnapshotMeta};
use runtime::{File, Fs};
use scheduler::{LogPosition, Record};
use tracing::{debug, warn};
use types::codec::Writer;

use format::{FileFormat, Replayed, Snapshot};
pub(crate) use format::{decode_records, decode_state, encode_state};

const SNAPSHOT_FILE: &str = "SNAPSHOT";
const LOG_PREFIX: &str = "LOG-";

/// A batch of records that is persisted atomically.
#[derive(Debug)]
pub struct Batch {
    before: LogPosition,
    count: u32,
    records: Writer,
    len: usize,
}

impl Batch {
    /// Creates an empty batch that starts at the given log position.
    pub fn new(before: LogPosition) -> Batch {
        Batch { before, count: 0, records: Writer::new(), len: 0 }
    }

    /// Appends a record to the batch.
    pub fn push(&mut self, record: &Record) {
        self.len += format::put_record(&mut self.records, record);
        self.count += 1;
    }

    /// Returns whether the batch has no records.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the encoded size of the records in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns the log position after the batch's last record.
    pub fn end(&self) -> LogPosition {
        LogPosition(self.before.0 + u64::from(self.count))
    }

    /// Encodes the batch as the payload of a Raft entry.
    pub(crate) fn into_data(mut self) -> Vec<u8> {
        let mut data = Writer::new().u32(self.count).finish();
        data.extend_from_slice(&self.records.finish());
        data
    }
}

/// An atomic append to a group member's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Write {
    /// The new term, vote and commit index.
    pub hard_state: HardState,
    /// The entries to append. They replace all existing entries at or after the index of the first
    /// new entry.
    pub entries: Vec<Entry>,
}

/// The state recovered from disk at startup.
#[derive(Debug)]
pub struct Recovered {
    /// The log, open for appending.
    pub storage: Storage,
    /// The snapshot's records, followed by the log's records if the member is standalone.
    pub records: Vec<Record>,
    /// The log position after `records`.
    pub position: LogPosition,
    /// The Raft log that follows the snapshot. `None` for a standalone member, because all of its
    /// records are committed.
    pub group: Option<GroupLog>,
    /// The number of bytes truncated from a torn log tail.
    pub truncated_bytes: u64,
}

/// The Raft state that a group member has persisted in addition to its snapshot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupLog {
    /// The snapshot's index, term and membership. Empty if the member has not yet received a
    /// snapshot from the group.
    pub base: SnapshotMeta,
    /// The Raft term, vote and commit index.
    pub hard_state: HardState,
    /// The entries after the snapshot. Some may be uncommitted.
    pub entries: Vec<Entry>,
}

/// A scheduler member's log, open for appending.
#[derive(Debug)]
pub struct Storage {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    log: Arc<dyn File>,
    log_path: PathBuf,
    sequence: u64,
    len: u64,
    /// The end of the log for a standalone member, or the snapshot's position for a group member.
    position: LogPosition,
    /// The number of writes in a group member's log. `None` for a standalone member.
    writes: Option<u64>,
    snapshot_len: u64,
    /// The compaction threshold in bytes. The log is compacted once it is larger than this
    /// threshold and also larger than the snapshot.
    log_bytes: u64,
    keyring: Keyring,
    poisoned: Option<Arc<Error>>,
}

/// The contents of a new snapshot and the log that follows it.
struct Checkpoint<'a> {
    records: &'a [Record],
    position: LogPosition,
    /// For a group member, the snapshot's Raft metadata and the Raft state that follows the
    /// snapshot.
    group: Option<(&'a SnapshotMeta, &'a Write)>,
}

impl Storage {
    /// Creates the files of a new member in an existing directory, overwriting any files left by an
    /// interrupted attempt. `records` is a snapshot at `position`.
    ///
    /// # Errors
    /// Returns `Io` if the files cannot be written.
    pub fn create(
        fs: Arc<dyn Fs>,
        dir: &Path,
        records: &[Record],
        position: LogPosition,
        log_bytes: u64,
    ) -> Result<Storage> {
        Storage::create_with_keys(fs, dir, records, position, log_bytes, Keyring::default())
    }

    /// Like [`create`](Storage::create), but encrypts the files with `keyring`.
    pub fn create_with_keys(
        fs: Arc<dyn Fs>,
        dir: &Path,
        records: &[Record],
        position: LogPosition,
        log_bytes: u64,
        keyring: Keyring,
    ) -> Result<Storage> {
        let checkpoint = Checkpoint { records, position, group: None };
        Storage::create_log(fs, dir, 1, log_bytes, keyring, &checkpoint)
    }

    /// Creates the files of a member that is joining a group and has not yet received a snapshot.
    /// `records` contains only the cluster creation record. The files are plaintext, so that
    /// [`is_initialized`](Storage::is_initialized) needs no key.
    ///
    /// # Errors
    /// Returns `Io` if the files cannot be written.
    pub fn create_joining(
        fs: Arc<dyn Fs>,
        dir: &Path,
        records: &[Record],
        log_bytes: u64,
    ) -> Result<Storage> {
        let position = LogPosition(records.len() as u64);
        let group = Some((&SnapshotMeta::default(), &Write::default()));
        let checkpoint = Checkpoint { records, position, group };
        Storage::create_log(fs, dir, 1, log_bytes, Keyring::default(), &checkpoint)
    }

    /// Returns whether the directory contains an initialized member. Only the snapshot file is
    /// checked, because that file is installed atomically after the log is created. A joining
    /// member that is still waiting for the group's snapshot is not initialized.
    ///
    /// # Errors
    /// Returns `Io` if the snapshot cannot be read.
    pub fn is_initialized(fs: &dyn Fs, dir: &Path) -> Result<bool> {
        let path = dir.join(SNAPSHOT_FILE);
        let found = fs.read(&path).map_err(|source| Error::Io {
            operation: "read",
            path: path.clone(),
            source: Arc::new(source),
        })?;
        let is_joining = |bytes: &[u8]| {
            let snapshot = format::decode_snapshot(bytes);
            snapshot.is_ok_and(|snapshot| snapshot.meta.is_some_and(|meta| meta.index == 0))
        };
        Ok(found.is_some_and(|bytes| !is_joining(&bytes)))
    }

    /// Opens and recovers the files written by [`create`](Storage::create).
    ///
    /// # Errors
    /// Returns `Corrupt` with the file and offset if the data is corrupt, `Newer` if a newer
    /// version wrote it, and `Io` on I/O errors.
    pub fn open(fs: Arc<dyn Fs>, dir: &Path, log_bytes: u64) -> Result<Recovered> {
        Storage::open_with_keys(fs, dir, log_bytes, Keyring::default())
    }

    /// Like [`open`](Storage::open), but decrypts the files with `keyring`. On return, all files have
    /// its newest key.
    ///
    /// # Errors
    /// Also returns `Undecryptable` if an intact record cannot be decrypted.
    pub fn open_with_keys(
        fs: Arc<dyn Fs>,
        dir: &Path,
        log_bytes: u64,
        keyring: Keyring,
    ) -> Result<Recovered> {
        let snapshot_path = dir.join(SNAPSHOT_FILE);
        let bytes = read(&*fs, &snapshot_path)?;
        let snapshot_len = bytes.len() as u64;
        let (bytes, key_id) = keyring
            .unwrap_record(snapshot_context(), bytes)
            .map_err(|error| Error::undecryptable(&snapshot_path, error))?;
        let mut snapshot = format::decode_snapshot(&bytes)
            .map_err(|error| format::unreadable(&snapshot_path, 0, &error))?;
        // If the previous process crashed between a rename and the directory fsync, the rename may
        // not be durable yet.
        fs.sync_dir(dir).map_err(|error| io_error("sync", dir, error))?;

        let sequence = snapshot.sequence;
        let log_path = dir.join(log_name(sequence));
        let bytes = read(&*fs, &log_path)?;
        let replayed = format::replay(&bytes, &log_path, &keyring, &mut snapshot)?;
        let log = fs.open(&log_path).map_err(|error| io_error("open", &log_path, error))?;
        let truncated_bytes = bytes.len() as u64 - replayed.len;
        make_durable(&*log, &bytes, &replayed)
            .map_err(|error| io_error("sync", &log_path, error))?;
        remove_leftovers(&*fs, dir, sequence)?;

        let Replayed { len, position, writes, hard_state, entries, .. } = replayed;
        let Snapshot { records, meta, .. } = snapshot;
        debug!(sequence, records = records.len(), truncated_bytes, "replayed the scheduler log");
        let has_stale_key = key_id != keyring.key_id();
        let mut storage = Storage {
            fs,
            dir: dir.to_owned(),
            log,
            log_path,
            sequence,
            len,
            position,
            writes: meta.is_some().then_some(writes),
            snapshot_len,
            log_bytes,
            keyring,
            poisoned: None,
        };

        let raft_state = Write { hard_state, entries };
        if has_stale_key {
            let group = meta.as_ref().map(|meta| (meta, &raft_state));
            storage.rotate(&Checkpoint { records: &records, position, group })?;
            remove_leftovers(&*storage.fs, dir, storage.sequence)?;
        }

        let Write { hard_state, entries } = raft_state;
        let group = meta.map(|base| GroupLog { base, hard_state, entries });
        Ok(Recovered { storage, records, position, group, truncated_bytes })
    }

    /// Returns the directory that contains the files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reopens the files and returns the state that a restart would recover.
    ///
    /// # Errors
    /// Returns the same errors as [`open`](Storage::open), and `Poisoned` after an earlier write
    /// error.
    pub fn reopen(self) -> Result<Recovered> {
        self.check_poison()?;
        Storage::open_with_keys(self.fs, &self.dir, self.log_bytes, self.keyring)
    }

    /// Appends a batch to a standalone member's log and fsyncs it. After an error it is unknown
    /// what is durable, so all later calls fail.
    ///
    /// # Errors
    /// Returns `Io` if the write or fsync fails, and `Poisoned` after an earlier write error.
    pub fn append(&mut self, batch: Batch) -> Result<()> {
        let is_next = batch.before == self.position && self.writes.is_none();
        assert!(is_next, "batches must be appended in order, and only by a standalone member");
        let end = batch.end();
        self.append_frame(format::encode_batch(batch))?;
        self.position = end;
        Ok(())
    }

    /// Appends Raft entries and a hard state to a group member's log and fsyncs it.
    ///
    /// # Errors
    /// Returns the same errors as [`append`](Storage::append).
    pub fn write(&mut self, write: &Write) -> Result<()> {
        let before = self.writes.expect("Raft writes require a log in group format");
        self.append_frame(format::encode_write(before, write))?;
        self.writes = Some(before + 1);
        Ok(())
    }

    fn append_frame(&mut self, frame: Vec<u8>) -> Result<()> {
        self.check_poison()?;
        let bytes = format::encrypt_frame(&self.keyring, self.sequence, frame);
        let written = self
            .log
            .write_all_at(&bytes, self.len)
            .map_err(|error| io_error("write", &self.log_path, error));
        let synced = written.and_then(|()| {
            self.log.sync().map_err(|error| io_error("sync", &self.log_path, error))
        });
        self.poison_on_error(synced)?;
        self.len += bytes.len() as u64;
        Ok(())
    }

    /// Returns whether the log is large enough to be compacted into a snapshot.
    pub fn needs_snapshot(&self) -> bool {
        self.len > self.log_bytes.max(self.snapshot_len)
    }

    /// Durably replaces the log and snapshot with a snapshot at `position` and an empty log.
    /// `position` may be past the end of the log, in which case the snapshot also covers the
    /// records that were never appended.
    ///
    /// # Errors
    /// Returns `Io` if the files cannot be written, and `Poisoned` after an earlier write error.
    pub fn put_snapshot(&mut self, records: &[Record], position: LogPosition) -> Result<()> {
        assert!(self.writes.is_none(), "a group member cannot write a standalone snapshot");
        self.rotate(&Checkpoint { records, position, group: None })
    }

    /// Durably replaces the log and snapshot of a group member, converting a standalone member to
    /// the group format if needed. `meta` is the snapshot's position in the Raft log. `raft_state`
    /// holds the hard state and the entries that follow the snapshot.
    ///
    /// # Errors
    /// Returns the same errors as [`put_snapshot`](Storage::put_snapshot).
    pub fn put_group_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        records: &[Record],
        position: LogPosition,
        raft_state: &Write,
    ) -> Result<()> {
        self.rotate(&Checkpoint { records, position, group: Some((meta, raft_state)) })
    }

    fn rotate(&mut self, checkpoint: &Checkpoint<'_>) -> Result<()> {
        self.check_poison()?;
        assert!(self.position <= checkpoint.position, "a snapshot must not be behind the log");

        let fs = Arc::clone(&self.fs);
        let sequence = self.sequence + 1;
        let keyring = self.keyring.clone();
        let created =
            Storage::create_log(fs, &self.dir, sequence, self.log_bytes, keyring, checkpoint);
        let old_path = self.log_path.clone();
        *self = self.poison_on_error(created)?;

        // If the removal fails, the old log file is removed at the next startup.
        if let Err(error) = self.fs.remove(&old_path) {
            warn!(path = %old_path.display(), %error, "cannot remove the old scheduler log");
        }
        debug!(sequence, bytes = self.snapshot_len, "wrote a scheduler snapshot");
        Ok(())
    }

    fn create_log(
        fs: Arc<dyn Fs>,
        dir: &Path,
        sequence: u64,
        log_bytes: u64,
        keyring: Keyring,
        checkpoint: &Checkpoint<'_>,
    ) -> Result<Storage> {
        let Checkpoint { records, position, group } = *checkpoint;

        // Create the log first, so that the snapshot never refers to a missing file.
        let log_path = dir.join(log_name(sequence));
        let file_format = if group.is_some() { FileFormat::Group } else { FileFormat::Standalone };
        let mut bytes = format::encode_log_header(file_format, sequence, position);
        if let Some((_, raft_state)) = group {
            let frame = format::encode_write(0, raft_state);
            bytes.extend(format::encrypt_frame(&keyring, sequence, frame));
        }
        let log = create_file(&*fs, dir, &log_path, &bytes)
            .map_err(|error| io_error("creation", &log_path, error))?;

        let snapshot_path = dir.join(SNAPSHOT_FILE);
        let meta = group.map(|(meta, _)| meta);
        let snapshot = format::encode_snapshot(sequence, records, position, meta);
        let snapshot = keyring.wrap(snapshot_context(), snapshot);
        fs.replace(&snapshot_path, &snapshot)
            .map_err(|error| io_error("write", &snapshot_path, error))?;

        Ok(Storage {
            fs,
            dir: dir.to_owned(),
            log,
            log_path,
            sequence,
            len: bytes.len() as u64,
            position,
            writes: group.map(|_| 1),
            snapshot_len: snapshot.len() as u64,
            log_bytes,
            keyring,
            poisoned: None,
        })
    }

    fn check_poison(&self) -> Result<()> {
        match &self.poisoned {
            Some(cause) => Err(Error::Poisoned { cause: Arc::clone(cause) }),
            None => Ok(()),
        }
    }

    fn poison_on_error<T>(&mut self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result {
            self.poisoned = Some(Arc::new(error.clone()));
        }
        result
    }
}

fn create_file(fs: &dyn Fs, dir: &Path, path: &Path, bytes: &[u8]) -> io::Result<Arc<dyn File>> {
    let file = fs.open(path)?;
    file.set_len(0)?;
    file.write_all_at(bytes, 0)?;
    file.sync()?;
    fs.sync_dir(dir)?;
    Ok(file)
}

/// Truncates the log after its last intact batch, and makes the replayed data durable.
///
/// If the previous process crashed before its fsync, or the fsync failed, the last batch and the
/// file length may exist only in the page cache. Another fsync is not guaranteed to flush that
/// data, so the batch is rewritten and the file length is set again before the fsync.
fn make_durable(log: &dyn File, bytes: &[u8], replayed: &Replayed) -> io::Result<()> {
    let Replayed { last, len, .. } = *replayed;
    log.write_all_at(&bytes[last as usize..len as usize], last)?;
    log.set_len(len + 1)?;
    log.set_len(len)?;
    log.sync()
}

/// Reads a required file. A missing file is reported as corruption.
fn read(fs: &dyn Fs, path: &Path) -> Result<Vec<u8>> {
    let bytes = fs.read(path).map_err(|error| io_error("read", path, error))?;
    bytes.ok_or_else(|| Error::Corrupt {
        path: path.to_owned(),
        detail: "the file is missing".into(),
    })
}

/// Removes log files that the snapshot does not refer to, and partially written snapshots.
fn remove_leftovers(fs: &dyn Fs, dir: &Path, sequence: u64) -> Result<()> {
    let current = log_name(sequence);
    for path in fs.list(dir).map_err(|error| io_error("read", dir, error))? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_old_log = name.starts_with(LOG_PREFIX) && name != *current;
        if is_old_log || name == "SNAPSHOT.tmp" {
            fs.remove(&path).map_err(|error| io_error("removal", &path, error))?;
        }
    }
    Ok(())
}

fn snapshot_context() -> Context {
    Context::named(FileKind::Scheduler, SNAPSHOT_FILE)
}

fn log_name(sequence: u64) -> String {
    format!("{LOG_PREFIX}{sequence}")
}

fn io_error(operation: &'static str, path: &Path, error: io::Error) -> Error {
    Error::Io { operation, path: path.to_owned(), source: Arc::new(error) }
}

#[cfg(test)]
mod tests;
