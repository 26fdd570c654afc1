//! The error type of the embedding API.

use types::{Code, ErrorClass};

/// The result of an operation on an embedded cluster or database.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from an embedded cluster or database. `Display` prints one line that describes the
/// failure, and [`Error::help`] returns the remedy.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message} [{code}]")]
pub struct Error {
    code: Code,
    message: String,
    class: Option<ErrorClass>,
}

impl Error {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Error {
        Error { code, message: message.into(), class: None }
    }

    /// Returns the error code. `tinykv explain CODE` describes each code.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Returns whether the same call may succeed later without operator intervention.
    pub fn is_retryable(&self) -> bool {
        self.code.entry().retryable
    }

    /// Returns whether a write may or may not have been applied. An undetermined write is safe to
    /// retry only if it is idempotent.
    pub fn is_undetermined(&self) -> bool {
        self.class == Some(ErrorClass::Undetermined)
    }

    /// Returns the suggested remedy for this error.
    pub fn help(&self) -> &'static str {
        self.code.entry().remedy
    }
}

impl From<server::StartError> for Error {
    fn from(error: server::StartError) -> Error {
        Error::new(error.code(), error.to_string())
    }
}

impl From<storage::Error> for Error {
    fn from(error: storage::Error) -> Error {
        Error { code: error.code(), message: error.to_string(), class: Some(error.class()) }
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Error {
        Error::new(error.code(), error.to_string())
    }
}
