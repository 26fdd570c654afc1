//! Checks that live settings reach every node, survive failures and take effect.
#![cfg(feature = "cli")]

use std::{fs, path::Path, time::Duration};

use client::shell::http;
use serde_json::{Value, json};
use testkit::command::{Running, output};
use testkit::{eventually, eventually_blocking};
use tinykv::{ApiMode, Cluster, KeyRange, Node};

use crate::{
    embedded::Patient,
    processes::{EPHEMERAL_PORTS, TINYKV},
};

const TIMEOUT: Duration = Duration::from_secs(60);

fn run(endpoint: &str, line: &str) -> (i32, String, String) {
    let args: Vec<&str> = line.split(' ').chain(["-e", endpoint]).collect();
    output(TINYKV, Path::new("."), &args)
}

/// Repeats a command until it succeeds and prints `text`.
fn expect(endpoint: &str, line: &str, text: &str) {
    eventually_blocking(
        line,
        || run(endpoint, line),
        |(code, out, _)| *code == 0 && out.contains(text),
    );
}

async fn get(address: &str, path: &str) -> String {
    http::get(address, path, TIMEOUT).await.unwrap().body
}

async fn store_config(address: &str) -> Value {
    serde_json::from_str(&get(address, "/config").await).unwrap()
}

/// Changes settings through the first store, as TiDB does.
async fn set(cluster: &Cluster, values: Value) {
    let address = &cluster.status_addresses()[0];
    let post = async || http::post(address, "/config", &values.to_string(), TIMEOUT).await.unwrap();
    eventually("the change is accepted", post, http::Response::is_success).await;
}

