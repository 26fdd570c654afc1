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
//! Recovery truncates a torn tail. If an intact batch or a sync mark follows the corrupt data, that
//! data was fsynced and may have been acknowledged, so recovery fails instead of truncating. It also
//! fails if it finds a used log that is newer than the snapshot.
//!
//! A member that has always been standalone uses a file format without Raft terms.
//! [`Storage::put_group_snapshot`] irreversibly converts the member's files to the group format.
//!
//! On a full disk, the snapshot and the log move to the `RESERVE` file. The reserve is in use
//! exactly while the log that `SNAPSHOT` names is missing, which makes both moves atomic. A write
//! that fails with `DiskFull` does not fit there either, and the caller must repeat it later.
//!
//! With encryption, both files have the same key. Opening them with a newer key replaces both.
//!
//! The formats are described in docs/internals/formats.md. This is not a general-purpose log: it
//! has a single writer and is read only at startup.

mod format;
mod reserve;

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use disk::{Error, Result, sync_mark};
use encryption::{Context, FileKind, Keyring};
use raft::{ConfChange, Entry, EntryKind, HardState, SnapshotMeta};
use runtime::{File, Fs, fs::write_zeros};
use scheduler::{LogPosition, Record};
use tracing::{debug, info, warn};
use types::{codec::Writer, marks::mutant};

use format::{FileFormat, Replayed, Snapshot};
pub(crate) use format::{decode_records, decode_state, encode_state};
use reserve::{RESERVE_FILE, Reserve};

const SNAPSHOT_FILE: &str = "SNAPSHOT";
const LOG_PREFIX: &str = "LOG-";
const LOG_TEMPORARY: &str = "LOG-new.tmp";
const SNAPSHOT_TEMPORARY: &str = "SNAPSHOT.tmp";

/// The reserve grows in steps of an eighth of the log limit, but at least this size.
const RESERVE_STEP_BYTES_MIN: u64 = 8 << 10;

/// Under a quota, the disk seems to have space. Ten TSO windows take up to 30 seconds.
const LEAVE_BACKOFF_WRITES: u32 = 10;

/// A batch of records that is persisted atomically.
#[derive(Clone, Debug)]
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
    /// The number of bytes truncated from a torn log tail, or left unused in the reserve.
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
    reserve: Option<Reserve>,
    /// The number of writes until the next attempt to leave the reserve.
    leave_backoff: u32,
    poisoned: Option<Arc<Error>>,
}

/// An encoded snapshot and its log.
struct Contents {
    sequence: u64,
    snapshot: Vec<u8>,
    log: Vec<u8>,
}

/// The contents of a new snapshot and the log that follows it.
struct Checkpoint<'a> {
    records: &'a [Record],
    position: LogPosition,
    /// For a group member, the snapshot's Raft metadata and the Raft state that follows the
    /// snapshot.
    group: Option<(&'a SnapshotMeta, &'a Write)>,
}

/// A member's files as they were found, before any repair.
struct Files {
    /// The snapshot. A standalone member's log has been replayed into it.
    snapshot: Snapshot,
    snapshot_len: u64,
    has_stale_key: bool,
    reserve: Option<Reserve>,
    /// The log's own file, or the reserve.
    log_path: PathBuf,
    /// The whole log, including a torn tail.
    bytes: Vec<u8>,
    replayed: Replayed,
}

