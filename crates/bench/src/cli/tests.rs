//! End-to-end benchmark runs against an in-process echo server. Each run uses real sockets and
//! lasts 200 ms.

use std::{rc::Rc, time::Duration};

use tokio::net::TcpListener;

use super::{
    parse_tests::{parse, parse_workload},
    *,
};
use crate::generator::{
    args::LoadArgs,
    compare,
    echo_server::{Echo, serve},
    keys::Dataset,
    measure::{Measurement, measure},
    progress::Progress,
    report::WindowStats,
    run::generator,
    target::{Servers, Target, echo, snapshot::SnapshotReads, tikv::TikvTarget},
};

/// Starts an in-process echo server and returns a target for it.
async fn echo_target(workload: Workload, load: &LoadArgs) -> TikvTarget {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(serve(listener, Echo::new(load.value_size)));
    let dataset = Dataset::new(b"", load.keys, load.value_size);
    let reads = (workload == Workload::TxnRead).then(SnapshotReads::for_echo);
    echo::target(address, Servers::default(), dataset, load.connections(), load.batch, reads)
        .unwrap()
}

/// Runs the workload given by a command line for 200 ms.
fn run_briefly(line: &str) -> Measurement {
    let (workload, load) =
        parse_workload(&format!("{line} --keys 1000 --seconds 0.2 --warmup 0.02"));
    load.check().unwrap();
    let runtime =
        Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).unwrap();
    runtime.block_on(async {
        let target = echo_target(workload, &load).await;
        target.load(load.seed).await.unwrap();
        measure_until_nonempty(workload, &load, &target).await
    })
}

/// Repeats the measurement until at least one operation is recorded, which may take several windows
/// on a busy machine. A write that completes after the window also counts as recorded. An open loop
/// is never repeated, because it records every scheduled request.
pub(super) async fn measure_until_nonempty(
    workload: Workload,
    load: &LoadArgs,
    target: &dyn Target,
) -> Measurement {
    loop {
        let generator = generator(workload, load, target);
        let plan = load.plan(load.warmup);
        let measurement = measure(target, generator, &plan, &Progress::hidden()).await.unwrap();
        let recording = &measurement.recording;
        if recording.ops > 0 || recording.puts > 0 || load.rate.is_some() {
            return measurement;
        }
    }
}

pub(super) fn assert_healthy(measurement: &Measurement) -> WindowStats {
    let stats = WindowStats::new(measurement);
    assert_eq!(stats.errors, 0, "{:?}", stats.first_error);
    assert!(stats.p50_us <= stats.p99_us && stats.p99_us <= stats.max_us);
    assert_eq!(measurement.recording.latencies.is_empty(), stats.p50_us == 0);
    assert_eq!(
        stats.server_cpu_us_per_op, None,
        "server CPU should be unknown for an in-process server"
    );
    stats
}

#[test]
fn workloads_run_with_unary_requests() {
    for workload in [
        "raw-get",
        "raw-put",
        "raw-mixed",
        "raw-scan --scan-limit 5",
        "txn-read",
        "ycsb-a",
        "ycsb-e --scan-limit 5",
        "ycsb-f",
    ] {
        let measurement = run_briefly(&format!("{workload} --clients 8"));
        let stats = assert_healthy(&measurement);
        assert_eq!(stats.shed, 0);
        assert_eq!(
            measurement.recording.puts > 0,
            !["raw-get", "raw-scan --scan-limit 5", "txn-read"].contains(&workload)
        );
    }
}

#[test]
fn workloads_run_with_batched_requests() {
    for workload in [
        "raw-get",
        "raw-put",
        "raw-mixed --distribution zipfian",
        "raw-scan --scan-limit 5",
        "txn-read",
        "ycsb-f",
    ] {
        assert_healthy(&run_briefly(&format!("{workload} --clients 64 --batch 16")));
    }
    // Keep only one message in flight, so that just one connection is used.
    assert_healthy(&run_briefly("raw-get --clients 16 --batch 16"));
    assert_healthy(&run_briefly("raw-get --clients 1 --batch 1"));
}

#[test]
fn open_loop_sustains_target_rate() {
    for line in ["raw-get --rate 1000", "raw-mixed --rate 1000 --batch 4 --arrivals constant"] {
        let measurement = run_briefly(line);
        assert_healthy(&measurement);
        // Every scheduled request has a latency sample, even if the machine stalled.
        let due = measurement.recording.latencies.len();
        if line.contains("constant") {
            assert_eq!(due, 200);
        } else {
            assert!((120..=280).contains(&due), "{line}: expected about 200 requests, got {due}");
        }
    }
}

