//! The data directory of a store or scheduler member, with its `FORMAT` and `LOCK` files.
//!
//! `FORMAT` records the directory's owner and on-disk format version. A process therefore fails
//! with a clear error, instead of misreading the data, if it has incompatible settings, belongs to
//! a different cluster or runs an older binary. A process locks `LOCK` before it reads `FORMAT` and
//! holds the lock until after its last write, so two processes never share a directory.
//!
//! Invariant: `FORMAT` is written last. A directory with a `FORMAT` file is fully initialized. A
//! directory without that file holds no acknowledged data and can be initialized again.
//!
//! docs/internals/formats.md describes the encoding. Other modules manage the remaining files in
//! the directory.

use std::{
    fmt, io,
    path::{Path, PathBuf},
    sync::Arc,
};

use encryption::{DirKeys, MasterKeys};
use runtime::{
    Fs,
    fs::{FileLock, is_dir_sync_unavailable},
};
use types::{
    ApiMode, ClusterId, StoreId,
    codec::{self, DecodeError, Reader, Writer},
};

use crate::{Error, Kind, Result};

/// The newest data directory format version that this binary supports. A scheduler member's
/// directory has version 2, a store's has version 4, and an encrypted one has version 5.
pub const FORMAT_VERSION: u32 = 5;

/// The format version of an encrypted directory.
const ENCRYPTED_FORMAT: u32 = 5;

/// The format version of a store's directory. The crate `migrate` raises a lower one.
pub const STORE_FORMAT: u32 = 4;

/// The format version of a scheduler member's directory.
const SCHEDULER_FORMAT: u32 = 2;

/// The first format version.
const OLDEST_FORMAT: u32 = 1;

const FORMAT_FILE: &str = "FORMAT";
const LOCK_FILE: &str = "LOCK";

/// The magic bytes at the start of a `FORMAT` file. They must never change.
const MAGIC: &[u8; 8] = b"TINYKV\r\n";

/// The encoding version of the record in the `FORMAT` file. In every encoding version, the record's
/// first field must be the directory's format version, so that an older binary can read that field
/// and report the directory as too new.
const RECORD_VERSION: u8 = 1;

/// The value of the engine field in a scheduler member's `FORMAT` file. Scheduler members have no
/// engine.
const NO_ENGINE: u8 = 0xFF;

/// The file names that a directory without a `FORMAT` file may contain and still count as empty. An
/// interrupted initialization may have left these files, and the file system creates `lost+found`.
const LEFTOVER_NAMES: [&str; 14] = [
    LOCK_FILE,
    "KEYS",
    "KEYS.tmp",
    "KEYS-",
    "FORMAT.tmp",
    "engine",
    "engine.converted",
    "raft",
    "snapshots",
    "LOG-",
    "SNAPSHOT",
    "ADDRESS",
    "RESERVE",
    "lost+found",
];

/// The store or scheduler member that owns a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// A store, which keeps its data in an engine.
    Store {
        /// The store ID.
        id: StoreId,
        /// The engine that holds the store's data.
        engine: Kind,
    },
    /// A scheduler member.
    Scheduler {
        /// The member ID.
        id: u64,
    },
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Owner::Store { id, .. } => write!(f, "store {id}"),
            Owner::Scheduler { id } => write!(f, "scheduler member {id}"),
        }
    }
}

/// The identity of a data directory, as recorded in `FORMAT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster that the directory belongs to.
    pub cluster_id: ClusterId,
    /// The API mode. It determines the on-disk key encoding and which commands the cluster accepts.
    pub api_mode: ApiMode,
    /// The store or scheduler member that owns the directory.
    pub owner: Owner,
}

/// The identity that a process expects its data directory to have. A `None` field matches any
/// value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expected {
    /// The role of the process.
    pub role: Role,
    /// The cluster that the process is configured to join.
    pub cluster_id: Option<ClusterId>,
    /// The API mode that the process is configured with.
    pub api_mode: Option<ApiMode>,
}

