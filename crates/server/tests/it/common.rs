//! Test helpers that start an in-process cluster and talk to it over plain gRPC and HTTP, as
//! third-party clients do.

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use client::{Client, scheduler::Scheduler};
use futures_util::future::LocalBoxFuture;
use proto::{
    kvrpcpb,
    pdpb::{self, pd_client::PdClient},
    tikvpb::tikv_client::TikvClient,
};
use runtime::real::RealFs;
use scheduler::{LogPosition, Record};
use server::{
    Config, Roles, Server,
    config::{EngineKind, scheduler_dir, store_dir},
};
use storage::identity;
use testkit::eventually;
use testkit::{
    http::http,
    wire::{self, Pd, Txn},
};
use tokio::time::Instant;
use tonic::transport::Channel;
use types::{ApiMode, Bytes, FeatureLevel, key};

/// The time after which a test gives up. It is long enough for a whole workload on a slow machine.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Bounds a loop that must not pause, such as a workload or a race. To poll, use [`eventually()`].
pub(crate) struct Deadline {
    what: &'static str,
    started: Instant,
}

impl Deadline {
    /// `what` completes the sentence "timed out waiting until".
    pub(crate) fn new(what: &'static str) -> Deadline {
        Deadline { what, started: Instant::now() }
    }

    #[track_caller]
    pub(crate) fn check(&self) {
        assert!(self.started.elapsed() < TIMEOUT, "timed out waiting until {}", self.what);
    }
}

/// Starts an in-memory cluster on ephemeral ports, and waits until it serves requests.
pub(crate) async fn cluster(api: ApiMode) -> Server {
    cluster_with(api, |_| {}).await
}

/// Like [`cluster`], but lets `change` modify the configuration first.
pub(crate) fn cluster_with(
    api: ApiMode,
    change: impl FnOnce(&mut Config),
) -> LocalBoxFuture<'static, Server> {
    let mut config = in_memory(api);
    change(&mut config);
    // This function is compiled for each caller, so the work is in one that is not generic.
    Box::pin(start(config))
}

/// Returns a change for [`cluster_with`] that keeps the cluster's data in `dir`.
pub(crate) fn on_disk(dir: &Path) -> impl FnOnce(&mut Config) {
    |config| {
        config.node.data_dir = dir.to_owned();
        config.storage.engine = EngineKind::Lsm;
    }
}

/// Returns the data directory of an empty cluster at the oldest feature level. A new cluster gets the
/// newest level from its first store, so this lowers the level in a stopped one.
pub(crate) async fn dir_before_upgrade(api: ApiMode) -> tempfile::TempDir {
    let data = tempfile::tempdir().unwrap();
    cluster_with(api, on_disk(data.path())).await.shutdown(TIMEOUT).await;

    let dir = store_dir(data.path(), 0).join("engine");
    let open = async || engine::open(engine::Kind::Lsm, &dir, &Default::default());
    let engine = eventually("the store has closed its engine", open, Result::is_ok).await.unwrap();
    let mut registration = identity::load_registration_state(&*engine).unwrap().unwrap();
    registration.level = FeatureLevel::OLDEST;
    identity::save_registration_state(&*engine, &registration).unwrap();

    let dir = scheduler_dir(data.path(), 0);
    let state = scheduler_group::read_state(&RealFs, &dir, &Default::default()).unwrap();
    let mut records = state.snapshot();
    records.retain(|record| !matches!(record, Record::LevelRaised(_)));
    records.push(Record::LevelRaised(FeatureLevel::OLDEST));
    let position = LogPosition(records.len() as u64);
    let state = scheduler::Scheduler::recover(records, position).unwrap();
    std::fs::remove_dir_all(&dir).unwrap();
    scheduler_group::create(Arc::new(RealFs), &dir, &state, &Default::default()).unwrap();
    data
}

fn in_memory(api: ApiMode) -> Config {
    let mut config = Config::default();
    // Many tests choose small timestamps, which any round of GC would pass.
    config.gc.life_time = Duration::ZERO;
    config.scheduler.addr = "127.0.0.1:0".to_owned();
    config.server.addr = "127.0.0.1:0".to_owned();
    config.server.status_addr = "127.0.0.1:0".to_owned();
    config.storage.engine = EngineKind::Memory;
    config.storage.api = api;
    config
}

