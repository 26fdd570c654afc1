//! Maps internal errors to their wire representation.
//!
//! Region errors are sent as `errorpb.Error`, with both the typed field and a message. Any other
//! error of a raw command goes into the response's `error` string, together with its code and
//! remedy. Clients do not retry these errors. A response type that has no `error` string carries a
//! single key-value pair with an abort error instead. Where TiKV's clients ignore the error field,
//! they also get a region error (`service/outcome.rs`).
//!
//! An undetermined outcome is reported in one of three ways:
//!
//! - A raw command in BatchCommands returns `UndeterminedResult`.
//! - A unary raw command returns the gRPC status UNAVAILABLE, because clients treat only transport
//!   errors as undetermined.
//! - A transactional command returns `StaleCommand`. The client then resends the command and learns
//!   the outcome.

use proto::{coprocessor, errorpb, kvrpcpb};
use rpc::convert::{self, with_remedy};
use storage::Error;
use tonic::Status;
use types::{Code, RegionError, limits};

/// Formats an error as a human-readable message with its code and remedy.
pub(crate) fn text(error: &Error) -> String {
    with_remedy(&error.to_string(), error.code())
}

/// Converts a region error to protobuf.
pub(crate) fn region_error(error: &RegionError) -> Box<errorpb::Error> {
    let mut out = errorpb::Error {
        message: format!("{error} [{}]", error.code()),
        ..errorpb::Error::default()
    };
    match error {
        RegionError::NotLeader { region, leader } => {
            out.not_leader = Some(errorpb::NotLeader {
                region_id: region.0,
                leader: leader.as_ref().map(convert::peer_to_proto),
            });
        }
        RegionError::RegionNotFound { region } => {
            out.region_not_found = Some(errorpb::RegionNotFound { region_id: region.0 });
        }
        RegionError::EpochNotMatch { regions } => {
            let current_regions = regions.iter().map(convert::region_to_proto).collect();
            out.epoch_not_match = Some(errorpb::EpochNotMatch { current_regions });
        }
        RegionError::KeyNotInRegion { key, region } => {
            out.key_not_in_region = Some(errorpb::KeyNotInRegion {
                key: key.clone(),
                region_id: region.id.0,
                start_key: region.range.start.clone(),
                end_key: region.range.end.clone(),
            });
        }
        RegionError::StoreNotMatch { request, actual } => {
            out.store_not_match = Some(errorpb::StoreNotMatch {
                request_store_id: request.0,
                actual_store_id: actual.0,
            });
        }
        RegionError::ServerIsBusy { reason, retry_after } => {
            out.server_is_busy = Some(errorpb::ServerIsBusy {
                reason: reason.clone(),
                backoff_ms: u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX),
                ..errorpb::ServerIsBusy::default()
            });

            // client-rust gives up after `ServerIsBusy`, but checks `StaleCommand` first, and then
            // retries with a backoff. The other clients check them in the opposite order.
            out.stale_command = Some(errorpb::StaleCommand {});
        }
        RegionError::DataIsNotReady { region, peer, safe_ts } => {
            let region_id = region.0;
            let peer_id = peer.0;
            let safe_ts = safe_ts.0;
            out.data_is_not_ready = Some(errorpb::DataIsNotReady { region_id, peer_id, safe_ts });
        }
        RegionError::RaftEntryTooLarge { region, size } => {
            out.raft_entry_too_large =
                Some(errorpb::RaftEntryTooLarge { region_id: region.0, entry_size: *size });
        }
        // `errorpb.Error` has no field for this error, so clients see only the message and its
        // error code.
        RegionError::Invalid { .. } => {}
        RegionError::DiskFull { store, .. } => {
            let reason = error.to_string();
            out.disk_full = Some(errorpb::DiskFull { store_id: vec![store.0], reason });
        }
        RegionError::Undetermined { reason } => {
            out.undetermined_result = Some(errorpb::UndeterminedResult { message: reason.clone() });
        }
    }
    Box::new(out)
}

/// Returns a region error that client-go, client-rust and client-java all pass to the application
/// with its `message`, and without a retry. Only `RaftEntryTooLarge` has that effect. A gRPC status
/// would be retried, and cannot fail a single command of a batch.
pub(crate) fn final_region_error(message: String) -> Box<errorpb::Error> {
    let raft_entry_too_large = Some(errorpb::RaftEntryTooLarge::default());
    Box::new(errorpb::Error { message, raft_entry_too_large, ..errorpb::Error::default() })
}

