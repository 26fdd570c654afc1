//! Tests of PD's HTTP API for regions, stores, operators and settings.

use std::time::Duration;

use serde_json::{Value, json};
use server::{Server, config::EngineKind};
use testkit::eventually;
use testkit::http::http;
use types::{ApiMode, Code, limits};

use crate::{
    common::cluster,
    placement::{bootstrap_three_stores, scheduler},
};

/// Sends a request, and returns the status code and the JSON body.
async fn call(server: &Server, method: &str, path: &str, body: Value) -> (u16, Value) {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let (status, response) = http(server.ready().scheduler, method, path, &body).await;
    (status, serde_json::from_str(&response).unwrap_or_else(|_| panic!("{path}: {response}")))
}

async fn get(server: &Server, path: &str) -> Value {
    let (status, response) = call(server, "GET", path, Value::Null).await;
    assert_eq!(status, 200, "{path}: {response}");
    response
}

#[tokio::test]
async fn region_and_store_json_matches_pd() {
    let server = cluster(ApiMode::V2).await;
    let all = get(&server, "/pd/api/v1/regions").await;
    let first = &all["regions"][0];
    let id = first["id"].as_u64().unwrap();
    assert_eq!(get(&server, &format!("/pd/api/v1/region/id/{id}")).await, *first);
    for list in ["peers", "down_peers", "pending_peers"] {
        assert!(first[list].is_array(), "{first}");
    }
    assert_eq!(
        (&first["peers"][0], &first["peers"][0]["role_name"]),
        (&first["leader"], &json!("Voter"))
    );
    assert!(first["approximate_size"].is_u64() && first["epoch"]["version"].is_u64());

    // Scan two regions, starting at the second region's start key.
    let key = all["regions"][1]["start_key"].as_str().unwrap();
    let two_regions =
        get(&server, &format!("/pd/api/v1/regions/key?key={key}&format=hex&limit=2")).await;
    assert_eq!(
        (&two_regions["count"], &two_regions["regions"][0]),
        (&json!(2), &all["regions"][1])
    );
    let region = get(&server, &format!("/pd/api/v1/region/key/{key}?format=hex")).await;
    assert_eq!(region, all["regions"][1]);
    // A key in a URL may contain arbitrary bytes.
    let percent = "%72%ff+%2B";
    let hex = "72FF202B";
    for (path, as_hex) in
        [("region/key/", "?format=hex"), ("regions/key?limit=1&key=", "&format=hex")]
    {
        let found = get(&server, &format!("/pd/api/v1/{path}{percent}")).await;
        assert_eq!(found, get(&server, &format!("/pd/api/v1/{path}{hex}{as_hex}")).await);
        assert_ne!(found, Value::Null);
    }
    assert_eq!(get(&server, "/pd/api/v1/regions/check/miss-peer").await["count"], 5);
    assert_eq!(get(&server, "/pd/api/v1/regions/check/down-peer").await["count"], 0);
    assert_eq!(get(&server, "/pd/api/v1/regions/key?limit=-1").await["count"], 5);
    assert_eq!(call(&server, "GET", "/pd/api/v1/region/id/99999", Value::Null).await.0, 404);

    let stores = get(&server, "/pd/api/v1/stores").await;
    let store = &stores["stores"][0];
    let id = store["store"]["id"].as_u64().unwrap();
    assert_eq!(
        (&store["store"]["state_name"], &store["status"]["region_count"]),
        (&json!("Up"), &json!(5))
    );

    // A heartbeat between the two requests changes the store's JSON.
    let both = async || {
        let listed = get(&server, "/pd/api/v1/stores").await["stores"][0]["store"].take();
        (listed, get(&server, &format!("/pd/api/v1/store/{id}")).await["store"].take())
    };
    eventually("both routes agree", both, |(listed, single)| listed == single).await;
    assert_eq!(get(&server, "/pd/api/v1/stores?state=1&state=2").await["count"], 0);
    assert_eq!(call(&server, "GET", "/pd/api/v1/store/999", Value::Null).await.0, 404);
    assert_eq!(call(&server, "DELETE", "/pd/api/v1/store/999", Value::Null).await.0, 404);
}

