//! Tests of versions, and of reads at a timestamp.

use super::*;

/// Writes `key`, and returns its version.
async fn write(api: &Api, key: &str, value: &str) -> u64 {
    api.send(&format!("PUT kv/{key}"), value).await.headers["tinykv-timestamp"].parse().unwrap()
}

#[tokio::test]
async fn every_read_returns_the_timestamp_of_the_last_write() {
    let (_server, api) = start(ApiMode::V2, |_| {}).await;
    let version = write(&api, "a", "1").await.to_string();
    assert_eq!(api.send("GET kv/a", "").await.headers["tinykv-version"], version);
    let page = api.send("GET scan?versions=True&keys_only=true", "").await.json();
    assert_eq!(page["pairs"], json!([{"key": "a", "version": version}]));

    let ops = json!([get("a"), get("b"), put("b", 2), get("b"), {"scan": {"start": "b"}}]);
    let response = api.post("txn", json!({"success": ops, "versions": true})).await;
    let own = json!({"key": "b", "value": "2", "version": response["ts"]});
    assert_eq!(
        response["results"],
        json!([
            {"get": {"key": "a", "value": "1", "version": version}},
            {"get": {"key": "b", "value": null, "version": null}},
            {"put": {}},
            {"get": own},
            {"scan": {"pairs": [own], "cursor": null}},
        ])
    );
    assert_eq!(response["ts"], api.send("GET kv/b", "").await.headers["tinykv-version"]);
}

#[tokio::test]
async fn comparison_of_a_version_notices_a_rewrite_of_the_same_value() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    let old = write(&api, "a", "1").await;
    let new = write(&api, "a", "1").await;

    for (key, op, version, holds) in [
        ("a", "equal", json!(new), true),
        ("a", "equal", json!(old.to_string()), false),
        ("a", "greater", json!(old), true),
        ("a", "less", json!(new), false),
        ("a", "not_equal", Value::Null, true),
        ("none", "equal", Value::Null, true),
        ("none", "equal", json!("0"), true),
        ("none", "less", json!(old), true),
    ] {
        let txn = json!({"compare": [{"key": key, "op": op, "version": version}]});
        assert_eq!(api.post("txn", txn.clone()).await["succeeded"], holds, "{txn}");
    }

    let swap = |version: Value, value: Value| {
        api.post("cas", json!({"key": "a", "version": version, "value": value}))
    };
    let rejected = json!({"swapped": false, "previous": "1", "version": new.to_string()});
    assert_eq!(swap(json!(old), json!("2")).await, rejected);
    assert_eq!(swap(Value::Null, json!("2")).await, rejected);
    let swapped = swap(json!(new), json!("2")).await;
    let deleted = swap(swapped["version"].clone(), Value::Null).await;
    assert_eq!(deleted, json!({"swapped": true, "previous": "2", "version": null}));
}

#[tokio::test]
async fn future_timestamps_are_rejected_and_change_nothing() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    let now = write(&api, "a", "1").await;

    for future in [now + TimeStamp::compose(3_600_000, 0).0, u64::MAX] {
        let compare = json!([{"key": "a", "value": "0"}, {"key": "a", "version": future}]);
        for (line, body) in [
            ("POST cas", json!({"key": "a", "version": future, "value": "2"})),
            ("POST txn", json!({"compare": compare, "failure": [put("a", 2)]})),
            ("POST scan", json!({"at": future})),
            ("POST count", json!({"at": future})),
            (&format!("GET kv/a?at={future}"), Value::Null),
        ] {
            let body = if body.is_null() { String::new() } else { body.to_string() };
            assert_eq!(api.send(line, body).await.error(), "400 TK4108", "{line}");
        }
    }
    assert_eq!(api.get("a").await.unwrap(), "1");
}

#[tokio::test]
async fn pages_are_one_snapshot_unless_the_request_names_another() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    let first_write = write(&api, "a", "old").await;
    api.post("txn", json!({"success": [put("b", "old"), put("d", "old")]})).await;
    let cursor = api.post("scan", json!({"limit": 1})).await["cursor"].take();
    api.post("txn", json!({"success": [put("a", "new"), put("c", ""), {"delete": {"key": "d"}}]}))
        .await;

    for (at, expected) in
        [(Value::Null, &["b", "d"][..]), (json!("now"), &["b", "c"]), (json!(first_write), &[""])]
    {
        let scan = json!({"limit": 1, "cursor": cursor, "at": at});
        assert_eq!(pages(&api, "scan", scan).await, expected, "{at}");
    }
    assert_eq!(api.get(&format!("a?at={first_write}")).await.unwrap(), "old");
    assert_eq!(api.get(&format!("a?at={}", first_write - 1)).await, None);
}
