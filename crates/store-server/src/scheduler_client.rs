//! A store's client for the scheduler. It covers registration, ID allocation, timestamps, the key
//! mode and heartbeats.
//!
//! [`SchedulerClient::Local`] calls a scheduler in the same process directly, and
//! [`SchedulerClient::Remote`] calls the scheduler over gRPC like any other client.
//!
//! Most reads and writes do not involve the scheduler. The main exceptions are:
//!
//! - A store's first write in an API v1 cluster, which pins the key mode.
//! - Transactional requests that need a fresh timestamp, either to validate the request's timestamp
//!   or to sync `max_ts` after a leader change.
//! - Requests from restricted callers, for which `kv/txn/guard.rs` fetches timestamps and looks up
//!   regions and stores.
//! - Lock waits, which look up the deadlock detector and the region of the lock's primary.
//! - Splits, which need IDs for the new regions.
//! - Deletions of transactional ranges, which the scheduler records for backups.
//!
//! These calls fail at once while probes show that the scheduler leader is unreachable.
//!
//! This file contains the individual calls. Background work is in the submodules: `heartbeats.rs`
//! sends heartbeats, `operators.rs` executes operator steps, and `registration.rs` registers the
//! store and renews the registration.

pub(crate) mod heartbeats;
pub(crate) mod operators;
pub(crate) mod registration;
pub(crate) mod settings;
#[cfg(test)]
mod tests;
pub(crate) mod unreported;
pub mod waiting;

use std::{sync::Arc, time::Duration};

use client::scheduler::{Reports, Scheduler, check, status_to_error};
use config::StartError;
use futures_util::{StreamExt, future::BoxFuture};
use proto::{internal, metapb, pdpb};
use rpc::{convert, local::LocalScheduler};
use runtime::{Clock as _, real::RealClock};
use scheduler::SplitIds;
use storage::{KeyModePinner, PinKeyModeFuture, TimestampFuture, TimestampOracle};
use tls::Security;
use tonic::{Status, codegen::BoxStream};
use transport::{AddressError, Addresses};
use types::{
    ApiMode, ClusterId, Code, FeatureLevel, HealthReport, KeyMode, PeerId, Region, RegionId, Seen,
    StoreId, TimeStamp,
    health::Eviction,
    safe_points::{KeyspaceSafePoints, SafePoints},
    timestamp::LOGICAL_BITS,
};

use crate::workers::throttle::allow_blocking;

/// The timeout for one scheduler request.
const TIMEOUT: Duration = Duration::from_secs(3);

/// An error from a scheduler request that failed or was rejected.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct SchedulerError {
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl SchedulerError {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> SchedulerError {
        SchedulerError { code, message: message.into() }
    }
}

impl From<client::Error> for SchedulerError {
    fn from(error: client::Error) -> SchedulerError {
        match error {
            client::Error::Scheduler { code, message } => SchedulerError { code, message },
            other => SchedulerError::new(other.code(), other.to_string()),
        }
    }
}

impl From<SchedulerError> for StartError {
    fn from(error: SchedulerError) -> StartError {
        StartError::new(error.code, error.message)
    }
}

impl From<Status> for SchedulerError {
    fn from(status: Status) -> SchedulerError {
        status_to_error(&status).into()
    }
}

/// Cluster-wide settings that the scheduler records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClusterState {
    pub(crate) cluster_id: ClusterId,
    pub(crate) api: ApiMode,
    /// True until the first store chooses an API mode. `api` is a placeholder in the meantime.
    pub(crate) is_api_undecided: bool,
    pub(crate) key_mode: Option<KeyMode>,
    /// True while the store must not cache `key_mode`.
    pub(crate) is_key_mode_releasing: bool,
    /// Whether no client has used the cluster lately.
    pub(crate) is_idle: bool,
    pub(crate) level: FeatureLevel,
}

/// The metadata that a store registers with the scheduler.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreMeta {
    pub(crate) id: StoreId,
    pub(crate) address: String,
    pub(crate) status_address: String,
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) start_timestamp_s: u64,
}

