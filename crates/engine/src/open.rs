//! Engine selection, engine options and the function that opens an engine.

use std::{path::Path, sync::Arc};

use encryption::Keyring;
use runtime::Fs;

use crate::{Engine, Error, Kind, MemoryEngine, Result, lsm::Lsm, write_buffer::WriteBuffer};

/// The compression of new SSTs. Incompressible blocks are always stored as they are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Compression {
    /// LZ4 for recent data, which is soon rewritten, and zstd for the bottom run.
    #[default]
    Auto,
    /// LZ4 for all data.
    Lz4,
    /// zstd for all data.
    Zstd,
    /// No compression.
    None,
}

/// The world that the LSM engine runs in.
#[derive(Clone)]
pub(crate) struct Environment {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) clock: Arc<dyn runtime::Clock>,
    /// Whether the engine starts threads for its background work.
    pub(crate) has_threads: bool,
}

impl Environment {
    pub(crate) fn real() -> Environment {
        use runtime::real::{RealClock, RealFs};
        Environment {
            fs: Arc::new(RealFs::new()),
            clock: Arc::new(RealClock::new()),
            has_threads: true,
        }
    }
}

/// Engine options. The memory engine ignores all options except `row_cache_bytes`. The defaults
/// suit a small machine that is shared with other workloads.
#[derive(Clone, Debug)]
pub struct Options {
    /// The capacity of the block cache.
    pub cache_bytes: u64,
    /// The capacity of the row cache, or 0 to disable it.
    pub row_cache_bytes: u64,
    /// The memory for SST indexes, filters and summaries.
    pub index_bytes: u64,
    /// The memory that the page cache can probably give to SSTs. The engine keeps new SSTs cached
    /// while all of them fit.
    pub page_cache_bytes: u64,
    /// The pacer of the disk, if other engines use it too.
    pub pacer: Option<Arc<crate::Pacer>>,
    /// The size at which the write buffer is flushed. It may use up to twice this much memory.
    pub memtable_bytes: u64,
    /// The uncompressed size of the SSTs that a compaction writes.
    pub sst_bytes: u64,
    /// The uncompressed size of a data block.
    pub block_bytes: usize,
    /// The maximum number of SSTs to keep open. Other SSTs are reopened on demand.
    pub open_files: u16,
    /// Whether to use [`File::read_cached`](runtime::File::read_cached).
    pub nowait_reads: bool,
    /// The number of compaction threads, at least 1.
    pub worker_threads: usize,
    /// The compression of new SSTs.
    pub compression: Compression,
    /// The keys that encrypt the files. The engine rewrites the files that lack the newest key.
    pub keyring: Keyring,
    /// Whether the files that the manifest does not list stay until [`Engine::delete_orphans`].
    pub keeps_orphans: bool,
    /// A sender that the engine drops once it has unlocked its directory. That happens when the last
    /// handle, snapshot or iterator is dropped, on whichever thread holds it.
    pub close_signal: Option<std::sync::mpsc::Sender<()>>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            cache_bytes: 128 << 20,
            row_cache_bytes: 64 << 20,
            index_bytes: 128 << 20,
            page_cache_bytes: 0,
            pacer: None,
            memtable_bytes: 32 << 20,
            sst_bytes: 64 << 20,
            block_bytes: 4 << 10,
            open_files: 128,
            nowait_reads: true,
            worker_threads: 2,
            compression: Compression::Auto,
            keyring: Keyring::default(),
            keeps_orphans: false,
            close_signal: None,
        }
    }
}

/// Opens an engine in `dir`, creating the directory if it is missing. The memory engine ignores
/// `dir`.
///
/// The caller must hold the data directory's lock (see [`data_dir`](crate::data_dir)), and must
/// have migrated a directory from an earlier release.
pub fn open(kind: Kind, dir: &Path, options: &Options) -> Result<Arc<dyn Engine>> {
    open_on(&(Arc::new(runtime::real::RealFs) as Arc<dyn Fs>), kind, dir, options)
}

/// Like [`open`], but the LSM engine uses `fs`, which must wrap the real file system.
pub fn open_on(
    fs: &Arc<dyn Fs>,
    kind: Kind,
    dir: &Path,
    options: &Options,
) -> Result<Arc<dyn Engine>> {
    match kind {
        Kind::Memory => Ok(Arc::new(MemoryEngine::with_row_cache(options.row_cache_bytes))),
        Kind::Lsm => open_lsm(fs, dir, options),
        Kind::RocksDb => {
            let detail = "holds a RocksDB database that has not been converted".to_owned();
            Err(Error::Mismatch { path: dir.to_owned(), detail })
        }
    }
}

fn open_lsm(fs: &Arc<dyn Fs>, dir: &Path, options: &Options) -> Result<Arc<dyn Engine>> {
    let options = Options { worker_threads: options.worker_threads.max(1), ..options.clone() };
    // SSTs are opened on demand, and the working directory may change in the meantime.
    let absolute =
        std::path::absolute(dir).map_err(|error| Error::io("engine open", dir, error))?;
    let environment = Environment { fs: Arc::clone(fs), ..Environment::real() };
    let lsm = Arc::new(Lsm::open(&environment, &absolute, &options)?);

    let Options { memtable_bytes, row_cache_bytes, .. } = options;
    let buffer = WriteBuffer::new(Environment::real(), lsm, dir, memtable_bytes, row_cache_bytes)?;
    Ok(Arc::new(buffer))
}
