//! etcd's `KV` service, including the writes and leaderless reads of the safe point key.

use std::time::Duration;

use proto::{
    etcdserverpb::{
        CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
        PutResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
        kv_client::KvClient, kv_server::Kv, response_op::Response as OpResponse,
    },
    pdpb::{self, pd_server::Pd as _},
};
use rpc::auth::Role;
use scheduler::etcd::{Keys, Op, Range, Rejection, SafePointKey, Txn};
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status, transport::Channel};
use types::{TimeStamp, barrier::BarrierName};

use super::{
    EtcdService, RpcResult,
    access::Sender,
    convert::{self, rejected},
    route::{FORWARDED_BYTES_MAX, Failure, Retry},
};
use crate::service::pd::status;

/// How long a read of the safe point key waits for the leader. Clients allow five seconds.
const SAFE_POINT_TIMEOUT: Duration = Duration::from_secs(1);

impl Kv for EtcdService {
    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        let (sender, request) = Sender::of(request);
        let range = convert::range(&request)?;
        let txn = Txn::from(Op::Range(range.clone()));
        let local = || self.run_range(&sender, &txn);
        let remote = |leader| async { client(leader).range(sender.forward(request.clone())).await };
        let Some(key) = SafePointKey::selected_by(&range.keys) else {
            return self.unary(&sender, Retry::READ, local, remote).await;
        };

        // If the leader is unavailable or slow, serve this member's copy of the safe point.
        let read = self.unary(&sender, Retry::within(Duration::ZERO), local, remote);
        match timeout(SAFE_POINT_TIMEOUT, read).await {
            Ok(Err(status)) if status.code() != Code::Unavailable => Err(status),
            Ok(Ok(response)) => Ok(response),
            _ => self.local_safe_point(key, &range).map(Response::new),
        }
    }

    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        let (sender, request) = Sender::of(request);
        let txn = Txn::from(Op::Put(convert::put(&request)?));
        let remote = |leader| async { client(leader).put(sender.forward(request.clone())).await };

        if let Some(key) = SafePointKey::selected_by(&Keys::one(request.key.clone())) {
            sender.check_role(Role::Admin)?;
            // The safe point only advances, so the write is idempotent.
            let local = || self.put_safe_point(&sender, key, &request);
            return self.unary(&sender, Retry::READ, local, remote).await;
        }

        let local = || async {
            match self.run_op(&sender, &txn).await? {
                (header, OpResponse::ResponsePut(response)) => {
                    Ok(PutResponse { header, ..response })
                }
                _ => unreachable!("a put should have the outcome of a put"),
            }
        };
        self.unary(&sender, Retry::WRITE, local, remote).await
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> RpcResult<DeleteRangeResponse> {
        let (sender, request) = Sender::of(request);
        let txn = Txn::from(Op::Delete(convert::delete(&request)));
        let local = || async {
            match self.run_op(&sender, &txn).await? {
                (header, OpResponse::ResponseDeleteRange(response)) => {
                    Ok(DeleteRangeResponse { header, ..response })
                }
                _ => unreachable!("a deletion should have the outcome of a deletion"),
            }
        };
        let remote =
            |leader| async { client(leader).delete_range(sender.forward(request.clone())).await };
        self.unary(&sender, Retry::WRITE, local, remote).await
    }

    async fn txn(&self, request: Request<TxnRequest>) -> RpcResult<TxnResponse> {
        let (sender, request) = Sender::of(request);
        self.txn_for(&sender, &request).await
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> RpcResult<CompactionResponse> {
        let (sender, request) = Sender::of(request);
        // Every compaction is physical, because the events are dropped before the response.
        let local = || async {
            let reply = self.run(|scheduler, now| scheduler.etcd_compact(now, request.revision));
            let reply = reply.await?;
            reply.result.map_err(rejected)?;
            Ok(CompactionResponse { header: self.header(reply.revision) })
        };
        let remote = |leader| async { client(leader).compact(sender.forward(request)).await };
        self.unary(&sender, Retry::WRITE, local, remote).await
    }
}

impl EtcdService {
    /// Runs a transaction on the leader, with the permissions of `sender`.
    pub(crate) async fn txn_for(
        &self,
        sender: &Sender,
        request: &TxnRequest,
    ) -> RpcResult<TxnResponse> {
        let txn = convert::txn(request)?;
        let retry = if txn.writes().is_empty() { Retry::READ } else { Retry::WRITE };
        let remote = |leader| async { client(leader).txn(sender.forward(request.clone())).await };
        self.unary(sender, retry, || self.run_txn(sender, &txn), remote).await
    }

