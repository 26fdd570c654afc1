//! The table of all test suites.

use super::{
    Budget,
    Lane::{Alone, Background, Setup},
    Prerequisite::{History, Program, Root, Variable},
    Suite,
    Trigger::{Always, Never, Rotation},
};
use crate::{
    bank, browser, checks, clients, course, differential, downstream,
    faults::{self, Scenario},
    figures, fuzz, go_clients, lint, macos,
    package::{containers, smoke_test},
    programs::{self, Profile},
    releases,
    simulator::{self, World},
    tidb, tidy,
};

/// The name of the suite that `--no-test` leaves out.
pub(crate) const TEST: &str = "test";

/// All suites. Those of one lane run in this order.
pub(crate) const SUITES: &[Suite] = &[
    Suite::new("tidy", Always, 0, "repository conventions", |root, _| tidy::run(root)).lane(Setup),
    Suite::new("fmt", Always, 0, "cargo fmt --check", |root, _| checks::fmt(root)).lane(Setup),
    Suite::new("lint", Always, 1, "Python, JavaScript and shell", |root, _| lint::run(root))
        .lane(Setup),
    Suite::new("lint-go", Always, 0, "gofmt and go vet", |root, _| lint::go(root))
        .needs(&[Program("go")])
        .lane(Setup),
    Suite::new("advisories", Always, 0, "cargo deny", |root, _| checks::advisories(root))
        .needs(&[Program("cargo-deny")])
        .lane(Setup),
    Suite::new(TEST, Always, 10, "cargo test", |root, budget| {
        checks::test(root, budget.amount, budget.seed)
    })
    .scaled(1, 10, 50)
    .lane(Setup),
    Suite::new("sim", Always, 1, "a simulated Raft group", |root, budget| {
        simulator::seeds(root, World::Group, budget)
    })
    .scaled(500, 100_000, 36)
    .lane(Background),
    // Any range of this many seeds must reach the simulation's rarest required probe.
    Suite::new("sim-scheduler", Always, 3, "a simulated scheduler", |root, budget| {
        simulator::seeds(root, World::Scheduler, budget)
    })
    .scaled(400, 10_000, 20)
    .lane(Background),
    Suite::new("sim-store", Always, 2, "a simulated cluster", |root, budget| {
        simulator::seeds(root, World::Stores, budget)
    })
    .scaled(150, 20_000, 100)
    .lane(Background),
    Suite::new("clippy", Always, 0, "cargo clippy", |root, _| checks::clippy(root))
        .lane(Background),
    Suite::new("quick", Always, 0, "the README's run command", |root, _| {
        checks::binary(root, Profile::Quick)
    })
    .lane(Setup),
    Suite::new("release", Never, 21, "the release builds", |root, _| {
        programs::harness(root)?;
        checks::binary(root, Profile::Release)
    })
    .lane(Setup),
    Suite::new("package", Always, 3, "installed packages", |root, _| smoke_test::run(root)),
    Suite::new("deploy", Always, 0, "alerts and chart scripts", |root, _| smoke_test::deploy(root)),
    Suite::new("node", Always, 0, "the Node.js example", |root, _| browser::example(root)),
    Suite::new("client-go", Always, 0, "TiKV's Go client", |root, _| bank::client_go(root))
        .needs(&[Program("go")]),
    Suite::new("differential", Always, 1, "TiKV's recorded responses", |root, _| {
        differential::run(root)
    }),
    Suite::new("kill", Always, 0, "kill -9 of a store under load", |root, budget| {
        faults::store(root, Scenario::Kill, budget)
    })
    .scaled(20, 200, 8),
    Suite::new("power-cut", Always, 0, "power cuts under load", |root, budget| {
        faults::store(root, Scenario::PowerCut, budget)
    })
    .scaled(20, 100, 5)
    .needs(&[Root]),
    Suite::new("chaos-cluster", Always, 2, "all fault types against a cluster", faults::cluster)
        .scaled(faults::CLUSTER_KILLS_MIN, 1000, 115),
    // Four faults kill the leader twice, pause it once and partition it once.
    Suite::new("chaos-schedulers", Always, 2, "scheduler failover", faults::schedulers)
        .scaled(4, 100, 36),
    Suite::new("dashboard", Rotation, 1, "the dashboard in Chromium", |root, _| browser::run(root)),
    Suite::new("s3", Rotation, 1, "backups on a mock S3 server", |root, _| clients::s3(root)),
    Suite::new("go-clients", Rotation, 2, "etcd's client, and pipelined txns", |root, _| {
        go_clients::run(root)
    })
    .needs(&[Program("go")]),
    Suite::new("doc", Rotation, 3, "cargo doc", |root, _| checks::doc(root)).lane(Background),
    Suite::new("clients", Never, 10, "Rust and Python TiKV clients", |root, _| clients::run(root)),
    Suite::new("juicefs", Rotation, 2, "JuiceFS under faults", |root, _| clients::juicefs(root)),
    Suite::new("bank", Never, 4, "Go and Java clients under faults", |root, _| bank::run(root))
        .needs(&[Program("go"), Program("java"), Program("mvn")]),
    Suite::new("macos", Never, 3, "type check for macOS", |root, _| macos::check_product(root))
        .needs(&[Program("rustup")])
        .lane(Background),
    Suite::new("macos-tests", Never, 6, "type check of the tests for macOS", |root, _| {
        macos::check_tests(root)
    })
    .needs(&[Program("rustup")])
    .lane(Background),
    Suite::new("raft-interop", Rotation, 3, "Raft groups with raft-rs nodes", |root, budget| {
        checks::raft_interop(root, budget.amount)
    })
    .scaled(32, 320, 5)
    .lane(Background),
    Suite::new("mutants", Never, 1, "deliberate bugs in Raft", |root, budget| {
        simulator::mutants(root, World::Group, budget)
    })
    .scaled(4, 16, 12)
    .lane(Background),
    Suite::new("mutants-store", Never, 4, "deliberate bugs in the store", |root, budget| {
        simulator::mutants(root, World::Stores, budget)
    })
    .scaled(8, 80, 30)
    .lane(Background),
    Suite::new("pause", Rotation, 0, "SIGSTOP and SIGCONT under load", |root, budget| {
        faults::store(root, Scenario::Pause, budget)
    })
    .scaled(10, 100, 5),
    Suite::new("disk-full", Rotation, 0, "full and nearly full disks", |root, budget| {
        faults::store(root, Scenario::DiskFull, budget)
    })
    .scaled(6, 100, 12)
    .needs(&[Root]),
    Suite::new("chaos-long", Never, 4, "chaos-cluster with 30 kills", |root, budget| {
        faults::cluster(root, Budget { amount: 30, ..budget })
    }),
    Suite::new("chaos-slow-reads", Never, 2, "chaos-cluster on slow disks", |root, budget| {
        let budget = Budget { amount: faults::CLUSTER_KILLS_MIN, ..budget };
        faults::cluster_with(root, budget, Some("--slow-reads"))
    }),
    Suite::new("rocksdb", Never, 30, "the RocksDB converter", |root, _| checks::rocksdb(root))
        .needs(&[Program("c++"), Program("clang")])
        .lane(Background),
    Suite::new("fuzz", Never, 10, "the parsers", |root, budget| fuzz::run(root, budget.amount))
        .scaled(10, 300, 40)
        .needs(&[Program("cargo-fuzz")])
        .lane(Alone),
    Suite::new("large", Never, 6, "scheduler failover in a large simulated cluster", |root, _| {
        simulator::schedulers(root)
    })
    .lane(Alone),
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
    Suite::new("course", Never, 6, "the lessons' commands and exercises", |root, _| {
        course::suite(root)
    })
    .lane(Background),
    Suite::new("downstream", Never, 4, "tinykv as a dependency", |root, _| downstream::run(root))
        .lane(Background),
    Suite::new("tidb", Never, 12, "a real TiDB", tidb::run)
        .scaled(16, 248, 60)
        .needs(&[Variable(tidb::CHECKOUT), Variable(tidb::SERVER), Program("mysql")])
        .lane(Alone),
    Suite::new("chaos-sick-stores", Never, 2, "lasting faults", faults::sick_stores)
        .scaled(1, 28, 40),
    Suite::new("chaos-health", Never, 4, "the health verdict in outages", faults::health)
        .scaled(1, 10, 32),
    Suite::new("drills", Never, 10, "recovery procedures", faults::drills),
    Suite::new("upgrade", Never, 11, "upgrades from the last release", |root, budget| {
        faults::upgrade(root, &releases::last(root)?, budget)
    })
    .scaled(1, 30, 15)
    .needs(&[History]),
    Suite::new("emptied-regions", Never, 5, "mass merges", faults::emptied_regions).lane(Alone),
    Suite::new("gates", Never, 95, "the benchmarks", |root, _| figures::suite(root))
        .needs(&[Root, Program("go"), Program("mysql"), Program("psql"), Variable(tidb::SERVER)])
        .lane(Alone),
    Suite::new("soak", Never, 130, "two hours of load and faults", |root, _| {
        go_clients::soak(root)
    })
    .needs(&[Program("go")])
    .lane(Alone),
    Suite::new("sim-etcd", Never, 0, "simulated etcd clients", |root, budget| {
        simulator::seeds(root, World::Etcd, budget)
    })
    .scaled(150, 10_000, 3)
    .lane(Background),
    Suite::new("sim-idle", Never, 1, "simulated idle periods", |root, budget| {
        simulator::seeds(root, World::Idle, budget)
    })
    .scaled(100, 2_000, 4)
    .lane(Background),
    Suite::new("sim-feed", Never, 1, "simulated change feeds", |root, budget| {
        simulator::seeds(root, World::Feeds, budget)
    })
    .scaled(150, 5_000, 10)
    .lane(Background),
    Suite::new("sim-serializable", Never, 1, "simulated serializable txns", |root, budget| {
        simulator::seeds(root, World::Serializable, budget)
    })
    .scaled(150, 5_000, 10)
    .lane(Background),
    Suite::new("sim-expiry", Never, 1, "simulated expiring keys", |root, budget| {
        simulator::seeds(root, World::Expiry, budget)
    })
    .scaled(150, 5_000, 10)
    .lane(Background),
    Suite::new("sim-stale-leaders", Never, 1, "simulated deposed leaders", |root, budget| {
        simulator::seeds(root, World::StaleLeaders, budget)
    })
    .scaled(50, 1_000, 10)
    .lane(Background),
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
            let mut rows = page.lines().filter(|row| row.ends_with(&format!("| {trigger:?} |")));
            assert!(rows.any(|row| row.contains(&format!("`{name}`"))), "{name}: {trigger:?}");
        }
    }
}
