//! Range deletion for engines that only support point deletes.

use types::{KeyRange, limits::DELETE_RANGE_BATCH_BYTES};

use crate::{ColumnFamily, Engine, Result, WriteBatch};

/// Deletes every key currently in `range`, in batches of bounded size.
pub(crate) fn by_key<E: Engine + ?Sized>(
    engine: &E,
    cf: ColumnFamily,
    range: &KeyRange,
) -> Result<()> {
    let mut iter = engine.snapshot()?.iter(cf, range)?;
    let mut more = iter.seek_to_first()?;
    while more {
        let mut batch = WriteBatch::new();
        while more && batch.bytes() < DELETE_RANGE_BATCH_BYTES {
            batch.delete(cf, iter.key_bytes());
            more = iter.next()?;
        }
        engine.write(batch)?;
    }
    Ok(())
}
