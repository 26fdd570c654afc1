//! The handlers of the `pdpb.PD` RPCs. The longer handlers are in other files of this directory,
//! such as `gc.rs` and `splits.rs`.

use std::time::Duration;

use futures_util::{Stream, StreamExt};
use proto::{
    metapb,
    pdpb::{self, pd_server::Pd},
};
use rpc::{TIKV_VERSION, convert};
use scheduler::{ClusterConfig, Error, StoreFilter};
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};
use types::{KeyRange, RegionId, StoreId, TimeStamp};

use super::{
    Member, PdService, RpcResult,
    messages::{
        check_address, covers_ranges, leader_to_proto, node_state, operator_to_proto,
        region_to_proto, stats_from_proto, stats_to_proto, store_to_proto, timestamp_to_proto,
    },
    status,
};
use crate::service::urls;

/// How long `GetMembers` waits for a leader to be elected. This must be shorter than client-go's 3
/// s timeout for the call.
const LEADER_WAIT_MAX: Duration = Duration::from_millis(2500);

/// Implements RPCs by delegating to handlers in other files. A handler marked `(into_inner)`
/// receives only the message, without the request's metadata.
macro_rules! delegate {
    ($($rpc:ident($request:ident) -> $response:ident = $handler:ident $(($unwrap:ident))?;)*) => {$(
        async fn $rpc(&self, request: Request<pdpb::$request>) -> RpcResult<pdpb::$response> {
            self.$handler(request$(.$unwrap())?).await.map(Response::new)
        }
    )*};
}

impl Pd for PdService {
    delegate! {
        update_gc_safe_point(UpdateGcSafePointRequest) -> UpdateGcSafePointResponse = on_update_gc_safe_point(into_inner);
        get_gc_state(GetGcStateRequest) -> GetGcStateResponse = on_get_gc_state(into_inner);
        get_all_keyspaces_gc_states(GetAllKeyspacesGcStatesRequest) -> GetAllKeyspacesGcStatesResponse = on_get_all_gc_states(into_inner);
        advance_txn_safe_point(AdvanceTxnSafePointRequest) -> AdvanceTxnSafePointResponse = on_advance_txn_safe_point(into_inner);
        advance_gc_safe_point(AdvanceGcSafePointRequest) -> AdvanceGcSafePointResponse = on_advance_gc_safe_point(into_inner);
        set_gc_barrier(SetGcBarrierRequest) -> SetGcBarrierResponse = on_set_gc_barrier;
        delete_gc_barrier(DeleteGcBarrierRequest) -> DeleteGcBarrierResponse = on_delete_gc_barrier;
        set_global_gc_barrier(SetGlobalGcBarrierRequest) -> SetGlobalGcBarrierResponse = on_set_global_gc_barrier;
        delete_global_gc_barrier(DeleteGlobalGcBarrierRequest) -> DeleteGlobalGcBarrierResponse = on_delete_global_gc_barrier;
        update_service_gc_safe_point(UpdateServiceGcSafePointRequest) -> UpdateServiceGcSafePointResponse = on_update_service_gc_safe_point;
        get_external_timestamp(GetExternalTimestampRequest) -> GetExternalTimestampResponse = on_get_external_timestamp(into_inner);
        set_external_timestamp(SetExternalTimestampRequest) -> SetExternalTimestampResponse = on_set_external_timestamp(into_inner);
        store_global_config(StoreGlobalConfigRequest) -> StoreGlobalConfigResponse = on_store_global_config(into_inner);
        load_global_config(LoadGlobalConfigRequest) -> LoadGlobalConfigResponse = on_load_global_config(into_inner);
        ask_split(AskSplitRequest) -> AskSplitResponse = on_ask_split(into_inner);
        ask_batch_split(AskBatchSplitRequest) -> AskBatchSplitResponse = on_ask_batch_split(into_inner);
        report_split(ReportSplitRequest) -> ReportSplitResponse = on_report_split(into_inner);
        report_batch_split(ReportBatchSplitRequest) -> ReportBatchSplitResponse = on_report_batch_split(into_inner);
        split_regions(SplitRegionsRequest) -> SplitRegionsResponse = on_split_regions;
        scatter_region(ScatterRegionRequest) -> ScatterRegionResponse = on_scatter_region;
        split_and_scatter_regions(SplitAndScatterRegionsRequest) -> SplitAndScatterRegionsResponse = on_split_and_scatter_regions;
    }

