//! The `tinykv.internal.Placement` service. It provides the RPCs that tinykv's own stores and
//! clients need but that PD's API lacks. The longer handlers are in `registration.rs`,
//! `key_mode.rs`, `levels.rs` and `standby.rs`.

mod history;
mod key_mode;
mod levels;
mod registration;
mod standby;

use std::sync::Arc;

use config::{Changes, Config, STANDALONE_MARKER};
use proto::internal::{
    self, GetClusterStateRequest, GetClusterStateResponse, LatchKeyModeRequest,
    LatchKeyModeResponse, ReportSeenRequest, ReportSeenResponse, placement_server::Placement,
};
use rpc::convert;
use scheduler::{ClockSource, Error};
use scheduler_group::SchedulerHandle;
use tonic::{Request, Response, Status};
use types::{ApiMode, KeyMode, StoreId, TimeStamp, sync::Mutex};

use super::pd::{PdService, status};
use crate::{members::LocalMember, settings::Settings};

/// Implements `tinykv.internal.Placement`.
#[derive(Clone, Debug)]
pub(crate) struct PlacementService {
    pub(super) scheduler: SchedulerHandle,
    pub(super) pd: PdService,
    pub(super) local_member: LocalMember,
    pub(crate) settings: Settings,
    /// The setting `storage.key-mode`.
    configured_key_mode: Option<KeyMode>,
    /// Whether this is the course's standalone server, whose clients use the raw API.
    is_standalone: bool,
    release: Arc<Mutex<key_mode::ReleaseTask>>,
}

impl PlacementService {
    pub(crate) fn new(
        scheduler: SchedulerHandle,
        pd: PdService,
        local_member: LocalMember,
        settings: Settings,
        config: &Config,
    ) -> PlacementService {
        PlacementService {
            scheduler,
            pd,
            local_member,
            settings,
            configured_key_mode: config.storage.key_mode,
            is_standalone: config.node.data_dir.join(STANDALONE_MARKER).exists(),
            release: Arc::default(),
        }
    }
}

/// Decodes the API mode in a request, rejecting unknown values.
pub(super) fn parse_api_mode(mode: i32) -> Result<ApiMode, Status> {
    let unknown = || Status::invalid_argument(format!("unknown API mode {mode}"));
    convert::api_mode(mode).ok_or_else(unknown)
}

impl Placement for PlacementService {
    async fn get_cluster_state(
        &self,
        request: Request<GetClusterStateRequest>,
    ) -> Result<Response<GetClusterStateResponse>, Status> {
        let GetClusterStateRequest { cluster_id, has_clients } = request.into_inner();
        if cluster_id != 0 {
            self.pd.check_cluster(cluster_id)?;
        }
        if has_clients {
            self.pd.activity.on_client();
        }

        let state = self.scheduler.run(|scheduler, now| {
            let key_mode = match scheduler.key_mode() {
                Ok(key_mode) => key_mode.value,
                // No store has registered yet, so no write can have pinned the key mode (raw or
                // transactional).
                Err(Error::NotBootstrapped) => None,
                Err(error) => return Err(error),
            };

            // The log position in `after` covers all cluster-wide state, not only the API mode.
            // Waiting for that position therefore also ensures that the key mode and the feature
            // level are durable.
            let scheduler::Response { value: api_mode, after } = scheduler.api_mode_response();
            let value = GetClusterStateResponse {
                cluster_id: scheduler.cluster_id().0,
                api_mode: convert::api_mode_to_proto(api_mode).into(),
                key_mode: convert::key_mode_to_proto(key_mode).into(),
                feature_level: scheduler.level().0,
                api_mode_undecided: scheduler.can_choose_api_mode(),
                key_mode_releasing: scheduler.is_releasing_key_mode(now),
                timestamp_offset_ms: scheduler.timestamp_offset_ms(now),
                is_idle: self.pd.activity.is_idle(now.monotonic),
                region_split_bytes: scheduler.region_split_bytes().unwrap_or(0),
                // A raw region boundary makes the first write pin raw keys.
                prefers_raw_keys: api_mode == ApiMode::V1
                    && key_mode.is_none()
                    && (self.is_standalone || scheduler.has_raw_bounds()),
            };
            Ok(scheduler::Response { value, after })
        });
        state.await.map(Response::new).map_err(status)
    }

    async fn choose_api_mode(
        &self,
        request: Request<internal::ChooseApiModeRequest>,
    ) -> Result<Response<internal::ChooseApiModeResponse>, Status> {
        let request = request.into_inner();
        self.pd.check_cluster(request.cluster_id)?;
        let decided = self.local_member.choose_api_mode(parse_api_mode(request.wanted)?).await;
        let decided = convert::api_mode_to_proto(decided.map_err(status)?).into();
        Ok(Response::new(internal::ChooseApiModeResponse { decided }))
    }

    async fn latch_key_mode(
        &self,
        request: Request<LatchKeyModeRequest>,
    ) -> Result<Response<LatchKeyModeResponse>, Status> {
        let request = request.into_inner();
        self.pd.check_cluster(request.cluster_id)?;
        let Some(requested) = convert::key_mode(request.wanted) else {
            return Err(Status::invalid_argument("invalid request: the key mode is missing"));
        };
        let decided = self.pin_key_mode(requested).await?;
        let decided: internal::KeyMode = convert::key_mode_to_proto(Some(decided));
        Ok(Response::new(LatchKeyModeResponse { decided: decided.into() }))
    }

