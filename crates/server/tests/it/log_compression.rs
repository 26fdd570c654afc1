//! Tests that a store compresses its Raft log only when no older release can open it again.

use std::time::Duration;

use server::Server;
use testkit::{eventually, http::http, wire::put};
use types::ApiMode;

use crate::common::{cluster_with, dir_before_upgrade, metric, now, on_disk, txn_at};

const VALUE_BYTES: usize = 100_000;

/// Prewrites a value that compresses well, and returns how much the log has grown.
async fn logged_bytes(server: &Server) -> usize {
    let written = async || metric(server, "tinykv_storage_written_bytes_total").await as usize;
    let start_ts = now(server).await;
    let mutation = put(format!("key {start_ts}").into(), vec![b'v'; VALUE_BYTES].into());

    let before = written().await;
    assert_eq!(txn_at(server, b"key").await.prewrite(start_ts, vec![mutation]).await, []);
    written().await - before
}

#[tokio::test]
async fn log_is_compressed_once_the_feature_level_is_raised() {
    let data = dir_before_upgrade(ApiMode::V1).await;
    let server = cluster_with(ApiMode::V1, on_disk(data.path())).await;
    assert!(logged_bytes(&server).await > VALUE_BYTES);

    let raised = http(server.ready().scheduler, "POST", "/pd/api/v1/feature-level", "").await;
    assert_eq!(raised.0, 200, "{raised:?}");
    let logged = async || logged_bytes(&server).await;
    eventually("the store compresses", logged, |bytes| *bytes < VALUE_BYTES / 10).await;
    server.shutdown(Duration::ZERO).await;
}
