//! The scheduler (PD) client, with failover between scheduler members. Stores use this client too.
//!
//! A request goes to the member that responded most recently. In a stable cluster, that member is
//! the leader. If the member times out or is unavailable, the request fails over to the other
//! members (see `failover.rs`). If all members fail, the error lists the reason for each address.
//!
//! The member list is refreshed after each failover. The list is also refreshed periodically, so
//! that the client learns about new members before the current member fails.
//!
//! Invariant: the client adopts one cluster ID, on which its endpoints agree (`identity.rs`), and
//! every request carries that ID. If a different cluster now runs at a member's address, that cluster
//! rejects the request, and the client tries the next member.

mod deadline;
mod identity;
mod link;
#[cfg(test)]
mod tests;

use std::{
    any::Any,
    collections::{HashMap, HashSet},
    future::Future,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{
    Stream, StreamExt as _,
    future::BoxFuture,
    stream::{BoxStream, FuturesUnordered},
};
use proto::{
    internal::{
        self, members_client::MembersClient, placement_client::PlacementClient,
        regions_recovery_client::RegionsRecoveryClient,
    },
    metapb,
    pdpb::{self, pd_client::PdClient},
};
use tls::Security;
use tokio::{
    sync::{OnceCell, watch},
    time::Instant,
};
use tonic::{Code as GrpcCode, Response, Status, transport::Channel};
use types::{ApiMode, ClusterId, Code, KeyMode, parse::address, sync::Mutex};

use self::link::{MemberChannel, Relay, member_channel};
use super::{
    ClusterState,
    dial::{self, Dialer},
    failover::Failover,
    wire,
};
use crate::{
    Error, Result,
    error::EndpointFailure,
    request::{Route, RouteQuery},
};

/// The timeout for a `GetMembers` request that probes for the leader or refreshes the member list.
/// The timeout is short because another member may know the leader.
const LEADER_PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// How long the cached member list is used before it is refreshed.
const MEMBERS_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// The interval between probes of the member that holds a store's heartbeat stream.
const LEADER_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum age of a channel that is closed because it may lead to the wrong member.
const CHANNEL_AGE_MIN: Duration = Duration::from_secs(5);

/// The poll interval while waiting for the first store to choose the API mode.
const API_MODE_POLL: Duration = Duration::from_millis(100);

/// A client for one cluster's scheduler, with failover between its members.
#[derive(Debug)]
pub struct Scheduler {
    /// The cluster ID, taken from the endpoints unless it was set explicitly.
    cluster_id: OnceCell<ClusterId>,
    /// The cluster's API mode, cached once the scheduler reports that the mode is final.
    api_mode: OnceLock<ApiMode>,
    /// The timeout for one request to one member.
    timeout: Duration,
    /// The time for which a call is retried, and after which it ends. With `None`, a call ends when
    /// its failover does, which suits the servers' own retry loops.
    call_timeout: Option<Duration>,
    security: Security,
    members: Mutex<Members>,
    /// Whether probes have found no way to the leader since its last response.
    is_unreachable: watch::Sender<bool>,
    /// The member that last responded to the probe of a slow request, and the time of its response.
    last_confirmation: tokio::sync::Mutex<Option<(String, Instant)>>,
}

/// The known scheduler members and their channels. All addresses are `host:port`.
#[derive(Debug, Default)]
struct Members {
    /// The configured endpoints. They are always kept, because the advertised addresses may be
    /// unreachable from this host.
    configured: Vec<String>,
    /// The client addresses that the members advertise.
    advertised: Vec<String>,
    /// The number of members, or 0 if unknown.
    count: usize,
    leader: Option<String>,
    /// The member that responded most recently.
    preferred: Option<String>,
    /// When the member list was last requested.
    refreshed_at: Option<Instant>,
    /// Members whose last request timed out. They are tried last, because a timeout is the most
    /// expensive failure.
    unresponsive: HashSet<String>,
    /// The member that forwards requests while the leader is not directly reachable.
    relay: Option<Relay>,
    /// The start of the current series of failed probes.
    failing_since: Option<Instant>,
    /// The latest failure of each address since the last response.
    failures: Vec<EndpointFailure>,
    /// The channels, with their creation times.
    channels: HashMap<String, (Channel, Instant)>,
}

impl Members {
    /// Returns the addresses to try, in order of preference and without duplicates.
    fn in_order(&self) -> Vec<String> {
        let mut order: Vec<String> = Vec::new();
        for address in self
            .preferred
            .iter()
            .chain(&self.leader)
            .chain(&self.configured)
            .chain(&self.advertised)
        {
            if !order.contains(address) {
                order.push(address.clone());
            }
        }

        let (last, mut first): (Vec<_>, Vec<_>) =
            order.into_iter().partition(|address| self.unresponsive.contains(address));
        first.extend(last);
        first
    }

    /// Records a response from `address` at `now`. If the member list needs a refresh, returns the
    /// timeout for the `GetMembers` request.
    fn record_response(&mut self, address: &str, now: Instant) -> Option<Duration> {
        self.unresponsive.remove(address);
        self.failures.clear();
        let is_same_member = self.preferred.as_deref() == Some(address);
        if is_same_member
            && self
                .refreshed_at
                .is_some_and(|refreshed_at| now < refreshed_at + MEMBERS_REFRESH_INTERVAL)
        {
            return None;
        }
        self.preferred = Some(address.to_owned());
        self.refreshed_at = Some(now);
        Some(if is_same_member { LEADER_PROBE_TIMEOUT } else { Duration::MAX })
    }

    /// Records the first `GetMembers` response, which came from `address`.
    fn record_first_response(&mut self, address: String, response: &pdpb::GetMembersResponse) {
        self.update(response);
        // A sole member is the leader, even if it advertises a different address.
        let is_sole_member = response.members.len() == 1;
        if is_sole_member || self.leader.as_ref().is_none_or(|leader| *leader == address) {
            self.preferred = Some(address);
        }
    }

    fn update(&mut self, response: &pdpb::GetMembersResponse) {
        let advertised = advertised_addresses(response);
        if !advertised.is_empty() {
            self.advertised = advertised;
            self.count = response.members.len();
        }
        self.leader = response.leader.as_ref().and_then(|leader| addresses_of(leader).next());
    }

    fn channel(
        &mut self,
        address: &str,
        timeout: Duration,
        security: &Security,
    ) -> Result<Channel> {
        if let Some((channel, _)) = self.channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = Dialer::to(address, timeout, security)?.connect_lazy();
        self.channels.insert(address.to_owned(), (channel.clone(), Instant::now()));
        Ok(channel)
    }
}

/// An in-flight scheduler request. The future is boxed so that it is compiled once here, instead of
/// in every calling crate.
type RpcFuture<'a, T> = BoxFuture<'a, Result<T>>;

/// The response of any RPC.
type AnyResponse = Box<dyn Any + Send>;

/// A function that starts one attempt of an RPC on a member's channel.
type MakeRpc<'a> =
    Box<dyn Fn(MemberChannel) -> BoxFuture<'a, Result<AnyResponse, Status>> + Send + 'a>;

/// A function that creates an endless stream of region heartbeats. The function is called once for
/// each member that is tried, because each attempt consumes its stream.
pub type Reports = Arc<dyn Fn() -> BoxStream<'static, pdpb::RegionHeartbeatRequest> + Send + Sync>;

/// Adds the request header to each region heartbeat. A closure would not compile here, because the
/// compiler loses the `'static` bound of a boxed stream that is held in a future.
struct WithHeader {
    header: Option<pdpb::RequestHeader>,
    reports: BoxStream<'static, pdpb::RegionHeartbeatRequest>,
}

impl Stream for WithHeader {
    type Item = pdpb::RegionHeartbeatRequest;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let report = ready!(self.reports.poll_next_unpin(cx));
        let header = self.header.clone();
        Poll::Ready(report.map(|report| pdpb::RegionHeartbeatRequest { header, ..report }))
    }
}

