//! Tests of schedulers and stores that restart at different addresses.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use client::{Client, scheduler::Scheduler};
use futures_util::future::join_all;
use server::{Config, Roles, Server};
use tempfile::TempDir;
use testkit::eventually;
use testkit::patient;
use types::ClusterId;

use crate::{
    common::wait_for_voters,
    members::{address, members, url, wait_for_agreement},
};

pub(crate) const SCHEDULER: Roles = Roles { scheduler: true, store: false };
pub(crate) const STORE: Roles = Roles { scheduler: false, store: true };

/// The data directories and addresses of one test.
pub(crate) struct TestNetwork {
    root: TempDir,
    /// The scheduler address and the store address of each simulated host.
    hosts: RefCell<BTreeMap<u8, (String, String)>>,
}

impl TestNetwork {
    pub(crate) fn new() -> TestNetwork {
        TestNetwork { root: tempfile::tempdir().unwrap(), hosts: RefCell::default() }
    }

    fn host(&self, host: u8) -> (String, String) {
        self.hosts.borrow_mut().entry(host).or_insert_with(|| (address(), address())).clone()
    }

    /// Returns the scheduler address of host number `host`.
    pub(crate) fn address(&self, host: u8) -> String {
        self.host(host).0
    }

    pub(crate) fn addresses(&self, hosts: &[u8]) -> Vec<String> {
        hosts.iter().map(|host| self.address(*host)).collect()
    }

    /// Returns the configuration for a node on `host` that uses data directory number `node`.
    pub(crate) fn config(&self, node: usize, host: u8) -> Config {
        let mut config = Config::default();
        config.node.data_dir = self.root.path().join(node.to_string());
        (config.scheduler.addr, config.server.addr) = self.host(host);
        config.server.status_addr = String::new();
        config
    }

    /// Starts all nodes concurrently, with node `n` on `hosts[n]`.
    async fn start(
        &self,
        hosts: &[u8],
        roles: Roles,
        change: impl Fn(usize, &mut Config),
    ) -> Vec<Server> {
        let started = hosts.iter().enumerate().map(|(node, host)| {
            let mut config = self.config(node, *host);
            change(node, &mut config);
            Server::start(config, roles)
        });
        join_all(started).await.into_iter().map(Result::unwrap).collect()
    }

    /// Starts schedulers that all have the same `scheduler.initial-cluster`.
    async fn start_listed(&self, hosts: &[u8], roles: Roles) -> Vec<Server> {
        let list =
            |_, config: &mut Config| config.scheduler.initial_cluster = self.addresses(hosts);
        self.start(hosts, roles, list).await
    }
}

/// Waits until all schedulers are voters, agree on a leader and list each other at their current
/// addresses.
pub(crate) async fn wait_until_converged(servers: &[Server]) -> ClusterId {
    let servers: Vec<&Server> = servers.iter().collect();
    let urls: BTreeSet<String> = servers.iter().map(|server| url(server)).collect();
    let client = Scheduler::new(&urls, Duration::from_secs(60)).unwrap();

    let listed = async || {
        let members = wait_for_agreement(&servers).await.members;
        BTreeSet::from_iter(members.into_iter().flat_map(|member| member.client_urls))
    };
    eventually("the members list their current addresses", listed, |listed| *listed == urls).await;
    wait_for_voters(&client).await;

    client.alloc_id(Default::default()).await.unwrap();
    client.cluster_id()
}

