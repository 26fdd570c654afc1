//! Checks that the JSON API and its OpenAPI document agree.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicIsize, Ordering},
    },
    time::Duration,
};

use futures_util::future::join_all;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::watch,
};
use types::{ApiMode, limits};

use super::{
    contract::{Api, DOCUMENT, documented_cases, validate},
    start,
};
use crate::{authorization::routes, common::cluster, members};

/// One valid request for each operation on keys. `KEY` stands for the key.
const OPERATIONS: [(&str, &str); 13] = [
    ("PUT kv/KEY?mode=raw&", "value"),
    ("GET kv/KEY?mode=raw&", ""),
    ("DELETE kv/KEY?mode=raw&", ""),
    ("GET scan?prefix=KEY&", ""),
    ("GET watch?prefix=KEY&once=true&mode=txn&", ""),
    ("POST scan?mode=txn&", r#"{"prefix": "KEY"}"#),
    ("POST cas?mode=raw&", r#"{"key": "KEY", "expected": null, "value": "v"}"#),
    ("POST txn?mode=txn&", r#"{"success": [{"put": {"key": "KEY", "value": "v"}}]}"#),
    ("GET count?prefix=KEY&mode=raw&", ""),
    ("POST count?mode=txn&", r#"{"prefix": "KEY"}"#),
    ("POST add?mode=txn&", r#"{"key": "KEY/n"}"#),
    ("POST set_ttl?mode=txn&", r#"{"key": "KEY/n", "ttl": 3600}"#),
    ("POST delete_range?mode=raw&", r#"{"prefix": "KEY/"}"#),
];

/// Sends every operation at once. Returns `ok` or the error of each, in order.
async fn send_all(api: &Api, key: &str, query: &str, headers: &str) -> Vec<String> {
    let send = async |(line, body): (&str, &str)| {
        let line = line.replace("KEY", key) + query;
        let body = body.replace("KEY", key);
        let response = api.send_with(&line, headers, body.as_bytes()).await;
        if response.status < 400 { "ok".to_owned() } else { response.error() }
    };
    join_all(OPERATIONS.map(send)).await
}

/// A key whose requests the [`relay`] counts.
const MARKED_KEY: &str = "marked/key";

/// Relays connections to `target`. While `freeze` is set, the connections stay open, but carry no
/// requests. Each request for [`MARKED_KEY`] decrements `countdown`, and the last one sets `freeze`.
async fn relay(
    listener: TcpListener,
    target: String,
    freeze: watch::Sender<bool>,
    countdown: Arc<AtomicIsize>,
) {
    while let Ok((client, _)) = listener.accept().await {
        let Ok(store) = TcpStream::connect(&target).await else { continue };
        let (mut requests, mut client) = client.into_split();
        let (mut responses, mut store) = store.into_split();
        let freeze = freeze.clone();
        let countdown = Arc::clone(&countdown);
        tokio::spawn(async move { tokio::io::copy(&mut responses, &mut client).await });
        tokio::spawn(async move {
            let mut buffer = vec![0; 64 << 10];
            while let Ok(length @ 1..) = requests.read(&mut buffer).await {
                let text = String::from_utf8_lossy(&buffer[..length]);
                if text.contains(MARKED_KEY) && countdown.fetch_sub(1, Ordering::SeqCst) == 1 {
                    freeze.send_replace(true);
                }
                freeze.subscribe().wait_for(|is_frozen| !is_frozen).await.unwrap();
                if store.write_all(&buffer[..length]).await.is_err() {
                    return;
                }
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_documented_status_occurs() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relay_addr = listener.local_addr().unwrap();
    let store_addr = members::address();
    let freeze = watch::Sender::new(false);
    let countdown = Arc::new(AtomicIsize::new(0));
    tokio::spawn(relay(listener, store_addr.clone(), freeze.clone(), Arc::clone(&countdown)));
    let (server, api) = start(ApiMode::V2, |config| {
        config.server.addr = store_addr;
        config.server.advertise_addr = relay_addr.to_string();
        config.gc.poll_safe_point_interval = Duration::from_millis(100);
    })
    .await;
    for (line, body) in OPERATIONS {
        assert!(api.send(line, body).await.status < 300, "{line}");
    }
    assert_eq!(api.send("GET openapi.json", "").await.json(), *DOCUMENT);

    let foreign = "Origin: http://other.example\r\n";
    assert_eq!(send_all(&api, "a", "", foreign).await, ["403 TK2013"; OPERATIONS.len()]);
    assert_eq!(api.send_with("GET openapi.json", foreign, b"").await.status, 403);
    assert_eq!(send_all(&api, "a", "keyspce=a", "").await, ["400 TK4108"; OPERATIONS.len()]);
    assert_eq!(send_all(&api, "a", "keyspace=none", "").await, ["404 TK4108"; OPERATIONS.len()]);
    let long_key = "k".repeat(2 * limits::KEY_BYTES_MAX);
    assert_eq!(send_all(&api, &long_key, "", "").await, ["413 TK4106"; OPERATIONS.len()]);

    // A store enforces a safe point only once GC has removed a version.
    api.put("KEY?mode=txn", "overwritten").await;
    let client = super::client(&server).await;
    let resume = async || {
        client.collect_garbage(Duration::from_secs(1)).await.unwrap();
        api.send("GET watch?mode=txn&since=1&once=true", "").await.status
    };
    testkit::eventually("the store knows the safe point", resume, |status| *status == 410).await;
    for (line, body) in [
        ("GET kv/KEY?at=1&", ""),
        ("GET scan?at=1&", ""),
        ("GET count?at=1&", ""),
        ("POST scan?", r#"{"cursor": "/2N1cnNvcgAAAAAAAAAB"}"#),
        ("POST count?", r#"{"at": 1}"#),
    ] {
        let response = api.send(&format!("{line}mode=txn"), body).await;
        assert_eq!(response.error(), "410 TK4115", "{line}");
        assert!(response.json()["try"].as_str().unwrap().contains("at=now"));
    }

    // The second request for the key decides these writes. It follows a lock, a get or a prewrite.
    for (route, body) in [
        ("add", json!({"key": MARKED_KEY})),
        ("set_ttl", json!({"key": MARKED_KEY, "ttl": 3600})),
        ("delete_range", json!({"prefix": "marked/"})),
    ] {
        let line = format!("POST {route}?mode=txn&timeout_ms=1000");
        let write = async || {
            api.put(&format!("{MARKED_KEY}?mode=txn&timeout_ms=60000"), "1").await;
            countdown.store(2, Ordering::SeqCst);
            let response = api.send(&line, body.to_string()).await;
            countdown.store(0, Ordering::SeqCst);
            freeze.send_replace(false);
            response.status
        };
        testkit::eventually(&format!("{route} is undetermined"), write, |it| *it == 504).await;
    }

    // The writes reach the relay, so the server cannot know that the store never gets them.
    freeze.send_replace(true);
    let outcomes = send_all(&api, "a", "timeout_ms=1000", "").await;
    for ((line, _), outcome) in OPERATIONS.iter().zip(&outcomes) {
        // The other writes fail at a read or a lock, before they can have an effect.
        let has_written =
            ["PUT", "DELETE", "POST cas", "POST txn"].iter().any(|it| line.starts_with(it));
        assert!(
            outcome.starts_with(if has_written { "504 TK5009" } else { "503" }),
            "{outcomes:?}"
        );
    }

    let (v1, _) = start(ApiMode::V1, |_| {}).await;
    assert_eq!(
        send_all(&api.at(&v1), "a", "keyspace=a", "").await,
        ["409 TK4102"; OPERATIONS.len()]
    );

    let no_stores = members::start("127.0.0.1:0", |config| config.http.data_api = true).await;
    let no_stores = no_stores.unwrap();
    let outcomes = send_all(&api.at(&no_stores), "a", "timeout_ms=50", "").await;
    assert!(outcomes.iter().all(|outcome| outcome.starts_with("503")), "{outcomes:?}");
    no_stores.shutdown(Duration::ZERO).await;

    let disabled = cluster(ApiMode::V1).await;
    assert_eq!(send_all(&api.at(&disabled), "a", "", "").await, ["404 TK4109"; OPERATIONS.len()]);
    let problem = api.at(&disabled).send("GET openapi.json", "").await.json();
    assert!(problem["try"].as_str().unwrap().contains("http.data-api=true"), "{problem}");

    assert_eq!(*api.seen.lock(), documented_cases());
}

#[test]
fn every_route_is_documented() {
    let served = routes(include_str!("../../../../data-api/src/lib.rs"));
    let served = served.into_iter().map(|(method, path)| format!("{method} {path}"));
    let documented = documented_cases().into_iter().map(|(method, path, _)| {
        format!("{method} {}", path.replace("{key}", crate::authorization::UNKNOWN_ID))
    });
    assert_eq!(served.collect::<BTreeSet<_>>(), documented.collect());
}

#[tokio::test]
async fn bodies_that_the_document_forbids_are_rejected() {
    let (_server, api) = start(ApiMode::V1, |_| {}).await;
    let get = json!({"get": {"key": "a"}});
    let digest = "pAAAAAAAAAAAAAAAAAAAAAA";
    for (schema, body) in [
        ("Scan", json!([])),
        ("Scan", json!({"prefx": "a"})),
        ("Scan", json!({"limit": 0})),
        ("Scan", json!({"limit": 1.5})),
        ("Scan", json!({"limit": limits::HTTP_SCAN_PAIRS_MAX + 1})),
        ("Scan", json!({"cursor": "?"})),
        ("Scan", json!({"encoding": "hex"})),
        ("Scan", json!({"prefix": "a", "encoding": "base64"})),
        ("Cas", json!({"key": "YQ==", "expected": "a", "value": null, "encoding": "base64"})),
        ("Txn", json!({"failure": [&get], "encoding": "base64"})),
        ("Cas", json!({"key": "a", "value": "v"})),
        ("Cas", json!({"key": "a", "expected": "v"})),
        ("Cas", json!({"key": "", "expected": null, "value": "v"})),
        ("Cas", json!({"key": "a", "expected": null, "value": 1})),
        ("Cas", json!({"key": "a", "expected": null, "value": "v", "ttl": 0})),
        ("Txn", json!({"comparisons": []})),
        ("Txn", json!({"compare": [{"key": "a"}]})),
        ("Txn", json!({"compare": [["a", "equal", "v"]]})),
        ("Txn", json!({"compare": [{"prefix": "a"}]})),
        ("Txn", json!({"compare": [{"prefix": "a", "digest": "0123"}]})),
        ("Txn", json!({"compare": [{"key": "a", "value": null, "digest": digest}]})),
        ("Txn", json!({"compare": [{"key": "a", "value": null, "prefix": "a"}]})),
        ("Txn", json!({"compare": [{"op": "less", "digest": digest}]})),
        ("Txn", json!({"success": [{}]})),
        ("Txn", json!({"success": [{"get": {"key": "a"}, "delete": {"key": "a"}}]})),
        ("Txn", json!({"failure": [{"put": {"key": "a", "value": "v", "ttl": 0}}]})),
        ("Txn", json!({"compare": [{"key": "a", "value": null, "version": null}]})),
        ("Txn", json!({"compare": [{"version": null, "digest": digest}]})),
        ("Txn", json!({"success": [{"scan": {"cursor": "YQ=="}}]})),
        ("Txn", json!({"success": [{"delete_range": {"prefix": ""}}]})),
        ("Txn", json!({"success": [{"delete_range": {"prefix": "a", "limit": 1}}]})),
        ("Txn", json!({"success": [{"count": {"end": "a"}}], "encoding": "base64"})),
        ("Cas", json!({"key": "a", "expected": null, "version": "1", "value": "v"})),
        ("Cas", json!({"key": "a", "version": -1, "value": "v"})),
        ("Cas", json!({"key": "a", "version": "+1", "value": "v"})),
        ("Scan", json!({"at": 0})),
        ("Scan", json!({"limit": null})),
        ("Count", json!({"at": "yesterday"})),
        ("Count", json!({"limit": 1})),
        ("Add", json!({"key": "a", "delta": 0.5})),
        ("Add", json!({"key": "a", "delta": null})),
        ("Add", json!({"key": "a", "delta": "one"})),
        ("SetTtl", json!({"key": "a"})),
        ("SetTtl", json!({"key": "a", "ttl": 1_u64 << 32})),
        ("DeleteRange", json!({})),
        ("DeleteRange", json!({"prefix": "", "all": false})),
        ("DeleteRange", json!({"prefix": "a", "limit": limits::HTTP_DELETE_KEYS_MAX + 1})),
        ("Txn", json!({"success": vec![&get; limits::HTTP_TXN_OPS_MAX + 1]})),
    ] {
        assert!(
            validate(&format!("/components/schemas/{schema}Request"), &body).is_err(),
            "{body}"
        );
        let route = schema.replace("Ttl", "_ttl").replace("Range", "_range").to_lowercase();
        let response = api.send(&format!("POST {route}"), body.to_string()).await;
        assert_eq!(response.error(), "400 TK4108", "{body}");
    }

    api.post("txn", json!({"success": vec![&get; limits::HTTP_TXN_OPS_MAX]})).await;
    api.post("scan", json!({"limit": limits::HTTP_SCAN_PAIRS_MAX})).await;
    api.post("scan", json!({"limit": 1.0})).await;

    for (line, body, error) in [
        ("POST cas", &b"key=a&value=b"[..], "400 TK4108"),
        ("POST txn", b"{} {}", "400 TK4108"),
        ("POST scan", b"{\"prefix\": \"\xff\"}", "400 TK4108"),
        ("POST scan", br#"{"prefix": "a", "prefix": "b"}"#, "400 TK4108"),
        ("GET kv/", b"", "400 TK4108"),
        ("GET kv/100%", b"", "400 TK4108"),
        ("POST add", br#"{"key": "a", "delta": 9223372036854775808}"#, "400 TK4108"),
        ("POST count", br#"{"at": 4.6e17}"#, "400 TK4108"),
        ("POST delete_range", b"", "400 TK4108"),
        ("POST delete_range", br#"{"start": "b", "end": "a"}"#, "400 TK4108"),
        ("POST scan?at=1", b"", "400 TK4108"),
        ("PUT kv/a?at=1", b"", "400 TK4108"),
        ("PUT kv/a?ttl=0", b"", "400 TK4108"),
        ("GET kv/a?ttl=1", b"", "400 TK4108"),
        ("GET kv/a?timeout_ms=0", b"", "400 TK4108"),
        ("GET keys", b"", "404 TK4108"),
        ("POST kv/a", b"", "405 TK4108"),
        ("OPTIONS txn", b"", "405 TK4108"),
    ] {
        assert_eq!(api.send(line, body).await.error(), error, "{line}");
    }
    assert_eq!(api.send("GET cas", "").await.headers["allow"], "POST");
}