/// Defines methods for PD RPCs. Each method fills in the request header, and converts an error in
/// the response header to `Err`.
macro_rules! calls {
    ($($call:ident($request:ident) -> $response:ident: $doc:literal;)*) => {
        impl Scheduler {$(
            #[doc = $doc]
            ///
            /// # Errors
            /// Returns an error if no member responds or the scheduler rejects the request.
            pub fn $call(&self, request: pdpb::$request) -> RpcFuture<'_, pdpb::$response> {
                Box::pin(async move {
                    let rpc = self.call_with_failover(|channel| {
                        let mut request = request.clone();
                        request.header = self.header();
                        // A page of regions with the longest boundaries has about 40 MiB.
                        let mut pd = PdClient::new(channel).max_decoding_message_size(64 << 20);
                        async move {
                            let response = pd.$call(request).await?;
                            self.check_cluster(response.get_ref().header.as_ref())?;
                            Ok(response)
                        }
                    });
                    let response = rpc.await?;
                    check(response.header.as_ref())?;
                    Ok(response)
                })
            }
        )*}
    };
}

calls! {
    get_members(GetMembersRequest) -> GetMembersResponse: "Returns the scheduler members and their leader.";
    is_bootstrapped(IsBootstrappedRequest) -> IsBootstrappedResponse: "Returns whether the cluster has been bootstrapped.";
    alloc_id(AllocIdRequest) -> AllocIdResponse: "Allocates cluster-wide unique IDs.";
    get_store(GetStoreRequest) -> GetStoreResponse: "Returns a store's metadata and latest statistics.";
    get_all_stores(GetAllStoresRequest) -> GetAllStoresResponse: "Returns all stores.";
    store_heartbeat(StoreHeartbeatRequest) -> StoreHeartbeatResponse: "Sends a store heartbeat.";
    report_min_resolved_ts(ReportMinResolvedTsRequest) -> ReportMinResolvedTsResponse: "Reports a store's minimum resolved timestamp.";
    get_region(GetRegionRequest) -> GetRegionResponse: "Returns the region that contains a key.";
    get_prev_region(GetRegionRequest) -> GetRegionResponse: "Returns the region before the one that contains a key.";
    get_region_by_id(GetRegionByIdRequest) -> GetRegionResponse: "Returns the region with the given ID.";
    scan_regions(ScanRegionsRequest) -> ScanRegionsResponse: "Returns the regions in a range, in key order.";
    split_regions(SplitRegionsRequest) -> SplitRegionsResponse: "Splits regions at the given keys.";
    ask_batch_split(AskBatchSplitRequest) -> AskBatchSplitResponse: "Allocates region and peer IDs for a split.";
    report_batch_split(ReportBatchSplitRequest) -> ReportBatchSplitResponse: "Reports the regions that resulted from a split.";
    get_cluster_config(GetClusterConfigRequest) -> GetClusterConfigResponse: "Returns the cluster configuration.";
    get_min_ts(GetMinTsRequest) -> GetMinTsResponse: "Returns a timestamp greater than all issued timestamps.";
    get_gc_safe_point(GetGcSafePointRequest) -> GetGcSafePointResponse: "Returns the GC safe point.";
    update_gc_safe_point(UpdateGcSafePointRequest) -> UpdateGcSafePointResponse: "Advances the GC safe point.";
    update_service_gc_safe_point(UpdateServiceGcSafePointRequest) -> UpdateServiceGcSafePointResponse: "Sets a service safe point, which holds back GC.";
    get_gc_state(GetGcStateRequest) -> GetGcStateResponse: "Returns the GC state that applies to a keyspace or to the cluster.";
    get_all_keyspaces_gc_states(GetAllKeyspacesGcStatesRequest) -> GetAllKeyspacesGcStatesResponse: "Returns the GC states of the cluster and of all keyspaces.";
    advance_txn_safe_point(AdvanceTxnSafePointRequest) -> AdvanceTxnSafePointResponse: "Advances a txn safe point as far as the GC barriers allow.";
    advance_gc_safe_point(AdvanceGcSafePointRequest) -> AdvanceGcSafePointResponse: "Advances a GC safe point, at most to its txn safe point.";
}

