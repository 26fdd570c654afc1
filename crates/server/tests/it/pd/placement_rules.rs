//! Tests of placement rules through the HTTP API.

use serde_json::{Value, json};
use testkit::eventually;
use types::ApiMode;

use super::tidb::{call, get};
use crate::common::cluster_with;

fn rule(group: &str, id: &str, count: u32) -> Value {
    json!({
        "group_id": group, "id": id, "index": 0, "override": false, "start_key": "61",
        "end_key": "62", "role": "voter", "is_witness": false, "count": count,
    })
}

#[tokio::test]
async fn rules_change_the_replica_count_of_their_range() {
    let server = cluster_with(ApiMode::V1, |config| config.replication.max_replicas = 1).await;
    let post = async |path, body| assert_eq!(call(&server, "POST", path, body).await.0, 200);
    let assert_count = async |count: u32| {
        let expected =
            json!([{"start_key": "61", "count": count}, {"start_key": "62", "count": 1}]);
        assert_eq!(get(&server, "config/rules/replicas").await, expected);
    };
    let bundle = json!({
        "group_id": "t", "group_index": 40, "group_override": true, "rules": [rule("t", "a", 2)],
    });
    post("config/placement-rule?partial=true", json!([bundle])).await;
    assert_eq!(get(&server, "config/placement-rule/t").await, bundle);
    assert_count(2).await;
    // The scheduler first splits the range off. The only store then cannot hold a second replica.
    let probe = async || {
        let regions = get(&server, "regions").await;
        (regions, get(&server, "regions/replicated?startKey=61&endKey=62").await)
    };
    eventually("the range is split off", probe, |(regions, state)| {
        regions["count"] == 3 && state == "PENDING"
    })
    .await;
    assert_eq!(get(&server, "regions/check/miss-peer").await["count"], 1);
    let misplaced = &get(&server, "regions/check/misplaced").await["regions"][0];
    assert!(misplaced["start_key"] == "61" && misplaced["reason"].is_string(), "{misplaced}");
    let path = format!("config/rules/region/{}", misplaced["id"]);
    assert_eq!(get(&server, &path).await, bundle["rules"]);

    post("config/rule", rule("t", "ab", 3)).await;
    assert_count(5).await;
    post("config/rule_group", json!({ "id": "t", "index": 40 })).await;
    assert_count(6).await;
    assert_eq!(get(&server, "config/rules").await.as_array().unwrap().len(), 3);

    let removal =
        json!({ "action": "del", "group_id": "t", "id": "a", "delete_by_id_prefix": true });
    post("config/rules/batch", json!([removal])).await;
    assert_eq!(get(&server, "config/rules/replicas").await, json!([]));
    assert_eq!(get(&server, "regions/check/miss-peer").await["count"], 0);
}

#[tokio::test]
async fn rules_that_cannot_be_followed_are_rejected_atomically() {
    let server = cluster_with(ApiMode::V1, |_| {}).await;
    let constraint = |key, op, value| json!([{ "key": key, "op": op, "values": [value] }]);
    for (field, value, reason) in [
        ("role", json!("observer"), "unknown role"),
        ("is_witness", json!(true), "witnesses"),
        ("label_constraints", constraint("zone", "near", "a"), "unknown op"),
        ("label_constraints", constraint("zone", "in", "nowhere"), "store"),
        ("label_constraints", constraint("engine", "in", "tiflash"), "TiFlash"),
        ("startKey", json!("61"), "unknown field `startKey`"),
        ("label_constraints", json!([{ "key": "a", "op": "notIn", "value": "b" }]), "`value`"),
        ("label_constraints", json!([{ "key": "a", "op": "notIn" }]), "has no values"),
        ("count", json!(0), "between 1 and 64"),
        ("end_key", json!("60"), "is not above"),
        ("end_key", json!("6"), "invalid hex key"),
        ("id", json!(""), "1 to 256 bytes"),
    ] {
        let mut invalid = rule("u", "b", 3);
        invalid[field] = value;
        let rules = json!([rule("t", "a", 3), invalid]);
        let (status, body) = call(&server, "POST", "config/rules", rules).await;
        assert!(status == 400 && body.to_string().contains(reason), "{field}: {body}");
    }

    assert_eq!(get(&server, "config/rules/replicas").await, json!([]));
}

#[tokio::test]
async fn default_rule_changes_together_with_the_settings() {
    let server = cluster_with(ApiMode::V1, |config| config.replication.max_replicas = 1).await;
    let post = async |path: &str, body: Value| call(&server, "POST", path, body).await.0;
    let mut learner = rule("t", "a", 1);
    learner["role"] = json!("learner");
    let mut default = get(&server, "config/rule/pd/default").await;
    default["count"] = json!(2);
    for rule in [&mut default, &mut learner] {
        rule["label_constraints"] = json!([{ "key": "slow", "op": "notExists" }]);
        rule["location_labels"] = json!(["zone", "host"]);
        rule["isolation_level"] = json!("zone");
    }
    let rules = json!([default, learner]);

    let before = get(&server, "config/rules").await;
    let mut invalid = rules.clone();
    invalid[0]["isolation_level"] = json!("rack");
    assert_eq!(post("config/rules", invalid).await, 400);
    assert_eq!(post("config/rules?check=satisfiable", rules.clone()).await, 400);
    assert_eq!(post("config/rules?dry_run=true", rules.clone()).await, 200);
    assert_eq!(get(&server, "config/rules").await, before);

    assert_eq!(post("config/rules", rules.clone()).await, 200);
    assert_eq!(get(&server, "config/rules").await, rules);
    let settings = get(&server, "config/replicate").await;
    assert!(settings["max-replicas"] == 2 && settings["isolation-level"] == "zone", "{settings}");

    let only_default = json!([{ "group_id": "pd", "rules": [default] }]);
    assert_eq!(post("config/placement-rule", only_default).await, 200);
    assert_eq!(get(&server, "config/rules").await, json!([default]));
}

#[tokio::test]
async fn requests_of_pd_ctl_take_effect_or_fail() {
    let server = cluster_with(ApiMode::V1, |config| config.replication.max_replicas = 1).await;
    let post = async |path: &str, body: Value| call(&server, "POST", path, body).await.0;
    assert_eq!(post("config", json!({ "enable-placement-rules": "true" })).await, 200);
    assert_eq!(post("config", json!({ "enable-placement-rules": "false" })).await, 400);
    assert_eq!(post("config/rule_group", json!({ "id": "t", "overide": true })).await, 400);
    assert_eq!(post("config/placement-rule/t", json!({ "rule": [] })).await, 400);

    let batch = json!([
        { "action": "del", "group_id": "pd", "id": "default" },
        { "action": "add", "group_id": "pd", "id": "own", "role": "voter", "count": 1,
          "version": 3, "create_timestamp": 1_700_000_000 },
    ]);
    assert_eq!(post("config/rules/batch", batch).await, 200);
    assert_eq!(post("config", json!({ "max-replicas": 5 })).await, 400);
    assert_eq!(post("config", json!({ "max-replicas": 1 })).await, 200);

    let region = &get(&server, "regions").await["regions"][0];
    let rule = get(&server, "config/rule/pd/own").await;
    let fit = json!({ "rule": rule, "peers": region["peers"], "peers-different-role": [] });
    let detail = get(&server, &format!("config/rules/region/{}/detail", region["id"])).await;
    assert_eq!(detail, json!({ "rule-fits": [fit], "orphan-peers": [] }));
}
