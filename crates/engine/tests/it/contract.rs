//! Runs the contract suite against both engines.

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

/// The LSM engine in a temporary directory.
struct Disk {
    dir: tempfile::TempDir,
    options: engine::Options,
}

impl Disk {
    fn new(configure: impl FnOnce(&mut engine::Options)) -> Disk {
        let mut options = engine::Options::default();
        configure(&mut options);
        Disk { dir: tempfile::tempdir().unwrap(), options }
    }
}

impl Subject for Disk {
    fn open(&self) -> Arc<dyn Engine> {
        engine::open(engine::Kind::Lsm, &self.dir.path().join("engine"), &self.options).unwrap()
    }
}

/// Shrinks the buffers, SSTs and caches, to force constant flushes, compactions and cache misses.
fn shrink(options: &mut engine::Options) {
    options.memtable_bytes = 32 << 10;
    options.sst_bytes = 128 << 10;
    options.cache_bytes = 64 << 10;
    options.row_cache_bytes = 64 << 10;
}

engine_contract!(lsm, Disk::new(|_| {}));
engine_contract!(
    small_lsm,
    Disk::new(|options| {
        shrink(options);
        options.index_bytes = 0;
        options.block_bytes = 256;
        options.worker_threads = 5;
    })
);
engine_contract!(
    small_encrypted_lsm,
    Disk::new(|options| {
        shrink(options);
        options.keyring = encryption::Keyring::ephemeral();
    })
);