/// Defines methods for tinykv's own scheduler RPCs. Each method fills in the cluster ID. A
/// scheduler that lacks the RPC returns [`Code::Unsupported`].
macro_rules! own_calls {
    ($($call:ident($request:ident) -> $response:ident: $doc:literal;)*) => {
        impl Scheduler {$(
            #[doc = $doc]
            ///
            /// # Errors
            /// Returns an error if no member responds or the scheduler rejects the request.
            pub fn $call(&self, request: internal::$request) -> RpcFuture<'_, internal::$response> {
                self.call_with_failover(move |channel| {
                    let mut request = request.clone();
                    request.cluster_id = self.cluster_id().0;
                    async move { PlacementClient::new(channel).$call(request).await }
                })
            }
        )*}
    };
}

own_calls! {
    choose_api_mode(ChooseApiModeRequest) -> ChooseApiModeResponse: "Sets the API mode of an empty cluster, unless the mode is already set.";
    join(JoinRequest) -> JoinResponse: "Registers a store with the cluster.";
    stay(StayRequest) -> StayResponse: "Renews the registration of a store that has already joined.";
    sync_safe_points(SyncSafePointsRequest) -> SyncSafePointsResponse: "Exchanges GC safe points between a store and the scheduler.";
    sync_settings(SyncSettingsRequest) -> SyncSettingsResponse: "Exchanges live settings between a store and the scheduler.";
    change_settings(ChangeSettingsRequest) -> ChangeSettingsResponse: "Changes live settings on all nodes.";
    update_history(UpdateHistoryRequest) -> UpdateHistoryResponse: "Reads or records where the MVCC history of a key range begins.";
    record_deletion(RecordDeletionRequest) -> RecordDeletionResponse: "Records the start or the end of a range deletion.";
    list_deletions(ListDeletionsRequest) -> ListDeletionsResponse: "Lists the recent range deletions.";
    update_standby(UpdateStandbyRequest) -> UpdateStandbyResponse: "Reads or changes the standby state.";
    get_feature_levels(GetFeatureLevelsRequest) -> FeatureLevels: "Returns the cluster's feature level and the levels that stores support.";
    release_key_mode(ReleaseKeyModeRequest) -> ReleaseKeyModeResponse: "Starts or polls the release of the key mode.";
    raise_feature_level(RaiseFeatureLevelRequest) -> FeatureLevels: "Raises the cluster's feature level.";
}

