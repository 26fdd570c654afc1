//! What a store asks of the scheduler: its place in the cluster, ids, the key mode; and what it reports.
//!
//! Two ways to the same services: [`SchedulerClient::Local`] calls those of this process, [`SchedulerClient::Remote`] asks as every
//! client does. A store never waits for the scheduler to serve data, with one exception: the very first write of a
//! cluster in API mode v1, which latches the key mode.
//!
//! Questions are here; what goes on by itself is beside: `heartbeats.rs` keeps the scheduler informed, `operators.rs` does
//! what it wants done, `registration.rs` takes and keeps the store's place.

pub(crate) mod heartbeats;
pub(crate) mod operators;
pub(crate) mod registration;
#[cfg(test)]
mod tests;
pub(crate) mod unreported;
pub mod waiting;

use std::{sync::Arc, time::Duration};

use client::scheduler::{Reports, Scheduler, check, refusal};
use config::StartError;
use futures_util::{StreamExt, future::BoxFuture};
use proto::{internal, metapb, pdpb};
use rpc::{convert, local::LocalScheduler};
use scheduler::SplitIds;
use storage::{Asking, KeyModeLatch, Latching, Timestamps};
use tls::Security;
use tonic::{Status, codegen::BoxStream};
use types::{
    ApiMode, ClusterId, Code, FeatureLevel, KeyMode, PeerId, Region, RegionId, Seen, StoreId,
    TimeStamp, timestamp::LOGICAL_BITS,
};

use crate::transport::Addresses;

/// How long one question to the scheduler may take.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Why the scheduler did not answer, or said no.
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
        refusal(&status).into()
    }
}

/// What is fixed or latched for the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClusterState {
    pub(crate) cluster_id: ClusterId,
    pub(crate) api: ApiMode,
    /// `api` is a placeholder until the first store chooses a mode.
    pub(crate) is_api_undecided: bool,
    pub(crate) key_mode: Option<KeyMode>,
    pub(crate) level: FeatureLevel,
}

/// What a store says of itself when it joins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreMeta {
    pub(crate) id: StoreId,
    pub(crate) address: String,
    pub(crate) status_address: String,
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) start_timestamp_s: u64,
}

/// What a store reports of itself now and then.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct StoreReport {
    pub(crate) store_id: StoreId,
    pub(crate) capacity: u64,
    pub(crate) available: u64,
    pub(crate) used: u64,
    pub(crate) regions: u32,
    pub(crate) start_timestamp_s: u64,
    /// Whether it wants to be left alone.
    pub(crate) is_busy: bool,
    pub(crate) sending_snapshots: u32,
    pub(crate) receiving_snapshots: u32,
    pub(crate) applying_snapshots: u32,
}

/// A way to the scheduler. Clones share it.
#[derive(Clone, Debug)]
pub enum SchedulerClient {
    /// The scheduler of this process: its services, called without a network.
    Local(Arc<LocalScheduler>),
    /// A scheduler elsewhere.
    Remote(Arc<Scheduler>),
}

type Result<T, E = SchedulerError> = std::result::Result<T, E>;

/// Asks one of PD's calls, here or elsewhere. The header of the request is filled in, and one that refuses is an error.
macro_rules! ask {
    ($placement:ident.$call:ident($request:expr)) => {
        match &$placement.way()? {
            SchedulerClient::Local(local) => {
                let mut request = $request;
                request.header = local.header.clone();
                let answer = local.pd.$call(request).await?;
                check(answer.header.as_ref())?;
                answer
            }
            SchedulerClient::Remote(scheduler) => scheduler.$call($request).await?,
        }
    };
}

impl SchedulerClient {
    /// The scheduler behind `endpoints`. Dials nobody yet.
    ///
    /// # Errors
    /// An address that is none.
    pub fn remote(endpoints: &[String], security: &Security) -> Result<SchedulerClient> {
        let scheduler = Scheduler::with_security(endpoints, TIMEOUT, security.clone())?;
        Ok(SchedulerClient::Remote(Arc::new(scheduler)))
    }

