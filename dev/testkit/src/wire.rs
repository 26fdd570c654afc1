//! A client that sends plain protobuf messages, as third-party clients do.
//!
//! It shares no code with the crate `client`, so a mistake there cannot hide one in the server. It
//! neither retries nor resolves locks, so tests see each response.

mod batch;
mod pd;
mod request;
mod txn;

use tonic::transport::{Channel, Endpoint};

pub use self::{
    batch::{Command, Reply, Via, batch, has_region_error, send, set_context},
    pd::{Pd, compose_ts, context, header},
    request::{
        commit, get, key_op, mutation, pessimistic_lock, prewrite, put, raw_get, raw_put,
        resolve_lock, rollback,
    },
    txn::Txn,
};
use crate::BoxFuture;

/// Connects to `HOST:PORT` in plaintext.
pub fn dial(address: &str) -> BoxFuture<'static, Channel> {
    let endpoint = endpoint(address);
    Box::pin(async move { endpoint.connect().await.expect("connection should succeed") })
}

/// Like [`dial`], but connects on the first request.
pub fn dial_lazy(address: &str) -> Channel {
    endpoint(address).connect_lazy()
}

fn endpoint(address: &str) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}")).expect("address should be HOST:PORT")
}
