//! The table of all test suites.

use std::time::Duration;

use super::{
    Prerequisite::{History, Program, Root, Variable},
    Suite,
    Trigger::{Always, Background, First, Never, Rotation},
};
use crate::{
    bank, browser, checks, clients, downstream,
    faults::{self, Scenario},
    figures, fuzz, go_clients, lint, macos,
    package::{containers, smoke_test},
    programs::{Engine, Harness},
    public_api, releases,
    simulator::{self, World},
    tidb, tidy,
};

/// The name of the suite that `--no-test` leaves out.
pub(crate) const TEST: &str = "test";

/// The size of CI's sample of store mutants. Some mutants take hundreds of seeds to catch.
const STORE_MUTANTS: u64 = 8;

/// All suites. CI runs the mandatory ones in this order.
pub(crate) const SUITES: &[Suite] = &[
    Suite::new("tidy", Always, 1, "repository conventions", |root, _| tidy::run(root)),
    Suite::new("fmt", Always, 1, "cargo fmt --check", |root, _| checks::fmt(root)),
    Suite::new("lint", Always, 1, "Python, JavaScript and shell", |root, _| lint::run(root)),
    Suite::new("lint-go", Always, 1, "gofmt and go vet", |root, _| lint::go(root))
        .needs(&[Program("go")]),
    Suite::new("advisories", Always, 1, "cargo deny", |root, _| checks::advisories(root))
        .needs(&[Program("cargo-deny")]),
    Suite::new(TEST, Always, 12, "cargo test", |root, budget| checks::test(root, budget.amount))
        .scaled(1, 10, 50),
    Suite::new("sim", Always, 1, "a simulated Raft group", |root, budget| {
        simulator::seeds(root, World::Group, budget)
    })
    .scaled(500, 100_000, 36),
    // Any range of this many seeds must reach the simulation's rarest required probe.
    Suite::new("sim-scheduler", Always, 1, "a simulated scheduler", |root, budget| {
        simulator::seeds(root, World::Scheduler, budget)
    })
    .scaled(100, 10_000, 20),
    Suite::new("sim-store", Always, 3, "a simulated cluster", |root, budget| {
        simulator::seeds(root, World::Stores, budget)
    })
    .scaled(150, 20_000, 100),
    // The end of the release build and the package tests leave a core idle.
    Suite::new("clippy", Background, 6, "cargo clippy", |root, _| checks::clippy(root)),
    Suite::new("release", Always, 11, "the release build", |root, _| checks::release(root)),
    Suite::new("package", Always, 4, "installed packages", |root, _| smoke_test::run(root)),
    Suite::new("deploy", Always, 1, "alerts and chart scripts", |root, _| smoke_test::deploy(root)),
    Suite::new("node", Always, 1, "the Node.js example", |root, _| browser::example(root)),
    Suite::new("client-go", Always, 1, "TiKV's Go client", |root, _| bank::client_go(root))
        .needs(&[Program("go")]),
    // These two come last, because they wait for clippy's lock on the build directory.
    Suite::new("kill", Always, 1, "kill -9 of a store under load", |root, budget| {
        faults::store(root, Scenario::Kill, Engine::Default, budget)
    })
    .scaled(20, 200, 8),
    Suite::new("power-cut", Always, 1, "power cuts under load", |root, budget| {
        faults::store(root, Scenario::PowerCut, Engine::Default, budget)
    })
    .scaled(20, 100, 5)
    .needs(&[Root]),
    Suite::new("chaos-cluster", First, 2, "all fault types against a cluster", |root, budget| {
        faults::cluster(root, budget.harness, budget.amount)
    })
    .scaled(faults::CLUSTER_KILLS_MIN, 1000, 115),
    // Four faults kill the leader twice, pause it once and partition it once.
    Suite::new("chaos-schedulers", First, 2, "scheduler failover", |root, budget| {
        let interval = Duration::from_secs(if budget.harness == Harness::Debug { 6 } else { 20 });
        faults::schedulers(root, budget.harness, budget.amount, interval)
    })
    .scaled(4, 100, 36),
    Suite::new("dashboard", First, 1, "the dashboard in Chromium", |root, _| browser::run(root)),
    Suite::new("s3", First, 1, "backups on a mock S3 server", |root, _| clients::s3(root)),
    Suite::new("go-clients", First, 2, "etcd's client, and pipelined transactions", |root, _| {
        go_clients::run(root)
    })
    .needs(&[Program("go")]),
    Suite::new("doc", First, 4, "cargo doc", |root, _| checks::doc(root)),
    Suite::new("clients", First, 10, "Rust and Python TiKV clients", |root, _| clients::run(root)),
    Suite::new("juicefs", Rotation, 2, "JuiceFS under faults", |root, _| clients::juicefs(root)),
    Suite::new("bank", Rotation, 4, "Go and Java clients under faults", |root, _| bank::run(root))
        .needs(&[Program("go"), Program("java"), Program("mvn")]),
    Suite::new("macos", Rotation, 5, "type check for macOS", |root, _| macos::check_product(root)),
    Suite::new("macos-tests", Rotation, 7, "type check of the tests for macOS", |root, _| {
        macos::check_tests(root)
    }),
    Suite::new("raft-interop", Rotation, 3, "Raft groups with raft-rs nodes", |root, budget| {
        checks::raft_interop(root, budget.amount)
    })
    .scaled(32, 320, 5),
    Suite::new("mutants", Rotation, 12, "deliberate bugs in Raft", |root, _| {
        simulator::mutants(root, World::Group, None)
    }),
    Suite::new("mutants-store", Rotation, 16, "deliberate bugs in the store", |root, budget| {
        let sample = (budget.harness == Harness::Debug).then_some(STORE_MUTANTS);
        simulator::mutants(root, World::Stores, sample)
    })
    .scaled(1, 1, 30),
    Suite::new("pause", Rotation, 1, "SIGSTOP and SIGCONT under load", |root, budget| {
        faults::store(root, Scenario::Pause, Engine::Default, budget)
    })
    .scaled(10, 100, 5),
    Suite::new("disk-full", Rotation, 1, "full and nearly full disks", |root, budget| {
        faults::store(root, Scenario::DiskFull, Engine::Default, budget)
    })
    .scaled(6, 100, 12)
    .needs(&[Root]),
    Suite::new("chaos-long", Rotation, 4, "chaos-cluster with 30 kills", |root, budget| {
        faults::cluster(root, budget.harness, 30)
    }),
    Suite::new("rocksdb", Rotation, 14, "engine tests on RocksDB", |root, _| checks::rocksdb(root)),
    Suite::new("kill-rocksdb", Rotation, 14, "kill -9 on RocksDB", |root, budget| {
        faults::store(root, Scenario::Kill, Engine::RocksDb, budget)
    })
    .scaled(20, 200, 8),
    Suite::new("power-cut-rocksdb", Rotation, 14, "power cuts on RocksDB", |root, budget| {
        faults::store(root, Scenario::PowerCut, Engine::RocksDb, budget)
    })
    .scaled(20, 100, 5)
    .needs(&[Root]),
    Suite::new("fuzz", Never, 10, "the parsers", |root, budget| fuzz::run(root, budget.amount))
        .scaled(10, 300, 40)
        .needs(&[Program("cargo-fuzz")]),
    Suite::new("large", Never, 6, "scheduler failover in a large simulated cluster", |root, _| {
        simulator::schedulers(root)
    }),
    Suite::new("containers", Never, 6, "Compose and the chart", |root, _| containers::run(root))
        .needs(&[
            Root,
            History,
            Program("etcd"),
            Program("helm"),
            Program("kubectl"),
            Program("kube-apiserver"),
            Program("kube-controller-manager"),
        ]),
    Suite::new("grafana", Never, 1, "the Grafana queries", |root, _| browser::grafana(root))
        .needs(&[Program("prometheus")]),
    Suite::new("course", Never, 12, "the commands of the course guide", |root, _| {
        checks::course(root)
    }),
    Suite::new("downstream", Never, 4, "tinykv as a dependency", |root, _| downstream::run(root)),
    Suite::new("public-api", Never, 15, "API compatibility", |root, _| public_api::run(root))
        .needs(&[History]),
    Suite::new("tidb", Never, 60, "a real TiDB", |root, _| tidb::run(root)).needs(&[
        Variable(tidb::CHECKOUT),
        Variable(tidb::SERVER),
        Program("mysql"),
    ]),
    Suite::new("chaos-sick-stores", Never, 2, "lasting faults", |root, budget| {
        faults::sick_stores(root, budget.amount)
    })
    .scaled(1, 28, 40),
    Suite::new("chaos-health", Never, 4, "the health verdict in outages", |root, budget| {
        faults::health(root, budget.amount)
    })
    .scaled(1, 10, 32),
    Suite::new("drills", Never, 10, "recovery procedures", |root, _| faults::drills(root)),
    Suite::new("upgrade", Never, 12, "upgrades from the last release", |root, budget| {
        faults::upgrade(root, budget.harness, &releases::last(root)?, budget.amount)
    })
    .scaled(1, 30, 15)
    .needs(&[History]),
    Suite::new("upgrade-first", Never, 12, "upgrades from the first release", |root, budget| {
        faults::upgrade(root, budget.harness, &releases::first(root)?, budget.amount)
    })
    .scaled(1, 30, 15)
    .needs(&[History]),
    Suite::new("emptied-regions", Never, 5, "mass merges", |root, _| faults::emptied_regions(root)),
    Suite::new("gates", Never, 60, "the benchmarks", |root, _| figures::suite(root)).needs(&[
        Program("go"),
        Program("mysql"),
        Program("psql"),
        Variable(tidb::SERVER),
    ]),
    Suite::new("sim-etcd", Never, 1, "simulated etcd clients", |root, budget| {
        simulator::seeds(root, World::Etcd, budget)
    })
    .scaled(150, 10_000, 3),
    Suite::new("sim-overload", Never, 1, "simulated surges", |root, budget| {
        simulator::seeds(root, World::Overload, budget)
    })
    .scaled(50, 2_000, 4),
    Suite::new("sim-feed", Never, 1, "simulated change feeds", |root, budget| {
        simulator::seeds(root, World::Feeds, budget)
    })
    .scaled(150, 5_000, 10),
    Suite::new("sim-serializable", Never, 1, "simulated serializable isolation", |root, budget| {
        simulator::seeds(root, World::Serializable, budget)
    })
    .scaled(150, 5_000, 10),
    Suite::new("sim-stale-leaders", Never, 1, "simulated deposed leaders", |root, budget| {
        simulator::seeds(root, World::StaleLeaders, budget)
    })
    .scaled(50, 1_000, 10),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unique() {
        for (index, suite) in SUITES.iter().enumerate() {
            assert!(SUITES[..index].iter().all(|other| other.name != suite.name), "{}", suite.name);
        }
    }

    #[test]
    fn manual_states_when_ci_runs_each_suite() {
        let page =
            std::fs::read_to_string(crate::root().join("docs/internals/testing.md")).unwrap();
        for Suite { name, trigger, .. } in SUITES {
            let trigger = if *trigger == Background { Always } else { *trigger };
            let mut rows = page.lines().filter(|row| row.ends_with(&format!("| {trigger:?} |")));
            assert!(rows.any(|row| row.contains(&format!("`{name}`"))), "{name}: {trigger:?}");
        }
    }
}