pub(crate) async fn stop(servers: Vec<Server>) {
    join_all(servers.into_iter().map(|server| server.shutdown(Duration::from_secs(5)))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn any_number_of_schedulers_can_change_address() {
    let network = TestNetwork::new();
    let mut cluster = None;
    for hosts in [[1, 2, 3], [1, 2, 13], [21, 22, 13], [31, 32, 33]] {
        let servers = network.start_listed(&hosts, SCHEDULER).await;
        let id = wait_until_converged(&servers).await;
        assert_eq!(*cluster.get_or_insert(id), id);
        stop(servers).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn joined_members_rediscover_each_other_via_join_address() {
    let network = TestNetwork::new();
    let mut cluster = None;
    for hosts in [[1, 2, 3], [11, 12, 13]] {
        let join = |node, config: &mut Config| {
            config.scheduler.join =
                if node == 0 { Vec::new() } else { network.addresses(&hosts[..1]) };
        };
        let servers = network.start(&hosts, SCHEDULER, join).await;
        let id = wait_until_converged(&servers).await;
        assert_eq!(*cluster.get_or_insert(id), id);
        stop(servers).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_can_swap_addresses() {
    let network = TestNetwork::new();
    let servers = network.start_listed(&[1, 2, 3], Roles::ALL).await;
    wait_until_converged(&servers).await;
    let connect = async || Client::connect(network.addresses(&[1, 2, 3]), patient::options()).await;
    connect().await.unwrap().raw().put("key", "before").await.unwrap();
    stop(servers).await;

    // No addresses are configured, so the members must find each other by probing the addresses in
    // the member list.
    let servers = network.start(&[2, 3, 1], Roles::ALL, |_, _| {}).await;
    wait_until_converged(&servers).await;
    let client = connect().await.unwrap();
    assert_eq!(client.raw().get("key").await.unwrap().unwrap(), "before");
    let stores = client.stores().await.unwrap();
    for server in &servers {
        let id = server.storage().unwrap().ident().store_id;
        let store = stores.iter().find(|store| store.id == id).unwrap();
        assert_eq!(
            (&store.address, store.state),
            (&server.ready().store_addresses[0], client::StoreState::Up)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ignores_other_cluster_at_old_addresses() {
    let network = TestNetwork::new();
    let servers = network.start_listed(&[1, 2, 3], Roles::ALL).await;
    let cluster = wait_until_converged(&servers).await;
    let old = patient::connect(network.addresses(&[1])).await;
    old.raw().put("key", "before").await.unwrap();
    stop(servers).await;

    // Start another cluster at the old addresses. The first members of the two clusters have the
    // same member ID.
    let other_network = TestNetwork { hosts: network.hosts.clone(), ..TestNetwork::new() };
    let others = other_network.start_listed(&[1, 2, 3], SCHEDULER).await;
    let other = wait_until_converged(&others).await;
    let servers = network.start_listed(&[11, 12, 13], Roles::ALL).await;
    assert_eq!(
        (wait_until_converged(&servers).await, wait_until_converged(&others).await),
        (cluster, other)
    );
    let client = patient::connect(network.addresses(&[11])).await;
    assert_eq!(client.raw().get("key").await.unwrap().unwrap(), "before");
    assert_eq!(old.timestamp().await.unwrap_err().code(), types::Code::ClusterMismatch);

    // A client that knows both an old address and a current address skips the other cluster.
    let both = Scheduler::new(network.addresses(&[1, 11]), Duration::from_secs(60)).unwrap();
    assert!(
        both.of_cluster(cluster).is_bootstrapped(Default::default()).await.unwrap().bootstrapped
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn last_remaining_scheduler_can_change_address() {
    let network = TestNetwork::new();
    stop(network.start(&[1], SCHEDULER, |_, _| {}).await).await;
    let first = network.start(&[11], SCHEDULER, |_, _| {}).await;
    let cluster = wait_until_converged(&first).await;

    let mut config = network.config(1, 12);
    config.scheduler.join = network.addresses(&[11]);
    let second = Server::start(config, SCHEDULER).await.unwrap();
    let listed = wait_for_agreement(&[&first[0], &second]).await.members;
    let id = listed.iter().find(|member| member.client_urls[0] == url(&second)).unwrap().member_id;
    let client = Scheduler::new(network.addresses(&[11]), Duration::from_secs(60)).unwrap();
    let remove = async || client.remove_member(id).await;
    eventually("the member is removed", remove, Result::is_ok).await.unwrap();
    stop(first).await;

    let moved = network.start(&[21], SCHEDULER, |_, _| {}).await;
    assert_eq!(wait_until_converged(&moved).await, cluster);
    assert_eq!(members(&moved[0]).await.members.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn unresolvable_name_does_not_block_startup() {
    // A name with an empty label fails to resolve without a DNS query being sent.
    let network = TestNetwork::new();
    let unknown = "not..there:2379".to_owned();
    let list = [network.addresses(&[1, 2]), vec![unknown.clone()]].concat();
    let listed = |_, config: &mut Config| config.scheduler.initial_cluster = list.clone();
    let schedulers = network.start(&[1, 2], SCHEDULER, listed).await;
    let mut config = network.config(9, 9);
    config.scheduler.endpoints = vec![unknown, network.address(1)];
    let store = Server::start(config, STORE).await.unwrap();
    assert_eq!(store.ready().cluster_id, schedulers[1].ready().cluster_id);
}
