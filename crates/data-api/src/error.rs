//! Maps failures to problems with a fitting HTTP status.

use client::Kind;
use http::StatusCode;
use rpc::net::web_guard::Problem;
use types::Code;

pub(crate) type Result<T, E = Problem> = std::result::Result<T, E>;

const RETRY_OR_DIAGNOSE: &str = "retry, increase timeout_ms, or run `tinykv status`";

/// The failure of one attempt at an operation.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The cluster failed. Another attempt may be possible.
    Cluster(client::Error),
    /// The API rejects the request.
    Rejected(Problem),
}

impl From<client::Error> for Failure {
    fn from(error: client::Error) -> Failure {
        Failure::Cluster(error)
    }
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Failure {
        Failure::Rejected(problem)
    }
}

/// Returns the problem for a malformed request. Truncates `detail`, which may quote the request.
pub(crate) fn invalid(detail: impl Into<String>) -> Problem {
    const DETAIL_BYTES_MAX: usize = 512;
    let detail: String = detail.into();
    let detail = &detail[..detail.floor_char_boundary(DETAIL_BYTES_MAX)];
    Problem::new(StatusCode::BAD_REQUEST, Code::InvalidRequest, detail)
        .with_cause("The request does not match the API's OpenAPI document.")
        .with_remedy("correct the request; GET /api/v1/openapi.json describes every field")
}

/// Returns the problem for a part of a request that exceeds `limit` bytes.
pub(crate) fn too_large(code: Code, what: &str, limit: usize) -> Problem {
    let detail = format!("{what} is too large: the limit is {limit} bytes");
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, code, detail)
}

/// Returns the problem for a request that was not executed because the API is overloaded.
pub(crate) fn busy(detail: &str) -> Problem {
    Problem::new(StatusCode::SERVICE_UNAVAILABLE, Code::ServerIsBusy, detail)
        .with_cause("This scheduler limits the memory and the concurrency of JSON API requests.")
        .with_remedy("retry later, send fewer requests at once, or use another scheduler")
}

/// Converts an error of the cluster. `detail` replaces the error's own message.
pub(crate) fn from_cluster(error: &client::Error, detail: String) -> Problem {
    let code = error.code();
    let problem = |status| Problem::new(status, code, detail);
    match (error.kind(), code) {
        (Kind::Undetermined, _) => problem(StatusCode::GATEWAY_TIMEOUT)
            .with_remedy("read the keys to learn whether the write took effect, before you retry"),
        (Kind::Bug, _) => problem(StatusCode::INTERNAL_SERVER_ERROR),
        // The API's transactions never idle, so they are aborted only if a store does not respond or
        // lets their locks expire.
        (Kind::Conflict, Code::TxnAborted) => problem(StatusCode::SERVICE_UNAVAILABLE)
            .with_cause("A store was slow or unreachable, so the write was rolled back.")
            .with_remedy(RETRY_OR_DIAGNOSE)
            .retryable(),
        (Kind::Conflict, Code::DeadlinePassed) => problem(StatusCode::CONFLICT)
            .with_remedy("repeat the request, or use a longer TTL")
            .retryable(),
        (Kind::Conflict, _) => problem(StatusCode::CONFLICT)
            .with_cause("Concurrent transactions won every attempt until the timeout.")
            .with_remedy("repeat the request, or increase timeout_ms")
            .retryable(),
        (_, Code::DiskFull) => problem(StatusCode::INSUFFICIENT_STORAGE),
        (Kind::Unavailable, Code::Timeout | Code::SchedulerUnreachable) => {
            problem(StatusCode::SERVICE_UNAVAILABLE).with_remedy(RETRY_OR_DIAGNOSE).retryable()
        }
        (Kind::Unavailable, _) => problem(StatusCode::SERVICE_UNAVAILABLE)
            .with_cause(error.cause().unwrap_or(code.entry().cause))
            .with_remedy(error.help())
            .retryable(),
        (_, Code::KeyTooLarge | Code::ValueTooLarge | Code::EntryTooLarge) => {
            problem(StatusCode::PAYLOAD_TOO_LARGE)
        }
        (_, Code::KeyModeConflict) => {
            problem(StatusCode::CONFLICT).with_remedy("omit the query parameter mode")
        }
        (
            _,
            Code::ApiVersionMismatch
            | Code::TtlNotEnabled
            | Code::UpgradeUnfinished
            | Code::InvalidCounter,
        ) => problem(StatusCode::CONFLICT),
        (_, Code::BelowSafePoint) => problem(StatusCode::GONE)
            .with_remedy("start again with snapshot=true, and without since or Last-Event-ID"),
        (_, Code::Unsupported) => problem(StatusCode::NOT_IMPLEMENTED),
        (
            _,
            Code::InvalidRequest
            | Code::ReadTimeout
            | Code::ResponseTooLarge
            | Code::ReadOnlyStandby,
        ) => problem(StatusCode::BAD_REQUEST),
        // The caller cannot correct anything else, such as a store that rejects this node's
        // certificate.
        _ => problem(StatusCode::INTERNAL_SERVER_ERROR),
    }
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse as _;
    use types::TimeStamp;

    use super::*;

    #[test]
    fn rollback_is_a_conflict_only_if_another_transaction_won() {
        let (start_ts, lock_ts) = (TimeStamp(7), TimeStamp(8));
        let aborted = |reason: &str| client::Error::Aborted { start_ts, reason: reason.into() };
        for (error, status) in [
            (aborted("store 1 at s1:1 is unreachable: timed out"), 503),
            (aborted("another client resolved its locks"), 503),
            (client::Error::LockedByNewer { start_ts, lock_ts, key: "a".into() }, 409),
        ] {
            let response = from_cluster(&error, error.to_string()).into_response();
            assert_eq!(response.status(), status, "{error}");
            assert!(response.headers().contains_key(http::header::RETRY_AFTER));
        }
    }

    #[test]
    fn final_rejections_do_not_ask_for_a_retry() {
        for (code, status) in [
            (Code::ReadTimeout, 400),
            (Code::ResponseTooLarge, 400),
            (Code::ReadOnlyStandby, 400),
            (Code::UpgradeUnfinished, 409),
            (Code::InvalidCounter, 409),
            (Code::BelowSafePoint, 410),
        ] {
            let error = client::Error::refused(code, "no");
            let response = from_cluster(&error, error.to_string()).into_response();
            assert_eq!(response.status(), status, "{code}");
            assert!(!response.headers().contains_key(http::header::RETRY_AFTER));
        }
    }
}