impl Scheduler {
    /// Creates a plaintext client for the scheduler at `endpoints`. Each entry may contain one or
    /// more addresses. No connection is opened until the first request.
    ///
    /// # Errors
    /// Returns an error if an address is invalid.
    pub fn new<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        timeout: Duration,
    ) -> Result<Scheduler> {
        Scheduler::with_security(endpoints, timeout, Security::default())
    }

    /// Creates a client like [`Scheduler::new`], but uses TLS if `security` has certificates.
    ///
    /// # Errors
    /// Returns an error if an address is invalid, or if it requires TLS and `security` has no
    /// certificates.
    pub fn with_security<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        timeout: Duration,
        security: Security,
    ) -> Result<Scheduler> {
        let endpoints: Vec<String> =
            endpoints.into_iter().map(|text| text.as_ref().to_owned()).collect();
        Scheduler::from_endpoints(&endpoints, timeout, security)
    }

    fn from_endpoints(
        endpoints: &[String],
        timeout: Duration,
        security: Security,
    ) -> Result<Scheduler> {
        let mut members = Members::default();
        for text in endpoints {
            for address in address::split_list(text) {
                let address = dial::host_port_for(address, &security)?.to_owned();
                if !members.configured.contains(&address) {
                    members.configured.push(address);
                }
            }
        }
        let members = Mutex::new(members);
        let cluster_id = OnceCell::new();
        let api_mode = OnceLock::new();
        let is_unreachable = watch::Sender::new(false);
        Ok(Scheduler {
            call_timeout: None,
            cluster_id,
            api_mode,
            timeout,
            security,
            members,
            is_unreachable,
            last_confirmation: tokio::sync::Mutex::default(),
        })
    }

    /// Pins this client to the cluster with the given ID. By default, the client adopts the ID of
    /// its endpoints.
    #[must_use]
    pub fn of_cluster(self, id: ClusterId) -> Scheduler {
        Scheduler { cluster_id: OnceCell::from(id), ..self }
    }

    /// Returns a client for the same scheduler that opens its own connections, for use on another
    /// runtime.
    pub(super) fn detached(&self) -> Scheduler {
        let members = Members { configured: self.in_order(), ..Members::default() };
        Scheduler {
            cluster_id: self.cluster_id.clone(),
            api_mode: self.api_mode.clone(),
            timeout: self.timeout,
            security: self.security.clone(),
            call_timeout: None,
            members: Mutex::new(members),
            is_unreachable: watch::Sender::new(false),
            last_confirmation: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the cluster ID, or 0 if it is not known yet.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id.get().copied().unwrap_or_default()
    }

    /// Returns the timeout for one request to one member.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the TLS configuration, which applies to both scheduler and store connections.
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// Returns a request header with the cluster ID.
    pub(super) fn header(&self) -> Option<pdpb::RequestHeader> {
        let cluster_id = self.cluster_id().0;
        Some(pdpb::RequestHeader { cluster_id, ..pdpb::RequestHeader::default() })
    }

    /// Returns the member addresses to try, in order of preference.
    pub(super) fn in_order(&self) -> Vec<String> {
        self.members.lock().in_order()
    }

    /// Returns the configured endpoints.
    pub(super) fn configured(&self) -> Vec<String> {
        self.members.lock().configured.clone()
    }

    /// Returns the channel to the member at `address`.
    pub(super) fn channel(&self, address: &str) -> Result<Channel> {
        self.members.lock().channel(address, self.timeout, &self.security)
    }

    /// Fetches the cluster ID unless it is already known. Concurrent callers share one request.
    pub(super) async fn ensure_cluster_id(&self) -> Result<()> {
        self.cluster_id.get_or_try_init(|| self.fetch_cluster_id()).await.map(drop)
    }

    /// Records a response from `address`. Refreshes the member list if the list is stale, or if the
    /// previous response came from a different member.
    pub(super) async fn record_response(&self, address: &str) {
        let Some(time_limit) = self.members.lock().record_response(address, Instant::now()) else {
            return;
        };
        let Ok(channel) = self.channel(address) else { return };
        if let Ok(response) = with_timeout(time_limit.min(self.timeout), get_members(channel)).await
            && cluster_id_of(&response) == Ok(self.cluster_id())
        {
            self.members.lock().update(&response);
        }
    }

    /// Records that `address` could not serve a request. If it is the leader's address, its host
    /// name may have moved since the channel connected, so the name is resolved again.
    pub(super) fn record_unavailable(&self, address: &str) {
        let mut members = self.members.lock();
        let age = members.channels.get(address).map(|(_, created_at)| created_at.elapsed());
        if members.leader.as_deref() == Some(address) && age >= Some(CHANNEL_AGE_MIN) {
            members.channels.remove(address);
        }
    }

    /// Records that a request to `address` timed out.
    pub(super) fn record_timeout(&self, address: &str) {
        self.members.lock().unresponsive.insert(address.to_owned());
    }

    /// Returns whether the scheduler appears to have a single member. The number of configured
    /// endpoints is also checked, because a new cluster may not list all its members yet.
    pub(super) fn is_single_member(&self) -> bool {
        let members = self.members.lock();
        members.count < 2 && members.configured.len() < 2
    }

    /// Queries all members concurrently for the leader and the current addresses. Returns the first
    /// reported leader that is not marked unresponsive.
    pub(super) async fn find_leader(&self) -> Option<String> {
        let mut requests = FuturesUnordered::new();
        for address in self.in_order() {
            let Ok(channel) = self.channel(&address) else { continue };
            requests.push(with_timeout(LEADER_PROBE_TIMEOUT, get_members(channel)));
        }

        while let Some(result) = requests.next().await {
            let Ok(response) = result else { continue };
            if cluster_id_of(&response) != Ok(self.cluster_id()) {
                continue;
            }

            let mut members = self.members.lock();
            members.update(&response);
            let leader = members.leader.clone();
            if leader.as_ref().is_some_and(|leader| !members.unresponsive.contains(leader)) {
                return leader;
            }
        }
        None
    }

    /// Sends a request to each member in turn until one responds.
    ///
    /// The type of the response is erased in between, so that all RPCs share one failover loop.
    pub(super) fn call_with_failover<'a, T, F>(
        &'a self,
        make_rpc: impl Fn(MemberChannel) -> F + Send + 'a,
    ) -> RpcFuture<'a, T>
    where
        T: Send + 'static,
        F: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        let call = self.call_erased(Box::new(move |channel| {
            let rpc = make_rpc(channel);
            Box::pin(async move { Ok(Box::new(rpc.await?.into_inner()) as AnyResponse) })
        }));
        Box::pin(async move {
            Ok(*call.await?.downcast::<T>().expect("the response should come from make_rpc"))
        })
    }

    fn call_erased<'a>(&'a self, make_rpc: MakeRpc<'a>) -> RpcFuture<'a, AnyResponse> {
        let call = async move {
            self.ensure_cluster_id().await?;
            let mut failover = Failover::new(self);
            loop {
                let relay = self.members.lock().relay.clone();
                let (address, time_limit) = match &relay {
                    Some(relay) => (relay.member.clone(), self.timeout),
                    None => match failover.next().await {
                        Err(error) if error.is_retryable() && self.call_timeout.is_some() => {
                            tokio::time::sleep(deadline::RETRY_DELAY).await;
                            failover = Failover::new(self);
                            continue;
                        }
                        next => next?,
                    },
                };

                let rpc = make_rpc(member_channel(self.channel(&address)?, relay.as_ref()));
                match self.attempt(&address, time_limit, rpc).await {
                    Some(Ok(response)) => {
                        self.record_reachable();
                        if relay.is_none() {
                            self.record_response(&address).await;
                        }
                        return Ok(response);
                    }
                    Some(Err(status)) if relay.is_some() && link::is_relay_failure(&status) => {
                        self.members.lock().relay = None;
                    }
                    None if relay.is_some() => self.members.lock().relay = None,
                    Some(Err(status)) if should_fail_over(&status) => {
                        failover.on_unavailable(address, dial::reason(&status));
                    }
                    Some(Err(status)) => failover.on_rejected(address, status_to_error(&status))?,
                    None => failover.on_timeout(address, time_limit),
                }
            }
        };
        Box::pin(self.within(self.call_timeout.unwrap_or(Duration::MAX), call))
    }

    /// Opens a region heartbeat stream, and returns the stream of responses.
    ///
    /// # Errors
    /// Returns an error if no member accepts the stream.
    pub fn region_heartbeat(
        &self,
        reports: Reports,
    ) -> RpcFuture<'_, BoxStream<'static, Result<pdpb::RegionHeartbeatResponse, Status>>> {
        Box::pin(async move {
            let rpc = self.call_with_failover(|channel| {
                let reports = WithHeader { header: self.header(), reports: reports() };
                async move { PdClient::new(channel).region_heartbeat(reports).await }
            });
            Ok(rpc.await?.boxed())
        })
    }

    /// Completes once requests fail over from the member that serves them now to another member.
    ///
    /// A paused or partitioned leader leaves its streams open until a keepalive expires. The owner
    /// of a stream uses this method to move to the new leader sooner.
    pub async fn until_failover(&self) {
        let route = || {
            let members = self.members.lock();
            (members.preferred.clone(), members.relay.clone())
        };
        let serving = route();
        loop {
            tokio::time::sleep(LEADER_PROBE_INTERVAL).await;
            if self.is_single_member() {
                continue;
            }
            let probe = self.is_bootstrapped(pdpb::IsBootstrappedRequest::default()).await;
            if probe.is_ok() && route() != serving {
                return;
            }
        }
    }

    /// Resolves a route query.
    ///
    /// # Errors
    /// Returns an error if no member responds or the scheduler rejects the request.
    pub fn route(&self, query: RouteQuery) -> RpcFuture<'_, Route> {
        Box::pin(async move {
            let request = |region_key| pdpb::GetRegionRequest { region_key, ..Default::default() };
            match query {
                RouteQuery::RegionOf(key) => region_route(self.get_region(request(key)).await),
                RouteQuery::RegionBefore(key) => {
                    region_route(self.get_prev_region(request(key)).await)
                }
                RouteQuery::Store(store) => {
                    let request = pdpb::GetStoreRequest { header: None, store_id: store.0 };
                    store_route(store, self.get_store(request).await)
                }
            }
        })
    }

    /// Returns the cluster's API mode and key mode.
    ///
    /// # Errors
    /// Returns an error if no member responds. PD lacks this RPC and returns [`Code::Unsupported`].
    pub fn get_cluster_state(&self) -> RpcFuture<'_, internal::GetClusterStateResponse> {
        self.report_activity(false)
    }

    /// Like [`Scheduler::get_cluster_state`], but also says whether a store has clients.
    #[doc(hidden)]
    pub fn report_activity(
        &self,
        has_clients: bool,
    ) -> RpcFuture<'_, internal::GetClusterStateResponse> {
        self.call_with_failover(move |channel| {
            let request =
                internal::GetClusterStateRequest { cluster_id: self.cluster_id().0, has_clients };
            async move { PlacementClient::new(channel).get_cluster_state(request).await }
        })
    }

    /// Pins the cluster's key mode to `wanted`, unless a key mode is already pinned. Returns the
    /// key mode in effect.
    ///
    /// # Errors
    /// Returns an error if no member responds or the scheduler rejects the request.
    pub fn pin_key_mode(&self, wanted: KeyMode) -> RpcFuture<'_, internal::LatchKeyModeResponse> {
        let wanted = wire::key_mode_to_proto(Some(wanted)).into();
        self.call_with_failover(move |channel| {
            let cluster_id = self.cluster_id().0;
            let request = internal::LatchKeyModeRequest { cluster_id, wanted };
            async move { PlacementClient::new(channel).latch_key_mode(request).await }
        })
    }

    /// Reports the highest IDs and timestamps that a store has seen. Fills in the cluster ID of
    /// `seen`.
    ///
    /// # Errors
    /// Returns an error if no member responds or the scheduler rejects the request.
    pub fn report_seen(
        &self,
        seen: internal::ReportSeenRequest,
    ) -> RpcFuture<'_, internal::ReportSeenResponse> {
        self.call_with_failover(move |channel| {
            let seen = internal::ReportSeenRequest { cluster_id: self.cluster_id().0, ..seen };
            async move { PlacementClient::new(channel).report_seen(seen).await }
        })
    }

    /// Asks the leader to add a new scheduler member whose data directory is empty. Fills in the
    /// cluster ID of `request`.
    ///
    /// # Errors
    /// Returns an error if no member responds or the leader rejects the request.
    pub fn add_member(
        &self,
        request: internal::TakeInRequest,
    ) -> RpcFuture<'_, internal::TakeInResponse> {
        self.call_with_failover(move |channel| {
            let request =
                internal::TakeInRequest { cluster_id: self.cluster_id().0, ..request.clone() };
            async move { MembersClient::new(channel).take_in(request).await }
        })
    }

    /// Returns the responding member's identity and its view of the membership, including learners.
    ///
    /// # Errors
    /// Returns an error if no member responds. PD returns [`Code::Unsupported`].
    pub fn describe_members(&self) -> RpcFuture<'_, internal::IntroduceResponse> {
        let request = internal::IntroduceRequest {};
        self.call_with_failover(move |channel| async move {
            MembersClient::new(channel).introduce(request).await
        })
    }

    /// Removes a scheduler member.
    ///
    /// # Errors
    /// Returns an error if no member responds or the leader rejects the request.
    pub fn remove_member(&self, member_id: u64) -> RpcFuture<'_, internal::MemberDone> {
        self.call_with_failover(move |channel| {
            let request = internal::MemberRequest { cluster_id: self.cluster_id().0, member_id };
            async move { MembersClient::new(channel).remove(request).await }
        })
    }

    /// Starts a leader transfer to `member_id`, or to any other member if `member_id` is 0.
    ///
    /// # Errors
    /// Returns an error if no member responds or the leader rejects the request.
    pub fn transfer_leader(&self, member_id: u64) -> RpcFuture<'_, internal::MemberDone> {
        self.call_with_failover(move |channel| {
            let request = internal::MemberRequest { cluster_id: self.cluster_id().0, member_id };
            async move { MembersClient::new(channel).transfer(request).await }
        })
    }

    /// Returns the plan for recovering regions from the loss of the given stores. The plan is not
    /// executed.
    ///
    /// # Errors
    /// Returns an error if no member responds or the scheduler rejects the request.
    pub fn plan_recovery(
        &self,
        lost: internal::StoresLost,
    ) -> RpcFuture<'_, internal::RecoveryPlan> {
        self.call_with_failover(move |channel| {
            let lost = lost.clone();
            async move { RegionsRecoveryClient::new(channel).plan(lost).await }
        })
    }

    /// Permanently removes the lost stores, and starts recovering the regions that lost their
    /// quorum.
    ///
    /// # Errors
    /// Returns an error if no member responds or the scheduler rejects the request.
    pub fn begin_recovery(
        &self,
        lost: internal::StoresLost,
    ) -> RpcFuture<'_, internal::RecoveryBegun> {
        self.call_with_failover(move |channel| {
            let lost = lost.clone();
            async move { RegionsRecoveryClient::new(channel).begin(lost).await }
        })
    }

    /// Returns the progress of a quorum loss recovery.
    ///
    /// # Errors
    /// Returns an error if no member responds.
    pub fn show_recovery(
        &self,
        request: internal::ShowRecovery,
    ) -> RpcFuture<'_, internal::RecoveryProgress> {
        self.call_with_failover(move |channel| async move {
            RegionsRecoveryClient::new(channel).show(request).await
        })
    }

    /// Returns the cluster's API mode and key mode, or `None` for PD, which knows neither. For PD,
    /// [`Scheduler::api_mode`] then returns the stores' default mode, v1.
    pub(super) fn cluster_state(&self) -> RpcFuture<'_, Option<ClusterState>> {
        Box::pin(async move {
            match self.get_cluster_state().await {
                Ok(state) => {
                    let api_mode = wire::api_mode(state.api_mode).ok_or_else(|| {
                        let message = format!("unknown cluster API mode {}", state.api_mode);
                        Error::Scheduler { code: Code::Unsupported, message }
                    })?;
                    if !state.api_mode_undecided {
                        self.api_mode.get_or_init(|| api_mode);
                    }
                    Ok(Some(ClusterState { api_mode, key_mode: wire::key_mode(state.key_mode) }))
                }
                Err(Error::Scheduler { code: Code::Unsupported, .. }) => {
                    self.api_mode.get_or_init(|| ApiMode::V1);
                    Ok(None)
                }
                Err(error) => Err(error),
            }
        })
    }

    /// Returns the cached API mode, or `None` if the mode has not been fetched or no store has set
    /// it yet.
    pub(super) fn api_mode(&self) -> Option<ApiMode> {
        self.api_mode.get().copied()
    }

    /// Waits until the cluster's API mode is decided. Returns the remainder of `timeout`.
    ///
    /// # Errors
    /// Returns an error if no store starts in time, or if the scheduler rejects the request.
    pub(super) fn wait_for_api_mode(&self, timeout: Duration) -> RpcFuture<'_, Duration> {
        Box::pin(async move {
            let started = Instant::now();
            let mut cause = None;
            let polling = async {
                loop {
                    let error = match self.cluster_state().await {
                        Ok(_) if self.api_mode().is_some() => return Ok(()),
                        Ok(_) => Error::Scheduler {
                            code: Code::NotBootstrapped,
                            message: "cluster is not bootstrapped".to_owned(),
                        },
                        Err(error) if error.is_retryable() => error,
                        Err(error) => return Err(error),
                    };
                    cause = Some(Box::new(error));
                    tokio::time::sleep(API_MODE_POLL).await;
                }
            };

            match tokio::time::timeout(timeout, polling).await {
                Ok(decided) => decided.map(|()| timeout.saturating_sub(started.elapsed())),
                Err(_) => {
                    let operation = "request".to_owned();
                    Err(Error::Timeout { operation, after: timeout, cause })
                }
            }
        })
    }
}