    /// How stores are dialled.
    pub fn security(&self) -> &Security {
        match self {
            SchedulerClient::Local(local) => &local.security,
            SchedulerClient::Remote(scheduler) => scheduler.security(),
        }
    }

    /// The way to the leader, as far as that is known here.
    pub(super) fn way(&self) -> Result<SchedulerClient> {
        let SchedulerClient::Local(local) = self else { return Ok(self.clone()) };
        if !matches!(local.scheduler.check_leads(), Err(scheduler::Error::NotLeader { .. })) {
            return Ok(self.clone());
        }
        if let Some(others) = local.others.get() {
            return Ok(SchedulerClient::Remote(Arc::clone(others)));
        }
        let (addresses, security) = ((local.addresses)(), local.security.clone());
        // After a move, another cluster may be using a member's old address.
        let others = Scheduler::with_security(addresses, TIMEOUT, security)?;
        let others = Arc::new(others.of_cluster(local.cluster_id));
        Ok(SchedulerClient::Remote(Arc::clone(local.others.get_or_init(|| others))))
    }

    /// What is fixed or latched for the whole cluster.
    pub(crate) async fn cluster_state(&self) -> Result<ClusterState> {
        let state = match &self.way()? {
            SchedulerClient::Local(local) => {
                let request = internal::GetClusterStateRequest { cluster_id: local.cluster_id.0 };
                local.internal.get_cluster_state(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.get_cluster_state().await?,
        };
        let (api, is_api_undecided) = (api_mode(state.api_mode)?, state.api_mode_undecided);
        let key_mode = convert::key_mode(state.key_mode);
        let level = FeatureLevel::from_wire(state.feature_level);
        Ok(ClusterState {
            cluster_id: ClusterId(state.cluster_id),
            api,
            is_api_undecided,
            key_mode,
            level,
        })
    }

    /// Asks for `wanted` as the API mode of an empty cluster. Returns the cluster's mode.
    pub(crate) async fn choose_api_mode(&self, wanted: ApiMode) -> Result<ApiMode> {
        let wanted = convert::api_mode_to_proto(wanted).into();
        let mut request = internal::ChooseApiModeRequest { cluster_id: 0, wanted };
        let response = match &self.way()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.choose_api_mode(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.choose_api_mode(request).await?,
        };
        api_mode(response.decided)
    }

    /// Whether the cluster has a store already.
    pub(crate) async fn is_bootstrapped(&self) -> Result<bool> {
        let request = pdpb::IsBootstrappedRequest { header: None };
        Ok(ask!(self.is_bootstrapped(request)).bootstrapped)
    }

    /// An id that nobody else has or will have.
    pub(crate) async fn alloc_id(&self) -> Result<u64> {
        Ok(ask!(self.alloc_id(pdpb::AllocIdRequest { header: None, count: 1 })).id)
    }

    /// Makes `store` the first one of a new cluster. `false`: somebody else was first.
    ///
    /// PD's request has room for one region over all keys. Several are reported as if they had been one before; if that
    /// fails they are known once their leaders report.
    pub(crate) async fn bootstrap(&self, store: &StoreMeta, regions: &[Region]) -> Result<bool> {
        let region = match regions {
            [region] => Some(region),
            _ => None,
        };
        let request = pdpb::BootstrapRequest {
            header: None,
            store: Some(store_to_proto(store)),
            region: region.map(convert::region_to_proto),
        };
        let begun: Result<()> = async {
            ask!(self.bootstrap(request));
            Ok(())
        }
        .await;
        match begun {
            Err(error) if error.code == Code::AlreadyBootstrapped => return Ok(false),
            begun => begun?,
        }
        if region.is_none() && !regions.is_empty() {
            self.report_batch_split(regions).await?;
        }
        Ok(true)
    }

    /// Makes `store` known, or its new address.
    pub(crate) async fn put_store(&self, store: &StoreMeta) -> Result<()> {
        let store = Some(store_to_proto(store));
        ask!(self.put_store(pdpb::PutStoreRequest { header: None, store }));
        Ok(())
    }

    /// Says what a store has seen of ids and timestamps. A scheduler that does not ask for it hears nothing.
    pub(crate) async fn report_seen(&self, store: StoreId, seen: &Seen) -> Result<()> {
        let mut request = convert::seen_to_proto(store, seen);
        match &self.way()? {
            SchedulerClient::Local(local) => {
                request.cluster_id = local.cluster_id.0;
                local.internal.report_seen(request).await?;
            }
            SchedulerClient::Remote(scheduler) => match scheduler.report_seen(request).await {
                // One of the first release, or a PD.
                Err(error) if error.code() == Code::Unsupported => {}
                reported => drop(reported?),
            },
        }
        Ok(())
    }

    /// Where other stores reach a store.
    ///
    /// # Errors
    /// `StoreRemoved`: it is gone for good. `InvalidRequest`: there is none with that id.
    pub(crate) async fn store_address(&self, id: StoreId) -> Result<String> {
        let answer = ask!(self.get_store(pdpb::GetStoreRequest { header: None, store_id: id.0 }));
        let store = answer.store.unwrap_or_default();
        if store.state() == metapb::StoreState::Tombstone {
            let message = format!("store {id} was removed from the cluster");
            return Err(SchedulerError::new(Code::StoreRemoved, message));
        }
        Ok(if store.peer_address.is_empty() { store.address } else { store.peer_address })
    }

    /// The region with that id, as the scheduler knows it.
    pub(crate) async fn region_by_id(&self, id: RegionId) -> Result<Option<Region>> {
        Ok(self.get_region_by_id(id).await?.region.map(convert::region))
    }

    /// Whether the scheduler knows who leads a region.
    pub(crate) async fn knows_leader(&self, id: RegionId) -> Result<bool> {
        Ok(self.get_region_by_id(id).await?.leader.is_some_and(|leader| leader.id != 0))
    }

    async fn get_region_by_id(&self, id: RegionId) -> Result<pdpb::GetRegionResponse> {
        let (region_id, need_buckets) = (id.0, false);
        let request = pdpb::GetRegionByIdRequest { header: None, region_id, need_buckets };
        Ok(ask!(self.get_region_by_id(request)))
    }

    /// The region that contains `stored_key` and its leader, as the scheduler knows them.
    pub(crate) async fn region_of(
        &self,
        stored_key: types::Bytes,
    ) -> Result<pdpb::GetRegionResponse> {
        let request = pdpb::GetRegionRequest { region_key: stored_key, ..Default::default() };
        Ok(ask!(self.get_region(request)))
    }

    /// The id and address of every store that is not a tombstone.
    pub async fn stores(&self) -> Result<Vec<(StoreId, String)>> {
        let request = pdpb::GetAllStoresRequest { header: None, exclude_tombstone_stores: true };
        let stores = ask!(self.get_all_stores(request)).stores;
        Ok(stores.into_iter().map(|store| (StoreId(store.id), store.address)).collect())
    }

    /// The store that leads the region with the first key, as the scheduler knows it.
    pub(crate) async fn first_leader(&self) -> Result<Option<StoreId>> {
        let request = pdpb::GetRegionRequest::default();
        let answer = ask!(self.get_region(request));
        Ok(client::wire::leader(answer.leader.as_ref()))
    }

    /// Ids for `count` regions that are to be split off `region`, each with as many peers.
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
        Ok(ask!(self.ask_batch_split(request)).ids.into_iter().map(ids).collect())
    }

    /// Says what a region was split into, in key order. Once this returns clients find all of them at the scheduler.
    pub(crate) async fn report_batch_split(&self, regions: &[Region]) -> Result<()> {
        let regions = regions.iter().map(convert::region_to_proto).collect();
        ask!(self.report_batch_split(pdpb::ReportBatchSplitRequest { header: None, regions }));
        Ok(())
    }

    /// A store heartbeat.
    ///
    /// # Errors
    /// `StoreRemoved`: the store is gone for good, and has no business in the cluster any more.
    pub(crate) async fn report_store(&self, report: &StoreReport) -> Result<()> {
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
            ..pdpb::StoreStats::default()
        };
        ask!(self.store_heartbeat(pdpb::StoreHeartbeatRequest {
            stats: Some(stats),
            ..pdpb::StoreHeartbeatRequest::default()
        }));
        Ok(())
    }

