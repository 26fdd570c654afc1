//! Benchmark targets: the traits that the load loops and reports use, and their implementations.
//!
//! A target provides one of two kinds of connection. Each clone of a [`Connection`] carries one
//! request at a time (unary gRPC). A [`BatchConnection`] carries many requests per message, and the
//! responses may arrive in any order. The load loops are generic over the connection type, so there
//! is no virtual call per request. Code that sets up a run uses the object-safe [`Target`] trait.
//! The loops treat a transaction as one request on a [`Connection`], however many RPCs the
//! transaction takes.
//!
//! Invariant: a request is `Ok` only if the response reports success and, for reads, the value's
//! checksum matches its key.

pub(crate) mod cluster;
pub(crate) mod count;
pub(crate) mod echo;
pub(crate) mod etcd;
pub(crate) mod passthrough;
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
    window::{Plan, WindowState},
    workload::Op,
};
use crate::error::{Error, OpError};

/// A boxed future that is not `Send`.
pub(crate) type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = T> + 'a>>;

/// A unary connection. Each clone carries one request at a time.
pub(crate) trait Connection: Clone + 'static {
    /// Executes an operation and verifies the response.
    fn call(&mut self, op: Op) -> impl Future<Output = Result<(), OpError>>;

    /// Writes pairs, which must be sorted by key, in batches as large as the target allows.
    fn put_many(&mut self, pairs: Vec<(Bytes, Bytes)>)
    -> impl Future<Output = Result<(), OpError>>;
}

/// The outcome of a batched request.
#[derive(Debug)]
pub(crate) struct Completion {
    /// The start time that was passed to [`BatchConnection::start`].
    pub(crate) started: Instant,
    /// Whether the request was a write.
    pub(crate) is_put: bool,
    /// The result of the request.
    pub(crate) result: Result<(), OpError>,
}

/// A connection that sends many requests per message. Clones share the same connection.
pub(crate) trait BatchConnection: Clone + 'static {
    /// Drains `ops` and sends them in one message per store. Each operation's latency is measured
    /// from the `Instant` paired with it.
    fn start(&self, ops: &mut Vec<(Op, Instant)>);

    /// Waits until at least one request has completed, then moves all completions to `out`.
    fn completed(&self, out: &mut Vec<Completion>) -> impl Future<Output = ()>;

    /// Abandons all in-flight requests and returns their start times. Responses that arrive later
    /// are ignored.
    fn abandon(&self) -> Vec<Instant>;
}

/// The server processes behind a target, used to measure their resource usage.
#[derive(Clone, Debug, Default)]
pub(crate) struct Servers {
    /// The servers' process IDs. Empty if they are unknown, for example on a remote cluster.
    pub(crate) pids: Vec<u32>,
    /// The status addresses (host:port) that serve metrics.
    pub(crate) status: Vec<String>,
    /// The TLS configuration for requests to the status addresses.
    pub(crate) security: Security,
}

impl Servers {
    /// Discovers the server processes and status addresses of `client`'s cluster. `stores` lists
    /// (service address, status address) pairs. Non-empty `pids` or `status` lists come from the
    /// user and override discovery.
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
                stores.iter().map(|(address, _)| process::listener_pid(address)).collect();
            servers.pids = pids.unwrap_or_default();
            // Several stores, or a store and the scheduler, may run in the same process.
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

/// A system under test. Dropping a target stops any processes that it started.
pub(crate) trait Target {
    /// Returns the target's name for reports.
    fn name(&self) -> &'static str;

    /// Returns the dataset, with keys in the form that this target uses.
    fn dataset(&self) -> Rc<Dataset>;

    /// Returns the server processes whose resource usage is reported.
    fn servers(&self) -> &Servers;

    /// Returns the number of requests per message, or `None` for unary requests.
    fn batch(&self) -> Option<usize>;

    /// Writes the dataset unless it is already loaded.
    fn load(&self, seed: u64) -> LocalFuture<'_, Result<(), Error>>;

    /// Spawns the load loop for one measurement window.
    fn spawn(&self, plan: &Plan, shared: &Rc<WindowState>) -> Vec<JoinHandle<()>>;

    /// Returns the number of transaction retries due to conflicts since the target was opened, or
    /// `None` if the target runs no transactions.
    fn conflicts(&self) -> Option<u64> {
        None
    }

    /// Finishes a run after the last window. Waits for background work to complete, and audits the
    /// data if the workload has an audit.
    fn finish_run<'a>(
        &'a self,
        _last: &'a Recording,
    ) -> LocalFuture<'a, Result<Option<Audit>, Error>> {
        Box::pin(async { Ok(None) })
    }
}

#[cfg(test)]
mod tests;
