//! The `pdpb.PD` service, which clients and stores call. It is also served as
//! `schedulerpb.Scheduler` (see `mux.rs`).
//!
//! Every response carries the cluster ID. A request for another cluster is rejected with
//! FAILED_PRECONDITION. A cluster without stores returns NOT_BOOTSTRAPPED in the response header.
//! Unsupported methods return UNIMPLEMENTED.

mod barriers;
mod gc;
mod heartbeats;
mod lookups;
mod members;
mod messages;
mod metadata;
mod rpcs;
mod scatter;
mod splits;

use std::{iter, sync::Arc};

use futures_util::{StreamExt, stream};
use heartbeats::Streams;
use messages::{query_regions, region_response, timestamp_to_proto};
use proto::pdpb;
use rpc::{
    admission::memory_quota::MemoryQuota,
    net::{
        listen::{self, Phase},
        unsupported,
    },
    process::Process,
};
use scheduler::{ClusterConfig, Error, Now, RegionInfo, Scheduler};
use scheduler_group::SchedulerHandle;
use tls::Security;
use tokio::sync::watch;
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};
use types::ClusterId;

pub(crate) use barriers::is_hidden_barrier;
pub(crate) use lookups::ALLOW_FOLLOWER;
pub use members::Member;
pub(crate) use messages::check_address;

/// Implements `pdpb.PD`.
#[derive(Clone, Debug)]
pub struct PdService {
    scheduler: SchedulerHandle,
    cluster_id: ClusterId,
    member: Member,
    /// The replica count that a new cluster is bootstrapped with.
    max_replicas: u32,
    /// The time at which this member started, in seconds since the Unix epoch.
    start_timestamp_s: u64,
    security: Security,
    phase: watch::Receiver<Phase>,
    pub(super) activity: Arc<scheduler::ClusterActivity>,
    files: Arc<runtime::file_guard::FileGuard>,
    streams: Streams,
    leader_channel: members::LeaderChannel,
    /// The quota for the member's unsent gRPC responses. The members of a process do not share it,
    /// because a follower holds memory while it waits for the leader's response.
    pub(crate) memory: MemoryQuota,
}

type RpcResult<T> = Result<Response<T>, Status>;

/// Converts a scheduler error to a gRPC status. As in PD, most errors become UNKNOWN with a
/// message. The tinykv error code is appended to the message.
pub fn status(error: Error) -> Status {
    match error.class() {
        types::ErrorClass::Fatal => {
            Status::unavailable(rpc::convert::with_remedy(&error.to_string(), error.code()))
        }
        // The client should retry on the leader. Clients detect this case by matching the message
        // text.
        types::ErrorClass::Reroute => Status::unavailable(error.to_string()),
        _ => Status::unknown(format!("{error} [{}]", error.code())),
    }
}

/// Returns the error type that PD puts in the response header for `error`. Returns `Unknown` if PD
/// has no specific type, in which case callers usually return a gRPC status instead.
fn error_type(error: &Error) -> pdpb::ErrorType {
    match error {
        Error::NotBootstrapped => pdpb::ErrorType::NotBootstrapped,
        Error::AlreadyBootstrapped => pdpb::ErrorType::AlreadyBootstrapped,
        Error::StoreTombstone { .. } => pdpb::ErrorType::StoreTombstone,
        _ => pdpb::ErrorType::Unknown,
    }
}

/// Rejects a request from BR, which also runs TiDB's BACKUP and RESTORE statements.
///
/// BR lists the stores before it changes anything. If it got further, it would set a GC barrier or
/// create tables, fail at a service that stores lack, and keep those changes for its next attempt.
/// TiDB Lightning sends the same request before it pauses all scheduling.
fn reject_br(header: Option<&pdpb::RequestHeader>) -> Result<(), Status> {
    if header.is_some_and(|header| header.caller_component == "br-pd-controller") {
        return Err(Status::unimplemented(unsupported::message(
            "BR (including BACKUP and RESTORE) or TiDB Lightning's global pause",
            "use `tinykv backup` and `tinykv restore`, or set Lightning's \
             tikv-importer.pause-pd-scheduler-scope to \"table\"",
        )));
    }
    Ok(())
}