/// The role that a process expects its data directory to have been created for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A store.
    Store,
    /// A scheduler member.
    Scheduler,
}

impl Expected {
    /// Describes how `found` differs from the expected identity, and suggests a remedy. Returns
    /// `None` if the identities match.
    fn describe_mismatch(&self, found: &Identity) -> Option<String> {
        match (self.role, found.owner) {
            (Role::Store, Owner::Store { .. }) | (Role::Scheduler, Owner::Scheduler { .. }) => {}
            (Role::Store, Owner::Scheduler { .. }) => {
                return Some(
                    "belongs to a scheduler, not to a store: choose another directory".into(),
                );
            }
            (Role::Scheduler, Owner::Store { .. }) => {
                return Some(
                    "belongs to a store, not to a scheduler: choose another directory".into(),
                );
            }
        }

        if let Some(expected) = self.cluster_id
            && expected != found.cluster_id
        {
            return Some(format!(
                "belongs to {} of cluster {}, not of cluster {expected}: use the scheduler of \
                 cluster {}; if that scheduler has lost its data, `tinykv recover scheduler` \
                 rebuilds it from the stores",
                found.owner, found.cluster_id, found.cluster_id
            ));
        }

        if let Some(expected) = self.api_mode
            && expected != found.api_mode
        {
            let mode = found.api_mode;
            return Some(format!(
                "was created with storage.api = \"{mode}\", not \"{expected}\", and a cluster's \
                 API mode cannot be changed: set storage.api = \"{mode}\", or choose an empty \
                 directory"
            ));
        }

        None
    }
}

/// An exclusively locked data directory whose `FORMAT` file has been read but not yet validated.
///
/// A new store or scheduler member keeps the directory in this state until it has obtained the
/// cluster ID and its own ID, which it then writes to `FORMAT`.
#[derive(Debug)]
pub struct LockedDir {
    fs: Arc<dyn Fs>,
    path: PathBuf,
    lock: FileLock,
    found: Option<(u32, Identity)>,
    masters: MasterKeys,
    is_encrypted: bool,
}

impl LockedDir {
    /// Creates the directory if it is missing, locks it and reads `FORMAT` if that file exists.
    ///
    /// # Errors
    /// Returns `Locked` if another process holds the lock. Returns `Mismatch` if the directory has
    /// no `FORMAT` but contains unrelated files. The directory is not modified in that case.
    /// Returns `NewerFormat` or `Corrupt` if `FORMAT` cannot be decoded, and `Io` on an I/O error.
    pub fn lock(fs: Arc<dyn Fs>, path: &Path) -> Result<LockedDir> {
        LockedDir::lock_with_keys(fs, path, &MasterKeys::default())
    }

    /// Like [`lock`](LockedDir::lock), for a directory that is encrypted or is to be encrypted. Call
    /// [`open_keys`](LockedDir::open_keys) next.
    ///
    /// # Errors
    /// Also returns `Undecryptable` if `masters` lacks the key. No file has changed then.
    pub fn lock_with_keys(fs: Arc<dyn Fs>, path: &Path, masters: &MasterKeys) -> Result<LockedDir> {
        reject_foreign_dir(&*fs, path)?;
        master_key_of(&*fs, path, masters)?;
        fs.create_dir_all(path).map_err(|error| io_error("creation", path, error))?;

        let lock_path = path.join(LOCK_FILE);
        let acquired = fs.lock(&lock_path).map_err(|error| io_error("lock", &lock_path, error))?;
        let Some(lock) = acquired else {
            return Err(Error::Locked {
                path: path.to_owned(),
                holder: read_lock_holder(&*fs, &lock_path),
            });
        };

        // Restrict the directory's permissions even if it already existed. An operator or an
        // earlier release may have created the directory with more permissive settings.
        fs.make_private(path);

        let found = read_format(&*fs, path)?;
        sync_dirs(&*fs, path, found.is_none()).map_err(|error| io_error("sync", path, error))?;

        let masters = masters.clone();
        Ok(LockedDir { fs, path: path.to_owned(), lock, found, masters, is_encrypted: false })
    }

