//! Tests that processes can start in any order, and that a store transfers its leaders before it
//! stops.

use std::{net::SocketAddr, time::Duration};

use server::{Config, Roles, Server, config::EngineKind};
use storage::RaftHandle;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional},
    net::{TcpListener, TcpStream},
};
use types::{ApiMode, Code, PeerRole, Region};

use crate::common::http;

const SCHEDULER: Roles = Roles { scheduler: true, store: false };
const STORE: Roles = Roles { scheduler: false, store: true };

/// Returns the configuration for an in-memory process on ephemeral ports.
fn in_memory(endpoint: &str) -> Config {
    let mut config = Config::default();
    config.storage.engine = EngineKind::Memory;
    config.scheduler.endpoints = vec![endpoint.to_owned()];
    for addr in
        [&mut config.scheduler.addr, &mut config.server.addr, &mut config.server.status_addr]
    {
        *addr = "127.0.0.1:0".to_owned();
    }
    config
}

/// Returns an unused address. Avoids 127.0.0.1, where a released port can be taken by another
/// process immediately.
async fn free_address() -> SocketAddr {
    TcpListener::bind("127.77.0.3:0").await.unwrap().local_addr().unwrap()
}

/// Sends an HTTP GET request and returns the raw response.
async fn http_get(addr: SocketAddr, path: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(addr).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

#[tokio::test]
async fn store_waits_for_scheduler_and_reports_not_ready() {
    let endpoint = free_address().await;
    let status = free_address().await;
    let mut config = in_memory(&endpoint.to_string());
    config.server.status_addr = status.to_string();
    let starting = tokio::spawn(Server::start(config.clone(), STORE));
    let text = loop {
        // Each startup attempt briefly binds the status port and then closes it without responding,
        // so retry on an empty response.
        match http_get(status, "/readyz").await {
            Ok(text) if !text.is_empty() => break text,
            _ => tokio::task::yield_now().await,
        }
    };
    assert!(text.starts_with("HTTP/1.1 503 "), "{text}");
    assert!(text.contains(&format!("is starting: scheduler unavailable: {endpoint} ")), "{text}");
    let text = http_get(status, "/livez").await.unwrap();
    assert!(text.starts_with("HTTP/1.1 200 "), "{text}");
    assert!(!starting.is_finished());

    let mut scheduler_config = in_memory("");
    scheduler_config.scheduler.addr = endpoint.to_string();
    let scheduler = Server::start(scheduler_config, SCHEDULER).await.unwrap();
    let store = starting.await.unwrap().unwrap();
    assert_eq!(store.ready().cluster_id, scheduler.ready().cluster_id);
    assert_eq!(http(Some(status), "GET", "/readyz", "").await.0, 200);
}

#[tokio::test]
async fn store_retries_when_proxy_drops_connection() {
    let scheduler = Server::start(in_memory(""), SCHEDULER).await.unwrap();
    let backend = scheduler.ready().scheduler.unwrap();
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = proxy.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        drop(proxy.accept().await.unwrap());
        loop {
            let (mut client, _) = proxy.accept().await.unwrap();
            let mut server = TcpStream::connect(backend).await.unwrap();
            tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    let store = Server::start(in_memory(&endpoint), STORE).await.unwrap();
    assert_eq!(store.ready().cluster_id, scheduler.ready().cluster_id);
}

#[tokio::test]
async fn permanent_startup_errors_fail_immediately() {
    let scheduler = Server::start(in_memory(""), SCHEDULER).await.unwrap();
    let mut config = in_memory(&scheduler.ready().scheduler.unwrap().to_string());
    config.storage.api = ApiMode::V2;
    let error = Server::start(config, STORE).await.err().unwrap();
    assert_eq!(error.code(), Code::DataDirMismatch, "{error}");
    let error = Server::start(in_memory("no address"), STORE).await.err().unwrap();
    assert_eq!(error.code(), Code::InvalidRequest, "{error}");
}

fn raft(server: &Server) -> &RaftHandle {
    server.storage().unwrap().raft()
}

/// Returns the index of the store that considers itself the leader of the only region. Also returns
/// the region.
fn leader(stores: &[Server]) -> Option<(usize, Region)> {
    stores.iter().enumerate().find_map(|(nth, store)| {
        let view = raft(store).views().all().into_iter().find(|view| view.is_leader())?;
        Some((nth, Region::clone(&view.region)))
    })
}

#[tokio::test]
async fn graceful_shutdown_transfers_leadership() {
    let scheduler = Server::start(in_memory(""), SCHEDULER).await.unwrap();
    let endpoint = scheduler.ready().scheduler.unwrap().to_string();
    let mut stores = Vec::new();
    for _ in 0..3 {
        stores.push(Server::start(in_memory(&endpoint), STORE).await.unwrap());
    }
    // Wait for the scheduler to replicate the region to all three stores.
    let has_three_voters = |region: &Region| {
        region.peers.iter().filter(|peer| peer.role == PeerRole::Voter).count() == 3
    };
    let first = loop {
        match leader(&stores) {
            Some((nth, region)) if has_three_voters(&region) => break nth,
            _ => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    };
    stores.remove(first).shutdown(Duration::from_secs(10)).await;
    assert!(leader(&stores).is_some(), "leadership should be transferred before shutdown returns");
}
