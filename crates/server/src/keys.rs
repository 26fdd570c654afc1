//! Checks the master keys against a data directory, before any node of the process starts.

use config::{Config, Roles, StartError};
use disk::data_dir;
use runtime::real::RealFs;

/// Checks that the configured keys decrypt every store and scheduler that the process will run.
/// Changes no file, so one node cannot start a rotation that fails on the next.
///
/// Other directories do not count, because no rotation reaches them.
///
/// # Errors
/// Returns an error if the key file is invalid, or if a key or a `KEYS` file is missing.
pub fn check_master_keys(config: &Config, roles: Roles) -> Result<(), StartError> {
    if config.is_in_memory() {
        return Ok(());
    }
    let masters = config.master_keys()?;

    let data = &config.node.data_dir;
    let mut dirs = Vec::new();
    if roles.scheduler {
        dirs.extend((0..config.node.schedulers).map(|nth| config::scheduler_dir(data, nth)));
    }
    if roles.store {
        dirs.extend((0..config.node.stores).map(|nth| config::store_dir(data, nth)));
    }

    // Each node reports all other faults of its directory when it opens that directory.
    let fs = RealFs::new();
    for dir in dirs {
        let found = data_dir::master_key_of(&fs, &dir, &masters);
        if let Err(error @ disk::Error::Undecryptable { .. }) = found {
            return Err(error.into());
        }
    }
    Ok(())
}