impl Files {
    fn read(fs: &dyn Fs, dir: &Path, keyring: &Keyring) -> Result<Files> {
        let decode = |path: &Path, bytes: Vec<u8>| {
            let len = bytes.len() as u64;
            let (bytes, key_id) = keyring
                .unwrap_record(snapshot_context(), bytes)
                .map_err(|error| Error::undecryptable(path, error))?;
            let snapshot = format::decode_snapshot(&bytes)
                .map_err(|error| format::unreadable(path, 0, &error))?;
            Ok::<_, Error>((snapshot, len, key_id))
        };
        let snapshot_path = dir.join(SNAPSHOT_FILE);
        let (mut snapshot, mut snapshot_len, key_id) =
            decode(&snapshot_path, read(fs, &snapshot_path)?)?;

        let mut log_path = dir.join(log_name(snapshot.sequence));
        let has_reserve = exists(fs, &dir.join(RESERVE_FILE))?;
        let reserve = if has_reserve { Some(Reserve::open(fs, dir)?) } else { None };
        let mut reserved_log = None;
        if let Some(reserve) = &reserve
            && !exists(fs, &log_path)?
            && let Some(contents) = reserve.read()?
        {
            (snapshot, snapshot_len, _) = decode(&reserve.path, contents.snapshot)?;
            log_path.clone_from(&reserve.path);
            reserved_log = Some(contents.log);
        }

        reject_used_logs(fs, dir, snapshot.sequence + 1, "SNAPSHOT is older than this log")?;
        let bytes = reserved_log.map_or_else(|| read(fs, &log_path), Ok)?;
        let replayed = format::replay(&bytes, &log_path, keyring, &mut snapshot)?;
        let has_stale_key = key_id != keyring.key_id();
        Ok(Files { snapshot, snapshot_len, has_stale_key, reserve, log_path, bytes, replayed })
    }
}

