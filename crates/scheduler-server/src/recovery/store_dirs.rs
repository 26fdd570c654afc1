//! What a store has that does not run, from its folder.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use engine::data_dir::{self, DataDir, Expected, LockedDir, Owner, Role};
use raft_log::RaftLog;
use runtime::{Fs, real::RealFs};
use scheduler::{Store, recovery::Survivor};
use types::{Code, StoreId};

use crate::{StartError, disk};

/// The folders of stores in the data directory `data`, and whose they are.
///
/// # Errors
/// A folder can't be read.
pub fn stores_in(data: &Path) -> Result<Vec<(PathBuf, StoreId)>, StartError> {
    let fs = RealFs::new();
    let found = stores(&fs, data)?;
    Ok(found.into_iter().map(|(path, id, _)| (path, id)).collect())
}

/// The same, and their clusters.
pub(super) fn stores(
    fs: &dyn Fs,
    data: &Path,
) -> Result<Vec<(PathBuf, StoreId, types::ClusterId)>, StartError> {
    let mut stores = Vec::new();
    for nth in 1.. {
        let path = data.join(format!("store-{nth}"));
        let Some(identity) = data_dir::look(fs, &path)? else { break };
        if let Owner::Store { id, .. } = identity.owner {
            stores.push((path, id, identity.cluster_id));
        }
    }
    Ok(stores)
}

/// Reads what the store in the folder `dir` has. Its process must not run. Blocks.
///
/// # Errors
/// The folder is in use, damaged, of a newer format, or no store's.
pub fn read_store(dir: &Path) -> Result<Survivor, StartError> {
    let fs: Arc<dyn Fs> = Arc::new(RealFs::new());
    if data_dir::look(&*fs, dir)?.is_none() {
        let message = format!("{} is not the folder of a store", dir.display());
        return Err(StartError::new(Code::DataDirMismatch, message));
    }
    let expected =
        Expected { role: Role::Store { engine: None }, cluster_id: None, api_mode: None };
    let held: DataDir = LockedDir::lock(Arc::clone(&fs), dir)?.open(&expected)?;
    let Owner::Store { id, engine: kind } = held.identity().owner else {
        unreachable!("the owner was compared with what was expected")
    };
    let engine = engine::open(kind, &dir.join("engine"), &engine::Options::default())?;
    let options = raft_log::Options::on_disk(disk::space(dir).0);
    let (log, _writer) =
        RaftLog::open(fs, &dir.join("raft"), &options).map_err(raftstore::Error::Log)?;
    let inventory = storage::inventory_on_disk(&*engine, &log)?;
    Ok(Survivor { store: Store { id, ..Store::default() }, inventory })
}
