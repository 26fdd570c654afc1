//! Tests of the requests behind pd-ctl's everyday commands for stores and regions.

use serde_json::{Value, json};
use server::{Server, config::EngineKind};
use testkit::eventually;
use testkit::http::send_http;
use types::ApiMode;

use super::tidb::{call, get};
use crate::common::{cluster, cluster_with};

async fn region_ids(server: &Server, path: &str) -> Vec<u64> {
    let listed = get(server, path).await;
    let regions = listed["regions"].as_array().unwrap();
    regions.iter().map(|region| region["id"].as_u64().unwrap()).collect()
}

fn labels(pairs: &[(&str, &str)]) -> Value {
    pairs.iter().map(|(key, value)| json!({ "key": key, "value": value })).collect()
}

#[tokio::test]
async fn assigned_labels_override_the_configuration_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let start = || {
        cluster_with(ApiMode::V1, |config| {
            config.node.data_dir = dir.path().into();
            config.storage.engine = EngineKind::Lsm;
            config.node.labels = [("zone".into(), "a".into()), ("host".into(), "h".into())].into();
        })
    };
    let server = start().await;
    let path = format!("store/{}/label", get(&server, "stores").await["stores"][0]["store"]["id"]);
    for (method, body, status) in [
        ("POST", json!({ "zone": "b", "rack": "r" }), 200),
        ("DELETE", json!("RACK"), 200),
        ("POST", json!({ "disk": "ssd", "zone": "a,b" }), 400),
        ("POST", json!({ "engine": "tiflash" }), 400),
        ("POST", json!({ "zone": "z".repeat(5000) }), 400),
    ] {
        assert_eq!(call(&server, method, &path, body).await.0, status);
    }
    assert_eq!(get(&server, "labels/stores?name=zone&value=b").await["count"], 1);
    assert_eq!(get(&server, "labels/stores?name=rack&value=").await["count"], 0);
    server.shutdown(std::time::Duration::ZERO).await;

    let server = start().await;
    assert_eq!(get(&server, "labels").await, labels(&[("host", "h"), ("zone", "b")]));
    call(&server, "POST", &format!("{path}?force=true"), json!({ "Zone": "c" })).await;
    assert_eq!(get(&server, "labels").await, labels(&[("Zone", "c")]));
}

#[tokio::test]
async fn offline_stores_and_their_regions_are_listed() {
    let server = cluster(ApiMode::V1).await;
    let id = get(&server, "stores/check").await["stores"][0]["store"]["id"].clone();
    assert_eq!(call(&server, "GET", "stores/check?state=odd", Value::Null).await.0, 400);

    for (state, count) in [("Offline", 1), ("Up", 0)] {
        call(&server, "POST", &format!("store/{id}/state?force&state={state}"), Value::Null).await;
        assert_eq!(get(&server, "stores/check?state=offline").await["count"], count);
        assert_eq!(get(&server, "regions/check/offline-peer").await["count"], count);
    }
}

#[tokio::test]
async fn regions_are_found_by_position() {
    let server = cluster(ApiMode::V2).await;
    let ids = region_ids(&server, "regions").await;
    let siblings = async |id: u64| region_ids(&server, &format!("regions/sibling/{id}")).await;

    assert_eq!(siblings(ids[0]).await, [ids[1]]);
    assert_eq!(siblings(ids[1]).await, [ids[0], ids[2]]);
    assert_eq!(siblings(ids[4]).await, [ids[3]]);
    assert_eq!(region_ids(&server, "regions/keyspace/id/0").await, [ids[1], ids[3]]);
    assert_eq!(region_ids(&server, "regions/keyspace/id/0?limit=1").await, [ids[1]]);
    assert_eq!(get(&server, "regions/range-holes").await, json!([]));
}

#[tokio::test]
async fn regions_are_split_at_unsorted_keys_and_ranked() {
    let server = cluster(ApiMode::V2).await;
    let ids = region_ids(&server, "regions").await;
    // These are the encoded keys z2 and z1, which are in the last region.
    let keys = ["7A32000000000000F9", "7A31000000000000F9"];
    let split =
        |id| json!({ "name": "split-region", "region_id": id, "policy": "usekey", "keys": keys });

    let (_, rejection) = call(&server, "POST", "operators", split(ids[0])).await;
    assert!(rejection.to_string().contains("is in another region"), "{rejection}");
    let add = async || call(&server, "POST", "operators", split(ids[4])).await;
    eventually("the operator is created", add, |(status, _)| *status == 200).await;
    assert_eq!(get(&server, "operators?kind=leader").await, json!([]));

    let list = async || region_ids(&server, "regions").await;
    let ids = eventually("the region is split", list, |ids| ids.len() == 7).await;
    assert_eq!(region_ids(&server, "regions/version?limit=3").await, ids[4..]);
    for score in ["readflow", "writeflow", "readquery", "writequery", "size", "keys", "confver"] {
        assert_eq!(get(&server, &format!("regions/{score}?limit=2")).await["count"], 2);
    }
}

#[tokio::test]
async fn root_redirects_to_the_dashboard() {
    let server = cluster(ApiMode::V1).await;
    let addr = server.ready().scheduler.unwrap();
    let response = send_http(addr, "GET", "/", "Host: localhost\r\n", b"").await.unwrap();
    assert_eq!(response.status, 307);
    assert_eq!(response.headers["location"], "/dashboard");
}
