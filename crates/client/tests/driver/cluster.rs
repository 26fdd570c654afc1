//! Mock schedulers and stores, served over real gRPC on ephemeral ports. Each server has its own
//! runtime, so killing a server closes its connections as if its process had died.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use proto::{
    errorpb, internal,
    internal::members_server::{Members, MembersServer},
    internal::placement_server::{Placement, PlacementServer},
    kvrpcpb as pb, metapb, pdpb,
    pdpb::pd_server::{Pd, PdServer},
    tikvpb::{
        BatchCommandsResponse,
        batch_commands_request::request::Cmd as RequestCmd,
        batch_commands_response::{Response as CommandResponse, response::Cmd as ResponseCmd},
        tikv_server::{Tikv, TikvServer},
    },
};
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    runtime::Runtime,
    time::timeout,
};
use tokio_stream::{StreamExt as _, wrappers::TcpListenerStream};
use tonic::{Request, Response, Status, transport::Server};
use types::{
    ApiMode, Bytes, KeyMode,
    sync::{Mutex, MutexGuard},
};

pub(crate) const CLUSTER_ID: u64 = 77;

/// Returns an address that refuses connections. Port 1 is privileged and unused.
pub(crate) fn closed_address() -> String {
    "127.0.0.1:1".to_owned()
}

/// Returns an address at which connection attempts hang, as if the host were down. The function
/// achieves this by filling a listener's backlog.
pub(crate) async fn blackhole_address() -> (String, (TcpListener, Vec<TcpStream>)) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(0).unwrap();
    let address = listener.local_addr().unwrap();
    let mut queue = Vec::new();
    while let Ok(stream) = timeout(Duration::from_millis(100), TcpStream::connect(address)).await {
        queue.push(stream.unwrap());
    }
    (address.to_string(), (listener, queue))
}

/// A fault to inject into the next store request.
#[derive(Clone, Debug)]
pub(crate) enum Fault {
    /// The request is executed, but the store returns this error status.
    ErrorAfterExecute(Status),
    /// The request is rejected with this error string.
    Text(String),
    /// The store never responds.
    Hang,
}

#[derive(Default)]
struct MockState {
    regions: Vec<(metapb::Region, u64)>,
    stores: BTreeMap<u64, String>,
    schedulers: Vec<String>,
    /// The value and TTL in seconds of each key, by column family and request key.
    data: BTreeMap<(String, Bytes), (Bytes, u64)>,
    state: Option<(ApiMode, KeyMode)>,
    faults: VecDeque<Fault>,
    requests: BTreeMap<u64, u64>,
    /// The number of `BatchCommands` messages received.
    messages: u64,
    last_context: pb::Context,
    last_timestamp: i64,
    leader_probes: Arc<tokio::sync::Notify>,
    streams: Vec<tokio::sync::watch::Sender<()>>,
}

type Shared = Arc<Mutex<MockState>>;

pub(crate) struct Cluster {
    world: Shared,
    timestamp_requests: Arc<AtomicU64>,
    schedulers: Vec<Option<Runtime>>,
    stores: Mutex<BTreeMap<u64, Runtime>>,
}

impl Cluster {
    /// Starts the servers, with a single region that covers all keys and is led by store 1.
    pub(crate) fn start(schedulers: usize, stores: u64) -> Cluster {
        let world = Shared::default();
        world.lock().state = Some((ApiMode::V1Ttl, KeyMode::Raw));
        let timestamp_requests = Arc::new(AtomicU64::new(0));
        let listen = || {
            let listener =
                std::net::TcpListener::bind("127.0.0.1:0").expect("failed to bind a free port");
            listener.set_nonblocking(true).expect("failed to make the listener non-blocking");
            let address = listener.local_addr().expect("failed to get the listener's address");
            (listener, address)
        };

        let mut running = Vec::new();
        for _ in 0..schedulers {
            let (listener, address) = listen();
            world.lock().schedulers.push(address.to_string());
            let scheduler =
                Scheduler { world: world.clone(), timestamp_requests: timestamp_requests.clone() };
            let router = Server::builder()
                .add_service(PdServer::new(scheduler.clone()))
                .add_service(MembersServer::new(scheduler.clone()))
                .add_service(PlacementServer::new(scheduler));
            running.push(Some(serve(listener, router)));
        }

        let mut serving = BTreeMap::new();
        for id in 1..=stores {
            let (listener, address) = listen();
            world.lock().stores.insert(id, address.to_string());
            let service = TikvServer::new(Store { id, world: world.clone() })
                .max_decoding_message_size(16 << 20);
            serving.insert(id, serve(listener, Server::builder().add_service(service)));
        }

        if stores > 0 {
            let region = metapb::Region {
                id: 1,
                region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
                peers: (1..=stores).map(|store| peer(1, store)).collect(),
                ..Default::default()
            };
            world.lock().regions.push((region, 1));
        }

        Cluster { world, timestamp_requests, schedulers: running, stores: Mutex::new(serving) }
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.world.lock().schedulers.clone()
    }

