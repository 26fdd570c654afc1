//! Startup errors, and the reasons for which a process shuts itself down.

use std::io;

use types::Code;

use crate::Problem;

/// A startup failure. The message says what failed, and the code identifies the catalogue entry
/// that has the cause and a default remedy.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct StartError {
    code: Code,
    message: String,
    remedy: Option<String>,
}

impl StartError {
    /// Creates an error with the given code and message.
    pub fn new(code: Code, message: impl Into<String>) -> StartError {
        StartError { code, message: message.into(), remedy: None }
    }

    /// Overrides the catalogue's default remedy.
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> StartError {
        self.remedy = Some(remedy.into());
        self
    }

    /// Returns the error code.
    pub fn code(&self) -> Code {
        self.code
    }

    /// Returns the suggested remedy.
    pub fn remedy(&self) -> &str {
        self.remedy.as_deref().unwrap_or(self.code.entry().remedy)
    }

    /// Creates the error for a failure to bind to `addr`.
    pub fn bind(addr: &str, error: &io::Error) -> StartError {
        let code = match error.kind() {
            io::ErrorKind::AddrInUse => Code::AddressInUse,
            _ => Code::InvalidSetting,
        };
        StartError::new(code, format!("cannot listen on {addr}: {error}"))
    }
}

impl From<Problem> for StartError {
    fn from(problem: Problem) -> StartError {
        StartError { code: problem.code, message: problem.to_string(), remedy: problem.remedy }
    }
}

impl From<engine::Error> for StartError {
    fn from(error: engine::Error) -> StartError {
        StartError::new(error.code(), error.to_string())
    }
}

impl From<scheduler::Error> for StartError {
    fn from(error: scheduler::Error) -> StartError {
        StartError::new(error.code(), error.to_string())
    }
}

/// The reason why a running process shut itself down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopCause {
    /// The error code.
    pub code: Code,
    /// The error message.
    pub message: String,
}
