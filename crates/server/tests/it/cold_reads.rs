//! Tests requests for data that is not in memory. A network or Raft thread that waits for the disk
//! would panic.

use std::{ops::Range, time::Duration};

use client::Pair;
use server::{
    Server,
    config::{Config, EngineKind},
};
use testkit::{http::http, patient};
use types::{ApiMode, Bytes, KeyRange};

use crate::common::{cluster_with, metric};

fn key(number: usize) -> Bytes {
    format!("key{number:05}").into()
}

fn pairs(numbers: Range<usize>) -> Vec<Pair> {
    numbers.map(|number| Pair::new(key(number), key(number).repeat(100))).collect()
}

/// Runs `request`, and checks that it has read from disk.
async fn cold<T>(server: &Server, request: impl Future<Output = client::Result<T>>) -> T {
    let read_bytes = || metric(server, "tinykv_disk_read_bytes_total");
    let before = read_bytes().await;
    let response = request.await.unwrap();
    assert!(read_bytes().await > before, "the data should not have been in memory");
    response
}

async fn check_requests(configure: fn(&mut Config)) {
    let dir = tempfile::tempdir().unwrap();
    let start = async || {
        let server = cluster_with(ApiMode::V2, |config| {
            config.storage.engine = EngineKind::Lsm;
            config.node.data_dir = dir.path().to_owned();
            configure(config);
        })
        .await;
        (patient::connect([server.ready().scheduler.unwrap().to_string()]).await, server)
    };

    let (client, server) = start().await;
    client.raw().batch_put(pairs(0..1000), None).await.unwrap();
    let mut txn = client.txn().begin().await.unwrap();
    for pair in pairs(0..1000) {
        txn.put(pair.key, pair.value).await.unwrap();
    }
    txn.commit().await.unwrap();
    client.txn().begin().await.unwrap().scan(KeyRange::all(), 1000).await.unwrap();
    assert_eq!(http(server.ready().status(), "POST", "/compact", "").await.0, 200);
    server.shutdown(Duration::ZERO).await;

    // A start sweeps new data for expired keys, which fills the caches. The next start skips that data.
    start().await.1.shutdown(patient::TIMEOUT).await;
    let (client, server) = start().await;
    let value = |number| Some(Bytes::from(key(number).repeat(100)));
    let range = KeyRange::new(key(200), key(220));

    let raw = client.raw();
    assert_eq!(cold(&server, raw.get(key(50))).await, value(50));
    assert_eq!(cold(&server, raw.batch_get((100..150).map(key))).await, pairs(100..150));
    assert_eq!(cold(&server, raw.scan(range.clone(), 99)).await, pairs(200..220));
    let swap = raw.compare_and_swap(key(500), value(500), value(1), None);
    assert!(cold(&server, swap).await.0);
    assert_eq!(raw.get(key(500)).await.unwrap(), value(1));

    let mut txn = client.txn().begin_pessimistic().await.unwrap();
    assert_eq!(cold(&server, txn.get(key(50))).await, value(50));
    assert_eq!(cold(&server, txn.batch_get((100..150).map(key))).await, pairs(100..150));
    assert_eq!(cold(&server, txn.scan_reverse(range, 1)).await, pairs(219..220));
    assert_eq!(cold(&server, txn.batch_get_for_update((500..550).map(key))).await, pairs(500..550));
    txn.commit().await.unwrap();

    assert!(metric(&server, "tinykv_read_pool_cold_total").await >= 7.0);
    server.shutdown(Duration::ZERO).await;
}

#[tokio::test]
async fn requests_wait_for_a_slow_disk_on_other_threads() {
    check_requests(|config| config.storage.test_read_delay = Duration::from_millis(1)).await;
}

#[tokio::test]
async fn requests_move_if_the_page_cache_cannot_be_probed() {
    check_requests(|config| config.storage.nowait_reads = false).await;
}
