//! The cluster simulation with serializable transactions. It has all faults of [`Stores`], but a
//! lighter workload, most of which is transactional.

use super::{Stores, options::Options, required::REQUIRED_OF_SERIALIZABLE, txn::JobMix};
use crate::{
    required::Required,
    rng::{Seed, log_uniform},
    runner::{EngineKind, Mode, Run, Settings, Simulation},
    swarm::SECOND,
};

/// The cluster simulation in which serializable transactions run beside all other kinds.
#[derive(Clone, Copy, Debug)]
pub struct Serializable;

impl Simulation for Serializable {
    const COMMAND: &'static str = "serializable ";
    const DEFAULT_SETTINGS: Settings =
        Settings { mode: Some(Mode::Safety), ..Settings::with_chaos(20 * SECOND) };
    const REQUIRED: &'static [Required] = REQUIRED_OF_SERIALIZABLE;
    #[cfg(feature = "marks")]
    const MUTANTS: &'static [&'static [crate::runner::Mutant]] =
        &[client::SERIALIZABLE_MUTANTS, txn::SCAN_MUTANTS];

    fn run(seed: u64, settings: Settings) -> Run {
        let mode = settings.mode.or(Self::DEFAULT_SETTINGS.mode);
        Stores::run(seed, Settings { has_serializable_txns: true, mode, ..settings })
    }

    fn mutant_settings(name: &'static str) -> Settings {
        Settings { mutant: Some(name), engine: Some(EngineKind::Memory), ..Self::DEFAULT_SETTINGS }
    }
}

impl Options {
    /// Adapts the options to a run with serializable transactions.
    pub(super) fn add_serializable_txns(&mut self, seed: Seed) {
        self.has_serializable_txns = true;
        // Ingest and flashback are outside isolation.
        self.jobs = JobMix::None;
        if self.sickness.is_some() {
            return;
        }

        let rng = &mut seed.stream("serializable");
        self.keys = self.keys.clamp(6, 16);
        self.clients = 1;
        self.txn_clients = rng.range(2..=4) as usize;
        self.think_time = log_uniform(rng, 30_000.0, 200_000.0) as u64;
        self.regions_max = self.regions_max.min(rng.range(3..=8) as usize);
    }
}
