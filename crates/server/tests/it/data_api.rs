//! Tests of the JSON API for keys and values. `authorization/data_api.rs` tests its roles.

mod contract;
mod counters;
mod expiry;
mod openapi;
mod ranges;
mod recipes;
mod versions;
pub(crate) mod watch;

use std::time::Duration;

use client::{Client, Keyspace};
use contract::Api;
use futures_util::future::join_all;
use serde_json::{Value, json};
use server::{Config, Roles, Server};
use testkit::{
    http::{http, http_with},
    patient,
};
use types::{ApiMode, Bytes, KeyMode, KeyRange, TimeStamp, key, limits};

use crate::{
    common::{Deadline, cluster_with, metric, split_at, wait_for_voters},
    encrypted::config,
    members,
};

async fn start(api: ApiMode, change: impl FnOnce(&mut Config)) -> (Server, Api) {
    let server = cluster_with(api, |config| {
        config.http.data_api = true;
        change(config);
    })
    .await;
    let api = Api::of(&server);
    (server, api)
}

async fn client(server: &Server) -> Client {
    let scheduler = server.ready().scheduler.unwrap().to_string();
    patient::connect([scheduler]).await
}

/// Splits a v1 cluster with transactional keys at `key`.
async fn split(server: &Server, key: &str) {
    let client = client(server).await;
    split_at(&client, &[key::encode(key.as_bytes())]).await;
}

fn put(key: &str, value: impl ToString) -> Value {
    json!({"put": {"key": key, "value": value.to_string()}})
}

fn get(key: &str) -> Value {
    json!({"get": {"key": key}})
}

/// Returns how many requests of the type `name` the store has served.
async fn requests(server: &Server, name: &str) -> f64 {
    metric(server, &format!("tikv_grpc_msg_duration_seconds_count{{type=\"{name}\"}}")).await
}

/// Follows the cursor of a scan to its end, and returns the keys of each page.
async fn pages(api: &Api, target: &str, mut scan: Value) -> Vec<String> {
    let mut pages = Vec::new();
    let deadline = Deadline::new("the scan ends");
    loop {
        deadline.check();
        let page = api.post(target, scan.clone()).await;
        let keys =
            page["pairs"].as_array().unwrap().iter().map(|pair| pair["key"].as_str().unwrap());
        pages.push(keys.collect::<Vec<_>>().join(" "));
        if page["cursor"].is_null() {
            return pages;
        }
        scan["cursor"] = page["cursor"].clone();
    }
}

#[tokio::test]
async fn new_cluster_has_one_set_of_keys_whichever_write_comes_first() {
    let writes = [
        ("PUT kv/a", "1".to_owned()),
        ("POST cas", json!({"key": "b", "expected": null, "value": "1"}).to_string()),
        ("POST txn", json!({"success": [put("c", 1)]}).to_string()),
    ];

    for first in 0..writes.len() {
        let (server, api) = start(ApiMode::V1, |_| {}).await;
        assert_eq!(
            (api.get("a").await, pages(&api, "scan", json!({})).await),
            (None, vec!["".into()])
        );

        for (line, body) in writes.iter().cycle().skip(first).take(writes.len()) {
            assert!(api.send(line, body).await.status < 300, "{line}");
        }
        assert_eq!(pages(&api, "scan", json!({})).await, ["a b c"]);
        let txn = client(&server).await.txn().begin().await.unwrap();
        assert_eq!(txn.scan(KeyRange::all(), 10).await.unwrap().len(), 3);

        assert_eq!(api.send("PUT kv/a?mode=raw", "2").await.error(), "409 TK4101");
        assert_eq!(api.send("GET kv/a?mode=raw", "").await.error(), "409 TK4101");
        assert_eq!(api.send("PUT kv/a?ttl=60&mode=raw", "2").await.error(), "409 TK4101");
    }
}

