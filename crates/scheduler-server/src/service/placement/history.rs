//! The RPC with which a restore records the start of the MVCC history, and a store reads it.

use proto::internal::{UpdateHistoryRequest, UpdateHistoryResponse};
use rpc::net::acceptor::Caller;
use scheduler::History;
use tonic::{Request, Status};
use types::{KeyRange, TimeStamp};

use super::PlacementService;
use crate::service::pd::status;

impl PlacementService {
    pub(super) async fn on_update_history(
        &self,
        request: Request<UpdateHistoryRequest>,
    ) -> Result<UpdateHistoryResponse, Status> {
        if let Some(caller) = request.extensions().get::<Caller>()
            && let Some(scope) = caller.scope()
        {
            return Err(caller.reject_out_of_scope(&scope));
        }
        let request = request.into_inner();
        self.pd.check_cluster(request.cluster_id)?;

        let range = KeyRange::new(request.start_key, request.end_key);
        let source_ts = TimeStamp(request.source_ts);
        let start_ts = TimeStamp(request.start_ts);
        if source_ts > TimeStamp::ZERO {
            if start_ts > self.scheduler.tso(1).await.map_err(status)? {
                return Err(Status::invalid_argument(format!("{start_ts} is in the future")));
            }
            let history = History { source_ts, start_ts };
            let recorded = self.scheduler.run(|core, _| core.record_restore(&range, history));
            recorded.await.map_err(status)?;
            tracing::info!(?range, %source_ts, %start_ts, "recorded a restore");
        }

        let history = self.scheduler.run(|core, _| core.history(&range)).await.map_err(status)?;
        Ok(UpdateHistoryResponse { source_ts: history.source_ts.0, start_ts: history.start_ts.0 })
    }
}
