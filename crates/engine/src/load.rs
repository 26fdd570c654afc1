//! Bulk loading. The first pairs are written in ordinary batches, and on-disk engines ingest the
//! rest as SSTs.

use types::{Bytes, limits};

use crate::{ColumnFamily, Engine, Result, WriteBatch};

/// An iterator over key-value pairs in key order.
pub type Pairs<'a> = dyn Iterator<Item = (Bytes, Bytes)> + 'a;

/// A bulk load writes this many bytes in ordinary batches before it switches to SST ingestion. The
/// threshold keeps small loads from creating many small SSTs, which would slow down reads.
#[cfg(any(feature = "fjall", feature = "rocksdb"))]
pub(crate) const INGEST_THRESHOLD_BYTES: usize = 8 << 20;

/// Writes pairs in batches until about `max_bytes` have been written. Returns true if `pairs` is
/// exhausted.
pub(crate) fn write<E: Engine + ?Sized>(
    engine: &E,
    cf: ColumnFamily,
    pairs: &mut Pairs<'_>,
    max_bytes: usize,
) -> Result<bool> {
    let mut written = 0;
    while written < max_bytes {
        let mut batch = WriteBatch::new();
        while batch.bytes() < limits::WRITE_BATCH_BYTES_MAX {
            let Some((key, value)) = pairs.next() else {
                engine.write(batch)?;
                return Ok(true);
            };
            batch.put(cf, key, value);
        }
        written += batch.bytes();
        engine.write(batch)?;
    }
    Ok(false)
}
