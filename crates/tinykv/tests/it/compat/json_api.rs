//! Tests the JSON API on a cluster of the previous release, before and after its level is raised.

use testkit::{eventually, http::send_http};
use tinykv::ApiMode;

use super::Sample;
use crate::backup::tinykv;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyspace_stays_raw_and_ttls_and_snapshot_cursors_wait_for_the_level() {
    let sample = Sample::unpack("bc2055b");
    let builder = sample.builder("v2x3", ApiMode::V2).configure(|it| it.http.data_api = true);
    let cluster = builder.start().await.unwrap();
    let addr = cluster.endpoints()[0].parse().unwrap();
    let send = async |line: &str, body: &str| {
        let (method, target) = line.split_once(' ').unwrap();
        let path = format!("/api/v1/{target}timeout_ms=60000");
        send_http(addr, method, &path, "Host: localhost\r\n", body.as_bytes()).await.unwrap()
    };

    assert_eq!(send("PUT kv/login?ttl=3600&", "ada").await.status, 204);
    assert_eq!(tinykv(&cluster, &["get", "--raw", "login"]), "ada\n");
    assert_eq!(send("PUT kv/new/a?mode=txn&", "1").await.status, 204);
    assert_eq!(send("POST add?mode=txn&", r#"{"key": "new/b"}"#).await.status, 200);

    for (line, body) in [
        ("PUT kv/new/c?ttl=60&", ""),
        ("POST add?", r#"{"key": "new/c", "ttl": 60}"#),
        ("POST set_ttl?", r#"{"key": "new/a", "ttl": 60}"#),
        ("POST cas?", r#"{"key": "new/c", "expected": null, "value": "", "ttl": 60}"#),
    ] {
        assert_eq!(send(&format!("{line}mode=txn&"), body).await.error(), "409 TK4116", "{line}");
    }
    assert_eq!(send("GET count?prefix=new/&mode=txn&", "").await.json()["count"], 2);

    // A scheduler of that release takes the whole cursor for a key.
    let key_only = "bmV3L2E=";
    let cursor =
        async || send("GET scan?prefix=new/&limit=1&mode=txn&", "").await.json()["cursor"].take();
    assert_eq!(cursor().await, key_only);

    tinykv(&cluster, &["level", "raise"]);
    assert_eq!(send("PUT kv/new/c?ttl=60&mode=txn&", "").await.status, 204);
    eventually("cursors name their snapshot", cursor, |it| it.is_string() && it != key_only).await;
}