    /// Opens the directory's data keys. A new master key enables encryption or starts a rotation (see
    /// [`DirKeys::open`]).
    ///
    /// # Errors
    /// Returns `Io` or `DiskFull` if the files cannot be written. The call can then be repeated.
    pub fn open_keys(&mut self) -> Result<DirKeys> {
        let keys = DirKeys::open(Arc::clone(&self.fs), &self.path, &self.masters);
        let keys = keys.map_err(|error| Error::undecryptable(&self.path, error))?;
        if !keys.keyring().is_enabled() {
            return Ok(keys);
        }

        self.is_encrypted = true;
        if let Some((version, identity)) = &mut self.found
            && *version < ENCRYPTED_FORMAT
        {
            write_format(&*self.fs, &self.path, ENCRYPTED_FORMAT, identity)?;
            *version = ENCRYPTED_FORMAT;
        }
        Ok(keys)
    }

    /// Returns true if the directory has no `FORMAT` yet. In that case, call
    /// [`create`](LockedDir::create) instead of [`open`](LockedDir::open).
    pub fn is_new(&self) -> bool {
        self.found.is_none()
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Marks the directory as initialized by durably writing `FORMAT`. Everything else in the
    /// directory must already be durable.
    ///
    /// # Errors
    /// Returns `Mismatch` if `FORMAT` already exists, and `Io` on an I/O error.
    pub fn create(self, identity: Identity) -> Result<DataDir> {
        if let Some((_, found)) = self.found {
            return Err(Error::Mismatch {
                detail: format!(
                    "already belongs to {} of cluster {}",
                    found.owner, found.cluster_id
                ),
                path: self.path,
            });
        }

        let version = match identity.owner {
            _ if self.is_encrypted => ENCRYPTED_FORMAT,
            Owner::Store { .. } => STORE_FORMAT,
            Owner::Scheduler { .. } => SCHEDULER_FORMAT,
        };
        write_format(&*self.fs, &self.path, version, &identity)?;
        Ok(DataDir { path: self.path, identity, version, _lock: self.lock })
    }

    /// Validates `FORMAT` against `expected`, if the file exists.
    ///
    /// # Errors
    /// Returns `Mismatch`, with a remedy in its message, if the identity does not match.
    pub fn check(&self, expected: &Expected) -> Result<()> {
        let mismatch = self.found.and_then(|(_, identity)| expected.describe_mismatch(&identity));
        mismatch.map_or(Ok(()), |detail| Err(Error::Mismatch { path: self.path.clone(), detail }))
    }

    /// Returns the format version and the identity, unless the directory is new.
    pub fn format(&self) -> Option<(u32, Identity)> {
        self.found
    }

    /// Durably records that a store's directory has been migrated to the LSM engine, and to at least
    /// `version`. Does nothing without a store's `FORMAT` file.
    ///
    /// # Errors
    /// Returns `Io` or `DiskFull` if `FORMAT` cannot be written.
    pub fn raise_format(&mut self, version: u32) -> Result<()> {
        let Some((found, identity)) = self.found else { return Ok(()) };
        let Owner::Store { id, .. } = identity.owner else { return Ok(()) };

        let version = version.max(found);
        let identity = Identity { owner: Owner::Store { id, engine: Kind::Lsm }, ..identity };
        if self.found != Some((version, identity)) {
            write_format(&*self.fs, &self.path, version, &identity)?;
            self.found = Some((version, identity));
        }
        Ok(())
    }

    /// Validates `FORMAT` against `expected`.
    ///
    /// # Errors
    /// Returns `Mismatch` if `FORMAT` is missing or does not match, or if the directory has not been
    /// migrated.
    pub fn open(self, expected: &Expected) -> Result<DataDir> {
        let mismatch = |detail: String| Error::Mismatch { path: self.path.clone(), detail };
        let Some((version, identity)) = self.found else {
            return Err(mismatch("is not a data directory: it has no FORMAT file".into()));
        };
        self.check(expected)?;
        if expected.role == Role::Store && version < STORE_FORMAT {
            return Err(mismatch(format!("has format version {version}, and needs a migration")));
        }
        Ok(DataDir { path: self.path, identity, version, _lock: self.lock })
    }
}

fn write_format(fs: &dyn Fs, dir: &Path, version: u32, identity: &Identity) -> Result<()> {
    let format_path = dir.join(FORMAT_FILE);
    fs.replace(&format_path, &encode(version, identity))
        .map_err(|error| io_error("write", &format_path, error))
}

/// Reads the identity of the data directory at `path` without locking or modifying it. Returns
/// `None` if the directory or its `FORMAT` file does not exist.
///
/// # Errors
/// Returns `NewerFormat` or `Corrupt` if `FORMAT` cannot be decoded, and `Io` on an I/O error.
pub fn read_identity(fs: &dyn Fs, path: &Path) -> Result<Option<Identity>> {
    Ok(read_format(fs, path)?.map(|(_, identity)| identity))
}

/// Like [`read_identity`], and also returns the format version.
pub fn read_format(fs: &dyn Fs, path: &Path) -> Result<Option<(u32, Identity)>> {
    let format_path = path.join(FORMAT_FILE);
    let bytes = fs.read(&format_path).map_err(|error| io_error("read", &format_path, error))?;
    bytes.map(|bytes| decode(&bytes, &format_path)).transpose()
}

/// Returns the one key among `masters` that encrypts the data directory at `path`, or no key if the
/// directory is not encrypted. Neither locks nor modifies the directory.
///
/// # Errors
/// Returns `Undecryptable` if the key or the directory's `KEYS` file is missing.
pub fn master_key_of(fs: &dyn Fs, path: &Path, masters: &MasterKeys) -> Result<MasterKeys> {
    // `FORMAT` is raised after `KEYS` is written, so it must be read first.
    let version = read_format(fs, path)?.map_or(0, |(version, _)| version);
    let found = DirKeys::read(fs, path, masters).and_then(|set| match set {
        Some(set) => Ok(set.master().clone()),
        None if version >= ENCRYPTED_FORMAT => {
            Err(encryption::Error::KeysLost("the files are missing".to_owned()))
        }
        None => Ok(MasterKeys::default()),
    });
    found.map_err(|error| Error::undecryptable(path, error))
}

/// The data directory of a store or scheduler member. It stays locked until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: Identity,
    version: u32,
    _lock: FileLock,
}

