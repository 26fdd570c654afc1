//! Finds the store directories in a data directory.

use std::path::{Path, PathBuf};

use config::StartError;
use disk::data_dir::{self, Owner};
use runtime::{Fs, real::RealFs};
use types::StoreId;

/// Returns the path and store ID of each store directory in the data directory `data`.
///
/// # Errors
/// Fails if a directory cannot be read.
pub fn stores_in(data: &Path) -> Result<Vec<(PathBuf, StoreId)>, StartError> {
    let fs = RealFs::new();
    let found = stores(&fs, data)?;
    Ok(found.into_iter().map(|(path, id, _)| (path, id)).collect())
}

/// Like [`stores_in`], but also returns each store's cluster ID.
pub(super) fn stores(
    fs: &dyn Fs,
    data: &Path,
) -> Result<Vec<(PathBuf, StoreId, types::ClusterId)>, StartError> {
    let mut stores = Vec::new();
    for nth in 0.. {
        let path = config::store_dir(data, nth);
        let Some(identity) = data_dir::read_identity(fs, &path)? else { break };
        if let Owner::Store { id, .. } = identity.owner {
            stores.push((path, id, identity.cluster_id));
        }
    }
    Ok(stores)
}
