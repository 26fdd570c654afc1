//! Checks the master keys against a data directory, before any node of the process starts.

use config::{Config, StartError};
use disk::data_dir;
use runtime::{Fs as _, real::RealFs};

/// Checks that the configured keys decrypt every store and scheduler in the data directory. Changes no
/// file, so one node cannot start a rotation that fails on the next.
///
/// # Errors
/// Returns an error if the key file is invalid, or if a key or a `KEYS` file is missing.
pub fn check_master_keys(config: &Config) -> Result<(), StartError> {
    if config.is_in_memory() {
        return Ok(());
    }
    let masters = config.master_keys()?;

    // Each node reports all other faults of its directory when it opens that directory.
    let fs = RealFs::new();
    for dir in fs.list(&config.node.data_dir).unwrap_or_default() {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        let number = name.strip_prefix("store-").or(name.strip_prefix("scheduler-"));
        let is_node = name == "scheduler" || number.is_some_and(|n| n.parse::<usize>().is_ok());
        if is_node
            && let Err(error @ disk::Error::Undecryptable { .. }) =
                data_dir::master_key_of(&fs, &dir, &masters)
        {
            return Err(error.into());
        }
    }
    Ok(())
}