/// The wire form of an error: either a region error or a message string.
pub(crate) enum WireError {
    Region(Box<errorpb::Error>),
    Text(String),
}

pub(crate) fn to_wire(error: &Error) -> WireError {
    match error {
        // The replica is about to give up its leadership. All official clients retry `NotLeader`
        // with a short backoff, and tinykv's client also recognises the code in the message.
        _ if error.is_corrupt_replica() => WireError::Region(Box::new(errorpb::Error {
            message: text(error),
            not_leader: Some(errorpb::NotLeader::default()),
            ..errorpb::Error::default()
        })),
        Error::Region(error) => WireError::Region(region_error(error)),
        // All of TiKV's clients resend after `StaleCommand` within milliseconds.
        Error::Overloaded { is_final: false } => WireError::Region(Box::new(errorpb::Error {
            message: format!("{error} [{}]", error.code()),
            stale_command: Some(errorpb::StaleCommand {}),
            ..errorpb::Error::default()
        })),
        // Nothing was written, and the scheduler outage is temporary. Return a region error,
        // because clients retry only region errors automatically.
        Error::KeyModeUnavailable { .. } => {
            let reason = text(error);
            let retry_after = limits::RETRY_STOPPED_AFTER;
            WireError::Region(region_error(&RegionError::ServerIsBusy { reason, retry_after }))
        }
        Error::Engine(engine::Error::DiskFull { path }) => {
            let reason = format!("no space left for {}", path.display());
            WireError::Region(Box::new(errorpb::Error {
                message: text(error),
                disk_full: Some(errorpb::DiskFull { store_id: Vec::new(), reason }),
                ..errorpb::Error::default()
            }))
        }
        Error::FlashbackInProgress { region, start_ts } => {
            let details = errorpb::FlashbackInProgress {
                region_id: region.0,
                flashback_start_ts: start_ts.0,
            };
            WireError::Region(Box::new(errorpb::Error {
                message: error.to_string(),
                flashback_in_progress: Some(details),
                ..errorpb::Error::default()
            }))
        }
        Error::FlashbackNotPrepared(region) => WireError::Region(Box::new(errorpb::Error {
            message: text(error),
            flashback_not_prepared: Some(errorpb::FlashbackNotPrepared { region_id: region.0 }),
            ..errorpb::Error::default()
        })),
        other => WireError::Text(text(other)),
    }
}

/// A response message that can carry an error.
pub(crate) trait ErrorResponse: Default {
    /// Stores `error` in the response.
    fn set_error(&mut self, error: &Error);

    /// Returns the response's region error, if any.
    fn region_error(&self) -> Option<&errorpb::Error>;

    /// Creates a response that contains only `error`.
    fn failed(error: &Error) -> Self {
        let mut response = Self::default();
        response.set_error(error);
        response
    }

    /// Converts the response to the result of a unary call. An undetermined result becomes the gRPC
    /// status UNAVAILABLE.
    fn into_unary(self) -> Result<tonic::Response<Self>, Status> {
        match self.region_error().and_then(|error| error.undetermined_result.as_ref()) {
            Some(result) => {
                Err(Status::unavailable(with_remedy(&result.message, Code::Undetermined)))
            }
            None => Ok(tonic::Response::new(self)),
        }
    }
}

/// Implements [`ErrorResponse`] for responses with a `region_error` field and an `error` string.
macro_rules! responses_with_text {
    ($($response:path),* $(,)?) => {$(
        impl ErrorResponse for $response {
            fn set_error(&mut self, error: &Error) {
                match to_wire(error) {
                    WireError::Region(error) => self.region_error = Some(error),
                    WireError::Text(text) => self.error = text,
                }
            }

            fn region_error(&self) -> Option<&errorpb::Error> {
                self.region_error.as_deref()
            }
        }
    )*};
}

responses_with_text!(
    kvrpcpb::RawGetResponse,
    kvrpcpb::RawPutResponse,
    kvrpcpb::RawBatchPutResponse,
    kvrpcpb::RawDeleteResponse,
    kvrpcpb::RawBatchDeleteResponse,
    kvrpcpb::RawDeleteRangeResponse,
    kvrpcpb::RawGetKeyTtlResponse,
    kvrpcpb::RawCasResponse,
    kvrpcpb::RawChecksumResponse,
    kvrpcpb::RawCoprocessorResponse,
    kvrpcpb::UnsafeDestroyRangeResponse,
    kvrpcpb::DeleteRangeResponse,
    kvrpcpb::PrepareFlashbackToVersionResponse,
    kvrpcpb::FlashbackToVersionResponse,
    kvrpcpb::GetLockWaitInfoResponse,
    kvrpcpb::MvccGetByKeyResponse,
    kvrpcpb::MvccGetByStartTsResponse,
    proto::tinykv::kvrpc::RawScanResponse,
    proto::internal::RawExportPart,
    proto::internal::WrittenResponse,
    proto::internal::FeedOutcome,
    proto::internal::HashReplicaResponse,
    proto::internal::ProposeCheckResponse,
);

