//! Bulk loading. The LSM engine ingests a large load as SSTs. Other loads are written in ordinary
//! batches.

use types::{Bytes, limits};

use crate::{ColumnFamily, Engine, Result, WriteBatch};

/// An iterator over key-value pairs in key order.
pub type Pairs<'a> = dyn Iterator<Item = (Bytes, Bytes)> + 'a;

/// A load of fewer than this many bytes is not ingested. Ingestion forces a flush, and many small
/// SSTs would slow down reads.
pub(crate) const INGEST_BYTES_MIN: usize = 2 << 20;

/// Writes pairs in batches of bounded size.
pub(crate) fn write<E: Engine + ?Sized>(
    engine: &E,
    cf: ColumnFamily,
    pairs: &mut Pairs<'_>,
) -> Result<()> {
    let mut batch = WriteBatch::new();
    for (key, value) in pairs {
        batch.put(cf, key, value);
        if batch.bytes() >= limits::WRITE_BATCH_BYTES_MAX {
            engine.write(std::mem::take(&mut batch))?;
        }
    }
    engine.write(batch)
}

/// Passes all pairs to `ingest` if they reach `bytes_min`, and writes them in a batch otherwise.
pub(crate) fn write_or_ingest(
    engine: &dyn Engine,
    cf: ColumnFamily,
    pairs: &mut Pairs<'_>,
    bytes_min: usize,
    ingest: impl FnOnce(&mut Pairs<'_>) -> Result<()>,
) -> Result<()> {
    let mut first_pairs = Vec::new();
    let mut bytes = 0;
    while bytes < bytes_min {
        let Some((key, value)) = pairs.next() else {
            return write(engine, cf, &mut first_pairs.into_iter());
        };
        bytes += key.len() + value.len();
        first_pairs.push((key, value));
    }
    ingest(&mut first_pairs.into_iter().chain(pairs))
}