impl DataDir {
    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the identity recorded in `FORMAT`.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Validates the directory's identity against `expected`.
    ///
    /// # Errors
    /// Returns `Mismatch`, with a remedy in its message, if the identity does not match.
    pub fn check(&self, expected: &Expected) -> Result<()> {
        let mismatch = |detail| Err(Error::Mismatch { path: self.path.clone(), detail });
        expected.describe_mismatch(&self.identity).map_or(Ok(()), mismatch)
    }

    /// Durably replaces the API mode in `FORMAT`. A scheduler member calls this once the first
    /// store has chosen the cluster's API mode.
    ///
    /// # Errors
    /// Returns `Io` if `FORMAT` cannot be written.
    pub fn set_api_mode(&mut self, fs: &dyn Fs, api_mode: ApiMode) -> Result<()> {
        let identity = Identity { api_mode, ..self.identity };
        write_format(fs, &self.path, self.version, &identity)?;
        self.identity = identity;
        Ok(())
    }
}

fn encode(version: u32, identity: &Identity) -> Vec<u8> {
    let (kind, engine, id) = match identity.owner {
        Owner::Store { id, engine } => (1, engine.to_byte(), id.0),
        Owner::Scheduler { id } => (2, NO_ENGINE, id),
    };
    let payload = Writer::new()
        .u32(version)
        .u8(kind)
        .u8(engine)
        .u64(identity.cluster_id.0)
        .u64(id)
        .u8(identity.api_mode.to_byte())
        .finish();
    let mut bytes = MAGIC.to_vec();
    codec::put_record(&mut bytes, RECORD_VERSION, &payload);
    bytes
}

