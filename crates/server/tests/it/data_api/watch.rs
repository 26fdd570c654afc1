//! Tests the server-sent events of `GET /api/v1/watch`.

use std::time::Duration;

use client::{Keyspace, Security};
use futures_util::future::join_all;
use proto::kvrpcpb::DeleteRangeRequest;
use serde_json::{Value, json};
use server::Server;
use testkit::http::send_http;
use testkit::{WithDeadline as _, eventually};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWriteExt as _, BufReader, Lines};
use types::{ApiMode, TimeStamp};

use super::{
    contract::{Api, validate},
    put, start,
};
use crate::{
    common::{context, metric, tikv},
    members,
};

/// A response whose events are checked against the OpenAPI document.
pub(crate) struct Events(Lines<BufReader<Box<dyn AsyncRead + Unpin>>>);

impl Events {
    /// Opens a watch. HTTP/1.0 has no chunked encoding, so the body is the plain stream.
    pub(crate) async fn open(
        server: &Server,
        security: &Security,
        query: &str,
        id: &str,
    ) -> Events {
        let addr = server.ready().scheduler.unwrap().to_string();
        let mut stream = security.connect(&addr, tls::Protocol::Http).await.unwrap();
        let headers = format!("Host: {addr}\r\nLast-Event-ID: {id}\r\n");
        let request =
            format!("GET /api/v1/watch?timeout_ms=60000&{query} HTTP/1.0\r\n{headers}\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.flush().await.unwrap();

        let stream: Box<dyn AsyncRead + Unpin> = Box::new(stream);
        let mut events = Events(BufReader::new(stream).lines());
        assert_eq!(events.paragraph().with_deadline().await.unwrap()[0], "HTTP/1.0 200 OK");

        // A standard client would otherwise lose its position at the first event.
        if !id.is_empty() {
            let first = events.0.next_line().with_deadline().await.unwrap();
            assert_eq!(first, Some(format!("id: {id}")));
        }
        events
    }

    /// Skips checkpoints until an event called `name` arrives, and returns its data. Returns `None`
    /// at the end of the stream.
    pub(crate) async fn expect(&mut self, name: &str) -> Option<Value> {
        let find = async {
            loop {
                let lines = self.paragraph().await?;
                let field = |name: &str| lines.iter().find_map(|line| line.strip_prefix(name));
                let Some(event) = field("event: ") else { continue };
                let data: Value = field("data: ").unwrap().parse().unwrap();

                let schema = if event == "error" { "Problem" } else { "WatchEvent" };
                validate(&format!("/components/schemas/{schema}"), &data).unwrap();
                assert_eq!(field("id: "), data["token"].as_str());
                if event == name {
                    return Some(data);
                }
                assert_eq!(event, "checkpoint", "{data}");
            }
        };
        find.with_deadline().await
    }

    async fn token(&mut self) -> String {
        self.expect("checkpoint").await.unwrap()["token"].as_str().unwrap().to_owned()
    }

    async fn paragraph(&mut self) -> Option<Vec<String>> {
        let mut lines = Vec::new();
        loop {
            let line = self.0.next_line().await.unwrap()?;
            if line.is_empty() {
                return Some(lines);
            }
            lines.push(line);
        }
    }
}

async fn open(server: &Server, query: &str, id: &str) -> Events {
    Events::open(server, &Security::default(), query, id).await
}

#[tokio::test]
async fn stream_resumes_at_the_last_event_id_and_ends_at_shutdown() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    let query = "prefix=w/&snapshot=true";
    let mut events = open(&server, query, "").await;
    assert_eq!(events.expect("reset").await.unwrap()["end"], "w0");

    // The value is larger than the sort buffer, and looks like further events.
    let value = "\r\n\nevent: delete\nid: 1\n\n".repeat(50_000);
    api.put("w/%FF%0A", &value).await;
    let put = events.expect("put").await.unwrap();
    assert!(put["key_base64"] == "dy//Cg==" && put["value"] == value);
    let checkpoint = events.expect("checkpoint").await.unwrap();
    drop(events);

    api.put("w/a", "1").await;
    api.send("DELETE kv/w/a", "").await;
    let mut events = open(&server, query, checkpoint["token"].as_str().unwrap()).await;
    assert_eq!(events.expect("put").await.unwrap()["key"], "w/a");
    assert_eq!(events.expect("delete").await.unwrap()["key"], "w/a");

    server.shutdown(Duration::from_secs(3600)).with_deadline().await;
    assert_eq!(events.expect("put").await, None);
}

async fn commit(api: &Api, keys: impl Iterator<Item = String>, value: &str) {
    let puts = Vec::from_iter(keys.map(|key| put(&key, value)));
    api.post("txn?timeout_ms=60000", json!({"success": puts})).await;
}

/// There are more watchers than slots for own watches, so they can only succeed by sharing.
#[tokio::test(flavor = "multi_thread")]
async fn watchers_of_different_prefixes_share_feeds_and_resume_from_their_own_tokens() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    let queries = Vec::from_iter((0..150).map(|n| format!("prefix=w/{n}/")));
    let write = async |value| {
        for first in [0, 50, 100] {
            commit(&api, (first..first + 50).map(|n| format!("w/{n}/k")), value).await;
        }
    };

    // A token with a wrong digest would cause a reset.
    let mut tokens = vec![String::new(); queries.len()];
    for values in [&["live"][..], &["missed", "live"]] {
        let opening = queries.iter().zip(&tokens).map(|(query, id)| open(&server, query, id));
        let watchers = join_all(opening).await;
        write("live").await;
        for (n, mut events) in watchers.into_iter().enumerate() {
            for value in values {
                let put = events.expect("put").await.unwrap();
                assert!(put["key"] == format!("w/{n}/k") && put["value"] == *value, "{put}");
            }
            tokens[n] = events.token().await;
        }
        write("missed").await;
    }
}