/// Rejects the GC barrier of a BR that [`reject_br`] cannot recognize, as in TiDB 8.5 and older.
///
/// The barrier is the first change that a backup makes to the cluster. Its ID is `br-` and a UUID.
/// A removal succeeds, so that an existing barrier can be cleaned up.
fn reject_br_barrier(request: &pdpb::UpdateServiceGcSafePointRequest) -> Result<(), Status> {
    let is_uuid =
        |text: &[u8]| text.split(|&byte| byte == b'-').map(<[u8]>::len).eq([8, 4, 4, 4, 12]);
    if request.ttl > 0 && request.service_id.strip_prefix(b"br-").is_some_and(is_uuid) {
        return Err(Status::unimplemented(unsupported::message(
            "BR (including BACKUP and RESTORE)",
            "use `tinykv backup` and `tinykv restore`",
        )));
    }
    Ok(())
}

impl PdService {
    /// Creates the service of `member`. A new cluster gets `max_replicas` replicas per region.
    pub fn new(
        scheduler: SchedulerHandle,
        cluster_id: ClusterId,
        member: Member,
        max_replicas: u32,
        process: &Process,
    ) -> PdService {
        let security = process.access.security.clone();
        let phase = process.phase();
        let (streams, leader_channel) = Default::default();
        PdService {
            activity: Default::default(),
            files: process.files.clone(),
            memory: MemoryQuota::new(process.response_quota.bytes_max()),
            scheduler,
            cluster_id,
            member,
            max_replicas,
            start_timestamp_s: process.clock.wall().as_secs(),
            security,
            phase,
            streams,
            leader_channel,
        }
    }

    /// Runs the idempotent `call` until the quota has room for its response.
    pub(crate) async fn within_quota<R: proto::Message, F: Future<Output = Result<R, Status>>>(
        &self,
        call: impl Fn() -> F,
    ) -> RpcResult<R> {
        let (response, reservation) = self.memory.fit(call, R::encoded_len).await?;
        reservation.hand_over();
        Ok(Response::new(response))
    }

    /// Returns the scheduler handle, for use by the other services.
    pub fn scheduler(&self) -> &SchedulerHandle {
        &self.scheduler
    }

    /// Returns the ID of this member's cluster.
    pub fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// Returns the configuration that a new cluster is bootstrapped with.
    pub fn initial_config(&self) -> ClusterConfig {
        ClusterConfig { max_peer_count: self.max_replicas }
    }

    /// Returns this member's identity.
    pub fn member(&self) -> &Member {
        &self.member
    }

    pub(crate) fn start_timestamp_s(&self) -> u64 {
        self.start_timestamp_s
    }

    /// Returns the TLS settings for connecting to stores and other members.
    pub fn security(&self) -> &Security {
        &self.security
    }

    /// Returns a request header for in-process calls to this service.
    pub(crate) fn request_header(&self) -> Option<pdpb::RequestHeader> {
        Some(pdpb::RequestHeader { cluster_id: self.cluster_id.0, ..Default::default() })
    }

