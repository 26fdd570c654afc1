//! Tests fault injection into an embedded cluster, as clients see it on the wire.

#[cfg(feature = "cli")]
mod commands;

use std::{io::ErrorKind, time::Duration};

use client::Client;
use testkit::patient;
use tinykv::{ApiMode, Cluster, ClusterBuilder, Key, Node, NodeState};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use types::{Code, KeyRange, StoreId};

use crate::embedded::{Patient, wait_for_promotions};

/// How long a test waits for something that must not happen.
const BRIEFLY: Duration = Duration::from_millis(300);

const STORES: [Node; 3] = [Node::Store(1), Node::Store(2), Node::Store(3)];

/// Returns a builder for three stores whose leaders stay where the test puts them.
fn three_stores() -> ClusterBuilder {
    Cluster::builder().stores(3).configure(|config| config.schedule.leader_schedule_limit = 0)
}

fn assert_fails<T: std::fmt::Debug>(result: tinykv::Result<T>, code: Code, text: &str) {
    let error = result.unwrap_err();
    assert!(error.code() == code && error.to_string().contains(text), "{error}");
}

/// Repeats a call that must time out, until it gets far enough to give `reason`.
async fn assert_times_out<T: std::fmt::Debug>(
    call: impl AsyncFn() -> tinykv::Result<T>,
    reason: &str,
) {
    let fail = async || {
        let error = call().await.unwrap_err();
        assert_eq!(error.code(), Code::Timeout, "{error}");
        error.to_string()
    };
    testkit::eventually(reason, fail, |text| text.contains(reason)).await;
}

fn store_id(cluster: &Cluster, store: Node) -> StoreId {
    StoreId(cluster.node_info(store).unwrap().id)
}

async fn region_starts(client: &Client) -> Vec<bytes::Bytes> {
    let regions = client.regions(KeyRange::all(), 100).await.unwrap();
    regions.into_iter().map(|info| info.region.range.start).collect()
}

/// Connects to `address`, and sends the preface with which every gRPC client starts.
async fn greet(address: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    stream
}

#[tokio::test]
async fn new_cluster_survives_a_leader_crash() {
    let cluster = three_stores().start().await.unwrap();
    let faults = cluster.patient_faults();
    let raw = cluster.patient_client().await.raw();
    raw.put("k", "1").await.unwrap();
    let leader = faults.region_of("k").await.unwrap().leader;
    let before = cluster.node_info(leader).unwrap();
    let mut connection = greet(&before.address).await;
    connection.read_u8().await.unwrap();

    faults.crash(leader).await.unwrap();
    // The read ends only if the store has closed the connection.
    let _ = connection.read_to_end(&mut Vec::new()).await;
    for address in [&before.address, &cluster.status_addresses()[0]] {
        let refused = TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
    }
    assert_eq!(cluster.node_info(leader).unwrap().state, NodeState::Crashed);
    assert_eq!(raw.get("k").await.unwrap(), Some("1".into()));
    assert_ne!(faults.region_of("k").await.unwrap().leader, leader);
    raw.put("k", "2").await.unwrap();

    faults.restart(leader).await.unwrap();
    assert_eq!(cluster.node_info(leader).unwrap(), before);
    faults.transfer_leader("k", leader).await.unwrap();
    let client = cluster.patient_client().await;
    let route = client.region_of(client.layout(), "k").await.unwrap().unwrap();
    assert_eq!(route.leader, Some(StoreId(before.id)));
    assert_eq!(raw.get("k").await.unwrap(), Some("2".into()));
    cluster.shutdown().await.unwrap();
}

