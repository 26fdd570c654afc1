//! The `tinykv.internal.Console` service, from which the other members get this member's records
//! and the state that only the leader has.

use std::time::Duration;

use client::wire;
use proto::internal::{
    GetReportRequest, LeaderReport, ListRegionsRequest, NodeSecurity, NodeUsage, ProbeRequest,
    RegionPage, ReportedOperator, ReportedRegion, ReportedStore, SyncRequest, SyncResponse,
    console_server::Console,
};
use rpc::monitoring::{health::node_security, usage::UsageMeter};
use scheduler::{LogPosition, Now, Scheduler, StoreFilter, StoreInfo};
use scheduler_server::web::{PdService, status};
use tonic::{Request, Response, Status};
use types::{Bytes, FeatureLevel, KeyRange, Peer};

use crate::collector::recorder::Recorder;

/// The number of regions that are read while the scheduler's lock is held once. Timestamp requests
/// can run between two batches.
pub(crate) const BATCH_REGIONS: usize = 1024;

/// Implements `tinykv.internal.Console`.
#[derive(Clone, Debug)]
pub(crate) struct ConsoleService {
    pub(crate) pd: PdService,
    /// This member's records, or `None` if its dashboard is off.
    pub(crate) recorder: Option<Recorder>,
    pub(crate) usage: UsageMeter,
}

impl ConsoleService {
    /// Returns the regions from `start` according to this member, even if it is a follower. A
    /// follower has no statistics.
    pub(crate) fn local_regions(&self, start: Bytes) -> Result<RegionPage, Status> {
        let range = KeyRange { start, end: Bytes::new() };
        let batch = self.pd.scheduler().inspect(|member| {
            let scheduler = member.state();
            let regions = scheduler.scan_regions(&range, BATCH_REGIONS).map(|found| found.value);
            let regions = regions.unwrap_or_default().into_iter();
            regions.map(|info| (scheduler.region_traffic(info.region.id), info)).collect::<Vec<_>>()
        });

        let regions = batch.map_err(status)?.into_iter().map(|(traffic, info)| {
            let down = |(peer, _): &(Peer, u64)| wire::peer_to_proto(peer);
            ReportedRegion {
                region: Some(wire::region_to_proto(&info.region)),
                leader_store_id: info.leader.map_or(0, |leader| leader.store_id.0),
                down_peers: info.down_peers.iter().map(down).collect(),
                pending_peers: info.pending_peers.iter().map(wire::peer_to_proto).collect(),
                size_bytes: info.approximate_size,
                keys: info.approximate_keys,
                read_bytes: traffic.read.bytes.round() as u64,
                written_bytes: traffic.write.bytes.round() as u64,
            }
        });
        Ok(RegionPage { regions: regions.collect() })
    }

    fn check_member(&self, request: &ProbeRequest) -> Result<(), Status> {
        self.pd.check_cluster(request.cluster_id)?;
        let id = self.pd.member().id;
        if request.node_id != id {
            let message = format!("scheduler {id} now uses this address");
            return Err(Status::failed_precondition(message));
        }
        Ok(())
    }
}

impl Console for ConsoleService {
    async fn probe(
        &self,
        request: Request<ProbeRequest>,
    ) -> Result<Response<NodeSecurity>, Status> {
        let request = request.get_ref();
        self.check_member(request)?;
        Ok(Response::new(node_security(self.pd.security(), request)))
    }

    async fn get_usage(
        &self,
        request: Request<ProbeRequest>,
    ) -> Result<Response<NodeUsage>, Status> {
        self.check_member(request.get_ref())?;
        Ok(Response::new(self.usage.read()))
    }

    async fn sync(&self, request: Request<SyncRequest>) -> Result<Response<SyncResponse>, Status> {
        let SyncRequest { cluster_id, cursor } = request.into_inner();
        self.pd.check_cluster(cluster_id)?;
        let sync = |recorder: &Recorder| recorder.sync(cursor.unwrap_or_default());
        Ok(Response::new(self.recorder.as_ref().map(sync).unwrap_or_default()))
    }

    async fn get_report(
        &self,
        request: Request<GetReportRequest>,
    ) -> Result<Response<LeaderReport>, Status> {
        self.pd.check_cluster(request.get_ref().cluster_id)?;
        let is_recording = self.recorder.is_some();
        let report = self.pd.scheduler().run(move |scheduler, now| {
            let value = LeaderReport { is_recording, ..report(scheduler, now) };
            Ok(scheduler::Response { value, after: LogPosition::default() })
        });
        Ok(Response::new(report.await.map_err(status)?))
    }

    async fn list_regions(
        &self,
        request: Request<ListRegionsRequest>,
    ) -> Result<Response<RegionPage>, Status> {
        let ListRegionsRequest { cluster_id, start_key } = request.into_inner();
        self.pd.check_cluster(cluster_id)?;
        self.pd.scheduler().check_leader().map_err(status)?;
        Ok(Response::new(self.local_regions(start_key)?))
    }
}

fn report(scheduler: &Scheduler, now: Now) -> LeaderReport {
    let age_ms = |since: Duration| millis(now.monotonic.saturating_sub(since));

    let levels = scheduler.levels().map(|levels| levels.value.stores).unwrap_or_default();
    let store = |info: StoreInfo| {
        let id = info.store.id;
        let stats = info.stats.unwrap_or_default();
        let level = levels.iter().find(|(store, ..)| *store == id);
        ReportedStore {
            id: id.0,
            heartbeat_age_ms: info.last_heartbeat.map(|received| age_ms(received.monotonic)),
            capacity_bytes: stats.capacity,
            available_bytes: stats.available,
            used_bytes: stats.used,
            is_busy: stats.is_busy,
            decommission_blocker: scheduler.decommission_blocker(id),
            supported_level: level.map_or(0, |(.., level)| level.0),
        }
    };
    let stores = scheduler.all_stores(StoreFilter::ExceptTombstone).map(|stores| stores.value);

    let operators = scheduler.operators().value.into_iter().map(|info| ReportedOperator {
        region_id: info.region.0,
        name: crate::collector::describe::purpose(info.desc),
        age_ms: age_ms(info.started),
        steps: info.steps.iter().map(crate::collector::describe::step).collect(),
        finished_steps: info.finished_steps as u64,
    });

    LeaderReport {
        is_tso_available: !scheduler.is_recovering(),
        max_store_down_time_ms: millis(scheduler.schedule_config().max_store_down_time),
        newest_level: FeatureLevel::NEWEST.0,
        stores: stores.into_iter().flatten().map(store).collect(),
        operators: operators.collect(),
        is_recording: false,
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
