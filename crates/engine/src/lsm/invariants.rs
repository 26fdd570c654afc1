//! The invariants of a version. Checking them does no I/O, and takes time linear in the slices.
//!
//! The simulator checks the current version as it runs. The engine checks each version that it
//! loads, because a checksum only shows that a file is unchanged, not that it was correct.

use super::{Version, files::Files, run::Slice};
use crate::ColumnFamily;

/// Describes the first invariant that `version` violates, if any.
pub(super) fn check_invariants(version: &Version, files: &Files) -> Result<(), String> {
    for (cf, runs) in ColumnFamily::ALL.into_iter().zip(version) {
        runs.check_invariants()
            .and_then(|()| runs.slices().try_for_each(|slice| check_slice(slice, cf, files)))
            .map_err(|violation| format!("column family {}: {violation}", cf.name()))?;
    }
    Ok(())
}

/// Checks that a slice fits its column family and the state of the engine.
fn check_slice(slice: &Slice, cf: ColumnFamily, files: &Files) -> Result<(), String> {
    let table = &slice.table;
    let (id, table_cf) = table.key();
    if table_cf != cf {
        return Err(format!("{table:?} belongs to column family {}", table_cf.name()));
    }

    // A later flush would overwrite the file, or give newer entries a lower sequence number.
    if !files.is_allocated(id.max(table.properties.sequence_max)) {
        return Err(format!("{table:?} has an unallocated ID or sequence number"));
    }
    Ok(())
}