#[test]
fn saturated_open_loop_reports_shed_requests() {
    let measurement = run_briefly("raw-get --rate 100000 --outstanding 1");
    let stats = WindowStats::new(&measurement);
    assert!(stats.shed > 0);
    assert_eq!(stats.errors, 0);
    // About 20,000 requests were scheduled. For a request that never started, the queueing time is
    // recorded as its latency.
    let due = measurement.recording.latencies.len();
    assert!((19_000..=21_000).contains(&due), "expected about 20,000 latency samples, got {due}");
    assert!(
        stats.p50_us > 10_000,
        "latency should include queueing time, but p50 is {} us",
        stats.p50_us
    );
}

#[test]
fn checksum_mismatches_are_counted_as_errors() {
    let (workload, load) = parse_workload("raw-get --clients 4 --keys 2 --seconds 0.2 --warmup 0");
    let runtime =
        Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).unwrap();

    let stats = runtime.block_on(async {
        let target = echo_target(workload, &load).await;
        // The echo server always returns the value of key 0. Verify values as for a real store, so
        // that reads of all other keys fail.
        let strict = Rc::new(Dataset::new(b"", load.keys, load.value_size));
        let target = target.with_dataset(strict);

        // On a busy machine, a window can end before it has read both kinds of key.
        loop {
            let generator = generator(workload, &load, &target);
            let plan = load.plan(load.warmup);
            let measurement = measure(&target, generator, &plan, &Progress::hidden()).await;
            let stats = WindowStats::new(&measurement.unwrap());
            if stats.ops + stats.errors >= 50 {
                break stats;
            }
        }
    });

    assert!(stats.error_kinds.checksum > 0);
    assert_eq!(stats.errors, stats.error_kinds.checksum);
    assert!(stats.ops > 0, "reads of key 0 should succeed");
}

#[test]
fn unreachable_server_causes_errors_without_hanging() {
    for line in ["raw-get --clients 4", "raw-get --clients 4 --batch 2"] {
        let (workload, load) =
            parse_workload(&format!("{line} --keys 10 --seconds 0.2 --warmup 0"));
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build_local(LocalOptions::default())
            .unwrap();

        let stats = runtime.block_on(async {
            // Bind a port and close it again to get an address with no listener.
            let address =
                TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().to_string();
            let dataset = Dataset::new(b"", load.keys, load.value_size);
            let target = echo::target(
                address,
                Servers::default(),
                dataset,
                load.connections(),
                load.batch,
                None,
            )
            .unwrap();
            let generator = generator(workload, &load, &target);
            let measurement =
                measure(&target, generator, &load.plan(load.warmup), &Progress::hidden())
                    .await
                    .unwrap();
            WindowStats::new(&measurement)
        });

        assert_eq!(stats.ops, 0);
        assert!(stats.error_kinds.rpc > 0, "{line}: {stats:?}");
        // The loops back off after a failure, which bounds the error count.
        assert!(stats.errors < 10_000, "{line}: {} errors", stats.errors);
    }
}

#[test]
fn compare_measures_both_targets_each_round() {
    let (workload, load) = parse_workload("raw-get --clients 8 --keys 100 --seconds 0.2");
    let runtime =
        Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).unwrap();
    let rounds = runtime.block_on(async {
        let ours = echo_target(workload, &load).await;
        let theirs = echo_target(workload, &load).await;
        let generate = |target: &dyn Target| generator(workload, &load, target);
        compare::run(&ours, &theirs, generate, load.plan(Duration::ZERO), 2).await.unwrap()
    });
    assert_eq!(rounds.len(), 2);
    for round in rounds {
        assert!(round.ours.ops > 0 && round.theirs.ops > 0);
        assert_eq!(round.ours.errors + round.theirs.errors, 0);
        assert!(round.ratio.unwrap() > 0.0);
    }
}

#[test]
fn invalid_options_are_rejected_before_startup() {
    let run = |line: &str| run(BenchArgs { command: parse(line).unwrap() }, &[], true);
    for line in [
        "raw-get --target etcd --batch 16",
        "raw-get --target echo --clients 3 --batch 2",
        "txn-write --target echo",
        "ycsb-a --target echo --over txn",
        "tpcb --target etcd",
        "raw-put --pessimistic",
        "sql-point --target echo",
        "sql-index --target etcd",
        "compare txn-mixed --with echo",
    ] {
        assert!(matches!(run(line), Err(Error::Usage(_))), "{line}");
    }
    let error = run("raw-get").unwrap_err();
    assert_eq!(error.to_string(), "scheduler unavailable: no endpoints given");
}
