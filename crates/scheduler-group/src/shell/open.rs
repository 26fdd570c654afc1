//! Opens a scheduler's data directory, and finishes any change to it that a crash interrupted.

use std::{path::Path, sync::Arc};

use disk::data_dir::{DataDir, Expected, LockedDir, Role};
use encryption::{DirKeys, Keyring, MasterKeys};
use runtime::{Clock, Fs, Rng};
use scheduler::{Error, LogPosition, Result, Scheduler};
use types::{ApiMode, ClusterId};

use super::{Options, create, recover};
use crate::{PersistedState, storage::Storage};

/// A locked data directory and its contents.
pub(super) struct Opened {
    pub(super) data_dir: DataDir,
    pub(super) persisted: PersistedState,
    pub(super) storage: Storage,
}

/// Returns the committed state in `dir`, without locking or changing the directory.
///
/// # Errors
/// Returns `Storage` if the files are missing, corrupt or undecryptable.
pub fn read_state(fs: &dyn Fs, dir: &Path, masters: &MasterKeys) -> Result<Scheduler> {
    let keys = DirKeys::read(fs, dir, masters);
    let keys = keys.map_err(|error| disk::Error::undecryptable(dir, error))?;
    let keyring = keys.map(|set| set.keyring()).unwrap_or_default();

    let records = Storage::read_committed(fs, dir, &keyring)?;
    let position = LogPosition(records.len() as u64);
    let corrupt = |detail| disk::Error::Corrupt { path: dir.to_owned(), detail };
    Ok(Scheduler::recover(records, position).map_err(corrupt)?)
}

/// Locks and opens `dir`. Creates a new cluster if the directory is empty.
pub(super) fn open_directory(
    fs: Arc<dyn Fs>,
    clock: &dyn Clock,
    dir: &Path,
    options: &mut Options,
) -> Result<Opened> {
    let mut locked = LockedDir::lock_with_keys(Arc::clone(&fs), dir, &options.master_keys)?;
    let keys = locked.open_keys()?;
    let opened = open_locked(fs, clock, locked, keys.keyring(), options)?;

    // Opening the log has rewritten all files with the newest key.
    keys.retire_old_keys().map_err(|error| disk::Error::undecryptable(dir, error))?;
    Ok(opened)
}

fn open_locked(
    fs: Arc<dyn Fs>,
    clock: &dyn Clock,
    locked: LockedDir,
    keyring: &Keyring,
    options: &mut Options,
) -> Result<Opened> {
    let dir = &locked.path().to_owned();
    if !locked.is_new() {
        return open_existing(&fs, locked, dir, keyring, options);
    }
    if Storage::is_initialized(&*fs, dir)? {
        return open_without_format(fs, locked, dir, keyring, options);
    }

    let cluster_id = generate_cluster_id(clock, &mut options.rng);
    let scheduler = Scheduler::new(cluster_id, options.api_mode);
    let (data_dir, storage) = create::init_directory(
        fs,
        locked,
        &scheduler,
        options.member.id,
        options.log_bytes,
        keyring,
    )?;
    let persisted = PersistedState { scheduler, group: None };
    Ok(Opened { data_dir, persisted, storage })
}

/// Opens a directory that has a `FORMAT` file, and checks that file against the recovered state.
fn open_existing(
    fs: &Arc<dyn Fs>,
    locked: LockedDir,
    dir: &Path,
    keyring: &Keyring,
    options: &Options,
) -> Result<Opened> {
    let expected = Expected { role: Role::Scheduler, cluster_id: None, api_mode: None };
    let mut data_dir = locked.open(&expected)?;
    let (persisted, storage) =
        recover(Arc::clone(fs), data_dir.path(), options.log_bytes, keyring)?;
    let identity = *data_dir.identity();
    let state = &persisted.scheduler;

    // The process may have stopped after the first store chose the API mode but before
    // FORMAT was updated.
    let was_interrupted = identity.api_mode == ApiMode::V1 && state.api_mode() != ApiMode::V1;
    let api_modes_match =
        state.api_mode() == identity.api_mode || was_interrupted || state.can_choose_api_mode();
    if state.cluster_id() != identity.cluster_id || !api_modes_match {
        let detail = format!(
            "SNAPSHOT (cluster {}, API mode {}) does not match FORMAT (cluster {}, API \
             mode {})",
            state.cluster_id(),
            state.api_mode(),
            identity.cluster_id,
            identity.api_mode
        );
        return Err(disk::Error::Corrupt { path: dir.to_owned(), detail }.into());
    }
    if was_interrupted {
        data_dir.set_api_mode(&**fs, state.api_mode())?;
    }

    let api_mode = (!options.adopts_api_mode).then_some(options.api_mode);
    data_dir.check(&Expected { api_mode, ..expected })?;
    Ok(Opened { data_dir, persisted, storage })
}

/// Opens a directory that has a snapshot but no `FORMAT` file, and writes that file.
///
/// Either creation was interrupted just before writing `FORMAT`, or the file was deleted. The
/// directory is never reinitialized, since it may hold the ID and TSO windows of a live cluster.
fn open_without_format(
    fs: Arc<dyn Fs>,
    locked: LockedDir,
    dir: &Path,
    keyring: &Keyring,
    options: &Options,
) -> Result<Opened> {
    let (persisted, storage) = recover(fs, dir, options.log_bytes, keyring)?;
    if persisted.scheduler.api_mode() != options.api_mode && !options.adopts_api_mode {
        let cluster = persisted.scheduler.api_mode();
        let request = options.api_mode;
        return Err(Error::ApiModeMismatch { cluster, request });
    }
    if persisted.group.is_some() {
        let detail = "contains the state of a scheduler group member but no FORMAT file with its \
             member id: remove that member from the group, delete this directory, and \
             join again";
        let path = dir.to_owned();
        let detail = detail.to_owned();
        return Err(disk::Error::Mismatch { path, detail }.into());
    }

    let identity = create::identity(&persisted.scheduler, options.member.id);
    let data_dir = locked.create(identity)?;
    Ok(Opened { data_dir, persisted, storage })
}

/// Generates a cluster ID as PD does, from the Unix time in seconds and 32 random bits. The ID is
/// unique without coordination and is never 0.
fn generate_cluster_id(clock: &dyn Clock, rng: &mut Rng) -> ClusterId {
    let seconds = clock.wall().as_secs() & u64::from(u32::MAX);
    ClusterId((seconds << 32 | rng.range(0..=u64::from(u32::MAX))).max(1))
}