/// The statistics in a store heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreReport {
    pub(crate) store_id: StoreId,
    pub(crate) capacity: u64,
    pub(crate) available: u64,
    pub(crate) used: u64,
    pub(crate) regions: u32,
    pub(crate) start_timestamp_s: u64,
    /// Asks the scheduler not to move leaders or peers to this store.
    pub(crate) is_busy: bool,
    pub(crate) sending_snapshots: u32,
    pub(crate) receiving_snapshots: u32,
    pub(crate) applying_snapshots: u32,
    /// The traffic since the previous store heartbeat.
    pub(crate) traffic: raftstore::traffic::TrafficReport,
    pub(crate) health: HealthReport,
}

/// A client for the scheduler. Clones share the connection.
#[derive(Clone, Debug)]
pub enum SchedulerClient {
    /// A scheduler in this process, called directly.
    Local(Arc<LocalScheduler>),
    /// A scheduler in another process, called over gRPC.
    Remote(Arc<Scheduler>),
}

type Result<T, E = SchedulerError> = std::result::Result<T, E>;

/// Calls a PD RPC on the local or remote scheduler. Fills in the request header, and returns early
/// if the response header contains an error.
macro_rules! call_pd {
    ($client:ident.$call:ident($request:expr)) => {
        match &$client.leader_client()? {
            SchedulerClient::Local(local) => {
                let mut request = $request;
                request.header = local.header.clone();
                let response = local.pd.$call(request).await?;
                check(response.header.as_ref())?;
                response
            }
            SchedulerClient::Remote(scheduler) => {
                scheduler.unless_unreachable(scheduler.$call($request)).await?
            }
        }
    };
}

impl SchedulerClient {
    /// Creates a client for the scheduler at `endpoints`. The client connects on first use.
    ///
    /// # Errors
    /// Returns an error if an endpoint is not a valid address.
    pub fn remote(endpoints: &[String], security: &Security) -> Result<SchedulerClient> {
        let scheduler = Scheduler::with_security(endpoints, TIMEOUT, security.clone())?;
        Ok(SchedulerClient::Remote(Arc::new(scheduler)))
    }

    /// Returns the TLS settings for connections to stores.
    pub fn security(&self) -> &Security {
        match self {
            SchedulerClient::Local(local) => &local.security,
            SchedulerClient::Remote(scheduler) => scheduler.security(),
        }
    }

    /// Returns a client that can reach the scheduler leader. If the local scheduler member is not
    /// the leader, returns a remote client for the other members.
    pub fn leader_client(&self) -> Result<SchedulerClient> {
        let SchedulerClient::Local(local) = self else { return Ok(self.clone()) };
        if !matches!(local.scheduler.check_leader(), Err(scheduler::Error::NotLeader { .. })) {
            return Ok(self.clone());
        }

        if let Some(remote) = local.remote.get() {
            return Ok(SchedulerClient::Remote(Arc::clone(remote)));
        }
        let addresses = (local.addresses)();
        let security = local.security.clone();
        // Pin the cluster ID. If a member has moved, a scheduler of another cluster may now be
        // listening at its old address.
        let remote = Scheduler::with_security(addresses, TIMEOUT, security)?;
        let remote = Arc::new(remote.of_cluster(local.cluster_id));
        Ok(SchedulerClient::Remote(Arc::clone(local.remote.get_or_init(|| remote))))
    }

    /// Returns true if the scheduler leader responds, directly or through another member.
    pub(crate) async fn probe_leader(&self) -> bool {
        match self.leader_client() {
            Ok(SchedulerClient::Local(_)) => true,
            Ok(SchedulerClient::Remote(scheduler)) => scheduler.probe_leader().await,
            Err(_) => false,
        }
    }

    /// Returns true if another member forwards this store's calls to the scheduler leader.
    pub(crate) fn is_forwarded(&self) -> bool {
        matches!(self.leader_client(), Ok(SchedulerClient::Remote(remote)) if remote.is_forwarded())
    }

    /// Fetches the cluster-wide settings.
    pub(crate) async fn cluster_state(&self) -> Result<ClusterState> {
        self.report_activity(false).await
    }