#[tokio::test]
async fn store_decommission_can_be_forced_and_cancelled() {
    let server = cluster(ApiMode::V1).await;
    let id = get(&server, "/pd/api/v1/stores").await["stores"][0]["store"]["id"].as_u64().unwrap();
    let path = format!("/pd/api/v1/store/{id}");
    let state = async || get(&server, &path).await["store"]["state_name"].clone();

    let (status, message) = call(&server, "DELETE", &path, Value::Null).await;
    let message = message.as_str().unwrap();
    assert_eq!(
        (status, state().await),
        (409, json!("Up")),
        "decommissioning should be rejected when no other store can take the region"
    );
    assert!(
        message.contains(
            "it holds 1 region(s) and max-replicas is 3, but the remaining stores can hold only 0"
        ),
        "{message}"
    );

    let forced = format!("{path}?force=true");
    assert_eq!(call(&server, "DELETE", &forced, Value::Null).await.0, 200);
    assert_eq!(state().await, "Offline");

    assert_eq!(call(&server, "POST", &format!("{path}/state?state=Up"), Value::Null).await.0, 200);
    assert_eq!(state().await, "Up");
    assert_eq!(call(&server, "POST", &format!("{path}/state?state=x"), Value::Null).await.0, 400);
}

#[tokio::test]
async fn operators_are_added_shown_and_cancelled() {
    // The stores are fake, so the operators never complete.
    let server = scheduler(|_| {}).await;
    bootstrap_three_stores(&server).await;
    let region = get(&server, "/pd/api/v1/regions").await["regions"][0]["id"].clone();
    assert_eq!(get(&server, "/pd/api/v1/operators").await, json!([]));
    let operator_path = format!("/pd/api/v1/operators/{region}");
    assert_eq!(call(&server, "GET", &operator_path, Value::Null).await.0, 404);

    let split =
        json!({ "name": "split-region", "region_id": region, "policy": "usekey", "keys": ["6D"] });
    assert_eq!(
        call(&server, "POST", "/pd/api/v1/operators", split).await,
        (200, json!("The operator is created."))
    );
    let running = get(&server, "/pd/api/v1/operators").await;
    let text = running[0].as_str().unwrap();
    assert!(text.starts_with("admin-split-region (kind:admin, region:"), "{text}");
    assert!(text.contains("steps:[split at 1 keys]"), "{text}");
    assert!(
        get(&server, &operator_path).await.as_str().unwrap().starts_with("status: RUNNING"),
        "{text}"
    );
    assert_eq!(call(&server, "DELETE", &operator_path, Value::Null).await.0, 200);
    assert!(get(&server, &operator_path).await.as_str().unwrap().starts_with("status: CANCEL"));

    let split = |keys: Vec<String>| {
        let split = json!({ "name": "split-region", "region_id": region, "policy": "usekey", "keys": keys });
        call(&server, "POST", "/pd/api/v1/operators", split)
    };
    let (status, message) = split(vec!["6D".repeat(limits::KEY_BYTES_MAX + 1)]).await;
    assert!(
        message.as_str().unwrap().contains(Code::KeyTooLarge.entry().code),
        "{status} {message}"
    );
    let (_, created) = split((1..=10_000).map(|key| format!("{key:08X}")).collect()).await;
    assert!(created.as_str().unwrap().contains("first 4096 keys"), "{created}");
    let text = get(&server, &operator_path).await;
    assert!(text.as_str().unwrap().contains("steps:[split at 4096 keys]"), "{text}");

    let unknown_store = json!({ "name": "add-peer", "region_id": region, "store_id": 999 });
    assert_eq!(call(&server, "POST", "/pd/api/v1/operators", unknown_store).await.0, 400);
    let (status, message) = call(&server, "POST", "/pd/api/v1/operators", json!({})).await;
    assert_eq!((status, message), (400, json!("missing operator name")));
    assert_eq!(get(&server, "/pd/api/v1/schedulers").await.as_array().unwrap().len(), 3);
}

