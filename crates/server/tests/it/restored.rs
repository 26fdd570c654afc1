//! Tests a scheduler that is restored from an old backup while the cluster's store has newer state.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use proto::pdpb;
use server::{Config, Roles, Server, config::EngineKind};
use testkit::eventually;
use testkit::{address::unused_address, wire};

use crate::common::{context, header, pd, tikv};

/// Starts a scheduler with its data in `dir`. Callers should avoid 127.0.0.1, where a released port
/// can be taken by another process immediately.
async fn scheduler(dir: &Path, addr: &str) -> Server {
    let mut config = Config::default();
    config.scheduler.addr = addr.to_owned();
    config.storage.engine = EngineKind::Lsm;
    config.node.data_dir = dir.to_owned();
    Server::start(config, Roles { scheduler: true, store: false }).await.unwrap()
}

/// Splits a region at `key`, and returns the IDs of all regions.
async fn split(scheduler: &Server, key: &'static str) -> BTreeSet<u64> {
    let mut pd = pd(scheduler).await;
    let split = async || {
        let request = pdpb::SplitRegionsRequest {
            header: header(scheduler),
            split_keys: vec![key.into()],
            retry_limit: 30,
        };
        pd.split_regions(request).await.unwrap().into_inner()
    };
    eventually("the region is split", split, |response| response.finished_percentage == 100).await;

    let scan = pdpb::ScanRegionsRequest { header: header(scheduler), ..Default::default() };
    let regions = pd.scan_regions(scan).await.unwrap().into_inner().region_metas;
    regions.iter().map(|region| region.id).collect()
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        if file.file_type().unwrap().is_file() {
            fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }
}

#[tokio::test]
async fn splits_after_restore_do_not_reuse_ids() {
    const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let backup = dir.path().join("yesterday");
    let first = scheduler(&data, &unused_address().unwrap().to_string()).await;
    let addr = first.ready().scheduler.unwrap().to_string();
    let mut config = Config::default();
    config.server.addr = "127.0.0.1:0".to_owned();
    config.server.status_addr = String::new();
    config.scheduler.endpoints = vec![addr.clone()];
    config.storage.engine = EngineKind::Memory;
    let store = Server::start(config, Roles { scheduler: false, store: true }).await.unwrap();
    let mut client = tikv(&store).await;
    let keys = ["a", "d", "g", "m", "q", "z"];
    for key in keys {
        let context = Some(context(&first, key.as_bytes()).await);
        let put = wire::raw_put(context, key.into(), key.into());
        let put = client.raw_put(put).await.unwrap().into_inner();
        assert!(put.region_error.is_none() && put.error.is_empty(), "{put:?}");
    }
    split(&first, "m").await;
    first.shutdown(SHUTDOWN_TIMEOUT).await;
    copy(&data.join("scheduler"), &backup);

    let second = scheduler(&data, &addr).await;
    let before = split(&second, "q").await;
    assert_eq!(before.len(), 3);
    second.shutdown(SHUTDOWN_TIMEOUT).await;
    fs::remove_dir_all(data.join("scheduler")).unwrap();
    copy(&backup, &data.join("scheduler"));

    let restored = scheduler(&data, &addr).await;
    split(&restored, "d").await;
    // One region was created after the backup. The restored scheduler learns about it from the
    // region's next heartbeat.
    let regions = async || split(&restored, "g").await;
    let after = eventually("all regions are known", regions, |ids| ids.is_superset(&before)).await;
    assert_eq!(after.len(), 5, "{before:?}, {after:?}");

    for key in keys {
        let read = async || {
            let context = Some(context(&restored, key.as_bytes()).await);
            let get = wire::raw_get(context, key.into());
            client.raw_get(get).await.unwrap().into_inner()
        };
        let found =
            eventually("the region serves reads", read, |found| found.region_error.is_none()).await;
        assert_eq!(found.value, key, "{found:?}");
    }
    store.shutdown(SHUTDOWN_TIMEOUT).await;
    restored.shutdown(SHUTDOWN_TIMEOUT).await;
}
