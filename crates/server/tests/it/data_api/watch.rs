//! Tests the server-sent events of `GET /api/v1/watch`.

use std::time::Duration;

use client::Security;
use eventually::{WithDeadline as _, eventually};
use serde_json::Value;
use server::Server;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWriteExt as _, BufReader, Lines};
use types::ApiMode;

use super::{contract::validate, start};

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

#[tokio::test(flavor = "multi_thread")]
async fn watches_have_their_own_limit_and_a_disconnect_frees_a_slot() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    let opening = (0..128).map(|_| open(&server, "", ""));
    let mut watches = futures_util::future::join_all(opening).await;
    assert_eq!(api.send("GET watch?once=true", "").await.error(), "503 TK5008");
    assert_eq!(api.get("a?timeout_ms=60000").await, None);

    watches.pop();
    let status = async || api.send("GET watch?once=true", "").await.status;
    eventually("the slot is free", status, |status| *status == 200).await;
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
