//! The scheduler's services, whoever of its members answers: for everybody who asks it, stores included.
//!
//! A question goes to the member that answered last, which is the leader in a quiet cluster, and on to the others if
//! it does not answer in time or says that it cannot. Whoever had to go on learns the members anew on the way, and so does
//! now and then whoever had not: others may have joined, and the one that answers may be lost next. An error names each
//! address with its own reason.
//!
//! Who is asked next is in `search.rs`.
//!
//! Invariant: every question names the cluster that answered first. Another one at the same address refuses it, and the
//! question goes on to the next member.

use std::{
    collections::{HashMap, HashSet},
    future::Future,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, OnceLock},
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
use tokio::{sync::OnceCell, time::Instant};
use tonic::{Code as GrpcCode, Response, Status, transport::Channel};
use types::{ApiMode, ClusterId, Code, KeyMode, typed::address};

use super::{
    ClusterState,
    dial::{self, Way},
    search::Search,
    wire,
};
use crate::{
    Error, Result,
    error::EndpointFailure,
    request::{Question, Route},
};

/// How long a member may take to say who leads: another one may know it.
const LOOK_MAX: Duration = Duration::from_millis(200);

/// How long the list of members is taken for the present one.
const MEMBERS_FRESH: Duration = Duration::from_secs(5);

/// The time between two requests for an API mode that the first store has yet to choose.
const API_MODE_POLL: Duration = Duration::from_millis(100);

/// The members of the scheduler of one cluster.
#[derive(Debug)]
pub struct Scheduler {
    /// That of the first answer.
    cluster_id: OnceCell<ClusterId>,
    /// Set once the scheduler has reported an API mode that can no longer change.
    api_mode: OnceLock<ApiMode>,
    /// How long one member may take for one answer.
    timeout: Duration,
    security: Security,
    members: Mutex<Members>,
}

/// Addresses are `host:port`.
#[derive(Debug, Default)]
struct Members {
    /// What the user gave. Never forgotten: the members may advertise addresses that cannot be dialled from here.
    given: Vec<String>,
    /// What the members say of themselves.
    advertised: Vec<String>,
    /// How many they are; 0: not known.
    count: usize,
    leader: Option<String>,
    /// Who answered last.
    preferred: Option<String>,
    /// When the members were last asked for their list.
    asked: Option<Instant>,
    /// Who let the last question wait in vain: an answer costs most there.
    silent: HashSet<String>,
    channels: HashMap<String, Channel>,
}

impl Members {
    /// Whom to ask, best first, each once.
    fn in_order(&self) -> Vec<String> {
        let mut order: Vec<String> = Vec::new();
        for address in
            self.preferred.iter().chain(&self.leader).chain(&self.given).chain(&self.advertised)
        {
            if !order.contains(address) {
                order.push(address.clone());
            }
        }
        order.sort_by_key(|address| self.silent.contains(address));
        order
    }

    /// `address` has answered a question at `now`. Returns how long it may take to list the members, if it is to be asked that.
    fn answered(&mut self, address: &str, now: Instant) -> Option<Duration> {
        self.silent.remove(address);
        let is_known = self.preferred.as_deref() == Some(address);
        if is_known && self.asked.is_some_and(|asked| now < asked + MEMBERS_FRESH) {
            return None;
        }
        self.preferred = Some(address.to_owned());
        self.asked = Some(now);
        Some(if is_known { LOOK_MAX } else { Duration::MAX })
    }

    /// `address` was the first to say who the members are.
    fn meet(&mut self, address: String, response: &pdpb::GetMembersResponse) {
        self.learn(response);
        // Alone it leads, whatever it calls itself.
        let is_alone = response.members.len() == 1;
        if is_alone || self.leader.as_ref().is_none_or(|leader| *leader == address) {
            self.preferred = Some(address);
        }
    }

    fn learn(&mut self, response: &pdpb::GetMembersResponse) {
        let urls = |member: &pdpb::Member| -> Vec<String> {
            let known = |url: &String| address::host_port_with_tls(url).ok().map(str::to_owned);
            member.client_urls.iter().filter_map(known).collect()
        };
        let advertised: Vec<String> = response.members.iter().flat_map(urls).collect();
        if !advertised.is_empty() {
            (self.advertised, self.count) = (advertised, response.members.len());
        }
        self.leader = response.leader.as_ref().and_then(|leader| urls(leader).into_iter().next());
    }

