//! Tests of store registration with copied data directories, lost disks and unreachable addresses.

use std::{net::SocketAddr, path::Path, time::Duration};

use serde_json::{Value, json};
use server::{Config, Roles, Server, StartError, config::EngineKind};
use testkit::eventually;
use testkit::{address::unused_address, http::http};
use tokio::{net::TcpSocket, time::timeout};
use types::Code;

use crate::placement::scheduler;

/// A test that waits longer than this is considered hung.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a store with its data in `dir`.
async fn store(
    scheduler: &Server,
    dir: &Path,
    change: impl FnOnce(&mut Config),
) -> Result<Server, StartError> {
    let mut config = Config::default();
    config.scheduler.endpoints = vec![scheduler.ready().scheduler.unwrap().to_string()];
    config.server.addr = "127.0.0.1:0".to_owned();
    config.server.status_addr = String::new();
    config.node.data_dir = dir.to_owned();
    change(&mut config);

    // A store that was just stopped may still be sending a report to the scheduler. That
    // task keeps the engine open and the data directory locked for a moment, so retry.
    let start =
        async || Server::start(config.clone(), Roles { scheduler: false, store: true }).await;
    eventually(
        "the data directory is unlocked",
        start,
        |started| !matches!(started, Err(error) if error.code() == Code::DataDirLocked),
    )
    .await
}

async fn stop(server: Server) {
    server.shutdown(TIMEOUT).await;
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let from = entry.as_ref().unwrap().path();
        let to = to.join(entry.unwrap().file_name());
        if from.is_dir() {
            copy(&from, &to);
        } else {
            std::fs::copy(&from, &to).unwrap();
        }
    }
}

async fn get(scheduler: &Server, path: &str) -> Value {
    let (status, body) = http(scheduler.ready().scheduler, "GET", path, "").await;
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).unwrap()
}

