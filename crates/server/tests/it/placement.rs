//! End-to-end tests of scheduling with fake stores: region heartbeats, operator steps, splits and
//! decommissioning.

use std::time::Duration;

use proto::{eraftpb::ConfChangeType, metapb, pdpb, pdpb::pd_client::PdClient};
use server::{Config, Roles, Server, config::EngineKind};
use testkit::{WithDeadline, eventually};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Streaming, transport::Channel};

use crate::common::{dial, header, pd};

/// Starts a scheduler without any stores.
pub(crate) async fn scheduler(change: impl FnOnce(&mut Config)) -> Server {
    let mut config = Config::default();
    config.scheduler.addr = "127.0.0.1:0".to_owned();
    config.storage.engine = EngineKind::Memory;
    change(&mut config);
    Server::start(config, Roles { scheduler: true, store: false })
        .await
        .expect("scheduler should start")
}

fn store(id: u64) -> metapb::Store {
    metapb::Store { id, address: format!("127.0.0.1:{}", 20_000 + id), ..Default::default() }
}

fn peer(id: u64, store_id: u64) -> metapb::Peer {
    metapb::Peer { id, store_id, ..Default::default() }
}

fn region(peers: &[metapb::Peer]) -> metapb::Region {
    let conf_ver = peers.len() as u64;
    let region_epoch = Some(metapb::RegionEpoch { conf_ver, version: 1 });
    metapb::Region { id: 10, region_epoch, peers: peers.to_vec(), ..Default::default() }
}

/// Bootstraps the cluster with one fake store and one region.
pub(crate) async fn bootstrap(server: &Server) -> PdClient<Channel> {
    let mut pd = pd(server).await;
    let request = pdpb::BootstrapRequest {
        header: header(server),
        store: Some(store(1)),
        region: Some(region(&[peer(11, 1)])),
    };
    pd.bootstrap(request).await.unwrap();
    pd
}

/// Bootstraps a cluster of three fake stores, with the first region on store 1.
pub(crate) async fn bootstrap_three_stores(server: &Server) -> PdClient<Channel> {
    let mut pd = bootstrap(server).await;
    for id in 1..=3 {
        let request = pdpb::PutStoreRequest { header: header(server), store: Some(store(id)) };
        pd.put_store(request).await.unwrap();
        assert!(store_heartbeat(server, &mut pd, id).await.is_ok());
    }
    pd
}

