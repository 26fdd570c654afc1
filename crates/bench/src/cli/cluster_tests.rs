//! Short end-to-end runs of the workloads against an in-process cluster with real servers, real
//! sockets and in-memory storage.

use std::rc::Rc;

use client::Client;
use server::{Config, Roles, Server, config::EngineKind};
use tokio::runtime::Runtime;
use types::{ApiMode, Code, KeyRange};

use super::{
    parse_tests::{parse, parse_workload},
    *,
};
use crate::{
    clock,
    error::OpError,
    measure::{Measurement, measure},
    open::open,
    record::{Loop, Recorder},
    report::{Report, RunParams},
    run::run_comparison,
    target::Target,
    workload::Op,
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

    async fn client(&self) -> Client {
        Client::connect(&self.endpoints, client::Options::default()).await.unwrap()
    }

    /// Opens the target of the workload given by a command line.
    async fn open(&self, line: &str) -> Rc<dyn Target> {
        let (workload, load) = parse_workload(line);
        open(workload, &load, &self.endpoints).await.unwrap()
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

fn on_one_thread(work: impl Future<Output = ()>) {
    block_on(async {
        work.await;
        Ok::<(), Error>(())
    })
    .unwrap();
}

/// Runs the workload given by a command line, and checks that no request fails.
async fn run_briefly(cluster: &Cluster, line: &str) -> (Measurement, Report) {
    let line = format!("{line} --keys 500 --clients 8 --seconds 0.1 --warmup 0.01");
    let (workload, load) = parse_workload(&line);
    load.check_for(workload).unwrap();
    let target = cluster.open(&line).await;

    // On a busy machine, a window can end before its first response.
    let measurement = loop {
        let measurement = measure(&target, workload, &load, "test").await.unwrap();
        let recording = &measurement.recording;
        assert_eq!(recording.first_error, None, "{line}");
        if recording.ops > 0 || recording.puts > 0 {
            break measurement;
        }
    };

    let mut report = Report::new(RunParams::new(workload, &load, &*target), &measurement);
    assert_eq!(report.stats.server_cpu_us_per_op, None, "the server runs in this process");
    report.audit = target.finish_run(&measurement.recording).await.unwrap();
    (measurement, report)
}

#[test]
fn raw_workloads_run_unary_and_batched_in_both_api_modes() {
    for (api, batch) in [(ApiMode::V1, ""), (ApiMode::V2, "--batch 3")] {
        let cluster = Cluster::start(api);
        on_one_thread(async {
            for line in [
                "raw-get",
                "raw-put",
                "raw-mixed --distribution zipfian",
                "raw-scan --scan-limit 5",
                "ycsb-d",
                "ycsb-e --scan-limit 5",
                "ycsb-f",
            ] {
                let (_, report) = run_briefly(&cluster, &format!("{line} {batch}")).await;
                assert_eq!(report.params.transactions, None, "{line}");
            }
        });
    }
}

#[test]
fn raw_reads_detect_wrong_and_missing_values() {
    let cluster = Cluster::start(ApiMode::V1);
    on_one_thread(async {
        let target = cluster.open("raw-get --keys 3").await;
        let key = |index| target.dataset().key(index);
        let raw = cluster.client().await.raw();
        raw.put(key(1), raw.get(key(0)).await.unwrap().unwrap()).await.unwrap();
        raw.delete(key(2)).await.unwrap();

        let get = |index| target.call(Op::Get { key: key(index) });
        assert_eq!(get(0).await, Ok(()));
        assert_eq!(get(1).await, Err(OpError::Mismatch));
        assert_eq!(get(2).await, Err(OpError::Missing));

        let scan = |index| target.call(Op::Scan { start: key(index), limit: 2 });
        assert_eq!(scan(0).await, Err(OpError::Mismatch));
        assert_eq!(scan(2).await, Err(OpError::Missing));
    });
}

#[test]
fn dataset_is_loaded_again_only_if_it_differs() {
    let cluster = Cluster::start(ApiMode::V1);
    on_one_thread(async {
        let raw = cluster.client().await.raw();
        let load = async |options: &str| {
            cluster.open(&format!("raw-get --keys 300 {options}")).await;
            raw.scan(KeyRange::all(), 1_000).await.unwrap()
        };

        let first = load("--seed 1").await;
        assert_eq!(first.len(), 300);
        assert_eq!(load("--seed 2").await, first);

        raw.delete(first[299].key.clone()).await.unwrap();
        assert_eq!(load("--seed 3").await.len(), 300);
        assert!(load("--value-size 1000").await.iter().all(|pair| pair.value.len() == 1_000));
    });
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
        let client = cluster.client().await;
        let layout = client.txn_layout();
        let stored = |key: &'static str| layout.region_key(&layout.request_key(key.into()));
        let keys = KeyRange::new(stored("tinykv-bench:"), stored("tinykv-bench;"));
        assert_eq!(client.regions(keys, 10).await.unwrap().len(), 3);
    });
}

#[test]
fn both_baselines_run_on_an_api_v2_cluster() {
    let cluster = Cluster::start(ApiMode::V2);
    on_one_thread(async {
        for (workload, with) in [("txn-write", "raw-put"), ("sql-point", "txn-read")] {
            let line =
                format!("compare {workload} --with {with} --keys 50 --rounds 1 --seconds 0.1");
            let Ok(BenchCommand::Compare(args)) = parse(&line) else { panic!("{line}") };
            let comparison = run_comparison(&args, &cluster.endpoints).await.unwrap();
            assert_eq!((comparison.with, comparison.rounds.len(), comparison.errors), (with, 1, 0));
        }
    });
}

#[test]
fn sql_query_follows_a_region_split() {
    let cluster = Cluster::start(ApiMode::V1);
    on_one_thread(async {
        let target = cluster.open("sql-point --keys 10").await;
        let client = cluster.client().await;
        let middle = [client.txn_layout().region_key(&target.dataset().key(5))];
        while client.split_regions(&middle).await.unwrap() < 100 {}

        for index in [9, 0] {
            assert_eq!(target.call(Op::Get { key: target.dataset().key(index) }).await, Ok(()));
        }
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

        let mut tamperer = cluster.client().await.txn().begin().await.unwrap();
        tamperer.delete("tinykv-bank:500:2:branches:0000000001").await.unwrap();
        tamperer.commit().await.unwrap();

        let target = cluster.open("tpcb --branches 2 --keys 500").await;
        let empty = Recorder::new(Loop::Closed, clock::now(), clock::now()).finish();
        let audit = target.finish_run(&empty).await.unwrap().unwrap();
        assert!(!audit.is_consistent(), "{audit}");
    });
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
            let opened = open(workload, &load, &cluster.endpoints).await;
            let error = opened.err().expect("a cluster with raw data should reject transactions");
            assert_eq!(error.code(), Code::KeyModeConflict, "{line}: {error}");
        }
    });
}
