//! Reads and repairs the data directory of a stopped store, for recovery.

use std::{path::Path, sync::Arc};

use config::StartError;
use encryption::MasterKeys;
use engine::{
    Engine,
    data_dir::{self, DataDir, Expected, LockedDir, Owner, Role},
};
use raft_log::{RaftLog, RaftLogWriter};
use raftstore::snapshot::Snapshots;
use runtime::{
    Clock, Fs,
    real::{RealClock, RealFs},
};
use scheduler::{Store, recovery::Survivor};
use storage::identity;
use types::{Code, StoreId};

use super::disk;
use crate::start_error;

/// Reads the inventory of the store in the directory `dir`. The store must not be running. Blocks
/// on disk I/O.
///
/// # Errors
/// Returns an error if the directory is locked, is corrupt, has a newer format, does not belong to
/// a store, or is encrypted with none of `masters`.
pub fn read_store(dir: &Path, masters: &MasterKeys) -> Result<Survivor, StartError> {
    let store = open(dir, masters)?;
    let (log, _writer) = store.open_log()?;
    let inventory =
        storage::inventory_on_disk(&*store.engine, &log).map_err(start_error::from_storage)?;
    Ok(Survivor { store: Store { id: store.id, ..Store::default() }, inventory })
}

/// Resets all replicas of the stopped store in `dir`, whose Raft log is lost or whose volume was
/// restored. An unreadable log is kept under another name. Returns the number of replicas.
///
/// # Errors
/// Returns the errors of [`read_store`].
pub fn reset_lost_logs(dir: &Path, masters: &MasterKeys) -> Result<usize, StartError> {
    let store = open(dir, masters)?;
    let (log, mut writer) = match store.open_log() {
        Err(error) if error.code() == Code::Corrupt => {
            raftstore::store::record_lost_log(&*store.engine)
                .map_err(start_error::from_raftstore)?;
            let kept = dir.join("raft.corrupt");
            RealFs.rename(&dir.join("raft"), &kept).map_err(|error| {
                StartError::new(
                    Code::DiskIo,
                    format!("cannot move the Raft log to {}: {error}", kept.display()),
                )
            })?;
            store.open_log()?
        }
        opened => opened?,
    };

    let keyring = store.log_options.keyring.clone();
    let engine = Arc::clone(&store.engine);
    let snapshots =
        Snapshots::open_with_keys(Arc::new(RealFs), &dir.join("snapshots"), engine, keyring)
            .map_err(start_error::from_raftstore)?;
    let now_ms = RealClock::new().wall_ms();
    let count = raftstore::store::recover_log(&*store.engine, &log, &snapshots, now_ms)
        .map_err(start_error::from_raftstore)?;
    writer.sync().map_err(raftstore::Error::Log).map_err(start_error::from_raftstore)?;
    if log.statistics().is_waiting_for_space {
        return Err(engine::Error::DiskFull { path: dir.to_owned() }.into());
    }

    // The scheduler may accept an old copy only after its replicas are durably reset.
    let engine = &*store.engine;
    let state = identity::load_registration_state(engine).map_err(start_error::from_storage)?;
    if let Some(mut state) = state {
        state.supersede(now_ms);
        identity::save_registration_state(engine, &state).map_err(start_error::from_storage)?;
    }
    Ok(count)
}

/// The locked directory and the engine of a stopped store.
struct StoppedStore {
    id: StoreId,
    engine: Arc<dyn Engine>,
    log_options: raft_log::Options,
    /// This field is dropped last, because it holds the lock.
    dir: DataDir,
}

impl StoppedStore {
    fn open_log(&self) -> Result<(RaftLog, RaftLogWriter), StartError> {
        RaftLog::open(Arc::new(RealFs), &self.dir.path().join("raft"), &self.log_options)
            .map_err(raftstore::Error::Log)
            .map_err(start_error::from_raftstore)
    }
}

/// Locks and opens a directory. A directory of an old release is migrated first.
fn open(dir: &Path, masters: &MasterKeys) -> Result<StoppedStore, StartError> {
    let fs: Arc<dyn Fs> = Arc::new(RealFs::new());
    if data_dir::read_identity(&*fs, dir)?.is_none() {
        let message = format!("{} is not a store data directory", dir.display());
        return Err(StartError::new(Code::DataDirMismatch, message));
    }

    let expected = Expected { role: Role::Store, cluster_id: None, api_mode: None };
    // Use only the directory's own key, because a newer one would start a rotation.
    let master = data_dir::master_key_of(&*fs, dir, masters)?;
    let mut locked = LockedDir::lock_with_keys(Arc::clone(&fs), dir, &master)?;
    let keyring = locked.open_keys()?.keyring().clone();
    let options = engine::Options {
        keyring: keyring.clone(),
        keeps_orphans: true,
        ..engine::Options::default()
    };
    migrate::run(&fs, &mut locked, &options)?;

    let data_dir_lock: DataDir = locked.open(&expected)?;
    let Owner::Store { id, engine: kind } = data_dir_lock.identity().owner else {
        unreachable!("opening the directory verified that it belongs to a store")
    };

    let engine = engine::open(kind, &dir.join("engine"), &options)?;
    let log_options =
        raft_log::Options { keyring, ..raft_log::Options::on_disk(disk::space(dir).0) };
    Ok(StoppedStore { id, engine, log_options, dir: data_dir_lock })
}
