//! Client errors.
//!
//! [`Kind`] classifies an error by how the caller should react, such as retrying later or changing
//! the request. Every error also has a code in the error catalogue ([`Error::code`]).
//!
//! [`Error::Undetermined`] must never be treated as a failure. The write may or may not have taken
//! effect, and it may still take effect as long as the request is in flight.

use std::time::Duration;

use types::{Bytes, Code, Deadline, ErrorClass, RegionError, StoreId, TimeStamp, key::display};

/// The result of a client operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The category of an [`Error`], which tells the caller how to react.
///
/// The enum is exhaustive on purpose: a wildcard arm could not handle a new kind safely.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// The cluster is unreachable or temporarily unable to serve the request. A later retry may
    /// succeed.
    Unavailable,
    /// The request was rejected. Retrying it unchanged will fail again.
    Refused,
    /// A write may or may not have taken effect.
    Undetermined,
    /// The transaction conflicted with another transaction or with the expiry of a key, and has been
    /// aborted. Retrying in a new transaction may succeed.
    Conflict,
    /// A protocol violation, caused by a bug in the client or the server.
    Bug,
}

/// The failure of one scheduler endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointFailure {
    /// The endpoint address, as configured by the user.
    pub endpoint: String,
    /// A short description of the failure. The description ends with an error code, unless the
    /// failure is an ordinary connection failure or timeout.
    pub reason: String,
}

/// Returns true if a scheduler member says that it is not the leader. PD's protocol has no error
/// type for this case. It uses a fixed phrase, which all TiKV clients match on.
pub(crate) fn is_not_leader(text: &str) -> bool {
    text.contains("not leader")
}

/// Returns true if a store's error message says that its replica is corrupt.
#[cfg(feature = "driver")]
pub(crate) fn names_corruption(text: &str) -> bool {
    Code::split(text).0 == Some(Code::Corrupt)
}

/// An error returned by a client operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request failed on every scheduler endpoint.
    #[error("scheduler unavailable: {}", format_failures(.failures))]
    SchedulerUnreachable {
        /// The failure of each endpoint.
        failures: Vec<EndpointFailure>,
    },
    /// The scheduler returned an error.
    #[error("scheduler error: {message}")]
    Scheduler {
        /// The error code.
        code: Code,
        /// The scheduler's error message.
        message: String,
    },
    /// A store could not be reached or did not respond.
    #[error("store {store} at {address} is unreachable: {}", Code::split(reason).1)]
    StoreUnreachable {
        /// The store ID.
        store: StoreId,
        /// The address that the client tried.
        address: String,
        /// A short description of the failure.
        reason: String,
    },
    /// A store returned a region error.
    #[error(transparent)]
    Region(#[from] RegionError),
    /// The request was rejected by a store or by client-side validation.
    #[error("{message}")]
    Refused {
        /// The error code.
        code: Code,
        /// The reason for the rejection.
        message: String,
    },
    /// The operation timed out. If the operation was a single-key write, it was definitely not
    /// executed. A batch or range operation may have been partially applied.
    #[error("{operation} timed out after {after:?}{}", format_first_error(.cause))]
    Timeout {
        /// A description of the operation.
        operation: String,
        /// The time spent on the operation, including retries.
        after: Duration,
        /// The first error that occurred, or `None` if there was none before the deadline.
        cause: Option<Box<Error>>,
    },
    /// The write may or may not have taken effect.
    #[error("the outcome of {operation} is undetermined: {reason}")]
    Undetermined {
        /// A description of the operation.
        operation: String,
        /// Why the outcome is unknown.
        reason: String,
    },
    /// Another transaction committed a write to the key after this transaction started, or a read of
    /// a serializable or pessimistic transaction is outdated.
    #[error("write conflict in transaction {start_ts}: {}", format_conflict(key, *conflict_commit_ts))]
    WriteConflict {
        /// The start timestamp of the transaction that failed.
        start_ts: TimeStamp,
        /// The commit timestamp of the conflicting write, or zero if a read has changed.
        conflict_commit_ts: TimeStamp,
        /// The conflicting key, or the start of the range that has changed.
        key: Bytes,
    },
    /// An insert failed because the key already exists.
    #[error("key {} already exists", display(key))]
    KeyExists {
        /// The existing key.
        key: Bytes,
    },
    /// Waiting for a pessimistic lock would cause a deadlock.
    #[error(
        "deadlock: transaction {start_ts} is waiting for key {}, locked by transaction {lock_ts}",
        display(key)
    )]
    Deadlock {
        /// The start timestamp of the transaction that was chosen as the victim.
        start_ts: TimeStamp,
        /// The start timestamp of the transaction that holds the lock.
        lock_ts: TimeStamp,
        /// The locked key.
        key: Bytes,
    },
    /// The transaction was rolled back. Either the commit failed, or another client rolled the
    /// transaction back while resolving its locks.
    #[error("transaction {start_ts} was rolled back: {reason}")]
    Aborted {
        /// The start timestamp of the transaction.
        start_ts: TimeStamp,
        /// The reason for the rollback.
        reason: String,
    },
    /// The transaction was rolled back instead of waiting for the lock of a newer transaction. After
    /// an `add`, a commit does not wait for the lock of an older pessimistic transaction either.
    #[error(
        "transaction {start_ts} was rolled back: key {} is locked by {} transaction {lock_ts}",
        display(key),
        if lock_ts > start_ts { "newer" } else { "pessimistic" }
    )]
    LockedByNewer {
        /// The start timestamp of the transaction that was rolled back.
        start_ts: TimeStamp,
        /// The start timestamp of the transaction that holds the lock.
        lock_ts: TimeStamp,
        /// The locked key.
        key: Bytes,
    },
    /// A key that the transaction has read, or has written with a TTL, expired before the commit.
    #[error(
        "transaction {start_ts} cannot commit: key {}, or a key in a counted range that starts \
         there, expired at {deadline}",
        display(key)
    )]
    DeadlinePassed {
        /// The start timestamp of the transaction that failed.
        start_ts: TimeStamp,
        /// The key that has expired, or the start of the counted range that contained it.
        key: Bytes,
        /// The key's deadline.
        deadline: Deadline,
    },
    /// The key is locked by a transaction that is still in progress.
    #[error("key {} is locked by transaction {lock_ts}", display(key))]
    Locked {
        /// The start timestamp of the transaction that holds the lock.
        lock_ts: TimeStamp,
        /// The locked key.
        key: Bytes,
    },
    /// A store or the scheduler sent an invalid response.
    #[error("invalid response from {who}: {what}")]
    BadAnswer {
        /// The sender of the response, such as a store or the scheduler.
        who: String,
        /// Why the response is invalid.
        what: String,
    },
}

