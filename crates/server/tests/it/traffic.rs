//! End-to-end tests of region sizes, traffic statistics and load-based splits.

use std::time::Duration;

use client::{Client, Pair};
use futures_util::future::join_all;
use proto::pdpb;
use serde_json::Value;
use server::{Config, Server};
use testkit::eventually;
use testkit::{http::http, patient};
use types::{ApiMode, KeyRange, key};

use crate::common::{cluster_with, header, pd};

async fn start(api: ApiMode, change: impl FnOnce(&mut Config)) -> (Server, Client) {
    let server = cluster_with(api, change).await;
    let endpoint = server.ready().scheduler.unwrap().to_string();
    let client = patient::connect([endpoint]).await;
    (server, client)
}

/// Returns the sum of each of `fields` over the regions that the scheduler lists.
async fn reported<const N: usize>(server: &Server, fields: [&str; N]) -> [u64; N] {
    let (_, body) = http(server.ready().scheduler, "GET", "/pd/api/v1/regions", "").await;
    let listed: Value = serde_json::from_str(&body).unwrap();
    let regions = listed["regions"].as_array().unwrap();
    fields.map(|field| regions.iter().map(|region| region[field].as_u64().unwrap()).sum())
}

/// Waits until the scheduler lists this size in MiB, rounded up, and this key count.
async fn expect_size(server: &Server, mib: u64, keys: u64) {
    let fields = ["approximate_size", "approximate_keys"];
    let what = format!("the scheduler lists {keys} keys in {mib} MiB");
    eventually(&what, async || reported(server, fields).await, |size| *size == [mib, keys]).await;
}

/// Leaves a changed size as the only reason for a heartbeat, apart from traffic.
fn measure_often(config: &mut Config) {
    config.raftstore.split_region_check_tick_interval = Duration::from_millis(100);
    config.raftstore.pd_heartbeat_tick_interval = Duration::from_secs(3600);
}

fn name(number: u64) -> String {
    format!("k{number:04}")
}

#[tokio::test]
async fn deletion_and_expiry_shrink_the_reported_size() {
    let dir = tempfile::tempdir().unwrap();
    // The default engine's estimate still includes the deleted data.
    let (server, client) = start(ApiMode::V1Ttl, |config| {
        measure_often(config);
        config.storage.engine = Config::default().storage.engine;
        config.node.data_dir = dir.path().to_owned();
        config.storage.ttl_check_poll_interval = Duration::from_millis(100);
    })
    .await;

    let raw = client.raw();
    let pairs = (0..900).map(|number| Pair::new(name(number), vec![b'v'; 4000]));
    raw.batch_put(pairs, None).await.unwrap();
    expect_size(&server, 4, 900).await;

    raw.batch_delete((450..900).map(name)).await.unwrap();
    expect_size(&server, 2, 450).await;

    raw.delete_range(KeyRange::new(name(10), "l")).await.unwrap();
    expect_size(&server, 1, 10).await;

    let pairs = (0..10).map(|number| Pair::new(name(number), "v"));
    raw.batch_put(pairs, Some(Duration::from_secs(1))).await.unwrap();
    expect_size(&server, 1, 0).await;
    server.shutdown(Duration::ZERO).await;
}

#[tokio::test]
async fn mvcc_gc_shrinks_the_reported_size() {
    let (server, client) = start(ApiMode::V1, |config| {
        measure_often(config);
        config.gc.poll_safe_point_interval = Duration::from_millis(10);
    })
    .await;

    let mut txn = client.txn().begin().await.unwrap();
    for number in 0..300 {
        txn.put(name(number), vec![b'v'; 4000]).await.unwrap();
    }
    txn.commit().await.unwrap();
    expect_size(&server, 2, 300).await;

    let mut txn = client.txn().begin().await.unwrap();
    for number in 0..300 {
        txn.delete(name(number)).await.unwrap();
    }
    txn.commit().await.unwrap();

    // The scan resolves any locks that are left, as a GC round must.
    let scanned = client.txn().begin().await.unwrap().scan(KeyRange::all(), 1).await;
    assert_eq!(scanned.unwrap(), []);
    let safe_point = client.timestamp().await.unwrap().0;
    let update = pdpb::UpdateGcSafePointRequest { header: header(&server), safe_point };
    pd(&server).await.update_gc_safe_point(update).await.unwrap();
    expect_size(&server, 1, 0).await;
}

