//! The cluster simulation with change feeds. It has all faults of [`Stores`], but a lighter workload.
//! The feeds have their own simulation, so that they do not change what the seeds of [`Stores`] do.

use types::KeyMode;

use super::{
    Stores,
    options::Options,
    required::REQUIRED_OF_FEEDS,
    txn::{FeedWorkload, JobMix},
};
use crate::{
    required::Required,
    rng::{Seed, log_uniform, pick},
    runner::{EngineKind, Mode, Mutant, Run, Settings, Sickness, Simulation},
    swarm::SECOND,
};

/// The cluster simulation with consumers of change feeds.
#[derive(Clone, Copy, Debug)]
pub struct Feeds;

impl Simulation for Feeds {
    const COMMAND: &'static str = "feed ";
    const DEFAULT_SETTINGS: Settings = Settings::with_chaos(30 * SECOND);
    const REQUIRED: &'static [Required] = REQUIRED_OF_FEEDS;
    const MUTANTS: &'static [&'static [Mutant]] = &[client::FEED_MUTANTS];

    fn run(seed: u64, settings: Settings) -> Run {
        Stores::run(seed, Settings { has_feeds: true, ..settings })
    }

    fn required(settings: Settings) -> &'static [Required] {
        let is_liveness = settings.selects_fault() || settings.mode == Some(Mode::Liveness);
        if is_liveness { &[] } else { Self::REQUIRED }
    }

    fn mutant_settings(name: &'static str) -> Settings {
        Settings {
            mutant: Some(name),
            engine: Some(EngineKind::Memory),
            mode: Some(Mode::Safety),
            ..Self::DEFAULT_SETTINGS
        }
    }
}

impl Options {
    /// Adapts the options to a run with feeds.
    pub(super) fn add_feeds(&mut self, seed: Seed, settings: Settings) {
        let rng = &mut seed.stream("feeds");
        let is_raw = rng.chance(0.3) && !settings.has_expiry;
        let key_mode = if is_raw { KeyMode::Raw } else { KeyMode::Txn };
        // Without rewrites, every reset of a transactional feed is a violation.
        let rewrite_probability = *pick(rng, &[0.0, 0.03, 0.2]);
        self.feed = Some(FeedWorkload { key_mode, rewrite_probability, has_deadlines: false });

        self.store.resolve_ticks = *pick(rng, &[3, 10, 10, 50]);
        self.store.log_hold_ticks = *pick(rng, &[0, 20, 3_000]);
        self.store.log_hold_bytes = *pick(rng, &[2 << 10, 32 << 10, 256 << 20]);
        // The consumers stop before this phase.
        self.ends_with_quorum_loss = false;

        // A run with a full disk has values of 1 KiB. The disk bound of the healthy stores allows for
        // 64 KiB of live data, along with its old versions and the SSTs that await deletion.
        if self.sickness.is_some_and(|fault| fault.kind == Sickness::Full) {
            self.keys = 60;
        }
        if self.sickness.is_none() {
            self.keys = self.keys.min(16);
            self.clients = if key_mode == KeyMode::Raw { 2 } else { 1 };
            self.txn_clients = 2;
            self.think_time = log_uniform(rng, 50_000.0, 250_000.0) as u64;
            self.regions_max = self.regions_max.min(rng.range(3..=8) as usize);
        }
        if key_mode == KeyMode::Raw {
            self.txn_clients = 0;
            self.jobs = JobMix::None;
            self.gc = None;
        }
    }

    /// Returns the cluster's key mode.
    pub(super) fn key_mode(&self) -> KeyMode {
        self.feed.map_or(KeyMode::Txn, |feed| feed.key_mode)
    }
}
