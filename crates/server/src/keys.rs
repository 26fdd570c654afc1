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

    let mut names = Vec::new();
    if roles.scheduler {
        names.push("scheduler".to_owned());
        names.extend((2..=config.node.schedulers).map(|number| format!("scheduler-{number}")));
    }
    if roles.store {
        names.extend((1..=config.node.stores).map(|number| format!("store-{number}")));
    }

    // Each node reports all other faults of its directory when it opens that directory.
    let fs = RealFs::new();
    for name in names {
        let found = data_dir::master_key_of(&fs, &config.node.data_dir.join(name), &masters);
        if let Err(error @ disk::Error::Undecryptable { .. }) = found {
            return Err(error.into());
        }
    }
    Ok(())
}
