//! A temporary etcd cluster as a target.
//!
//! Gets use `Range` and are linearizable unless stale reads are requested. Puts use `Put`. All
//! requests go to the leader, because that is the best case for etcd. Dropping the target stops the
//! members and deletes their directories.
//!
//! A transaction is a `Txn` request that commits only if none of the keys it writes has changed
//! since the transaction began. On a conflict, the transaction is retried. tinykv gives the same
//! guarantee. A write-only transaction begins at the latest revision that this client has seen.
//! This saves a round trip, again in etcd's favour.

mod members;

use std::{cell::Cell, rc::Rc};

use anyhow::ensure;
use bench::{
    OpError,
    args::LoadArgs,
    keys::Dataset,
    load::{Loadable, ensure_loaded},
    target::{Servers, Target},
    workload::{Op, Txn, Workload},
};
use bytes::Bytes;
use client::Pair;
use futures_util::future::LocalBoxFuture;
use proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest,
    TxnResponse,
    compare::{CompareResult, CompareTarget, TargetUnion},
    kv_client::KvClient,
    request_op, response_op,
};
use tonic::transport::Channel;
use types::limits;

use self::members::Members;
use crate::cluster::Launcher;

/// The maximum number of operations per transaction, which is etcd's default limit.
const TXN_OPS_MAX: usize = 128;

/// The consistency level of gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reads {
    /// Reads see all acknowledged writes. The leader first confirms its leadership with a quorum.
    Linearizable,
    /// Reads are served from the member's local state. etcd calls this "serializable".
    Stale,
}

struct Etcd {
    dataset: Rc<Dataset>,
    servers: Servers,
    reads: Reads,
    /// The connections to the leader, which are used round-robin.
    channels: Vec<Channel>,
    requests: Cell<usize>,
    /// The latest revision seen in a `Txn` response.
    revision: Cell<i64>,
    /// The number of transaction retries due to conflicts.
    conflicts: Cell<u64>,
    _members: Members,
}

/// Starts a cluster of `members` members, and loads the dataset if `workload` reads it.
pub(crate) async fn open(
    launcher: &Launcher,
    members: usize,
    reads: Reads,
    workload: Workload,
    load: &LoadArgs,
) -> anyhow::Result<Rc<dyn Target>> {
    ensure!(
        !matches!(workload, Workload::SqlPoint | Workload::SqlIndex | Workload::Tpcb),
        "cannot run {workload} on etcd"
    );

    let mut members = Members::start(launcher, members)?;
    let etcd = Etcd {
        dataset: Rc::new(Dataset::new(load.keys, load.value_size)),
        servers: Servers { pids: members.pids(), ..Servers::default() },
        reads,
        channels: members.connect(load.connections()).await?,
        requests: Cell::new(0),
        revision: Cell::new(0),
        conflicts: Cell::new(0),
        _members: members,
    };

    if load.loads_keys(workload) {
        ensure_loaded(&etcd, &etcd.dataset, load.seed).await?;
    }
    Ok(Rc::new(etcd))
}

