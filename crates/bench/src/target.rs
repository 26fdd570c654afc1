//! The systems that receive the load.
//!
//! | Module | Executes an operation as |
//! |---|---|
//! | `raw` | A raw request |
//! | `txn` | A transaction |
//! | `snapshot` | A read from one snapshot, with `KvGet` or a SQL point query |
//!
//! Invariant: an operation is `Ok` only if the response reports success and, for reads, the value's
//! checksum matches its key.

pub(crate) mod cluster;
pub(crate) mod raw;
pub mod region;
pub(crate) mod snapshot;
pub(crate) mod txn;

use std::rc::Rc;

use client::Security;
use futures_util::future::LocalBoxFuture;

use crate::{
    bank::Audit,
    error::{Error, OpError},
    keys::Dataset,
    record::Recording,
    workload::Op,
};

/// A system under test.
pub trait Target {
    /// Returns the keys that the operations use.
    fn dataset(&self) -> &Rc<Dataset>;

    /// Returns the server processes whose resource usage is reported.
    fn servers(&self) -> &Servers;

    /// Executes an operation and verifies the response. Many calls run concurrently.
    fn call(&self, op: Op) -> LocalBoxFuture<'_, Result<(), OpError>>;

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
    ) -> LocalBoxFuture<'a, Result<Option<Audit>, Error>> {
        Box::pin(async { Ok(None) })
    }
}

/// The server processes behind a target, used to measure their resource usage.
#[derive(Clone, Debug, Default)]
pub struct Servers {
    /// The servers' process IDs. Empty if they are unknown, for example on a remote cluster.
    pub pids: Vec<u32>,
    /// The status addresses (host:port) that serve metrics.
    pub status: Vec<String>,
    /// The TLS configuration for requests to the status addresses.
    pub security: Security,
}
