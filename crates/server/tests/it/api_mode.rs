//! Tests that the first store of an empty cluster chooses the API mode, unless a scheduler has a
//! configured API mode.

use client::{Client, KeyLayout};
use engine::data_dir;
use futures_util::future::join_all;
use runtime::real::RealFs;
use server::{Config, Roles, Server, StartError, config::ApiModeSource};
use testkit::eventually;
use testkit::patient;
use types::{ApiMode, Code};

use crate::address_changes::{SCHEDULER, STORE, TestNetwork, stop, wait_until_converged};

/// Starts a node with `storage.api` set to `api`, or unset if `api` is `None`.
async fn start(
    mut config: Config,
    roles: Roles,
    api: Option<ApiMode>,
) -> Result<Server, StartError> {
    config.storage.api = api.unwrap_or(ApiMode::V1);
    let source = if api.is_some() { ApiModeSource::Setting } else { ApiModeSource::Cluster };
    Server::start_with(config, roles, source).await
}

/// Starts one scheduler per entry in `modes`, on hosts 1, 2 and so on.
async fn schedulers(network: &TestNetwork, modes: &[Option<ApiMode>]) -> Vec<Server> {
    let hosts = &[1, 2, 3][..modes.len()];
    let started = hosts.iter().zip(modes).map(|(&host, &api)| {
        let mut config = network.config(host.into(), host);
        config.scheduler.initial_cluster = network.addresses(hosts);
        start(config, SCHEDULER, api)
    });
    let servers: Vec<Server> = join_all(started).await.into_iter().map(Result::unwrap).collect();
    wait_until_converged(&servers).await;
    servers
}

async fn store(
    network: &TestNetwork,
    host: u8,
    api: Option<ApiMode>,
) -> Result<Server, StartError> {
    let mut config = network.config(host.into(), host);
    config.scheduler.endpoints = network.addresses(&[1]);
    start(config, STORE, api).await
}

fn mode_of(store: &Server) -> ApiMode {
    store.storage().unwrap().ident().api
}

async fn client(network: &TestNetwork) -> Client {
    patient::connect(network.addresses(&[1])).await
}

#[tokio::test(flavor = "multi_thread")]
async fn first_store_chooses_mode_and_restart_keeps_it() {
    for api in [ApiMode::V1, ApiMode::V1Ttl, ApiMode::V2] {
        let network = TestNetwork::new();
        stop(schedulers(&network, &[None]).await).await;
        let scheduler = schedulers(&network, &[None]).await;
        let first = store(&network, 11, Some(api)).await.unwrap();
        stop(scheduler).await;

        let _scheduler = schedulers(&network, &[None]).await;
        assert_eq!(client(&network).await.cluster_state().await.unwrap().api_mode, api);
        let other = if api == ApiMode::V2 { ApiMode::V1 } else { ApiMode::V2 };
        let rejected = store(&network, 12, Some(other)).await.unwrap_err();
        assert_eq!(rejected.code(), Code::DataDirMismatch, "{rejected}");
        // The error's remedy is to unset `storage.api`. That must work without clearing the data
        // directory.
        assert!(rejected.remedy().contains("remove storage.api"), "{}", rejected.remedy());
        let second = store(&network, 12, None).await.unwrap();
        assert_eq!([mode_of(&first), mode_of(&second)], [api; 2]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn chosen_mode_reaches_all_schedulers_and_early_client() {
    let network = TestNetwork::new();
    let members = schedulers(&network, &[None; 3]).await;
    let early = client(&network).await;
    let raw = early.raw();
    let (put, first) =
        tokio::join!(raw.put("key", "value"), store(&network, 11, Some(ApiMode::V2)));
    let _first = first.unwrap();
    put.unwrap();
    assert_eq!(early.layout(), KeyLayout::RawV2 { keyspace: 0 });

    for node in 1..=3 {
        let dir = network.config(node, 1).node.data_dir.join("scheduler");
        let stored = async || data_dir::read_identity(&RealFs::new(), &dir).unwrap().unwrap();
        eventually("the API mode is stored", stored, |stored| stored.api_mode == ApiMode::V2).await;
    }
    stop(members).await;
    let _members = schedulers(&network, &[None, Some(ApiMode::V2), None]).await;
    assert_eq!(client(&network).await.raw().get("key").await.unwrap().unwrap(), "value");

    let mut config = network.config(4, 4);
    config.scheduler.join = network.addresses(&[1]);
    let rejected = start(config.clone(), SCHEDULER, Some(ApiMode::V1)).await.unwrap_err();
    assert_eq!(rejected.code(), Code::ApiVersionMismatch, "{rejected}");
    config.scheduler.addr = network.address(5);
    assert_eq!(mode_of(&start(config, Roles::ALL, None).await.unwrap()), ApiMode::V2);
}

#[tokio::test(flavor = "multi_thread")]
async fn mode_configured_on_any_scheduler_takes_precedence() {
    let v1 = Some(ApiMode::V1);
    let v2 = Some(ApiMode::V2);
    let cases: [(&[_], _); 3] = [(&[v1], v1), (&[None, None, v1], v1), (&[None, v2, None], v2)];
    let checks = cases.map(async |(modes, expected)| {
        let network = TestNetwork::new();
        let _members = schedulers(&network, modes).await;
        let rejected = store(&network, 11, Some(ApiMode::V1Ttl)).await.unwrap_err();
        assert_eq!(rejected.code(), Code::DataDirMismatch, "{rejected}");
        assert_eq!(Some(mode_of(&store(&network, 12, None).await.unwrap())), expected);
    });
    join_all(checks).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_of_two_conflicting_first_stores_joins() {
    let network = TestNetwork::new();
    let _scheduler = schedulers(&network, &[None]).await;
    let started = tokio::join!(
        store(&network, 11, Some(ApiMode::V1)),
        store(&network, 12, Some(ApiMode::V2))
    );
    let ((Ok(joined), Err(rejected)) | (Err(rejected), Ok(joined))) = started else {
        panic!("expected exactly one store to join");
    };
    assert_eq!(rejected.code(), Code::DataDirMismatch, "{rejected}");
    assert_eq!(client(&network).await.cluster_state().await.unwrap().api_mode, mode_of(&joined));
}