async fn get_members(channel: Channel) -> Result<Response<pdpb::GetMembersResponse>, Status> {
    PdClient::new(channel).get_members(pdpb::GetMembersRequest::default()).await
}

/// Returns the client addresses of all members.
fn advertised_addresses(response: &pdpb::GetMembersResponse) -> Vec<String> {
    response.members.iter().flat_map(addresses_of).collect()
}

fn addresses_of(member: &pdpb::Member) -> impl Iterator<Item = String> {
    let addresses =
        member.client_urls.iter().filter_map(|url| address::host_port_with_tls(url).ok());
    addresses.map(str::to_owned)
}

fn region_route(response: Result<pdpb::GetRegionResponse>) -> Result<Route> {
    let response = match response {
        Err(Error::Scheduler { code: Code::RegionNotFound, .. }) => return Ok(Route::NoRegion),
        other => other?,
    };
    Ok(match response.region {
        Some(region) if region.id != 0 => Route::Region {
            region: wire::region(region),
            leader: wire::leader(response.leader.as_ref()),
        },
        _ => Route::NoRegion,
    })
}

fn store_route(store: types::StoreId, response: Result<pdpb::GetStoreResponse>) -> Result<Route> {
    let found = match response {
        // The store's tombstone was deleted. PD's protocol has no error type for this case, so all
        // TiKV clients match on the text.
        Err(Error::Scheduler { code: Code::InvalidRequest, message })
            if message.contains("not found") =>
        {
            None
        }
        Err(Error::Scheduler { code: Code::StoreRemoved, .. }) => None,
        other => other?.store,
    };
    Ok(match found {
        Some(found)
            if found.state() != metapb::StoreState::Tombstone && !found.address.is_empty() =>
        {
            Route::Store { store, address: found.address }
        }
        _ => Route::NoStore(store),
    })
}

