//! Emulates TinySQL's scheduler and store client: startup, region lookup and region error handling.

use std::{collections::HashMap, time::Duration};

use proto::{
    coprocessor, errorpb,
    etcdserverpb::{
        MemberListRequest, RangeRequest, cluster_client::ClusterClient, kv_client::KvClient,
    },
    kvrpcpb::{self, Context},
    metapb, pdpb,
    tinykv::kvrpc,
};
use server::Server;
use testkit::WithDeadline;
use testkit::wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Request, Response, Status, Streaming, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;
use types::{KeyRange, key};

use crate::common::{Deadline, dial};

/// A SQL session, with its connections and region cache.
pub(super) struct Sql {
    cluster_id: u64,
    scheduler: Channel,
    timestamps: (mpsc::UnboundedSender<pdpb::TsoRequest>, Streaming<pdpb::TsoResponse>),
    stores: HashMap<u64, Channel>,
    regions: Vec<Region>,
    /// Number of region errors received.
    pub(super) region_errors: usize,
    /// Bounds all retry loops of the session, because each attempt calls [`Sql::region`].
    deadline: Deadline,
}

/// A cached region, with its range decoded to user keys.
#[derive(Clone, Debug)]
pub(super) struct Region {
    meta: metapb::Region,
    pub(super) range: KeyRange,
    /// The presumed leader, to which requests are sent.
    peer: metapb::Peer,
}

/// Returns the key under which TinySQL records that it has created its system tables.
pub(super) fn bootstrap_key() -> Vec<u8> {
    [b"m", &key::encode(b"BootstrapKey")[..], &u64::from(b's').to_be_bytes()].concat()
}

/// A store response, which may carry a region error.
pub(super) trait Reply {
    fn region_error(&mut self) -> Option<errorpb::Error>;
}

macro_rules! replies {
    ($($reply:path),*) => {$(
        impl Reply for $reply {
            fn region_error(&mut self) -> Option<errorpb::Error> {
                self.region_error.take().map(|error| *error)
            }
        }
    )*};
}

replies!(
    kvrpcpb::GetResponse,
    kvrpcpb::ScanResponse,
    kvrpcpb::PrewriteResponse,
    kvrpcpb::CommitResponse,
    kvrpcpb::BatchRollbackResponse,
    kvrpcpb::ResolveLockResponse,
    kvrpcpb::SplitRegionResponse,
    kvrpc::CheckTxnStatusResponse,
    coprocessor::Response
);

/// Waits before a retry, as TinySQL does to avoid overloading a busy store.
pub(super) async fn back_off() {
    tokio::time::sleep(Duration::from_millis(2)).await;
}

/// Makes a unary call to the TinyKV course's scheduler service.
async fn call<Q, A>(channel: &Channel, method: &str, request: Q) -> Result<A, Status>
where
    Q: prost::Message + 'static,
    A: prost::Message + Default + 'static,
{
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await.expect("scheduler should be reachable");
    let path =
        format!("/schedulerpb.Scheduler/{method}").parse().expect("method path should be valid");
    let codec = ProstCodec::default();
    grpc.unary(Request::new(request), path, codec).await.map(Response::into_inner)
}

impl Sql {
    /// Performs TinySQL's startup sequence, in the same order.
    pub(super) async fn start(server: &Server) -> Sql {
        let first = dial(server.ready().scheduler).await;
        let members = async |channel: &Channel| -> pdpb::GetMembersResponse {
            call(channel, "GetMembers", pdpb::GetMembersRequest::default()).await.unwrap()
        };
        let cluster_id = members(&first)
            .await
            .header
            .expect("response should have a header with the cluster ID")
            .cluster_id;
        let leader = members(&first).await.leader.expect("response should name a leader");
        let url = leader.client_urls[0].clone();
        assert!(
            url.starts_with("http://"),
            "leader URL {url} should have a scheme, which TinySQL needs to parse the host"
        );
        let scheduler = tonic::transport::Endpoint::from_shared(url).unwrap().connect().await;
        let scheduler = scheduler.unwrap();

        // TinySQL tolerates an error from `MemberList`, but an empty member list would break all of
        // TinySQL's reads.
        let mut etcd = ClusterClient::new(scheduler.clone());
        if let Ok(listed) = etcd.member_list(MemberListRequest::default()).await {
            let members = listed.into_inner().members;
            assert!(!members.is_empty());
            assert!(
                members
                    .iter()
                    .all(|member| !member.name.is_empty() && !member.client_ur_ls.is_empty())
            );
        }
        let safe_point = RangeRequest {
            key: "/tidb/store/gcworker/saved_safe_point".into(),
            ..RangeRequest::default()
        };
        let found = KvClient::new(scheduler.clone()).range(safe_point).await.unwrap().into_inner();
        for pair in found.kvs {
            let text = std::str::from_utf8(&pair.value).expect("safe point should be valid UTF-8");
            assert!(text.parse::<u64>().is_ok(), "safe point {text} should be a decimal number");
        }

        let timestamps = Sql::open_timestamps(&scheduler, cluster_id).await;
        let mut sql = Sql {
            cluster_id,
            scheduler,
            timestamps,
            stores: HashMap::new(),
            regions: Vec::new(),
            region_errors: 0,
            deadline: Deadline::new("the SQL session finishes"),
        };
        let now = sql.now().await;
        sql.get(now, &bootstrap_key()).await;
        sql
    }