    /// Splits the last region at `at`, and makes `store` the leader of the right half.
    pub(crate) fn split(&self, at: &'static str, store: u64) {
        let mut world = self.world.lock();
        let id = world.regions.len() as u64 + 1;
        let (left, _) = world.regions.last_mut().expect("cluster must have a region");
        left.end_key = at.into();
        let epoch = left.region_epoch.as_mut().expect("region must have an epoch");
        epoch.version += 1;
        let mut right = left.clone();
        right.id = id;
        right.start_key = at.into();
        right.end_key = Bytes::new();
        right.peers = right.peers.iter().map(|old| peer(id, old.store_id)).collect();
        world.regions.push((right, store));
    }

    pub(crate) fn set_leader(&self, key: &str, store: u64) {
        let mut world = self.world.lock();
        let at = world
            .regions
            .iter()
            .position(|(region, _)| contains(region, key.as_bytes()))
            .expect("a region must contain the key");
        world.regions[at].1 = store;
    }

    pub(crate) fn move_store(&self, store: u64, address: String) {
        self.world.lock().stores.insert(store, address);
    }

    pub(crate) fn set_state(&self, state: Option<(ApiMode, KeyMode)>) {
        self.world.lock().state = state;
    }

    pub(crate) fn fail_next(&self, fault: Fault) {
        self.world.lock().faults.push_back(fault);
    }

    pub(crate) fn requests_to(&self, store: u64) -> u64 {
        self.world.lock().requests.get(&store).copied().unwrap_or(0)
    }

    /// Returns the number of `BatchCommands` messages received by all stores.
    pub(crate) fn messages(&self) -> u64 {
        self.world.lock().messages
    }

    pub(crate) fn stored_keys(&self) -> Vec<Bytes> {
        self.world.lock().data.keys().map(|(_, key)| key.clone()).collect()
    }

    pub(crate) fn last_full_context(&self) -> pb::Context {
        self.world.lock().last_context.clone()
    }

    /// Returns the API version and keyspace ID of the last store request.
    pub(crate) fn last_context(&self) -> (i32, Option<u32>) {
        let context = self.world.lock().last_context.clone();
        let keyspace = match context.keyspace {
            Some(pb::context::Keyspace::KeyspaceId(id)) => Some(id),
            _ => None,
        };
        (context.api_version, keyspace)
    }

    pub(crate) fn timestamp_requests(&self) -> &AtomicU64 {
        &self.timestamp_requests
    }

    pub(crate) fn break_timestamp_streams(&self) {
        self.world.lock().streams.clear();
    }

    pub(crate) async fn kill_scheduler(&mut self, number: usize) {
        kill(self.schedulers[number].take()).await;
    }

    pub(crate) async fn kill_store(&self, store: u64) {
        let runtime = self.stores.lock().remove(&store);
        kill(runtime).await;
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let stores = std::mem::take(&mut *self.stores.lock());
        for runtime in self.schedulers.drain(..).flatten().chain(stores.into_values()) {
            runtime.shutdown_background();
        }
    }
}

/// Shuts down a server's runtime, and waits until its port and connections are closed.
async fn kill(runtime: Option<Runtime>) {
    tokio::task::spawn_blocking(move || drop(runtime)).await.expect("runtime shutdown panicked");
}

fn serve(listener: std::net::TcpListener, router: tonic::transport::server::Router) -> Runtime {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("failed to build the runtime");
    runtime.spawn(async move {
        let listener =
            TcpListener::from_std(listener).expect("failed to register the listener with tokio");
        router
            .serve_with_incoming(TcpListenerStream::new(listener))
            .await
            .expect("mock server failed");
    });
    runtime
}

