//! Tests of store registration with copied data directories, lost disks and unreachable addresses.

use std::{net::SocketAddr, path::Path, time::Duration};

use serde_json::{Value, json};
use server::{Config, Roles, Server, StartError, config::EngineKind};
use tokio::{net::TcpSocket, time::timeout};
use types::Code;

use crate::{common::http, placement::scheduler};

/// A test that waits longer than this is considered hung.
const PATIENCE: Duration = Duration::from_secs(60);

/// Starts a store with its data in `dir`.
async fn store(
    scheduler: &Server,
    folder: &Path,
    change: impl FnOnce(&mut Config),
) -> Result<Server, StartError> {
    let mut config = Config::default();
    config.scheduler.endpoints = vec![scheduler.ready().scheduler.unwrap().to_string()];
    config.server.addr = "127.0.0.1:0".to_owned();
    config.server.status_addr = String::new();
    config.node.data_dir = folder.to_owned();
    change(&mut config);
    loop {
        let started = Server::start(config.clone(), Roles { scheduler: false, store: true }).await;
        match started {
            // A report that was in flight when the previous store stopped can briefly keep its
            // engine open.
            Err(error) if error.code() == Code::DataDirLocked => tokio::task::yield_now().await,
            started => return started,
        }
    }
}

async fn stop(server: Server) {
    server.shutdown(PATIENCE).await;
}

fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let (from, to) = (entry.as_ref().unwrap().path(), to.join(entry.unwrap().file_name()));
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
async fn a_copy_of_a_stores_folder_is_refused_whether_the_original_runs_or_not() {
    let scheduler = scheduler(|_| {}).await;
    let folder = tempfile::tempdir().unwrap();
    let (original, copied) = (folder.path().join("original"), folder.path().join("copied"));
    stop(store(&scheduler, &original, |_| {}).await.unwrap()).await;
    copy(&original, &copied);

    let running = store(&scheduler, &original, |_| {}).await.unwrap();
    let address = running.ready().store_addresses[0].clone();
    let refused = store(&scheduler, &copied, |_| {}).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutdatedData);
    assert!(refused.to_string().contains(&format!("runs at {address}")), "{refused}");
    assert_eq!(
        get(&scheduler, "/pd/api/v1/stores").await["stores"][0]["store"]["address"],
        json!(address)
    );

    stop(running).await;
    let refused = store(&scheduler, &copied, |_| {}).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutdatedData);
    assert!(refused.to_string().contains("went back in time"), "{refused}");
    stop(store(&scheduler, &original, |_| {}).await.unwrap()).await;
}

#[tokio::test]
async fn a_store_on_a_new_disk_takes_the_place_of_the_old_one_at_once() {
    let scheduler = scheduler(|_| {}).await;
    let folder = tempfile::tempdir().unwrap();
    let at = |addr: SocketAddr| move |config: &mut Config| config.server.addr = addr.to_string();
    // Avoid 127.0.0.1, where a released port can be taken by another process immediately.
    let free = "127.77.0.3:0".parse().unwrap();
    let first = store(&scheduler, &folder.path().join("first"), at(free)).await.unwrap();
    let addr = first.ready().store().unwrap();
    stop(first).await;
    let second = store(&scheduler, &folder.path().join("second"), at(addr)).await.unwrap();
    let stores = get(&scheduler, "/pd/api/v1/stores").await;
    let mut states: Vec<&str> = Vec::new();
    for store in stores["stores"].as_array().unwrap() {
        assert_eq!(store["store"]["address"], json!(addr.to_string()));
        states.push(store["store"]["state_name"].as_str().unwrap());
    }
    assert_eq!(states[0], "Offline", "the old store should be decommissioned immediately: {stores}");
    assert_eq!(states.len(), 2);
    stop(second).await;
}

