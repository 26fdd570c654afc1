//! Builds the TiKV request for an operation, for both unary and batched connections.

use super::{routes::Route, snapshot::SnapshotReads, wire::Request};
use crate::{
    error::OpError,
    generator::{
        keys::Dataset,
        workload::{Op, ReadMethod},
    },
};

/// Returns the error for an operation that cannot be sent as a single request, such as a
/// transaction.
pub(super) fn unsupported_op() -> OpError {
    OpError::Rejected("operation is not supported on a single-request connection".to_owned())
}

/// Builds the first request of `op`, addressed to the region of `route`.
pub(super) fn request_of<'a>(
    op: &'a Op,
    route: &'a Route,
    dataset: &'a Dataset,
    reads: Option<&SnapshotReads>,
) -> Result<Request<'a>, OpError> {
    Ok(match (op, reads) {
        (Op::Get { key } | Op::Modify { key, .. }, None) => Request::RawGet { key },
        (Op::Get { key }, Some(&SnapshotReads { version, read_method, .. })) => {
            match (read_method, dataset.table_part()) {
                (ReadMethod::Get, _) => Request::Get { key, version },
                (ReadMethod::Query, Some(part)) => {
                    Request::Query { plan: part.point_plan(), key, version }
                }
                (ReadMethod::Query, None) => return Err(unsupported_op()),
            }
        }
        (Op::Put { key, value }, None) => Request::RawPut { key, value },
        (Op::Scan { start, limit }, None) => {
            Request::RawScan { start, end: route.end_before(dataset.end()), limit: *limit }
        }
        _ => return Err(unsupported_op()),
    })
}
