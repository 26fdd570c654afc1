//! Scheduler failover tests with three scheduler members and a store, each in its own process. The
//! leader is killed repeatedly. Client requests may be delayed, but must not fail.
//!
//! Each member has its own loopback address. On 127.0.0.1, another test could take a member's port
//! while the member is down.
#![cfg(feature = "cli")]

use std::{path::Path, time::Duration};

use client::{RawClient, TxnClient, shell::http};
use serde_json::Value;
use testkit::eventually;
use testkit::{
    cluster::{Cluster, ClusterLaunch, NodeId},
    patient,
};
use tokio::sync::watch;

use crate::{embedded::wait_for_promotions, processes::TINYKV};

const MEMBERS: usize = 3;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates a cluster without starting any process.
fn new_cluster(dir: &Path) -> Cluster {
    let launch = ClusterLaunch::new(Path::new(TINYKV), dir, &["storage.api=v2"]);
    Cluster::new(ClusterLaunch { schedulers: MEMBERS, ..launch }).unwrap()
}

/// Starts a member that has no list of initial members, and waits until it is ready.
async fn start_member(cluster: &mut Cluster, member: NodeId, flags: &[&str]) {
    let address = cluster.node(member).addr.clone();
    let role_flags = ["--roles", "scheduler", "--scheduler-addr", &address];
    cluster.start_with(member, &[&role_flags, flags].concat()).unwrap();
    cluster.wait_until_ready().await.unwrap();
}

async fn start_store(cluster: &mut Cluster, endpoints: &str) {
    let mut flags = vec!["--roles", "store", "-e", endpoints];
    flags.extend(["--addr", "127.0.0.1:0", "--status-addr", "127.0.0.1:0"]);
    // The store discovers new scheduler members when it sends heartbeats, so use a short heartbeat
    // interval.
    flags.extend(["--config", "raftstore.pd-store-heartbeat-tick-interval=1s"]);
    cluster.start_with(NodeId::Store(1), &flags).unwrap();
    cluster.wait_until_ready().await.unwrap();
}

async fn get_json(address: &str, path: &str) -> Value {
    serde_json::from_str(&http::get(address, path, TIMEOUT).await.unwrap().body).unwrap()
}

/// Returns the time of the store's last heartbeat, in nanoseconds since the Unix epoch.
async fn last_heartbeat(scheduler: &str) -> u64 {
    let stores = get_json(scheduler, "/pd/api/v1/stores").await;
    stores["stores"][0]["store"]["last_heartbeat"].as_u64().unwrap()
}

/// Waits until all running members agree on the membership and on a running leader, and returns
/// the leader.
async fn wait_for_leader(cluster: &Cluster) -> NodeId {
    let member_lists = async || {
        let mut lists = Vec::new();
        for member in cluster.schedulers() {
            if cluster.is_running(member) {
                lists.push(get_json(&cluster.node(member).addr, "/pd/api/v1/members").await);
            }
        }
        lists
    };

    let agree = |lists: &Vec<_>| agreed_leader(cluster, lists).is_some();
    let lists = eventually("the members agree on a leader", member_lists, agree).await;
    agreed_leader(cluster, &lists).unwrap()
}

/// Returns the leader, if `lists` are equal and complete and the leader is running.
fn agreed_leader(cluster: &Cluster, lists: &[Value]) -> Option<NodeId> {
    let first = &lists[0];
    let url = first["leader"]["client_urls"][0].as_str()?;
    let leader = cluster.nodes().iter().find(|node| url == format!("http://{}", node.addr))?;

    let is_agreed = lists.iter().all(|list| list == first)
        && cluster.is_running(leader.node_id)
        && first["members"].as_array().unwrap().len() == MEMBERS;
    is_agreed.then_some(leader.node_id)
}

/// Repeatedly increments a counter that is stored under a transactional key and under a raw key.
/// Each round checks the two stored values and the order of the timestamps. Runs until the
/// `progress` receiver is dropped.
pub(crate) async fn run_counter(raw: RawClient, txns: TxnClient, progress: watch::Sender<u64>) {
    let mut latest = txns.timestamp().await.unwrap();
    let mut committed = latest;
    for number in 1.. {
        let before = (number - 1).to_string();
        let now = number.to_string();
        let mut txn = txns.begin().await.unwrap();
        // A commit timestamp may equal the next timestamp from the TSO, so allow equality here.
        assert!(
            latest < txn.start_ts() && committed <= txn.start_ts(),
            "timestamps should never go backwards"
        );
        latest = txn.start_ts();

        if number > 1 {
            assert_eq!(txn.get("count").await.unwrap().unwrap(), before.as_bytes());
            assert_eq!(raw.get("count").await.unwrap().unwrap(), before.as_bytes());
        }

        txn.put("count", now.clone()).await.unwrap();
        committed = txn.commit().await.unwrap().unwrap();
        raw.put("count", now).await.unwrap();
        if progress.send(number).is_err() {
            return;
        }
    }
}

/// Waits until [`run_counter`] has finished more than 20 further rounds.
pub(crate) async fn wait_for_progress(progress: &mut watch::Receiver<u64>) {
    let before = *progress.borrow_and_update();
    progress
        .wait_for(|&now| now > before + 20)
        .await
        .expect("the load task should keep running without a failed request");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn transactions_survive_scheduler_leader_kills() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = new_cluster(dir.path());
    let endpoints = cluster.endpoints();
    cluster.start_and_wait(&cluster.schedulers()).await.unwrap();
    start_store(&mut cluster, &endpoints).await;

    let client = patient::connect(endpoints.split(',')).await;
    let (progress, mut progress_rx) = watch::channel(0);
    let load = tokio::spawn(run_counter(client.raw(), client.txn(), progress));
    wait_for_promotions(&client).await;

    for _ in 0..MEMBERS {
        let leader = wait_for_leader(&cluster).await;
        cluster.kill(&[leader]).unwrap();
        wait_for_progress(&mut progress_rx).await;
        assert_ne!(wait_for_leader(&cluster).await, leader);
        cluster.start_and_wait(&[leader]).await.unwrap();
    }

    drop(progress_rx);
    load.await.unwrap();
}

/// Clients and stores that are configured with one scheduler address must discover the members that
/// join later.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn first_scheduler_can_fail_after_others_join() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = new_cluster(dir.path());
    let members = cluster.schedulers();
    let first = cluster.node(members[0]).addr.clone();
    start_member(&mut cluster, members[0], &[]).await;
    start_store(&mut cluster, &first).await;

    let client = patient::connect([&first]).await;
    let (progress, mut progress_rx) = watch::channel(0);
    let load = tokio::spawn(run_counter(client.raw(), client.txn(), progress));
    progress_rx
        .wait_for(|&now| now > 0)
        .await
        .expect("the load task should keep running without a failed request");

    for member in &members[1..] {
        start_member(&mut cluster, *member, &["--join", &first]).await;
    }
    assert_eq!(wait_for_leader(&cluster).await, members[0]);
    wait_for_promotions(&client).await;

    // Clients and stores refresh their member list after five seconds. Wait eight seconds, so
    // that the client and the store know the new members.
    let joined = last_heartbeat(&first).await;
    let heartbeat = async || last_heartbeat(&first).await;
    eventually("eight seconds have passed", heartbeat, |at| *at >= joined + 8_000_000_000).await;

    cluster.kill(&members[..1]).unwrap();
    wait_for_progress(&mut progress_rx).await;
    drop(progress_rx);
    load.await.unwrap();
}