#[tokio::test]
async fn a_store_that_nobody_reaches_is_refused_with_the_setting_that_helps() {
    let scheduler = scheduler(|_| {}).await;
    let folder = tempfile::tempdir().unwrap();
    // Bind without listening, so that the port is reserved and connections to it fail.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let wrong = |config: &mut Config| config.server.advertise_addr = address.clone();
    let refused = store(&scheduler, folder.path(), wrong).await.unwrap_err();
    assert_eq!(refused.code(), Code::StoreNotReached);
    assert!(refused.to_string().contains(&address), "{refused}");
    assert!(refused.remedy().contains("server.advertise-addr"), "{}", refused.remedy());
    stop(store(&scheduler, folder.path(), |_| {}).await.unwrap()).await;
}

#[tokio::test]
async fn the_feature_level_is_shown_and_raised_over_http() {
    const PATH: &str = "/pd/api/v1/feature-level";
    let scheduler = scheduler(|_| {}).await;
    // Register the stores through PD's API, as the first release does.
    drop(crate::placement::bootstrapped(&scheduler).await);
    let levels = get(&scheduler, PATH).await;
    assert_eq!((&levels["level"], &levels["newest"]), (&json!(1), &json!(3)));
    assert_eq!(levels["stores"][0]["knows"], 1);
    let raise = async |body| http(scheduler.ready().scheduler, "POST", PATH, body).await;
    let (status, why) = raise("").await;
    assert!(status == 409 && why.contains("store 1 (127.0.0.1:20001), store 2"), "{status} {why}");
    assert_eq!(raise("{\"level\": 1}").await.0, 200, "raising to the current level should succeed");
    assert_eq!(raise("{\"level\": 99}").await.0, 400);
    assert_eq!(raise("{}").await.0, 400);
}

#[tokio::test]
async fn of_two_folders_that_are_equally_new_the_first_to_start_is_the_store() {
    let scheduler = scheduler(|_| {}).await;
    let folder = tempfile::tempdir().unwrap();
    let (original, copied) = (folder.path().join("original"), folder.path().join("copied"));
    let often = |config: &mut Config| {
        config.raftstore.pd_store_heartbeat_tick_interval = Duration::from_millis(10);
    };
    stop(store(&scheduler, &original, often).await.unwrap()).await;
    copy(&original, &copied);
    // The copy starts first. It is accepted because it is up to date and the original is not
    // running.
    let first = store(&scheduler, &copied, often).await.unwrap();
    let refused = store(&scheduler, &original, often).await.unwrap_err();
    assert_eq!(refused.code(), Code::OutdatedData);
    assert!(timeout(Duration::ZERO, first.stopped()).await.is_err(), "the store that started first should keep running");
    stop(first).await;
}

#[tokio::test]
async fn a_scheduler_with_older_data_gets_to_know_its_stores_again() {
    let folder = tempfile::tempdir().unwrap();
    let (newer, older) = (folder.path().join("newer"), folder.path().join("older"));
    let on = |addr: String, folder: &Path| {
        let folder = folder.to_owned();
        scheduler(move |config| {
            config.scheduler.addr = addr;
            config.storage.engine = EngineKind::Fjall;
            config.node.data_dir = folder;
        })
    };
    let often = |config: &mut Config| {
        config.raftstore.pd_store_heartbeat_tick_interval = Duration::from_millis(10);
    };
    let running = on("127.77.0.2:0".to_owned(), &newer).await;
    let addr = running.ready().scheduler.unwrap().to_string();
    let first = store(&running, &folder.path().join("first"), often).await.unwrap();
    copy(&newer, &older);
    let second = store(&running, &folder.path().join("second"), often).await.unwrap();
    stop(running).await;

    let restored = on(addr, &older).await;
    let both_known = async {
        while get(&restored, "/pd/api/v1/stores").await["count"] != 2 {
            tokio::task::yield_now().await;
        }
    };
    timeout(PATIENCE, both_known).await.expect("the second store should register again");
    for server in [second, first, restored] {
        stop(server).await;
    }
}