#[tokio::test]
async fn store_counts_each_request_once() {
    let (server, client) = start(ApiMode::V2, |_| {}).await;
    let views = server.storage().unwrap().raft().views();
    let raw = client.raw();
    let txns = client.txn();

    raw.batch_put((0..4).map(|number| Pair::new(name(number), "value")), None).await.unwrap();
    raw.get(name(0)).await.unwrap();
    raw.batch_get([name(1), name(2)]).await.unwrap();
    raw.scan(KeyRange::new("k", "l"), 3).await.unwrap();
    raw.delete(name(0)).await.unwrap();

    let mut txn = txns.begin().await.unwrap();
    txn.put(name(0), "value").await.unwrap();
    txn.commit().await.unwrap();
    let txn = txns.begin().await.unwrap();
    txn.get(name(0)).await.unwrap();
    txn.batch_get([name(0)]).await.unwrap();
    txn.scan(KeyRange::new("k", "l"), 1).await.unwrap();

    // The second reading from now is certain to include all of the requests.
    let mut total = views.store_traffic();
    for _ in 0..2 {
        let reading = async || views.store_traffic();
        total = eventually("the store takes a reading", reading, |newer| *newer != total).await;
    }

    // Each pair has a keyspace prefix of 4 bytes, a key of 5 bytes and a value of 5 bytes.
    assert_eq!((total.totals.keys_read, total.totals.bytes_read), (9, 9 * 14));
    // The transaction commits in one or in two phases.
    assert!((9..=10).contains(&total.totals.requests()), "{total:?}");
    assert!((6..=8).contains(&total.totals.keys_written), "{total:?}");
}

#[tokio::test]
async fn heartbeats_carry_the_traffic() {
    let (server, client) = start(ApiMode::V1, |config| {
        config.raftstore.pd_heartbeat_tick_interval = Duration::from_secs(1);
        config.raftstore.pd_store_heartbeat_tick_interval = Duration::from_secs(1);
    })
    .await;
    let raw = client.raw();
    let mut pd = pd(&server).await;
    let store_id = server.storage().unwrap().ident().store_id.0;
    let fields = ["read_keys", "read_bytes", "written_keys", "written_bytes"];

    let traffic = async || {
        raw.put("a", "123456789").await.unwrap();
        raw.get("a").await.unwrap();
        let region = reported(&server, fields).await;
        let request = pdpb::GetStoreRequest { header: header(&server), store_id };
        let stats = pd.get_store(request).await.unwrap().into_inner().stats.unwrap();
        let store = [stats.keys_read, stats.bytes_read, stats.keys_written, stats.bytes_written];
        (region, store)
    };

    // The first reports include the reads with which `cluster_with` probes the cluster. A reading
    // can also fall between the two counters of a request.
    let is_exact = |[keys_read, bytes_read, keys_written, bytes_written]: [u64; 4]| {
        keys_read > 0
            && keys_written > 0
            && bytes_read == 10 * keys_read
            && bytes_written == 10 * keys_written
    };
    eventually("traffic is reported", traffic, |&(region, store)| {
        is_exact(region) && is_exact(store)
    })
    .await;

    eventually("traffic stops", async || reported(&server, fields).await, |sums| *sums == [0; 4])
        .await;
}

/// Reads 100 keys evenly until the region splits. Returns the split key as it is stored.
async fn split_key_under_load(api: ApiMode, is_txn: bool) -> Vec<u8> {
    let (server, client) = start(api, |config| {
        config.split.qps_threshold = 1;
        config.node.stores = 3;
    })
    .await;
    let txn = client.txn();
    if !is_txn {
        client.raw().put(name(0), "v").await.unwrap();
    }

    let storage = server.storage().unwrap();
    let before = storage::identity::bootstrap_ranges(api);
    let get = async |number| {
        if is_txn {
            txn.begin().await.unwrap().get(name(number)).await.unwrap()
        } else {
            client.raw().get(name(number)).await.unwrap()
        }
    };

    // The reads are concurrent, so that a single round trip exceeds the threshold of its second.
    let mut numbers = (0..).map(|nth| nth * 37 % 100);
    let read = async || {
        join_all(numbers.by_ref().take(3).map(&get)).await;
        let mut starts = storage.regions().into_iter().map(|region| region.range.start);
        starts.find(|start| before.iter().all(|range| range.start != start))
    };
    eventually("the load splits the region", read, Option::is_some).await.unwrap().to_vec()
}

#[tokio::test]
async fn read_load_splits_a_region_at_a_valid_key() {
    let (v1_raw, v1_txn, v2_raw) = tokio::join!(
        split_key_under_load(ApiMode::V1, false),
        split_key_under_load(ApiMode::V1, true),
        split_key_under_load(ApiMode::V2, false),
    );
    let v2_raw = key::decode_exact(&v2_raw).unwrap().strip_prefix(b"r\0\0\0").unwrap().to_vec();
    for split_key in [v1_raw, key::decode_exact(&v1_txn).unwrap(), v2_raw] {
        let split_key = String::from_utf8(split_key).unwrap();
        assert!((20..80).map(name).any(|key| key == split_key), "{split_key}");
    }
}
