//! The subset of etcd's API that clients use on PD's port: `KV/Range` and `KV/Put` for a single
//! key, and `Cluster/MemberList`.
//!
//! TiDB keeps the oldest timestamp at which transactions may read in an etcd key. client-go and
//! TinySQL read this key every ten seconds, and stop serving reads if the lookup keeps failing.
//! Older GC workers write the key. In tinykv the key maps to the scheduler's txn safe point, and no
//! other key exists.

use proto::{
    etcdserverpb::{
        Member, MemberListRequest, MemberListResponse, PutRequest, PutResponse, RangeRequest,
        RangeResponse, ResponseHeader, cluster_server::Cluster, kv_server::Kv,
    },
    mvccpb::KeyValue,
    pdpb::{self, pd_server::Pd as _},
};
use scheduler::Error;
use tonic::{Request, Response, Status};

use super::{
    pd::{PdService, status},
    urls,
};

/// The key under which TiDB stores the txn safe point, as a decimal number.
const SAFE_POINT_KEY: &[u8] = b"/tidb/store/gcworker/saved_safe_point";

/// Implements etcd's `KV` and `Cluster` services.
#[derive(Clone, Debug)]
pub(crate) struct EtcdService {
    pd: PdService,
}

impl EtcdService {
    pub(crate) fn new(pd: PdService) -> EtcdService {
        EtcdService { pd }
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: self.pd.cluster_id().0,
            member_id: self.pd.member().id,
            revision: 1,
            raft_term: 1,
        })
    }
}

impl Kv for EtcdService {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let request = request.into_inner();
        if request.key.is_empty() {
            return Err(Status::invalid_argument("etcdserver: key is not provided"));
        }
        let covers = match &request.range_end[..] {
            [] => &request.key[..] == SAFE_POINT_KEY,
            // In etcd, a range end of `\0` means unbounded.
            [0] => &request.key[..] <= SAFE_POINT_KEY,
            end => &request.key[..] <= SAFE_POINT_KEY && SAFE_POINT_KEY < end,
        };
        let mut kvs = Vec::new();
        if covers {
            let scheduler = self.pd.scheduler();
            let state = scheduler.run(|scheduler, now| scheduler.gc_state(now)).await;
            let safe_point = match state {
                Ok(state) => state.txn_safe_point.0,
                Err(Error::NotBootstrapped) => 0,
                // Only the leader can serve the txn safe point, so a follower returns its local
                // copy of the GC safe point instead. The GC safe point may be lower, but a client
                // can still read safely at or above it.
                Err(Error::NotLeader { .. }) => {
                    let known = scheduler.inspect(|member| member.state().gc_safe_point());
                    known.map_err(status)?.map_or(0, |known| known.value.0)
                }
                Err(error) => return Err(status(error)),
            };
            if safe_point > 0 {
                let value = if request.keys_only { String::new() } else { safe_point.to_string() };
                let (key, value) = (SAFE_POINT_KEY.into(), value.into());
                kvs.push(KeyValue {
                    key,
                    value,
                    create_revision: 1,
                    mod_revision: 1,
                    version: 1,
                    lease: 0,
                });
            }
        }
        let count = kvs.len() as i64;
        if request.count_only {
            kvs.clear();
        }
        Ok(Response::new(RangeResponse { header: self.header(), kvs, more: false, count }))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let request = request.into_inner();
        if &request.key[..] != SAFE_POINT_KEY {
            let key = types::key::display(&request.key);
            return Err(Status::unimplemented(format!(
                "cannot write key {key}: only TiDB's GC safe point key is supported"
            )));
        }
        let text = std::str::from_utf8(&request.value).unwrap_or_default();
        let Ok(safe_point) = text.parse() else {
            return Err(Status::invalid_argument("invalid safe point: expected a decimal number"));
        };
        let update = pdpb::UpdateServiceGcSafePointRequest {
            header: self.pd.request_header(),
            service_id: "gc_worker".into(),
            ttl: i64::MAX,
            safe_point,
        };
        self.pd.update_service_gc_safe_point(Request::new(update)).await?;
        Ok(Response::new(PutResponse { header: self.header(), prev_kv: None }))
    }
}

impl Cluster for EtcdService {
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let (members, _) = self.pd.members()?;
        let members = members.into_iter().map(|member| Member {
            id: member.id,
            peer_ur_ls: vec![member.client_url()],
            client_ur_ls: vec![member.client_url()],
            name: member.name,
            is_learner: member.is_learner,
        });
        let mut response = MemberListResponse { header: self.header(), members: members.collect() };
        urls::rewrite_member_list(request.extensions(), &mut response);
        Ok(Response::new(response))
    }
}
