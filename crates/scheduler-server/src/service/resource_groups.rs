//! Resource groups, with which TiDB limits the request units (RU) that its users consume.
//!
//! | File | Job |
//! |---|---|
//! | `group.rs` | A group's key and value in the etcd API, and their validation |
//! | `manager.rs` | The `ResourceManager` service, which changes groups and grants tokens |
//! | `shares.rs` | Divides a group's rate among its clients |
//! | `meta_storage.rs` | The `MetaStorage` service, through which clients follow changes |
//!
//! Groups are keys of the etcd API, which replicates them and takes calls to the leader. Shares are
//! only in the leader's memory. Clients throttle themselves, and stores know nothing of groups.

mod group;
mod manager;
mod meta_storage;
mod shares;

use std::sync::Arc;

use proto::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, TxnRequest, request_op, response_op,
};
use rpc::{net::listen::Phase, process::Process};
use runtime::Clock;
use scheduler::etcd::{Keys, limits::BRANCH_OPS_MAX};
use tokio::sync::watch;
use tonic::{Response, Status};
use types::sync::Mutex;

use super::{
    etcd::{EtcdService, Sender},
    pd::PdService,
};
pub(crate) use group::ROOT;

/// Implements `resource_manager.ResourceManager` and `meta_storagepb.MetaStorage`. Clones share
/// state.
#[derive(Clone, Debug)]
pub(crate) struct ResourceGroupService {
    pd: PdService,
    etcd: EtcdService,
    clock: Arc<dyn Clock>,
    shares: Arc<Mutex<shares::Shares>>,
    phase: watch::Receiver<Phase>,
}

type RpcResult<T> = Result<Response<T>, Status>;

impl ResourceGroupService {
    pub(crate) fn new(pd: PdService, etcd: EtcdService, process: &Process) -> ResourceGroupService {
        ResourceGroupService {
            pd,
            etcd,
            clock: process.clock.clone(),
            shares: Arc::default(),
            phase: process.phase(),
        }
    }

    /// Runs etcd reads in the sender's name, and returns one response for each.
    async fn read_all(
        &self,
        sender: &Sender,
        ranges: &[RangeRequest],
    ) -> Result<Vec<RangeResponse>, Status> {
        let mut responses = Vec::new();
        for ranges in ranges.chunks(BRANCH_OPS_MAX) {
            let txn = txn(ranges.iter().cloned().map(request_op::Request::RequestRange));
            let ops = self.etcd.txn_for(sender, &txn).await?.into_inner().responses;
            responses.extend(ops.into_iter().filter_map(|op| match op.response? {
                response_op::Response::ResponseRange(response) => Some(response),
                _ => None,
            }));
        }
        Ok(responses)
    }

    async fn read(&self, sender: &Sender, range: RangeRequest) -> Result<RangeResponse, Status> {
        Ok(self.read_all(sender, &[range]).await?.pop().unwrap_or_default())
    }

    /// Runs an etcd write in the sender's name.
    async fn write(&self, sender: &Sender, op: request_op::Request) -> Result<(), Status> {
        self.etcd.txn_for(sender, &txn([op])).await.map(drop)
    }
}

fn txn(ops: impl IntoIterator<Item = request_op::Request>) -> TxnRequest {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

fn range(keys: Keys) -> RangeRequest {
    RangeRequest { key: keys.start, range_end: keys.end, ..RangeRequest::default() }
}
