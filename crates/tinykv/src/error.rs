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
    is_undetermined: bool,
    /// A remedy that is more specific than the one in the error catalogue.
    help: Option<&'static str>,
}

impl Error {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Error {
        Error { code, message: message.into(), is_undetermined: false, help: None }
    }

    /// Replaces the catalogue's remedy.
    pub(crate) fn with_help(self, help: &'static str) -> Error {
        Error { help: Some(help), ..self }
    }

    /// Returns the error code. `tinykv explain CODE` describes each code.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Returns whether the same call may succeed later without operator intervention.
    pub fn is_retryable(&self) -> bool {
        self.code.entry().retryable
    }

    /// Returns whether a transaction failed because of a concurrent write. The transaction wrote
    /// nothing, and may succeed if it runs again from the start.
    pub fn is_conflict(&self) -> bool {
        self.code == Code::WriteConflict
    }

    /// Returns whether a write may or may not have been applied. An undetermined write is safe to
    /// retry only if it is idempotent.
    pub fn is_undetermined(&self) -> bool {
        self.is_undetermined
    }

    /// Returns the suggested remedy for this error.
    pub fn help(&self) -> &'static str {
        self.help.unwrap_or(self.code.entry().remedy)
    }
}

impl From<server::StartError> for Error {
    fn from(error: server::StartError) -> Error {
        Error::new(error.code(), error.to_string())
    }
}

impl From<storage::Error> for Error {
    fn from(error: storage::Error) -> Error {
        let is_undetermined = error.class() == ErrorClass::Undetermined;
        Error { is_undetermined, ..Error::new(error.code(), error.to_string()) }
    }
}

impl From<client::Error> for Error {
    fn from(error: client::Error) -> Error {
        let is_undetermined = error.kind() == client::Kind::Undetermined;
        Error { is_undetermined, ..Error::new(error.code(), error.to_string()) }
    }
}

#[cfg(test)]
mod tests {
    use types::{RegionError, RegionId};

    use super::*;

    #[test]
    fn client_error_stays_undetermined_after_conversion() {
        let convert = |error| Error::from(client::Error::Region(error)).is_undetermined();
        assert!(convert(RegionError::Undetermined { reason: "store stopped".to_owned() }));
        assert!(!convert(RegionError::NotLeader { region: RegionId(1), leader: None }));
    }
}