impl ErrorResponse for coprocessor::Response {
    fn set_error(&mut self, error: &Error) {
        match to_wire(error) {
            WireError::Region(error) => self.region_error = Some(error),
            WireError::Text(text) => self.other_error = text,
        }
    }

    fn region_error(&self) -> Option<&errorpb::Error> {
        self.region_error.as_deref()
    }
}

/// PhysicalScanLock is not addressed to a region, so all errors go into the `error` string.
impl ErrorResponse for kvrpcpb::PhysicalScanLockResponse {
    fn set_error(&mut self, error: &Error) {
        self.error = text(error);
    }

    fn region_error(&self) -> Option<&errorpb::Error> {
        None
    }
}

/// BroadcastTxnStatus is only a hint, and its response has no error field.
impl ErrorResponse for kvrpcpb::BroadcastTxnStatusResponse {
    fn set_error(&mut self, _: &Error) {}

    fn region_error(&self) -> Option<&errorpb::Error> {
        None
    }
}

/// Implements [`ErrorResponse`] for responses with a `region_error` field and a list of key-value
/// pairs. A non-region error is returned in a pair.
macro_rules! responses_with_pairs {
    ($($response:path: $pairs:ident),* $(,)?) => {$(
        impl ErrorResponse for $response {
            fn set_error(&mut self, error: &Error) {
                match to_wire(error) {
                    WireError::Region(error) => self.region_error = Some(error),
                    WireError::Text(abort) => {
                        let error = kvrpcpb::KeyError { abort, ..kvrpcpb::KeyError::default() };
                        self.$pairs = vec![kvrpcpb::KvPair { error: Some(Box::new(error)), ..Default::default() }];
                    }
                }
            }

            fn region_error(&self) -> Option<&errorpb::Error> {
                self.region_error.as_deref()
            }
        }
    )*};
}

responses_with_pairs!(
    kvrpcpb::RawBatchGetResponse: pairs,
    kvrpcpb::RawScanResponse: kvs,
    kvrpcpb::RawBatchScanResponse: kvs,
);

/// A response message that can carry a key error, such as a lock or a write conflict.
pub(crate) trait KeyErrorResponse: ErrorResponse {
    /// Stores `error` in the response.
    fn set_key_error(&mut self, error: kvrpcpb::KeyError);

    /// Creates a response that contains only the given key error.
    fn from_key_error(error: txn::KeyError) -> Self {
        let mut response = Self::default();
        response.set_key_error(crate::kv::txn::convert_txn::key_error(error));
        response
    }
}

/// Replaces `UndeterminedResult` with `StaleCommand` in the region error of a transactional
/// command.
///
/// Clients abandon the transaction on `UndeterminedResult`, but resend the command on
/// `StaleCommand`. Resending is safe because transactional commands are idempotent, and the retry
/// reports the outcome of the first attempt.
fn make_retryable(mut error: Box<errorpb::Error>) -> Box<errorpb::Error> {
    if let Some(undetermined) = error.undetermined_result.take() {
        error.message = format!("{} [{}]", undetermined.message, Code::Undetermined);
        error.stale_command = Some(errorpb::StaleCommand {});
    }
    error
}

/// Implements [`KeyErrorResponse`] for responses with a `region_error` field and one or more key
/// errors. An error that is neither a region error nor a key error is reported as an abort.
macro_rules! responses_with_key_errors {
    ($($response:ident($self:ident, $error:ident) $set:expr;)*) => {$(
        impl KeyErrorResponse for kvrpcpb::$response {
            fn set_key_error(&mut $self, $error: kvrpcpb::KeyError) {
                $set
            }
        }

        impl ErrorResponse for kvrpcpb::$response {
            fn set_error(&mut self, error: &Error) {
                match to_wire(error) {
                    WireError::Region(error) => self.region_error = Some(make_retryable(error)),
                    WireError::Text(retryable) if matches!(error, Error::Overloaded { .. }) => {
                        self.set_key_error(kvrpcpb::KeyError { retryable, ..Default::default() });
                    }
                    WireError::Text(abort) => {
                        self.set_key_error(kvrpcpb::KeyError { abort, ..Default::default() });
                    }
                }
            }

            fn region_error(&self) -> Option<&errorpb::Error> {
                self.region_error.as_deref()
            }
        }
    )*};
}

