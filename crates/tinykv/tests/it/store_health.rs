//! Tests how a store notices, reports and survives its own partial failures.

use std::{fs, path::Path, time::Duration};

use client::{CallOptions, Client, Options, Security, dial::Dialer, shell::http};
use proto::internal::{RegionOrder, store_recovery_client::StoreRecoveryClient};
use testkit::eventually;
use testkit::patient;
use tinykv::{Cluster, ClusterBuilder, Db, Key, Node};
use types::Code;

use crate::embedded::Patient;

/// Returns a builder for three stores whose leaders only the stores themselves move.
pub(crate) fn three_stores() -> ClusterBuilder {
    Cluster::builder().stores(3).configure(|config| {
        config.schedule.leader_schedule_limit = 0;
        config.schedule.enable_evict_slow_store = false;
    })
}

/// Sends a request to the status port of the first store, and returns the body.
async fn status_request(cluster: &Cluster, request: &str) -> String {
    let address = &cluster.status_addresses()[0];
    let timeout = Duration::from_secs(120);
    http::send(&Security::default(), address, request, "", timeout).await.unwrap().body
}

/// Waits until the metrics of the first store contain `text`.
pub(crate) async fn wait_for_metric(cluster: &Cluster, text: &str) {
    let is_exported = async || status_request(cluster, "GET /metrics").await.contains(text);
    eventually(text, is_exported, |is_exported| *is_exported).await;
}

/// Writes the key `cold`, and flips a bit of its value in an SST of the first store.
pub(crate) async fn corrupt_first_store(cluster: &Cluster, dir: &Path) {
    crash_and_corrupt_first_store(cluster, dir).await;
    cluster.patient_faults().restart(Node::Store(1)).await.unwrap();
}

pub(crate) async fn crash_and_corrupt_first_store(cluster: &Cluster, dir: &Path) {
    let mut rng = runtime::Rng::new(1);
    let value: Vec<u8> = (0..256).flat_map(|_| rng.u64().to_be_bytes()).collect();
    cluster.patient_faults().transfer_leader("cold", Node::Store(1)).await.unwrap();
    cluster.patient_client().await.raw().put("cold", value.clone()).await.unwrap();
    status_request(cluster, "POST /compact").await;

    cluster.patient_faults().crash(Node::Store(1)).await.unwrap();
    assert!(flip_bit(&dir.join("store-1/engine"), &value[1000..1016]));
}

/// Flips a bit of `pattern` in every file under `path`. Returns whether any file had the pattern.
fn flip_bit(path: &Path, pattern: &[u8]) -> bool {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.filter(|entry| flip_bit(&entry.as_ref().unwrap().path(), pattern)).count()
            > 0;
    }

    let mut bytes = fs::read(path).unwrap();
    let Some(at) = bytes.windows(pattern.len()).position(|window| window == pattern) else {
        return false;
    };
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
    true
}

async fn commit(client: &Client) {
    let attempt = async || {
        let mut txn = client.txn().begin().await?;
        txn.put("k", "v").await?;
        txn.commit().await
    };
    eventually("a transaction commits", attempt, Result::is_ok).await.unwrap();
}