#[tokio::test]
async fn settings_are_shown_and_changed() {
    let server = cluster(ApiMode::V1).await;
    let config = get(&server, "/pd/api/v1/config").await;
    assert_eq!(config["schedule"]["leader-schedule-limit"], 4);
    assert_eq!(config["replication"]["max-replicas"], 3);

    for (path, body) in [
        ("/pd/api/v1/config/schedule", json!({ "leader-schedule-limit": 9 })),
        ("/pd/api/v1/config/replicate", json!({ "max-replicas": 5 })),
        ("/pd/api/v1/config", json!({ "location-labels": "zone,host" })),
        // pd-ctl sends every value as a string, and may prefix a name with its section.
        (
            "/pd/api/v1/config",
            json!({ "schedule.max-store-down-time": "1h", "low-space-ratio": "0.7" }),
        ),
    ] {
        assert_eq!(call(&server, "POST", path, body).await, (200, json!("The config is updated.")));
    }
    let schedule = get(&server, "/pd/api/v1/config/schedule").await;
    assert_eq!(
        (&schedule["leader-schedule-limit"], &schedule["max-store-down-time"]),
        (&json!(9), &json!("1h"))
    );
    assert_eq!(schedule["low-space-ratio"], 0.7);
    assert_eq!(schedule["enable-joint-consensus"], "true");
    let replication = json!({
        "max-replicas": 5,
        "location-labels": "zone,host",
        "isolation-level": "",
        "enable-placement-rules": "true",
        "enable-placement-rules-cache": "false",
        "strictly-match-label": "false",
    });
    assert_eq!(get(&server, "/pd/api/v1/config/replicate").await, replication);

    for (section, body) in [("schedule", &schedule), ("replicate", &replication)] {
        let path = format!("/pd/api/v1/config/{section}");
        assert_eq!(call(&server, "POST", &path, body.clone()).await.0, 200);
        assert_eq!(get(&server, &path).await, *body);
    }
    assert_eq!(
        call(&server, "GET", "/pd/api/v1/stores/progress?action=x", Value::Null).await.0,
        404
    );

    for (path, body) in [
        ("/pd/api/v1/config/schedule", json!({ "leader-schedule-limit": "many" })),
        ("/pd/api/v1/config/replicate", json!({ "max-replicas": 0 })),
        ("/pd/api/v1/config/replicate", json!({ "isolation-level": "rack" })),
        ("/pd/api/v1/config/replicate", json!({ "max-replicas": 0, "location-labels": "rack" })),
        ("/pd/api/v1/config/replicate", json!({ "strictly-match-label": "true" })),
        ("/pd/api/v1/config", json!({ "enable-placement-rules": false })),
        ("/pd/api/v1/config", json!({ "log.format": "json" })),
        ("/pd/api/v1/config?ttlSecond=10", json!({ "max-replicas": 1 })),
    ] {
        assert_eq!(call(&server, "POST", path, body).await.0, 400);
    }
    assert_eq!(
        get(&server, "/pd/api/v1/config/replicate").await,
        replication,
        "rejected updates should change nothing"
    );
}

#[tokio::test]
async fn changed_settings_survive_restart() {
    let dir = tempfile::tempdir().unwrap();
    let start = async || {
        scheduler(|config| {
            config.storage.engine = EngineKind::Lsm;
            config.node.data_dir = dir.path().to_owned();
            config.schedule.leader_schedule_limit = 7;
            config.schedule.region_schedule_limit = 7;
        })
        .await
    };
    let server = start().await;
    let path = "/pd/api/v1/config/schedule";
    let changes = json!({ "leader-schedule-limit": 9, "max-store-down-time": "1h" });
    assert_eq!(call(&server, "POST", path, changes).await.0, 200);
    server.shutdown(Duration::from_secs(10)).await;

    let schedule = get(&start().await, path).await;
    assert_eq!(schedule["leader-schedule-limit"], 9);
    assert_eq!(schedule["max-store-down-time"], "1h");
    assert_eq!(
        schedule["region-schedule-limit"], 7,
        "an unchanged setting should keep its configured value"
    );
}