    async fn release_key_mode(
        &self,
        request: Request<internal::ReleaseKeyModeRequest>,
    ) -> Result<Response<internal::ReleaseKeyModeResponse>, Status> {
        self.pd.check_cluster(request.get_ref().cluster_id)?;
        self.on_release_key_mode().await.map(Response::new)
    }

    async fn report_seen(
        &self,
        request: Request<ReportSeenRequest>,
    ) -> Result<Response<ReportSeenResponse>, Status> {
        let request = request.into_inner();
        self.pd.check_cluster(request.cluster_id)?;
        let store = StoreId(request.store_id);
        if let Some(clock_ms) = request.clock_ms {
            self.scheduler.report_clock(ClockSource::Store(store), clock_ms);
        }
        let seen = convert::seen(&request);
        let result =
            self.scheduler.run(move |scheduler, now| scheduler.report_seen(now, store, seen)).await;
        result.map_err(status)?;
        Ok(Response::new(ReportSeenResponse {}))
    }

    async fn join(
        &self,
        request: Request<internal::JoinRequest>,
    ) -> Result<Response<internal::JoinResponse>, Status> {
        self.on_join(request.into_inner()).await.map(Response::new)
    }

    async fn stay(
        &self,
        request: Request<internal::StayRequest>,
    ) -> Result<Response<internal::StayResponse>, Status> {
        self.on_stay(request.into_inner()).await.map(Response::new)
    }

    async fn hold_versions(
        &self,
        request: Request<internal::HoldVersionsRequest>,
    ) -> Result<Response<internal::HoldVersionsResponse>, Status> {
        let life_time = self.settings.config().current().gc.life_time;
        self.pd.on_hold_versions(request, life_time).await.map(Response::new)
    }

    async fn sync_safe_points(
        &self,
        request: Request<internal::SyncSafePointsRequest>,
    ) -> Result<Response<internal::SyncSafePointsResponse>, Status> {
        let request = request.into_inner();
        self.pd.check_cluster(request.cluster_id)?;
        let known = request.keyspaces.into_iter().map(|(id, ts)| (id, TimeStamp(ts))).collect();
        let synced = self.scheduler.run(|scheduler, _| scheduler.sync_safe_points(&known));
        let safe_points = synced.await.map_err(status)?;
        Ok(Response::new(internal::SyncSafePointsResponse {
            cluster: safe_points.cluster.0,
            keyspaces: safe_points.keyspaces.iter().map(|(id, ts)| (id, ts.0)).collect(),
        }))
    }

    async fn sync_settings(
        &self,
        request: Request<internal::SyncSettingsRequest>,
    ) -> Result<Response<internal::SyncSettingsResponse>, Status> {
        let request = request.into_inner();
        self.check_store_cluster(StoreId(request.store_id), request.cluster_id)?;
        let store = StoreId(request.store_id);
        if let Some(clock_ms) = request.clock_ms {
            self.scheduler.report_clock(ClockSource::Store(store), clock_ms);
        }
        let confirmed = request.standby_token;
        let mut response = self.settings.sync(store, request.report).await.map_err(status)?;
        (response.standby_token, response.standby_start_ts) =
            self.poll_standby(store, confirmed).await?;

        let time = self.scheduler.run(|scheduler, now| {
            Ok(scheduler::Response {
                value: scheduler.cluster_time(now),
                after: Default::default(),
            })
        });
        let time = time.await.map_err(status)?;
        response.time_ms = Some(time.unix_ms);
        response.is_time_confirmed = time.is_confirmed;
        Ok(Response::new(response))
    }

    async fn update_history(
        &self,
        request: Request<internal::UpdateHistoryRequest>,
    ) -> Result<Response<internal::UpdateHistoryResponse>, Status> {
        self.on_update_history(request).await.map(Response::new)
    }

    async fn record_deletion(
        &self,
        request: Request<internal::RecordDeletionRequest>,
    ) -> Result<Response<internal::RecordDeletionResponse>, Status> {
        self.on_record_deletion(request).await.map(Response::new)
    }

    async fn list_deletions(
        &self,
        request: Request<internal::ListDeletionsRequest>,
    ) -> Result<Response<internal::ListDeletionsResponse>, Status> {
        self.on_list_deletions(request).await.map(Response::new)
    }

    async fn update_standby(
        &self,
        request: Request<internal::UpdateStandbyRequest>,
    ) -> Result<Response<internal::UpdateStandbyResponse>, Status> {
        self.on_update_standby(request.into_inner()).await.map(Response::new)
    }

    async fn change_settings(
        &self,
        request: Request<internal::ChangeSettingsRequest>,
    ) -> Result<Response<internal::ChangeSettingsResponse>, Status> {
        let request = request.into_inner();
        self.pd.check_cluster(request.cluster_id)?;

        let set = request.set.into_iter().map(|(name, value)| (name, Some(value)));
        let reset = request.reset.into_iter().map(|name| (name, None));
        let changes = Changes(set.chain(reset).collect());

        let outcome = self.settings.change(&changes).await.map_err(status)?;
        let rejection = outcome.err().map(|error| error.to_string()).unwrap_or_default();
        Ok(Response::new(internal::ChangeSettingsResponse { rejection }))
    }

    async fn get_feature_levels(
        &self,
        request: Request<internal::GetFeatureLevelsRequest>,
    ) -> Result<Response<internal::FeatureLevels>, Status> {
        self.on_get_levels(request.into_inner()).await.map(Response::new)
    }

    async fn raise_feature_level(
        &self,
        request: Request<internal::RaiseFeatureLevelRequest>,
    ) -> Result<Response<internal::FeatureLevels>, Status> {
        self.on_raise_level(request.into_inner()).await.map(Response::new)
    }
}