impl Checkpoint<'_> {
    fn contents(&self, sequence: u64, keyring: &Keyring) -> Contents {
        let Checkpoint { records, position, group } = *self;
        let file_format = if group.is_some() { FileFormat::Group } else { FileFormat::Standalone };
        let mut log = format::encode_log_header(file_format, sequence, position);
        if let Some((_, raft_state)) = group {
            let frame = format::encode_write(0, raft_state);
            log.extend(format::encrypt_frame(keyring, sequence, frame));
        }

        let meta = group.map(|(meta, _)| meta);
        let snapshot = format::encode_snapshot(sequence, records, position, meta);
        Contents { sequence, snapshot: keyring.wrap(snapshot_context(), snapshot), log }
    }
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
        Storage::create_log(fs, dir, log_bytes, keyring, &checkpoint)
    }

    /// Creates the files of a member that is joining a group and has not yet received a snapshot.
    /// Of `records`, only the cluster creation record is kept. The files are plaintext, so that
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
        let records = &records[..1];
        let position = LogPosition(1);
        let group = Some((&SnapshotMeta::default(), &Write::default()));
        let checkpoint = Checkpoint { records, position, group };
        Storage::create_log(fs, dir, log_bytes, Keyring::default(), &checkpoint)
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
        let Some(bytes) = found else { return Ok(false) };
        match format::decode_snapshot(&bytes) {
            // The group's snapshot may have gone to the reserve.
            Ok(Snapshot { meta: Some(meta), sequence, .. }) if meta.index == 0 => {
                Ok(!exists(fs, &dir.join(log_name(sequence)))?)
            }
            _ => Ok(true),
        }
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
        let Files { snapshot, snapshot_len, has_stale_key, mut reserve, log_path, bytes, replayed } =
            Files::read(&*fs, dir, &keyring)?;

        // If the previous process crashed between a rename and the directory fsync, the rename may
        // not be durable yet.
        fs.sync_dir(dir).map_err(|error| io_error("sync", dir, error))?;
        match &mut reserve {
            Some(reserve) if reserve.path == log_path => reserve.persist_headers()?,
            Some(reserve) => reserve.deactivate()?,
            None => {}
        }

        let sequence = snapshot.sequence;
        let log = fs.open(&log_path).map_err(|error| io_error("open", &log_path, error))?;
        let tail = &bytes[replayed.len as usize..];
        let tail = tail.strip_prefix(&sync_mark::encode(sequence, replayed.len)).unwrap_or(tail);
        let truncated_bytes = tail.len() as u64;
        if tail.iter().any(|byte| *byte != 0) {
            let path = log_path.display();
            warn!(%path, offset = replayed.len, "discarding a torn write at the end of the log");
        }
        let reserved = reserve.as_ref().and_then(Reserve::log_range);
        let has_unused_reserve = reserve.is_some() && reserved.is_none();
        let must_relocate = match make_durable(&*log, reserved, &bytes, &replayed) {
            Ok(()) => false,
            // Even an overwrite needs space if a copy shares the log's blocks.
            Err(error) if disk::is_disk_full(&error) && has_unused_reserve => true,
            Err(error) => return Err(io_error("sync", &log_path, error)),
        };
        remove_leftovers(&*fs, dir, &log_path)?;

        let Replayed { len, position, writes, hard_state, entries, .. } = replayed;
        let Snapshot { records, meta, .. } = snapshot;
        debug!(sequence, records = records.len(), truncated_bytes, "replayed the scheduler log");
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
            reserve,
            leave_backoff: 0,
            poisoned: None,
        };

        if must_relocate {
            storage.relocate(&[])?;
        }
        storage.mark_synced()?;

        let raft_state = Write { hard_state, entries };
        if has_stale_key {
            storage.remove_reserve()?;
            let group = meta.as_ref().map(|meta| (meta, &raft_state));
            storage.rotate(&Checkpoint { records: &records, position, group })?;
            remove_leftovers(&*storage.fs, dir, &storage.log_path)?;
        }

        let Write { hard_state, entries } = raft_state;
        let group = meta.map(|base| GroupLog { base, hard_state, entries });
        Ok(Recovered { storage, records, position, group, truncated_bytes })
    }

    /// Returns the records that are known to be committed, and changes no file.
    ///
    /// # Errors
    /// Returns the same errors as [`open_with_keys`](Storage::open_with_keys).
    pub(crate) fn read_committed(
        fs: &dyn Fs,
        dir: &Path,
        keyring: &Keyring,
    ) -> Result<Vec<Record>> {
        let Files { snapshot, log_path, replayed, .. } = Files::read(fs, dir, keyring)?;
        let unreadable = |error| format::unreadable(&log_path, 0, &error);

        let mut records = snapshot.records;
        for entry in replayed.entries.iter().filter(|it| it.index <= replayed.hard_state.commit) {
            let encoded = match entry.kind {
                EntryKind::Normal => entry.data.clone(),
                EntryKind::ConfChange => {
                    ConfChange::decode(&entry.data).map_err(unreadable)?.context
                }
            };
            if !encoded.is_empty() {
                records.extend(decode_records(&encoded).map_err(unreadable)?);
            }
        }
        Ok(records)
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

    /// Appends a batch to a standalone member's log and fsyncs it. After an error other than
    /// `DiskFull` it is unknown what is durable, so all later calls fail.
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
        let mut result = self.write_at_end(&bytes);
        if matches!(result, Err(Error::DiskFull { .. })) && self.reserve.is_some() {
            result = self.relocate(&bytes);
        }
        self.poison_on_error(result)?;
        self.len += bytes.len() as u64;
        let marked = self.mark_synced();
        self.poison_on_error(marked)
    }

    /// Records that the whole log is durable, unless that needs more disk space.
    fn mark_synced(&self) -> Result<()> {
        match self.write_unsynced(&sync_mark::encode(self.sequence, self.len)) {
            Err(Error::DiskFull { .. }) => Ok(()),
            written => written,
        }
    }

    fn write_at_end(&self, bytes: &[u8]) -> Result<()> {
        self.write_unsynced(bytes)?;
        self.log.sync().map_err(|error| io_error("sync", &self.log_path, error))
    }

    fn write_unsynced(&self, bytes: &[u8]) -> Result<()> {
        let range = self.reserved_range().unwrap_or(0..u64::MAX);
        let offset = range.start + self.len;
        if offset + bytes.len() as u64 > range.end {
            return Err(Error::DiskFull { path: self.log_path.clone() });
        }
        let written = self.log.write_all_at(bytes, offset);
        written.map_err(|error| Error::io("write", &self.log_path, error))
    }

    /// Returns whether the log is large enough to be compacted into a snapshot.
    pub fn needs_snapshot(&self) -> bool {
        self.len > self.log_bytes.max(self.snapshot_len)
            || self.reserved_range().is_some_and(|range| self.len > (range.end - range.start) / 2)
    }

    /// Returns whether a full disk has forced the snapshot and the log into the reserve.
    pub fn is_in_reserve(&self) -> bool {
        self.reserved_range().is_some()
    }

    /// Returns whether the disk has a known capacity. An in-memory member needs no reserve.
    pub(crate) fn can_fill_up(&self) -> bool {
        self.reserve.is_some() || self.fs.space(&self.dir).0 > 0
    }

    /// Grows the reserve with the files, or leaves it if the disk has space again. Call this after
    /// each write.
    ///
    /// # Errors
    /// Returns the same errors as [`append`](Storage::append), except for `DiskFull`.
    pub fn maintain_reserve(&mut self) -> Result<()> {
        self.check_poison()?;
        if mutant!("full_scheduler_has_no_reserve") {
            return Ok(());
        }

        if let Some(reserve) = &self.reserve {
            reserve.reallocate();
        }

        // The two extra steps, 1 MiB by default, let the state grow while the disk is full.
        let step = (self.log_bytes / 8).max(RESERVE_STEP_BYTES_MIN);
        let slot_bytes = (self.snapshot_len + self.len).next_multiple_of(step) + 2 * step;
        let mut result = Ok(());
        if !self.is_in_reserve() {
            result = self.grow_reserve(slot_bytes);
        } else if self.leave_backoff > 0 {
            self.leave_backoff -= 1;
        } else if self.fs.space(&self.dir).1 > 2 * slot_bytes {
            result = self.relocate(&[]);
            self.leave_backoff = if result.is_ok() { 0 } else { LEAVE_BACKOFF_WRITES };
        }

        match result {
            Err(Error::DiskFull { .. }) => {
                debug!("no space to grow or leave the scheduler reserve")
            }
            result => self.poison_on_error(result)?,
        }
        Ok(())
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

        let contents = checkpoint.contents(self.sequence + 1, &self.keyring);
        let result = match self.switch_to_files(&contents) {
            Err(Error::DiskFull { .. }) => remove_leftovers(&*self.fs, &self.dir, &self.log_path)
                .and_then(|()| self.switch_to_reserve(&contents)),
            result => result,
        };
        self.poison_on_error(result)?;

        self.sequence = contents.sequence;
        self.len = contents.log.len() as u64;
        self.snapshot_len = contents.snapshot.len() as u64;
        self.position = checkpoint.position;
        self.writes = checkpoint.group.map(|_| 1);
        debug!(sequence = self.sequence, bytes = self.snapshot_len, "wrote a scheduler snapshot");
        Ok(())
    }

    /// Moves the snapshot and the log into the reserve or out of it, and appends `frame`.
    fn relocate(&mut self, frame: &[u8]) -> Result<()> {
        let mut contents = match self.reserve.as_ref().map_or(Ok(None), Reserve::read)? {
            Some(contents) => contents,
            None => Contents {
                sequence: self.sequence,
                snapshot: read(&*self.fs, &self.dir.join(SNAPSHOT_FILE))?,
                log: read(&*self.fs, &self.log_path)?,
            },
        };
        contents.log.truncate(self.len as usize);
        contents.log.extend_from_slice(frame);

        if self.is_in_reserve() {
            self.switch_to_files(&contents)
        } else {
            self.switch_to_reserve(&contents)
        }
    }

    fn switch_to_files(&mut self, contents: &Contents) -> Result<()> {
        self.log = write_files(&*self.fs, &self.dir, contents)?;
        if self.is_in_reserve() {
            info!(path = %self.dir.display(), "disk space recovered, scheduler left its reserve");
        } else if let Err(error) = self.fs.remove(&self.log_path) {
            // The next startup removes the file.
            warn!(path = %self.log_path.display(), %error, "cannot remove the old scheduler log");
        }
        self.log_path = self.dir.join(log_name(contents.sequence));
        self.reserve.as_mut().map_or(Ok(()), Reserve::deactivate)
    }

    fn switch_to_reserve(&mut self, contents: &Contents) -> Result<()> {
        let Some(reserve) = &mut self.reserve else {
            return Err(Error::DiskFull { path: self.dir.clone() });
        };
        reserve.write(contents)?;
        if self.log_path != reserve.path {
            let removed = self.fs.remove(&self.log_path).and_then(|()| self.fs.sync_dir(&self.dir));
            removed.map_err(|error| io_error("removal", &self.log_path, error))?;
            self.log = Arc::clone(&reserve.file);
            self.log_path.clone_from(&reserve.path);
            warn!(path = %self.dir.display(), "disk full, scheduler continues in its reserve");
        }
        Ok(())
    }

    fn grow_reserve(&mut self, slot_bytes: u64) -> Result<()> {
        if self.reserve.is_none() {
            self.reserve = Some(Reserve::open(&*self.fs, &self.dir)?);
            self.fs.sync_dir(&self.dir).map_err(|error| io_error("sync", &self.dir, error))?;
        }
        self.reserve.as_mut().map_or(Ok(()), |reserve| reserve.grow(slot_bytes))
    }

    /// Removes the reserve, whose slots may hold plaintext or data with an old key.
    fn remove_reserve(&mut self) -> Result<()> {
        if self.is_in_reserve() {
            self.relocate(&[])?;
        }
        let Some(Reserve { path, .. }) = self.reserve.take() else { return Ok(()) };
        self.fs.remove(&path).map_err(|error| io_error("removal", &path, error))
    }

    fn reserved_range(&self) -> Option<Range<u64>> {
        self.reserve.as_ref()?.log_range()
    }

    fn create_log(
        fs: Arc<dyn Fs>,
        dir: &Path,
        log_bytes: u64,
        keyring: Keyring,
        checkpoint: &Checkpoint<'_>,
    ) -> Result<Storage> {
        reject_used_logs(&*fs, dir, 0, "SNAPSHOT is missing")?;
        let stale = dir.join(RESERVE_FILE);
        if exists(&*fs, &stale)? {
            if Reserve::open(&*fs, dir)?.log_range().is_some() {
                return Err(lone_log_error(stale, "SNAPSHOT is missing"));
            }
            fs.remove(&stale).map_err(|error| io_error("removal", &stale, error))?;
        }

        let contents = checkpoint.contents(1, &keyring);
        Ok(Storage {
            log: write_files(&*fs, dir, &contents)?,
            fs,
            dir: dir.to_owned(),
            log_path: dir.join(log_name(contents.sequence)),
            sequence: contents.sequence,
            len: contents.log.len() as u64,
            position: checkpoint.position,
            writes: checkpoint.group.map(|_| 1),
            snapshot_len: contents.snapshot.len() as u64,
            log_bytes,
            keyring,
            reserve: None,
            leave_backoff: 0,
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
        if let Err(error) = &result
            && !matches!(error, Error::DiskFull { .. })
        {
            self.poisoned = Some(Arc::new(error.clone()));
        }
        result
    }
}

/// Durably writes a log and `SNAPSHOT`, and returns the log. `DiskFull` leaves only temporary files.
fn write_files(fs: &dyn Fs, dir: &Path, contents: &Contents) -> Result<Arc<dyn File>> {
    let log_path = dir.join(log_name(contents.sequence));
    let new_log = dir.join(LOG_TEMPORARY);
    let new_snapshot = dir.join(SNAPSHOT_TEMPORARY);
    let created = create_file(fs, &new_snapshot, &contents.snapshot)
        .and_then(|_| create_file(fs, &new_log, &contents.log));
    let log = created.map_err(|error| Error::io("write of a snapshot", dir, error))?;

    // Install the log first, so that the snapshot never refers to a missing file.
    for (source, target) in [(new_log, log_path), (new_snapshot, dir.join(SNAPSHOT_FILE))] {
        let renamed = fs.rename(&source, &target).and_then(|()| fs.sync_dir(dir));
        renamed.map_err(|error| io_error("creation", &target, error))?;
    }
    Ok(log)
}

fn create_file(fs: &dyn Fs, path: &Path, bytes: &[u8]) -> io::Result<Arc<dyn File>> {
    let file = fs.open(path)?;
    file.set_len(0)?;
    file.write_all_at(bytes, 0)?;
    file.sync()?;
    Ok(file)
}

/// Truncates the log after its last intact batch, and makes the replayed data durable.
///
/// If the previous process crashed before its fsync, or the fsync failed, the last batch and the
/// file length may exist only in the page cache. Another fsync is not guaranteed to flush that
/// data, so the batch is rewritten and the file length is set again before the fsync.
fn make_durable(
    log: &dyn File,
    reserved: Option<Range<u64>>,
    bytes: &[u8],
    replayed: &Replayed,
) -> io::Result<()> {
    let Replayed { last, len, .. } = *replayed;
    let last_frame = &bytes[last as usize..len as usize];
    if let Some(Range { start, end }) = reserved {
        log.write_all_at(last_frame, start + last)?;
        write_zeros(log, start + len, end)?;
        return log.sync();
    }

    log.write_all_at(last_frame, last)?;
    log.set_len(len + 1)?;
    log.set_len(len)?;
    log.sync()
}

fn exists(fs: &dyn Fs, path: &Path) -> Result<bool> {
    fs.exists(path).map_err(|error| io_error("stat", path, error))
}

/// Reads a required file. A missing file is reported as corruption.
fn read(fs: &dyn Fs, path: &Path) -> Result<Vec<u8>> {
    let bytes = fs.read(path).map_err(|error| io_error("read", path, error))?;
    bytes.ok_or_else(|| Error::Corrupt {
        path: path.to_owned(),
        detail: "the file is missing".into(),
    })
}

/// Fails if a log numbered `first` or higher has been appended to. A crash can leave such a log
/// behind only in its initial state, so this one holds records that no other file has.
fn reject_used_logs(fs: &dyn Fs, dir: &Path, first: u64, cause: &str) -> Result<()> {
    for path in fs.list(dir).map_err(|error| io_error("read", dir, error))? {
        let Some(sequence) = log_sequence(&path).filter(|it| *it >= first) else { continue };
        if sequence > first.max(1) || !format::is_initial_log(&read(fs, &path)?) {
            return Err(lone_log_error(path, cause));
        }
    }
    Ok(())
}

fn lone_log_error(path: PathBuf, cause: &str) -> Error {
    let detail = format!(
        "{cause}; put the matching SNAPSHOT back, or move the directory away and restore a complete \
         copy into an empty one"
    );
    Error::Corrupt { path, detail }
}

/// Removes the other logs and the temporary files. The caller must know that the snapshot covers
/// those logs.
fn remove_leftovers(fs: &dyn Fs, dir: &Path, log_path: &Path) -> Result<()> {
    for path in fs.list(dir).map_err(|error| io_error("read", dir, error))? {
        let is_old_log = log_sequence(&path).is_some() && path != log_path;
        if is_old_log || path.ends_with(LOG_TEMPORARY) || path.ends_with(SNAPSHOT_TEMPORARY) {
            fs.remove(&path).map_err(|error| io_error("removal", &path, error))?;
        }
    }
    Ok(())
}

fn log_sequence(path: &Path) -> Option<u64> {
    path.file_name()?.to_str()?.strip_prefix(LOG_PREFIX)?.parse().ok()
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