impl Etcd {
    fn client(&self) -> KvClient<Channel> {
        let index = self.requests.replace(self.requests.get() + 1) % self.channels.len();
        KvClient::new(self.channels[index].clone())
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX)
    }

    async fn execute(&self, op: Op) -> Result<(), OpError> {
        match op {
            Op::Get { key } => self.read(&key).await,
            Op::Put { key, value } => self.put(key, value).await,
            Op::Modify { key, value } => {
                self.read(&key).await?;
                self.put(key, value).await
            }
            Op::Scan { start, limit } => self.scan(start, limit).await,
            Op::Txn(txn) => {
                while !self.read_and_write(&txn).await? {
                    self.conflicts.set(self.conflicts.get() + 1);
                }
                Ok(())
            }
            Op::Transfer(_) => unreachable!("`open` rejects the bank"),
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, OpError> {
        let request = RangeRequest { serializable: self.reads == Reads::Stale, ..request };
        Ok(self.client().range(request).await?.into_inner())
    }

    async fn read(&self, key: &Bytes) -> Result<(), OpError> {
        self.verify(key, &self.range(range_of(key)).await?)
    }

    async fn put(&self, key: Bytes, value: Bytes) -> Result<(), OpError> {
        self.client().put(PutRequest { key, value, ..Default::default() }).await?;
        Ok(())
    }

    async fn scan(&self, start: Bytes, limit: u32) -> Result<(), OpError> {
        let range = self.dataset.range_from(start);
        let request =
            RangeRequest { range_end: range.end, limit: limit.into(), ..range_of(&range.start) };
        let found = self.range(request).await?.kvs.into_iter();
        let pairs = Vec::from_iter(found.map(|pair| Pair { key: pair.key, value: pair.value }));
        self.dataset.verify_scan(&pairs)
    }

    /// Verifies the value of `key` in a range response.
    fn verify(&self, key: &Bytes, response: &RangeResponse) -> Result<(), OpError> {
        self.dataset.verify_get(key, response.kvs.first().map(|pair| &pair.value[..]))
    }

    /// Sends a `Txn` request and records the revision in its response.
    async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, OpError> {
        let response = self.client().txn(request).await?.into_inner();
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        self.revision.set(self.revision.get().max(revision));
        Ok(response)
    }

    /// Attempts a transaction once. Returns false if it conflicted with another write.
    async fn read_and_write(&self, Txn { reads, writes }: &Txn) -> Result<bool, OpError> {
        let mut start_revision = self.revision.get();
        if !reads.is_empty() {
            let read = |key| request_op::Request::RequestRange(range_of(key));
            let success = reads.iter().map(|key| RequestOp { request: Some(read(key)) }).collect();
            let response = self.txn(TxnRequest { success, ..Default::default() }).await?;
            start_revision =
                response.header.as_ref().map_or(start_revision, |header| header.revision);
            for (key, ResponseOp { response }) in reads.iter().zip(&response.responses) {
                let Some(response_op::Response::ResponseRange(found)) = response else {
                    let message = "response type does not match the request";
                    return Err(OpError::Rejected(message.to_owned()));
                };
                self.verify(key, found)?;
            }
        }
        if writes.is_empty() {
            return Ok(true);
        }

        // Commit only if no written key has changed since the start revision.
        let unchanged = |key: &Bytes| Compare {
            result: CompareResult::Less.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(start_revision + 1)),
            ..Default::default()
        };
        let compare = writes.iter().map(|(key, _)| unchanged(key)).collect();
        let request = TxnRequest { compare, success: puts_of(writes), failure: Vec::new() };
        Ok(self.txn(request).await?.succeeded)
    }
}

impl Target for Etcd {
    fn dataset(&self) -> &Rc<Dataset> {
        &self.dataset
    }

    fn servers(&self) -> &Servers {
        &self.servers
    }

    fn call(&self, op: Op) -> LocalBoxFuture<'_, Result<(), OpError>> {
        Box::pin(self.execute(op))
    }

    fn conflicts(&self) -> Option<u64> {
        Some(self.conflicts.get())
    }
}

impl Loadable for Etcd {
    async fn get(&self, key: Bytes) -> Result<Option<Bytes>, OpError> {
        Ok(self.range(range_of(&key)).await?.kvs.pop().map(|pair| pair.value))
    }

    async fn put_many(&self, pairs: Vec<(Bytes, Bytes)>) -> Result<(), OpError> {
        for pairs in pairs.chunks(TXN_OPS_MAX) {
            self.txn(TxnRequest { success: puts_of(pairs), ..Default::default() }).await?;
        }
        Ok(())
    }
}

fn range_of(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..Default::default() }
}

fn puts_of(pairs: &[(Bytes, Bytes)]) -> Vec<RequestOp> {
    let put = |(key, value): &(Bytes, Bytes)| {
        let put = PutRequest { key: key.clone(), value: value.clone(), ..Default::default() };
        RequestOp { request: Some(request_op::Request::RequestPut(put)) }
    };
    pairs.iter().map(put).collect()
}
