//! The RPCs with which `tinykv restore` changes the state of a standby, and stores follow it.

use proto::internal::{UpdateStandbyRequest, UpdateStandbyResponse};
use scheduler::Response;
use tonic::Status;
use types::{KeyRange, StoreId, standby::Standby};

use super::PlacementService;
use crate::service::pd::status;

impl PlacementService {
    /// Records that `store` enforces the token `confirmed`. Returns the current token, and the
    /// timestamp at which a standby's history begins.
    pub(super) async fn poll_standby(
        &self,
        store: StoreId,
        confirmed: u64,
    ) -> Result<(u64, u64), Status> {
        let polled = self.scheduler.run(|scheduler, now| {
            let Response { value: token, after } =
                scheduler.poll_standby_token(now, store, confirmed);
            let start_ts =
                if token == 0 { 0 } else { scheduler.history(&KeyRange::all())?.value.start_ts.0 };
            Ok(Response { value: (token, start_ts), after })
        });
        polled.await.map_err(status)
    }

    pub(super) async fn on_update_standby(
        &self,
        request: UpdateStandbyRequest,
    ) -> Result<UpdateStandbyResponse, Status> {
        self.pd.check_cluster(request.cluster_id)?;
        let update = request.state.as_deref().map(Standby::decode).transpose();
        let update = update
            .map_err(|error| Status::invalid_argument(format!("invalid standby state: {error}")))?;

        let updated = self.scheduler.run(|scheduler, now| {
            let old_phase = scheduler.standby().value.phase;
            let Response { value: state, after } = match update {
                Some(state) => scheduler.update_standby(state)?,
                None => scheduler.standby(),
            };
            Ok(Response { value: (old_phase, state, scheduler.stores_with_old_token(now)), after })
        });
        let (old_phase, state, pending) = updated.await.map_err(status)?;

        let Standby { phase, source, checkpoint_ts, .. } = state;
        if phase != old_phase {
            tracing::warn!(state = phase.name(), %source, %checkpoint_ts, "standby state changed");
        }
        let pending_stores = pending.iter().map(|store| store.0).collect();
        Ok(UpdateStandbyResponse { state: state.encode().into(), pending_stores })
    }
}