    /// Returns the scheduler members and their leader.
    ///
    /// The cluster ID in the request header is not checked, because clients use this call to learn
    /// the cluster ID. The call waits for a live leader, because many clients give up or crash if
    /// the response has no leader or names a leader that is down.
    async fn get_members(
        &self,
        request: Request<pdpb::GetMembersRequest>,
    ) -> RpcResult<pdpb::GetMembersResponse> {
        let (members, leader) = self.members_within(LEADER_WAIT_MAX).await?;
        let leader = leader.as_ref().map(Member::to_proto);
        let mut response = pdpb::GetMembersResponse {
            header: self.header(),
            members: members.iter().map(Member::to_proto).collect(),
            leader: leader.clone(),
            etcd_leader: leader,
            ..pdpb::GetMembersResponse::default()
        };
        urls::rewrite_members(request.extensions(), &mut response);
        Ok(Response::new(response))
    }

    async fn get_cluster_info(
        &self,
        _: Request<pdpb::GetClusterInfoRequest>,
    ) -> RpcResult<pdpb::GetClusterInfoResponse> {
        Ok(Response::new(pdpb::GetClusterInfoResponse {
            header: self.header(),
            service_modes: vec![pdpb::ServiceMode::PdSvcMode.into()],
            tso_urls: Vec::new(),
        }))
    }

    async fn tso(
        &self,
        request: Request<Streaming<pdpb::TsoRequest>>,
    ) -> RpcResult<BoxStream<pdpb::TsoResponse>> {
        let this = self.clone();
        let responses = self.requests_until_drain_error(request).then(move |request| {
            let this = this.clone();
            async move { this.on_tso(request?).await }
        });
        Ok(Response::new(end_after_error(responses)))
    }

    async fn get_min_ts(
        &self,
        request: Request<pdpb::GetMinTsRequest>,
    ) -> RpcResult<pdpb::GetMinTsResponse> {
        self.check_header(&request.get_ref().header)?;
        let timestamp = self.scheduler.tso(1).await.map_err(status)?;
        Ok(Response::new(pdpb::GetMinTsResponse {
            header: self.header(),
            timestamp: Some(timestamp_to_proto(timestamp)),
        }))
    }

    async fn bootstrap(
        &self,
        request: Request<pdpb::BootstrapRequest>,
    ) -> RpcResult<pdpb::BootstrapResponse> {
        let request = request.into_inner();
        self.check_header(&request.header)?;
        let Some(store) = request.store else {
            return Err(Status::unknown("invalid request: the store is missing"));
        };
        check_address(&store)?;

        let store = convert::store_from_proto(store);
        let regions = request.region.map(convert::region);
        let regions: Vec<_> = regions.into_iter().collect();
        let config = self.initial_config();

        let bootstrapped = self.scheduler.run(move |scheduler, _| {
            let bootstrapped = scheduler.bootstrap(store, regions, scheduler.api_mode())?;
            let configured = scheduler.put_cluster_config(config)?;
            Ok(scheduler::Response { value: (), after: bootstrapped.after.max(configured.after) })
        });
        let header = self.header_of(bootstrapped.await)?;
        Ok(Response::new(pdpb::BootstrapResponse { header, ..pdpb::BootstrapResponse::default() }))
    }

    async fn is_bootstrapped(
        &self,
        request: Request<pdpb::IsBootstrappedRequest>,
    ) -> RpcResult<pdpb::IsBootstrappedResponse> {
        self.check_header(&request.get_ref().header)?;
        let bootstrapped = self.run(|scheduler, _| Ok(scheduler.is_bootstrapped())).await?;
        Ok(Response::new(pdpb::IsBootstrappedResponse { header: self.header(), bootstrapped }))
    }

    async fn alloc_id(
        &self,
        request: Request<pdpb::AllocIdRequest>,
    ) -> RpcResult<pdpb::AllocIdResponse> {
        let request = request.into_inner();
        self.check_header(&request.header)?;
        let ids = self
            .scheduler
            .run_after_recovery(|scheduler, _| scheduler.alloc_id(request.count))
            .await;
        let ids = ids.map_err(status)?;
        let count = u32::try_from(ids.last - ids.first + 1).unwrap_or(u32::MAX);
        Ok(Response::new(pdpb::AllocIdResponse { header: self.header(), id: ids.last, count }))
    }