fn peer(region: u64, store: u64) -> metapb::Peer {
    metapb::Peer { id: region * 10 + store, store_id: store, ..Default::default() }
}

fn contains(region: &metapb::Region, key: &[u8]) -> bool {
    &region.start_key[..] <= key && (region.end_key.is_empty() || key < &region.end_key[..])
}

#[derive(Clone)]
struct Scheduler {
    world: Shared,
    timestamp_requests: Arc<AtomicU64>,
}

impl Scheduler {
    fn header(&self) -> Option<pdpb::ResponseHeader> {
        let error = self.world.lock().stores.is_empty().then(|| pdpb::Error {
            r#type: pdpb::ErrorType::NotBootstrapped.into(),
            message: "no store has joined".to_owned(),
        });
        Some(pdpb::ResponseHeader { cluster_id: CLUSTER_ID, error })
    }

    fn check(header: Option<&pdpb::RequestHeader>) -> Result<(), Status> {
        match header.map(|header| header.cluster_id) {
            Some(CLUSTER_ID) => Ok(()),
            other => Err(Status::failed_precondition(format!(
                "mismatch cluster id, need {CLUSTER_ID} but got {other:?}"
            ))),
        }
    }

    fn region(&self, found: Option<&(metapb::Region, u64)>) -> pdpb::GetRegionResponse {
        pdpb::GetRegionResponse {
            region: found.map(|(region, _)| region.clone()),
            leader: found.map(|(region, leader)| peer(region.id, *leader)),
            ..Default::default()
        }
    }
}

type RpcResult<T> = Result<Response<T>, Status>;

impl Pd for Scheduler {
    async fn get_members(
        &self,
        _: Request<pdpb::GetMembersRequest>,
    ) -> RpcResult<pdpb::GetMembersResponse> {
        let urls = self.world.lock().schedulers.clone();
        let member = |(id, url): (usize, String)| pdpb::Member {
            name: format!("pd-{id}"),
            member_id: id as u64 + 1,
            client_urls: vec![format!("http://{url}")],
            ..Default::default()
        };
        let members: Vec<_> = urls.into_iter().enumerate().map(member).collect();
        let header = Some(pdpb::ResponseHeader { cluster_id: CLUSTER_ID, error: None });
        Ok(Response::new(pdpb::GetMembersResponse {
            header,
            leader: members.first().cloned(),
            members,
            ..Default::default()
        }))
    }

    async fn is_bootstrapped(
        &self,
        _: Request<pdpb::IsBootstrappedRequest>,
    ) -> RpcResult<pdpb::IsBootstrappedResponse> {
        self.world.lock().leader_probes.notify_waiters();
        Ok(Response::new(Default::default()))
    }

    /// Simulates a slow disk. Three probes take longer than the timeout of one attempt.
    async fn alloc_id(&self, _: Request<pdpb::AllocIdRequest>) -> RpcResult<pdpb::AllocIdResponse> {
        let probes = Arc::clone(&self.world.lock().leader_probes);
        for _ in 0..3 {
            probes.notified().await;
        }
        Ok(Response::new(pdpb::AllocIdResponse { id: 7, ..Default::default() }))
    }