/// Sends a store heartbeat. Returns the store's state, or the error type from the response header.
async fn store_heartbeat(
    server: &Server,
    pd: &mut PdClient<Channel>,
    store_id: u64,
) -> Result<metapb::NodeState, pdpb::ErrorType> {
    let capacity = 1 << 40;
    let available = 1 << 40;
    let stats = pdpb::StoreStats { store_id, capacity, available, ..Default::default() };
    let request = pdpb::StoreHeartbeatRequest {
        header: header(server),
        stats: Some(stats),
        ..Default::default()
    };
    let response = pd.store_heartbeat(request).await.unwrap().into_inner();
    match response.header.clone().unwrap().error {
        Some(error) => Err(error.r#type()),
        None => Ok(response.state()),
    }
}

/// A region heartbeat stream, as opened by a region leader's store.
struct HeartbeatStream {
    header: Option<pdpb::RequestHeader>,
    reports: mpsc::UnboundedSender<pdpb::RegionHeartbeatRequest>,
    responses: Streaming<pdpb::RegionHeartbeatResponse>,
}

impl HeartbeatStream {
    async fn open(server: &Server) -> HeartbeatStream {
        let (reports, requests) = mpsc::unbounded_channel();
        let requests = UnboundedReceiverStream::new(requests);
        let responses = pd(server).await.region_heartbeat(requests).await.unwrap().into_inner();
        HeartbeatStream { header: header(server), reports, responses }
    }

    fn report(&self, region: &metapb::Region, pending_peers: &[metapb::Peer]) {
        let request = pdpb::RegionHeartbeatRequest {
            header: self.header.clone(),
            leader: region.peers.first().cloned(),
            region: Some(region.clone()),
            pending_peers: pending_peers.to_vec(),
            term: 6,
            ..Default::default()
        };
        self.reports.send(request).unwrap();
    }

    async fn next(&mut self) -> pdpb::RegionHeartbeatResponse {
        let response = self
            .responses
            .message()
            .with_deadline()
            .await
            .unwrap()
            .expect("stream should have another response");
        assert!(response.header.clone().unwrap().error.is_none(), "{response:?}");
        response
    }

    /// Returns the next operator step, which must be a single-peer conf change.
    async fn next_change(&mut self) -> (ConfChangeType, metapb::Peer) {
        let change =
            self.next().await.change_peer.expect("step should be a single-peer conf change");
        (change.change_type(), change.peer.unwrap())
    }
}

#[tokio::test]
async fn under_replicated_region_adds_learner_then_promotes_it() {
    let server = scheduler(|_| {}).await;
    let mut pd = bootstrap_three_stores(&server).await;
    let mut stream = HeartbeatStream::open(&server).await;
    let mut region = region(&[peer(11, 1)]);
    stream.report(&region, &[]);

    let step = stream.next().await;
    let target = step.target_peer.unwrap();
    assert_eq!((step.region_id, target, step.region_epoch), (10, peer(11, 1), region.region_epoch));
    let change = step.change_peer.unwrap();
    assert_eq!(change.change_type(), ConfChangeType::AddLearnerNode);
    let learner = change.peer.unwrap();
    assert!([2, 3].contains(&learner.store_id) && learner.id != 0, "{learner:?}");
    assert_eq!(learner.role(), metapb::PeerRole::Learner);
    let operator = pdpb::GetOperatorRequest { header: header(&server), region_id: 10 };
    let operator = pd.get_operator(operator).await.unwrap().into_inner();
    assert_eq!(operator.status(), pdpb::OperatorStatus::Running);
    assert_eq!(operator.kind, "region,replica");

    // First report the learner as pending, which yields no step. Then report it as caught up.
    region.peers.push(learner);
    region.region_epoch.as_mut().unwrap().conf_ver += 1;
    stream.report(&region, &[learner]);
    stream.report(&region, &[]);
    // Skip any resent `AddLearnerNode` steps that were still in flight.
    let change = async || stream.next_change().await;
    let (kind, voter) = eventually("the next step arrives", change, |(kind, _)| {
        *kind != ConfChangeType::AddLearnerNode
    })
    .await;
    assert_eq!(
        (kind, voter.id, voter.role()),
        (ConfChangeType::AddNode, learner.id, metapb::PeerRole::Voter)
    );

    let unknown = pdpb::GetOperatorRequest { header: header(&server), region_id: 77 };
    let unknown = pd.get_operator(unknown).await.unwrap().into_inner();
    let error = unknown.header.unwrap().error.unwrap();
    assert_eq!(
        (error.r#type(), error.message.as_str()),
        (pdpb::ErrorType::RegionNotFound, "Not Found")
    );
}

#[tokio::test]
async fn newer_heartbeat_stream_replaces_older() {
    let server = scheduler(|_| {}).await;
    bootstrap_three_stores(&server).await;
    let mut older = HeartbeatStream::open(&server).await;
    let mut newer = HeartbeatStream::open(&server).await;
    let region = region(&[peer(11, 1)]);

    older.report(&region, &[]);
    assert_eq!(older.next_change().await.0, ConfChangeType::AddLearnerNode);
    newer.report(&region, &[]);
    assert_eq!(newer.next_change().await.0, ConfChangeType::AddLearnerNode);

    let message = async || older.responses.message().with_deadline().await;
    let end =
        eventually("the older stream ends", message, |message| !matches!(message, Ok(Some(_))))
            .await
            .expect_err("replaced stream should end with an error status");
    assert_eq!(end.code(), Code::Aborted, "{end}");

    // The scheduler pushes steps to the newer stream, so that stream receives the step again
    // without sending another heartbeat.
    assert_eq!(newer.next_change().await.0, ConfChangeType::AddLearnerNode);
}

#[tokio::test]
async fn schedulerpb_serves_region_heartbeats() {
    let server = scheduler(|_| {}).await;
    bootstrap_three_stores(&server).await;
    let mut grpc = tonic::client::Grpc::new(dial(server.ready().scheduler).await);
    grpc.ready().await.unwrap();

    let report = pdpb::RegionHeartbeatRequest {
        header: header(&server),
        region: Some(region(&[peer(11, 1)])),
        leader: Some(peer(11, 1)),
        ..Default::default()
    };
    let reports =
        tokio_stream::StreamExt::chain(tokio_stream::iter([report]), tokio_stream::pending());
    let path = "/schedulerpb.Scheduler/RegionHeartbeat".parse().unwrap();
    let codec = tonic_prost::ProstCodec::<_, pdpb::RegionHeartbeatResponse>::default();
    let mut responses =
        grpc.streaming(tonic::Request::new(reports), path, codec).await.unwrap().into_inner();

    let step = responses.message().with_deadline().await.unwrap().unwrap();
    assert_eq!(step.change_peer.unwrap().change_type(), ConfChangeType::AddLearnerNode);
}

#[tokio::test]
async fn heartbeat_stream_ends_when_not_bootstrapped() {
    let server = scheduler(|_| {}).await;
    let mut stream = HeartbeatStream::open(&server).await;
    stream.report(&region(&[peer(11, 1)]), &[]);
    let response = stream.responses.message().with_deadline().await.unwrap().unwrap();
    let error = response.header.unwrap().error.unwrap();
    assert_eq!(error.r#type(), pdpb::ErrorType::NotBootstrapped);
    assert_eq!(stream.responses.message().with_deadline().await.unwrap(), None);
}

/// Returns the two regions that result from splitting the first region at `key`.
fn halves(key: &'static str) -> [metapb::Region; 2] {
    let region_epoch = Some(metapb::RegionEpoch { conf_ver: 1, version: 2 });
    let whole = metapb::Region { region_epoch, ..region(&[peer(11, 1)]) };
    let left = metapb::Region { end_key: key.into(), ..whole.clone() };
    let peers = vec![peer(21, 1)];
    [left, metapb::Region { id: 20, start_key: key.into(), peers, ..whole }]
}

async fn region_of(
    server: &Server,
    pd: &mut PdClient<Channel>,
    key: &'static str,
) -> metapb::Region {
    let request = pdpb::GetRegionRequest {
        header: header(server),
        region_key: key.into(),
        need_buckets: false,
    };
    pd.get_region(request)
        .await
        .unwrap()
        .into_inner()
        .region
        .expect("every key should belong to a region")
}

#[tokio::test]
async fn split_allocates_ids_and_survives_restart() {
    let dir = tempfile::tempdir().unwrap();
    let durable = |config: &mut Config| {
        config.storage.engine = EngineKind::Lsm;
        config.node.data_dir = dir.path().to_owned();
    };
    let server = scheduler(durable).await;
    let mut pd = bootstrap_three_stores(&server).await;
    let whole = region(&[peer(11, 1)]);
    let batch_request = pdpb::AskBatchSplitRequest {
        header: header(&server),
        region: Some(whole.clone()),
        split_count: 2,
        ..Default::default()
    };
    let ids = pd.ask_batch_split(batch_request.clone()).await.unwrap().into_inner().ids;
    assert!(ids.len() == 2 && ids.iter().all(|ids| ids.new_peer_ids.len() == 1), "{ids:?}");
    let single_request = pdpb::AskSplitRequest { header: header(&server), region: Some(whole) };
    let one = pd.ask_split(single_request).await.unwrap().into_inner();
    assert!(ids[1].new_region_id < one.new_region_id, "{one:?}");
    assert_eq!(one.new_peer_ids.len(), 1);

    let [left, right] = halves("m");
    let report = pdpb::ReportSplitRequest {
        header: header(&server),
        left: Some(left.clone()),
        right: Some(right.clone()),
    };
    assert!(pd.report_split(report).await.unwrap().into_inner().header.unwrap().error.is_none());
    assert_eq!(
        pd.ask_batch_split(batch_request).await.unwrap_err().code(),
        Code::Unknown,
        "split request with a stale epoch should be rejected"
    );
    let out_of_order = pdpb::ReportBatchSplitRequest {
        header: header(&server),
        regions: vec![right.clone(), left.clone()],
    };
    assert_eq!(pd.report_batch_split(out_of_order).await.unwrap_err().code(), Code::Unknown);

    server.shutdown(Duration::from_secs(10)).await;
    let server = scheduler(durable).await;
    let mut pd = crate::common::pd(&server).await;
    assert_eq!(region_of(&server, &mut pd, "a").await, left);
    assert_eq!(region_of(&server, &mut pd, "z").await, right);
}

#[tokio::test]
async fn split_regions_rejects_too_many_keys() {
    let server = scheduler(|config| config.replication.max_replicas = 1).await;
    let mut pd = bootstrap_three_stores(&server).await;
    let split_keys = (0..4097).map(|n| format!("k{n}").into()).collect();
    let request = pdpb::SplitRegionsRequest { header: header(&server), split_keys, retry_limit: 1 };

    let result = pd.split_regions(request).await;
    assert!(format!("{result:?}").contains("at most 4096 are allowed"), "{result:?}");
}

#[tokio::test]
async fn split_regions_sends_split_step_to_leader() {
    let server = scheduler(|config| config.replication.max_replicas = 1).await;
    let mut pd = bootstrap_three_stores(&server).await;
    let mut stream = HeartbeatStream::open(&server).await;
    stream.report(&region(&[peer(11, 1)]), &[]);

    let mut client = pd.clone();
    let request = pdpb::SplitRegionsRequest {
        header: header(&server),
        split_keys: vec!["m".into()],
        // Use the scheduler's default retry limit.
        retry_limit: 0,
    };
    let splitting = tokio::spawn(async move { client.split_regions(request).await });

    let step = stream.next().await.split_region.expect("step should be a split");
    assert_eq!((step.policy(), &step.keys[..]), (pdpb::CheckPolicy::Usekey, &["m".into()][..]));

    let regions = halves("m").to_vec();
    let report = pdpb::ReportBatchSplitRequest { header: header(&server), regions };
    pd.report_batch_split(report).await.unwrap();
    let response = splitting.await.unwrap().unwrap().into_inner();
    assert_eq!((response.finished_percentage, response.regions_id), (100, vec![20]));
}

#[tokio::test]
async fn max_replicas_is_fixed_at_bootstrap() {
    let dir = tempfile::tempdir().unwrap();
    let config = |replicas: usize| {
        let data_dir = dir.path().to_owned();
        move |config: &mut Config| {
            config.storage.engine = EngineKind::Lsm;
            config.node.data_dir = data_dir;
            config.replication.max_replicas = replicas;
        }
    };
    let replicas = async |server: &Server| {
        let request = pdpb::GetClusterConfigRequest { header: header(server) };
        let response = pd(server).await.get_cluster_config(request).await.unwrap().into_inner();
        response.cluster.unwrap().max_peer_count
    };

    let server = scheduler(config(5)).await;
    bootstrap_three_stores(&server).await;
    assert_eq!(replicas(&server).await, 5);
    server.shutdown(Duration::from_secs(10)).await;

    let server = scheduler(config(3)).await;
    assert_eq!(
        replicas(&server).await,
        5,
        "replica count should keep the value that it had at bootstrap"
    );
}

#[tokio::test]
async fn empty_decommissioned_store_becomes_tombstone() {
    let server = scheduler(|_| {}).await;
    let mut pd = bootstrap_three_stores(&server).await;
    let stream = HeartbeatStream::open(&server).await;
    stream.report(&region(&[peer(11, 1)]), &[]);

    let addr = server.ready().scheduler;
    let (status, response) = testkit::http::http(addr, "DELETE", "/pd/api/v1/store/3", "").await;
    assert_eq!((status, response.as_str()), (200, "\"The store is set as Offline.\""));

    let heartbeat = async || store_heartbeat(&server, &mut pd, 3).await;
    let state = eventually("the store is removed", heartbeat, |state| {
        *state != Ok(metapb::NodeState::Removing)
    })
    .await;
    assert_eq!(state, Err(pdpb::ErrorType::StoreTombstone));

    assert_eq!(store_heartbeat(&server, &mut pd, 2).await, Ok(metapb::NodeState::Serving));
    let put = pdpb::PutStoreRequest { header: header(&server), store: Some(store(3)) };
    let rejection = pd.put_store(put).await.unwrap().into_inner().header.unwrap().error.unwrap();
    assert_eq!(rejection.r#type(), pdpb::ErrorType::StoreTombstone);
    assert_eq!(testkit::http::http(addr, "DELETE", "/pd/api/v1/store/3", "").await.0, 410);
}
