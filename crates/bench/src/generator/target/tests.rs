//! Tests request routing against a fake cluster with two in-memory stores, a scheduler and two
//! regions. Regions split and change leaders under load, which must not cause any request to fail.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::StreamExt;
use proto::{
    errorpb, kvrpcpb, metapb, pdpb,
    pdpb::pd_server::{Pd, PdServer},
    tikvpb::{
        BatchCommandsResponse, batch_commands_request as request,
        batch_commands_response as response,
        tikv_server::{Tikv, TikvServer},
    },
};
use tokio::{
    net::TcpListener,
    runtime::{Builder, LocalOptions},
    task::spawn_local,
};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream, transport::Server};
use types::{
    ApiMode, key,
    sync::{Mutex, MutexGuard},
};

use super::tikv::{TikvOptions, TikvTarget};
use super::*;
use crate::generator::{
    keys::KeyChooser,
    measure::{Measurement, measure},
    progress::Progress,
    window::Pace,
    workload::{Generator, Workload},
};

const CLUSTER_ID: u64 = 7;
const KEYS: u64 = 2_000;

/// The state shared by the fake stores and scheduler. A store that is down returns UNAVAILABLE and
/// closes its streams.
#[derive(Debug, Default)]
struct State {
    /// Each region with the ID of its leader's store.
    regions: Vec<(metapb::Region, u64)>,
    /// Maps region IDs to stale leader store IDs. The scheduler reports these instead of the real
    /// leaders.
    stale_leaders: BTreeMap<u64, u64>,
    addresses: BTreeMap<u64, String>,
    down: Option<u64>,
    data: BTreeMap<Bytes, Bytes>,
    /// The number of requests rejected with a region error.
    region_errors: u64,
    /// The distinct API versions seen in requests.
    api_versions: Vec<i32>,
    /// Whether region boundaries and scheduler lookups use memcomparable-encoded keys.
    encoded: bool,
}

#[derive(Clone, Debug, Default)]
struct Cluster(Arc<Mutex<State>>);

impl Cluster {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Starts two stores with two regions that meet at `split`.
    async fn start(encoded: bool, split: Bytes) -> Cluster {
        let cluster = Cluster::default();
        cluster.state().encoded = encoded;
        for store_id in [1, 2] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            cluster.state().addresses.insert(store_id, address);
            let store = TikvServer::new(FakeStore { store_id, cluster: cluster.clone() });
            let scheduler = PdServer::new(FakeScheduler(cluster.clone()));
            let server = Server::builder().add_service(store).add_service(scheduler);
            tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        }
        cluster.state().regions =
            vec![(region(10, b"", &split, 1), 1), (region(20, &split, b"", 1), 2)];
        cluster
    }

    fn endpoints(&self) -> Vec<String> {
        // The first endpoint has no listener, so the client must fall back to the second.
        vec!["127.0.0.1:1".to_owned(), self.state().addresses[&1].clone()]
    }

    /// Splits the first region at `at`. The left half keeps its ID with a new epoch, and the right
    /// half becomes region 30.
    fn split_first(&self, at: &Bytes) {
        let mut state = self.state();
        let (first, leader) = state.regions[0].clone();
        state.regions[0] = (region(first.id, &first.start_key, at, 2), leader);
        state.regions.insert(1, (region(30, at, &first.end_key, 2), leader));
    }

    /// Takes store 2 down and makes store 1 the leader of all regions.
    fn kill_store_2(&self) {
        let mut state = self.state();
        state.down = Some(2);
        for (_, leader) in &mut state.regions {
            *leader = 1;
        }
    }

    /// Makes store 1 the leader of all regions, while the scheduler keeps reporting the old
    /// leaders.
    fn move_leaders_without_scheduler(&self) {
        let mut state = self.state();
        let stale = state.regions.iter().map(|(region, leader)| (region.id, *leader)).collect();
        state.stale_leaders = stale;
        for (_, leader) in &mut state.regions {
            *leader = 1;
        }
    }
}