    /// Says whether this store has had a request, and fetches the cluster-wide settings.
    pub(crate) async fn report_activity(&self, has_clients: bool) -> Result<ClusterState> {
        let state = match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                let request = internal::GetClusterStateRequest {
                    cluster_id: local.cluster_id.0,
                    has_clients,
                };
                local.internal.get_cluster_state(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.report_activity(has_clients).await?,
        };

        Ok(ClusterState {
            cluster_id: ClusterId(state.cluster_id),
            api: api_mode(state.api_mode)?,
            is_api_undecided: state.api_mode_undecided,
            key_mode: convert::key_mode(state.key_mode),
            is_key_mode_releasing: state.key_mode_releasing,
            is_idle: state.is_idle,
            level: FeatureLevel::from_wire(state.feature_level),
        })
    }

    /// Proposes `requested` as the API mode of an empty cluster. Returns the mode that the cluster
    /// has chosen.
    pub(crate) async fn choose_api_mode(&self, requested: ApiMode) -> Result<ApiMode> {
        let requested = convert::api_mode_to_proto(requested).into();
        let mut request = internal::ChooseApiModeRequest { cluster_id: 0, wanted: requested };
        let response = match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.choose_api_mode(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.choose_api_mode(request).await?,
        };
        api_mode(response.decided)
    }

    /// Returns true if the cluster has been bootstrapped with its first store. This call waits for an
    /// election, so that heartbeats resume as soon as there is a leader.
    pub(crate) async fn is_bootstrapped(&self) -> Result<bool> {
        let request = pdpb::IsBootstrappedRequest { header: None };
        if let SchedulerClient::Remote(scheduler) = self.leader_client()? {
            return Ok(scheduler.is_bootstrapped(request).await?.bootstrapped);
        }
        Ok(call_pd!(self.is_bootstrapped(request)).bootstrapped)
    }

    /// Allocates a unique ID.
    pub(crate) async fn alloc_id(&self) -> Result<u64> {
        Ok(call_pd!(self.alloc_id(pdpb::AllocIdRequest { header: None, count: 1 })).id)
    }

