//! Short end-to-end runs of the transactional workloads against an in-process cluster with real
//! servers, real sockets and in-memory storage.

use client::{Client, txn::Locking};
use server::{Config, Roles, Server, config::EngineKind};
use tokio::runtime::Runtime;
use types::{ApiMode, Code};

use super::{
    parse_tests::parse_workload,
    tests::{assert_healthy, measure_until_nonempty},
    *,
};
use crate::{
    generator::{
        args::TargetName,
        checksum::CHECKSUM_BYTES,
        measure::Measurement,
        open::{open, open_gets},
        report::Report,
        run::{open_raw_puts, params},
        sql::TablePart,
        target::{Target, cluster::ClusterHandle, count::count, txn::TxnTarget},
    },
    release::{
        aggregates::{AggregatesArgs, measure_aggregates},
        timestamps::{IN_FLIGHT_PER_STREAM, STREAMS, TimestampsArgs},
    },
};

/// An in-process cluster with one scheduler and one store.
struct Cluster {
    endpoints: Vec<String>,
    server: Option<Server>,
    runtime: Option<Runtime>,
}

impl Cluster {
    fn start(api: ApiMode) -> Cluster {
        let mut config = Config::default();
        for address in
            [&mut config.scheduler.addr, &mut config.server.addr, &mut config.server.status_addr]
        {
            *address = "127.0.0.1:0".to_owned();
        }
        config.storage.engine = EngineKind::Memory;
        config.storage.api = api;
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let server = runtime.block_on(Server::start(config, Roles::ALL)).unwrap();
        let endpoints = server.ready().scheduler.iter().map(ToString::to_string).collect();
        Cluster { endpoints, server: Some(server), runtime: Some(runtime) }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        drop(self.server.take());
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn on_one_thread<T>(work: impl Future<Output = T>) -> T {
    let runtime =
        Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).unwrap();
    runtime.block_on(work)
}

/// Runs the workload given by a command line until at least one operation is recorded.
async fn run_briefly(cluster: &Cluster, line: &str) -> (Measurement, Report) {
    let line = format!("{line} --keys 500 --clients 8 --seconds 0.1 --warmup 0.01");
    let (workload, load) = parse_workload(&line);
    load.check_for(workload).unwrap();
    let target = open(TargetName::Tinykv, workload, &load, &cluster.endpoints).await.unwrap();
    let measurement = measure_until_nonempty(workload, &load, &*target).await;
    assert_healthy(&measurement);
    let mut report = Report::new(params(workload, &load, &*target), &measurement);
    report.audit = target.finish_run(&measurement.recording).await.unwrap();
    (measurement, report)
}

#[test]
fn transactional_workloads_run_in_all_modes() {
    let cluster = Cluster::start(ApiMode::V1);
    on_one_thread(async {
        for line in [
            "txn-write",
            "txn-write --keys-per-txn 3 --two-phase --batch 4",
            "txn-write --keys-per-txn 3 --pessimistic",
            "txn-mixed --keys-per-txn 4 --distribution zipfian",
            "txn-mixed --keys-per-txn 5 --writes-per-txn 1 --serializable",
            "txn-mixed --read-percent 100",
            "txn-mixed --rate 500 --pessimistic",
            "txn-read",
            "txn-read --batch 4",
            "sql-point",
            "sql-point --batch 4 --value-size 1000",
            "sql-index --batch 4",
            // The cluster now holds transactional data, so YCSB defaults to the transactional API.
            "ycsb-a",
            "ycsb-d --batch 4",
            "ycsb-e --scan-limit 5",
            "ycsb-f --pessimistic",
        ] {
            let (measurement, report) = run_briefly(&cluster, line).await;
            let runs_txns = !["txn-read", "sql-"].iter().any(|reads| line.starts_with(reads));
            assert_eq!(measurement.conflicts.is_some(), runs_txns, "{line}");
            assert_eq!(report.params.transactions.is_some(), runs_txns, "{line}");
            assert_eq!(report.audit, None);
        }
    });
}

#[test]
fn across_regions_option_splits_the_key_range() {
    let cluster = Cluster::start(ApiMode::V2);
    on_one_thread(async {
        let line = "txn-write --keys-per-txn 2 --across-regions 3";
        run_briefly(&cluster, line).await;
        let client = Client::connect(&cluster.endpoints, client::Options::default()).await.unwrap();
        let layout = client.txn_layout();
        let stored = |key: &'static str| layout.region_key(&layout.request_key(key.into()));
        let keys = types::KeyRange::new(stored("tinykv-bench:"), stored("tinykv-bench;"));
        assert_eq!(client.regions(keys, 10).await.unwrap().len(), 3);

        // An API V2 cluster also accepts raw data.
        let (_, load) = parse_workload("txn-read --keys 10");
        let puts = open_raw_puts(&load, &cluster.endpoints).await.unwrap();
        assert_eq!(puts.name(), "raw-put");
        puts.load(1).await.unwrap();
        run_briefly(&cluster, "txn-read").await;
        run_briefly(&cluster, "sql-point").await;
    });
}

#[test]
fn gets_are_measured_during_full_table_aggregates() {
    let cluster = Cluster::start(ApiMode::V1);
    on_one_thread(async {
        let (_, load) = parse_workload("txn-read --clients 8 --keys 500 --seconds 0.1 --warmup 0");
        let target = open_gets(Workload::SqlPoint, &load, &cluster.endpoints).await.unwrap();
        let client = Client::connect(&cluster.endpoints, client::Options::default()).await.unwrap();
        let first = target.dataset().key(0);
        let end = target.dataset().end().clone();
        let snapshot = client.txn().snapshot(client.txn().timestamp().await.unwrap());
        let rows = snapshot.scan(types::KeyRange::new(first, end), 1000).await.unwrap();
        assert_eq!(rows.len(), 500);
        let head = TablePart::Rows.header(load.value_size).len();
        let is_negative = |row: &client::Pair| row.value[head + CHECKSUM_BYTES - 1] >= 0x80;
        let negative = rows.into_iter().filter(is_negative).count();
        assert_eq!(count(&target).await, Ok(negative as u64));

        let args = AggregatesArgs { rounds: 2, aggregates: 3, load };
        let report = measure_aggregates(&target, &args).await.unwrap();
        assert_eq!(report.rounds.len(), 2);
        assert!(report.aggregated_rows_per_s > 0.0);
        assert!(report.rounds.iter().all(|round| round.disturbed.errors == 0));
    });
}

#[test]
fn tpcb_audit_passes_and_detects_lost_row() {
    let cluster = Cluster::start(ApiMode::V1);
    on_one_thread(async {
        for line in ["tpcb --branches 2", "tpcb --branches 2 --pessimistic --batch 8"] {
            let (_, report) = run_briefly(&cluster, line).await;
            let audit = report.audit.unwrap();
            assert!(audit.is_consistent() && audit.found > 0, "{audit}");
            assert_eq!(audit.sums.len(), 4);
        }

        let client = Client::connect(&cluster.endpoints, client::Options::default()).await.unwrap();
        let mut tamperer = client.txn().begin().await.unwrap();
        tamperer.delete("tinykv-bank:500:2:branches:0000000001").await.unwrap();
        tamperer.commit().await.unwrap();
        let (_, load) = parse_workload("tpcb --branches 2 --keys 500");
        let target = open(TargetName::Tinykv, Workload::Tpcb, &load, &cluster.endpoints).await;
        let empty_recorder = crate::generator::record::Recorder::new(
            crate::generator::record::Loop::Closed,
            crate::generator::clock::now(),
            crate::generator::clock::now(),
        );
        let audit = target.unwrap().finish_run(&empty_recorder.finish()).await.unwrap().unwrap();
        assert!(!audit.is_consistent(), "{audit}");
    });
}

#[test]
fn contention_audit_counts_every_increment() {
    let cluster = Cluster::start(ApiMode::V1);
    on_one_thread(async {
        let (_, load) = parse_workload("txn-write --clients 8 --keys 1 --seconds 0.2 --warmup 0");
        let handle =
            ClusterHandle::connect(&cluster.endpoints, Workload::Contention, &load).await.unwrap();
        for locking in [Locking::Optimistic, Locking::Pessimistic] {
            let target = TxnTarget::open(&handle, Workload::Contention, &load).await.unwrap();
            let target = target.with_locking(locking);
            target.reset_counter().await.unwrap();
            let measured = measure_until_nonempty(Workload::Contention, &load, &target).await;
            assert_healthy(&measured);
            let audit = target.audit_counter(&measured.recording).await.unwrap();
            assert!(audit.is_consistent() && audit.found > 0, "{locking:?}: {audit}");
        }
    });
}

#[test]
fn timestamps_are_measured_on_separate_and_shared_streams() {
    let cluster = Cluster::start(ApiMode::V1);
    let args = TimestampsArgs {
        clients: vec![1, 4],
        seconds: Duration::from_millis(50),
        security: Security::default(),
    };
    let report = on_one_thread(timestamps::measure(&args, &cluster.endpoints)).unwrap();
    let configurations =
        report.steps.iter().map(|step| (step.clients, step.streams, step.together));
    let unbatched = (STREAMS * IN_FLIGHT_PER_STREAM, STREAMS, false);
    assert!(configurations.eq([(1, 1, true), (1, 1, true), (4, 4, true), (4, 1, true), unbatched]));
    assert!(report.steps.iter().all(|step| step.per_second > 0.0), "{report}");
}

#[test]
fn key_mode_conflict_is_rejected_before_measuring() {
    let cluster = Cluster::start(ApiMode::V1);
    on_one_thread(async {
        let (_, report) = run_briefly(&cluster, "ycsb-a").await;
        assert_eq!(
            report.params.transactions, None,
            "YCSB should default to the raw API on an empty cluster"
        );
        for line in ["txn-write", "txn-read", "tpcb", "ycsb-a --over txn"] {
            let (workload, load) = parse_workload(line);
            let opened = open(TargetName::Tinykv, workload, &load, &cluster.endpoints).await;
            let error = opened.err().expect("a cluster with raw data should reject transactions");
            assert_eq!(error.code(), Code::KeyModeConflict, "{line}: {error}");
        }
    });
}