/// Crashes all nodes at once while a client writes. No node can then copy data from another.
async fn check_total_outage(builder: ClusterBuilder) -> Cluster {
    let cluster = builder.start().await.unwrap();
    let faults = cluster.patient_faults();
    let client = cluster.patient_client().await;
    faults.wait_for_replication().await.unwrap();
    faults.split("key/5").await.unwrap();
    let raw = client.raw();
    let before = client.timestamp().await.unwrap();
    let (report, mut acknowledged) = tokio::sync::watch::channel(0);
    let writer = tokio::spawn(async move {
        for number in 1..u64::MAX {
            raw.put(format!("key/{number}"), "value").await.unwrap();
            report.send_replace(number);
        }
    });
    acknowledged.wait_for(|number| *number >= 20).await.unwrap();
    for node in cluster.nodes().into_iter().rev() {
        faults.crash(node).await.unwrap();
    }
    writer.abort();
    let _ = writer.await;

    faults.recover().await.unwrap();
    let last = *acknowledged.borrow();
    for number in 1..=last {
        let value = client.raw().get(format!("key/{number}")).await.unwrap();
        assert_eq!(value, Some("value".into()), "key/{number}");
    }
    assert!(before < client.timestamp().await.unwrap());
    assert_eq!(client.stores().await.unwrap().len(), cluster.stores().len());
    assert_eq!(region_starts(&client).await, ["", "key/5"]);
    cluster
}

#[tokio::test]
async fn single_store_in_memory_keeps_its_writes_across_a_crash() {
    check_total_outage(Cluster::builder()).await;
}

#[tokio::test]
async fn replicated_cluster_in_memory_keeps_its_writes_across_a_crash() {
    check_total_outage(three_stores().schedulers(3)).await;
}