/// Wraps a request-level error in a single key-value pair, because client-rust checks only a
/// response's pairs for errors.
fn only_pair(error: &kvrpcpb::KeyError) -> Vec<kvrpcpb::KvPair> {
    vec![kvrpcpb::KvPair { error: Some(Box::new(error.clone())), ..Default::default() }]
}

responses_with_key_errors! {
    GetResponse(self, error) self.error = Some(Box::new(error));
    BatchGetResponse(self, error) {
        self.pairs = only_pair(&error);
        self.error = Some(Box::new(error));
    };
    ScanResponse(self, error) {
        self.pairs = only_pair(&error);
        self.error = Some(Box::new(error));
    };
    BufferBatchGetResponse(self, error) self.error = Some(Box::new(error));
    CommitResponse(self, error) self.error = Some(Box::new(error));
    BatchRollbackResponse(self, error) self.error = Some(Box::new(error));
    CleanupResponse(self, error) self.error = Some(Box::new(error));
    CheckTxnStatusResponse(self, error) self.error = Some(Box::new(error));
    TxnHeartBeatResponse(self, error) self.error = Some(Box::new(error));
    CheckSecondaryLocksResponse(self, error) self.error = Some(Box::new(error));
    ResolveLockResponse(self, error) self.error = Some(Box::new(error));
    ScanLockResponse(self, error) self.error = Some(Box::new(error));
    PrewriteResponse(self, error) self.errors = vec![error];
    FlushResponse(self, error) self.errors = vec![error];
    PessimisticLockResponse(self, error) self.errors = vec![error];
    PessimisticRollbackResponse(self, error) self.errors = vec![error];
    SplitRegionResponse(self, error) self.errors = vec![error];
}

#[cfg(test)]
mod tests {
    use store_control::admission::Rejection;

    use super::*;

    #[test]
    fn unavailable_scheduler_makes_writes_retryable() {
        let error = Error::KeyModeUnavailable { reason: "no leader".to_owned() };
        let put = kvrpcpb::RawPutResponse::failed(&error);
        assert!(put.region_error.unwrap().server_is_busy.is_some() && put.error.is_empty());
        let prewrite = kvrpcpb::PrewriteResponse::failed(&error);
        assert!(prewrite.region_error.is_some() && prewrite.errors.is_empty());
    }

    #[test]
    fn only_a_backoff_makes_clients_sleep() {
        for (rejection, is_busy) in [(Rejection::Resend, false), (Rejection::BackOff, true)] {
            let prewrite = kvrpcpb::PrewriteResponse::failed(&rejection.into());
            let error = prewrite.region_error.unwrap();
            assert!(error.stale_command.is_some() && prewrite.errors.is_empty());
            assert_eq!(error.server_is_busy.is_some(), is_busy);
        }
    }

    #[test]
    fn corrupt_replica_sends_clients_to_another_replica() {
        use engine::Engine as _;

        let engine = engine::MemoryEngine::new();
        engine.corrupt(&types::KeyRange::all());
        let read = engine.snapshot().unwrap().get(engine::ColumnFamily::Default, b"k");
        let error = Error::Engine(read.unwrap_err());

        for region_error in [
            kvrpcpb::RawScanResponse::failed(&error).region_error,
            kvrpcpb::PrewriteResponse::failed(&error).region_error,
            coprocessor::Response::failed(&error).region_error,
            proto::internal::RawExportPart::failed(&error).region_error,
        ] {
            let region_error = region_error.unwrap();
            assert!(region_error.not_leader.is_some() && region_error.message.contains("TK6003"));
        }
    }

    #[test]
    fn undetermined_result_fails_raw_write_but_retries_commit() {
        let error = Error::Region(RegionError::Undetermined { reason: "it stopped".to_owned() });
        let commit = kvrpcpb::CommitResponse::failed(&error);
        let region_error = commit.region_error.clone().unwrap();
        assert!(region_error.stale_command.is_some() && region_error.undetermined_result.is_none());
        assert!(commit.into_unary().is_ok());
        let put = kvrpcpb::RawPutResponse::failed(&error);
        assert!(put.region_error.as_ref().unwrap().undetermined_result.is_some());
        assert_eq!(put.into_unary().unwrap_err().code(), tonic::Code::Unavailable);
    }
}
