//! The RPCs that record and read the gaps in the MVCC history: restores and range deletions.

use proto::internal::{
    ListDeletionsRequest, ListDeletionsResponse, RangeDeletion, RecordDeletionRequest,
    RecordDeletionResponse, UpdateHistoryRequest, UpdateHistoryResponse,
};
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
        let request = unscoped(request)?;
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

    pub(super) async fn on_record_deletion(
        &self,
        request: Request<RecordDeletionRequest>,
    ) -> Result<RecordDeletionResponse, Status> {
        let RecordDeletionRequest { cluster_id, start_ts, deletion } = request.into_inner();
        self.pd.check_cluster(cluster_id)?;

        let RangeDeletion { start_key, end_key, end_ts } = deletion.unwrap_or_default();
        let deletion = (KeyRange::new(start_key, end_key), TimeStamp(end_ts));
        let done =
            self.scheduler.run(|core, _| core.record_deletion(TimeStamp(start_ts), &deletion));
        done.await.map(|()| RecordDeletionResponse {}).map_err(status)
    }

    pub(super) async fn on_list_deletions(
        &self,
        request: Request<ListDeletionsRequest>,
    ) -> Result<ListDeletionsResponse, Status> {
        let ListDeletionsRequest { cluster_id, since, start_key, end_key } =
            request.get_ref().clone();
        if let Some(caller) = request.extensions().get::<Caller>()
            && let Some(scope) = caller.scope()
            && !scope.contains_range(&start_key, &end_key)
        {
            return Err(caller.reject_out_of_scope(&scope));
        }
        self.pd.check_cluster(cluster_id)?;

        let range = KeyRange::new(start_key, end_key);
        let found = self.scheduler.run(|core, _| core.deletions(TimeStamp(since))).await;
        let mut deletions = Vec::new();
        for (deleted, TimeStamp(end_ts)) in found.map_err(status)? {
            if deleted.overlaps(&range) {
                let KeyRange { start, end } = deleted.intersect(&range);
                deletions.push(RangeDeletion { start_key: start, end_key: end, end_ts });
            }
        }

        let intact_since =
            self.scheduler.run(|core, _| core.intact_since(&range)).await.map_err(status)?;
        Ok(ListDeletionsResponse { deletions, intact_since: intact_since.0, ..Default::default() })
    }
}

/// Returns the message, unless its caller is limited to some keys.
fn unscoped<T>(request: Request<T>) -> Result<T, Status> {
    if let Some(caller) = request.extensions().get::<Caller>()
        && let Some(scope) = caller.scope()
    {
        return Err(caller.reject_out_of_scope(&scope));
    }
    Ok(request.into_inner())
}