    async fn get_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        let request = request.into_inner();
        Scheduler::check(request.header.as_ref())?;
        let header = self.header();
        let world = self.world.lock();
        let found = world.regions.iter().find(|(region, _)| contains(region, &request.region_key));
        Ok(Response::new(pdpb::GetRegionResponse { header, ..self.region(found) }))
    }

    async fn get_prev_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        let request = request.into_inner();
        let header = self.header();
        let world = self.world.lock();
        let before = world
            .regions
            .iter()
            .take_while(|(region, _)| !contains(region, &request.region_key))
            .last();
        Ok(Response::new(pdpb::GetRegionResponse { header, ..self.region(before) }))
    }

    async fn scan_regions(
        &self,
        _: Request<pdpb::ScanRegionsRequest>,
    ) -> RpcResult<pdpb::ScanRegionsResponse> {
        let header = self.header();
        let world = self.world.lock();
        let regions = world.regions.iter().map(|(region, leader)| pdpb::Region {
            region: Some(region.clone()),
            leader: Some(peer(region.id, *leader)),
            ..Default::default()
        });
        Ok(Response::new(pdpb::ScanRegionsResponse {
            header,
            regions: regions.collect(),
            ..Default::default()
        }))
    }

    async fn get_store(
        &self,
        request: Request<pdpb::GetStoreRequest>,
    ) -> RpcResult<pdpb::GetStoreResponse> {
        let id = request.into_inner().store_id;
        let header = self.header();
        let address = self.world.lock().stores.get(&id).cloned();
        Ok(Response::new(pdpb::GetStoreResponse {
            header,
            store: address.map(|address| metapb::Store { id, address, ..Default::default() }),
            stats: Some(pdpb::StoreStats { store_id: id, capacity: 1 << 40, ..Default::default() }),
        }))
    }

    async fn get_all_stores(
        &self,
        _: Request<pdpb::GetAllStoresRequest>,
    ) -> RpcResult<pdpb::GetAllStoresResponse> {
        let header = self.header();
        let stores = self.world.lock().stores.clone();
        let store = |(id, address)| metapb::Store { id, address, ..Default::default() };
        Ok(Response::new(pdpb::GetAllStoresResponse {
            header,
            stores: stores.into_iter().map(store).collect(),
        }))
    }

    async fn get_cluster_config(
        &self,
        _: Request<pdpb::GetClusterConfigRequest>,
    ) -> RpcResult<pdpb::GetClusterConfigResponse> {
        let cluster = Some(metapb::Cluster { id: CLUSTER_ID, max_peer_count: 3 });
        Ok(Response::new(pdpb::GetClusterConfigResponse { header: self.header(), cluster }))
    }

    async fn tso(
        &self,
        request: Request<tonic::Streaming<pdpb::TsoRequest>>,
    ) -> RpcResult<tonic::codegen::BoxStream<pdpb::TsoResponse>> {
        let world = self.world.clone();
        let requests = self.timestamp_requests.clone();
        let (alive, mut broken) = tokio::sync::watch::channel(());
        world.lock().streams.push(alive);
        let responses = request.into_inner().map(move |request| {
            let request = request?;
            Scheduler::check(request.header.as_ref())?;
            requests.fetch_add(1, Ordering::Relaxed);
            let mut world = world.lock();
            world.last_timestamp += i64::from(request.count);
            let timestamp =
                pdpb::Timestamp { physical: 1000, logical: world.last_timestamp, suffix_bits: 0 };
            Ok(pdpb::TsoResponse { header: None, count: request.count, timestamp: Some(timestamp) })
        });
        // The stream ends when the test drops the sender.
        let until = async move { while broken.changed().await.is_ok() {} };
        Ok(Response::new(Box::pin(futures_util::StreamExt::take_until(responses, Box::pin(until)))))
    }
}

impl Members for Scheduler {
    /// Every member except the first is a learner.
    async fn introduce(
        &self,
        _: Request<internal::IntroduceRequest>,
    ) -> RpcResult<internal::IntroduceResponse> {
        let learners = (2..).take(self.world.lock().schedulers.len() - 1).collect();
        Ok(Response::new(internal::IntroduceResponse { learners, ..Default::default() }))
    }
}

impl Placement for Scheduler {
    async fn get_cluster_state(
        &self,
        _: Request<internal::GetClusterStateRequest>,
    ) -> RpcResult<internal::GetClusterStateResponse> {
        let Some((api_mode, key_mode)) = self.world.lock().state else {
            return Err(Status::unimplemented("PD does not implement GetClusterState"));
        };

        let api_mode = match api_mode {
            ApiMode::V1 => internal::ApiMode::V1,
            ApiMode::V1Ttl => internal::ApiMode::V1ttl,
            ApiMode::V2 => internal::ApiMode::V2,
        };
        let key_mode = match key_mode {
            KeyMode::Raw => internal::KeyMode::Raw,
            KeyMode::Txn => internal::KeyMode::Txn,
        };

        Ok(Response::new(internal::GetClusterStateResponse {
            cluster_id: CLUSTER_ID,
            api_mode: api_mode.into(),
            key_mode: key_mode.into(),
            ..internal::GetClusterStateResponse::default()
        }))
    }
}

