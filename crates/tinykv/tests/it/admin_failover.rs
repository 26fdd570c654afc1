//! Tests that administrative commands work while the first endpoint cannot serve them.
#![cfg(feature = "cli")]

use std::{path::Path, time::Duration};

use client::shell::http;
use serde_json::Value;
use testkit::eventually;
use testkit::{
    address::unused_address,
    command::{Running, command, output},
};
use tinykv::{Cluster, Node};
use types::ApiMode;

use crate::embedded::Patient;

const TINYKV: &str = env!("CARGO_BIN_EXE_tinykv");

async fn start_cluster(schedulers: usize) -> Cluster {
    Cluster::builder().schedulers(schedulers).api(ApiMode::V2).start().await.unwrap()
}

/// Runs reads and changes, with `first` listed before the cluster's other endpoints.
fn assert_commands_work(cluster: &Cluster, first: &str) {
    let mut others = cluster.endpoints();
    others.retain(|endpoint| endpoint != first);
    let endpoints = format!("{first},{}", others.join(","));
    let run = |line: &str| {
        let mut args = vec!["--endpoints", &endpoints];
        args.extend(line.split(' '));
        output(TINYKV, Path::new("."), &args)
    };

    let store = cluster.node_info(Node::Store(1)).unwrap().id;
    for line in [
        "operators",
        "barriers",
        "keyspaces",
        "gc status",
        "config get log.level",
        // This change would fail if it were applied twice.
        "keyspaces create orders",
        &format!("stores evict-leaders {store}"),
    ] {
        let (code, _, stderr) = run(line);
        assert_eq!(code, 0, "{line}: {stderr}");
    }

    let (_, stdout, stderr) = run("status -o json");
    let status: Value = serde_json::from_str(&stdout).expect(&stderr);
    let faults = status["stores"][0]["faults"].as_array().unwrap();
    assert!(faults.contains(&"evicted_manually".into()), "{status}");
}

/// Starts three members, and returns the leader and its address.
async fn start_group() -> (Cluster, Node, String) {
    let cluster = start_cluster(3).await;
    cluster.patient_faults().wait_for_replication().await.unwrap();
    let leader = cluster.patient_faults().scheduler_leader().await.unwrap();
    let address = cluster.node_info(leader).unwrap().address;
    (cluster, leader, address)
}

#[tokio::test]
async fn commands_skip_a_starting_member() {
    let cluster = start_cluster(1).await;

    // The other two initial members never start, so this member keeps waiting for them.
    let members = [(); 3].map(|()| unused_address().unwrap().to_string());
    let dir = tempfile::tempdir().unwrap();
    let mut start = command(TINYKV, dir.path());
    start.args(["start", "--roles", "scheduler", "--scheduler-addr", &members[0]]);
    start.args(["--initial-cluster", &members.join(",")]);
    let _waiting = Running(start.spawn().unwrap());

    let probe = async || {
        let response = http::get(&members[0], "/readyz", Duration::from_secs(60)).await;
        response.ok().map(|response| response.status)
    };
    eventually("the member is starting", probe, |status| *status == Some(503)).await;
    assert_commands_work(&cluster, &members[0]);
}

#[tokio::test]
async fn commands_skip_a_leaderless_member() {
    let (cluster, leader, address) = start_group().await;
    cluster.patient_faults().isolate(leader).await.unwrap();
    // A deposed leader could accept a change that it can never confirm, so wait for its successor.
    assert_ne!(cluster.patient_faults().scheduler_leader().await.unwrap(), leader);
    assert_commands_work(&cluster, &address);
}

#[tokio::test]
async fn commands_skip_a_crashed_leader() {
    let (cluster, leader, address) = start_group().await;
    cluster.patient_faults().crash(leader).await.unwrap();
    assert_commands_work(&cluster, &address);
}

#[tokio::test]
async fn commands_skip_a_hung_leader() {
    let (cluster, leader, address) = start_group().await;
    cluster.patient_faults().pause(leader).await.unwrap();
    assert_commands_work(&cluster, &address);
}
