//! Creates a scheduler's data directory before its first start.

use std::{path::Path, sync::Arc};

use disk::data_dir::{self, DataDir, Identity, LockedDir, Owner};
use encryption::{DirKeys, Keyring, MasterKeys};
use runtime::Fs;
use scheduler::{Result, Scheduler};
use types::{ApiMode, ClusterId, limits::SCHEDULER_LOG_BYTES};

use super::{Options, recover};
use crate::storage::Storage;

/// Returns whether `dir` contains a scheduler's data. A directory whose creation was interrupted
/// just before writing `FORMAT` also counts.
///
/// # Errors
/// Returns `Storage` if the directory cannot be read, or its `FORMAT` file is corrupt or has a
/// newer version.
pub fn exists(fs: &dyn Fs, dir: &Path) -> Result<bool> {
    Ok(data_dir::read_identity(fs, dir)?.is_some() || Storage::is_initialized(fs, dir)?)
}

/// Atomically and durably writes the state of `scheduler` to `dir`. The next start in `dir` loads
/// this state.
///
/// # Errors
/// Returns `Storage` if another process has locked the directory or an I/O operation fails. Also
/// returns `Storage` if the directory already contains a scheduler's data. That data is left
/// untouched.
pub fn create(
    fs: Arc<dyn Fs>,
    dir: &Path,
    scheduler: &Scheduler,
    masters: &MasterKeys,
) -> Result<()> {
    let mut locked = LockedDir::lock_with_keys(Arc::clone(&fs), dir, masters)?;
    let member_id = Options::MEMBER_ID;
    if locked.is_new() && !Storage::is_initialized(&*fs, dir)? {
        let keys = locked.open_keys()?;
        let log_bytes = SCHEDULER_LOG_BYTES;
        return init_directory(fs, locked, scheduler, member_id, log_bytes, keys.keyring())
            .map(drop);
    }

    // Reading existing data must not start a rotation.
    let keys = DirKeys::read(&*fs, dir, masters);
    let keys = keys.map_err(|error| disk::Error::undecryptable(dir, error))?;
    let keyring = keys.map(|set| set.keyring()).unwrap_or_default();
    let existing =
        recover(fs, dir, SCHEDULER_LOG_BYTES, &keyring).map(|(existing, _)| existing.scheduler);
    if let Ok(existing) = &existing
        && locked.is_new()
        && existing.cluster_id() == scheduler.cluster_id()
        && existing.all_keyspaces(0, 1).value == scheduler.all_keyspaces(0, 1).value
        && !has_state_from_backup(existing)
        && !has_state_from_backup(scheduler)
    {
        // An earlier call was interrupted just before writing FORMAT.
        return Ok(locked.create(identity(existing, member_id)).map(drop)?);
    }

    let contents = match existing {
        Ok(existing) if existing.is_bootstrapped().value => {
            format!("the scheduler of cluster {}", existing.cluster_id())
        }
        Ok(existing) => format!(
            "the scheduler of cluster {}, which no store has joined yet",
            existing.cluster_id()
        ),
        Err(error) => format!("unreadable scheduler data ({error})"),
    };
    let detail = format!("already contains {contents}: move it away first");
    Err(disk::Error::Mismatch { path: dir.to_owned(), detail }.into())
}

/// Returns whether a rebuilt scheduler has keyspaces or policies. An interrupted rebuild is then not
/// resumed, because its backup may have been a different one.
fn has_state_from_backup(scheduler: &Scheduler) -> bool {
    !scheduler.all_keyspaces(1, 1).value.is_empty()
        || !scheduler.rule_bundles().value.is_empty()
        || !scheduler.label_rules().value.is_empty()
        || scheduler.etcd_data_bytes() > 0
}

/// Prepares `dir` for a member that was added to a group with
/// [`Replicated::add_member`](crate::Replicated::add_member). The member will receive its
/// state as a snapshot from the leader.
///
/// # Errors
/// Returns the same errors as [`create`].
pub fn create_joining(
    fs: Arc<dyn Fs>,
    dir: &Path,
    cluster_id: ClusterId,
    api_mode: ApiMode,
    member_id: u64,
    masters: &MasterKeys,
) -> Result<()> {
    let locked = LockedDir::lock_with_keys(Arc::clone(&fs), dir, masters)?;
    if locked.is_new() && Storage::is_initialized(&*fs, dir)? {
        let detail = "already contains scheduler data: move it away first".to_owned();
        return Err(disk::Error::Mismatch { path: dir.to_owned(), detail }.into());
    }

    let scheduler = Scheduler::new(cluster_id, api_mode);
    if !locked.is_new() {
        // The directory is already in use, so `locked.create` fails. Call it for its error message,
        // which names the directory's current owner.
        return Ok(locked.create(identity(&scheduler, member_id)).map(drop)?);
    }
    Storage::create_joining(fs, dir, &scheduler.snapshot(), SCHEDULER_LOG_BYTES)?;
    Ok(locked.create(identity(&scheduler, member_id)).map(drop)?)
}

/// Initializes an empty directory with the state of `scheduler`.
pub(super) fn init_directory(
    fs: Arc<dyn Fs>,
    locked: LockedDir,
    scheduler: &Scheduler,
    member_id: u64,
    log_bytes: u64,
    keyring: &Keyring,
) -> Result<(DataDir, Storage)> {
    let records = scheduler.snapshot();
    let position = scheduler.position();
    let storage = Storage::create_with_keys(
        fs,
        locked.path(),
        &records,
        position,
        log_bytes,
        keyring.clone(),
    )?;
    let data_dir = locked.create(identity(scheduler, member_id))?;
    Ok((data_dir, storage))
}

/// Returns the identity to store in the directory's `FORMAT` file.
pub(super) fn identity(scheduler: &Scheduler, member_id: u64) -> Identity {
    let cluster_id = scheduler.cluster_id();
    let api_mode = scheduler.api_mode();
    Identity { cluster_id, api_mode, owner: Owner::Scheduler { id: member_id } }
}
