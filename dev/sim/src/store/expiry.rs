//! The cluster simulation with expiring transactional keys. It has all faults of [`Stores`], and
//! always runs GC. Most runs also have change feeds, and half have a wrong clock.

use super::{
    Stores,
    options::Options,
    required::REQUIRED_OF_EXPIRY,
    txn::{GcOptions, JobMix},
};
use crate::{
    required::Required,
    rng::{Seed, log_uniform, pick},
    runner::{EngineKind, Mode, Run, Settings, Simulation},
    swarm::SECOND,
};

/// The cluster simulation in which transactions use TTLs and counters.
#[derive(Clone, Copy, Debug)]
pub struct Expiry;

impl Simulation for Expiry {
    const COMMAND: &'static str = "expiry ";
    const DEFAULT_SETTINGS: Settings =
        Settings { mode: Some(Mode::Safety), ..Settings::with_chaos(30 * SECOND) };
    const REQUIRED: &'static [Required] = REQUIRED_OF_EXPIRY;
    #[cfg(feature = "marks")]
    const MUTANTS: &'static [&'static [crate::runner::Mutant]] =
        &[client::EXPIRY_MUTANTS, txn::EXPIRY_MUTANTS];

    fn run(seed: u64, settings: Settings) -> Run {
        let mode = settings.mode.or(Self::DEFAULT_SETTINGS.mode);
        let has_feeds = Seed(seed).stream("expiry feeds").chance(0.7);
        Stores::run(seed, Settings { has_expiry: true, has_feeds, mode, ..settings })
    }

    fn mutant_settings(name: &'static str) -> Settings {
        Settings { mutant: Some(name), engine: Some(EngineKind::Memory), ..Self::DEFAULT_SETTINGS }
    }
}

impl Options {
    /// Adapts the options to a run with expiring keys.
    pub(super) fn add_expiry(&mut self, seed: Seed) {
        self.has_expiry = true;
        if let Some(feed) = &mut self.feed {
            feed.has_deadlines = true;
        }
        // An ingest is outside isolation.
        if self.jobs == JobMix::IngestAndBackup {
            self.jobs = JobMix::None;
        }
        if self.sickness.is_some() {
            return;
        }

        let rng = &mut seed.stream("expiry");
        self.keys = self.keys.clamp(6, 16);
        self.clients = 1;
        self.txn_clients = *pick(rng, &[2, 3, 5]);
        self.think_time = log_uniform(rng, 30_000.0, 200_000.0) as u64;
        self.regions_max = self.regions_max.min(rng.range(3..=8) as usize);
        self.gc.get_or_insert(GcOptions {
            interval: SECOND,
            lifetime_ms: 2 * self.txn_timeout / 1_000 + 500,
        });
    }
}