    /// Reports the highest IDs and timestamps that a store has seen.
    pub(crate) async fn report_seen(&self, store: StoreId, seen: &Seen) -> Result<()> {
        let mut request = convert::seen_to_proto(store, seen);
        request.clock_ms = Some(RealClock::new().wall_ms());
        match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.report_seen(request).await?;
            }
            SchedulerClient::Remote(scheduler) => {
                scheduler.report_seen(request).await?;
            }
        }
        Ok(())
    }

    /// Returns the address at which other stores can reach the store `id`.
    ///
    /// # Errors
    /// Returns `StoreRemoved` if the store is a tombstone, and `InvalidRequest` if there is no such
    /// store.
    pub(crate) async fn store_address(&self, id: StoreId) -> Result<String> {
        let response =
            call_pd!(self.get_store(pdpb::GetStoreRequest { header: None, store_id: id.0 }));
        let store = response.store.unwrap_or_default();
        if store.state() == metapb::StoreState::Tombstone {
            let message = format!("store {id} was removed from the cluster");
            return Err(SchedulerError::new(Code::StoreRemoved, message));
        }
        Ok(if store.peer_address.is_empty() { store.address } else { store.peer_address })
    }

    /// Fetches the scheduler's record of the region `id`.
    pub(crate) async fn region_by_id(&self, id: RegionId) -> Result<Option<Region>> {
        Ok(self.get_region_by_id(id).await?.region.map(convert::region))
    }

    /// Fetches the region `id`. If the scheduler does not know that ID, fetches the region that
    /// contains `start_key`, which may have absorbed the region.
    pub(crate) async fn region_or_successor(
        &self,
        id: RegionId,
        start_key: types::Bytes,
    ) -> Result<Option<Region>> {
        match self.region_by_id(id).await? {
            None => Ok(self.region_of(start_key).await?.region.map(convert::region)),
            found => Ok(found),
        }
    }

    /// Returns true if the scheduler knows the leader of the region `id`.
    pub(crate) async fn knows_leader(&self, id: RegionId) -> Result<bool> {
        Ok(self.get_region_by_id(id).await?.leader.is_some_and(|leader| leader.id != 0))
    }

    async fn get_region_by_id(&self, id: RegionId) -> Result<pdpb::GetRegionResponse> {
        let request =
            pdpb::GetRegionByIdRequest { header: None, region_id: id.0, need_buckets: false };
        Ok(call_pd!(self.get_region_by_id(request)))
    }

    /// Fetches the scheduler's record of the region that contains `stored_key`, with its leader.
    pub(crate) async fn region_of(
        &self,
        stored_key: types::Bytes,
    ) -> Result<pdpb::GetRegionResponse> {
        let request = pdpb::GetRegionRequest { region_key: stored_key, ..Default::default() };
        Ok(call_pd!(self.get_region(request)))
    }

    /// Fetches up to `limit` regions in key order, from the one that contains `start_key`.
    pub(crate) async fn scan_regions(
        &self,
        start_key: types::Bytes,
        limit: i32,
    ) -> Result<Vec<Region>> {
        let request = pdpb::ScanRegionsRequest { start_key, limit, ..Default::default() };
        let regions = call_pd!(self.scan_regions(request)).region_metas;
        Ok(regions.into_iter().map(convert::region).collect())
    }

    /// Returns the ID and address of every store that is not a tombstone.
    pub async fn stores(&self) -> Result<Vec<(StoreId, String)>> {
        let request = pdpb::GetAllStoresRequest { header: None, exclude_tombstone_stores: true };
        let stores = call_pd!(self.get_all_stores(request)).stores;
        Ok(stores.into_iter().map(|store| (StoreId(store.id), store.address)).collect())
    }

    /// Returns the number of stores that are neither removed nor being decommissioned.
    pub(crate) async fn serving_stores(&self) -> Result<usize> {
        let request = pdpb::GetAllStoresRequest { header: None, exclude_tombstone_stores: true };
        let stores = call_pd!(self.get_all_stores(request)).stores;
        Ok(stores.iter().filter(|store| store.state() == metapb::StoreState::Up).count())
    }

    /// Returns the origin of the data in `range`.
    pub(crate) async fn history(&self, range: &types::KeyRange) -> Result<scheduler::History> {
        let request = internal::UpdateHistoryRequest {
            start_key: range.start.clone(),
            end_key: range.end.clone(),
            ..Default::default()
        };
        let response = match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                let cluster_id = local.cluster_id.0;
                let request = internal::UpdateHistoryRequest { cluster_id, ..request };
                local.internal.update_history(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.update_history(request).await?,
        };
        Ok(scheduler::History {
            source_ts: TimeStamp(response.source_ts),
            start_ts: TimeStamp(response.start_ts),
        })
    }

    /// Records that a deletion of `range` runs during `period`.
    pub(crate) async fn record_deletion(
        &self,
        range: &types::KeyRange,
        period: [TimeStamp; 2],
    ) -> Result<()> {
        let [TimeStamp(start_ts), TimeStamp(end_ts)] = period;
        let types::KeyRange { start: start_key, end: end_key } = range.clone();
        let deletion = Some(internal::RangeDeletion { start_key, end_key, end_ts });
        let mut request = internal::RecordDeletionRequest { cluster_id: 0, start_ts, deletion };
        match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.record_deletion(request).await?;
            }
            SchedulerClient::Remote(scheduler) => {
                scheduler.record_deletion(request).await?;
            }
        }
        Ok(())
    }

    /// Returns the store that leads the first region, according to the scheduler.
    pub(crate) async fn first_region_leader(&self) -> Result<Option<StoreId>> {
        let request = pdpb::GetRegionRequest::default();
        let response = call_pd!(self.get_region(request));
        Ok(client::wire::leader(response.leader.as_ref()))
    }

    /// Allocates region and peer IDs for `count` new regions to be split from `region`. Each new
    /// region gets the same number of peers as `region`.
    pub(crate) async fn ask_batch_split(
        &self,
        region: &Region,
        count: u32,
    ) -> Result<Vec<SplitIds>> {
        let request = pdpb::AskBatchSplitRequest {
            region: Some(convert::region_to_proto(region)),
            split_count: count,
            ..pdpb::AskBatchSplitRequest::default()
        };
        let ids = |ids: pdpb::SplitId| SplitIds {
            region: RegionId(ids.new_region_id),
            peers: ids.new_peer_ids.into_iter().map(PeerId).collect(),
        };
        Ok(call_pd!(self.ask_batch_split(request)).ids.into_iter().map(ids).collect())
    }

    /// Reports the regions that resulted from a split, in key order. Once this call returns,
    /// clients can look up all of these regions in the scheduler.
    pub(crate) async fn report_batch_split(&self, regions: &[Region]) -> Result<()> {
        let regions = regions.iter().map(convert::region_to_proto).collect();
        call_pd!(self.report_batch_split(pdpb::ReportBatchSplitRequest { header: None, regions }));
        Ok(())
    }

    /// Sends a store heartbeat. Returns whether the store should keep its leaders.
    ///
    /// # Errors
    /// Returns `StoreRemoved` if the store has been permanently removed from the cluster.
    pub(crate) async fn report_store(&self, report: &StoreReport) -> Result<Eviction> {
        let totals = &report.traffic.totals;
        let stats = pdpb::StoreStats {
            store_id: report.store_id.0,
            capacity: report.capacity,
            available: report.available,
            used_size: report.used,
            region_count: report.regions,
            start_time: u32::try_from(report.start_timestamp_s).unwrap_or(u32::MAX),
            is_busy: report.is_busy,
            sending_snap_count: report.sending_snapshots,
            receiving_snap_count: report.receiving_snapshots,
            applying_snap_count: report.applying_snapshots,
            bytes_read: totals.bytes_read,
            keys_read: totals.keys_read,
            bytes_written: totals.bytes_written,
            keys_written: totals.keys_written,
            query_stats: Some(heartbeats::queries_to_proto(totals)),
            interval: Some(heartbeats::interval_to_proto(&report.traffic)),
            health: Some(convert::health::to_proto(&report.health)),
            ..pdpb::StoreStats::default()
        };

        let response = call_pd!(self.store_heartbeat(pdpb::StoreHeartbeatRequest {
            stats: Some(stats),
            ..pdpb::StoreHeartbeatRequest::default()
        }));
        Ok(Eviction { is_evicted: response.is_evicted, is_off: response.is_eviction_off })
    }

    /// Reports a store's resolved timestamp. The store has applied all commits at or below this
    /// timestamp.
    async fn report_resolved(&self, store: StoreId, ts: TimeStamp) -> Result<()> {
        call_pd!(self.report_min_resolved_ts(pdpb::ReportMinResolvedTsRequest {
            header: None,
            store_id: store.0,
            min_resolved_ts: ts.0,
        }));
        Ok(())
    }

    /// Opens a region heartbeat stream and returns the scheduler's responses. The request headers
    /// are filled in automatically.
    async fn open_heartbeats(
        &self,
        reports: Reports,
    ) -> Result<BoxStream<pdpb::RegionHeartbeatResponse>> {
        match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                let header = local.header.clone();
                let reports = reports().map(move |report| {
                    let header = header.clone();
                    Ok(pdpb::RegionHeartbeatRequest { header, ..report })
                });
                Ok((local.heartbeats)(reports.boxed()))
            }
            SchedulerClient::Remote(scheduler) => Ok(scheduler.region_heartbeat(reports).await?),
        }
    }

    /// Fetches a timestamp that is later than all timestamps issued so far.
    async fn timestamp_now(&self) -> Result<TimeStamp> {
        match call_pd!(self.get_min_ts(pdpb::GetMinTsRequest { header: None })).timestamp {
            Some(ts) => Ok(TimeStamp(((ts.physical as u64) << LOGICAL_BITS) + ts.logical as u64)),
            None => Err(SchedulerError::new(Code::Bug, "scheduler response contains no timestamp")),
        }
    }

    /// Fetches the GC safe point. No transaction may read below the safe point.
    pub(crate) async fn gc_safe_point(&self) -> Result<TimeStamp> {
        let request = pdpb::GetGcSafePointRequest { header: None };
        Ok(TimeStamp(call_pd!(self.get_gc_safe_point(request)).safe_point))
    }

    /// Reports the `known` safe points of keyspaces, and fetches all GC safe points.
    pub(crate) async fn sync_safe_points(&self, known: &KeyspaceSafePoints) -> Result<SafePoints> {
        let keyspaces = known.iter().map(|(id, ts)| (id, ts.0)).collect();
        let mut request = internal::SyncSafePointsRequest { cluster_id: 0, keyspaces };
        let response = match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.sync_safe_points(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.sync_safe_points(request).await?,
        };

        let keyspaces = response.keyspaces.into_iter().map(|(id, ts)| (id, TimeStamp(ts)));
        Ok(SafePoints { cluster: TimeStamp(response.cluster), keyspaces: keyspaces.collect() })
    }

    pub(crate) async fn request_key_mode_pin(&self, wanted: KeyMode) -> Result<KeyMode> {
        let response = match &self.leader_client()? {
            SchedulerClient::Local(local) => {
                let wanted = convert::key_mode_to_proto(Some(wanted)).into();
                let cluster_id = local.cluster_id.0;
                let request = internal::LatchKeyModeRequest { cluster_id, wanted };
                local.internal.latch_key_mode(request).await?
            }
            SchedulerClient::Remote(scheduler) => {
                scheduler.unless_unreachable(scheduler.pin_key_mode(wanted)).await?
            }
        };
        convert::key_mode(response.decided).ok_or_else(|| {
            SchedulerError::new(
                Code::Bug,
                "cannot pin the key mode: scheduler response contains no key mode",
            )
        })
    }
}

