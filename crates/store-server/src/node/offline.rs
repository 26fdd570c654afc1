//! Reads the region inventory of a stopped store from its data directory, for recovery.

use std::{path::Path, sync::Arc};

use config::StartError;
use encryption::MasterKeys;
use engine::data_dir::{self, DataDir, Expected, LockedDir, Owner, Role};
use raft_log::RaftLog;
use runtime::{Fs, real::RealFs};
use scheduler::{Store, recovery::Survivor};
use types::Code;

use super::disk;
use crate::start_error;

/// Reads the inventory of the store in the directory `dir`. The store must not be running. Blocks
/// on disk I/O.
///
/// # Errors
/// Returns an error if the directory is locked, is corrupt, has a newer format, does not belong to
/// a store, or is encrypted with none of `masters`.
pub fn read_store(dir: &Path, masters: &MasterKeys) -> Result<Survivor, StartError> {
    let fs: Arc<dyn Fs> = Arc::new(RealFs::new());
    if data_dir::read_identity(&*fs, dir)?.is_none() {
        let message = format!("{} is not a store data directory", dir.display());
        return Err(StartError::new(Code::DataDirMismatch, message));
    }

    let expected =
        Expected { role: Role::Store { engine: None }, cluster_id: None, api_mode: None };
    // Use only the directory's own key, because a newer one would start a rotation.
    let master = data_dir::master_key_of(&*fs, dir, masters)?;
    let mut locked = LockedDir::lock_with_keys(Arc::clone(&fs), dir, &master)?;
    let keyring = locked.open_keys()?.keyring().clone();
    let data_dir_lock: DataDir = locked.open(&expected)?;
    let Owner::Store { id, engine: kind } = data_dir_lock.identity().owner else {
        unreachable!("opening the directory verified that it belongs to a store")
    };

    let options = engine::Options { keyring: keyring.clone(), ..engine::Options::default() };
    let engine = engine::open(kind, &dir.join("engine"), &options)?;
    let options = raft_log::Options { keyring, ..raft_log::Options::on_disk(disk::space(dir).0) };
    let (log, _writer) = RaftLog::open(fs, &dir.join("raft"), &options)
        .map_err(raftstore::Error::Log)
        .map_err(start_error::from_raftstore)?;
    let inventory =
        storage::inventory_on_disk(&*engine, &log).map_err(start_error::from_storage)?;
    Ok(Survivor { store: Store { id, ..Store::default() }, inventory })
}
