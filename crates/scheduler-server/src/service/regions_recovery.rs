//! The `tinykv.internal.RegionsRecovery` service, through which an administrator declares stores
//! failed and recovers their regions.

use proto::internal::{
    RecoveryBegun, RecoveryPlan, RecoveryProgress, ShowRecovery, StoresLost,
    regions_recovery_server::RegionsRecovery,
};
use tonic::{Request, Response, Status};
use types::StoreId;

use super::pd::status;
use crate::recovery::{plan_wire, quorum_loss::QuorumRecovery};

/// Implements `tinykv.internal.RegionsRecovery`.
#[derive(Clone, Debug)]
pub(crate) struct RegionsRecoveryService(pub(crate) QuorumRecovery);

impl RegionsRecovery for RegionsRecoveryService {
    async fn plan(&self, request: Request<StoresLost>) -> Result<Response<RecoveryPlan>, Status> {
        let assessment = self.0.plan(&stores(&request)).await.map_err(status)?;
        Ok(Response::new(plan_wire::assessment_to_proto(assessment)))
    }

    async fn begin(&self, request: Request<StoresLost>) -> Result<Response<RecoveryBegun>, Status> {
        self.0.start(&stores(&request)).await.map_err(status)?;
        Ok(Response::new(RecoveryBegun {}))
    }

    async fn show(&self, _: Request<ShowRecovery>) -> Result<Response<RecoveryProgress>, Status> {
        Ok(Response::new(plan_wire::progress_to_proto(self.0.progress())))
    }
}

fn stores(request: &Request<StoresLost>) -> Vec<StoreId> {
    request.get_ref().stores.iter().copied().map(StoreId).collect()
}
