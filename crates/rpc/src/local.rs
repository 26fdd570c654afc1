//! The interface through which a store calls a scheduler in the same process, without a socket.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use futures_util::future::BoxFuture;
use proto::{
    internal::{self, placement_server::Placement},
    pdpb::{self, pd_server::Pd},
};
use scheduler_group::SchedulerHandle;
use tls::Security;
use tonic::{Request, Status, codegen::BoxStream};
use types::ClusterId;

type HeartbeatHandler = dyn Fn(BoxStream<pdpb::RegionHeartbeatRequest>) -> BoxStream<pdpb::RegionHeartbeatResponse>
    + Send
    + Sync;

/// A handle to the scheduler member that runs in this process.
pub struct LocalScheduler {
    /// The ID of the cluster that the member belongs to.
    pub cluster_id: ClusterId,
    /// The request header to use when calling the member.
    pub header: Option<pdpb::RequestHeader>,
    /// A handle to the member's state, used to check whether the member is the scheduler leader.
    pub scheduler: SchedulerHandle,
    /// The TLS configuration for connecting to other nodes.
    pub security: Security,
    /// The `pdpb.PD` service.
    pub pd: Box<dyn DynPd>,
    /// The `tinykv.internal.Placement` service.
    pub internal: Box<dyn DynPlacement>,
    /// Serves a stream of region heartbeats.
    pub heartbeats: Box<HeartbeatHandler>,
    /// Returns the addresses of all scheduler members.
    pub addresses: Box<dyn Fn() -> Vec<String> + Send + Sync>,
    /// The fallback gRPC client, used while the scheduler leader is a remote member.
    pub remote: OnceLock<Arc<client::scheduler::Scheduler>>,
}

impl fmt::Debug for LocalScheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "LocalScheduler({:?})", self.cluster_id)
    }
}

/// Declares a dyn-compatible trait for a subset of the unary methods of a generated service trait.
macro_rules! dyn_service {
    ($name:ident for $service:ident in $package:ident; $($call:ident($request:ident) -> $response:ident,)*) => {
        #[doc = concat!("The methods of [`", stringify!($service), "`] that a store calls.")]
        pub trait $name: Send + Sync {$(
            /// Calls the RPC of the same name.
            fn $call(&self, request: $package::$request) -> BoxFuture<'_, Result<$package::$response, Status>>;
        )*}

        impl<T: $service> $name for T {$(
            fn $call(&self, request: $package::$request) -> BoxFuture<'_, Result<$package::$response, Status>> {
                Box::pin(async move { Ok($service::$call(self, Request::new(request)).await?.into_inner()) })
            }
        )*}
    };
}

dyn_service! {
    DynPd for Pd in pdpb;
    is_bootstrapped(IsBootstrappedRequest) -> IsBootstrappedResponse,
    alloc_id(AllocIdRequest) -> AllocIdResponse,
    get_store(GetStoreRequest) -> GetStoreResponse,
    get_all_stores(GetAllStoresRequest) -> GetAllStoresResponse,
    get_region_by_id(GetRegionByIdRequest) -> GetRegionResponse,
    get_region(GetRegionRequest) -> GetRegionResponse,
    scan_regions(ScanRegionsRequest) -> ScanRegionsResponse,
    ask_batch_split(AskBatchSplitRequest) -> AskBatchSplitResponse,
    report_batch_split(ReportBatchSplitRequest) -> ReportBatchSplitResponse,
    store_heartbeat(StoreHeartbeatRequest) -> StoreHeartbeatResponse,
    report_min_resolved_ts(ReportMinResolvedTsRequest) -> ReportMinResolvedTsResponse,
    get_min_ts(GetMinTsRequest) -> GetMinTsResponse,
    get_gc_safe_point(GetGcSafePointRequest) -> GetGcSafePointResponse,
}

dyn_service! {
    DynPlacement for Placement in internal;
    get_cluster_state(GetClusterStateRequest) -> GetClusterStateResponse,
    choose_api_mode(ChooseApiModeRequest) -> ChooseApiModeResponse,
    latch_key_mode(LatchKeyModeRequest) -> LatchKeyModeResponse,
    report_seen(ReportSeenRequest) -> ReportSeenResponse,
    join(JoinRequest) -> JoinResponse,
    stay(StayRequest) -> StayResponse,
    update_history(UpdateHistoryRequest) -> UpdateHistoryResponse,
    record_deletion(RecordDeletionRequest) -> RecordDeletionResponse,
    sync_safe_points(SyncSafePointsRequest) -> SyncSafePointsResponse,
    sync_settings(SyncSettingsRequest) -> SyncSettingsResponse,
    change_settings(ChangeSettingsRequest) -> ChangeSettingsResponse,
}