    async fn run_txn(&self, sender: &Sender, txn: &Txn) -> Result<TxnResponse, Failure> {
        txn.validate().map_err(rejected)?;
        sender.check_txn(txn)?;
        let tenant = sender.tenant();
        let reply = self.run(|scheduler, now| scheduler.etcd_txn(now, tenant, txn)).await?;
        match convert::response(reply.result.map_err(rejected)?) {
            OpResponse::ResponseTxn(response) => {
                Ok(TxnResponse { header: self.header(reply.revision), ..response })
            }
            _ => unreachable!("a transaction should have the outcome of a transaction"),
        }
    }

    /// Runs a transaction that consists of one operation.
    async fn run_op(
        &self,
        sender: &Sender,
        txn: &Txn,
    ) -> Result<(Option<ResponseHeader>, OpResponse), Failure> {
        let mut response = self.run_txn(sender, txn).await?;
        let op = response.responses.pop().and_then(|op| op.response);
        Ok((response.header, op.expect("the operation should have an outcome")))
    }

    async fn run_range(&self, sender: &Sender, txn: &Txn) -> Result<RangeResponse, Failure> {
        match self.run_op(sender, txn).await? {
            (header, OpResponse::ResponseRange(response)) => {
                Ok(RangeResponse { header, ..response })
            }
            _ => unreachable!("a read should have the outcome of a read"),
        }
    }

    /// Reads the safe point key without a leader. The value is this member's copy of the GC safe
    /// point. It may be lower than the txn safe point, but a client can read safely at or above it.
    fn local_safe_point(&self, key: SafePointKey, range: &Range) -> Result<RangeResponse, Status> {
        let known = self.pd.scheduler().inspect(|member| {
            // A leader's revision may not be committed. 1 is the revision of the view itself.
            let revision = if member.is_serving() || member.needs_reload() {
                1
            } else {
                member.state().etcd_revision()
            };
            let own = key.keyspace.and_then(|id| member.state().keyspace_gc(id).value);
            let cluster = member.state().gc_safe_point().ok().map(|known| known.value);
            (own.map(|own| own.gc).or(cluster), revision)
        });
        let (safe_point, revision) = known.map_err(status)?;

        let view = key.view(safe_point.unwrap_or(TimeStamp::ZERO));
        let count = i64::from(view.is_some());
        let mut kvs: Vec<_> =
            view.iter().filter(|_| !range.count_only).map(convert::key_value).collect();
        if range.keys_only {
            for kv in &mut kvs {
                kv.value.clear();
            }
        }
        Ok(RangeResponse { header: self.header(revision), kvs, more: false, count })
    }

    /// Advances the txn safe point, as older GC workers do by writing the key.
    async fn put_safe_point(
        &self,
        sender: &Sender,
        key: SafePointKey,
        request: &PutRequest,
    ) -> Result<PutResponse, Failure> {
        if request.lease != 0 {
            return Err(rejected(Rejection::SafePointView).into());
        }
        let text = std::str::from_utf8(&request.value).unwrap_or_default();
        let Ok(safe_point) = text.parse() else {
            let reason = "invalid safe point: expected a decimal number";
            return Err(Status::invalid_argument(reason).into());
        };

        let read = Txn::from(Op::Range(Range::new(Keys::one(request.key.clone()))));
        let mut before = self.run_range(sender, &read).await?;
        if let Some(id) = key.keyspace {
            self.pd.raise_keyspace_txn_safe_point(id, TimeStamp(safe_point)).await?;
        } else {
            let update = pdpb::UpdateServiceGcSafePointRequest {
                header: self.pd.request_header(),
                service_id: BarrierName::GcWorker.to_bytes(),
                ttl: i64::MAX,
                safe_point,
            };
            self.pd.update_service_gc_safe_point(Request::new(update)).await?;
        }

        let prev_kv = before.kvs.pop().filter(|_| request.prev_kv);
        Ok(PutResponse { header: before.header, prev_kv })
    }
}

fn client(leader: Channel) -> KvClient<Channel> {
    KvClient::new(leader).max_decoding_message_size(FORWARDED_BYTES_MAX)
}