fn region(id: u64, start: &[u8], end: &[u8], version: u64) -> metapb::Region {
    let peer = |store_id| metapb::Peer { id: id + store_id, store_id, ..Default::default() };
    metapb::Region {
        id,
        start_key: Bytes::copy_from_slice(start),
        end_key: Bytes::copy_from_slice(end),
        region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
        peers: vec![peer(1), peer(2)],
        ..Default::default()
    }
}

fn peer_of(region: &metapb::Region, store_id: u64) -> Option<metapb::Peer> {
    region.peers.iter().find(|peer| peer.store_id == store_id).copied()
}

fn contains(region: &metapb::Region, key: &[u8]) -> bool {
    region.start_key <= key && (region.end_key.is_empty() || key < region.end_key)
}

struct FakeScheduler(Cluster);

impl Pd for FakeScheduler {
    async fn get_members(
        &self,
        _: Request<pdpb::GetMembersRequest>,
    ) -> Result<Response<pdpb::GetMembersResponse>, Status> {
        // Both stores' ports also serve the scheduler API. Advertise store 2's port as the
        // scheduler leader.
        let leader = pdpb::Member {
            client_urls: vec![format!("http://{}", self.0.state().addresses[&2])],
            ..Default::default()
        };
        Ok(Response::new(pdpb::GetMembersResponse {
            header: Some(pdpb::ResponseHeader { cluster_id: CLUSTER_ID, error: None }),
            leader: Some(leader),
            ..Default::default()
        }))
    }

    async fn get_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> Result<Response<pdpb::GetRegionResponse>, Status> {
        let request = request.into_inner();
        assert_eq!(request.header.unwrap().cluster_id, CLUSTER_ID);
        let state = self.0.state();
        let (region, leader) =
            state.regions.iter().find(|(region, _)| contains(region, &request.region_key)).unwrap();
        let leader = state.stale_leaders.get(&region.id).unwrap_or(leader);
        Ok(Response::new(pdpb::GetRegionResponse {
            region: Some(region.clone()),
            leader: peer_of(region, *leader),
            ..Default::default()
        }))
    }

    async fn get_all_stores(
        &self,
        _: Request<pdpb::GetAllStoresRequest>,
    ) -> Result<Response<pdpb::GetAllStoresResponse>, Status> {
        let store = |(&id, address): (&u64, &String)| metapb::Store {
            id,
            address: address.clone(),
            ..Default::default()
        };
        let stores = self.0.state().addresses.iter().map(store).collect();
        Ok(Response::new(pdpb::GetAllStoresResponse { stores, ..Default::default() }))
    }

    async fn get_store(
        &self,
        request: Request<pdpb::GetStoreRequest>,
    ) -> Result<Response<pdpb::GetStoreResponse>, Status> {
        let id = request.into_inner().store_id;
        let address = self.0.state().addresses[&id].clone();
        let store = Some(metapb::Store { id, address, ..Default::default() });
        Ok(Response::new(pdpb::GetStoreResponse { store, ..Default::default() }))
    }
}

#[derive(Clone)]
struct FakeStore {
    store_id: u64,
    cluster: Cluster,
}

impl FakeStore {
    fn alive(&self) -> Result<(), Status> {
        if self.cluster.state().down == Some(self.store_id) {
            Err(Status::unavailable("this store is down"))
        } else {
            Ok(())
        }
    }