    async fn open_timestamps(
        scheduler: &Channel,
        cluster_id: u64,
    ) -> (mpsc::UnboundedSender<pdpb::TsoRequest>, Streaming<pdpb::TsoResponse>) {
        let (requests, received) = mpsc::unbounded_channel();
        let first =
            pdpb::TsoRequest { header: wire::header(cluster_id), count: 1, ..Default::default() };
        requests.send(first).unwrap();
        let mut grpc = Grpc::new(scheduler.clone());
        grpc.ready().await.unwrap();
        let path = "/schedulerpb.Scheduler/Tso".parse().unwrap();
        let stream = Request::new(UnboundedReceiverStream::new(received));
        let responses = grpc.streaming(stream, path, ProstCodec::default()).await.unwrap();
        let mut responses: Streaming<pdpb::TsoResponse> = responses.into_inner();
        responses
            .message()
            .with_deadline()
            .await
            .unwrap()
            .expect("each TSO request should get a response");
        (requests, responses)
    }

    /// Fetches a new timestamp. Like TinySQL, requests a batch of timestamps. The response holds
    /// the last timestamp of the batch.
    pub(super) async fn now(&mut self) -> u64 {
        let (requests, responses) = &mut self.timestamps;
        let header = wire::header(self.cluster_id);
        requests.send(pdpb::TsoRequest { header, count: 3, ..Default::default() }).unwrap();
        let response = responses
            .message()
            .with_deadline()
            .await
            .unwrap()
            .expect("each TSO request should get a response");
        let last = response.timestamp.expect("TSO response should have a timestamp");
        assert!(response.count == 3 && last.logical >= 2, "{response:?}");
        wire::compose_ts(&last)
    }

    /// Returns the region that contains the user key `key`.
    pub(super) async fn region(&mut self, key: &[u8]) -> Region {
        loop {
            self.deadline.check();
            if let Some(region) = self.regions.iter().find(|region| region.range.contains(key)) {
                return region.clone();
            }

            let request = pdpb::GetRegionRequest {
                header: wire::header(self.cluster_id),
                region_key: key::encode(key),
                ..Default::default()
            };
            let found: Result<pdpb::GetRegionResponse, _> =
                call(&self.scheduler, "GetRegion", request).await;
            match found.unwrap() {
                pdpb::GetRegionResponse { region: Some(region), leader, .. } => {
                    self.cache_region(region, leader);
                }
                _ => back_off().await,
            }
        }
    }

    fn cache_region(&mut self, meta: metapb::Region, leader: Option<metapb::Peer>) {
        let bound = |bound: &[u8]| match bound {
            b"" => Vec::new(),
            bound => key::decode_exact(bound)
                .expect("region bounds should be encoded keys without a timestamp"),
        };
        let range = KeyRange::new(bound(&meta.start_key), bound(&meta.end_key));
        let peer = leader.unwrap_or_else(|| *meta.peers.first().expect("region should have peers"));
        self.regions.retain(|old| old.meta.id != meta.id && old.range.intersect(&range).is_empty());
        self.regions.push(Region { meta, range, peer });
    }

    async fn store(&mut self, id: u64) -> Channel {
        if let Some(channel) = self.stores.get(&id) {
            return channel.clone();
        }
        let header = wire::header(self.cluster_id);
        let request = pdpb::GetStoreRequest { header, store_id: id };
        let found: pdpb::GetStoreResponse =
            call(&self.scheduler, "GetStore", request).await.unwrap();
        let address = found.store.expect("the region's store should exist").address;
        assert!(
            !address.contains("://"),
            "store address {address} should have no scheme, because TinySQL dials it verbatim"
        );
        let channel = dial(Some(address.parse().expect("store address should be HOST:PORT"))).await;
        self.stores.insert(id, channel.clone());
        channel
    }

    /// Sends a request to the region's leader. Returns `None` on a region error, after which the
    /// caller must look up the region again.
    pub(super) async fn call_region<A: Reply>(
        &mut self,
        region: &Region,
        send: impl AsyncFnOnce(Channel, Option<Context>) -> Result<Response<A>, Status>,
    ) -> Option<A> {
        let context = wire::context(&region.meta, Some(region.peer));
        let channel = self.store(region.peer.store_id).await;
        let mut response =
            send(channel, Some(context)).await.expect("store RPC should succeed").into_inner();
        let Some(error) = response.region_error() else { return Some(response) };
        self.handle_region_error(region, error);
        back_off().await;
        None
    }

    /// Updates the region cache after a region error, in the same way as TinySQL.
    fn handle_region_error(&mut self, region: &Region, error: errorpb::Error) {
        self.region_errors += 1;
        if let Some(errorpb::NotLeader { leader, .. }) = error.not_leader {
            let at = region.meta.peers.iter().position(|peer| peer.id == region.peer.id);
            let next = at.map_or(0, |at| (at + 1) % region.meta.peers.len());
            self.cache_region(region.meta.clone(), Some(leader.unwrap_or(region.meta.peers[next])));
            return;
        }
        self.regions.retain(|known| known.meta.id != region.meta.id);
        for current in error.epoch_not_match.into_iter().flat_map(|error| error.current_regions) {
            // The error does not name the new regions' leaders, so assume that the leaders are on
            // the store that returned the error.
            let same = |peer: &&metapb::Peer| peer.store_id == region.peer.store_id;
            let peer = current.peers.iter().find(same).copied();
            self.cache_region(current, peer);
        }
    }
}
