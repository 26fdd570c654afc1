//! The LSM engine without threads, for deterministic simulation.

use std::{path::Path, sync::Arc};

use runtime::{Clock, Fs};

use crate::{Engine, Options, Result, lsm::Lsm, open::Environment, write_buffer::WriteBuffer};

/// The write buffer and the LSM tree, with a caller that runs their background work in steps. A
/// write that would stall runs that work itself. Dropping the engine does no I/O, like a kill.
///
/// No call waits for disk space. On a full disk, a write exceeds the buffer's capacity, so the
/// caller should check [`Engine::would_block`]. A sync fails with `DiskFull`, and can be repeated.
#[derive(Debug)]
pub struct ManualEngine {
    buffer: Arc<WriteBuffer>,
    lsm: Arc<Lsm>,
}

/// A kind of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Work {
    /// Freezes a full write buffer, writes a frozen or idle one, or releases replaced SSTs.
    Flush,
    /// Merges or commits a compaction step in each column family.
    Compact,
    /// Deletes replaced SSTs.
    DeleteFiles,
}

impl ManualEngine {
    /// Opens or creates an engine in `dir`.
    pub fn open(
        fs: Arc<dyn Fs>,
        clock: Arc<dyn Clock>,
        dir: &Path,
        options: &Options,
    ) -> Result<ManualEngine> {
        let env = Environment { fs, clock, has_threads: false };
        let lsm = Arc::new(Lsm::open(&env, dir, options)?);
        let buffer = WriteBuffer::new(
            env,
            lsm.clone(),
            dir,
            options.memtable_bytes,
            options.row_cache_bytes,
        )?;
        Ok(ManualEngine { buffer: Arc::new(buffer), lsm })
    }

    /// Returns a handle for reads and writes.
    pub fn engine(&self) -> Arc<dyn Engine> {
        self.buffer.clone()
    }

    /// Describes the first invariant that the LSM tree violates, if any. This does no I/O.
    pub fn check_invariants(&self) -> Result<(), String> {
        self.lsm.check_invariants()
    }

    /// Runs one step of `work`. Returns false if none was due.
    pub fn step(&self, work: Work) -> Result<bool> {
        self.buffer.check_poison()?;
        match work {
            Work::Flush => self.buffer.step(),
            Work::Compact => self.lsm.advance_compactions(),
            Work::DeleteFiles => Ok(self.lsm.delete_replaced_files()),
        }
    }
}
