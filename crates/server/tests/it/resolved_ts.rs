//! Tests of the minimum resolved timestamp in clusters that have never run a transaction.

use std::time::Duration;

use client::{Client, Direction};
use server::Server;
use testkit::eventually;
use testkit::{http::http, patient};
use types::{ApiMode, Cf, KeyRange};

use crate::common::cluster_with;

/// Fetches a timestamp, and waits until the minimum resolved timestamp reaches it.
async fn wait_for_advance(server: &Server, client: &Client) {
    let now = client.timestamp().await.unwrap().0;
    let resolved_ts = async || {
        let path = "/pd/api/v1/min-resolved-ts?scope=cluster";
        let (_, body) = http(server.ready().scheduler, "GET", path, "").await;
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        body["min_resolved_ts"].as_u64().unwrap()
    };
    eventually("the resolved timestamp advances", resolved_ts, |ts| (now..u64::MAX).contains(ts))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn resolved_ts_advances_when_empty_and_with_raw_data() {
    for (api, cf) in
        [(ApiMode::V1, Cf::Lock), (ApiMode::V1Ttl, Cf::Default), (ApiMode::V2, Cf::Lock)]
    {
        let interval = Duration::from_millis(10);
        let server =
            cluster_with(api, |config| config.resolved_ts.advance_ts_interval = interval).await;
        let endpoint = server.ready().scheduler.unwrap().to_string();
        let client = patient::connect([endpoint]).await;
        wait_for_advance(&server, &client).await;
        assert_eq!(client.cluster_state().await.unwrap().key_mode, None);
        client.raw().with_cf(cf).put("key", "not a lock").await.unwrap();
        wait_for_advance(&server, &client).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn v2_transactional_scan_skips_raw_keys() {
    let server = cluster_with(ApiMode::V2, |_| {}).await;
    let endpoint = server.ready().scheduler.unwrap().to_string();
    let client = patient::connect([endpoint]).await.with_full_keys();
    for cf in Cf::ALL {
        // This raw keyspace is in the same region as the SQL tables, so the scan below covers its
        // keys.
        client.raw().with_cf(cf).put(&b"r\0\0\x05key"[..], "not a record").await.unwrap();
    }
    let mut txn = client.txn().begin().await.unwrap();
    txn.put("t1", "row").await.unwrap();
    txn.commit().await.unwrap();
    let txn = client.txn().begin().await.unwrap();
    for direction in [Direction::Forward, Direction::Reverse] {
        let found = txn.scan_with(KeyRange::new("a", "z"), 10, direction, false).await.unwrap();
        assert_eq!(found, [client::Pair::new("t1", "row")]);
    }
}
