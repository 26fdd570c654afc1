//! Follows the advice of docs/clients/http.md through the faults that it is about.

use std::sync::Arc;

use serde_json::json;
use testkit::eventually;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy, sink},
    net::{TcpListener, TcpStream},
};
use types::{ApiMode, sync::Mutex};

use super::{start, watch::Events};
use crate::members;

/// Relays connections to `target`. The next request that contains `marker` reaches the target, but
/// its connection breaks before the response.
async fn relay(listener: TcpListener, target: String, marker: Arc<Mutex<Option<&'static str>>>) {
    while let Ok((mut client, _)) = listener.accept().await {
        let Ok(mut store) = TcpStream::connect(&target).await else { continue };
        let marker = Arc::clone(&marker);
        tokio::spawn(async move {
            let mut request = vec![0; 64 << 10];
            let mut response = vec![0; 64 << 10];
            loop {
                tokio::select! {
                    read = client.read(&mut request) => {
                        let request = &request[..read.ok().filter(|bytes| *bytes > 0)?];
                        store.write_all(request).await.ok()?;
                        let text = String::from_utf8_lossy(request);
                        if marker.lock().take_if(|marker| text.contains(*marker)).is_some() {
                            drop(client);
                            return copy(&mut store, &mut sink()).await.ok();
                        }
                    }
                    read = store.read(&mut response) => {
                        let response = &response[..read.ok().filter(|bytes| *bytes > 0)?];
                        client.write_all(response).await.ok()?;
                    }
                }
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_write_with_a_lost_response_is_not_resent_and_a_read_shows_its_effect() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relay_addr = listener.local_addr().unwrap();
    let store_addr = members::address();
    let marker = Arc::new(Mutex::new(None));
    tokio::spawn(relay(listener, store_addr.clone(), Arc::clone(&marker)));
    let (_server, api) = start(ApiMode::V1Ttl, |config| {
        config.server.addr = store_addr;
        config.server.advertise_addr = relay_addr.to_string();
    })
    .await;
    api.put("job", "new").await;

    let claim = json!({"key": "job", "expected": "queued", "value": "claimed"}).to_string();
    for (line, body, value) in [("PUT kv/job", "queued", "queued"), ("POST cas", &claim, "claimed")]
    {
        *marker.lock() = Some(value);
        assert_eq!(api.send(line, body).await.error(), "504 TK5009");
        let read = async || api.get("job").await;
        eventually("the write takes effect", read, |found| found.as_deref() == Some(value)).await;
    }
}

#[tokio::test]
async fn watch_from_the_first_page_delivers_the_writes_that_a_paged_scan_has_missed() {
    let (server, api) = start(ApiMode::V1, |_| {}).await;
    api.put("a", "old").await;
    api.put("b", "old").await;

    let first = api.send("GET scan?limit=1", "").await;
    api.put("a", "new").await;
    api.put("b", "new").await;
    let second = api.post("scan", json!({"cursor": first.json()["cursor"]})).await;
    assert_eq!(second["pairs"], json!([{"key": "b", "value": "old"}]));

    let since = &first.headers["tinykv-timestamp"];
    let mut events = Events::open(&server, &Default::default(), "", since).await;
    let put = events.expect("put").await.unwrap();
    assert_eq!([&put["key"], &put["value"]], ["a", "new"]);
}
