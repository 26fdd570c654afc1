//! Per-seed settings of the on-disk engine. All sizes are tiny, so that a few kilobytes of data
//! fill several sorted runs and overflow every cache.

use engine::Compression;

use crate::{
    rng::{Seed, index, log_uniform, pick},
    runner::EngineKind,
};

/// The share of seeds that use the on-disk engine.
const LSM_PROBABILITY: f64 = 0.25;

/// The settings of all on-disk engines in a run.
#[derive(Clone, Debug)]
pub(in crate::store) struct LsmOptions {
    pub(super) engine: engine::Options,
    /// The mean interval between background steps, in microseconds. Long intervals stall writes.
    pub(in crate::store) step_interval: u64,
    /// The mean number of background I/O operations between two faults. 0 disables these faults.
    pub(super) operations_per_fault: u64,
}

impl LsmOptions {
    /// Samples the settings for `seed`. Returns `None` if the run uses the memory engine.
    pub(in crate::store) fn sample(seed: Seed, forced: Option<EngineKind>) -> Option<LsmOptions> {
        let rng = &mut seed.stream("engine");
        let sampled =
            if rng.chance(LSM_PROBABILITY) { EngineKind::Lsm } else { EngineKind::Memory };
        if forced.unwrap_or(sampled) == EngineKind::Memory {
            return None;
        }

        let compressions =
            [Compression::Auto, Compression::Lz4, Compression::Zstd, Compression::None];
        let engine = engine::Options {
            memtable_bytes: log_uniform(rng, 2_048.0, 65_536.0) as u64,
            sst_bytes: log_uniform(rng, 512.0, 16_384.0) as u64,
            block_bytes: log_uniform(rng, 64.0, 1_024.0) as usize,
            cache_bytes: log_uniform(rng, 4e3, 4e6) as u64,
            index_bytes: log_uniform(rng, 4e3, 4e6) as u64,
            row_cache_bytes: *pick(rng, &[0, 64 << 10]),
            open_files: *pick(rng, &[2, 16, 256]),
            worker_threads: 1 + index(rng, 5),
            compression: *pick(rng, &compressions),
            ..engine::Options::default()
        };
        Some(LsmOptions {
            engine,
            step_interval: log_uniform(rng, 5e3, 200e3) as u64,
            operations_per_fault: *pick(rng, &[0, 100, 300, 1_000]),
        })
    }
}