#[derive(Clone)]
struct Store {
    id: u64,
    world: Shared,
}

/// The result of validating a request and applying any injected fault.
enum Admitted<'a> {
    Work(MutexGuard<'a, MockState>, Option<Status>),
    Region(Box<errorpb::Error>),
    Text(String),
}

impl Store {
    /// Validates the request context as a real store would. The returned guard must not be held
    /// across an await.
    fn admit(&self, context: Option<&pb::Context>) -> Result<Admitted<'_>, Status> {
        let mut world = self.world.lock();
        *world.requests.entry(self.id).or_default() += 1;
        let context = context.cloned().unwrap_or_default();
        world.last_context = context.clone();

        let Some((region, leader)) =
            world.regions.iter().find(|(region, _)| region.id == context.region_id)
        else {
            let region_not_found = Some(errorpb::RegionNotFound { region_id: context.region_id });
            return Ok(Admitted::Region(Box::new(errorpb::Error {
                region_not_found,
                ..Default::default()
            })));
        };

        if context.peer.as_ref().is_none_or(|peer| peer.store_id != self.id) {
            return Ok(Admitted::Region(Box::new(errorpb::Error {
                store_not_match: Some(errorpb::StoreNotMatch::default()),
                ..Default::default()
            })));
        }

        if *leader != self.id {
            let not_leader =
                errorpb::NotLeader { region_id: region.id, leader: Some(peer(region.id, *leader)) };
            return Ok(Admitted::Region(Box::new(errorpb::Error {
                not_leader: Some(not_leader),
                ..Default::default()
            })));
        }

        if context.region_epoch != region.region_epoch {
            let current_regions = world.regions.iter().map(|(region, _)| region.clone()).collect();
            let epoch_not_match = Some(errorpb::EpochNotMatch { current_regions });
            return Ok(Admitted::Region(Box::new(errorpb::Error {
                epoch_not_match,
                ..Default::default()
            })));
        }

        Ok(match world.faults.pop_front() {
            None => Admitted::Work(world, None),
            Some(Fault::ErrorAfterExecute(status)) => Admitted::Work(world, Some(status)),
            Some(Fault::Text(text)) => Admitted::Text(text),
            Some(Fault::Hang) => return Err(Status::cancelled("injected hang")),
        })
    }
}

/// Implements an RPC handler: validates the request, then evaluates `$work` with the shared state
/// locked.
macro_rules! handle {
    ($self:ident, $request:ident, $response:ident { $($text:ident)? }, |$world:ident| $work:expr) => {{
        let $request = $request.into_inner();
        let admitted = match $self.admit($request.context.as_ref()) {
            Ok(admitted) => Some(admitted),
            Err(_) => None,
        };
        #[allow(unused_mut)]
        let mut response = pb::$response::default();
        let status = match admitted {
            None => {
                drop(admitted);
                return std::future::pending().await;
            }
            Some(Admitted::Region(error)) => {
                response.region_error = Some(error);
                None
            }
            Some(Admitted::Text(_text)) => {
                $(response.$text = _text;)?
                None
            }
            #[allow(unused_mut)]
            Some(Admitted::Work(mut $world, status)) => {
                response = $work;
                status
            }
        };
        match status {
            Some(status) => Err(status),
            None => Ok(Response::new(response)),
        }
    }};
}

fn pair(key: &Bytes, value: &Bytes) -> pb::KvPair {
    pb::KvPair { key: key.clone(), value: value.clone(), ..Default::default() }
}

impl Store {
    /// Executes one batched command. Returns an error status in the same cases as the unary RPC.
    async fn command(&self, command: Option<RequestCmd>) -> Result<Option<ResponseCmd>, Status> {
        macro_rules! call {
            ($name:ident, $method:ident, $request:expr) => {
                Some(ResponseCmd::$name(self.$method(Request::new($request)).await?.into_inner()))
            };
        }

        Ok(match command {
            Some(RequestCmd::RawGet(request)) => call!(RawGet, raw_get, request),
            Some(RequestCmd::RawBatchGet(request)) => call!(RawBatchGet, raw_batch_get, request),
            Some(RequestCmd::RawPut(request)) => call!(RawPut, raw_put, request),
            Some(RequestCmd::RawBatchPut(request)) => call!(RawBatchPut, raw_batch_put, request),
            Some(RequestCmd::RawDelete(request)) => call!(RawDelete, raw_delete, request),
            Some(RequestCmd::RawBatchDelete(request)) => {
                call!(RawBatchDelete, raw_batch_delete, request)
            }
            Some(RequestCmd::RawDeleteRange(request)) => {
                call!(RawDeleteRange, raw_delete_range, request)
            }
            Some(RequestCmd::RawScan(request)) => call!(RawScan, raw_scan, request),
            _ => None,
        })
    }
}

