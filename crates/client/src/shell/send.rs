//! Sends one request to a store, converting the request to protobuf and the response back.

use std::collections::HashMap;

use proto::{errorpb, kvrpcpb as pb};
use tonic::{Code as GrpcCode, Status};
use types::{Bytes, Code, KeyRange, RegionError, RequestContext};

use super::{commands::Connection, dial, send_txn, wire};
use crate::{
    Checksum, Direction, Request, Response, TimeToLive,
    request::{Failure, Reply, StoreError, Target},
};

/// The TTL in seconds for each request key of a batch put. 0 means no expiry.
pub(super) type Ttls = HashMap<Bytes, u64>;

/// Sends `request` to a store. Returns the store's reply, or a `Failure` if there is none.
pub(super) async fn to_store(
    connection: Connection,
    target: &Target,
    request: Request,
    context: pb::Context,
    ttls: Option<&Ttls>,
) -> Result<Reply, Failure> {
    let result = exchange(&connection, Some(context), request, &target.context, ttls).await;
    result.or_else(|status| classify_status(&status).map(Err))
}

/// Classifies a gRPC error status as an error from the store or as a transport failure.
pub(super) fn classify_status(status: &Status) -> Result<StoreError, Failure> {
    if dial::is_transport(status) {
        return Err(dial::failure(status));
    }
    let (code, message) = wire::split_code(status.message());
    match (status.code(), code) {
        // The server reports an undetermined outcome with status `Unavailable` and this error code.
        // On a unary RPC, TiKV clients recognise no other signal for an undetermined outcome.
        (_, Some(Code::Undetermined)) => {
            Ok(StoreError::Region(RegionError::Undetermined { reason: message }))
        }
        (GrpcCode::Unimplemented, _) => {
            Ok(StoreError::Refused { code: Code::Unsupported, message })
        }
        // The client or the server rejected the message as too large, before anything was executed.
        (GrpcCode::OutOfRange, _) => Ok(StoreError::Refused { code: Code::EntryTooLarge, message }),
        (GrpcCode::InvalidArgument | GrpcCode::FailedPrecondition, code) => {
            Ok(StoreError::Refused { code: code.unwrap_or(Code::InvalidRequest), message })
        }
        (GrpcCode::PermissionDenied | GrpcCode::Unauthenticated, code) => {
            Ok(StoreError::Refused { code: code.unwrap_or(Code::Unsupported), message })
        }
        // After any other status from a server or proxy, the request may have been executed.
        _ => Err(Failure::NoAnswer(dial::reason(status))),
    }
}

/// Checks the error fields of a response. Every response type has a region error field, and most
/// also have an error string.
fn check(
    region_error: Option<Box<errorpb::Error>>,
    error: &str,
    context: &RequestContext,
) -> Result<(), StoreError> {
    match region_error {
        Some(region_error) => Err(wire::region_error(*region_error, context)),
        None if error.is_empty() => Ok(()),
        None => Err(wire::rejection(error)),
    }
}