    fn channel(
        &mut self,
        address: &str,
        timeout: Duration,
        security: &Security,
    ) -> Result<Channel> {
        if let Some(channel) = self.channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = Way::to(address, timeout, security)?.connect_lazy();
        self.channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}

/// A question under way. Boxed here, so that those who ask do not compile it again.
type Asking<'a, T> = BoxFuture<'a, Result<T>>;

/// Region heartbeats, which go on for ever. Called once for each member that is asked: a stream can't be sent twice.
pub type Reports = Arc<dyn Fn() -> BoxStream<'static, pdpb::RegionHeartbeatRequest> + Send + Sync>;

/// Reports with their headers. A type of its own, because the compiler loses the `'static` of a boxed stream that lives
/// in a future.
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

/// PD's calls. The header of a request is filled in, and one that refuses is an error.
macro_rules! calls {
    ($($call:ident($request:ident) -> $answer:ident: $what:literal;)*) => {
        impl Scheduler {$(
            #[doc = $what]
            ///
            /// # Errors
            /// No member answers, or the scheduler refuses.
            pub fn $call(&self, request: pdpb::$request) -> Asking<'_, pdpb::$answer> {
                Box::pin(async move {
                    let asked = self.ask(|channel| {
                        let mut request = request.clone();
                        request.header = self.header();
                        async move { PdClient::new(channel).$call(request).await }
                    });
                    let answer = asked.await?;
                    check(answer.header.as_ref())?;
                    Ok(answer)
                })
            }
        )*}
    };
}

calls! {
    get_members(GetMembersRequest) -> GetMembersResponse: "Who the members are, and which one leads.";
    is_bootstrapped(IsBootstrappedRequest) -> IsBootstrappedResponse: "Whether the cluster has a store.";
    bootstrap(BootstrapRequest) -> BootstrapResponse: "Makes a store the first one of a new cluster.";
    alloc_id(AllocIdRequest) -> AllocIdResponse: "Ids that nobody else has or will have.";
    put_store(PutStoreRequest) -> PutStoreResponse: "Makes a store known, or its new address.";
    get_store(GetStoreRequest) -> GetStoreResponse: "A store, and what it last reported.";
    get_all_stores(GetAllStoresRequest) -> GetAllStoresResponse: "All stores.";
    store_heartbeat(StoreHeartbeatRequest) -> StoreHeartbeatResponse: "What a store says of itself.";
    report_min_resolved_ts(ReportMinResolvedTsRequest) -> ReportMinResolvedTsResponse: "Up to where a store knows all commits.";
    get_region(GetRegionRequest) -> GetRegionResponse: "The region that has a key.";
    get_prev_region(GetRegionRequest) -> GetRegionResponse: "The region before the one that has a key.";
    get_region_by_id(GetRegionByIdRequest) -> GetRegionResponse: "The region with an id.";
    scan_regions(ScanRegionsRequest) -> ScanRegionsResponse: "Regions in order.";
    split_regions(SplitRegionsRequest) -> SplitRegionsResponse: "Has regions begin at keys.";
    ask_batch_split(AskBatchSplitRequest) -> AskBatchSplitResponse: "Ids for new regions and their peers.";
    report_batch_split(ReportBatchSplitRequest) -> ReportBatchSplitResponse: "Says what a region was split into.";
    get_cluster_config(GetClusterConfigRequest) -> GetClusterConfigResponse: "What is configured for the cluster.";
    get_min_ts(GetMinTsRequest) -> GetMinTsResponse: "A timestamp later than all that were given out.";
    get_gc_safe_point(GetGcSafePointRequest) -> GetGcSafePointResponse: "Below it nobody reads any more.";
    update_gc_safe_point(UpdateGcSafePointRequest) -> UpdateGcSafePointResponse: "Says that nobody reads below a timestamp any more.";
    update_service_gc_safe_point(UpdateServiceGcSafePointRequest) -> UpdateServiceGcSafePointResponse: "A service's wish that versions stay.";
}

