//! Tests of the scheduler's calls and routes that only TiDB uses.

use std::time::Duration;

use proto::pdpb;
use serde_json::{Value, json};
use server::{Server, config::EngineKind};
use testkit::http::http;
use types::ApiMode;

use crate::common::{cluster, cluster_with, header, pd};

pub(super) async fn call(server: &Server, method: &str, path: &str, body: Value) -> (u16, Value) {
    let path = format!("/pd/api/v1/{path}");
    let (status, body) = http(server.ready().scheduler, method, &path, &body.to_string()).await;
    (status, serde_json::from_str(&body).unwrap())
}

pub(super) async fn get(server: &Server, path: &str) -> Value {
    let (status, body) = call(server, "GET", path, Value::Null).await;
    assert_eq!(status, 200, "{path}: {body}");
    body
}

fn rule(id: &str, label: Value) -> Value {
    let data = [json!({ "start_key": "7480aa", "end_key": "7480ab" })];
    json!({ "id": id, "index": 2, "labels": [label], "rule_type": "key-range", "data": data })
}

#[tokio::test]
async fn metadata_and_label_rules_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let start = || {
        cluster_with(ApiMode::V1, |config| {
            config.node.data_dir = dir.path().into();
            config.storage.engine = EngineKind::Lsm;
        })
    };
    let server = start().await;
    let mut client = pd(&server).await;
    for (timestamp, error) in [(7, ""), (7, "larger than current"), (u64::MAX, "global ts")] {
        let request = pdpb::SetExternalTimestampRequest { header: header(&server), timestamp };
        let header = client.set_external_timestamp(request).await.unwrap().into_inner().header;
        let message = header.unwrap().error.unwrap_or_default().message;
        assert!(message.contains(error) && message.is_empty() == error.is_empty(), "{message}");
    }
    let item = pdpb::GlobalConfigItem { name: "a".into(), value: "1".into(), ..Default::default() };
    let request = pdpb::StoreGlobalConfigRequest { changes: vec![item], config_path: "".into() };
    client.store_global_config(request).await.unwrap();
    let table = rule("schema/db/t", json!({ "key": "merge_option", "value": "deny" }));
    let pause = rule("pause", json!({ "key": "schedule", "value": "deny", "ttl": "1h0m0s" }));
    let dropped = rule("schema/db/u", json!({ "key": "k", "value": "v" }));
    assert_eq!(call(&server, "POST", "config/region-label/rule", dropped).await.0, 200);
    let patch = json!({ "sets": [table, pause], "deletes": ["schema/db/u", "unknown"] });
    assert_eq!(call(&server, "PATCH", "config/region-label/rules", patch).await.0, 200);
    let group = json!({ "id": "tiflash", "index": 120, "override": false });
    assert_eq!(call(&server, "POST", "config/rule_group", group.clone()).await.0, 200);
    drop(client);
    server.shutdown(Duration::from_secs(10)).await;

    let server = start().await;
    let mut client = pd(&server).await;
    let request = pdpb::GetExternalTimestampRequest { header: header(&server) };
    assert_eq!(client.get_external_timestamp(request).await.unwrap().into_inner().timestamp, 7);
    let names = vec!["a".into(), "b".into()];
    let request = pdpb::LoadGlobalConfigRequest { names, config_path: "".into() };
    let items = client.load_global_config(request).await.unwrap().into_inner().items;
    assert_eq!((&items[0].payload[..], items[1].error.is_some()), (&b"1"[..], true));
    let rules = get(&server, "config/region-label/rules").await;
    assert_eq!((&rules[0]["labels"][0]["ttl"], &rules[1]), (&json!("1h0m0s"), &table));
    let ids = json!(["schema/db/t", "schema/db/u"]);
    assert_eq!(call(&server, "GET", "config/region-label/rules/ids", ids).await.1, json!([table]));
    assert_eq!(get(&server, "config/region-label/rule/schema%2Fdb%2Ft").await, table);
    assert_eq!(get(&server, "config/rule_group/tiflash").await, group);
}