impl Tikv for Store {
    /// Executes the commands in order, and sends each response in its own message.
    async fn batch_commands(
        &self,
        request: Request<tonic::Streaming<proto::Batch>>,
    ) -> RpcResult<tonic::codegen::BoxStream<BatchCommandsResponse>> {
        let (responses, outgoing) = tokio::sync::mpsc::channel(1);
        let store = self.clone();
        tokio::spawn(async move {
            let mut messages = request.into_inner();
            while let Some(Ok(message)) = messages.next().await {
                let message = message.decode().unwrap();
                store.world.lock().messages += 1;
                for (id, request) in message.request_ids.into_iter().zip(message.requests) {
                    let response =
                        store.command(request.cmd).await.map(|cmd| BatchCommandsResponse {
                            responses: vec![CommandResponse { cmd }],
                            request_ids: vec![id],
                            ..Default::default()
                        });
                    let is_broken = response.is_err();
                    if responses.send(response).await.is_err() || is_broken {
                        return;
                    }
                }
            }
        });

        Ok(Response::new(Box::pin(tokio_stream::wrappers::ReceiverStream::new(outgoing))))
    }

    async fn raw_get(&self, request: Request<pb::RawGetRequest>) -> RpcResult<pb::RawGetResponse> {
        handle!(self, request, RawGetResponse { error }, |world| {
            match world.data.get(&(request.cf.clone(), request.key.clone())) {
                Some((value, _)) => {
                    pb::RawGetResponse { value: value.clone(), ..Default::default() }
                }
                None => pb::RawGetResponse { not_found: true, ..Default::default() },
            }
        })
    }

    async fn raw_batch_get(
        &self,
        request: Request<pb::RawBatchGetRequest>,
    ) -> RpcResult<pb::RawBatchGetResponse> {
        handle!(self, request, RawBatchGetResponse {}, |world| {
            let found = |key: &Bytes| {
                Some(pair(key, &world.data.get(&(request.cf.clone(), key.clone()))?.0))
            };
            pb::RawBatchGetResponse {
                pairs: request.keys.iter().filter_map(found).collect(),
                ..Default::default()
            }
        })
    }

    async fn raw_put(&self, request: Request<pb::RawPutRequest>) -> RpcResult<pb::RawPutResponse> {
        handle!(self, request, RawPutResponse { error }, |world| {
            world.data.insert((request.cf, request.key), (request.value, request.ttl));
            pb::RawPutResponse::default()
        })
    }

    async fn raw_batch_put(
        &self,
        request: Request<pb::RawBatchPutRequest>,
    ) -> RpcResult<pb::RawBatchPutResponse> {
        handle!(self, request, RawBatchPutResponse { error }, |world| {
            let ttl = request.ttls.first().copied().unwrap_or(0);
            let entries = request
                .pairs
                .into_iter()
                .map(|pair| ((request.cf.clone(), pair.key), (pair.value, ttl)));
            world.data.extend(entries);
            pb::RawBatchPutResponse::default()
        })
    }

    async fn raw_delete(
        &self,
        request: Request<pb::RawDeleteRequest>,
    ) -> RpcResult<pb::RawDeleteResponse> {
        handle!(self, request, RawDeleteResponse { error }, |world| {
            world.data.remove(&(request.cf, request.key));
            pb::RawDeleteResponse::default()
        })
    }

    async fn raw_batch_delete(
        &self,
        request: Request<pb::RawBatchDeleteRequest>,
    ) -> RpcResult<pb::RawBatchDeleteResponse> {
        handle!(self, request, RawBatchDeleteResponse { error }, |world| {
            for key in request.keys {
                world.data.remove(&(request.cf.clone(), key));
            }
            pb::RawBatchDeleteResponse::default()
        })
    }

