//! Builds the TiKV request for an operation. Unary and batched connections share it.

use super::{routes::Route, snapshot::SnapshotReads, wire::Request};
use crate::{
    error::OpError,
    generator::{
        keys::Dataset,
        workload::{Ask, Op},
    },
};

/// A transaction came to connections that know single requests only.
pub(super) fn no_request() -> OpError {
    OpError::Refused("this connection has no transactions".to_owned())
}

/// The request that `op` begins with, if it is for `route`.
pub(super) fn request_of<'a>(
    op: &'a Op,
    route: &'a Route,
    dataset: &'a Dataset,
    reads: Option<&SnapshotReads>,
) -> Result<Request<'a>, OpError> {
    Ok(match (op, reads) {
        (Op::Get { key } | Op::Modify { key, .. }, None) => Request::RawGet { key },
        (Op::Get { key }, Some(&SnapshotReads { version, ask, .. })) => {
            match (ask, dataset.stored()) {
                (Ask::Get, _) => Request::Get { key, version },
                (Ask::Query, Some(stored)) => {
                    Request::Query { plan: stored.point_plan(), key, version }
                }
                (Ask::Query, None) => return Err(no_request()),
            }
        }
        (Op::Put { key, value }, None) => Request::RawPut { key, value },
        (Op::Scan { start, limit }, None) => {
            Request::RawScan { start, end: route.end_before(dataset.end()), limit: *limit }
        }
        _ => return Err(no_request()),
    })
}
