//! The table of CI steps, which defines what each step does and when it runs.

use std::{path::Path, time::Duration};

use crate::{
    bank, browser, checks, clients,
    faults::{self, Scenario},
    go_clients, lint, macos,
    package::smoke_test,
    programs::{Engine, Harness},
    run::{Executed, seed},
    simulator::{self, Seeds, World},
    tidy,
};

/// A CI step.
pub(crate) struct Step {
    /// The name used with `--only` and in the summary.
    pub name: &'static str,
    /// A short description of the step.
    pub description: &'static str,
    /// The step's approximate duration on a machine with two CPU cores. The duration of a long step
    /// includes the builds that no mandatory step needs, except for RocksDB's C++ code.
    pub minutes: u64,
    /// The condition under which the step runs.
    pub trigger: Trigger,
    /// The function that executes the step, given the workspace root.
    pub run: fn(&Path) -> anyhow::Result<Executed>,
}

/// The condition under which a step runs.
#[derive(PartialEq, Eq)]
pub(crate) enum Trigger {
    /// The step runs in every CI run.
    EveryRun,
    /// The step runs in every CI run, at a low priority and beside the steps that follow it. It must
    /// only compile. A step that needs the same build directory waits for it.
    Background,
    /// The step is a long step whose turn comes before the rotation. Only a run from empty caches
    /// lacks the time for it.
    BeforeRotation,
    /// The step is a long step. It runs if enough time is left when its turn comes.
    InRotation,
}

impl Step {
    const fn always(
        name: &'static str,
        description: &'static str,
        minutes: u64,
        run: fn(&Path) -> anyhow::Result<Executed>,
    ) -> Step {
        Step { name, description, minutes, trigger: Trigger::EveryRun, run }
    }

    const fn in_background(self) -> Step {
        Step { trigger: Trigger::Background, ..self }
    }

    const fn long(
        name: &'static str,
        description: &'static str,
        minutes: u64,
        run: fn(&Path) -> anyhow::Result<Executed>,
    ) -> Step {
        Step { name, description, minutes, trigger: Trigger::InRotation, run }
    }

    const fn first(self) -> Step {
        Step { trigger: Trigger::BeforeRotation, ..self }
    }

    /// Returns true if the step runs only when there is time for it.
    pub(crate) fn is_long(&self) -> bool {
        matches!(self.trigger, Trigger::BeforeRotation | Trigger::InRotation)
    }

    /// Returns true if the step runs beside the steps that follow it.
    pub(crate) fn is_background(&self) -> bool {
        matches!(self.trigger, Trigger::Background)
    }

    /// Returns true if the step needs RocksDB, whose first build is slow.
    pub(crate) fn needs_rocksdb(&self) -> bool {
        self.name.ends_with("rocksdb")
    }
}

/// The name of the step that `--no-test` skips.
pub(crate) const TEST: &str = "test";

/// The number of seeds that the Raft group simulation runs in CI. The first seed is derived from
/// the git tree hash, so each change is tested with new seeds. The soak run ([`crate::campaign`])
/// uses many more seeds.
const GROUP_SEEDS: u64 = 500;

/// The number of seeds that the cluster simulation runs in CI.
const STORE_SEEDS: u64 = 150;

/// The time limit for a simulator step, in minutes. A slow or busy machine may reach the limit
/// before it has run all seeds. The CI summary then reports how many seeds did not run.
const SEEDS_MINUTES: Option<f64> = Some(4.0);

/// The number of mutants (deliberate bugs) that the `mutants-store` step tests. The step tests only
/// a sample, because some mutants take hundreds of seeds to catch. The git tree hash seeds the
/// selection, so the sample varies between commits.
const STORE_MUTANTS: u64 = 8;

/// The number of faults injected into the scheduler leader in the `chaos-cluster` step. The harness
/// cycles through three fault types, so the leader is killed twice, paused once and partitioned
/// once. Any value of 3 or more covers all three types.
const SCHEDULER_FAULTS: u64 = 4;

/// The time between two faults on the scheduler leader in the `chaos-cluster` step.
const SCHEDULER_FAULT_INTERVAL: Duration = Duration::from_secs(6);

