//! Tests the liveness and readiness probes through `tinykv probe`.
#![cfg(feature = "cli")]

use std::path::Path;

use testkit::eventually;
use testkit::{
    address::unused_address,
    command::{Running, command, output},
};
use tinykv::{Cluster, Node};

use crate::{embedded::Patient, processes::TINYKV, store_health::three_stores};

/// Runs `tinykv probe`, and returns its exit code and its standard output.
async fn probe(args: &str) -> (i32, String) {
    let line = format!("probe {args}");
    let run = move || output(TINYKV, Path::new("."), &line.split(' ').collect::<Vec<_>>());
    let (code, stdout, _) = tokio::task::spawn_blocking(run).await.unwrap();
    (code, stdout)
}

async fn expect_ready(addresses: &[String]) {
    for address in addresses {
        let (code, text) = probe(&format!("{address} --wait 5m")).await;
        assert_eq!(code, 0, "{text}");
    }
}

async fn expect_only_live(address: &str, reason: &str) {
    let has_reason = |(code, text): &(i32, String)| *code == 8 && text.contains(reason);
    eventually(reason, async || probe(address).await, has_reason).await;
    assert_eq!(probe(&format!("{address} --live --wait 5m")).await, (0, "ok\n".to_owned()));
}

#[tokio::test]
async fn scheduler_is_ready_only_with_a_quorum() {
    let cluster = Cluster::builder().schedulers(3).in_memory().start().await.unwrap();
    let faults = cluster.patient_faults();
    let schedulers = cluster.endpoints();
    expect_ready(&schedulers).await;

    faults.crash(Node::Scheduler(2)).await.unwrap();
    faults.crash(Node::Scheduler(3)).await.unwrap();
    expect_only_live(&schedulers[0], "scheduler has no leader").await;
    assert_eq!(probe(&schedulers[1]).await.0, 4);

    faults.restart(Node::Scheduler(2)).await.unwrap();
    expect_ready(&schedulers[..2]).await;
}

#[tokio::test]
async fn spare_scheduler_is_ready_as_a_learner() {
    let cluster = Cluster::builder().schedulers(2).in_memory().start().await.unwrap();
    expect_ready(&cluster.endpoints()).await;
}

#[tokio::test]
async fn store_is_ready_only_with_a_quorum_and_after_catching_up() {
    let cluster = three_stores().in_memory().start().await.unwrap();
    let faults = cluster.patient_faults();
    let stores = cluster.status_addresses();
    let client = cluster.patient_client().await;
    client.raw().put("a", "1").await.unwrap();
    faults.wait_for_replication().await.unwrap();
    expect_ready(&stores).await;

    // The first store misses a split, and returns without a connection to the other stores.
    faults.crash(Node::Store(1)).await.unwrap();
    faults.split("m").await.unwrap();
    faults.partition([Node::Store(1)], [Node::Store(2), Node::Store(3)]).await.unwrap();
    faults.restart(Node::Store(1)).await.unwrap();
    expect_only_live(&stores[0], "store is catching up: region").await;
    expect_ready(&stores[1..]).await;

    faults.heal().await.unwrap();
    expect_ready(&stores).await;

    faults.crash(Node::Store(2)).await.unwrap();
    faults.crash(Node::Store(3)).await.unwrap();
    expect_only_live(&stores[0], "no region of this store has a leader and a quorum").await;

    // After a full restart, a quorum becomes ready without the third store.
    faults.crash(Node::Store(1)).await.unwrap();
    faults.restart(Node::Store(1)).await.unwrap();
    faults.restart(Node::Store(2)).await.unwrap();
    expect_ready(&stores[..2]).await;
}

#[tokio::test]
async fn node_that_waits_for_other_schedulers_is_live_and_names_them() {
    let [own, missing, status] = &[(); 3].map(|()| unused_address().unwrap().to_string());
    let line = format!(
        "start --memory --addr 127.0.0.1:0 --status-addr {status} --scheduler-addr {own} \
         --initial-cluster {own},{missing}"
    );
    let dir = tempfile::tempdir().unwrap();
    let mut node = Running(command(TINYKV, dir.path()).args(line.split(' ')).spawn().unwrap());

    expect_only_live(status, "waiting for a quorum of schedulers").await;
    expect_only_live(own, "waiting for other schedulers").await;
    node.wait_for(&format!("{missing} (Connection refused"));
}