#[tokio::test]
async fn responses_carry_their_read_or_commit_timestamp() {
    let (server, api) = start(ApiMode::V2, |_| {}).await;
    let txns = client(&server).await.txn();
    let value_at = async |ts| txns.snapshot(TimeStamp(ts)).get("a").await.unwrap();
    let cas = json!({"key": "a", "expected": "1", "value": "2"}).to_string();
    let txn = json!({"success": [put("a", 3)]}).to_string();

    let mut previous = None;
    for (line, body, value) in [
        ("GET kv/a", "", None),
        ("PUT kv/a", "1", Some("1")),
        ("GET kv/a", "", Some("1")),
        ("POST cas", &cas, Some("2")),
        ("POST cas", &cas, Some("2")),
        ("POST txn", &txn, Some("3")),
        ("GET scan", "", Some("3")),
        ("DELETE kv/a", "", None),
    ] {
        let response = api.send(&format!("{line}?mode=txn"), body).await;
        let ts: u64 = response.headers["tinykv-timestamp"].parse().unwrap();
        assert_eq!(value_at(ts).await, value.map(Bytes::from), "{line}");
        if value != previous {
            assert_eq!(value_at(ts - 1).await, previous.map(Bytes::from), "{line}");
        }
        previous = value;
    }
    assert!(!api.send("PUT kv/a?mode=raw", "raw").await.headers.contains_key("tinykv-timestamp"));
}

#[tokio::test]
async fn scan_takes_its_fields_from_the_url() {
    let (_server, api) = start(ApiMode::V1Ttl, |_| {}).await;
    for key in ["a/~", "a/~~", "b"] {
        api.put(key, "1").await;
    }

    let line = "GET scan?prefix=a%2F&mode=raw&limit=1&keys_only=True";
    let first = api.send(line, "").await.json();
    assert_eq!(first, json!({"pairs": [{"key": "a/~"}], "cursor": "YS9+"}));
    let second = api.send(&format!("{line}&cursor=YS9+"), "").await.json();
    assert_eq!(second, json!({"pairs": [{"key": "a/~~"}], "cursor": null}));

    for (query, body) in [("prefx=a", ""), ("prefix=%FF", ""), ("limit=0", ""), ("", "{}")] {
        assert_eq!(api.send(&format!("GET scan?{query}"), body).await.error(), "400 TK4108");
    }
}

#[tokio::test]
async fn byte_order_mark_is_accepted_but_unsupported_headers_are_not() {
    let allow = |config: &mut Config| config.http.allowed_hosts = vec!["test".into()];
    let (server, api) = start(ApiMode::V1, allow).await;
    api.put("a", "1").await;
    let body = "\u{feff}{\r\n\"limit\": 1\r\n}\r\n";
    assert_eq!(http(server.ready().scheduler, "POST", "/api/v1/scan", body).await.0, 200);
    assert_eq!(api.send("POST scan", b"\xff\xfe{\0}\0").await.error(), "400 TK4108");
    for header in ["If-None-Match: *\r\n", "If-Match: x\r\n", "Content-Encoding: gzip\r\n"] {
        assert_eq!(api.send_with("PUT kv/a", header, b"2").await.error(), "400 TK4108");
    }
    assert_eq!(api.get("a").await.as_deref(), Some("1"));
}

