//! Requests to the scheduler's PD-compatible HTTP API, for operations that have no RPC.
//! [`AdminClient`] handles failover and decodes errors. This module applies the global options and
//! chooses exit codes.

pub(super) use client::admin::Method;
use client::admin::{AdminClient, AdminError};
use serde::de::DeserializeOwned;
use serde_json::Value;
use types::Code;

use super::{CliError, Exit, Global, config};

/// Returns a client with the endpoints, timeout and TLS options in `global`.
pub(super) fn admin(global: &Global) -> Result<AdminClient, CliError> {
    let admin = AdminClient::new(&global.endpoints(), config::security(global)?, global.timeout);
    Ok(admin.for_tinykv_only())
}

/// Sends a request for `path`, relative to `/pd/api/v1`, and returns the JSON response.
///
/// # Errors
/// Returns `SchedulerUnreachable` if no endpoint serves the request. If the scheduler rejects the
/// request, returns the scheduler's message and error code.
pub(super) async fn request(
    global: &Global,
    method: Method,
    path: &str,
) -> Result<Value, CliError> {
    Ok(admin(global)?.request(method, &format!("/pd/api/v1/{path}")).await?)
}

/// Reads and decodes `path`, relative to `/pd/api/v1`.
pub(super) async fn get<T: DeserializeOwned>(global: &Global, path: &str) -> Result<T, CliError> {
    Ok(admin(global)?.get(&format!("/pd/api/v1/{path}")).await?)
}

/// Like [`get`], but returns `None` for 404 Not Found.
pub(super) async fn find<T: DeserializeOwned>(
    global: &Global,
    path: &str,
) -> Result<Option<T>, CliError> {
    Ok(admin(global)?.find(&format!("/pd/api/v1/{path}")).await?)
}

/// Percent-encodes a name for use as one segment of a path.
pub(super) fn path_segment(name: impl AsRef<[u8]>) -> String {
    name.as_ref().iter().map(|byte| format!("%{byte:02X}")).collect()
}

impl From<AdminError> for CliError {
    fn from(error: AdminError) -> CliError {
        match error {
            AdminError::Rejected { code: Some(code), message, .. } => CliError::new(code, message),
            AdminError::Rejected { code: None, message, .. } => {
                CliError::new(Code::InvalidRequest, message).with_exit(Exit::Refused)
            }
            // Scripts treat a scheduler that fails during a request like an unreachable one.
            AdminError::Failed(error @ client::Error::Undetermined { .. }) => CliError::from(error)
                .with_cause("The scheduler received the change, but did not confirm it.")
                .with_remedy("check whether the change took effect before you repeat the command")
                .with_exit(Exit::Unreachable),
            other => client::Error::from(other).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_responses_keep_their_code() {
        let rejection = |code| {
            let message = "store 3 cannot be removed".to_owned();
            CliError::from(AdminError::Rejected { status: 409, code, message })
        };
        let rejected = rejection(Some(Code::StoreNeeded));
        assert_eq!((rejected.code(), rejected.exit()), (Some(Code::StoreNeeded), Exit::Refused));
        assert_eq!(rejected.to_string(), "store 3 cannot be removed [TK3009]");
        let unknown = rejection(None);
        assert_eq!((unknown.code(), unknown.exit()), (Some(Code::InvalidRequest), Exit::Refused));
    }

    #[test]
    fn unconfirmed_change_exits_like_an_unreachable_scheduler() {
        let error =
            client::Error::Undetermined { operation: "POST /".into(), reason: "reset".into() };
        let error = CliError::from(AdminError::Failed(error));
        assert_eq!((error.code(), error.exit()), (Some(Code::Undetermined), Exit::Unreachable));
    }
}
