//! Runs the contract suite against every engine compiled into this build.

use std::sync::Arc;

use engine::{Engine, MemoryEngine, contract::Subject, engine_contract};

/// A memory engine as a test subject. Reopening the engine returns a new handle to the same data.
struct Memory(MemoryEngine);

impl Subject for Memory {
    fn open(&self) -> Arc<dyn Engine> {
        Arc::new(self.0.clone())
    }
}

engine_contract!(memory, Memory(MemoryEngine::new()));
engine_contract!(memory_with_row_cache, Memory(MemoryEngine::with_row_cache(64 << 10)));
engine_contract!(memory_with_journal, Memory(MemoryEngine::with_journal()));

/// An on-disk engine in a temporary directory.
#[cfg(any(feature = "fjall", feature = "rocksdb"))]
struct Disk {
    dir: tempfile::TempDir,
    kind: engine::Kind,
    options: engine::Options,
}

#[cfg(any(feature = "fjall", feature = "rocksdb"))]
impl Disk {
    fn new(kind: engine::Kind, configure: impl FnOnce(&mut engine::Options)) -> Disk {
        let mut options = engine::Options::default();
        configure(&mut options);
        Disk { dir: tempfile::tempdir().unwrap(), kind, options }
    }
}

#[cfg(any(feature = "fjall", feature = "rocksdb"))]
impl Subject for Disk {
    fn open(&self) -> Arc<dyn Engine> {
        engine::open(self.kind, &self.dir.path().join("engine"), &self.options).unwrap()
    }
}

/// Shrinks the buffers, SSTs and caches, to force constant flushes, compactions and cache misses.
#[cfg(feature = "fjall")]
fn shrink(options: &mut engine::Options) {
    options.memtable_bytes = 32 << 10;
    options.sst_bytes = 128 << 10;
    options.cache_bytes = 64 << 10;
    options.row_cache_bytes = 64 << 10;
}

#[cfg(feature = "fjall")]
engine_contract!(lsm, Disk::new(engine::Kind::Lsm, |_| {}));
#[cfg(feature = "fjall")]
engine_contract!(
    small_lsm,
    Disk::new(engine::Kind::Lsm, |options| {
        shrink(options);
        options.index_bytes = 0;
        options.block_bytes = 256;
        options.worker_threads = 5;
    })
);
#[cfg(feature = "fjall")]
engine_contract!(
    small_lsm_with_rollback,
    Disk::new(engine::Kind::Lsm, |options| {
        shrink(options);
        options.format = engine::Format::Fjall;
    })
);

#[cfg(feature = "fjall")]
engine_contract!(
    small_encrypted_lsm,
    Disk::new(engine::Kind::Lsm, |options| {
        shrink(options);
        options.keyring = encryption::Keyring::ephemeral();
    })
);

#[cfg(feature = "rocksdb")]
engine_contract!(rocksdb, Disk::new(engine::Kind::RocksDb, |_| {}));
#[cfg(feature = "rocksdb")]
engine_contract!(
    small_rocksdb,
    Disk::new(engine::Kind::RocksDb, |options| {
        options.memtable_bytes = 32 << 10;
        options.cache_bytes = 64 << 10;
        options.compression = engine::Compression::Lz4;
    })
);
#[cfg(feature = "rocksdb")]
engine_contract!(
    small_buffered_rocksdb,
    Disk::new(engine::Kind::RocksDb, |options| {
        options.write_buffer_bytes = 8 << 10;
        options.memtable_bytes = 32 << 10;
        options.row_cache_bytes = 0;
    })
);