    /// Returns a region error if this store cannot serve the request.
    fn check_region(
        &self,
        context: Option<kvrpcpb::Context>,
        user_key: &[u8],
    ) -> Option<Box<errorpb::Error>> {
        let context = context.unwrap();
        let mut state = self.cluster.state();
        let version = context.api_version;
        if !state.api_versions.contains(&version) {
            state.api_versions.push(version);
        }

        let stored =
            if state.encoded { key::encode(user_key) } else { Bytes::copy_from_slice(user_key) };
        let mut error = errorpb::Error { message: "elsewhere".into(), ..Default::default() };
        match state.regions.iter().find(|(region, _)| region.id == context.region_id) {
            None => error.region_not_found = Some(errorpb::RegionNotFound::default()),
            Some((region, leader)) if *leader != self.store_id => {
                let leader = peer_of(region, *leader);
                error.not_leader = Some(errorpb::NotLeader { region_id: region.id, leader });
            }
            Some((region, _)) if region.region_epoch != context.region_epoch => {
                error.epoch_not_match = Some(errorpb::EpochNotMatch::default());
            }
            Some((region, _)) if !contains(region, &stored) => {
                error.key_not_in_region = Some(errorpb::KeyNotInRegion::default());
            }
            Some((_, _)) => return None,
        }

        state.region_errors += 1;
        Some(Box::new(error))
    }

    fn get(&self, request: kvrpcpb::RawGetRequest) -> kvrpcpb::RawGetResponse {
        let region_error = self.check_region(request.context, &request.key);
        let value = self.cluster.state().data.get(&request.key).cloned();
        kvrpcpb::RawGetResponse {
            region_error,
            not_found: value.is_none(),
            value: value.unwrap_or_default(),
            ..Default::default()
        }
    }

    fn put(&self, request: kvrpcpb::RawPutRequest) -> kvrpcpb::RawPutResponse {
        let region_error = self.check_region(request.context, &request.key);
        if region_error.is_none() {
            self.cluster.state().data.insert(request.key, request.value);
        }
        kvrpcpb::RawPutResponse { region_error, ..Default::default() }
    }

    fn scan(&self, request: kvrpcpb::RawScanRequest) -> kvrpcpb::RawScanResponse {
        let region_error = self.check_region(request.context, &request.start_key);
        let state = self.cluster.state();
        let pairs = state.data.range(request.start_key..request.end_key);
        let pair = |(key, value): (&Bytes, &Bytes)| kvrpcpb::KvPair {
            key: key.clone(),
            value: value.clone(),
            ..Default::default()
        };
        let kvs = pairs.take(request.limit as usize).map(pair).collect();
        kvrpcpb::RawScanResponse { region_error, kvs }
    }

    fn respond(&self, request: request::Request) -> response::Response {
        use request::request::Cmd as RequestCmd;
        use response::response::Cmd;
        let cmd = match request.cmd.unwrap() {
            RequestCmd::RawGet(request) => Cmd::RawGet(self.get(request)),
            RequestCmd::RawPut(request) => Cmd::RawPut(self.put(request)),
            RequestCmd::RawScan(request) => Cmd::RawScan(self.scan(request)),
            other => panic!("unexpected {other:?}"),
        };
        response::Response { cmd: Some(cmd) }
    }
}

impl Tikv for FakeStore {
    async fn raw_get(
        &self,
        request: Request<kvrpcpb::RawGetRequest>,
    ) -> Result<Response<kvrpcpb::RawGetResponse>, Status> {
        self.alive()?;
        Ok(Response::new(self.get(request.into_inner())))
    }

    async fn raw_put(
        &self,
        request: Request<kvrpcpb::RawPutRequest>,
    ) -> Result<Response<kvrpcpb::RawPutResponse>, Status> {
        self.alive()?;
        Ok(Response::new(self.put(request.into_inner())))
    }

    async fn raw_scan(
        &self,
        request: Request<kvrpcpb::RawScanRequest>,
    ) -> Result<Response<kvrpcpb::RawScanResponse>, Status> {
        self.alive()?;
        Ok(Response::new(self.scan(request.into_inner())))
    }