impl Error {
    /// Creates an [`Error::Refused`], typically for a request that fails client-side validation.
    pub fn refused(code: Code, message: impl Into<String>) -> Error {
        Error::Refused { code, message: message.into() }
    }

    /// Converts the reason of a store that cannot serve a request now. Corruption keeps its code,
    /// because it ends only if an intact replica takes over.
    pub(crate) fn not_now(reason: String) -> Error {
        match Code::split(&reason) {
            (Some(Code::Corrupt), message) => Error::refused(Code::Corrupt, message),
            _ => Error::refused(Code::ServerIsBusy, reason),
        }
    }

    /// Returns the error's catalogue code. A timeout has the code of its first error, because that
    /// error is the root cause.
    pub fn code(&self) -> Code {
        match self {
            Error::SchedulerUnreachable { failures } => {
                // Use an endpoint's code only if all endpoints report the same code. If an endpoint
                // is unreachable, its response is unknown, so use the generic code.
                let mut codes = failures.iter().map(|failure| Code::split(&failure.reason).0);
                let first = codes.next().flatten();
                first
                    .filter(|first| codes.all(|code| code == Some(*first)))
                    .unwrap_or(Code::SchedulerUnreachable)
            }
            Error::StoreUnreachable { reason, .. } => {
                Code::split(reason).0.unwrap_or(Code::StoreUnreachable)
            }
            Error::Region(error) => error.code(),
            Error::Scheduler { code, .. } | Error::Refused { code, .. } => *code,
            Error::Timeout { cause, .. } => {
                cause.as_ref().map_or(Code::Timeout, |cause| cause.code())
            }
            Error::Undetermined { .. } => Code::Undetermined,
            Error::WriteConflict { .. } => Code::WriteConflict,
            Error::KeyExists { .. } => Code::KeyExists,
            Error::Deadlock { .. } => Code::Deadlock,
            Error::Aborted { .. } => Code::TxnAborted,
            Error::LockedByNewer { .. } => Code::LockedByNewer,
            Error::DeadlinePassed { .. } => Code::DeadlinePassed,
            Error::Locked { .. } => Code::KeyLocked,
            Error::BadAnswer { .. } => Code::Bug,
        }
    }

