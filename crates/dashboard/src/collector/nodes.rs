//! Reads this member's replicated state, and calls the other nodes with a time limit.
//!
//! The replicated state lists the stores and the members even if the scheduler group has no quorum,
//! so every member can always probe every node.

use std::{
    collections::{BTreeMap, HashMap},
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use client::{ClusterState, dial};
use config::Config;
use futures_util::future::join_all;
use health::{Faults, ImpairedStores, KeyFormat, RegionSummary, gc::GcState, workload::Monitor};
use http_body_util::BodyExt as _;
use proto::internal::{
    NodeSecurity, NodeUsage, ProbeRequest, StoreProbe, console_client::ConsoleClient,
    store_monitor_client::StoreMonitorClient,
};
use rpc::monitoring::health::node_security;
use scheduler::{Scheduler, Store, StoreFilter, StoreState};
use scheduler_server::web::{DIAL_TIMEOUT, MESSAGE_BYTES_MAX, Member, PdService, backup_progress};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tonic::{Response, Status, body::Body, transport::Channel};
use tower::ServiceExt as _;
use types::{FeatureLevel, ReplicaOverrides, StoreId, sync::Mutex};

/// The time limit for one call. It leaves a page enough time to respond within two seconds.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_millis(1200);

/// The time limit for a summary, which visits every region.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason for a call that timed out.
pub(crate) const NO_RESPONSE: &str = "does not respond";

/// The response to a call, or the reason why the call failed.
pub(crate) type Called<T> = Result<T, String>;

/// The replicated state of the cluster, except for regions and keyspaces.
#[derive(Debug)]
pub(crate) struct Topology {
    pub(crate) members: Vec<Member>,
    pub(crate) leader: Option<Member>,
    /// All stores, including tombstones.
    pub(crate) stores: Vec<Store>,
    pub(crate) state: ClusterState,
    pub(crate) replicas: usize,
    pub(crate) replica_overrides: ReplicaOverrides,
    pub(crate) level: FeatureLevel,
    /// The number of regions, or `None` if no store has bootstrapped the cluster.
    pub(crate) regions: Option<u64>,
}

impl Topology {
    /// Returns the stores that are not tombstones.
    pub(crate) fn live_stores(&self) -> impl Iterator<Item = &Store> {
        self.stores.iter().filter(|store| store.state != StoreState::Tombstone)
    }
}

/// The connections from this member to the nodes of its cluster.
pub(crate) struct Nodes {
    pub(crate) pd: PdService,
    /// The address at which this member reaches its own HTTP API.
    own_address: String,
    channels: Mutex<HashMap<String, Channel>>,
}

impl Nodes {
    pub(crate) fn new(pd: PdService, config: &Config) -> Nodes {
        // The advertised address may be unreachable from this host. With TLS, it is the only
        // address that the certificate is known to cover.
        let listen_addr = config.scheduler.addr.parse::<SocketAddr>().ok();
        let own_address = match listen_addr {
            Some(mut addr) if addr.port() != 0 && !pd.security().has_tls() => {
                if addr.ip().is_unspecified() {
                    addr.set_ip(Ipv4Addr::LOCALHOST.into());
                }
                addr.to_string()
            }
            _ => pd.member().client_address.clone(),
        };
        Nodes { pd, own_address, channels: Mutex::default() }
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.pd.cluster_id().0
    }

    pub(crate) fn is_local(&self, member: &Member) -> bool {
        member.id == self.pd.member().id
    }

    /// Reads the replicated state. Returns `None` if the scheduler has failed.
    pub(crate) fn topology(&self) -> Option<Topology> {
        let (members, leader) = self.pd.members().ok()?;
        let topology = self.pd.scheduler().inspect(|member| {
            let scheduler = member.state();
            let stores = scheduler.all_stores(StoreFilter::All).map(|stores| stores.value);
            let config = scheduler.cluster_config().map(|config| config.value);
            Topology {
                members,
                leader,
                stores: stores.into_iter().flatten().map(|info| info.store).collect(),
                state: cluster_state(scheduler),
                replicas: config.unwrap_or(self.pd.initial_config()).max_peer_count as usize,
                replica_overrides: scheduler.replica_overrides().clone(),
                level: scheduler.level(),
                regions: scheduler.region_count().ok().map(|count| count.value as u64),
            }
        });
        topology.ok()
    }

    /// Returns the format of the cluster's keys, or `None` if the scheduler has failed.
    pub(crate) fn key_format(&self) -> Option<KeyFormat> {
        let read = self.pd.scheduler().inspect(|member| {
            (cluster_state(member.state()), member.state().all_keyspaces(0, 0).value)
        });
        let (state, keyspaces) = read.ok()?;
        let mut names = BTreeMap::new();
        for keyspace in keyspaces {
            names.insert(keyspace.id, keyspace.name.clone());
        }
        Some(KeyFormat { state, keyspaces: names })
    }

    /// Returns the connections to all stores, or `None` if the scheduler has failed.
    pub(crate) fn monitor(&self, timeout: Duration) -> Option<Monitor> {
        let topology = self.topology()?;
        let stores = topology.live_stores().map(|store| (store.id, self.store(store))).collect();
        Some(Monitor { cluster_id: self.cluster_id(), stores, keys: self.key_format()?, timeout })
    }

    /// Returns the progress of backups and of a standby, or `None` if the scheduler has failed.
    pub(crate) fn backups(&self, now_ms: u64) -> Option<health::Backups> {
        self.pd.scheduler().inspect(|member| backup_progress(member.state(), now_ms)).ok()
    }

    /// Probes all stores concurrently, except for tombstones.
    pub(crate) async fn probe_stores(
        &self,
        topology: &Topology,
        request: ProbeRequest,
    ) -> BTreeMap<StoreId, Called<StoreProbe>> {
        let probe = |store: &Store| {
            let id = store.id;
            let client = self.store(store);
            let request = ProbeRequest { cluster_id: self.cluster_id(), node_id: id.0, ..request };
            async move { (id, call(async { client?.probe(request).await }).await) }
        };
        let probes: Vec<_> = topology.live_stores().map(probe).collect();
        let mut by_id = BTreeMap::new();
        by_id.extend(join_all(probes).await);
        by_id
    }

    /// Probes all scheduler members concurrently, in detail.
    pub(crate) async fn probe_members(
        &self,
        topology: &Topology,
    ) -> BTreeMap<u64, Called<NodeSecurity>> {
        let probes = topology.members.iter().map(async |member| {
            let cluster_id = self.cluster_id();
            let node_id = member.id;
            let request = ProbeRequest { cluster_id, node_id, is_detailed: true };
            if self.is_local(member) {
                (node_id, Ok(node_security(self.pd.security(), &request)))
            } else {
                (node_id, call(async { self.member(member)?.probe(request).await }).await)
            }
        });
        let mut by_id = BTreeMap::new();
        by_id.extend(join_all(probes).await);
        by_id
    }

    /// Returns the resource usage of the other members that respond.
    pub(crate) async fn member_usage(&self, topology: &Topology) -> BTreeMap<u64, NodeUsage> {
        let mut calls = Vec::new();
        for member in topology.members.iter().filter(|member| !self.is_local(member)) {
            let request = ProbeRequest {
                cluster_id: self.cluster_id(),
                node_id: member.id,
                is_detailed: false,
            };
            let usage = call(async move { self.member(member)?.get_usage(request).await });
            calls.push(async move { Some((member.id, usage.await.ok()?)) });
        }
        let mut by_id = BTreeMap::new();
        by_id.extend(join_all(calls).await.into_iter().flatten());
        by_id
    }

    /// Fetches the state of GC from the leader's HTTP API, as `tinykv gc status` does.
    pub(crate) async fn gc_state(
        &self,
        topology: &Topology,
        now_ms: u64,
    ) -> Result<GcState, String> {
        let report =
            self.get_from_leader(topology, "/pd/api/v1/gc/safepoint", CALL_TIMEOUT).await?;
        Ok(GcState::new(parse(report)?, now_ms))
    }

    /// Fetches the nodes' faults, as `tinykv status` does.
    pub(crate) async fn faults(&self, topology: &Topology) -> Called<Faults> {
        self.get_from_leader(topology, "/pd/api/v1/faults", CALL_TIMEOUT).await.and_then(parse)
    }

    pub(crate) async fn region_summary(
        &self,
        topology: &Topology,
        impaired: &ImpairedStores,
    ) -> Called<RegionSummary> {
        self.get_from_leader(topology, &impaired.summary_path(), SUMMARY_TIMEOUT)
            .await
            .and_then(parse)
    }

    async fn get_from_leader(
        &self,
        topology: &Topology,
        path: &str,
        limit: Duration,
    ) -> Called<Value> {
        let Some(leader) = &topology.leader else {
            return Err("the scheduler has no leader".to_owned());
        };
        let address =
            if self.is_local(leader) { &self.own_address } else { &leader.client_address };

        let fetch = async {
            let channel = self.channel(address).map_err(|status| dial::reason(&status))?;
            let mut request = http::Request::new(Body::empty());
            *request.uri_mut() = path.parse::<http::Uri>().map_err(|error| error.to_string())?;
            let response = channel.oneshot(request).await.map_err(|e| dial::innermost(&e))?;

            let status = response.status();
            let body = response.into_body().collect().await.map_err(|e| dial::reason(&e))?;
            Ok::<_, String>((status, body.to_bytes()))
        };
        let fetched = tokio::time::timeout(limit, fetch).await;
        let (status, body) =
            fetched.map_err(|_| format!("the scheduler leader {NO_RESPONSE}"))??;

        match serde_json::from_slice(&body) {
            Ok(json) if status.is_success() => Ok(json),
            Ok(Value::String(message)) => Err(message),
            _ => Err(String::from_utf8_lossy(&body).trim().to_owned()),
        }
    }

    pub(crate) fn store(&self, store: &Store) -> Result<StoreMonitorClient<Channel>, Status> {
        Ok(StoreMonitorClient::new(self.channel(&store.address)?))
    }

    pub(crate) fn member(&self, member: &Member) -> Result<ConsoleClient<Channel>, Status> {
        let client = ConsoleClient::new(self.channel(&member.client_address)?);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Closes the connections to addresses that are no longer part of the cluster.
    pub(crate) fn close_unused(&self, topology: &Topology) {
        self.channels.lock().retain(|address, _| {
            *address == self.own_address
                || topology.live_stores().any(|store| store.address == *address)
                || topology.members.iter().any(|member| member.client_address == *address)
        });
    }

    fn channel(&self, address: &str) -> Result<Channel, Status> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let dialer = dial::Dialer::to(address, DIAL_TIMEOUT, self.pd.security());
        let channel =
            dialer.map_err(|error| Status::unavailable(error.to_string()))?.connect_lazy();
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}

/// Awaits an RPC for at most [`CALL_TIMEOUT`].
pub(crate) async fn call<T>(rpc: impl Future<Output = Result<Response<T>, Status>>) -> Called<T> {
    match tokio::time::timeout(CALL_TIMEOUT, rpc).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(dial::reason(&status)),
        Err(_) => Err(NO_RESPONSE.to_owned()),
    }
}

fn parse<T: DeserializeOwned>(response: Value) -> Called<T> {
    serde_json::from_value(response).map_err(|error| format!("invalid response: {error}"))
}

fn cluster_state(scheduler: &Scheduler) -> ClusterState {
    let key_mode = scheduler.key_mode().ok().and_then(|mode| mode.value);
    ClusterState::new(scheduler.api_mode(), key_mode)
}