    async fn put_store(
        &self,
        request: Request<pdpb::PutStoreRequest>,
    ) -> RpcResult<pdpb::PutStoreResponse> {
        let request = request.into_inner();
        self.check_header(&request.header)?;
        let Some(store) = request.store else {
            return Err(Status::unknown("invalid put store request: the store is missing"));
        };
        check_address(&store)?;
        let store = convert::store_from_proto(store);
        let header = self
            .header_of(self.scheduler.run(move |scheduler, _| scheduler.put_store(store)).await)?;
        Ok(Response::new(pdpb::PutStoreResponse { header, ..pdpb::PutStoreResponse::default() }))
    }

    async fn get_store(
        &self,
        request: Request<pdpb::GetStoreRequest>,
    ) -> RpcResult<pdpb::GetStoreResponse> {
        let request = request.into_inner();
        self.check_header(&request.header)?;

        let id = StoreId(request.store_id);
        let found = self.scheduler.run(move |scheduler, _| scheduler.get_store(id)).await;
        match found {
            Ok(info) => Ok(Response::new(pdpb::GetStoreResponse {
                header: self.header(),
                stats: Some(stats_to_proto(&info)),
                store: Some(store_to_proto(info)),
            })),
            Err(error) => {
                let header = match error {
                    // PD has no error type for this case, but reports it in the header.
                    Error::StoreNotFound { .. } => {
                        let message = format!("{error} [{}]", error.code());
                        self.error_header(pdpb::ErrorType::Unknown, message)
                    }
                    error => self.header_of(Err(error))?,
                };
                Ok(Response::new(pdpb::GetStoreResponse {
                    header,
                    ..pdpb::GetStoreResponse::default()
                }))
            }
        }
    }

    async fn get_all_stores(
        &self,
        request: Request<pdpb::GetAllStoresRequest>,
    ) -> RpcResult<pdpb::GetAllStoresResponse> {
        let request = request.into_inner();
        self.check_header(&request.header)?;
        super::reject_br(request.header.as_ref())?;

        let filter = if request.exclude_tombstone_stores {
            StoreFilter::ExceptTombstone
        } else {
            StoreFilter::All
        };
        let found = self.scheduler.run(move |scheduler, _| scheduler.all_stores(filter)).await;
        let (header, stores) = self.split_result(found)?;
        let stores = stores.into_iter().map(store_to_proto).collect();
        Ok(Response::new(pdpb::GetAllStoresResponse { header, stores }))
    }

    async fn store_heartbeat(
        &self,
        request: Request<pdpb::StoreHeartbeatRequest>,
    ) -> RpcResult<pdpb::StoreHeartbeatResponse> {
        let request = request.into_inner();
        self.check_header(&request.header)?;
        let Some(stats) = request.stats else {
            return Err(Status::unknown("invalid store heartbeat: the store stats are missing"));
        };

        let id = StoreId(stats.store_id);
        let stats = stats_from_proto(&stats);
        let result = self.scheduler.run(move |scheduler, now| {
            let result = scheduler.store_heartbeat(now, stats)?;
            let known = scheduler.get_store(id)?;
            Ok(scheduler::Response {
                value: (Some(known.value), scheduler.eviction(id)),
                after: result.after.max(known.after),
            })
        });
        let (header, (known, eviction)) = self.split_result(result.await)?;

        let state = known.map(|known| node_state(known.store.state)).unwrap_or_default();
        Ok(Response::new(pdpb::StoreHeartbeatResponse {
            header,
            cluster_version: TIKV_VERSION.to_owned(),
            state: state.into(),
            is_evicted: eviction.is_evicted,
            is_eviction_off: eviction.is_off,
            ..pdpb::StoreHeartbeatResponse::default()
        }))
    }

    async fn report_min_resolved_ts(
        &self,
        request: Request<pdpb::ReportMinResolvedTsRequest>,
    ) -> RpcResult<pdpb::ReportMinResolvedTsResponse> {
        let request = request.into_inner();
        self.check_header(&request.header)?;
        let id = StoreId(request.store_id);
        let ts = TimeStamp(request.min_resolved_ts);
        let result =
            self.scheduler.run(move |scheduler, _| scheduler.set_store_resolved_ts(id, ts)).await;
        let header = self.header_of(result)?;
        Ok(Response::new(pdpb::ReportMinResolvedTsResponse { header }))
    }

