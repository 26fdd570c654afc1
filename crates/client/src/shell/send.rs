//! Sends one request to a store, converting the request to protobuf and the response back.

use std::collections::HashMap;

use proto::{errorpb, kvrpcpb as pb};
use tonic::{Code as GrpcCode, Status};
use types::{Bytes, Cf, Code, KeyRange, RegionError, RequestContext, limits};

use super::{
    commands::Connection, dial, export::COPY_SOURCE, scanner::ScanQuota, send_txn, tikv::Server,
    wire,
};
use crate::{
    Checksum, Direction, Pair, Request, Response, TimeToLive,
    call::may_be_too_large,
    request::{Failure, Reply, StoreError, Target},
    txn::Command,
};

/// The TTL in seconds for each request key of a batch put. 0 means no expiry.
pub(super) type Ttls = HashMap<Bytes, u64>;

/// The failure of one RPC to a store.
pub(super) enum SendError {
    /// The RPC ended with a gRPC error status.
    Status(Status),
    /// The response contains an error, or is invalid.
    Store(StoreError),
}

impl From<Status> for SendError {
    fn from(status: Status) -> SendError {
        SendError::Status(status)
    }
}

impl From<StoreError> for SendError {
    fn from(error: StoreError) -> SendError {
        SendError::Store(error)
    }
}

/// Sends `request` to a store. Returns the store's reply, or a `Failure` if there is none.
pub(super) async fn to_store(
    mut connection: Connection,
    target: &Target,
    request: Request,
    context: pb::Context,
    ttls: Option<&Ttls>,
    quota: Option<&ScanQuota>,
) -> Result<Reply, Failure> {
    // These callers repeat a read with fewer pairs if its response is large.
    let is_bounded = match &request {
        Request::Txn(Command::BatchGet { .. }) => quota.is_some(),
        _ => can_shrink(&request) && (quota.is_some() || context.request_source == COPY_SOURCE),
    };
    if is_bounded {
        connection = connection.with_response_limit(limits::MESSAGE_BYTES_MAX);
    }

    let rpc = RawRpc { store: &connection, context, request_context: &target.context };
    let result = match request {
        Request::Txn(command) => {
            send_txn::exchange(rpc.store, rpc.context, command, rpc.request_context).await
        }
        Request::Get { cf, key } => rpc.get(cf, key).await,
        Request::BatchGet { cf, keys } => rpc.batch_get(cf, keys).await,
        Request::Put { cf, key, value, ttl_secs: ttl } => rpc.put(cf, key, value, ttl).await,
        Request::BatchPut { cf, pairs, ttl_secs } => rpc.batch_put(cf, pairs, ttl_secs, ttls).await,
        Request::Delete { cf, key } => rpc.delete(cf, key).await,
        Request::BatchDelete { cf, keys } => rpc.batch_delete(cf, keys).await,
        Request::DeleteRange { cf, range } => rpc.delete_range(cf, range).await,
        Request::Scan { cf, range, limit, keys_only, direction } => {
            rpc.scan(cf, range, limit, keys_only, direction).await
        }
        Request::CompareAndSwap { cf, key, expected, new, ttl_secs: ttl } => {
            rpc.compare_and_swap(cf, key, expected, new, ttl).await
        }
        Request::Ttl { cf, key } => rpc.ttl(cf, key).await,
        Request::Checksum { range } => rpc.checksum(range).await,
    };

    match result {
        Ok(response) if let Some(quota) = quota => Ok(quota.charge(response)),
        Ok(response) => Ok(Ok(response)),
        // With the store's own code, the call would collect all pairs from smaller responses.
        Err(SendError::Store(StoreError::Refused { code, message }))
            if is_bounded && may_be_too_large(code) =>
        {
            Ok(Err(StoreError::Refused { code: Code::EntryTooLarge, message }))
        }
        Err(SendError::Store(error)) => Ok(Err(error)),
        Err(SendError::Status(status)) => classify_status(&status).map(Err),
    }
}