#[tokio::test]
async fn cluster_on_disk_keeps_its_writes_across_a_crash_and_a_drop() {
    let dir = tempfile::tempdir().unwrap();
    let builder = three_stores().schedulers(3).data_dir(dir.path());
    let cluster = check_total_outage(builder.clone()).await;
    let faults = cluster.patient_faults();
    faults.pause(Node::Store(1)).await.unwrap();
    drop(cluster);

    for name in ["scheduler", "scheduler-2", "scheduler-3", "store-1", "store-2", "store-3"] {
        assert!(dir.path().join(name).join("FORMAT").exists(), "{name}");
    }

    // The drop has released the directories, although `faults` is still alive.
    let cluster = builder.start().await.unwrap();
    let raw = cluster.patient_client().await.raw();
    assert_eq!(raw.get("key/1").await.unwrap(), Some("value".into()));
    assert_fails(faults.heal().await, Code::InvalidRequest, "shut down or dropped");
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn paused_node_accepts_connections_and_responds_only_after_resuming() {
    let cluster = three_stores().start().await.unwrap();
    let faults = cluster.patient_faults();
    let leader = faults.region_of("k").await.unwrap().leader;

    for node in [Node::Scheduler(1), leader] {
        faults.pause(node).await.unwrap();
        let mut connection = greet(&cluster.node_info(node).unwrap().address).await;
        assert!(timeout(BRIEFLY, connection.read_u8()).await.is_err(), "{node}");
        if node == leader {
            let successor = faults.region_of("k").await.unwrap().leader;
            assert_ne!(successor, leader);
            faults.transfer_leader("k", successor).await.unwrap();
            cluster.patient_client().await.raw().put("k", "new").await.unwrap();
        }
        faults.resume(node).await.unwrap();
        connection.read_u8().await.unwrap();
    }

    faults.transfer_leader("k", leader).await.unwrap();
    let raw = cluster.patient_client().await.raw();
    assert_eq!(raw.get("k").await.unwrap(), Some("new".into()));
}

#[tokio::test]
async fn partition_cuts_existing_connections_but_not_clients() {
    let cluster = three_stores().start().await.unwrap();
    let faults = cluster.patient_faults();
    let raw = cluster.patient_client().await.raw();
    raw.put("k", "1").await.unwrap();
    let leader = faults.region_of("k").await.unwrap().leader;

    faults.isolate(leader).await.unwrap();
    greet(&cluster.node_info(leader).unwrap().address).await.read_u8().await.unwrap();
    let successor = faults.region_of("k").await.unwrap().leader;
    assert_ne!(successor, leader);
    raw.put("k", "2").await.unwrap();
    let behind = faults.with_timeout(BRIEFLY).wait_for_replication().await;
    assert_fails(behind, Code::Timeout, &format!("{leader} is partitioned from store-2, store-3"));

    // A second partition adds to the first, and leaves no majority.
    faults.isolate(successor).await.unwrap();
    assert!(timeout(BRIEFLY, raw.put("other", "1")).await.is_err());
    assert_times_out(async || faults.with_timeout(BRIEFLY).region_of("k").await, "no leader").await;

    faults.recover().await.unwrap();
    assert_eq!(raw.get("k").await.unwrap(), Some("2".into()));
}

#[tokio::test]
async fn isolated_leader_has_stepped_down_once_its_successor_is_reported() {
    let cluster = three_stores().start().await.unwrap();
    let raw = cluster.patient_client().await.raw();
    // This client gives up if a store accepts its write and does not respond.
    let raw = raw.with_ambiguous_writes(client::AmbiguousWrites::Report);
    raw.put("k", "1").await.unwrap();
    cluster
        .patient_faults()
        .isolate(cluster.patient_faults().region_of("k").await.unwrap().leader)
        .await
        .unwrap();
    cluster.patient_faults().region_of("k").await.unwrap();
    raw.put("k", "2").await.unwrap();
}

#[tokio::test]
async fn partition_separates_a_store_from_the_scheduler() {
    let cluster = Cluster::builder().start().await.unwrap();
    let faults = cluster.patient_faults();
    let client = cluster.patient_client().await;
    let store = Node::Store(1);
    let impatient = faults.with_timeout(BRIEFLY);
    client.raw().put("k", "1").await.unwrap();
    faults.partition([store], cluster.scheduler_nodes()).await.unwrap();
    client.raw().put("k", "2").await.unwrap();
    assert_times_out(async || impatient.split("m").await, "has not split").await;

    faults.crash(store).await.unwrap();
    assert_times_out(async || impatient.restart(store).await, "has not registered").await;
    assert_eq!(cluster.node_info(store).unwrap().state, NodeState::Crashed);
    faults.heal().await.unwrap();
    faults.restart(store).await.unwrap();
    faults.split("m").await.unwrap();
    assert_eq!(client.raw().get("k").await.unwrap(), Some("2".into()));
}

#[tokio::test]
async fn scheduler_transfer_to_a_crashed_member_fails() {
    let cluster = Cluster::builder().schedulers(3).start().await.unwrap();
    let client = cluster.patient_client().await;
    wait_for_promotions(&client).await;
    let last = client.members().await.unwrap().iter().map(|member| member.id).max();

    cluster.patient_faults().crash(Node::Scheduler(3)).await.unwrap();
    cluster.patient_faults().scheduler_leader().await.unwrap();
    client.transfer_leader(last).await.unwrap_err();
}

#[tokio::test]
async fn scheduler_fails_over_under_each_fault() {
    let cluster = Cluster::builder().schedulers(3).start().await.unwrap();
    let faults = cluster.patient_faults();
    let client = cluster.patient_client().await;
    let mut last = client.timestamp().await.unwrap();

    for fault in ["crash", "isolate", "pause"] {
        let leader = faults.scheduler_leader().await.unwrap();
        match fault {
            "crash" => faults.crash(leader).await.unwrap(),
            "isolate" => faults.isolate(leader).await.unwrap(),
            _ => faults.pause(leader).await.unwrap(),
        }
        assert_ne!(faults.scheduler_leader().await.unwrap(), leader, "{fault}");
        let next = client.timestamp().await.unwrap();
        assert!(last < next, "{fault}");
        last = next;

        faults.recover().await.unwrap();
        faults.transfer_scheduler_leader(leader).await.unwrap();
        assert_eq!(faults.scheduler_leader().await.unwrap(), leader, "{fault}");
    }
}

#[tokio::test]
async fn scheduler_client_notices_that_a_paused_leader_was_replaced() {
    let cluster = Cluster::builder().schedulers(3).start().await.unwrap();
    let timeout = Duration::from_secs(3);
    let scheduler = client::scheduler::Scheduler::new(cluster.endpoints(), timeout).unwrap();
    scheduler.is_bootstrapped(Default::default()).await.unwrap();
    let mut failover = std::pin::pin!(scheduler.until_failover());
    assert!(futures_util::FutureExt::now_or_never(&mut failover).is_none());
    cluster
        .patient_faults()
        .pause(cluster.patient_faults().scheduler_leader().await.unwrap())
        .await
        .unwrap();
    tokio::time::timeout(Duration::from_secs(120), failover).await.unwrap();
    assert!(scheduler.is_bootstrapped(Default::default()).await.unwrap().bootstrapped);
}

#[tokio::test]
async fn splits_use_the_encoding_of_the_data() {
    let cluster = three_stores().api(ApiMode::V2).start().await.unwrap();
    let faults = cluster.patient_faults();
    let client = cluster.patient_client().await;
    let body = r#"{"name":"app"}"#;
    let endpoint = &cluster.endpoints()[0];
    client::shell::http::post(endpoint, "/pd/api/v2/keyspaces", body, patient::TIMEOUT)
        .await
        .unwrap();
    let app = client.with_keyspace("app").await.unwrap();
    for (key, layout, store) in [
        (Key::from("m"), client.layout(), STORES[0]),
        (Key::txn("m"), client.txn_layout(), STORES[1]),
        (Key::txn("m").in_keyspace("app"), app.txn_layout(), STORES[2]),
    ] {
        faults.split(key.clone()).await.unwrap();
        faults.split(key.clone()).await.unwrap();
        faults.transfer_leader(key.clone(), store).await.unwrap();
        let found = client.region_of(layout, "m").await.unwrap().unwrap();
        assert_eq!(found.region.range.start, layout.region_key(&layout.request_key("m".into())));
        assert_eq!(found.leader, Some(store_id(&cluster, store)));
        let placement = faults.region_of(key).await.unwrap();
        assert_eq!((placement.id, placement.replicas), (found.region.id.0, STORES.into()));
    }
    let missing = faults.split(Key::raw("m").in_keyspace("other")).await;
    assert_fails(missing, Code::InvalidRequest, "keyspace other does not exist");

    // A second cluster in the same process, whose first write selects transactional keys.
    let cluster = Cluster::builder().start().await.unwrap();
    let client = cluster.patient_client().await;
    let mut transaction = client.txn().begin().await.unwrap();
    transaction.put("a", "1").await.unwrap();
    transaction.commit().await.unwrap();
    cluster.patient_faults().split("m").await.unwrap();
    assert_eq!(region_starts(&client).await[1], types::key::encode(b"m"));
    assert_fails(
        cluster.patient_faults().split(Key::raw("p")).await,
        Code::KeyModeConflict,
        "raw key",
    );
}

#[tokio::test]
async fn split_at_a_raw_key_rules_out_transactional_keys() {
    let cluster = Cluster::builder().start().await.unwrap();
    cluster.patient_faults().split("m").await.unwrap();
    assert_fails(
        cluster.patient_faults().split(Key::txn("n")).await,
        Code::KeyModeConflict,
        "raw data",
    );
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn faults_apply_to_a_cluster_with_tls_and_roles() {
    use testkit::command::output;

    use crate::processes::TINYKV;

    let dir = tempfile::tempdir().unwrap();
    let issue = ["cert", "issue", "--dir", ".", "--name", "node", "--role", "peer"];
    for command in [&["cert", "ca", "--dir", "."][..], &issue] {
        assert_eq!(output(TINYKV, dir.path(), command).0, 0);
    }

    let builder = three_stores().schedulers(3).configure(|config| {
        let security = &mut config.security;
        [security.ca_path, security.cert_path, security.key_path, security.roles_path] =
            ["ca.pem", "node.pem", "node-key.pem", "roles.toml"].map(|name| dir.path().join(name));
    });
    let cluster = builder.start().await.unwrap();
    assert_eq!(
        cluster.dashboard_url(),
        Some(format!("https://{}/dashboard", cluster.endpoints()[0]))
    );

    let faults = cluster.patient_faults();
    let raw = cluster.client().await.unwrap().raw().with_timeout(patient::TIMEOUT);
    raw.put("k", "v").await.unwrap();
    let leader = faults.region_of("k").await.unwrap().leader;

    faults.isolate(leader).await.unwrap();
    faults.crash(Node::Scheduler(1)).await.unwrap();
    assert_ne!(faults.region_of("k").await.unwrap().leader, leader);
    faults.crash(leader).await.unwrap();

    faults.recover().await.unwrap();
    faults.split("m").await.unwrap();
    faults.transfer_leader("k", leader).await.unwrap();
    assert_eq!(raw.get("k").await.unwrap(), Some("v".into()));
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn misuse_is_an_error_and_shutdown_works_under_any_fault() {
    let cluster = three_stores().stores(4).schedulers(2).start().await.unwrap();
    let faults = cluster.patient_faults();
    let scheduler = Node::Scheduler(1);
    let [first, second, third] = STORES;
    let invalid = |result, text: &str| assert_fails::<()>(result, Code::InvalidRequest, text);
    invalid(faults.crash(Node::Store(5)).await, "unknown node store-5");
    invalid(faults.isolate(Node::Scheduler(0)).await, "unknown node scheduler-0");
    invalid(faults.restart(first).await, "cannot restart store-1: the node is running");
    invalid(faults.resume(first).await, "the node is running");
    invalid(faults.partition([first], []).await, "one side has no nodes");
    invalid(faults.partition([first], STORES).await, "store-1 is on both sides");
    invalid(faults.transfer_leader("k", scheduler).await, "scheduler-1 is not a store");
    invalid(faults.transfer_scheduler_leader(first).await, "store-1 is not a scheduler");
    invalid(faults.split("").await, "the key is empty");

    faults.wait_for_replication().await.unwrap();
    let replicas = faults.region_of("k").await.unwrap().replicas;
    let spare = cluster.store_nodes().into_iter().find(|store| !replicas.contains(store));
    invalid(faults.transfer_leader("k", spare.unwrap()).await, "the region's replicas are on");

    faults.pause(first).await.unwrap();
    invalid(faults.pause(first).await, "the node is paused");
    faults.crash(first).await.unwrap();
    invalid(faults.crash(first).await, "the node is crashed");
    invalid(faults.pause(first).await, "the node is crashed");
    invalid(faults.transfer_leader("k", first).await, "the node is crashed");

    faults.pause(second).await.unwrap();
    faults.isolate(third).await.unwrap();
    faults.crash(scheduler).await.unwrap();
    // The restart cannot finish without the scheduler, so the shutdown ends it.
    let (restarted, stopped) = tokio::join!(biased; faults.restart(first), cluster.shutdown());
    stopped.unwrap();
    invalid(restarted, "shut down or dropped");
    invalid(faults.restart(scheduler).await, "shut down or dropped");
}

#[tokio::test]
async fn clusters_without_stores_or_without_a_scheduler_port_still_start() {
    let cluster = Cluster::builder().stores(0).scheduler_addr("localhost:0").start().await.unwrap();
    let faults = cluster.patient_faults();
    let endpoints = cluster.endpoints();
    assert_fails(cluster.leader_of("k").await, Code::InvalidRequest, "no stores");
    faults.crash(Node::Scheduler(1)).await.unwrap();
    faults.restart(Node::Scheduler(1)).await.unwrap();
    greet(&endpoints[0]).await.read_u8().await.unwrap();
    let conflict = Cluster::builder().scheduler_addr(&endpoints[0]).start().await;
    assert_fails(conflict, Code::AddressInUse, "cannot listen");

    let cluster = Cluster::builder().scheduler_addr("").start().await.unwrap();
    assert_eq!((cluster.endpoints(), cluster.dashboard_url()), (Vec::new(), None));
    assert_eq!(cluster.leader_of("k").await.unwrap(), Node::Store(1));
    assert_fails(
        cluster.patient_faults().pause(Node::Store(1)).await,
        Code::InvalidRequest,
        "no network",
    );
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux to share a bound port")]
async fn restart_waits_for_a_port_that_is_briefly_in_use() {
    let cluster = Cluster::builder().stores(0).start().await.unwrap();
    let faults = cluster.patient_faults();
    let endpoints = cluster.endpoints();
    faults.crash(Node::Scheduler(1)).await.unwrap();

    // The child process of another test may still hold the old listener.
    let bind = async {
        loop {
            match std::net::TcpListener::bind(&endpoints[0]) {
                Ok(listener) => return listener,
                Err(_) => tokio::time::sleep(BRIEFLY).await,
            }
        }
    };
    let holder = timeout(Duration::from_secs(60), bind).await.unwrap();
    let mut restart = Box::pin(faults.restart(Node::Scheduler(1)));
    timeout(BRIEFLY, &mut restart).await.unwrap_err();

    drop(holder);
    restart.await.unwrap();
    greet(&endpoints[0]).await.read_u8().await.unwrap();
}