/// Decodes a `FORMAT` file into its format version and identity. Fails if this binary does not
/// support the format.
fn decode(bytes: &[u8], path: &Path) -> Result<(u32, Identity)> {
    let corrupt = |detail: String| Error::Corrupt { path: path.to_owned(), detail };
    let record = bytes
        .strip_prefix(MAGIC)
        .ok_or_else(|| corrupt("invalid magic bytes for a FORMAT file".into()))?;
    let (record_version, payload) = match codec::get_record(record) {
        Ok((version, payload, read)) if read == record.len() => (version, payload),
        Ok((_, _, read)) => {
            return Err(corrupt(format!("{} unexpected trailing bytes", record.len() - read)));
        }
        Err(error) => return Err(corrupt(error.to_string())),
    };

    let mut fields = Reader::new(payload);
    let invalid = |error: DecodeError| corrupt(error.to_string());
    let version = fields.u32().map_err(invalid)?;
    // The record's checksum matched, so a version number that is too high comes from a newer binary
    // and not from corruption.
    if version > FORMAT_VERSION || record_version > RECORD_VERSION {
        let dir = path.parent().unwrap_or(path).to_owned();
        return Err(Error::NewerFormat { path: dir, found: version, supported: FORMAT_VERSION });
    }
    if version < OLDEST_FORMAT {
        return Err(corrupt(format!("invalid format version {version}")));
    }

    let identity = decode_identity(&mut fields).map_err(invalid)?;
    fields.finish().map_err(invalid)?;
    Ok((version, identity))
}

fn decode_identity(fields: &mut Reader<'_>) -> Result<Identity, DecodeError> {
    let kind = fields.u8()?;
    let engine = fields.u8()?;
    let cluster_id = ClusterId(fields.u64()?);
    let id = fields.u64()?;
    let api_mode = ApiMode::from_byte(fields.u8()?).ok_or(DecodeError::Invalid("API mode"))?;
    let owner = match kind {
        1 => Owner::Store {
            id: StoreId(id),
            engine: Kind::from_byte(engine).ok_or(DecodeError::Invalid("engine"))?,
        },
        2 if engine == NO_ENGINE => Owner::Scheduler { id },
        _ => return Err(DecodeError::Invalid("data directory kind")),
    };
    Ok(Identity { cluster_id, api_mode, owner })
}

/// Rejects a directory that contains files but no `FORMAT` file. The directory is accepted if all
/// of its files could be leftovers of an interrupted initialization.
fn reject_foreign_dir(fs: &dyn Fs, path: &Path) -> Result<()> {
    let read_failed = |error| io_error("read", path, error);
    if !fs.exists(path).map_err(read_failed)?
        || fs.exists(&path.join(FORMAT_FILE)).map_err(read_failed)?
    {
        return Ok(());
    }

    let entries = fs.list(path).map_err(read_failed)?;
    let names =
        entries.iter().filter_map(|entry| entry.file_name()).map(|name| name.to_string_lossy());
    match names.into_iter().find(|name| !is_leftover(name)) {
        None => Ok(()),
        Some(name) => Err(Error::Mismatch {
            path: path.to_owned(),
            detail: format!(
                "has no FORMAT file but is not empty (found \"{name}\"): choose an empty directory"
            ),
        }),
    }
}

fn is_leftover(name: &str) -> bool {
    LEFTOVER_NAMES.iter().any(|&leftover| {
        if leftover.ends_with('-') {
            name.starts_with(leftover)
        } else {
            name == leftover || name.strip_suffix(".tmp") == Some(leftover)
        }
    })
}