#[tokio::test]
async fn rejects_copied_data_dir_whether_or_not_original_runs() {
    let scheduler = scheduler(|_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    let original = dir.path().join("original");
    let copied = dir.path().join("copied");
    stop(store(&scheduler, &original, |_| {}).await.unwrap()).await;
    copy(&original, &copied);

    let running = store(&scheduler, &original, |_| {}).await.unwrap();
    let address = running.ready().store_addresses[0].clone();
    let rejected = store(&scheduler, &copied, |_| {}).await.unwrap_err();
    assert_eq!(rejected.code(), Code::OutdatedData);
    assert!(rejected.to_string().contains(&format!("already running at {address}")), "{rejected}");
    assert_eq!(
        get(&scheduler, "/pd/api/v1/stores").await["stores"][0]["store"]["address"],
        json!(address)
    );

    stop(running).await;
    let rejected = store(&scheduler, &copied, |_| {}).await.unwrap_err();
    assert_eq!(rejected.code(), Code::OutdatedData);
    assert!(rejected.to_string().contains("copy or rollback"), "{rejected}");
    stop(store(&scheduler, &original, |_| {}).await.unwrap()).await;
}

#[tokio::test]
async fn new_disk_replaces_the_only_store_after_its_decommission() {
    let scheduler = scheduler(|_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    let at = |addr: SocketAddr| move |config: &mut Config| config.server.addr = addr.to_string();

    let addr = unused_address().unwrap();
    let first = store(&scheduler, &dir.path().join("first"), at(addr)).await.unwrap();
    stop(first).await;

    let rejected = store(&scheduler, &dir.path().join("second"), at(addr)).await.unwrap_err();
    assert_eq!(rejected.code(), Code::AddressTaken);
    let old = &get(&scheduler, "/pd/api/v1/stores").await["stores"][0]["store"];
    assert_ne!(old["state_name"], "Offline");
    let remove = format!("/pd/api/v1/store/{}?force=true", old["id"]);
    assert_eq!(http(scheduler.ready().scheduler, "DELETE", &remove, "").await.0, 200);

    let second = store(&scheduler, &dir.path().join("second"), at(addr)).await.unwrap();
    let stores = get(&scheduler, "/pd/api/v1/stores").await;
    let mut states: Vec<&str> = Vec::new();
    for store in stores["stores"].as_array().unwrap() {
        assert_eq!(store["store"]["address"], json!(addr.to_string()));
        states.push(store["store"]["state_name"].as_str().unwrap());
    }
    assert_eq!(states[0], "Offline", "{stores}");
    assert_eq!(states.len(), 2);
    stop(second).await;
}

#[tokio::test]
async fn unreachable_store_is_rejected_with_advertise_addr_hint() {
    let scheduler = scheduler(|_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    // Bind without listening, so that the port is reserved and connections to it fail.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let wrong = |config: &mut Config| config.server.advertise_addr = address.clone();
    let rejected = store(&scheduler, dir.path(), wrong).await.unwrap_err();
    assert_eq!(rejected.code(), Code::StoreNotReached);
    assert!(rejected.to_string().contains(&address), "{rejected}");
    assert!(rejected.remedy().contains("server.advertise-addr"), "{}", rejected.remedy());
    stop(store(&scheduler, dir.path(), |_| {}).await.unwrap()).await;
}

#[tokio::test]
async fn feature_level_can_be_read_and_raised_over_http() {
    const PATH: &str = "/pd/api/v1/feature-level";
    let scheduler = scheduler(|_| {}).await;
    drop(crate::placement::bootstrap_three_stores(&scheduler).await);
    let levels = get(&scheduler, PATH).await;
    assert_eq!((&levels["level"], &levels["newest"]), (&json!(8), &json!(9)));
    assert_eq!(levels["stores"][0]["supported_level"], 8);

    let raise = async |body| http(scheduler.ready().scheduler, "POST", PATH, body).await;
    assert_eq!(raise("").await.0, 409, "the stores do not support the newest level");
    assert_eq!(raise("{\"level\": 8}").await.0, 200, "the cluster already has this level");
    assert_eq!(raise("{\"level\": 1}").await.0, 200);
    assert_eq!(get(&scheduler, PATH).await["level"], 8, "the level should never decrease");
    assert_eq!(raise("{\"level\": 99}").await.0, 400);
    assert_eq!(raise("{}").await.0, 400);
}

#[tokio::test]
async fn first_of_two_identical_data_dirs_wins() {
    let scheduler = scheduler(|_| {}).await;
    let dir = tempfile::tempdir().unwrap();
    let original = dir.path().join("original");
    let copied = dir.path().join("copied");
    let fast_heartbeats = |config: &mut Config| {
        config.raftstore.pd_store_heartbeat_tick_interval = Duration::from_millis(10);
    };

    stop(store(&scheduler, &original, fast_heartbeats).await.unwrap()).await;
    copy(&original, &copied);

    // The store with the copied directory starts first. It is accepted because the copy is up to
    // date and the original store is not running.
    let first = store(&scheduler, &copied, fast_heartbeats).await.unwrap();
    let rejected = store(&scheduler, &original, fast_heartbeats).await.unwrap_err();
    assert_eq!(rejected.code(), Code::OutdatedData);
    assert!(
        timeout(Duration::ZERO, first.stopped()).await.is_err(),
        "the store that started first should keep running"
    );
    stop(first).await;
}

#[tokio::test]
async fn stores_reregister_with_restored_scheduler() {
    let dir = tempfile::tempdir().unwrap();
    let newer = dir.path().join("newer");
    let older = dir.path().join("older");
    let on = |addr: String, dir: &Path| {
        let dir = dir.to_owned();
        scheduler(move |config| {
            config.scheduler.addr = addr;
            config.storage.engine = EngineKind::Lsm;
            config.node.data_dir = dir;
        })
    };
    let fast_heartbeats = |config: &mut Config| {
        config.raftstore.pd_store_heartbeat_tick_interval = Duration::from_millis(10);
    };
    let running = on(unused_address().unwrap().to_string(), &newer).await;
    let addr = running.ready().scheduler.unwrap().to_string();
    let first = store(&running, &dir.path().join("first"), fast_heartbeats).await.unwrap();
    copy(&newer, &older);
    let second = store(&running, &dir.path().join("second"), fast_heartbeats).await.unwrap();
    stop(running).await;

    let restored = on(addr, &older).await;
    let stores = async || get(&restored, "/pd/api/v1/stores").await;
    eventually("the second store registers again", stores, |stores| stores["count"] == 2).await;
    for server in [second, first, restored] {
        stop(server).await;
    }
}
