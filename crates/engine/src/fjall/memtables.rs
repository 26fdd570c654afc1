//! Enforces the memory limit for all memtables combined.
//!
//! fjall only limits each memtable separately, and its accounting underestimates the memory used by
//! small keys and values. Each column family can also have several sealed memtables waiting to be
//! flushed.

use ::fjall::AbstractTree;

use super::{Core, FjallEngine};
use crate::{ColumnFamily, Result};

impl Core {
    /// Returns the estimated memory use of all memtables. fjall underestimates the memory used by
    /// small keys and values, so its figure is multiplied by 1.5 to match their actual use.
    fn memtable_memory(&self) -> u64 {
        self.database.write_buffer_size() / 2 * 3
    }

    fn is_memtable_sealed(&self) -> bool {
        self.keyspaces.iter().any(|keyspace| 0 < keyspace.sealed_memtable_count())
    }

    fn largest_memtable(&self) -> (u64, ColumnFamily) {
        let sizes = ColumnFamily::ALL.map(|cf| {
            let size = self.keyspace(cf).tree.active_memtable().size();
            (size, cf)
        });
        sizes.into_iter().max_by_key(|(size, _)| *size).unwrap_or((0, ColumnFamily::Default))
    }
}

impl FjallEngine {
    /// Enforces the limit on the combined memory use of all memtables. Once memory use exceeds two
    /// thirds of the limit, this method starts flushing the largest memtable. If memory use exceeds
    /// the limit, it blocks until flushes have freed enough memory. The caller must hold
    /// `write_lock`.
    pub(super) fn bound_memtables(&self) -> Result<()> {
        let (core, limit) = (&*self.core, self.core.memtables_bytes);
        loop {
            core.wait_until(|| core.memtable_memory() <= limit || !core.is_memtable_sealed())?;
            if core.memtable_memory() <= limit / 3 * 2 || core.is_memtable_sealed() {
                return Ok(());
            }
            let (size, cf) = core.largest_memtable();
            if size == 0 {
                return Ok(());
            }
            self.rotate_memtables(&[cf])?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Engine, Options, WriteBatch};

    #[test]
    fn memtables_are_flushed_within_memory_limit() {
        const VALUE: usize = 64 << 10;
        let dir = tempfile::tempdir().unwrap();
        let memtables_bytes = 3 << 20;
        let options = Options { memtable_bytes: 256 << 20, memtables_bytes, ..Options::default() };
        let engine = FjallEngine::open(dir.path(), &options).unwrap();
        let mut peak = 0;
        for number in 0..64_u8 {
            let mut batch = WriteBatch::new();
            for cf in ColumnFamily::ALL {
                batch.put(cf, vec![number], vec![number; VALUE]);
            }
            engine.write(batch).unwrap();
            peak = peak.max(engine.core.memtable_memory());
        }
        let batch = (2 * ColumnFamily::ALL.len() * VALUE) as u64;
        assert!((1 << 20) < peak && peak <= memtables_bytes + batch, "{peak} bytes");
        let snapshot = engine.snapshot().unwrap();
        for (number, cf) in (0..64).flat_map(|number| ColumnFamily::ALL.map(|cf| (number, cf))) {
            let found = snapshot.get(cf, &[number]).unwrap();
            assert_eq!(found.unwrap(), vec![number; VALUE]);
        }
    }
}