#[tokio::test]
async fn expiry_reaches_own_and_shared_watchers_and_keeps_their_tokens_valid() {
    let (server, _) = start(ApiMode::V2, |_| {}).await;
    let txn = super::client(&server).await.txn();
    let watchers = [open(&server, "prefix=k", "").await, open(&server, "prefix=k", "").await];
    txn.put_with_ttl("k", "1", Duration::from_secs(3)).await.unwrap();

    let mut tokens = Vec::new();
    for mut events in watchers {
        let expire_at_ms = events.expect("put").await.unwrap()["expire_at_ms"].as_u64().unwrap();
        let deadline = TimeStamp::compose(expire_at_ms, 0);
        assert_eq!(events.expect("delete").await.unwrap()["ts"], deadline.to_string());
        tokens.push(events.token().await);
    }
    for token in tokens {
        assert_eq!(open(&server, "prefix=k&once=true", &token).await.expect("put").await, None);
    }
}

#[tokio::test]
async fn range_deletion_resets_only_the_watchers_that_lose_keys() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    commit(&api, ["a", "b"].map(String::from).into_iter(), "1").await;
    let _others = [open(&server, "", "").await, open(&server, "", "").await];
    let mut kept = open(&server, "prefix=a", "").await;
    let mut deleted = open(&server, "prefix=b", "").await;

    let context = Some(context(&server, b"").await);
    let delete = DeleteRangeRequest { context, start_key: "b".into(), ..Default::default() };
    tikv(&server).await.kv_delete_range(delete).await.unwrap();
    assert_eq!(deleted.expect("reset").await.unwrap()["end"], "c");
    api.put("a", "2").await;
    assert_eq!(kept.expect("put").await.unwrap()["value"], "2");
}

#[tokio::test]
async fn shared_feeds_keep_keyspaces_and_key_modes_apart() {
    let (server, api) = start(ApiMode::V2, |_| {}).await;
    super::client(&server).await.create_keyspace(&Keyspace::new(7, "app")).await.unwrap();
    let scopes = ["mode=raw", "mode=txn", "mode=raw&keyspace=app", "mode=txn&keyspace=app"];
    for scope in scopes {
        api.put(&format!("other?{scope}"), "1").await;
    }

    let _first = open(&server, "mode=raw", "").await;
    let queries = scopes.map(|scope| format!("prefix=k&{scope}"));
    let watchers = join_all(queries.iter().map(|query| open(&server, query, ""))).await;
    for (scope, mut events) in scopes.into_iter().zip(watchers) {
        api.put(&format!("k?{scope}"), scope).await;
        assert_eq!(events.expect("put").await.unwrap()["value"], scope);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backlog_is_sorted_without_repeated_scans() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    let token = open(&server, "once=true", "").await.token().await;
    let keys = |txn: usize| (0..100).map(move |n| format!("{n:02}/{txn}"));
    let value = "v".repeat(4000);
    for txn in 0..20 {
        commit(&api, keys(txn), &value).await;
    }

    let mut events = open(&server, "once=true", &token).await;
    for key in (0..20).flat_map(keys) {
        let put = events.expect("put").await.unwrap();
        assert!(put["key"] == key && put["value"] == value, "{key}");
    }
    assert_eq!(events.expect("put").await, None);
    let scanned = metric(&server, "tinykv_feed_scanned_records_total").await;
    assert!(scanned <= 4.0 * 2000.0, "{scanned}");
}

#[tokio::test(flavor = "multi_thread")]
async fn watches_have_their_own_limit_and_a_disconnect_frees_a_slot() {
    // This process holds both ends of each connection, and a login shell often allows 1,024 files.
    runtime::platform::raise_open_file_limit();
    let limit = types::parse::ByteSize::mib(32);
    let (server, api) = start(ApiMode::V1, |config| config.memory.limit = limit).await;
    let mut watches = Vec::new();
    for _ in 0..1024 {
        watches.push(open(&server, "", "").await);
    }
    assert_eq!(api.send("GET watch?once=true", "").await.error(), "503 TK5008");
    assert_eq!(api.get("a?timeout_ms=60000").await, None);

    watches.pop();
    let status = async || api.send("GET watch?once=true", "").await.status;
    eventually("the slot is free", status, |status| *status == 200).await;
}

#[tokio::test]
async fn standard_client_is_told_to_reconnect_during_an_outage() {
    let server = members::start("127.0.0.1:0", |config| config.http.data_api = true).await.unwrap();
    let addr = server.ready().scheduler.unwrap();

    let sse = "text/event-stream";
    for (accept, once, expected) in [(sse, false, 200), (sse, true, 503), ("*/*", false, 503)] {
        let path = format!("/api/v1/watch?timeout_ms=50&once={once}");
        let headers = format!("Host: {addr}\r\nAccept: {accept}\r\n");
        let response = send_http(addr, "GET", &path, &headers, b"").await.unwrap();
        assert_eq!(response.status, expected);
        assert_eq!(response.body.starts_with(b"retry: "), expected == 200);
    }
}

#[tokio::test]
async fn invalid_watches_are_rejected_before_the_stream_starts() {
    let (_server, api) = start(ApiMode::V1Ttl, |_| {}).await;
    for query in ["since=x", "since=1&snapshot=true", "start=b&end=a", "since=18446744073709551615"]
    {
        assert_eq!(api.send(&format!("GET watch?{query}"), "").await.error(), "400 TK4108");
    }
    assert_eq!(api.send("GET watch", "{}").await.error(), "400 TK4108");
    assert_eq!(api.send("GET watch?mode=txn&once=true", "").await.error(), "409 TK4102");
}
