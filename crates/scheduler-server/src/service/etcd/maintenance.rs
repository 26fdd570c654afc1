//! The `Maintenance` calls behind `etcdctl endpoint status` and `endpoint health`. They describe the
//! member that receives them, so they are never forwarded and need no leader.

use proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DowngradeInfo, StatusRequest, StatusResponse,
    alarm_request::AlarmAction, maintenance_server::Maintenance,
};
use scheduler::etcd::limits::DATA_BYTES_MAX;
use tonic::{Request, Response, Status};

use super::{EtcdService, RpcResult, route::NO_LEADER};
use crate::service::pd::status;

/// The version of etcd whose API the scheduler serves.
const ETCD_VERSION: &str = "3.5.0";

impl Maintenance for EtcdService {
    /// Reports no alarms. An alarm in etcd blocks writes until an operator clears it. A scheduler
    /// instead rejects each write that exceeds the quota, and stops if its data is corrupt.
    async fn alarm(&self, request: Request<AlarmRequest>) -> RpcResult<AlarmResponse> {
        let action = request.get_ref().action;
        match AlarmAction::try_from(action) {
            Ok(AlarmAction::Get | AlarmAction::Deactivate) => {}
            Ok(AlarmAction::Activate) => {
                return Err(Status::unimplemented("raising an alarm is not supported by tinykv"));
            }
            Err(_) => {
                return Err(Status::invalid_argument(format!("unknown alarm action {action}")));
            }
        }

        let revision = self.pd.scheduler().inspect(|member| member.state().etcd_revision());
        let header = self.header(revision.map_err(status)?);
        Ok(Response::new(AlarmResponse { header, alarms: Vec::new() }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> RpcResult<StatusResponse> {
        let inspected = self.pd.scheduler().inspect(|member| {
            let raft = member.raft_status();
            let size = i64::try_from(member.state().etcd_data_bytes()).unwrap_or(i64::MAX);

            let response = StatusResponse {
                version: ETCD_VERSION.to_owned(),
                // etcdctl divides by this size, which is never 0 in etcd.
                db_size: size.max(1),
                db_size_in_use: size,
                db_size_quota: i64::try_from(DATA_BYTES_MAX).unwrap_or(i64::MAX),
                leader: member.leader().unwrap_or_default(),
                raft_index: raft.committed,
                raft_term: raft.term,
                raft_applied_index: raft.applied,
                is_learner: !member.voters().contains(&raft.id),
                downgrade_info: Some(DowngradeInfo::default()),
                ..StatusResponse::default()
            };
            (response, member.state().etcd_revision())
        });
        let (mut response, revision) = inspected.map_err(status)?;

        response.header = self.header(revision);
        if response.leader == 0 {
            response.errors.push(NO_LEADER.to_owned());
        }
        Ok(Response::new(response))
    }
}