/// Calls of our own scheduler. The cluster that a request names is filled in. A scheduler without such a call refuses with
/// [`Code::Unsupported`].
macro_rules! own_calls {
    ($($call:ident($request:ident) -> $answer:ident: $what:literal;)*) => {
        impl Scheduler {$(
            #[doc = $what]
            ///
            /// # Errors
            /// No member answers, or the scheduler refuses.
            pub fn $call(&self, request: internal::$request) -> Asking<'_, internal::$answer> {
                Box::pin(self.ask(move |channel| {
                    let mut request = request.clone();
                    request.cluster_id = self.cluster_id().0;
                    async move { PlacementClient::new(channel).$call(request).await }
                }))
            }
        )*}
    };
}

own_calls! {
    choose_api_mode(ChooseApiModeRequest) -> ChooseApiModeResponse: "Sets the API mode of an empty cluster that has none yet.";
    join(JoinRequest) -> JoinResponse: "A store takes its place in the cluster.";
    stay(StayRequest) -> StayResponse: "A store that has its place says so again.";
    get_feature_levels(GetFeatureLevelsRequest) -> FeatureLevels: "The cluster's feature level, and those that stores know.";
    raise_feature_level(RaiseFeatureLevelRequest) -> FeatureLevels: "Raises the cluster's feature level.";
}