    /// Returns the error's category.
    pub fn kind(&self) -> Kind {
        match self {
            // The client retries corruption and rejected certificates in case another replica takes
            // over. If none did, the failure is permanent.
            Error::Timeout { cause: Some(cause), .. } if cause.kind() == Kind::Refused => {
                Kind::Refused
            }
            Error::Locked { .. } | Error::Timeout { .. } => Kind::Unavailable,
            Error::WriteConflict { .. }
            | Error::Deadlock { .. }
            | Error::Aborted { .. }
            | Error::LockedByNewer { .. }
            | Error::DeadlinePassed { .. } => Kind::Conflict,
            Error::KeyExists { .. } => Kind::Refused,
            Error::Region(error) => match error.class() {
                ErrorClass::Undetermined => Kind::Undetermined,
                ErrorClass::Reroute | ErrorClass::BackOff => Kind::Unavailable,
                ErrorClass::Conflict | ErrorClass::Invalid | ErrorClass::Fatal => Kind::Refused,
            },
            // The code distinguishes temporary outages from permanent errors, such as a rejected
            // certificate.
            Error::SchedulerUnreachable { .. }
            | Error::StoreUnreachable { .. }
            | Error::Scheduler { .. }
            | Error::Refused { .. } => {
                if self.code().entry().retryable {
                    Kind::Unavailable
                } else {
                    Kind::Refused
                }
            }
            Error::Undetermined { .. } => Kind::Undetermined,
            Error::BadAnswer { .. } => Kind::Bug,
        }
    }

    /// Returns whether the operation is safe to retry and may then succeed.
    pub fn is_retryable(&self) -> bool {
        self.kind() == Kind::Unavailable
    }

    /// Returns whether the transaction has failed, and may succeed if it runs again.
    pub fn is_conflict(&self) -> bool {
        self.kind() == Kind::Conflict
    }

    /// Returns whether the write may or may not have taken effect.
    pub fn is_undetermined(&self) -> bool {
        self.kind() == Kind::Undetermined
    }

    /// Returns the key that has caused a conflict, exists already or is locked. For a conflict in a
    /// scanned or counted range, returns the start of that range.
    pub fn key(&self) -> Option<&Bytes> {
        match self {
            Error::WriteConflict { key, .. }
            | Error::KeyExists { key }
            | Error::Deadlock { key, .. }
            | Error::LockedByNewer { key, .. }
            | Error::DeadlinePassed { key, .. }
            | Error::Locked { key, .. } => Some(key),
            Error::Timeout { cause, .. } => cause.as_ref()?.key(),
            _ => None,
        }
    }

    /// Returns an explanation that is more specific than the one in the error catalogue, or `None`
    /// if the catalogue's explanation applies.
    pub fn cause(&self) -> Option<&'static str> {
        match self {
            Error::BadAnswer { .. } => {
                Some("The client and the server use incompatible protocols.")
            }
            _ if self.is_leaderless() => Some(
                "The scheduler is reachable but has no leader. An election requires a majority of \
                 its members.",
            ),
            _ if self.is_region_leaderless() => Some(
                "No replica served the request as the region's leader before the timeout. The \
                 region may have lost its quorum, because too many stores are down.",
            ),
            _ => None,
        }
    }

    /// Returns a suggested remedy.
    pub fn help(&self) -> &'static str {
        match self {
            Error::BadAnswer { .. } => {
                "check that the address belongs to a TiKV-compatible cluster; if so, report a bug \
                 with the client and server versions"
            }
            _ if self.is_leaderless() => {
                "restart the other scheduler members; only if their data is lost, run: tinykv \
                 recover scheduler"
            }
            Error::Timeout { .. } if self.code() == Code::Timeout => {
                "retry, increase --timeout, or run `tinykv status` to check the cluster"
            }
            _ if self.is_region_leaderless() => {
                "run `tinykv status`, and start the stores that are down"
            }
            other => other.code().entry().remedy,
        }
    }

    /// Returns whether the client searched for a region's leader until the timeout. The catalogue
    /// describes a single such error, which a retry resolves.
    fn is_region_leaderless(&self) -> bool {
        match self {
            Error::Timeout { cause: Some(cause), .. } => {
                cause.code() == Code::NotLeader
                    || matches!(&**cause, Error::Region(error) if error.class() == ErrorClass::Reroute)
            }
            _ => false,
        }
    }

    /// Returns whether all endpoints failed and at least one of them responded with "not leader".
    fn is_leaderless(&self) -> bool {
        match self {
            Error::SchedulerUnreachable { failures } => {
                failures.iter().any(|failure| is_not_leader(&failure.reason))
            }
            Error::Timeout { cause: Some(cause), .. } => cause.is_leaderless(),
            _ => false,
        }
    }
}

fn format_failures(failures: &[EndpointFailure]) -> String {
    if failures.is_empty() {
        return "no endpoints given".to_owned();
    }
    let failures: Vec<String> =
        failures.iter().map(|f| format!("{} {}", f.endpoint, Code::split(&f.reason).1)).collect();
    failures.join(", ")
}