#[tokio::test]
async fn store_reaches_the_scheduler_leader_through_another_member() {
    let cluster = Cluster::builder().schedulers(3).start().await.unwrap();
    let client = cluster.patient_client().await;
    let faults = cluster.patient_faults();
    faults.wait_for_replication().await.unwrap();
    faults.partition([Node::Store(1)], [Node::Scheduler(1)]).await.unwrap();

    // A loaded machine can cause an election at any time.
    let is_forwarded = async || {
        faults.transfer_scheduler_leader(Node::Scheduler(1)).await.unwrap();
        status_request(&cluster, "GET /metrics").await.contains("\"scheduler_forwarded\"} 1")
    };
    eventually("the store uses a relay", is_forwarded, |is_forwarded| *is_forwarded).await;

    // The first commit needs the key mode and a timestamp, and a split needs the heartbeat stream.
    commit(&client).await;
    faults.split(Key::txn("m")).await.unwrap();

    faults.heal().await.unwrap();
    wait_for_metric(&cluster, "\"scheduler_forwarded\"} 0").await;
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn store_without_any_scheduler_gives_up_its_leaders() {
    let cluster = three_stores().start().await.unwrap();
    let faults = cluster.patient_faults();
    faults.transfer_leader("k", Node::Store(1)).await.unwrap();
    faults.partition([Node::Store(1)], [Node::Scheduler(1)]).await.unwrap();

    wait_for_metric(&cluster, "\"scheduler_unreachable\"} 1").await;
    commit(&cluster.patient_client().await).await;
    assert_ne!(faults.region_of(Key::txn("k")).await.unwrap().leader, Node::Store(1));
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn scrub_finds_cold_corruption_and_the_replica_is_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let builder = three_stores()
        .data_dir(dir.path())
        .configure(|config| config.storage.scrub_interval = Duration::from_millis(500));
    let cluster = builder.start().await.unwrap();
    corrupt_first_store(&cluster, dir.path()).await;

    wait_for_metric(&cluster, "tinykv_store_rebuilt_replicas_total 1").await;
    wait_for_metric(&cluster, "tinykv_store_corrupt_replicas 0").await;
    cluster.patient_faults().transfer_leader("cold", Node::Store(1)).await.unwrap();
    assert!(cluster.patient_client().await.raw().get("cold").await.unwrap().is_some());
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn recovery_finds_cold_corruption_and_a_crash_does_not_forget_it() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::builder().data_dir(dir.path()).start().await.unwrap();
    corrupt_first_store(&cluster, dir.path()).await;

    let address = &cluster.stores()[0];
    let timeout = Duration::from_secs(120);
    let security = Security::default();
    let channel = Dialer::to(address, timeout, &security).unwrap().connect_lazy();
    let order = RegionOrder {
        region: Some(Default::default()),
        epoch: Some(Default::default()),
        verify: true,
        ..RegionOrder::default()
    };
    let status = StoreRecoveryClient::new(channel).go_on_alone(order).await.unwrap_err();
    assert!(status.message().contains("TK6003"), "{status}");

    cluster.patient_faults().crash(Node::Store(1)).await.unwrap();
    cluster.patient_faults().restart(Node::Store(1)).await.unwrap();
    let metrics = status_request(&cluster, "GET /metrics").await;
    assert!(metrics.contains("tinykv_store_corrupt_replicas 1"));
    let survivor = server::recovery::fetch_inventory(address, None, timeout, &security).await;
    assert!(survivor.unwrap().inventory.replicas.iter().any(|it| it.corrupt.is_some()));
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn errors_name_the_corruption_of_a_sole_replica() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::builder().data_dir(dir.path()).start().await.unwrap();
    corrupt_first_store(&cluster, dir.path()).await;

    let call = CallOptions { timeout: Duration::from_millis(500), ..CallOptions::default() };
    let client =
        Client::connect(cluster.endpoints(), Options { call, ..patient::options() }).await.unwrap();
    let is_permanent =
        |error: &client::Error| error.code() == Code::Corrupt && !error.is_retryable();
    let get = async || client.raw().get("cold").await.unwrap_err();
    eventually("a read names the corruption", get, is_permanent).await;
    let export = async || client.export_raw(types::KeyRange::all()).await?.next().await;
    eventually("an export names it", export, |part| part.as_ref().is_err_and(is_permanent))
        .await
        .unwrap_err();
    wait_for_metric(&cluster, "\"corrupt\"} 1").await;
    cluster.shutdown().await.unwrap();

    let db = Db::open(dir.path()).unwrap();
    assert_eq!(db.get("cold").unwrap_err().code(), Code::Corrupt);
    db.put("warm", "v").unwrap();
    assert_eq!(db.get("warm").unwrap(), Some("v".into()));
}