impl Scheduler {
    /// The scheduler behind `endpoints`, each of them one address or several, asked in plain text. Dials nobody before the first
    /// question.
    ///
    /// # Errors
    /// An address that is none.
    pub fn new<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        timeout: Duration,
    ) -> Result<Scheduler> {
        Scheduler::with_security(endpoints, timeout, Security::default())
    }

    /// The same, asked with `security`.
    ///
    /// # Errors
    /// An address that is none, or that asks for TLS when there are no certificates.
    pub fn with_security<E: AsRef<str>>(
        endpoints: impl IntoIterator<Item = E>,
        timeout: Duration,
        security: Security,
    ) -> Result<Scheduler> {
        let mut members = Members::default();
        for endpoint in endpoints {
            let text = endpoint.as_ref();
            for address in address::several(text) {
                let address = dial::host_port_for(address, &security)?.to_owned();
                if !members.given.contains(&address) {
                    members.given.push(address);
                }
            }
        }
        let members = Mutex::new(members);
        let (cluster_id, api_mode) = (OnceCell::new(), OnceLock::new());
        Ok(Scheduler { cluster_id, api_mode, timeout, security, members })
    }

    /// Limits this client to the cluster `id`, instead of the cluster that responds first.
    #[must_use]
    pub fn of_cluster(self, id: ClusterId) -> Scheduler {
        Scheduler { cluster_id: OnceCell::from(id), ..self }
    }

    /// Which cluster it is of: that of the first answer, and 0 before it.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id.get().copied().unwrap_or_default()
    }

    /// How long an answer may take.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// How it is asked, and how stores are dialled.
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// The header of a request.
    pub(super) fn header(&self) -> Option<pdpb::RequestHeader> {
        let cluster_id = self.cluster_id().0;
        Some(pdpb::RequestHeader { cluster_id, ..pdpb::RequestHeader::default() })
    }

    fn members(&self) -> MutexGuard<'_, Members> {
        self.members.lock().expect("no code under this lock panics")
    }

    /// Whom to ask, best first.
    pub(super) fn in_order(&self) -> Vec<String> {
        self.members().in_order()
    }

    /// The addresses that the user gave.
    pub(super) fn given(&self) -> Vec<String> {
        self.members().given.clone()
    }

    /// A connection to a member.
    pub(super) fn channel(&self, address: &str) -> Result<Channel> {
        self.members().channel(address, self.timeout, &self.security)
    }

    /// Finds out which cluster this is, unless that is known. Who comes meanwhile waits for the same answer.
    pub(super) async fn meet(&self) -> Result<()> {
        self.cluster_id.get_or_try_init(|| self.ask_everybody()).await.map(drop)
    }

    /// Asks all addresses at once who the members are; the first answer counts.
    async fn ask_everybody(&self) -> Result<ClusterId> {
        let mut asked = FuturesUnordered::new();
        for address in self.in_order() {
            let channel = self.channel(&address)?;
            asked.push(async move {
                let answer = within(self.timeout, get_members(channel)).await;
                let answer = answer.and_then(|response| Ok((cluster_of(&response)?, response)));
                (address, answer)
            });
        }
        let mut failures = Vec::new();
        while let Some((address, answer)) = asked.next().await {
            match answer {
                Ok((cluster_id, response)) => {
                    self.members().meet(address, &response);
                    return Ok(cluster_id);
                }
                Err(reason) => failures.push(EndpointFailure { endpoint: address, reason }),
            }
        }
        failures.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
        Err(Error::SchedulerUnreachable { failures })
    }

    /// Notes that `address` answered, and learns the members anew if that is somebody else than before, or their list is old.
    pub(super) async fn answered(&self, address: &str) {
        let Some(patience) = self.members().answered(address, Instant::now()) else { return };
        let Ok(channel) = self.channel(address) else { return };
        if let Ok(response) = within(patience.min(self.timeout), get_members(channel)).await {
            self.members().learn(&response);
        }
    }

    /// Notes that `address` has not answered in time.
    pub(super) fn fell_silent(&self, address: &str) {
        self.members().silent.insert(address.to_owned());
    }

    /// Whether there is one member, as far as is known. A new cluster may not have listed all of them yet.
    pub(super) fn is_alone(&self) -> bool {
        let members = self.members();
        members.count < 2 && members.given.len() < 2
    }

    /// Asks all members who leads, and where they are now. The first counts that knows a leader who is not silent.
    pub(super) async fn look_for_leader(&self) -> Option<String> {
        let mut asked = FuturesUnordered::new();
        for address in self.in_order() {
            let Ok(channel) = self.channel(&address) else { continue };
            asked.push(within(LOOK_MAX, get_members(channel)));
        }
        while let Some(answer) = asked.next().await {
            let Ok(response) = answer else { continue };
            if cluster_of(&response) != Ok(self.cluster_id()) {
                continue;
            }
            let mut members = self.members();
            members.learn(&response);
            let leader = members.leader.clone();
            if leader.as_ref().is_some_and(|leader| !members.silent.contains(leader)) {
                return leader;
            }
        }
        None
    }

    /// Asks one member after the other until one answers.
    pub(super) async fn ask<T, F>(&self, question: impl Fn(Channel) -> F) -> Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.meet().await?;
        let mut search = Search::new(self);
        loop {
            let (address, patience) = search.next().await?;
            let asked = question(self.channel(&address)?);
            match tokio::time::timeout(patience, asked).await {
                Ok(Ok(answer)) => {
                    self.answered(&address).await;
                    return Ok(answer.into_inner());
                }
                Ok(Err(status)) if is_elsewhere(&status) => {
                    search.refused(address, dial::reason(&status));
                }
                Ok(Err(status)) => search.rejected(address, refusal(&status))?,
                Err(_) => search.fell_silent(address, patience),
            }
        }
    }

    /// Opens a stream of region heartbeats; returns what is said on it.
    ///
    /// # Errors
    /// No member takes them.
    pub fn region_heartbeat(
        &self,
        reports: Reports,
    ) -> Asking<'_, BoxStream<'static, Result<pdpb::RegionHeartbeatResponse, Status>>> {
        Box::pin(async move {
            let asked = self.ask(|channel| {
                let reports = WithHeader { header: self.header(), reports: reports() };
                async move { PdClient::new(channel).region_heartbeat(reports).await }
            });
            Ok(asked.await?.boxed())
        })
    }

    /// Answers a call's question about routes.
    ///
    /// # Errors
    /// No member answers, or the scheduler refuses.
    pub async fn route(&self, question: Question) -> Result<Route> {
        let request = |region_key| pdpb::GetRegionRequest { region_key, ..Default::default() };
        match question {
            Question::RegionOf(key) => region_route(self.get_region(request(key)).await),
            Question::RegionBefore(key) => region_route(self.get_prev_region(request(key)).await),
            Question::Store(store) => {
                let request = pdpb::GetStoreRequest { header: None, store_id: store.0 };
                Ok(match self.get_store(request).await?.store {
                    Some(found)
                        if found.state() != metapb::StoreState::Tombstone
                            && !found.address.is_empty() =>
                    {
                        Route::Store { store, address: found.address }
                    }
                    _ => Route::NoStore(store),
                })
            }
        }
    }

    /// What is fixed or latched for the whole cluster, as our own scheduler says it.
    ///
    /// # Errors
    /// No member answers; a PD, which has no such call, refuses with [`Code::Unsupported`].
    pub fn get_cluster_state(&self) -> Asking<'_, internal::GetClusterStateResponse> {
        Box::pin(self.ask(move |channel| {
            let request = internal::GetClusterStateRequest { cluster_id: self.cluster_id().0 };
            async move { PlacementClient::new(channel).get_cluster_state(request).await }
        }))
    }

    /// Latches the key mode, unless that is done; returns the one that holds.
    ///
    /// # Errors
    /// No member answers, or the scheduler refuses.
    pub fn latch_key_mode(&self, wanted: KeyMode) -> Asking<'_, internal::LatchKeyModeResponse> {
        let wanted = wire::key_mode_to_proto(Some(wanted)).into();
        Box::pin(self.ask(move |channel| {
            let cluster_id = self.cluster_id().0;
            let request = internal::LatchKeyModeRequest { cluster_id, wanted };
            async move { PlacementClient::new(channel).latch_key_mode(request).await }
        }))
    }

    /// Says what a store has seen of ids and timestamps. The cluster id of `seen` is filled in.
    ///
    /// # Errors
    /// No member answers, or the scheduler refuses; one of the first release, and a PD, with [`Code::Unsupported`].
    pub fn report_seen(
        &self,
        seen: internal::ReportSeenRequest,
    ) -> Asking<'_, internal::ReportSeenResponse> {
        Box::pin(self.ask(move |channel| {
            let seen = internal::ReportSeenRequest { cluster_id: self.cluster_id().0, ..seen };
            async move { PlacementClient::new(channel).report_seen(seen).await }
        }))
    }

    /// A scheduler without data asks to be taken in. The cluster id of `request` is filled in.
    ///
    /// # Errors
    /// No member answers, or the leader refuses.
    pub fn take_in(
        &self,
        request: internal::TakeInRequest,
    ) -> Asking<'_, internal::TakeInResponse> {
        Box::pin(self.ask(move |channel| {
            let request =
                internal::TakeInRequest { cluster_id: self.cluster_id().0, ..request.clone() };
            async move { MembersClient::new(channel).take_in(request).await }
        }))
    }

    /// What a member knows of the others.
    ///
    /// # Errors
    /// No member answers; one of the first release, and a PD, refuses with [`Code::Unsupported`].
    pub fn introduce(&self) -> Asking<'_, internal::IntroduceResponse> {
        let request = internal::IntroduceRequest {};
        Box::pin(self.ask(move |channel| async move {
            MembersClient::new(channel).introduce(request).await
        }))
    }

    /// Sends a member of the scheduler away.
    ///
    /// # Errors
    /// No member answers, or the leader refuses.
    pub fn remove_member(&self, member_id: u64) -> Asking<'_, internal::MemberDone> {
        Box::pin(self.ask(move |channel| {
            let request = internal::MemberRequest { cluster_id: self.cluster_id().0, member_id };
            async move { MembersClient::new(channel).remove(request).await }
        }))
    }

    /// Has a member of the scheduler lead; 0: any other than now.
    ///
    /// # Errors
    /// No member answers, or the leader refuses.
    pub fn transfer_leader(&self, member_id: u64) -> Asking<'_, internal::MemberDone> {
        Box::pin(self.ask(move |channel| {
            let request = internal::MemberRequest { cluster_id: self.cluster_id().0, member_id };
            async move { MembersClient::new(channel).transfer(request).await }
        }))
    }

    /// What would be done about regions if stores were given up.
    ///
    /// # Errors
    /// No member answers, or the scheduler refuses.
    pub fn plan_recovery(&self, lost: internal::StoresLost) -> Asking<'_, internal::RecoveryPlan> {
        Box::pin(self.ask(move |channel| {
            let lost = lost.clone();
            async move { RegionsRecoveryClient::new(channel).plan(lost).await }
        }))
    }

    /// Gives stores up for good, and has regions brought back that have lost their majority.
    ///
    /// # Errors
    /// No member answers, or the scheduler refuses.
    pub fn begin_recovery(
        &self,
        lost: internal::StoresLost,
    ) -> Asking<'_, internal::RecoveryBegun> {
        Box::pin(self.ask(move |channel| {
            let lost = lost.clone();
            async move { RegionsRecoveryClient::new(channel).begin(lost).await }
        }))
    }

    /// How far a recovery is.
    ///
    /// # Errors
    /// No member answers.
    pub fn show_recovery(
        &self,
        request: internal::ShowRecovery,
    ) -> Asking<'_, internal::RecoveryProgress> {
        Box::pin(self.ask(move |channel| async move {
            RegionsRecoveryClient::new(channel).show(request).await
        }))
    }

    /// What is fixed or latched for the whole cluster. A PD has no such call and holds what its stores say; v1 is
    /// their default.
    pub(super) async fn cluster_state(&self) -> Result<ClusterState> {
        match self.get_cluster_state().await {
            Ok(state) => {
                let api_mode = wire::api_mode(state.api_mode).ok_or_else(|| {
                    let message = format!("the cluster's API mode has number {}", state.api_mode);
                    Error::Scheduler { code: Code::Unsupported, message }
                })?;
                if !state.api_mode_undecided {
                    self.api_mode.get_or_init(|| api_mode);
                }
                Ok(ClusterState { api_mode, key_mode: wire::key_mode(state.key_mode) })
            }
            Err(Error::Scheduler { code: Code::Unsupported, .. }) => {
                let api_mode = *self.api_mode.get_or_init(|| ApiMode::V1);
                Ok(ClusterState { api_mode, key_mode: None })
            }
            Err(error) => Err(error),
        }
    }

    /// The cluster's API mode. `None`: the scheduler has not been asked, or the first store had not chosen a mode yet.
    pub(super) fn api_mode(&self) -> Option<ApiMode> {
        self.api_mode.get().copied()
    }

    /// Waits until the cluster has its final API mode. Returns what is left of `timeout`.
    ///
    /// # Errors
    /// No store has started in that time, or the scheduler rejects the request.
    pub(super) fn wait_for_api_mode(&self, timeout: Duration) -> Asking<'_, Duration> {
        Box::pin(async move {
            let began = Instant::now();
            let mut cause = None;
            let polling = async {
                loop {
                    cause = Some(Box::new(match self.cluster_state().await {
                        Ok(_) if self.api_mode().is_some() => return Ok(()),
                        Ok(_) => Error::Scheduler {
                            code: Code::NotBootstrapped,
                            message: "the cluster has no store yet".to_owned(),
                        },
                        Err(error) if error.is_retryable() => error,
                        Err(error) => return Err(error),
                    }));
                    tokio::time::sleep(API_MODE_POLL).await;
                }
            };
            match tokio::time::timeout(timeout, polling).await {
                Ok(decided) => decided.map(|()| timeout.saturating_sub(began.elapsed())),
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

fn region_route(answer: Result<pdpb::GetRegionResponse>) -> Result<Route> {
    let answer = match answer {
        Err(Error::Scheduler { code: Code::RegionNotFound, .. }) => return Ok(Route::NoRegion),
        other => other?,
    };
    Ok(match answer.region {
        Some(region) if region.id != 0 => Route::Region {
            region: wire::region(region),
            leader: wire::leader(answer.leader.as_ref()),
        },
        _ => Route::NoRegion,
    })
}

/// The cluster that an answer speaks for; the reason if it cannot be used.
fn cluster_of(response: &pdpb::GetMembersResponse) -> Result<ClusterId, String> {
    check(response.header.as_ref()).map_err(|error| error.to_string())?;
    match response.header.as_ref().map_or(0, |header| header.cluster_id) {
        0 => Err("names no cluster".to_owned()),
        id => Ok(ClusterId(id)),
    }
}

/// An answer in time, or the reason in a few words.
async fn within<T>(
    timeout: Duration,
    asked: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    match tokio::time::timeout(timeout, asked).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(status)) => Err(dial::reason(&status)),
        Err(_) => Err(format!("timed out after {timeout:?}")),
    }
}

/// Whether another member may do better.
pub(super) fn is_elsewhere(status: &Status) -> bool {
    dial::is_transport(status) || status.code() == GrpcCode::Unavailable
}

/// A refusal by status.
pub fn refusal(status: &Status) -> Error {
    let (code, message) = wire::coded(status.message());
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

/// A refusal in the header of an answer.
///
/// # Errors
/// There is one.
pub fn check(header: Option<&pdpb::ResponseHeader>) -> Result<()> {
    let Some(error) = header.and_then(|header| header.error.as_ref()) else { return Ok(()) };
    let (code, message) = wire::coded(&error.message);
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

#[cfg(test)]
mod tests {
    use super::*;

    fn member(urls: &[&str]) -> pdpb::Member {
        pdpb::Member {
            client_urls: urls.iter().map(|url| (*url).to_owned()).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn members_are_asked_best_first_and_each_once() {
        let mut members = Members { given: vec!["a:1".into(), "b:1".into()], ..Members::default() };
        members.learn(&pdpb::GetMembersResponse {
            members: vec![
                member(&["http://a:1"]),
                member(&["http://b:1", "http://b.local:1"]),
                member(&["http://c:1"]),
            ],
            leader: Some(member(&["http://c:1"])),
            ..Default::default()
        });
        assert_eq!(members.in_order(), ["c:1", "a:1", "b:1", "b.local:1"]);
        members.preferred = Some("b:1".into());
        assert_eq!(members.in_order(), ["b:1", "c:1", "a:1", "b.local:1"]);
        members.silent.insert("b:1".into());
        assert_eq!(members.in_order(), ["c:1", "a:1", "b.local:1", "b:1"]);
        members.silent.clear();
        // An answer without members forgets nobody.
        members.learn(&pdpb::GetMembersResponse::default());
        assert_eq!(members.in_order(), ["b:1", "a:1", "b.local:1", "c:1"]);
    }

    #[test]
    fn members_are_asked_for_their_list_when_another_one_answers_and_now_and_then() {
        let (mut members, begin) = (Members::default(), Instant::now());
        assert_eq!(members.answered("a:1", begin), Some(Duration::MAX));
        assert_eq!(members.answered("a:1", begin), None);
        assert_eq!(members.answered("b:1", begin), Some(Duration::MAX));
        assert_eq!(members.answered("b:1", begin + MEMBERS_FRESH / 2), None);
        assert_eq!(members.answered("b:1", begin + MEMBERS_FRESH), Some(LOOK_MAX));
        assert_eq!(members.answered("b:1", begin + MEMBERS_FRESH), None);
    }

    #[test]
    fn refusals_find_their_row_of_the_catalogue() {
        assert_eq!(
            refusal(&Status::failed_precondition("mismatch cluster id")).code(),
            Code::ClusterMismatch
        );
        assert_eq!(refusal(&Status::unimplemented("")).code(), Code::Unsupported);
        assert_eq!(
            refusal(&Status::unknown("it broke")).to_string(),
            "the scheduler says: it broke"
        );
        let header = |kind: pdpb::ErrorType| pdpb::ResponseHeader {
            cluster_id: 1,
            error: Some(pdpb::Error { r#type: kind.into(), message: "why".to_owned() }),
        };
        assert_eq!(check(None), Ok(()));
        assert_eq!(check(Some(&header(pdpb::ErrorType::Ok))), Ok(()));
        assert_eq!(
            check(Some(&header(pdpb::ErrorType::NotBootstrapped))).unwrap_err().code(),
            Code::NotBootstrapped
        );
    }

    #[tokio::test]
    async fn nobody_there_is_said_for_each_address() {
        // Port 1 is privileged and nobody listens on it.
        for (endpoints, text) in [
            (
                &["127.0.0.1:1", "http://localhost:1"][..],
                "127.0.0.1:1 refused, localhost:1 refused",
            ),
            (&[], "no address was given"),
        ] {
            let scheduler = Scheduler::new(endpoints, Duration::from_secs(3)).unwrap();
            let error = scheduler.meet().await.unwrap_err();
            assert_eq!(error.to_string(), format!("no scheduler answered: {text}"));
        }
    }
}