/// Returns the cluster ID in a `GetMembers` response, or the reason why the response is unusable.
fn cluster_id_of(response: &pdpb::GetMembersResponse) -> Result<ClusterId, String> {
    check(response.header.as_ref()).map_err(|error| error.to_string())?;
    match response.header.as_ref().map_or(0, |header| header.cluster_id) {
        0 => Err("response has no cluster id".to_owned()),
        id => Ok(ClusterId(id)),
    }
}

/// Awaits an RPC with a timeout. Returns the response, or a short description of the failure.
async fn with_timeout<T>(
    timeout: Duration,
    rpc: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    match tokio::time::timeout(timeout, rpc).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(dial::reason(&status)),
        Err(_) => Err(format!("timed out after {timeout:?}")),
    }
}

/// Returns whether the request should be retried on another member.
pub(super) fn should_fail_over(status: &Status) -> bool {
    dial::is_transport(status) || status.code() == GrpcCode::Unavailable
}

/// Converts a gRPC error status from the scheduler into an [`Error::Scheduler`].
pub fn status_to_error(status: &Status) -> Error {
    let (code, message) = Code::split(status.message());
    let code = code.unwrap_or(match status.code() {
        GrpcCode::Unimplemented => Code::Unsupported,
        GrpcCode::FailedPrecondition => Code::ClusterMismatch,
        GrpcCode::InvalidArgument | GrpcCode::OutOfRange => Code::InvalidRequest,
        _ => Code::SchedulerUnreachable,
    });
    Error::Scheduler {
        code,
        message: if message.is_empty() { format!("{:?}", status.code()) } else { message },
    }
}

/// Checks a PD response header for an error.
///
/// # Errors
/// Returns [`Error::Scheduler`] if the header contains an error.
pub fn check(header: Option<&pdpb::ResponseHeader>) -> Result<()> {
    let Some(error) = header.and_then(|header| header.error.as_ref()) else { return Ok(()) };
    let (code, message) = Code::split(&error.message);
    let code = match error.r#type() {
        pdpb::ErrorType::Ok => return Ok(()),
        pdpb::ErrorType::NotBootstrapped => Code::NotBootstrapped,
        pdpb::ErrorType::AlreadyBootstrapped => Code::AlreadyBootstrapped,
        pdpb::ErrorType::StoreTombstone => Code::StoreRemoved,
        pdpb::ErrorType::RegionNotFound => Code::RegionNotFound,
        _ => code.unwrap_or(Code::InvalidRequest),
    };
    Err(Error::Scheduler { code, message })
}
