//! The table of steps: what each proves, and when it runs.

use std::{path::Path, time::Duration};

use crate::{
    bank, checks, clients,
    faults::{self, Scenario},
    package::trial,
    programs::{Engine, Harness},
    run::Executed,
    simulator::{self, Seeds, World},
    sources::{Sources, seed},
    tidy,
};

/// A step.
pub(crate) struct Step {
    /// Its name on the command line.
    pub name: &'static str,
    /// What it proves.
    pub what: &'static str,
    /// About how long it takes on two cores when crates of ours have to be compiled and others have not.
    pub minutes: u64,
    /// When it runs.
    pub layer: Layer,
    /// Runs it.
    pub run: fn(&Path) -> anyhow::Result<Executed>,
}

/// When a step runs.
pub(crate) enum Layer {
    /// Always.
    EveryRun,
    /// When its sources have changed since it last passed, and now and then.
    WhenChanged(Sources),
}

impl Step {
    const fn always(
        name: &'static str,
        what: &'static str,
        minutes: u64,
        run: fn(&Path) -> anyhow::Result<Executed>,
    ) -> Step {
        Step { name, what, minutes, layer: Layer::EveryRun, run }
    }

    const fn long(
        name: &'static str,
        what: &'static str,
        minutes: u64,
        sources: Sources,
        run: fn(&Path) -> anyhow::Result<Executed>,
    ) -> Step {
        Step { name, what, minutes, layer: Layer::WhenChanged(sources), run }
    }

    /// What it is about, if it is not run always.
    pub(crate) fn sources(&self) -> Option<Sources> {
        match self.layer {
            Layer::EveryRun => None,
            Layer::WhenChanged(sources) => Some(sources),
        }
    }

    /// Whether RocksDB must be compiled for it, which takes long once.
    pub(crate) fn needs_rocksdb(&self) -> bool {
        self.name.ends_with("rocksdb")
    }
}

/// The step that `--no-test` leaves out.
pub(crate) const TEST: &str = "test";

const GROUPS: Sources = Sources { crates: &["raft", "check"], files: &["dev/sim/"] };

const STORES: Sources = Sources {
    crates: &[
        "raftstore",
        "storage",
        "store-control",
        "txn",
        "scheduler",
        "store-control",
        "client",
        "check",
    ],
    files: &["dev/sim/"],
};

const PROCESSES: Sources = Sources { crates: &["tinykv", "chaos"], files: &[] };

const ON_ENGINE: Sources =
    Sources { crates: &["storage"], files: &["crates/engine/tests/", "crates/storage/tests/"] };

/// What relies on the engine for files of its own.
const ON_ROCKSDB: Sources = Sources { crates: &["storage", "scheduler", "chaos"], files: &[] };

/// Seeds of one run: some hundreds, other ones with each tree. [`crate::campaign`] runs many.
const GROUP_SEEDS: u64 = 500;
const STORE_SEEDS: u64 = 150;

/// A machine that is slow or busy runs fewer, and the summary says how many.
const SEEDS_MINUTES: Option<f64> = Some(4.0);

/// Known bugs of stores for which there is time, since some take hundreds of seeds; other ones with each tree.
const STORE_MUTANTS: u64 = 8;

/// Kills of a cluster in one run: the fewest with which every kind of fault happens.
const CLUSTER_KILLS: u64 = 8;

/// Losses of the leading scheduler in one run: each kind, and one more.
const SCHEDULER_LOSSES: u64 = 4;

/// The time from one to the next.
const LOSS_EVERY: Duration = Duration::from_secs(6);