    /// Serves a region heartbeat stream. Heartbeats are not acknowledged individually (see
    /// `heartbeats.rs`).
    async fn region_heartbeat(
        &self,
        request: Request<Streaming<pdpb::RegionHeartbeatRequest>>,
    ) -> RpcResult<BoxStream<pdpb::RegionHeartbeatResponse>> {
        // A store treats a successfully opened stream as proof that it has found the scheduler
        // leader. A follower must therefore reject the call up front, rather than accept the stream
        // and then end it with an error.
        self.scheduler.check_leader().map_err(status)?;
        let reports = self.requests(request);
        Ok(Response::new(end_after_error(self.serve_heartbeats(reports))))
    }

    async fn get_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        let (metadata, _, request) = request.into_parts();
        self.check_header(&request.header)?;
        let key = request.region_key;
        self.to_region_response(
            self.find(&metadata, move |scheduler| scheduler.get_region(&key)).await?,
        )
    }

    async fn get_prev_region(
        &self,
        request: Request<pdpb::GetRegionRequest>,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        let (metadata, _, request) = request.into_parts();
        self.check_header(&request.header)?;
        let key = request.region_key;
        self.to_region_response(
            self.find(&metadata, move |scheduler| scheduler.get_prev_region(&key)).await?,
        )
    }

    async fn get_region_by_id(
        &self,
        request: Request<pdpb::GetRegionByIdRequest>,
    ) -> RpcResult<pdpb::GetRegionResponse> {
        let (metadata, _, request) = request.into_parts();
        self.check_header(&request.header)?;
        let id = RegionId(request.region_id);
        self.to_region_response(
            self.find(&metadata, move |scheduler| scheduler.get_region_by_id(id)).await?,
        )
    }

    async fn query_region(
        &self,
        request: Request<Streaming<pdpb::QueryRegionRequest>>,
    ) -> RpcResult<BoxStream<pdpb::QueryRegionResponse>> {
        let this = self.clone();
        let responses = self.requests_until_drain_error(request).then(move |request| {
            let this = this.clone();
            async move { this.on_query_region(request?).await }
        });
        Ok(Response::new(end_after_error(responses)))
    }

    async fn scan_regions(
        &self,
        request: Request<pdpb::ScanRegionsRequest>,
    ) -> RpcResult<pdpb::ScanRegionsResponse> {
        let (metadata, _, request) = request.into_parts();
        self.check_header(&request.header)?;
        let range = KeyRange { start: request.start_key, end: request.end_key };
        let limit = scan_limit(request.limit);
        let scan = || async {
            let (header, regions) = self.scan(&metadata, vec![range.clone()], limit).await?;
            // Fill in `regions` as well as the older `region_metas` and `leaders` fields, because
            // different client versions read different fields.
            Ok(pdpb::ScanRegionsResponse {
                header,
                region_metas: regions
                    .iter()
                    .map(|info| convert::region_to_proto(&info.region))
                    .collect(),
                leaders: regions
                    .iter()
                    .map(|info| leader_to_proto(info).unwrap_or_default())
                    .collect(),
                regions: regions.iter().map(|info| region_to_proto(info)).collect(),
            })
        };
        self.within_quota(scan).await
    }

    async fn batch_scan_regions(
        &self,
        request: Request<pdpb::BatchScanRegionsRequest>,
    ) -> RpcResult<pdpb::BatchScanRegionsResponse> {
        let (metadata, _, request) = request.into_parts();
        self.check_header(&request.header)?;

        let ranges: Vec<KeyRange> = request
            .ranges
            .into_iter()
            .map(|range| KeyRange { start: range.start_key, end: range.end_key })
            .collect();
        let limit = scan_limit(request.limit);
        let scan = || async {
            let (header, regions) = self.scan(&metadata, ranges.clone(), limit).await?;

            let is_ok = header.as_ref().is_some_and(|header| header.error.is_none());
            if is_ok && request.contain_all_key_range && !covers_ranges(&regions, &ranges, limit) {
                let reason = "the known regions do not cover all requested key ranges";
                let header =
                    self.error_header(pdpb::ErrorType::RegionsNotContainAllKeyRange, reason);
                return Ok(pdpb::BatchScanRegionsResponse { header, regions: vec![] });
            }

            let regions = regions.iter().map(|info| region_to_proto(info)).collect();
            Ok(pdpb::BatchScanRegionsResponse { header, regions })
        };
        self.within_quota(scan).await
    }

    async fn get_cluster_config(
        &self,
        request: Request<pdpb::GetClusterConfigRequest>,
    ) -> RpcResult<pdpb::GetClusterConfigResponse> {
        self.check_header(&request.get_ref().header)?;
        let found = self.scheduler.run(|scheduler, _| scheduler.cluster_config()).await;
        let (header, config) = self.split_result(found)?;
        let cluster =
            metapb::Cluster { id: self.cluster_id.0, max_peer_count: config.max_peer_count };
        Ok(Response::new(pdpb::GetClusterConfigResponse { header, cluster: Some(cluster) }))
    }

    async fn put_cluster_config(
        &self,
        request: Request<pdpb::PutClusterConfigRequest>,
    ) -> RpcResult<pdpb::PutClusterConfigResponse> {
        let request = request.into_inner();
        self.check_header(&request.header)?;
        let Some(cluster) = request.cluster else {
            return Err(Status::unknown(
                "invalid put cluster config request: the cluster is missing",
            ));
        };
        self.check_cluster(cluster.id)?;
        let config = ClusterConfig { max_peer_count: cluster.max_peer_count };
        let header = self.header_of(
            self.scheduler.run(move |scheduler, _| scheduler.put_cluster_config(config)).await,
        )?;
        Ok(Response::new(pdpb::PutClusterConfigResponse { header }))
    }

    async fn get_gc_safe_point(
        &self,
        request: Request<pdpb::GetGcSafePointRequest>,
    ) -> RpcResult<pdpb::GetGcSafePointResponse> {
        self.check_header(&request.get_ref().header)?;
        let (header, safe_point) =
            self.split_result(self.scheduler.run(|scheduler, _| scheduler.gc_safe_point()).await)?;
        Ok(Response::new(pdpb::GetGcSafePointResponse { header, safe_point: safe_point.0 }))
    }

    async fn get_operator(
        &self,
        request: Request<pdpb::GetOperatorRequest>,
    ) -> RpcResult<pdpb::GetOperatorResponse> {
        let request = request.into_inner();
        self.check_header(&request.header)?;

        let region = RegionId(request.region_id);
        let header = match self.scheduler.run(move |scheduler, _| scheduler.operator(region)).await
        {
            Ok(info) => {
                let header = self.header();
                let response = pdpb::GetOperatorResponse { header, ..operator_to_proto(info) };
                return Ok(Response::new(response));
            }
            Err(Error::OperatorNotFound { .. }) => {
                self.error_header(pdpb::ErrorType::RegionNotFound, "Not Found")
            }
            Err(error) => self.header_of(Err(error))?,
        };

        let region_id = region.0;
        Ok(Response::new(pdpb::GetOperatorResponse { header, region_id, ..Default::default() }))
    }

    /// Always reports that no snapshot recovery is in progress, because tinykv does not support
    /// that PD feature. The RPC is implemented because TiKV calls it at startup.
    async fn is_snapshot_recovering(
        &self,
        request: Request<pdpb::IsSnapshotRecoveringRequest>,
    ) -> RpcResult<pdpb::IsSnapshotRecoveringResponse> {
        self.check_header(&request.get_ref().header)?;
        let header = self.header();
        let marked = false;
        Ok(Response::new(pdpb::IsSnapshotRecoveringResponse { header, marked }))
    }
}

/// Wraps a stream so that it ends after its first error, as gRPC requires.
fn end_after_error<T: Send + 'static>(
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
) -> BoxStream<T> {
    Box::pin(responses.scan(false, |has_failed, response| {
        let item = (!*has_failed).then_some(response);
        *has_failed |= item.as_ref().is_some_and(Result::is_err);
        std::future::ready(item)
    }))
}

/// Converts a request's scan limit to the core's form, in which 0 means no limit. A negative limit
/// also means no limit.
fn scan_limit(limit: i32) -> usize {
    usize::try_from(limit).unwrap_or(0)
}
