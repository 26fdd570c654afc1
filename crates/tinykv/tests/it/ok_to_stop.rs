//! Tests `tinykv ok-to-stop`. No test allows a yes after a fault, however recent the fault is.
#![cfg(feature = "cli")]

use std::{path::Path, time::Duration};

use client::{Security, shell::http};
use testkit::command::output;
use testkit::eventually;
use tinykv::{
    Cluster,
    Node::{self, Scheduler, Store},
};

use crate::{
    embedded::Patient,
    processes::TINYKV,
    store_health::{crash_and_corrupt_first_store, three_stores},
};

fn ask(cluster: &Cluster, node: Node, wait: &str, format: &str) -> (i32, String, String) {
    let flag = if matches!(node, Store(_)) { "--store" } else { "--scheduler" };
    let id = cluster.node_info(node).unwrap().id.to_string();
    let endpoints = cluster.endpoints().join(",");
    let args = ["ok-to-stop", "-e", &endpoints, flag, &id, "--wait", wait];
    output(TINYKV, Path::new("."), &[&args[..], &["-o", format]].concat())
}

fn expect_yes(cluster: &Cluster, node: Node) {
    let (code, stdout, stderr) = ask(cluster, node, "5m", "table");
    assert_eq!(code, 0, "{stdout}{stderr}");
}

async fn expect_no(cluster: &Cluster, node: Node, reason: &str) {
    let check = async || {
        let (code, stdout, stderr) = ask(cluster, node, "1ms", "table");
        assert_ne!(code, 0, "{stdout}");
        (code, stdout + &stderr)
    };
    eventually(reason, check, |(code, stdout)| *code == 8 && stdout.contains(reason)).await;
}

#[tokio::test]
async fn only_running_connected_and_current_nodes_count() {
    let cluster = three_stores().schedulers(3).in_memory().start().await.unwrap();
    let faults = cluster.patient_faults();
    faults.wait_for_replication().await.unwrap();
    faults.transfer_leader("k", Store(1)).await.unwrap();
    faults.transfer_scheduler_leader(Scheduler(3)).await.unwrap();
    expect_yes(&cluster, Scheduler(1));
    expect_yes(&cluster, Store(1));

    faults.partition([Scheduler(1)], [Scheduler(2)]).await.unwrap();
    expect_no(&cluster, Scheduler(3), "would have no quorum").await;
    faults.heal().await.unwrap();

    faults.partition([Store(2)], [Store(3)]).await.unwrap();
    expect_no(&cluster, Store(1), "would have no quorum").await;

    // The new scheduler leader has never missed a heartbeat of the store.
    faults.crash(Store(3)).await.unwrap();
    faults.crash(Scheduler(3)).await.unwrap();
    expect_no(&cluster, Store(2), "would have no quorum").await;
    expect_no(&cluster, Scheduler(1), "would have no quorum").await;
    for (node, code) in [(Store(2), "region_quorum"), (Scheduler(1), "scheduler_quorum")] {
        let verdict = async || ask(&cluster, node, "1ms", "json").1;
        eventually(code, verdict, |json| json.contains(&format!(r#""codes":["{code}""#))).await;
    }
    expect_yes(&cluster, Scheduler(3));

    faults.heal().await.unwrap();
    faults.restart(Store(3)).await.unwrap();
    expect_yes(&cluster, Store(1));
}

#[tokio::test]
async fn corrupt_replica_does_not_count() {
    let dir = tempfile::tempdir().unwrap();
    let builder = three_stores()
        .data_dir(dir.path())
        .configure(|config| config.storage.scrub_interval = Duration::from_millis(500));
    let cluster = builder.start().await.unwrap();
    cluster.patient_faults().wait_for_replication().await.unwrap();
    crash_and_corrupt_first_store(&cluster, dir.path()).await;

    // The partition prevents a rebuild.
    cluster.patient_faults().partition([Store(1)], [Store(2), Store(3)]).await.unwrap();
    cluster.patient_faults().restart(Store(1)).await.unwrap();
    expect_no(&cluster, Store(2), "its replica is corrupt").await;
}

#[tokio::test]
async fn leader_exports_the_last_contact_of_a_stopped_member() {
    let cluster = Cluster::builder().schedulers(3).in_memory().start().await.unwrap();
    expect_yes(&cluster, Scheduler(3));
    let endpoints = cluster.endpoints();
    let series = format!("member=\"{}\"}} ", cluster.node_info(Scheduler(3)).unwrap().id);
    cluster.patient_faults().crash(Scheduler(3)).await.unwrap();

    let security = Security::default();
    let seconds = async || {
        let mut metrics = String::new();
        for address in &endpoints[..2] {
            let scrape =
                http::send(&security, address, "GET /metrics", "", Duration::from_secs(120));
            metrics += &scrape.await.unwrap().body;
        }
        metrics.lines().find_map(|line| line.split_once(&series)?.1.parse::<f64>().ok())
    };
    eventually("the contact ages", seconds, |seconds| *seconds > Some(1.0)).await;
}