/// All steps. Those of every run stand in the order in which they fail soonest.
pub(crate) const STEPS: &[Step] = &[
    Step::always("tidy", "facts about the repository", 1, tidy::run),
    Step::always("fmt", "cargo fmt --check", 1, checks::fmt),
    Step::always("clippy", "cargo clippy, warnings are errors", 3, checks::clippy),
    Step::always(TEST, "cargo test --workspace", 12, checks::test),
    Step::always("doc", "cargo doc, warnings are errors", 1, checks::doc),
    Step::always("sim", "Raft groups under every fault, by seeds of this tree", 1, |root| {
        seeds(root, World::Group, GROUP_SEEDS)
    }),
    Step::always("sim-store", "stores under every fault, by seeds of this tree", 3, |root| {
        seeds(root, World::Stores, STORE_SEEDS)
    }),
    Step::always("release", "the product's release build", 6, checks::release),
    Step::always("package", "what users install, installed and used", 1, trial::run),
    Step::always("chaos-cluster", "each kind of fault against a cluster", 3, |root| {
        let stores = faults::cluster(root, Harness::Tested, CLUSTER_KILLS)?;
        let schedulers = faults::schedulers(root, Harness::Tested, SCHEDULER_LOSSES, LOSS_EVERY)?;
        Ok(Executed { what: format!("{}; {schedulers}", stores.what), ..stores })
    }),
    Step::always("clients", "TiKV clients by other people", 4, clients::run),
    Step::always("s3", "backups in an object store", 1, clients::s3),
    Step::always("juicefs", "a file system on stores that are killed", 2, clients::juicefs),
    Step::always("bank", "Go and Java clients on a cluster whose nodes are killed", 2, bank::run),
    Step::long("mutants", "known bugs of Raft that the simulator must see", 5, GROUPS, |root| {
        simulator::mutants(root, World::Group, None)
    }),
    Step::long("mutants-store", "some known bugs of stores, the same", 7, STORES, |root| {
        simulator::mutants(root, World::Stores, Some(STORE_MUTANTS))
    }),
    Step::long("kill", "kill -9 of a store under load", 1, PROCESSES, |root| {
        store(root, Scenario::Kill, Engine::Default, 20)
    }),
    Step::long("pause", "SIGSTOP and SIGCONT under load", 1, PROCESSES, |root| {
        store(root, Scenario::Pause, Engine::Default, 10)
    }),
    Step::long("power-cut", "power cuts under load", 1, PROCESSES, |root| {
        store(root, Scenario::PowerCut, Engine::Default, 20)
    }),
    Step::long("disk-full", "full disks", 1, PROCESSES, |root| {
        store(root, Scenario::DiskFull, Engine::Default, 6)
    }),
    Step::long("chaos-long", "chaos-cluster with 30 kills", 4, PROCESSES, |root| {
        faults::cluster(root, Harness::Tested, 30)
    }),
    Step::long("rocksdb", "contract and failed syncs on RocksDB", 4, ON_ENGINE, checks::rocksdb),
    Step::long("kill-rocksdb", "kill -9 under load, on RocksDB", 7, ON_ROCKSDB, |root| {
        store(root, Scenario::Kill, Engine::RocksDb, 20)
    }),
    Step::long("power-cut-rocksdb", "power cuts under load, on RocksDB", 7, ON_ROCKSDB, |root| {
        store(root, Scenario::PowerCut, Engine::RocksDb, 20)
    }),
];

fn seeds(root: &Path, world: World, count: u64) -> anyhow::Result<Executed> {
    // Room for the seeds above the first one.
    let from = seed(root) >> 16;
    simulator::seeds(root, world, Harness::Tested, Seeds { from, count, minutes: SEEDS_MINUTES })
}

fn store(root: &Path, scenario: Scenario, engine: Engine, rounds: u64) -> anyhow::Result<Executed> {
    faults::store(root, scenario, engine, Harness::Tested, rounds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_has_a_name_of_its_own() {
        for (index, step) in STEPS.iter().enumerate() {
            assert!(STEPS[..index].iter().all(|other| other.name != step.name), "{}", step.name);
        }
        assert_eq!(STEPS.iter().filter(|step| step.needs_rocksdb()).count(), 3);
    }
}