    async fn raw_batch_put(
        &self,
        request: Request<kvrpcpb::RawBatchPutRequest>,
    ) -> Result<Response<kvrpcpb::RawBatchPutResponse>, Status> {
        let request = request.into_inner();
        let region_error = request
            .pairs
            .iter()
            .find_map(|pair| self.check_region(request.context.clone(), &pair.key));
        if region_error.is_none() {
            let pairs = request.pairs.into_iter().map(|pair| (pair.key, pair.value));
            self.cluster.state().data.extend(pairs);
        }
        Ok(Response::new(kvrpcpb::RawBatchPutResponse { region_error, ..Default::default() }))
    }

    /// Returns the responses to each message in reverse order, split across two response messages.
    async fn batch_commands(
        &self,
        request: Request<Streaming<proto::Batch>>,
    ) -> Result<Response<BoxStream<BatchCommandsResponse>>, Status> {
        self.alive()?;
        let store = self.clone();
        let responses = request.into_inner().map(move |message| {
            if let Err(down) = store.alive() {
                return vec![Err(down)];
            }
            let Ok(message) = message.and_then(proto::Batch::decode) else { return Vec::new() };
            let mut responses: Vec<(u64, response::Response)> = message
                .request_ids
                .into_iter()
                .zip(message.requests)
                .map(|(id, request)| (id, store.respond(request)))
                .collect();

            // Respond out of order, and in two messages.
            responses.reverse();
            let rest = responses.split_off(responses.len() / 2);
            let message = |responses: Vec<_>| {
                let (request_ids, batch) = responses.into_iter().unzip();
                Ok(BatchCommandsResponse { request_ids, responses: batch, ..Default::default() })
            };
            vec![message(responses), message(rest)]
        });
        let responses = responses.flat_map(futures_util::stream::iter);
        Ok(Response::new(Box::pin(responses)))
    }
}

fn options(cluster: &Cluster, api: ApiMode, batch: Option<usize>) -> TikvOptions {
    TikvOptions {
        endpoints: cluster.endpoints(),
        security: Security::default(),
        api,
        connections: 2,
        batch,
        server_pids: Vec::new(),
        status: Vec::new(),
    }
}

/// Loads the keys and runs `workload` for 300 ms. Calls `disturb` after the first 100 ms.
fn run(
    workload: Workload,
    api: ApiMode,
    batch: Option<usize>,
    disturb: fn(&Cluster, &Dataset),
) -> (Cluster, Rc<Dataset>, Measurement) {
    let prefix: &[u8] = if api == ApiMode::V2 { b"r\0\0\0" } else { b"" };
    let dataset = Rc::new(Dataset::new(prefix, KEYS, 64));
    let middle = dataset.key(KEYS / 2);
    let encoded = api == ApiMode::V2;
    let split = if encoded { key::encode(&middle) } else { middle };
    let runtime =
        Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).unwrap();
    let (cluster, measurement) = runtime.block_on(async {
        let cluster = Cluster::start(encoded, split).await;
        let target =
            TikvTarget::open(options(&cluster, api, batch), dataset.clone()).await.unwrap();
        target.load(1).await.unwrap();
        assert_eq!(cluster.state().data.len() as u64, KEYS);

        let choice = KeyChooser::uniform(KEYS);
        let generator = Generator::new(workload, dataset.clone(), choice, 50, 5, 1);
        let plan = Plan {
            pace: Pace::Closed { in_flight: 16 },
            warmup: Duration::ZERO,
            length: Duration::from_millis(300),
        };
        let disturbed = cluster.clone();
        let keys = dataset.clone();
        spawn_local(async move {
            tokio::time::sleep(Duration::from_millis(100)).await;
            disturb(&disturbed, &keys);
        });
        let measurement = measure(&target, generator, &plan, &Progress::hidden()).await.unwrap();
        (cluster, measurement)
    });
    (cluster, dataset, measurement)
}