async fn exchange(
    store: &Connection,
    context: Option<pb::Context>,
    request: Request,
    request_context: &RequestContext,
    ttls: Option<&Ttls>,
) -> Result<Reply, Status> {
    Ok(match request {
        Request::Txn(command) => {
            return send_txn::exchange(
                store,
                context.unwrap_or_default(),
                command,
                request_context,
            )
            .await;
        }
        Request::Get { cf, key } => {
            let request = pb::RawGetRequest { context, key, cf: cf.name().to_owned() };
            let response = store.send(request).await?;
            check(response.region_error, &response.error, request_context)
                .map(|()| Response::Value((!response.not_found).then_some(response.value)))
        }
        Request::BatchGet { cf, keys } => {
            let request = pb::RawBatchGetRequest { context, keys, cf: cf.name().to_owned() };
            let response = store.send(request).await?;
            check(response.region_error, "", request_context)
                .and_then(|()| wire::pairs(response.pairs))
                .map(Response::Pairs)
        }
        Request::Put { cf, key, value, ttl_secs: ttl } => {
            let cf = cf.name().to_owned();
            let request = pb::RawPutRequest { context, key, value, cf, ttl, for_cas: false };
            let response = store.send(request).await?;
            check(response.region_error, &response.error, request_context).map(|()| Response::Done)
        }
        Request::BatchPut { cf, pairs, ttl_secs } => {
            let ttls = match ttls {
                Some(ttls) => pairs.iter().map(|pair| ttls[&pair.key]).collect(),
                None if ttl_secs == 0 => Vec::new(),
                // A single TTL applies to all pairs.
                None => vec![ttl_secs],
            };
            let request = pb::RawBatchPutRequest {
                context,
                pairs: pairs.into_iter().map(wire::pair_to_proto).collect(),
                cf: cf.name().to_owned(),
                ttls,
                ..pb::RawBatchPutRequest::default()
            };
            let response = store.send(request).await?;
            check(response.region_error, &response.error, request_context).map(|()| Response::Done)
        }
        Request::Delete { cf, key } => {
            let request =
                pb::RawDeleteRequest { context, key, cf: cf.name().to_owned(), for_cas: false };
            let response = store.send(request).await?;
            check(response.region_error, &response.error, request_context).map(|()| Response::Done)
        }
        Request::BatchDelete { cf, keys } => {
            let request = pb::RawBatchDeleteRequest {
                context,
                keys,
                cf: cf.name().to_owned(),
                for_cas: false,
            };
            let response = store.send(request).await?;
            check(response.region_error, &response.error, request_context).map(|()| Response::Done)
        }
        Request::DeleteRange { cf, range: KeyRange { start, end } } => {
            let cf = cf.name().to_owned();
            let request = pb::RawDeleteRangeRequest { context, start_key: start, end_key: end, cf };
            let response = store.send(request).await?;
            check(response.region_error, &response.error, request_context).map(|()| Response::Done)
        }
        Request::Scan { cf, range, limit, keys_only, direction } => {
            // In a reverse scan, `start_key` is the upper bound.
            let (start_key, end_key, reverse) = match direction {
                Direction::Forward => (range.start, range.end, false),
                Direction::Reverse => (range.end, range.start, true),
            };
            let request = pb::RawScanRequest {
                context,
                start_key,
                end_key,
                limit: u32::try_from(limit).unwrap_or(u32::MAX),
                key_only: keys_only,
                cf: cf.name().to_owned(),
                reverse,
            };
            let response = store.send(request).await?;
            check(response.region_error, "", request_context)
                .and_then(|()| wire::pairs(response.kvs))
                .map(Response::Pairs)
        }
        Request::CompareAndSwap { cf, key, expected, new, ttl_secs: ttl } => {
            let request = pb::RawCasRequest {
                context,
                key,
                previous_not_exist: expected.is_none(),
                previous_value: expected.unwrap_or_default(),
                delete: new.is_none(),
                value: new.unwrap_or_default(),
                cf: cf.name().to_owned(),
                ttl,
            };
            let response = store.unary().raw_compare_and_swap(request).await?.into_inner();
            check(response.region_error, &response.error, request_context).map(|()| {
                Response::Swapped {
                    swapped: response.succeed,
                    previous: (!response.previous_not_exist).then_some(response.previous_value),
                }
            })
        }
        Request::Ttl { cf, key } => {
            let request = pb::RawGetKeyTtlRequest { context, key, cf: cf.name().to_owned() };
            let response = store.unary().raw_get_key_ttl(request).await?.into_inner();
            check(response.region_error, &response.error, request_context).map(|()| {
                Response::Ttl(match response.ttl {
                    _ if response.not_found => TimeToLive::NotFound,
                    0 => TimeToLive::Forever,
                    seconds => TimeToLive::Seconds(seconds),
                })
            })
        }
        Request::Checksum { range: KeyRange { start, end } } => {
            let ranges = vec![pb::KeyRange { start_key: start, end_key: end }];
            let request =
                pb::RawChecksumRequest { context, ranges, ..pb::RawChecksumRequest::default() };
            let response = store.unary().raw_checksum(request).await?.into_inner();
            check(response.region_error, &response.error, request_context).map(|()| {
                Response::Checksum(Checksum {
                    crc64_xor: response.checksum,
                    pairs: response.total_kvs,
                    bytes: response.total_bytes,
                })
            })
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statuses_are_classified_by_possible_execution() {
        assert_eq!(
            classify_status(&Status::unimplemented("")),
            Ok(StoreError::Refused { code: Code::Unsupported, message: String::new() })
        );
        let undetermined = Status::unavailable("the store stopped [TK5009]; try: read the key");
        assert_eq!(
            classify_status(&undetermined),
            Ok(StoreError::Region(RegionError::Undetermined {
                reason: "the store stopped".to_owned()
            }))
        );
        for status in [
            Status::unavailable("draining"),
            Status::unknown("?"),
            Status::internal("?"),
            Status::cancelled("?"),
        ] {
            assert!(matches!(classify_status(&status), Err(Failure::NoAnswer(_))), "{status:?}");
        }
        assert!(matches!(
            classify_status(&Status::out_of_range("too large")),
            Ok(StoreError::Refused { .. })
        ));
    }
}