fn api_mode(mode: i32) -> Result<ApiMode> {
    convert::api_mode(mode).ok_or_else(|| {
        SchedulerError::new(
            Code::ApiVersionMismatch,
            format!("the cluster uses API mode {mode}, which this version does not support"),
        )
    })
}

impl Addresses for SchedulerClient {
    fn address(&self, store: StoreId) -> BoxFuture<'static, Result<String, AddressError>> {
        let scheduler = self.clone();
        Box::pin(async move {
            let address = scheduler.store_address(store).await;
            address.map_err(|error| AddressError::new(error.code, error.message))
        })
    }

    fn security(&self) -> Security {
        SchedulerClient::security(self).clone()
    }
}

impl TimestampOracle for SchedulerClient {
    fn timestamp(&self) -> TimestampFuture {
        let scheduler = self.clone();
        Box::pin(async move { scheduler.timestamp_now().await.map_err(|error| error.to_string()) })
    }

    fn run_blocking(&self, persist: &dyn Fn() -> storage::Result<()>) -> storage::Result<()> {
        allow_blocking(persist)
    }
}

impl KeyModePinner for SchedulerClient {
    fn pin_key_mode(&self, wanted: KeyMode) -> PinKeyModeFuture {
        let scheduler = self.clone();
        Box::pin(async move {
            scheduler.request_key_mode_pin(wanted).await.map_err(|error| error.to_string())
        })
    }
}

/// Converts a store's metadata to protobuf for registration.
pub(crate) fn store_to_proto(store: &StoreMeta) -> metapb::Store {
    metapb::Store {
        id: store.id.0,
        address: store.address.clone(),
        status_address: store.status_address.clone(),
        peer_address: store.address.clone(),
        version: rpc::TIKV_VERSION.to_owned(),
        git_hash: rpc::BINARY.to_owned(),
        labels: store
            .labels
            .iter()
            .map(|(key, value)| metapb::StoreLabel { key: key.clone(), value: value.clone() })
            .collect(),
        start_timestamp: i64::try_from(store.start_timestamp_s).unwrap_or_default(),
        node_state: metapb::NodeState::Serving.into(),
        ..metapb::Store::default()
    }
}