#[tokio::test]
async fn api_follows_a_cluster_that_holds_raw_keys() {
    for (mode, txn_error) in [(ApiMode::V1, "409 TK4101"), (ApiMode::V1Ttl, "409 TK4102")] {
        let (server, api) = start(mode, |_| {}).await;
        assert_eq!(api.get("a").await, None);
        let raw = client(&server).await.raw();
        raw.put("a", "1").await.unwrap();
        assert_eq!(api.get("a").await.unwrap(), "1");
        api.put("b", "2").await;
        assert_eq!(raw.get("b").await.unwrap().unwrap(), "2");
        let txn = json!({"success": [put("c", 1)]}).to_string();
        assert_eq!(api.send("POST txn", &txn).await.error(), txn_error);
        assert_eq!(api.send("POST txn?mode=txn", &txn).await.error(), txn_error);

        for (line, body) in [
            ("POST add", r#"{"key": "a"}"#),
            ("POST set_ttl", r#"{"key": "a", "ttl": 60}"#),
            ("POST cas", r#"{"key": "a", "version": null, "value": "3"}"#),
            ("POST delete_range", r#"{"prefix": "a", "limit": 1}"#),
            ("GET scan?versions=true", ""),
            ("GET count?at=1", ""),
            ("GET kv/a?at=1", ""),
        ] {
            assert_eq!(api.send(line, body).await.error(), txn_error, "{line}");
        }
        let expiring = api.send("PUT kv/b?ttl=3600", "2").await;
        assert_eq!(expiring.status, if mode == ApiMode::V1 { 409 } else { 204 });

        assert_eq!(api.post("count", json!({})).await, json!({"count": 2}));
        assert_eq!(api.post("delete_range", json!({"prefix": "a"})).await, json!({"deleted": 1}));
        assert_eq!(pages(&api, "scan", json!({})).await, ["b"]);
    }
}

#[tokio::test]
async fn keyspaces_and_key_modes_are_separate_and_raw_keys_expire() {
    let (server, api) = start(ApiMode::V2, |_| {}).await;
    let client = client(&server).await;
    client.create_keyspace(&Keyspace::new(7, "app")).await.unwrap();
    let queries = ["mode=raw", "mode=txn", "keyspace=app&mode=raw", "keyspace=app&mode=txn"];
    for query in queries {
        assert_eq!(api.get(&format!("a?{query}")).await, None);
        api.put(&format!("a?{query}"), query).await;
    }
    for query in queries {
        let page = api.post(&format!("scan?{query}"), json!({"reverse": true})).await;
        assert_eq!(page["pairs"], json!([{"key": "a", "value": query}]));
    }
    let app = client.with_keyspace("app").await.unwrap();
    assert_eq!(app.raw().get("a").await.unwrap().unwrap(), "keyspace=app&mode=raw");

    client.set_default_key_mode("DEFAULT", KeyMode::Raw).await.unwrap();
    let problem = api.send("POST txn", "{}").await;
    assert!(problem.json()["try"].as_str().unwrap().contains("?mode=txn"));

    api.put("b?ttl=3600", "1").await;
    api.post("cas", json!({"key": "c", "expected": null, "value": "1", "ttl": 3600})).await;
    for (key, expires) in [("a", false), ("b", true), ("c", true)] {
        let response = api.send(&format!("GET kv/{key}"), "").await;
        let ttl = response.headers.get("tinykv-ttl").map(|ttl| ttl.parse::<u64>().unwrap());
        assert_eq!(ttl.map(|ttl| (3000..=3601).contains(&ttl)), expires.then_some(true), "{key}");
    }

    // The keyspace prefix counts towards the key size, as it does over gRPC.
    let longest = "k".repeat(limits::KEY_BYTES_MAX - 4);
    for query in ["", "?mode=txn"] {
        api.put(&format!("{longest}{query}"), "").await;
        assert_eq!(api.send(&format!("PUT kv/{longest}k{query}"), "").await.error(), "413 TK4106");
    }
}

#[tokio::test]
async fn keys_and_values_are_binary_safe() {
    let (server, api) = start(ApiMode::V1Ttl, |_| {}).await;
    let raw = client(&server).await.raw();
    for (path, key) in [
        ("a/b", &b"a/b"[..]),
        ("c%2Fd", b"c/d"),
        ("/e//", b"/e//"),
        ("f+g%20h", b"f+g h"),
        ("%00%ff%25%3F", b"\0\xff%?"),
        ("%2525", b"%25"),
        ("..", b".."),
        ("i/../%2e/j", b"i/.././j"),
    ] {
        let value = [b"<script>\r\n\0\xff&=+", key].concat();
        api.put(path, &value).await;
        assert_eq!(raw.get(Bytes::from_static(key)).await.unwrap().unwrap(), value, "{path}");
        let response = api.send(&format!("GET kv/{path}"), "").await;
        assert_eq!(response.headers["content-type"], "application/octet-stream");
        assert_eq!(response.body, value);
        assert_eq!(api.send(&format!("DELETE kv/{path}"), "").await.status, 204);
        assert_eq!(api.get(path).await, None);
    }

    let cas = json!({"key": "/wA=", "expected": null, "value": "gA==", "encoding": "base64"});
    api.post("cas", cas).await;
    api.put("%C3%A9", "").await;
    let text = json!({});
    let binary = json!({"encoding": "base64"});
    assert_eq!(
        api.post("scan", text).await["pairs"],
        json!([{"key": "é", "value": ""}, {"key_base64": "/wA=", "value_base64": "gA=="}])
    );
    assert_eq!(
        api.post("scan", binary).await["pairs"],
        json!([{"key": "w6k=", "value": ""}, {"key": "/wA=", "value": "gA=="}])
    );
}

#[tokio::test]
async fn cas_behaves_alike_on_raw_and_transactional_keys() {
    let (_server, api) = start(ApiMode::V2, |_| {}).await;
    for target in ["cas?mode=raw", "cas?mode=txn"] {
        for (expected, value, swapped, previous) in [
            (Some(""), Some("1"), false, None),
            (None, Some(""), true, None),
            (None, Some("1"), false, Some("")),
            (Some(""), Some("1"), true, Some("")),
            (Some("2"), None, false, Some("1")),
            (Some("1"), None, true, Some("1")),
            (None, None, true, None),
        ] {
            let cas = json!({"key": "a", "expected": expected, "value": value});
            let response = api.post(target, cas.clone()).await;
            assert_eq!(
                response,
                json!({"swapped": swapped, "previous": previous}),
                "{target} {cas}"
            );
        }
    }
}

#[tokio::test]
async fn scans_page_through_regions_in_both_directions() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    let keys = ["a", "b/1", "b/1\0", "b/2", "b/3", "c"];
    api.post("txn", json!({"success": keys.map(|key| put(key, 1))})).await;
    split(&server, "b/2").await;

    for (scan, expected) in [
        (json!({"limit": 3}), &["a b/1 b/1\0", "b/2 b/3 c"][..]),
        (json!({"limit": 4, "reverse": true}), &["c b/3 b/2 b/1\0", "b/1 a"]),
        (json!({"prefix": "b/", "limit": 1}), &["b/1", "b/1\0", "b/2", "b/3"]),
        (json!({"start": "b/1", "end": "b/3", "reverse": true}), &["b/2 b/1\0 b/1"]),
        (json!({"prefix": "b/", "start": "b/2", "keys_only": true}), &["b/2 b/3"]),
        (json!({"start": "c", "end": "a"}), &[""]),
        // A cursor outside the range does not widen the range.
        (json!({"prefix": "c", "cursor": "YQ=="}), &["c"]),
        (json!({"prefix": "a", "cursor": "eg==", "reverse": true}), &["a"]),
        (json!({"cursor": "", "reverse": true}), &[""]),
    ] {
        assert_eq!(pages(&api, "scan", scan.clone()).await, expected, "{scan}");
    }

    let page = api.post("scan", json!({"keys_only": true, "limit": 1})).await;
    assert_eq!(page["pairs"], json!([{"key": "a"}]));

    let many: Vec<Value> = (0..101).map(|n| put(&format!("n/{n}"), n)).collect();
    api.post("txn", json!({"success": many})).await;
    assert_eq!(pages(&api, "scan", json!({"prefix": "n/"})).await[1], "n/99");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_values_respect_the_limits() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    let mut value = vec![b'v'; limits::VALUE_BYTES_MAX + 1];
    assert_eq!(api.send("PUT kv/a", &value).await.error(), "413 TK4107");
    let text = str::from_utf8(&value).unwrap();
    let cas = format!(r#"{{"key": "a", "expected": null, "value": "{text}"}}"#);
    assert_eq!(api.send("POST cas", cas).await.error(), "413 TK4107");
    let body = vec![b' '; limits::HTTP_BODY_BYTES_MAX + 1];
    assert_eq!(api.send("POST txn", body).await.error(), "413 TK4108");

    value.pop();
    api.put("a", &value).await;
    api.put("b", "small").await;
    assert!(api.send("GET kv/a", "").await.body == value);
    assert_eq!(pages(&api, "scan", json!({})).await, ["a", "b"]);
    let txn = json!({"success": [put("c", 1), get("a"), get("a"), get("a")]});
    assert_eq!(api.send("POST txn", txn.to_string()).await.error(), "413 TK4108");
    assert_eq!(api.get("c").await, None);
    let scans = json!({"success": vec![json!({"scan": {}}); 3]});
    assert_eq!(api.send("POST txn", scans.to_string()).await.error(), "413 TK4108");

    // These values do not fit into one batch.
    api.put("a2", &value).await;
    api.put("a3", &value).await;
    let exists = ["a", "a2", "a3"].map(|key| json!({"key": key, "op": "greater", "version": 0}));
    let txn = json!({"compare": exists, "success": [put("c", 1)]});
    assert_eq!(api.post("txn", txn).await["succeeded"], true);
}

#[tokio::test]
async fn gets_and_pages_take_few_requests() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    let keys: Vec<String> = (0..100).rev().map(|n| format!("k/{n:02}")).collect();
    api.post("txn", json!({"success": Vec::from_iter(keys.iter().map(|key| put(key, key)))})).await;

    let gets = json!({"success": Vec::from_iter(keys.iter().map(|key| get(key)))});
    let results = api.post("txn", gets).await["results"].take();
    let values = results.as_array().unwrap().iter().map(|result| &result["get"]["value"]);
    assert!(values.eq(&keys));
    assert_eq!(requests(&server, "kv_batch_get").await, 1.0);

    assert_eq!(api.post("scan", json!({})).await["pairs"].as_array().unwrap().len(), 100);
    assert_eq!(requests(&server, "kv_scan").await, 1.0);
}

#[tokio::test]
async fn comparisons_select_the_branch() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    api.put("a", "5").await;

    for (key, op, value, holds) in [
        ("a", "equal", Some("5"), true),
        ("a", "equal", None, false),
        ("a", "not_equal", None, true),
        ("a", "not_equal", Some("5"), false),
        ("a", "less", Some("6"), true),
        ("a", "less", Some("5"), false),
        ("a", "greater", Some("10"), true),
        ("a", "greater", None, false),
        ("none", "equal", None, true),
        ("none", "equal", Some(""), false),
        ("none", "not_equal", Some(""), true),
        ("none", "less", Some("5"), false),
    ] {
        let compare = json!([{"key": "a", "value": "5"}, {"key": key, "op": op, "value": value}]);
        let txn =
            json!({"compare": compare, "success": [put("b", true)], "failure": [put("b", false)]});
        assert_eq!(api.post("txn", txn).await["succeeded"], holds, "{compare}");
        assert_eq!(api.get("b").await.unwrap(), holds.to_string());
    }

    let ops = [get("a"), put("a", 6), get("a"), json!({"delete": {"key": "a"}}), get("a")];
    let read = |value: Option<&str>| json!({"get": {"key": "a", "value": value}});
    assert_eq!(
        api.post("txn", json!({"success": ops})).await["results"],
        json!([read(Some("5")), {"put": {}}, read(Some("6")), {"delete": {}}, read(None)])
    );
    assert_eq!(api.get("a").await, None);
}

const WORKERS: usize = 8;
const INCREMENTS: usize = 5;

/// Starts a cluster with two schedulers. A scheduler queues its own transactions by key, so only
/// requests to different schedulers conflict in the stores.
async fn start_two(api: ApiMode) -> (Server, [Api; 2]) {
    let (server, _) = start(api, |config| config.node.schedulers = 2).await;
    let apis = Api::all(&server).try_into().ok().unwrap();
    (server, apis)
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_cas_loses_no_update() {
    let (_server, apis) = start_two(ApiMode::V2).await;
    for mode in ["raw", "txn"] {
        let count = async |worker: usize| {
            let api = &apis[worker % 2];
            let mut expected = Value::Null;
            let mut done = 0;
            let deadline = Deadline::new("all increments succeed");
            while done < INCREMENTS {
                deadline.check();
                let next = expected.as_str().map_or(0, |text| text.parse::<usize>().unwrap()) + 1;
                let cas = json!({"key": "n", "expected": expected, "value": next.to_string()});
                let response = api.post(&format!("cas?mode={mode}"), cas).await;
                done += usize::from(response["swapped"] == true);
                expected = response["previous"].clone();
            }
        };

        join_all((0..WORKERS).map(count)).await;
        let total = apis[0].get(&format!("n?mode={mode}")).await.unwrap();
        assert_eq!(total, (WORKERS * INCREMENTS).to_string());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_transactions_are_atomic_across_regions() {
    let (server, apis) = start_two(ApiMode::V1).await;
    apis[0].post("txn", json!({"success": [put("a", 0), put("z", 0)]})).await;
    split(&server, "m").await;

    let count = async |worker: usize| {
        let api = &apis[worker % 2];
        let mut known = 0;
        let mut done = 0;
        let deadline = Deadline::new("all increments succeed");
        while done < INCREMENTS {
            deadline.check();
            let txn = json!({
                "compare": [{"key": "a", "value": known.to_string()}],
                "success": [put("a", known + 1), put("z", known + 1), get("a"), get("z")],
                "failure": [get("a"), get("z")],
            });
            let response = api.post("txn", txn).await;
            let [.., a, z] = &response["results"].as_array().unwrap()[..] else { unreachable!() };
            assert_eq!(a["get"]["value"], z["get"]["value"]);
            known = a["get"]["value"].as_str().unwrap().parse::<usize>().unwrap();
            done += usize::from(response["succeeded"] == true);
        }
    };

    join_all((0..WORKERS).map(count)).await;
    assert_eq!(apis[0].get("z").await.unwrap(), (WORKERS * INCREMENTS).to_string());

    // Unconditional writes to one key conflict with each other, but none of them may fail.
    join_all((0..4 * WORKERS).map(|n| apis[n % 2].put("hot", n.to_string()))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compared_keys_are_free_of_write_skew() {
    let (server, apis) = start_two(ApiMode::V1).await;
    apis[0].put("a", "").await;
    split(&server, "m").await;
    for round in 0..20 {
        // Each transaction writes its own key only if the other's key does not exist.
        let claim = async |api: &Api, own: &str, other: &str| {
            let compare = json!([{"key": format!("{other}/{round}"), "value": null}]);
            let txn = json!({"compare": compare, "success": [put(&format!("{own}/{round}"), 1)]});
            api.post("txn", txn).await["succeeded"] == true
        };
        let (first, second) = tokio::join!(claim(&apis[0], "a", "z"), claim(&apis[1], "z", "a"));
        assert_ne!(first, second, "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_that_only_compare_a_key_need_one_attempt_each() {
    let (server, apis) = start_two(ApiMode::V1).await;
    apis[0].put("open", "yes").await;
    let before = requests(&server, "kv_prewrite").await;

    let order = |n: usize| {
        let compare = json!([{"key": "open", "value": "yes"}]);
        let txn = json!({"compare": compare, "success": [put(&format!("orders/{n}"), n)]});
        apis[n % 2].post("txn?timeout_ms=60000", txn)
    };
    assert!(join_all((0..30).map(order)).await.iter().all(|it| it["succeeded"] == true));
    assert_eq!(requests(&server, "kv_prewrite").await - before, 30.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn followers_serve_the_api_across_a_failover() {
    let mut schedulers = Vec::new();
    let mut endpoints: Vec<String> = Vec::new();
    for _ in 0..3 {
        let scheduler = members::start("127.0.0.1:0", |config| {
            config.http.data_api = true;
            config.scheduler.join = endpoints.clone();
        });
        let scheduler = scheduler.await.unwrap();
        endpoints.push(scheduler.ready().scheduler.unwrap().to_string());
        schedulers.push(scheduler);
    }
    let mut store = config();
    store.scheduler.endpoints = endpoints.clone();
    store.storage.api = ApiMode::V1;
    let _store = Server::start(store, Roles { scheduler: false, store: true }).await.unwrap();
    let group = client::scheduler::Scheduler::new(&endpoints, Duration::from_secs(60)).unwrap();
    wait_for_voters(&group).await;
    let known = members::wait_for_agreement(&schedulers.iter().collect::<Vec<_>>()).await;
    let leader = known.leader.unwrap().client_urls.remove(0);
    let leader = schedulers.iter().position(|member| members::url(member) == leader).unwrap();
    let leader = schedulers.remove(leader);

    // One follower connects its client before the failover, and the other only afterwards.
    let early = Api::of(&schedulers[0]);
    let late = Api::of(&schedulers[1]);
    early.put("a", "1").await;
    assert_eq!(Api::of(&leader).get("a").await.unwrap(), "1");
    let form = "Origin: http://other.example\r\n";
    let follower = schedulers[0].ready().scheduler;
    let change = http_with(follower, "POST", "/pd/api/v1/config", form, r#"{"max-replicas": 5}"#);
    assert_eq!(change.await.0, 403);
    leader.shutdown(Duration::ZERO).await;
    early.put("a?timeout_ms=60000", "2").await;
    assert_eq!(late.get("a?timeout_ms=60000").await.unwrap(), "2");
}

#[tokio::test]
async fn unknown_host_reaches_only_the_released_routes() {
    // The helper sends `Host: test`.
    let (server, _) = start(ApiMode::V1, |_| {}).await;
    let scheduler = server.ready().scheduler;
    let (status, body) = http(scheduler, "PUT", "/api/v1/kv/a", "1").await;
    assert!(status == 403 && body.contains("add test to http.allowed-hosts"), "{body}");
    assert_eq!(http(scheduler, "GET", "/api/v1/errors/TK4001", "").await.0, 200);
    assert_eq!(http(scheduler, "GET", "/pd/api/v1/later", "").await.0, 404);

    let (server, _) =
        start(ApiMode::V1, |config| config.http.allowed_hosts = vec!["test".into()]).await;
    assert_eq!(http(server.ready().scheduler, "PUT", "/api/v1/kv/a", "1").await.0, 204);
}

#[tokio::test(flavor = "multi_thread")]
async fn web_pages_reach_no_route_of_any_member_or_store() {
    // The helper sends `Host: test`, as a page would after DNS rebinding.
    let (server, _) = start_two(ApiMode::V1).await;
    let ready = server.ready();
    let origin = "Origin: http://other.example\r\n";
    for scheduler in ready.schedulers.iter().copied().map(Some) {
        let stores = |headers| http_with(scheduler, "GET", "/pd/api/v1/stores", headers, "");
        assert_eq!((stores("").await.0, stores("Accept-Language: en\r\n").await.0), (200, 403));
        let rpc = http_with(scheduler, "POST", "/pdpb.PD/GetMembers", origin, "\0\0\0\0\0");
        assert_eq!(rpc.await.0, 403);
    }
    assert_eq!(http_with(ready.status(), "POST", "/compact", origin, "").await.0, 403);
}

#[tokio::test]
async fn request_without_a_mode_follows_the_default_and_misses_no_key_of_the_other_kind() {
    let (server, api) = start(ApiMode::V2, |_| {}).await;
    let client = client(&server).await;
    for (default, prefix) in [(KeyMode::Txn, "a/"), (KeyMode::Raw, "b/"), (KeyMode::Txn, "c/")] {
        client.set_default_key_mode("DEFAULT", default).await.unwrap();
        let [used, other] = [default, default.other()].map(KeyMode::short_name);
        api.put(&format!("{prefix}1?mode={other}"), "").await;
        api.put(&format!("{prefix}2"), "").await;

        for (line, body) in [
            ("GET kv/*1", ""),
            ("PUT kv/*1", ""),
            ("DELETE kv/*1", ""),
            ("POST cas", r#"{"key": "*1", "expected": null, "value": ""}"#),
            ("POST add", r#"{"key": "*1"}"#),
            ("POST delete_range", r#"{"prefix": "*"}"#),
            ("GET scan?prefix=*", ""),
            ("GET count?prefix=*", ""),
            ("POST scan", "{}"),
            ("GET watch?prefix=*&once=true", ""),
        ] {
            let response = api.send(&line.replace('*', prefix), body.replace('*', prefix)).await;
            assert_eq!(response.error(), "409 TK4101", "{used}: {line}");
        }

        for (query, range, key) in [
            (format!("?mode={other}"), "", 1),
            (format!("?mode={used}"), "", 2),
            (String::new(), "2", 2),
        ] {
            let scan = json!({"prefix": format!("{prefix}{range}")});
            assert_eq!(
                pages(&api, &format!("scan{query}"), scan).await,
                [format!("{prefix}{key}")]
            );
        }
        assert_eq!(api.get("none").await, None);

        // Where raw keys are the default, a TTL has always meant a raw key.
        let expiring = api.send(&format!("PUT kv/{prefix}1?ttl=60"), "").await;
        assert_eq!(expiring.status, if default == KeyMode::Raw { 204 } else { 409 });
    }
}
