//! Engine selection, engine options and the function that opens an engine.

use std::{path::Path, sync::Arc};

use encryption::Keyring;
use runtime::Fs;

use crate::{Engine, Format, Kind, MemoryEngine, Result, data_dir::DataDir};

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

/// The world that an on-disk engine runs in.
#[cfg(any(feature = "fjall", feature = "rocksdb"))]
#[derive(Clone)]
pub(crate) struct Environment {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) clock: Arc<dyn runtime::Clock>,
    /// Whether the engine starts threads for its background work.
    pub(crate) has_threads: bool,
}

#[cfg(any(feature = "fjall", feature = "rocksdb"))]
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
    /// The capacity of the row cache, or 0 to disable it. RocksDB only has a row cache if it has a
    /// write buffer.
    pub row_cache_bytes: u64,
    /// The memory for SST indexes, filters and summaries. Only the default engine uses this option.
    pub index_bytes: u64,
    /// The memory that the page cache can probably give to SSTs. Only the default engine uses this
    /// option. It keeps new SSTs cached while all of them fit.
    pub page_cache_bytes: u64,
    /// The pacer of the disk, if other engines use it too. Only the default engine uses this option.
    pub pacer: Option<Arc<crate::Pacer>>,
    /// The size at which a memtable is flushed. The default engine's only memtable is its write
    /// buffer, which may use up to twice this much memory. RocksDB has a few memtables per column
    /// family.
    pub memtable_bytes: u64,
    /// The uncompressed size of the SSTs that a compaction writes. Only the default engine uses
    /// this option.
    pub sst_bytes: u64,
    /// The uncompressed size of a data block. Only the default engine uses this option.
    pub block_bytes: usize,
    /// The size of the write buffer in front of RocksDB, or 0 for none. The buffer may use up to
    /// twice this much memory.
    pub write_buffer_bytes: u64,
    /// The maximum number of SSTs to keep open. Other SSTs are reopened on demand.
    pub open_files: u16,
    /// Whether to use [`File::read_cached`](runtime::File::read_cached). Only the default engine does.
    pub nowait_reads: bool,
    /// The number of compaction threads, at least 1.
    pub worker_threads: usize,
    /// The compression of new SSTs.
    pub compression: Compression,
    /// The format of a new engine. An engine keeps its format until [`Engine::finalize_upgrade`].
    pub format: Format,
    /// The rate limit for flush and compaction I/O in bytes per second, or 0 for no limit.
    /// Unthrottled background I/O slows down concurrent fsyncs. Only RocksDB enforces this limit.
    pub sst_bytes_per_second: u64,
    /// The keys that encrypt the files. Only the default engine supports encryption. With a key, it
    /// switches to [`Format::Compressed`], and rewrites the files that do not have the newest key.
    pub keyring: Keyring,
    /// Whether the files that the manifest does not list stay until [`Engine::delete_orphans`].
    /// Only the default engine uses this option.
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
            write_buffer_bytes: 0,
            open_files: 128,
            nowait_reads: true,
            worker_threads: 2,
            compression: Compression::Auto,
            format: Format::NEWEST,
            sst_bytes_per_second: 64 << 20,
            keyring: Keyring::default(),
            keeps_orphans: false,
            close_signal: None,
        }
    }
}

/// Opens an engine in `dir`, creating the directory if it is missing. The memory engine ignores
/// `dir`.
///
/// The caller must hold the data directory's lock, and must have checked that the directory was
/// created for the engine `kind` (see [`data_dir`](crate::data_dir)).
pub fn open(kind: Kind, dir: &Path, options: &Options) -> Result<Arc<dyn Engine>> {
    open_on(&(Arc::new(runtime::real::RealFs) as Arc<dyn Fs>), kind, dir, options)
}

/// Like [`open`], but the default engine uses `fs`, which must wrap the real file system.
pub fn open_on(
    fs: &Arc<dyn Fs>,
    kind: Kind,
    dir: &Path,
    options: &Options,
) -> Result<Arc<dyn Engine>> {
    #[cfg(any(feature = "fjall", feature = "rocksdb"))]
    let buffered = |engine: Arc<dyn Engine>, bytes| -> Result<Arc<dyn Engine>> {
        let rows = options.row_cache_bytes;
        Ok(Arc::new(crate::write_buffer::WriteBuffer::new(
            Environment::real(),
            engine,
            dir,
            bytes,
            rows,
        )?))
    };
    match kind {
        Kind::Memory => Ok(Arc::new(MemoryEngine::with_row_cache(options.row_cache_bytes))),
        Kind::RocksDb if options.keyring.is_enabled() => {
            let detail = "cannot be encrypted with the engine rocksdb".to_owned();
            Err(crate::Error::Mismatch { path: dir.to_owned(), detail })
        }
        #[cfg(feature = "fjall")]
        Kind::Lsm => {
            let options =
                Options { worker_threads: options.worker_threads.max(1), ..options.clone() };
            // SSTs are opened on demand, and the working directory may change in the meantime.
            let absolute = std::path::absolute(dir);
            let dir = absolute.map_err(|error| crate::Error::io("engine open", dir, error))?;
            let environment = Environment { fs: Arc::clone(fs), ..Environment::real() };
            let lsm = crate::lsm::Lsm::open(&environment, &dir, &options)?;
            buffered(Arc::new(lsm), options.memtable_bytes)
        }
        #[cfg(feature = "rocksdb")]
        Kind::RocksDb => {
            let engine = Arc::new(crate::rocksdb::RocksEngine::open(dir, options)?);
            match options.write_buffer_bytes {
                0 => Ok(engine),
                bytes => buffered(engine, bytes),
            }
        }
        #[cfg(not(all(feature = "fjall", feature = "rocksdb")))]
        kind => {
            let _ = (fs, dir, options);
            Err(crate::Error::NotBuilt { kind })
        }
    }
}

/// Raises a store's directory and its `engine` to `format`. Never lowers either of them.
///
/// `FORMAT` changes first, so that an earlier release reports a newer format instead of a corrupt
/// engine. After a crash between the two steps, this function must be called again.
pub fn finalize_upgrade(
    dir: &DataDir,
    fs: &dyn Fs,
    engine: &dyn Engine,
    format: Format,
) -> Result<()> {
    dir.raise_format(fs, format)?;
    engine.finalize_upgrade(format)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_succeeds_or_names_missing_feature() {
        let dir = tempfile::tempdir().unwrap();
        let built = [true, cfg!(feature = "fjall"), cfg!(feature = "rocksdb")];
        for (kind, is_built) in Kind::ALL.into_iter().zip(built) {
            match open(kind, &dir.path().join(kind.name()), &Options::default()) {
                Ok(engine) => {
                    assert!(is_built);
                    engine.sync().unwrap();
                }
                Err(error) => {
                    assert!(!is_built, "{error}");
                    assert!(error.to_string().contains(&format!("--features {kind}")), "{error}");
                }
            }
        }
    }
}