#[test]
fn log_and_gc_settings_take_effect_and_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("log");
    let start = || {
        let dev = "dev --config log.file=log --config gc.poll-safe-point-interval=1h";
        let args: Vec<&str> = dev.split(' ').chain(EPHEMERAL_PORTS).collect();
        let (process, ready) = Running::start(TINYKV, dir.path(), &args);
        (process, ready["scheduler"].as_str().unwrap().to_owned())
    };
    let read_log = || fs::read_to_string(&log).unwrap();
    let wait_for_log = |text| eventually_blocking(text, read_log, |log| log.contains(text));

    let (process, endpoint) = start();
    expect(&endpoint, "put a 1", "");
    assert!(!read_log().contains("INFO"));

    let set = "config set log.level info log.slow-threshold=1ns gc.life-time=1s \
               gc.poll-safe-point-interval=50ms -o plain";
    expect(&endpoint, set, "gc.life-time\t1s\tcluster");
    wait_for_log("cluster setting changed");
    wait_for_log("MVCC GC finished");
    let write = || {
        expect(&endpoint, "put a 2", "");
        read_log()
    };
    eventually_blocking("a request is slow", write, |log| log.contains("slow request"));
    process.stop();

    // The shutdown has flushed an SST for the scrub.
    fs::remove_file(&log).unwrap();
    let (process, endpoint) = start();
    expect(&endpoint, "config show --origin -o plain", "log.level\tinfo\tcluster");
    expect(&endpoint, "config set storage.scrub-interval=100ms", "100ms");
    wait_for_log("scrub pass finished");

    expect(&endpoint, "config reset log.level gc.life-time -o plain", "log.level\twarn\tdefault");
    expect(&endpoint, "gc status -o json", r#""life_time_ms":86400000"#);
    expect(&endpoint, "config get -o json", r#""pending_stores":[]"#);
    process.stop();
    assert!(!read_log().contains("draining in-flight requests"));
}

#[tokio::test]
async fn idle_regions_split_and_merge_to_fit_new_sizes() {
    let builder = Cluster::builder().configure(|config| {
        config.replication.max_replicas = 1;
        config.raftstore.split_region_check_tick_interval = Duration::ZERO;
        config.raftstore.pd_store_heartbeat_tick_interval = Duration::from_millis(100);
    });
    let cluster = builder.start().await.unwrap();
    let client = cluster.patient_client().await;
    let count = async || client.regions(KeyRange::all(), 100).await.unwrap().len();
    for key in 0..16 {
        client.raw().put(format!("{key:02}"), vec![0; 10_000]).await.unwrap();
    }

    set(&cluster, json!({ "raftstore.split-region-check-tick-interval": "100ms" })).await;
    for (size, regions) in [("80KiB", 2), ("40KiB", 4)] {
        set(&cluster, json!({ "coprocessor.region-split-size": size })).await;
        eventually("the regions split", &count, |count| *count >= regions).await;
    }

    let merge = json!({ "coprocessor.region-split-size": null, "split-merge-interval": "100ms" });
    set(&cluster, merge).await;
    eventually("the regions merge", &count, |count| *count == 1).await;
}

#[tokio::test]
async fn raised_snapshot_rate_lets_new_replicas_catch_up() {
    let builder = Cluster::builder().stores(2).configure(|config| {
        config.replication.max_replicas = 1;
        config.schedule.region_schedule_limit = 0;
        config.server.snap_io_max_bytes_per_sec.0 = 16;
    });
    let cluster = builder.start().await.unwrap();
    let mut rng = runtime::Rng::new(1);
    let value: Vec<u8> = (0..10_000).flat_map(|_| rng.u64().to_le_bytes()).collect();
    cluster.patient_client().await.raw().put("a", value).await.unwrap();

    set(&cluster, json!({ "max-replicas": 2, "server.snap-io-max-bytes-per-sec": 0 })).await;

    let replicas = async || cluster.patient_faults().region_of("a").await.unwrap().replicas.len();
    eventually("the region has a second voter", replicas, |count| *count == 2).await;
}

#[tokio::test]
async fn settings_survive_failover_and_reach_restarted_and_new_stores() {
    let cluster =
        Cluster::builder().api(ApiMode::V2).schedulers(3).stores(3).start().await.unwrap();
    let faults = cluster.patient_faults();
    let endpoints = cluster.endpoints().join(",");
    faults.wait_for_replication().await.unwrap();

    faults.crash(Node::Store(3)).await.unwrap();
    set(&cluster, json!({ "split.qps-threshold": 77, "leader-schedule-limit": 9 })).await;
    let down = cluster.node_info(Node::Store(3)).unwrap().id;
    expect(&endpoints, "config get -o json", &format!(r#""pending_stores":[{down}]"#));

    faults.crash(faults.scheduler_leader().await.unwrap()).await.unwrap();
    expect(&endpoints, "config get leader-schedule-limit -o plain", "\t9\tcluster");
    faults.restart(Node::Store(3)).await.unwrap();
    for address in cluster.status_addresses() {
        assert_eq!(store_config(&address).await["split"]["qps-threshold"], 77);
    }

    // The override wins over a new store's own value, until it is reset.
    let dir = tempfile::tempdir().unwrap();
    let start = "start --roles store --memory --addr 127.0.0.1:0 --status-addr 127.0.0.1:0 \
                 --config split.qps-threshold=55 -e";
    let args: Vec<&str> = start.split(' ').chain([endpoints.as_str()]).collect();
    let (_store, ready) = Running::start(TINYKV, dir.path(), &args);
    let config = store_config(ready["status"][0].as_str().unwrap()).await;
    assert_eq!(config["split"]["qps-threshold"], 77);
    expect(&endpoints, "config reset split.qps-threshold -o plain", "\t55\tconfiguration of store");
}

#[tokio::test]
async fn rejected_change_gives_a_reason_and_changes_nothing() {
    let cluster = Cluster::builder().start().await.unwrap();
    let endpoint = &cluster.endpoints()[0];
    for (line, exit_code, reason) in [
        ("config set log.level=debug memory.limit=1GiB", 3, "memory.limit needs a restart"),
        ("config set log.level", 2, "no value given"),
        ("config get log.levl", 3, "did you mean log.level?"),
    ] {
        let (code, _, error) = run(endpoint, line);
        assert!(code == exit_code && error.contains(reason), "{line}: {code} {error}");
    }

    let body = r#"{"log.level": "debug", "storage.sync": "os"}"#;
    let response =
        http::post(&cluster.status_addresses()[0], "/config", body, TIMEOUT).await.unwrap();
    assert!(response.status == 400 && response.body.contains("restart"), "{response:?}");
    expect(endpoint, "config get log -o plain", "log.level\tinfo\tdefault");
}

#[tokio::test]
async fn log_level_from_pd_ctl_appears_in_the_events() {
    let cluster = Cluster::builder().start().await.unwrap();
    let endpoint = &cluster.endpoints()[0];

    let response = http::post(endpoint, "/pd/api/v1/admin/log", r#""fatal""#, TIMEOUT).await;
    assert!(response.unwrap().is_success());

    assert!(get(endpoint, "/pd/api/v1/config").await.contains(r#""level":"error""#));
    let events = async || get(endpoint, "/dashboard/events").await;
    eventually("the event appears", events, |page| page.contains("log.level changed to error"))
        .await;
}

#[tokio::test]
async fn connected_store_is_not_down_between_heartbeats() {
    let cluster = Cluster::builder().start().await.unwrap();
    set(&cluster, json!({ "max-store-down-time": "1ns" })).await;

    let metrics = async || get(&cluster.endpoints()[0], "/metrics").await;
    let expected = [r#"store_up_count"} 1"#, r#"regions_unavailable{missing="majority"} 0"#];
    let is_healthy = |text: &String| expected.iter().all(|metric| text.contains(metric));
    eventually("the store is up", metrics, is_healthy).await;
}

#[tokio::test]
async fn status_reports_mixed_settings_until_they_are_equal() {
    use testkit::cluster::{Cluster, ClusterLaunch, NodeId};

    let dir = tempfile::tempdir().unwrap();
    let launch = ClusterLaunch::new(Path::new(TINYKV), dir.path(), &[]);
    let mut cluster = Cluster::new(ClusterLaunch { schedulers: 3, stores: 2, ..launch }).unwrap();
    let store = NodeId::Store(2);
    for (node, name, value) in [
        (store, "TINYKV_RAFTSTORE__RAFT_ELECTION_TIMEOUT_TICKS", "20"),
        (NodeId::Scheduler(3), "TINYKV_GC__LIFE_TIME", "1h"),
    ] {
        cluster.node_mut(node).environment.extend([(name, value.into())]);
    }
    cluster.ignore_disk_usage();
    cluster.start_and_wait(&cluster.node_ids()).await.unwrap();

    let endpoints = cluster.endpoints();
    expect(&endpoints, "status", "raft-election-timeout-ticks differs between stores: 20 on store");
    expect(&endpoints, "status", "gc.life-time differs between schedulers");

    expect(&endpoints, "config set gc.life-time=2h", "");
    cluster.kill(&[store]).unwrap();
    cluster.node_mut(store).environment.clear();
    cluster.start_and_wait(&[store]).await.unwrap();
    eventually_blocking(
        "the notes end",
        || run(&endpoints, "status"),
        |(code, out, _)| *code == 0 && !out.contains("differs"),
    );
}