    /// Returns the incoming messages of a streaming RPC. The returned stream ends when the process
    /// starts shutting down.
    fn requests<T: Send + 'static>(&self, request: Request<Streaming<T>>) -> BoxStream<T> {
        listen::while_running(request.into_inner(), &self.phase)
    }

    /// Returns the incoming messages of a streaming RPC. When the process starts shutting down, the
    /// returned stream ends with a `NotLeader` error, so that the client retries its pending
    /// requests on another member.
    ///
    /// If the stream ended without an error, Go clients would fail those requests with `io.EOF`,
    /// and TinySQL would then close its user's connection.
    fn requests_until_drain_error<T: Send + 'static>(
        &self,
        request: Request<Streaming<T>>,
    ) -> BoxStream<T> {
        let phase = self.phase.clone();
        let trailer = iter::once_with(move || {
            let is_draining = *phase.borrow() != Phase::Running;
            is_draining.then(|| Err(status(Error::NotLeader { leader: None })))
        });
        self.requests(request).chain(stream::iter(trailer.flatten())).boxed()
    }

    /// Rejects a request that is addressed to another cluster.
    pub fn check_cluster(&self, cluster_id: u64) -> Result<(), Status> {
        if cluster_id == self.cluster_id.0 {
            return Ok(());
        }
        // The message is copied from PD.
        Err(Status::failed_precondition(format!(
            "mismatch cluster id, need {} but got {cluster_id}",
            self.cluster_id
        )))
    }

    fn check_header(&self, header: &Option<pdpb::RequestHeader>) -> Result<(), Status> {
        self.check_cluster(header.as_ref().map_or(0, |header| header.cluster_id))
    }

    fn header(&self) -> Option<pdpb::ResponseHeader> {
        Some(pdpb::ResponseHeader { cluster_id: self.cluster_id.0, error: None })
    }

    /// Runs `call` on the scheduler core and returns its result. Before returning, waits until
    /// every state change that the result reflects is durable. Converts every error to a gRPC
    /// status.
    async fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut Scheduler, Now) -> Result<scheduler::Response<T>, Error> + Send + 'static,
    ) -> Result<T, Status> {
        self.scheduler.run(call).await.map_err(status)
    }

    /// Builds the response header for `result`. An error that has its own `pdpb::ErrorType` is
    /// reported inside the header, as in PD. Any other error is returned as a gRPC status.
    fn header_of(&self, result: Result<(), Error>) -> Result<Option<pdpb::ResponseHeader>, Status> {
        let Err(error) = result else { return Ok(self.header()) };
        match error_type(&error) {
            pdpb::ErrorType::Unknown => Err(status(error)),
            kind => Ok(self.error_header(kind, error.to_string())),
        }
    }

    /// Splits a result into a response header and a payload. The payload is empty if the header
    /// carries an error.
    fn split_result<T: Default>(
        &self,
        result: Result<T, Error>,
    ) -> Result<(Option<pdpb::ResponseHeader>, T), Status> {
        match result {
            Ok(content) => Ok((self.header(), content)),
            Err(error) => Ok((self.header_of(Err(error))?, T::default())),
        }
    }

    /// Returns true if a file that this member needs to start again is missing.
    pub(crate) fn lacks_files(&self) -> bool {
        self.files.lacks_files()
    }

    fn error_header(
        &self,
        kind: pdpb::ErrorType,
        message: impl Into<String>,
    ) -> Option<pdpb::ResponseHeader> {
        let error = pdpb::Error { r#type: kind.into(), message: message.into() };
        Some(pdpb::ResponseHeader { cluster_id: self.cluster_id.0, error: Some(error) })
    }
}

impl PdService {
    async fn on_tso(&self, request: pdpb::TsoRequest) -> Result<pdpb::TsoResponse, Status> {
        self.check_header(&request.header)?;
        // Stores fetch their own timestamps with `GetMinTS`.
        self.activity.on_client();
        let timestamp = self.scheduler.tso(request.count).await.map_err(status)?;
        Ok(pdpb::TsoResponse {
            header: self.header(),
            count: request.count,
            timestamp: Some(timestamp_to_proto(timestamp)),
        })
    }

    async fn on_query_region(
        &self,
        request: pdpb::QueryRegionRequest,
    ) -> Result<pdpb::QueryRegionResponse, Status> {
        self.check_header(&request.header)?;
        // Clients may open a `QueryRegion` stream to any member, so a follower serves the query
        // too. If the follower lacks a requested region, it returns an error and the client retries
        // on the leader.
        let (header, response) =
            self.find_locally(move |scheduler| query_regions(scheduler, &request)).await?;
        Ok(pdpb::QueryRegionResponse { header, ..response })
    }

    fn to_region_response(
        &self,
        (header, info): (Option<pdpb::ResponseHeader>, Option<Arc<RegionInfo>>),
    ) -> RpcResult<pdpb::GetRegionResponse> {
        let found = info.map(|info| region_response(&info)).unwrap_or_default();
        Ok(Response::new(pdpb::GetRegionResponse {
            header,
            region: found.region,
            leader: found.leader,
            down_peers: found.down_peers,
            pending_peers: found.pending_peers,
            buckets: None,
        }))
    }
}
