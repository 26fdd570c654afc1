//! The error type of the embedding API, which also takes the client's errors.

use std::borrow::Cow;

use client::Kind;
use types::{Bytes, Code};

/// The result of an operation on an embedded cluster or database.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from an embedded cluster or database. `Display` prints one line that describes the
/// failure, and [`Error::help`] returns the remedy.
///
/// The methods mean the same as those of [`client::Error`], and return the same results after `?`
/// has converted such an error.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message} [{code}]")]
pub struct Error {
    code: Code,
    kind: Kind,
    message: String,
    key: Option<Bytes>,
    help: Cow<'static, str>,
}

impl Error {
    /// Returns the error code. `tinykv explain CODE` describes each code.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Returns the error's category, which tells the caller how to react.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Returns the key that caused a conflict, if it is known.
    pub fn key(&self) -> Option<&Bytes> {
        self.key.as_ref()
    }

    /// Returns whether the same call is safe to repeat, and may succeed later without operator
    /// intervention.
    pub fn is_retryable(&self) -> bool {
        self.kind == Kind::Unavailable
    }

    /// Returns whether a transaction failed because of a concurrent write. The transaction wrote
    /// nothing, and may succeed if it runs again from the start.
    pub fn is_conflict(&self) -> bool {
        self.kind == Kind::Conflict
    }

    /// Returns whether a write may or may not have been applied. An undetermined write is safe to
    /// retry only if it is idempotent.
    pub fn is_undetermined(&self) -> bool {
        self.kind == Kind::Undetermined
    }

    /// Returns the suggested remedy for this error.
    pub fn help(&self) -> &str {
        &self.help
    }
}

#[cfg(feature = "lsm")]
impl Error {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Error {
        let kind = match code {
            Code::WriteConflict => Kind::Conflict,
            Code::Bug => Kind::Bug,
            _ if code.entry().retryable => Kind::Unavailable,
            _ => Kind::Refused,
        };
        Error { code, kind, message: message.into(), key: None, help: code.entry().remedy.into() }
    }

    /// Replaces the catalogue's remedy.
    pub(crate) fn with_help(self, help: &'static str) -> Error {
        Error { help: help.into(), ..self }
    }

    pub(crate) fn with_key(self, key: Bytes) -> Error {
        Error { key: Some(key), ..self }
    }
}

#[cfg(feature = "lsm")]
impl From<server::StartError> for Error {
    fn from(error: server::StartError) -> Error {
        let help = error.remedy().to_owned().into();
        Error { help, ..Error::new(error.code(), error.to_string()) }
    }
}

#[cfg(feature = "lsm")]
impl From<storage::Error> for Error {
    fn from(error: storage::Error) -> Error {
        let mut converted = Error::new(error.code(), error.to_string());
        if error.class() == types::ErrorClass::Undetermined {
            converted.kind = Kind::Undetermined;
        }
        converted
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Error {
        Error {
            code: error.code(),
            kind: error.kind(),
            message: error.to_string(),
            key: error.key().cloned(),
            help: error.help().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use types::{RegionError, RegionId, TimeStamp};

    use super::*;

    #[test]
    fn client_error_keeps_its_category_and_key_after_conversion() {
        let convert = |error| Error::from(client::Error::Region(error));
        let undetermined = convert(RegionError::Undetermined { reason: "stopped".to_owned() });
        assert!(undetermined.is_undetermined() && !undetermined.is_retryable());
        let not_leader = convert(RegionError::NotLeader { region: RegionId(1), leader: None });
        assert!(!not_leader.is_undetermined() && not_leader.is_retryable());

        let deadlock = Error::from(client::Error::Deadlock {
            start_ts: TimeStamp(1),
            lock_ts: TimeStamp(2),
            key: "k".into(),
        });
        assert!(deadlock.is_conflict());
        assert_eq!((deadlock.code(), deadlock.key()), (Code::Deadlock, Some(&"k".into())));
    }
}