/// Fsyncs the directory at `path`. If `is_new` is true, also fsyncs its ancestors.
///
/// The fsyncs are needed even if this process created no directory entries. An earlier process may
/// have created an entry and then crashed before making the entry durable.
fn sync_dirs(fs: &dyn Fs, path: &Path, is_new: bool) -> io::Result<()> {
    fs.sync_dir(path)?;
    if !is_new {
        return Ok(());
    }

    for ancestor in path.ancestors().skip(1) {
        match fs.sync_dir(ancestor) {
            // Stop at an ancestor that cannot be fsynced, for example for lack of permission.
            // tinykv is assumed not to have created any entry in such a directory.
            Err(error) if is_dir_sync_unavailable(&error) => break,
            synced => synced?,
        }
    }
    Ok(())
}

/// Returns a description of the process that holds the directory lock, as recorded in the lock
/// file. Falls back to "another process" if the file is empty. The file can be empty because the
/// holder writes its description only after acquiring the lock.
fn read_lock_holder(fs: &dyn Fs, lock_path: &Path) -> String {
    let line = fs.read(lock_path).ok().flatten().unwrap_or_default();
    let line = String::from_utf8_lossy(&line);
    match line.lines().next() {
        Some(line) if !line.trim().is_empty() => line.trim().to_owned(),
        _ => "another process".to_owned(),
    }
}

fn io_error(operation: &'static str, path: &Path, error: io::Error) -> Error {
    Error::Io { operation, path: path.to_owned(), source: Arc::new(error) }
}

#[cfg(test)]
mod tests {
    use runtime::{Rng, real::RealFs, sim::SimFs};

    use super::*;

    const STORE: Identity = Identity {
        cluster_id: ClusterId(0x0102_0304_0506_0708),
        api_mode: ApiMode::V2,
        owner: Owner::Store { id: StoreId(4), engine: Kind::Lsm },
    };
    const SCHEDULER: Identity = Identity {
        cluster_id: ClusterId(9),
        api_mode: ApiMode::V1,
        owner: Owner::Scheduler { id: 1 },
    };
    const ANY_STORE: Expected = Expected { role: Role::Store, cluster_id: None, api_mode: None };
    const ANY_SCHEDULER: Expected =
        Expected { role: Role::Scheduler, cluster_id: None, api_mode: None };

    fn sim() -> (SimFs, Arc<dyn Fs>) {
        let fs = SimFs::new();
        (fs.clone(), Arc::new(fs))
    }