/// Returns whether `request` is a scan of several pairs.
fn can_shrink(request: &Request) -> bool {
    matches!(
        request,
        Request::Scan { limit: 2.., .. } | Request::Txn(Command::Scan { limit: 2.., .. })
    )
}

/// Returns the `cf` field of a request. In API v2, TiKV rejects every name, even `default`.
fn cf_name(cf: Cf) -> String {
    if cf == Cf::Default { String::new() } else { cf.name().to_owned() }
}

/// Classifies a gRPC error status as an error from the store or as a transport failure.
pub(super) fn classify_status(status: &Status) -> Result<StoreError, Failure> {
    if dial::is_transport(status) {
        return Err(dial::failure(status));
    }
    if dial::is_store_waiting(status) || dial::is_unread(status) {
        return Err(Failure::NotSent(dial::reason(status)));
    }

    let (code, message) = Code::split(status.message());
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

/// One RPC to a store, with a method for each raw request.
struct RawRpc<'a> {
    store: &'a Connection,
    /// The context that is sent with the request.
    context: pb::Context,
    /// The context that region errors refer to.
    request_context: &'a RequestContext,
}

impl RawRpc<'_> {
    /// TiKV orders a write with a compare-and-swap only if the write asks for it.
    fn needs_cas_order(&self) -> bool {
        self.store.server() == Server::Tikv
    }

    async fn get(self, cf: Cf, key: Bytes) -> Result<Response, SendError> {
        let request = pb::RawGetRequest { context: Some(self.context), key, cf: cf_name(cf) };

        let response = self.store.send(request).await?;
        check(response.region_error, &response.error, self.request_context)?;
        Ok(Response::Value((!response.not_found).then_some(response.value)))
    }

    async fn batch_get(self, cf: Cf, keys: Vec<Bytes>) -> Result<Response, SendError> {
        let request = pb::RawBatchGetRequest { context: Some(self.context), keys, cf: cf_name(cf) };

        let response = self.store.send(request).await?;
        check(response.region_error, "", self.request_context)?;
        Ok(Response::Pairs(wire::pairs(response.pairs)?))
    }

    async fn put(self, cf: Cf, key: Bytes, value: Bytes, ttl: u64) -> Result<Response, SendError> {
        let cf = cf_name(cf);
        let for_cas = self.needs_cas_order();
        let request =
            pb::RawPutRequest { context: Some(self.context), key, value, cf, ttl, for_cas };

        let response = self.store.send(request).await?;
        check(response.region_error, &response.error, self.request_context)?;
        Ok(Response::Done)
    }

    async fn batch_put(
        self,
        cf: Cf,
        pairs: Vec<Pair>,
        ttl_secs: u64,
        ttls: Option<&Ttls>,
    ) -> Result<Response, SendError> {
        let ttls = match ttls {
            Some(ttls) => pairs.iter().map(|pair| ttls[&pair.key]).collect(),
            None if ttl_secs == 0 => Vec::new(),
            // A single TTL applies to all pairs.
            None => vec![ttl_secs],
        };
        let request = pb::RawBatchPutRequest {
            for_cas: self.needs_cas_order(),
            context: Some(self.context),
            pairs: pairs.into_iter().map(wire::pair_to_proto).collect(),
            cf: cf_name(cf),
            ttls,
            ..pb::RawBatchPutRequest::default()
        };

        let response = self.store.send(request).await?;
        check(response.region_error, &response.error, self.request_context)?;
        Ok(Response::Done)
    }

    async fn delete(self, cf: Cf, key: Bytes) -> Result<Response, SendError> {
        let request = pb::RawDeleteRequest {
            for_cas: self.needs_cas_order(),
            context: Some(self.context),
            key,
            cf: cf_name(cf),
        };

        let response = self.store.send(request).await?;
        check(response.region_error, &response.error, self.request_context)?;
        Ok(Response::Done)
    }

    async fn batch_delete(self, cf: Cf, keys: Vec<Bytes>) -> Result<Response, SendError> {
        let request = pb::RawBatchDeleteRequest {
            for_cas: self.needs_cas_order(),
            context: Some(self.context),
            keys,
            cf: cf_name(cf),
        };

        let response = self.store.send(request).await?;
        check(response.region_error, &response.error, self.request_context)?;
        Ok(Response::Done)
    }

    async fn delete_range(self, cf: Cf, range: KeyRange) -> Result<Response, SendError> {
        let cf = cf_name(cf);
        let request = pb::RawDeleteRangeRequest {
            context: Some(self.context),
            start_key: range.start,
            end_key: range.end,
            cf,
        };

        let response = self.store.send(request).await?;
        check(response.region_error, &response.error, self.request_context)?;
        Ok(Response::Done)
    }

    async fn scan(
        self,
        cf: Cf,
        range: KeyRange,
        limit: usize,
        keys_only: bool,
        direction: Direction,
    ) -> Result<Response, SendError> {
        // In a reverse scan, `start_key` is the upper bound.
        let (start_key, end_key, reverse) = match direction {
            Direction::Forward => (range.start, range.end, false),
            Direction::Reverse => (range.end, range.start, true),
        };
        let request = pb::RawScanRequest {
            context: Some(self.context),
            start_key,
            end_key,
            limit: u32::try_from(limit).unwrap_or(u32::MAX),
            key_only: keys_only,
            cf: cf_name(cf),
            reverse,
        };

        let response = self.store.send(request).await?;
        check(response.region_error, "", self.request_context)?;
        Ok(Response::Pairs(wire::pairs(response.kvs)?))
    }

    async fn compare_and_swap(
        self,
        cf: Cf,
        key: Bytes,
        expected: Option<Bytes>,
        new: Option<Bytes>,
        ttl: u64,
    ) -> Result<Response, SendError> {
        let request = pb::RawCasRequest {
            context: Some(self.context),
            key,
            previous_not_exist: expected.is_none(),
            previous_value: expected.unwrap_or_default(),
            delete: new.is_none(),
            value: new.unwrap_or_default(),
            cf: cf_name(cf),
            ttl,
        };

        let response = self.store.unary().raw_compare_and_swap(request).await?.into_inner();
        check(response.region_error, &response.error, self.request_context)?;
        Ok(Response::Swapped {
            swapped: response.succeed,
            previous: (!response.previous_not_exist).then_some(response.previous_value),
        })
    }

    async fn ttl(self, cf: Cf, key: Bytes) -> Result<Response, SendError> {
        let request = pb::RawGetKeyTtlRequest { context: Some(self.context), key, cf: cf_name(cf) };

        let response = self.store.unary().raw_get_key_ttl(request).await?.into_inner();
        check(response.region_error, &response.error, self.request_context)?;
        Ok(Response::Ttl(match response.ttl {
            _ if response.not_found => TimeToLive::NotFound,
            0 => TimeToLive::Forever,
            seconds => TimeToLive::Seconds(seconds),
        }))
    }

    async fn checksum(self, range: KeyRange) -> Result<Response, SendError> {
        let ranges = vec![pb::KeyRange { start_key: range.start, end_key: range.end }];
        let request = pb::RawChecksumRequest {
            context: Some(self.context),
            ranges,
            ..pb::RawChecksumRequest::default()
        };

        let response = self.store.unary().raw_checksum(request).await?.into_inner();
        check(response.region_error, &response.error, self.request_context)?;
        Ok(Response::Checksum(Checksum {
            crc64_xor: response.checksum,
            pairs: response.total_kvs,
            bytes: response.total_bytes,
        }))
    }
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

        let mut waiting = Status::unavailable("waiting");
        waiting.metadata_mut().insert(dial::STORE_WAITING_KEY, "true".parse().unwrap());
        assert!(matches!(classify_status(&waiting), Err(Failure::NotSent(_))));

        assert!(matches!(classify_status(&dial::unread(String::new())), Err(Failure::NotSent(_))));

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
