//! End-to-end tests of `storage.compression` and its metrics.

use std::time::Duration;

use client::Pair;
use server::config::{Compression, EngineKind};
use testkit::{http::http, patient};
use types::ApiMode;

use crate::common::cluster_with;

/// Writes repetitive values to a new cluster, compacts them, and returns the compression ratio.
async fn compression_ratio(compression: Compression) -> f64 {
    let dir = tempfile::tempdir().unwrap();
    let server = cluster_with(ApiMode::V1, |config| {
        config.storage.engine = EngineKind::Lsm;
        config.storage.compression = compression;
        config.node.data_dir = dir.path().to_owned();
    })
    .await;
    let endpoint = server.ready().scheduler.unwrap().to_string();
    let client = patient::connect([endpoint]).await;

    let pairs = (0..500).map(|number| Pair::new(format!("k{number}"), vec![b'v'; 1000]));
    client.raw().batch_put(pairs, None).await.unwrap();
    assert_eq!(client.raw().get("k7").await.unwrap().unwrap(), vec![b'v'; 1000]);
    let status = server.ready().status();
    assert_eq!(http(status, "POST", "/compact", "").await.0, 200);

    let (_, metrics) = http(status, "GET", "/metrics", "").await;
    server.shutdown(Duration::ZERO).await;
    let line = metrics.lines().find(|line| line.starts_with("tinykv_engine_compression_ratio"));
    line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
}

#[tokio::test]
async fn new_cluster_compresses_unless_disabled() {
    for compression in [Compression::Auto, Compression::Lz4, Compression::Zstd] {
        let ratio = compression_ratio(compression).await;
        assert!(ratio > 5.0, "{compression}: {ratio}");
    }
    let ratio = compression_ratio(Compression::None).await;
    assert!((0.9..1.1).contains(&ratio), "{ratio}");
}