/// All CI steps. The mandatory steps run in the order listed here.
pub(crate) const STEPS: &[Step] = &[
    Step::always("tidy", "repository conventions", 1, tidy::run),
    Step::always("fmt", "cargo fmt --check", 1, checks::fmt),
    Step::always("lint", "linters and type checkers for all languages but Rust", 1, lint::run),
    Step::always(TEST, "cargo test --workspace", 12, checks::test),
    Step::always("sim", "simulate a Raft group with all fault types enabled", 1, |root| {
        seeds(root, World::Group, GROUP_SEEDS)
    }),
    Step::always("sim-store", "simulate a cluster with all fault types enabled", 3, |root| {
        seeds(root, World::Stores, STORE_SEEDS)
    }),
    // The end of the release build and the package tests leave a core idle.
    Step::always("clippy", "cargo clippy, warnings are errors", 6, checks::clippy).in_background(),
    Step::always("release", "release build of tinykv", 11, checks::release),
    Step::always("package", "build, install and smoke-test the packages", 4, smoke_test::run),
    Step::always("deploy", "the alert rules and the chart's scripts", 1, smoke_test::deploy),
    Step::always("node", "the Node.js example", 1, browser::example),
    Step::long("chaos-cluster", "all fault types against a real cluster", 3, |root| {
        let stores = faults::cluster(root, Harness::Debug, faults::CLUSTER_KILLS_MIN)?;
        let schedulers =
            faults::schedulers(root, Harness::Debug, SCHEDULER_FAULTS, SCHEDULER_FAULT_INTERVAL)?;
        Ok(Executed { description: format!("{}; {schedulers}", stores.description), ..stores })
    })
    .first(),
    Step::long("dashboard", "the dashboard in headless Chromium", 1, browser::run).first(),
    Step::long("s3", "backup and restore with a mock S3 server", 1, clients::s3).first(),
    Step::long("go-clients", "etcd's client, and pipelined transactions", 2, go_clients::run)
        .first(),
    Step::long("doc", "cargo doc, warnings are errors", 4, checks::doc).first(),
    Step::long("clients", "third-party TiKV clients", 10, clients::run).first(),
    Step::long("juicefs", "JuiceFS while stores are killed", 2, clients::juicefs),
    Step::long("bank", "bank test with Go and Java clients while nodes are killed", 4, bank::run),
    Step::long("macos", "type-check tinykv for macOS", 5, macos::check_product),
    Step::long("macos-tests", "type-check all tests for macOS", 7, macos::check_tests),
    Step::long("raft-interop", "Raft groups that include raft-rs nodes", 3, |root| {
        checks::raft_interop(root, 32)
    }),
    Step::long("mutants", "Raft mutants that the simulator must catch", 12, |root| {
        simulator::mutants(root, World::Group, None)
    }),
    Step::long(
        "mutants-store",
        "a sample of store mutants that the simulator must catch",
        16,
        |root| simulator::mutants(root, World::Stores, Some(STORE_MUTANTS)),
    ),
    Step::long("kill", "kill -9 of a store under load", 1, |root| {
        store(root, Scenario::Kill, Engine::Default, 20)
    }),
    Step::long("pause", "SIGSTOP and SIGCONT under load", 1, |root| {
        store(root, Scenario::Pause, Engine::Default, 10)
    }),
    Step::long("power-cut", "power cuts under load", 1, |root| {
        store(root, Scenario::PowerCut, Engine::Default, 20)
    }),
    Step::long("disk-full", "full and nearly full disks", 1, |root| {
        store(root, Scenario::DiskFull, Engine::Default, 6)
    }),
    Step::long("chaos-long", "chaos-cluster with 30 kills", 4, |root| {
        faults::cluster(root, Harness::Debug, 30)
    }),
    Step::long(
        "rocksdb",
        "clippy, engine conformance and fsync failures on RocksDB",
        14,
        checks::rocksdb,
    ),
    Step::long("kill-rocksdb", "kill -9 under load, on RocksDB", 14, |root| {
        store(root, Scenario::Kill, Engine::RocksDb, 20)
    }),
    Step::long("power-cut-rocksdb", "power cuts under load, on RocksDB", 14, |root| {
        store(root, Scenario::PowerCut, Engine::RocksDb, 20)
    }),
];

fn seeds(root: &Path, world: World, count: u64) -> anyhow::Result<Executed> {
    // Drop the low 16 bits to make the seed smaller, so that `from + count` cannot overflow.
    let from = seed(root) >> 16;
    simulator::seeds(root, world, Harness::Debug, Seeds { from, count, minutes: SEEDS_MINUTES })
}

fn store(root: &Path, scenario: Scenario, engine: Engine, rounds: u64) -> anyhow::Result<Executed> {
    faults::store(root, scenario, engine, Harness::Debug, rounds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_names_are_unique() {
        for (index, step) in STEPS.iter().enumerate() {
            assert!(STEPS[..index].iter().all(|other| other.name != step.name), "{}", step.name);
        }
        assert_eq!(STEPS.iter().filter(|step| step.needs_rocksdb()).count(), 3);
    }
}