    /// Says up to where a store knows all commits.
    ///
    /// # Errors
    /// `Unsupported`: the scheduler is of the first release, and does not want to know.
    async fn report_resolved(&self, store: StoreId, ts: TimeStamp) -> Result<()> {
        let (store_id, min_resolved_ts) = (store.0, ts.0);
        ask!(self.report_min_resolved_ts(pdpb::ReportMinResolvedTsRequest {
            header: None,
            store_id,
            min_resolved_ts,
        }));
        Ok(())
    }

    /// Opens a stream of region heartbeats, to which this adds the headers; returns what the scheduler says on it.
    async fn open_heartbeats(
        &self,
        reports: Reports,
    ) -> Result<BoxStream<pdpb::RegionHeartbeatResponse>> {
        match &self.way()? {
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

    /// A timestamp that is later than all that were given out.
    async fn timestamp_now(&self) -> Result<TimeStamp> {
        match ask!(self.get_min_ts(pdpb::GetMinTsRequest { header: None })).timestamp {
            Some(ts) => Ok(TimeStamp(((ts.physical as u64) << LOGICAL_BITS) + ts.logical as u64)),
            None => Err(SchedulerError::new(Code::Bug, "the scheduler gave no timestamp")),
        }
    }

    /// The GC safe point: nobody reads below it any more.
    pub(crate) async fn gc_safe_point(&self) -> Result<TimeStamp> {
        let request = pdpb::GetGcSafePointRequest { header: None };
        Ok(TimeStamp(ask!(self.get_gc_safe_point(request)).safe_point))
    }

    async fn latch_key_mode(&self, wanted: KeyMode) -> Result<KeyMode> {
        let answer = match &self.way()? {
            SchedulerClient::Local(local) => {
                let wanted = convert::key_mode_to_proto(Some(wanted)).into();
                let cluster_id = local.cluster_id.0;
                let request = internal::LatchKeyModeRequest { cluster_id, wanted };
                local.internal.latch_key_mode(request).await?
            }
            SchedulerClient::Remote(scheduler) => scheduler.latch_key_mode(wanted).await?,
        };
        convert::key_mode(answer.decided).ok_or_else(|| {
            SchedulerError::new(
                Code::Bug,
                "the scheduler latched no key mode although it was asked to",
            )
        })
    }
}

fn api_mode(mode: i32) -> Result<ApiMode> {
    convert::api_mode(mode).ok_or_else(|| {
        SchedulerError::new(
            Code::ApiVersionMismatch,
            "the cluster has an API mode that this version does not know",
        )
    })
}

impl Addresses for SchedulerClient {
    fn address(&self, store: StoreId) -> BoxFuture<'static, Result<String>> {
        let placement = self.clone();
        Box::pin(async move { placement.store_address(store).await })
    }

    fn security(&self) -> Security {
        SchedulerClient::security(self).clone()
    }
}

impl Timestamps for SchedulerClient {
    fn timestamp(&self) -> Asking {
        let placement = self.clone();
        Box::pin(async move { placement.timestamp_now().await.map_err(|error| error.to_string()) })
    }
}

impl KeyModeLatch for SchedulerClient {
    fn latch(&self, wanted: KeyMode) -> Latching {
        let placement = self.clone();
        Box::pin(async move {
            placement.latch_key_mode(wanted).await.map_err(|error| error.to_string())
        })
    }
}

/// A store, as it registers.
pub(crate) fn store_to_proto(store: &StoreMeta) -> metapb::Store {
    metapb::Store {
        id: store.id.0,
        address: store.address.clone(),
        status_address: store.status_address.clone(),
        peer_address: store.address.clone(),
        version: rpc::TIKV_VERSION.to_owned(),
        git_hash: concat!("tinykv-", env!("CARGO_PKG_VERSION")).to_owned(),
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
