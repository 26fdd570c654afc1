//! Tests that processes can start in any order, and that a store transfers its leaders before it
//! stops.

use std::time::Duration;

use server::{Config, Roles, Server, config::EngineKind};
use storage::RaftHandle;
use testkit::eventually;
use testkit::{
    address::unused_address,
    http::{http, send_http},
};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use types::{ApiMode, Code, PeerRole, Region};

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

#[tokio::test]
async fn store_waits_for_scheduler_and_reports_not_ready() {
    let endpoint = unused_address().unwrap();
    let status = unused_address().unwrap();
    let mut config = in_memory(&endpoint.to_string());
    config.server.status_addr = status.to_string();
    let starting = tokio::spawn(Server::start(config.clone(), STORE));

    // The status port closes briefly after the first startup attempt.
    let readiness = async || send_http(status, "GET", "/readyz", "Host: test\r\n", b"").await;
    let response = eventually("the first attempt has failed", readiness, |response| {
        response
            .as_ref()
            .is_ok_and(|response| String::from_utf8_lossy(&response.body).contains("unavailable"))
    });
    let response = response.await.unwrap();
    let text = String::from_utf8(response.body).unwrap();
    assert_eq!(response.status, 503, "{text}");
    assert!(text.contains(&format!("is starting: scheduler unavailable: {endpoint} ")), "{text}");
    assert_eq!(http(Some(status), "GET", "/livez", "").await.0, 200);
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
    let replicated = async || leader(&stores).filter(|(_, region)| has_three_voters(region));
    let (first, _) =
        eventually("the region has three voters", replicated, Option::is_some).await.unwrap();

    stores.remove(first).shutdown(Duration::from_secs(10)).await;
    assert!(leader(&stores).is_some(), "leadership should be transferred before shutdown returns");
}