fn format_conflict(key: &Bytes, commit_ts: TimeStamp) -> String {
    let key = display(key);
    if commit_ts == TimeStamp::ZERO {
        format!("another transaction changed key {key}, or a scanned range that starts at that key")
    } else {
        format!("key {key} was written at {commit_ts}")
    }
}

fn format_first_error(cause: &Option<Box<Error>>) -> String {
    cause.as_ref().map_or_else(String::new, |cause| format!("; first error: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_reports_first_cause_and_its_code() {
        let cause = Error::StoreUnreachable {
            store: StoreId(1),
            address: "127.0.0.1:20160".to_owned(),
            reason: "refused".to_owned(),
        };
        let error = Error::Timeout {
            operation: "put hello".to_owned(),
            after: Duration::from_secs(10),
            cause: Some(Box::new(cause)),
        };
        assert_eq!(
            error.to_string(),
            "put hello timed out after 10s; first error: store 1 at 127.0.0.1:20160 is \
             unreachable: refused"
        );
        assert_eq!((error.code(), error.kind()), (Code::StoreUnreachable, Kind::Unavailable));

        let error = Error::Timeout {
            operation: "get a".to_owned(),
            after: Duration::from_millis(500),
            cause: None,
        };
        assert_eq!(error.to_string(), "get a timed out after 500ms");
        assert_eq!(error.code(), Code::Timeout);
    }

    #[test]
    fn each_endpoint_reports_its_own_failure() {
        let failure = |endpoint: &str, reason: &str| EndpointFailure {
            endpoint: endpoint.to_owned(),
            reason: reason.to_owned(),
        };
        let error = Error::SchedulerUnreachable {
            failures: vec![
                failure("10.0.0.1:2379", "refused"),
                failure("10.0.0.2:2379", "timed out after 3s"),
            ],
        };
        assert_eq!(
            error.to_string(),
            "scheduler unavailable: 10.0.0.1:2379 refused, 10.0.0.2:2379 timed out after 3s"
        );
        assert!(error.is_retryable());
    }

    #[test]
    fn code_shared_by_all_endpoints_is_used() {
        let error = |reasons: &[&str]| {
            let failure = |reason: &&str| EndpointFailure {
                endpoint: "h:1".to_owned(),
                reason: (*reason).to_owned(),
            };
            Error::SchedulerUnreachable { failures: reasons.iter().map(failure).collect() }
        };
        let tls = "does not support TLS [TK2011]";
        assert_eq!(error(&[tls, tls]).code(), Code::TlsMismatch);
        assert!(!error(&[tls]).is_retryable() && error(&[tls, "refused"]).is_retryable());
        assert_eq!(error(&[tls]).to_string(), "scheduler unavailable: h:1 does not support TLS");
        assert_eq!(error(&[tls, "refused"]).code(), Code::SchedulerUnreachable);
        assert_eq!(error(&[]).code(), Code::SchedulerUnreachable);
    }

    #[test]
    fn undetermined_is_not_retryable() {
        for error in [
            Error::Undetermined {
                operation: "put a".to_owned(),
                reason: "connection reset".to_owned(),
            },
            Error::Region(RegionError::Undetermined { reason: "the store stopped".to_owned() }),
        ] {
            assert!(!error.is_retryable());
            assert_eq!(error.kind(), Kind::Undetermined);
            assert_eq!(error.code(), Code::Undetermined);
        }
    }

    #[test]
    fn timeout_without_a_region_leader_suggests_quorum_loss() {
        let first = Error::refused(Code::NotLeader, "not leader");
        assert_eq!(first.cause(), None);

        let error = Error::Timeout {
            operation: "get a".to_owned(),
            after: Duration::from_secs(10),
            cause: Some(Box::new(first)),
        };
        assert_eq!(error.code(), Code::NotLeader);
        assert!(error.cause().unwrap().contains("lost its quorum"));
        assert!(error.help().contains("tinykv status"));
    }

    #[test]
    fn leaderless_scheduler_has_specific_cause_and_help() {
        let failed = |reasons: [&str; 2]| {
            let failure =
                |reason: &str| EndpointFailure { endpoint: "a:1".into(), reason: reason.into() };
            Error::SchedulerUnreachable { failures: reasons.map(failure).into() }
        };
        assert_eq!(failed(["refused", "refused"]).cause(), None);
        let leaderless = failed(["refused", "not leader"]);
        assert!(
            leaderless.cause().is_some()
                && leaderless.help().starts_with("restart the other scheduler members")
        );
    }

    #[test]
    fn specific_rejections_are_not_retryable() {
        for code in
            [Code::ReadTimeout, Code::ResponseTooLarge, Code::ReadOnlyStandby, Code::BelowSafePoint]
        {
            assert_eq!(Error::refused(code, "no").kind(), Kind::Refused, "{code}");
        }
    }
}