    async fn raw_delete_range(
        &self,
        request: Request<pb::RawDeleteRangeRequest>,
    ) -> RpcResult<pb::RawDeleteRangeResponse> {
        handle!(self, request, RawDeleteRangeResponse { error }, |world| {
            let inside = |key: &Bytes| {
                request.start_key <= *key && (request.end_key.is_empty() || *key < request.end_key)
            };
            world.data.retain(|(cf, key), _| *cf != request.cf || !inside(key));
            pb::RawDeleteRangeResponse::default()
        })
    }

    async fn raw_scan(
        &self,
        request: Request<pb::RawScanRequest>,
    ) -> RpcResult<pb::RawScanResponse> {
        handle!(self, request, RawScanResponse {}, |world| {
            let (low, high) = if request.reverse {
                (request.end_key, request.start_key)
            } else {
                (request.start_key, request.end_key)
            };
            let inside = |key: &Bytes| low <= *key && (high.is_empty() || *key < high);
            let mut kvs: Vec<pb::KvPair> = world
                .data
                .iter()
                .filter(|((cf, key), _)| *cf == request.cf && inside(key))
                .map(
                    |((_, key), (value, _))| {
                        if request.key_only { pair(key, &Bytes::new()) } else { pair(key, value) }
                    },
                )
                .collect();

            if request.reverse {
                kvs.reverse();
            }
            kvs.truncate(request.limit as usize);
            pb::RawScanResponse { kvs, ..Default::default() }
        })
    }

    /// Scans the raw data forwards. Like TiKV, it ignores a request to count.
    async fn kv_scan(&self, request: Request<pb::ScanRequest>) -> RpcResult<pb::ScanResponse> {
        handle!(self, request, ScanResponse {}, |world| {
            let range = types::KeyRange::new(request.start_key, request.end_key);
            let keys = world.data.keys().map(|(_, key)| key).filter(|key| range.contains(key));
            let pairs = keys.take(request.limit as usize).map(|key| pair(key, &Bytes::new()));
            pb::ScanResponse { pairs: pairs.collect(), ..Default::default() }
        })
    }

    async fn raw_get_key_ttl(
        &self,
        request: Request<pb::RawGetKeyTtlRequest>,
    ) -> RpcResult<pb::RawGetKeyTtlResponse> {
        handle!(self, request, RawGetKeyTtlResponse { error }, |world| {
            match world.data.get(&(request.cf, request.key)) {
                Some((_, ttl)) => pb::RawGetKeyTtlResponse { ttl: *ttl, ..Default::default() },
                None => pb::RawGetKeyTtlResponse { not_found: true, ..Default::default() },
            }
        })
    }

    async fn raw_compare_and_swap(
        &self,
        request: Request<pb::RawCasRequest>,
    ) -> RpcResult<pb::RawCasResponse> {
        handle!(self, request, RawCasResponse { error }, |world| {
            let at = (request.cf, request.key);
            let previous = world.data.get(&at).map(|(value, _)| value.clone());
            let expected = (!request.previous_not_exist).then_some(request.previous_value);
            let succeed = previous == expected;
            match (succeed, request.delete) {
                (true, true) => drop(world.data.remove(&at)),
                (true, false) => drop(world.data.insert(at, (request.value, request.ttl))),
                (false, _) => {}
            }
            pb::RawCasResponse {
                succeed,
                previous_not_exist: previous.is_none(),
                previous_value: previous.unwrap_or_default(),
                ..Default::default()
            }
        })
    }

    async fn raw_checksum(
        &self,
        request: Request<pb::RawChecksumRequest>,
    ) -> RpcResult<pb::RawChecksumResponse> {
        handle!(self, request, RawChecksumResponse { error }, |world| {
            let range = request.ranges[0].clone();
            let inside = |key: &Bytes| {
                range.start_key <= *key && (range.end_key.is_empty() || *key < range.end_key)
            };
            let mut sum = pb::RawChecksumResponse::default();
            for ((_, key), (value, _)) in world.data.iter().filter(|((_, key), _)| inside(key)) {
                sum.total_kvs += 1;
                sum.total_bytes += (key.len() + value.len()) as u64;
            }
            sum
        })
    }
}