fn assert_all_served(cluster: &Cluster, dataset: &Dataset, measurement: &Measurement) {
    let recording = &measurement.recording;
    assert!(recording.ops > 0);
    assert_eq!(recording.errors.total(), 0, "{:?}", recording.first_error);
    for (key, value) in &cluster.state().data {
        dataset.verify(key, value).unwrap();
    }
}

#[test]
fn requests_are_routed_to_their_regions() {
    for batch in [None, Some(8)] {
        for workload in [Workload::RawMixed, Workload::RawScan, Workload::YcsbF] {
            let (cluster, dataset, measurement) = run(workload, ApiMode::V1, batch, |_, _| {});
            assert_all_served(&cluster, &dataset, &measurement);
            assert_eq!(
                cluster.state().region_errors,
                0,
                "prefetched routes should avoid region errors"
            );
        }
    }
}

#[test]
fn region_split_fails_no_requests() {
    for batch in [None, Some(8)] {
        let (cluster, dataset, measurement) =
            run(Workload::RawMixed, ApiMode::V1, batch, |cluster, dataset| {
                cluster.split_first(&dataset.key(KEYS / 4));
            });
        assert_all_served(&cluster, &dataset, &measurement);
        assert!(cluster.state().region_errors > 0, "the stale route should have been rejected");
    }
}

#[test]
fn not_leader_hint_overrides_stale_scheduler() {
    for batch in [None, Some(8)] {
        let (cluster, dataset, measurement) =
            run(Workload::RawMixed, ApiMode::V1, batch, |cluster, _| {
                cluster.move_leaders_without_scheduler();
            });
        assert_all_served(&cluster, &dataset, &measurement);
        let region_errors = cluster.state().region_errors;
        assert!(
            (1..=64).contains(&region_errors),
            "expected region errors only until the leader hint is applied, got {region_errors}"
        );
    }
}

#[test]
fn store_failure_only_fails_in_flight_requests() {
    for batch in [None, Some(8)] {
        let (_, _, measurement) = run(Workload::RawMixed, ApiMode::V1, batch, |cluster, _| {
            cluster.kill_store_2();
        });
        let recording = &measurement.recording;
        assert_eq!(recording.errors.total(), recording.errors.rpc);
        // The 16 in-flight requests may fail. A broken stream also fails requests that were sent
        // before the client detected the break.
        assert!((1..=64).contains(&recording.errors.rpc), "{:?}", recording.errors);
        assert!(recording.ops > 0);
    }
}

#[test]
fn api_v2_encodes_keys_for_the_scheduler_only() {
    let (cluster, dataset, measurement) =
        run(Workload::RawMixed, ApiMode::V2, None, |cluster, dataset| {
            cluster.split_first(&key::encode(&dataset.key(KEYS / 4)));
        });
    assert_all_served(&cluster, &dataset, &measurement);
    let state = cluster.state();
    assert!(state.data.keys().all(|key| key.starts_with(b"r\0\0\0tinykv-bench:")));
    assert_eq!(state.api_versions, [i32::from(kvrpcpb::ApiVersion::V2)]);
}

#[test]
fn load_skips_existing_dataset() {
    let runtime =
        Builder::new_current_thread().enable_all().build_local(LocalOptions::default()).unwrap();
    runtime.block_on(async {
        let dataset = Rc::new(Dataset::new(b"", KEYS, 64));
        let cluster = Cluster::start(false, dataset.key(KEYS / 2)).await;
        let open = async || {
            TikvTarget::open(options(&cluster, ApiMode::V1, None), dataset.clone()).await.unwrap()
        };

        open().await.load(1).await.unwrap();
        let first = cluster.state().data.clone();
        open().await.load(2).await.unwrap();
        assert_eq!(
            cluster.state().data,
            first,
            "loading with a different seed should not rewrite the values"
        );

        cluster.state().data.remove(&dataset.key(KEYS - 1));
        open().await.load(3).await.unwrap();
        assert_ne!(cluster.state().data, first);
        assert_eq!(cluster.state().data.len() as u64, KEYS);
    });
}
