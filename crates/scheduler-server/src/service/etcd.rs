//! etcd's `KV`, `Lease` and `Watch` services and `Cluster/MemberList`, which TiDB uses on PD's
//! port. The state machine is `scheduler::etcd`. Any member accepts a call, and `route.rs` takes it
//! to the leader. Each member responds to the calls in `maintenance.rs` itself.

mod access;
mod convert;
mod kv;
mod lease;
mod maintenance;
mod relay;
mod route;
mod watch;

use std::sync::Arc;

use proto::etcdserverpb::{
    Member, MemberListRequest, MemberListResponse, ResponseHeader, cluster_server::Cluster,
};
use rpc::{net::listen::Phase, process::Process};
use scheduler::etcd::Revision;
use tonic::{Request, Response, Status};

use super::{pd::PdService, urls};
pub(super) use access::Sender;

/// The path of the only method of the `Watch` service.
pub(super) const WATCH_PATH: &str = "/etcdserverpb.Watch/Watch";

/// Implements etcd's services. Clones share state.
#[derive(Clone, Debug)]
pub(crate) struct EtcdService {
    pd: PdService,
    phase: tokio::sync::watch::Receiver<Phase>,
    watch_quota: Arc<watch::Quota>,
}

type RpcResult<T> = Result<Response<T>, Status>;

impl EtcdService {
    pub(crate) fn new(pd: PdService, config: &config::Config, process: &Process) -> EtcdService {
        let watch_quota = Arc::new(watch::Quota::new(config.memory.etcd_streams()));
        EtcdService { pd, phase: process.phase(), watch_quota }
    }

    fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.pd.cluster_id().0,
            member_id: self.pd.member().id,
            revision,
            raft_term: self.pd.scheduler().inspect(|member| member.term()).unwrap_or_default(),
        })
    }
}

impl Cluster for EtcdService {
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> RpcResult<MemberListResponse> {
        let (members, _) = self.pd.members()?;
        let members = members.into_iter().map(|member| Member {
            id: member.id,
            peer_ur_ls: vec![member.client_url()],
            client_ur_ls: vec![member.client_url()],
            name: member.name,
            is_learner: member.is_learner,
        });
        // As in etcd, this header has no revision.
        let mut response =
            MemberListResponse { header: self.header(0), members: members.collect() };
        urls::rewrite_member_list(request.extensions(), &mut response);
        Ok(Response::new(response))
    }
}
