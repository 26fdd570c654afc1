//! The names of the nodes' directories within a data directory.

use std::path::{Path, PathBuf};

/// Returns the directory of the `nth` (0-based) scheduler member in the data directory `data`.
pub fn scheduler_dir(data: &Path, nth: usize) -> PathBuf {
    match nth {
        0 => data.join("scheduler"),
        _ => data.join(format!("scheduler-{}", nth + 1)),
    }
}

/// Returns the directory of the `nth` (0-based) store in the data directory `data`.
pub fn store_dir(data: &Path, nth: usize) -> PathBuf {
    data.join(format!("store-{}", nth + 1))
}

/// Returns whether `dir` is named like the directory of a store or a scheduler member.
pub(crate) fn is_node_dir(dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let number = name.strip_prefix("store-").or(name.strip_prefix("scheduler-"));
    name == "scheduler" || number.is_some_and(|number| number.parse::<usize>().is_ok())
}