#[tokio::test]
async fn rules_that_would_have_no_effect_are_rejected() {
    let server = cluster_with(ApiMode::V1, |config| config.replication.max_replicas = 1).await;
    let voters = json!({ "group_id": "TiDB_DDL_9", "id": "table_rule_9_0", "role": "voter" });
    let bundles = |rules| json!([{ "group_id": "TiDB_DDL_9", "rules": rules }]);
    let operation =
        |action, group| json!([{ "action": action, "group_id": group, "id": "default" }]);
    for (path, body, status) in [
        ("config/placement-rule?partial=true", bundles(Value::Null), 200),
        ("config/placement-rule?partial=true", bundles(json!([voters])), 400),
        ("config/placement-rule", json!([]), 400),
        ("config/rules/batch", operation("del", "tiflash"), 200),
        ("config/rules/batch", operation("del", "pd"), 400),
        ("config/rules/batch", operation("add", "tiflash"), 400),
        ("config/rule", voters, 400),
        ("config/region-label/rule", rule("r", json!({ "key": "schedule", "value": "slow" })), 400),
        (
            "config/region-label/rule",
            rule("r", json!({ "key": "k", "value": "v", "ttl": "x" })),
            400,
        ),
        ("config/region-label/rule", json!({ "id": "r", "rule_type": "key-range" }), 400),
    ] {
        let response = call(&server, "POST", path, body.clone()).await;
        assert_eq!(response.0, status, "{path} {body}: {}", response.1);
    }
    assert_eq!(get(&server, "config/region-label/rules").await, json!([]));
    assert_eq!(get(&server, "config/rule/pd/default").await["count"], 1);

    let replicated = "regions/replicated?startKey=7480&endKey=7481";
    assert_eq!(get(&server, replicated).await, "REPLICATED");
    let three = json!({ "max-replicas": 3 });
    assert_eq!(call(&server, "POST", "config/replicate", three).await.0, 200);
    assert_eq!(get(&server, replicated).await, "PENDING");
}

#[tokio::test]
async fn flashback_can_suspend_and_restore_region_merges() {
    const LIMIT: &str = "merge-schedule-limit";
    let server = cluster_with(ApiMode::V1, |_| {}).await;
    let saved = get(&server, "config/schedule").await;

    assert_eq!(call(&server, "POST", "config/schedule", json!({ LIMIT: 0 })).await.0, 200);
    assert_eq!(get(&server, "config/schedule").await[LIMIT], 0);

    let restore = json!({ LIMIT: saved[LIMIT] });
    assert_eq!(call(&server, "POST", "config/schedule", restore).await.0, 200);
    assert_eq!(get(&server, "config/schedule").await, saved);
}

/// These requests come from the source of TiDB 6.5 to 8.5 and of their Lightning.
#[tokio::test]
async fn released_versions_can_prepare_an_ingest() {
    let server = cluster(ApiMode::V1).await;

    // Before version 8, an ingest needs a cluster version of 6.1 or later to pause a key range.
    assert_eq!(get(&server, "config/cluster-version").await, "8.5.0");
    assert_eq!(get(&server, "version").await["version"], "v8.5.0");

    let store = format!("store/{}", get(&server, "stores").await["stores"][0]["store"]["id"]);
    for (path, field) in [
        (&store[..], "/store/version"),
        (&store[..], "/status/available"),
        ("status", "/git_hash"),
        ("config", "/replication/max-replicas"),
        ("config/replicate", "/max-replicas"),
        ("config/schedule", "/merge-schedule-limit"),
        ("min-resolved-ts", "/min_resolved_ts"),
        ("regions/check/empty-region", "/regions"),
        ("stats/region?start_key=&end_key=&count", "/count"),
        ("schedulers", "/0"),
        ("config/placement-rule", "/0/group_id"),
    ] {
        let body = get(&server, path).await;
        assert!(body.pointer(field).is_some(), "{path} lacks {field}: {body}");
    }
    get(&server, "config/rules/group/tiflash").await;

    // Before version 8, the rule that pauses a key range has no index.
    let mut pause = rule("pause", json!({ "key": "schedule", "value": "deny", "ttl": "5m0s" }));
    pause.as_object_mut().unwrap().remove("index");
    assert_eq!(call(&server, "POST", "config/region-label/rule", pause).await.0, 200);
    assert_eq!(get(&server, "config/region-label/rules").await[0]["id"], "pause");
    assert_eq!(call(&server, "DELETE", "config/region-label/rule/pause", Value::Null).await.0, 200);
    assert_eq!(get(&server, "config/region-label/rules").await, json!([]));
}
