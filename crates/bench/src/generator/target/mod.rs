//! What load is put on: the traits that loops and reports know, and the ways to open one of the targets.
//!
//! A target offers connections of one of two kinds. A [`Connection`] carries one request at a time per clone of it
//! (unary gRPC). A [`BatchConnection`] carries messages of many requests whose answers come in any order. Loops are
//! generic over both, so a request costs no virtual call; whole runs go through the object-safe [`Target`].
//! Transactions are requests of the first kind to the loops, however many requests they take.
//!
//! Invariant: a request is `Ok` only if the answer says so and, for reads, if the value fits its key.

pub(crate) mod count;
pub(crate) mod echo;
pub(crate) mod etcd;
pub(crate) mod free;
pub(crate) mod reach;
mod request;
mod response;
pub(crate) mod routes;
pub(crate) mod snapshot;
mod split;
pub(crate) mod tikv;
pub(crate) mod tikv_batch;
pub(crate) mod txn;
mod wire;

use std::{future::Future, pin::Pin, rc::Rc, time::Instant};

use bytes::Bytes;
use client::{Client, Security};
use tokio::task::JoinHandle;

use super::{
    bank::Audit,
    keys::Dataset,
    process,
    record::Recording,
    window::{Plan, Shared},
    workload::Op,
};
use crate::error::{Error, OpError};

/// A future that stays on its thread.
pub(crate) type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// A connection that carries one request per clone at a time.
pub(crate) trait Connection: Clone + 'static {
    /// Executes one request and checks its answer.
    fn call(&mut self, op: Op) -> impl Future<Output = Result<(), OpError>>;

    /// Writes pairs in ascending order of keys, as many at once as the target takes.
    fn put_many(&mut self, pairs: Vec<(Bytes, Bytes)>)
    -> impl Future<Output = Result<(), OpError>>;
}

/// The end of a request that went out in a batch.
#[derive(Debug)]
pub(crate) struct Completion {
    /// The moment that was handed to [`BatchConnection::start`].
    pub(crate) began: Instant,
    /// Whether it was a write.
    pub(crate) is_put: bool,
    /// How it ended.
    pub(crate) result: Result<(), OpError>,
}

/// A connection whose messages carry many requests. Clones share it.
pub(crate) trait BatchConnection: Clone + 'static {
    /// Sends the requests as one message (one per store, where they go to several) and empties the list. Latency
    /// counts from the moment beside each.
    fn start(&self, ops: &mut Vec<(Op, Instant)>);

    /// Waits until requests have ended and moves all of them to `out`.
    fn completed(&self, out: &mut Vec<Completion>) -> impl Future<Output = ()>;

    /// Gives up what is in flight; returns when each of those requests began. Their answers are ignored.
    fn abandon(&self) -> Vec<Instant>;
}

/// What is known of the processes behind a target.
#[derive(Clone, Debug, Default)]
pub(crate) struct Servers {
    /// Their process ids; empty if they are not known (another machine).
    pub(crate) pids: Vec<u32>,
    /// Where they offer metrics (host:port).
    pub(crate) status: Vec<String>,
    /// How these are asked.
    pub(crate) security: Security,
}

impl Servers {
    /// Those of `client`'s cluster at these addresses, with their status addresses, unless a person has named processes or where
    /// metrics are.
    pub(crate) fn find(
        client: &Client,
        stores: Vec<(String, String)>,
        pids: Vec<u32>,
        status: Vec<String>,
    ) -> Servers {
        let security = client.security().clone();
        let mut servers = Servers { pids, status, security };
        if servers.pids.is_empty() {
            let pids: Option<Vec<u32>> =
                stores.iter().map(|(address, _)| process::listener(address)).collect();
            servers.pids = pids.unwrap_or_default();
            // Stores of one process, or its scheduler, share a pid.
            servers.pids.sort_unstable();
            servers.pids.dedup();
        }
        if servers.status.is_empty() {
            servers.status = stores.into_iter().map(|(_, status)| status).collect();
            servers.status.sort_unstable();
            servers.status.dedup();
            servers.status.retain(|address| !address.is_empty());
        }
        servers
    }
}

/// Something that load can be put on. Dropping it stops what it started.
pub(crate) trait Target {
    /// The name in reports.
    fn name(&self) -> &'static str;

    /// The data set as this target holds it.
    fn dataset(&self) -> Rc<Dataset>;

    /// The processes whose costs are reported.
    fn servers(&self) -> &Servers;

    /// Requests per message, if they go out in batches.
    fn batch(&self) -> Option<usize>;

    /// Writes the keys unless they are there.
    fn load(&self, seed: u64) -> LocalFuture<'_, Result<(), Error>>;

    /// Starts the load of one window.
    fn spawn(&self, plan: &Plan, shared: &Rc<Shared>) -> Vec<JoinHandle<()>>;

    /// How often a transaction has begun anew since this was opened, because another one was first. `None`: there are no
    /// transactions.
    fn conflicts(&self) -> Option<u64> {
        None
    }

    /// After the last window: waits until what it left behind is done, and looks whether all is there that should be, if
    /// the data can tell.
    fn conclude<'a>(
        &'a self,
        _last: &'a Recording,
    ) -> LocalFuture<'a, Result<Option<Audit>, Error>> {
        Box::pin(async { Ok(None) })
    }
}

#[cfg(test)]
mod tests;