    fn dir() -> &'static Path {
        Path::new("/data/store-1")
    }

    fn create(fs: &Arc<dyn Fs>, identity: Identity) -> Result<DataDir> {
        LockedDir::lock(Arc::clone(fs), dir())?.create(identity)
    }

    fn open(fs: &Arc<dyn Fs>, expected: &Expected) -> Result<DataDir> {
        LockedDir::lock(Arc::clone(fs), dir())?.open(expected)
    }

    fn message<T: fmt::Debug>(result: Result<T>) -> String {
        result.unwrap_err().to_string()
    }

    #[test]
    fn format_file_matches_golden_bytes() {
        let store = [
            b"TINYKV\r\n".as_slice(),
            &[0, 0, 0, 24],            // length of version and payload
            &[0x44, 0x8f, 0xd0, 0x25], // CRC32C
            &[1],                      // record version
            &[0, 0, 0, 1],             // format version
            &[1, 1],                   // owner kind (store), engine (lsm)
            &[1, 2, 3, 4, 5, 6, 7, 8], // cluster ID
            &[0, 0, 0, 0, 0, 0, 0, 4], // store ID
            &[2],                      // API V2
        ]
        .concat();
        assert_eq!(encode(1, &STORE), store);

        let scheduler = encode(1, &SCHEDULER);
        assert_eq!(
            scheduler[17..],
            [0, 0, 0, 1, 2, 0xff, 0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 1, 0]
        );

        for identity in [STORE, SCHEDULER] {
            assert_eq!(decode(&encode(1, &identity), dir()).unwrap(), (1, identity));
        }
    }

    #[test]
    fn created_directory_can_be_reopened() {
        let (_, fs) = sim();
        let created = create(&fs, STORE).unwrap();
        assert_eq!((created.identity(), created.path()), (&STORE, dir()));
        drop(created);
        let exact = Expected {
            role: Role::Store,
            cluster_id: Some(STORE.cluster_id),
            api_mode: Some(ApiMode::V2),
        };
        assert_eq!(open(&fs, &exact).unwrap().identity(), &STORE);
        open(&fs, &ANY_STORE).unwrap();
        let error = message(create(&fs, STORE));
        assert!(
            error.ends_with("already belongs to store 4 of cluster 72623859790382856"),
            "{error}"
        );
    }

    #[test]
    fn mismatched_settings_are_rejected_with_remedy() {
        let (_, fs) = sim();
        drop(create(&fs, STORE).unwrap());
        let rejected = |expected| message(open(&fs, &expected));
        let cases = [
            (ANY_SCHEDULER, "belongs to a store, not to a scheduler"),
            (Expected { api_mode: Some(ApiMode::V1), ..ANY_STORE }, "set storage.api = \"v2\""),
            (
                Expected { cluster_id: Some(ClusterId(5)), ..ANY_STORE },
                "belongs to store 4 of cluster 72623859790382856, not of cluster 5",
            ),
        ];

        for (expected, fragment) in cases {
            let rejected = rejected(expected);
            assert!(
                rejected.starts_with("/data/store-1 ") && rejected.contains(fragment),
                "{rejected}"
            );
        }

        let (_, fs) = sim();
        drop(create(&fs, SCHEDULER).unwrap());
        assert!(message(open(&fs, &ANY_STORE)).contains("belongs to a scheduler, not to a store"));
        open(&fs, &ANY_SCHEDULER).unwrap();
    }

    #[test]
    fn directory_lock_is_exclusive() {
        let temp_dir = tempfile::tempdir().unwrap();
        for (fs, dir) in [
            (Arc::new(SimFs::new()) as Arc<dyn Fs>, dir().to_owned()),
            (Arc::new(RealFs::new()), temp_dir.path().join("store-1")),
        ] {
            let data_dir = LockedDir::lock(Arc::clone(&fs), &dir).unwrap().create(STORE).unwrap();
            match &LockedDir::lock(Arc::clone(&fs), &dir).unwrap_err() {
                Error::Locked { path, holder } => {
                    assert_eq!(path, &dir);
                    assert!(holder.starts_with("pid ") && !holder.ends_with('\n'), "{holder}");
                }
                other => panic!("{other}"),
            }
            drop(data_dir);
            LockedDir::lock(fs, &dir).unwrap().open(&ANY_STORE).unwrap();
        }
    }

    #[test]
    fn newer_format_is_rejected_despite_unknown_fields() {
        let (_, fs) = sim();
        drop(LockedDir::lock(Arc::clone(&fs), dir()).unwrap());
        let format_path = dir().join(FORMAT_FILE);
        for (record_version, payload) in [
            (1, encode(7, &STORE)[17..].to_vec()),
            (9, Writer::new().u32(7).bytes(b"a field of format 7").finish()),
        ] {
            let mut bytes = MAGIC.to_vec();
            codec::put_record(&mut bytes, record_version, &payload);
            fs.replace(&format_path, &bytes).unwrap();
            let rejected = open(&fs, &ANY_STORE).unwrap_err();
            assert!(
                matches!(rejected, Error::NewerFormat { found: 7, supported: FORMAT_VERSION, .. }),
                "{rejected}"
            );
        }
    }

    #[test]
    fn corruption_is_never_mistaken_for_newer_format() {
        let intact = encode(1, &STORE);
        let check = |bytes: &[u8]| match decode(bytes, dir()) {
            Err(Error::Corrupt { .. }) => {}
            other => panic!("{other:?} for {bytes:?}"),
        };
        for cut in 0..intact.len() {
            check(&intact[..cut]);
        }
        check(&[&intact[..], &[0]].concat());
        for bit in 0..intact.len() * 8 {
            let mut corrupted = intact.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            check(&corrupted);
        }
        check(&encode(0, &STORE));
    }

    #[test]
    fn new_directory_has_the_version_of_its_role() {
        for (identity, version) in [(STORE, 4), (SCHEDULER, 2)] {
            let (_, fs) = sim();
            create(&fs, identity).unwrap();
            assert_eq!(read_format(&*fs, dir()).unwrap(), Some((version, identity)));
        }
    }

    #[test]
    fn store_opens_only_after_its_version_is_raised() {
        let (_, fs) = sim();
        drop(create(&fs, STORE).unwrap());
        let owner = Owner::Store { id: StoreId(4), engine: Kind::RocksDb };
        write_format(&*fs, dir(), 2, &Identity { owner, ..STORE }).unwrap();
        assert!(message(open(&fs, &ANY_STORE)).ends_with("version 2, and needs a migration"));

        for (version, stored) in [(3, 3), (4, 4), (3, 4)] {
            LockedDir::lock(Arc::clone(&fs), dir()).unwrap().raise_format(version).unwrap();
            assert_eq!(read_format(&*fs, dir()).unwrap(), Some((stored, STORE)));
        }
        open(&fs, &ANY_STORE).unwrap();
    }

    #[test]
    fn foreign_directory_is_not_modified() {
        let (sim, fs) = sim();
        fs.create_dir_all(dir()).unwrap();
        fs.open(&dir().join("notes.txt")).unwrap();
        let before = sim.operations();
        let rejected = message(LockedDir::lock(Arc::clone(&fs), dir()));
        assert!(
            rejected.contains("(found \"notes.txt\"): choose an empty directory"),
            "{rejected}"
        );
        assert_eq!(sim.operations(), before);
        let missing = LockedDir::lock(fs, Path::new("/empty")).unwrap().open(&ANY_STORE);
        let missing = message(missing);
        assert_eq!(missing, "/empty is not a data directory: it has no FORMAT file");
    }

    #[test]
    fn interrupted_creation_can_be_retried() {
        let mut rng = Rng::new(5);
        let mut unfinished = 0;
        for operations in 0.. {
            let (sim, fs) = sim();
            sim.cut_power_after(operations);
            let is_created = create(&fs, STORE).is_ok();

            for _ in 0..20 {
                let fs: Arc<dyn Fs> = Arc::new(sim.crash(&mut rng));
                let locked = LockedDir::lock(fs, dir()).unwrap();
                if locked.is_new() {
                    assert!(!is_created, "FORMAT was lost after a successful create");
                    unfinished += 1;
                    locked.create(STORE).unwrap();
                } else {
                    locked.open(&ANY_STORE).unwrap();
                }
            }
            if is_created {
                break;
            }
        }

        assert!(unfinished > 20, "too few crashes interrupted the creation");
    }

    #[test]
    fn fsync_failure_during_creation_loses_nothing() {
        for failing in 0.. {
            let (sim, fs) = sim();
            sim.fail_sync(failing);
            if create(&fs, STORE).is_ok() {
                assert!(failing > 2);
                break;
            }

            // Restart without a power failure. The new process sees the failed attempt's writes
            // through the page cache, even though they may not be on disk.
            let locked = LockedDir::lock(Arc::clone(&fs), dir()).unwrap();
            if locked.is_new() {
                locked.create(STORE).unwrap();
            } else {
                locked.open(&ANY_STORE).unwrap();
            }

            for seed in 0..20 {
                let fs: Arc<dyn Fs> = Arc::new(sim.crash(&mut Rng::new(seed)));
                open(&fs, &ANY_STORE).unwrap_or_else(|error| panic!("sync {failing}: {error}"));
            }
        }
    }

    #[test]
    fn leftovers_are_recognized_by_name() {
        for name in ["LOCK", "FORMAT.tmp", "LOG-12", "SNAPSHOT.tmp", "engine", "lost+found"] {
            assert!(is_leftover(name), "{name}");
        }
        for name in ["LOCKS", "engines", "photos", "LOG", ".git"] {
            assert!(!is_leftover(name), "{name}");
        }
    }
}