async fn start(config: Config) -> Server {
    let server =
        Server::start(config, Roles::ALL).await.expect("server should start on ephemeral ports");

    let mut pd = pd(&server).await;
    let mut tikv = tikv(&server).await;
    let probe = async || is_serving(&server, &mut pd, &mut tikv).await;
    eventually("the cluster serves requests", probe, |is_serving| *is_serving).await;
    server
}

/// Returns true once every region has a leader that serves requests and every store has sent a
/// heartbeat.
async fn is_serving(
    server: &Server,
    pd: &mut PdClient<Channel>,
    tikv: &mut TikvClient<Channel>,
) -> bool {
    let scan = pdpb::ScanRegionsRequest { header: header(server), ..Default::default() };
    let regions =
        pd.scan_regions(scan).await.expect("ScanRegions should succeed").into_inner().regions;

    let mut covered = false;
    for region in regions {
        let pdpb::Region { region: Some(region), leader: Some(peer), .. } = region else {
            return false;
        };
        covered = region.end_key.is_empty();

        let mut context = wire::context(&region, Some(peer));
        // As for tinykv's own tools, the store then serves raw reads of transactional data.
        context.tinykv_timeout_ms = 60_000;
        let key = key::successor(&region.start_key);
        let get = wire::raw_get(Some(context), key);
        let response = tikv.raw_get(get).await.expect("RawGet should succeed").into_inner();
        if response.region_error.is_some() {
            return false;
        }
    }

    let all = pdpb::GetAllStoresRequest { header: header(server), ..Default::default() };
    let stores =
        pd.get_all_stores(all).await.expect("GetAllStores should succeed").into_inner().stores;
    covered && stores.iter().all(|store| store.last_heartbeat > 0)
}

pub(crate) async fn dial(addr: Option<SocketAddr>) -> Channel {
    wire::dial(&addr.expect("server should be listening").to_string()).await
}

pub(crate) async fn tikv(server: &Server) -> TikvClient<Channel> {
    TikvClient::new(dial(server.ready().store()).await)
}

pub(crate) async fn pd(server: &Server) -> PdClient<Channel> {
    PdClient::new(dial(server.ready().scheduler).await)
}

pub(crate) fn header(server: &Server) -> Option<pdpb::RequestHeader> {
    wire::header(server.ready().cluster_id.0)
}

/// Returns a client for the scheduler's routes and timestamps.
pub(crate) async fn lookup(server: &Server) -> Pd {
    Pd::new(pd(server).await, server.ready().cluster_id.0)
}

/// Fetches a new timestamp from the TSO.
pub(crate) async fn now(server: &Server) -> u64 {
    lookup(server).await.timestamp().await
}

/// Looks up the region that contains `key`, and returns a request context for it.
pub(crate) async fn context(server: &Server, key: &[u8]) -> kvrpcpb::Context {
    let found = lookup(server).await.region(key).await;
    wire::context(&found.region.expect("every key should belong to a region"), found.leader)
}

/// Returns a client for the region that contains the user key `key`.
pub(crate) async fn txn_at(server: &Server, key: &[u8]) -> Txn {
    let context = context(server, &key::encode(key)).await;
    Txn { client: tikv(server).await, context }
}

/// Splits regions at the encoded `keys`, and retries until all splits have finished.
pub(crate) async fn split_at(client: &Client, keys: &[Bytes]) {
    let split = async || client.split_regions(keys).await.unwrap();
    eventually("the regions are split", split, |percent| *percent >= 100).await;
}

/// Waits until all scheduler members are voters.
pub(crate) async fn wait_for_voters(client: &Scheduler) {
    let learners = async || client.describe_members().await.unwrap().learners;
    eventually("all learners are promoted", learners, |learners| learners.is_empty()).await;
}

/// Makes the scheduler leader resign. Resigning fails until another member has caught up.
pub(crate) async fn resign_leader(server: &Server) {
    let resign =
        async || http(server.ready().scheduler, "POST", "/pd/api/v1/leader/resign", "").await;
    eventually("the leader resigns", resign, |(status, _)| *status == 200).await;
}

/// Returns the value of one of the store's metrics.
pub(crate) async fn metric(server: &Server, name: &str) -> f64 {
    let (_, text) = http(server.ready().status(), "GET", "/metrics", "").await;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value
        .unwrap_or_else(|| panic!("metric {name} not found in:\n{text}"))
        .parse()
        .expect("metric value should be numeric")
}
