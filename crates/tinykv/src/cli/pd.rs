//! A client for the scheduler's PD-compatible HTTP API, used for operations that have no RPC. The
//! client tries the endpoints in order and uses the first response.

use std::io;

use client::{dial::host_port_for, error::EndpointFailure, shell::http};
use serde_json::Value;
use types::Code;

use super::{CliError, Exit, Global, config};

/// An HTTP method, with the request body if it has one.
#[derive(Clone, Debug)]
pub(super) enum Method {
    Get,
    Post(Value),
    Put(Value),
    Patch(Value),
    Delete,
}

/// Sends a request for `path`, relative to `/pd/api/v1`, and returns the JSON response.
///
/// # Errors
/// Returns `SchedulerUnreachable` if no endpoint responds. If the scheduler rejects the request,
/// returns the scheduler's message and error code.
pub(super) async fn request(
    global: &Global,
    method: Method,
    path: &str,
) -> Result<Value, CliError> {
    parse_response(&send(global, method, &format!("v1/{path}")).await?)
}

/// Like [`request`], but `path` is relative to `/pd/api/v2`.
pub(super) async fn request_v2(
    global: &Global,
    method: Method,
    path: &str,
) -> Result<Value, CliError> {
    parse_response(&send(global, method, &format!("v2/{path}")).await?)
}

/// Like [`request`] with `GET`, but returns `None` if the scheduler responds with 404 Not Found.
pub(super) async fn find(global: &Global, path: &str) -> Result<Option<Value>, CliError> {
    let response = send(global, Method::Get, &format!("v1/{path}")).await?;
    if response.status == 404 {
        return Ok(None);
    }
    parse_response(&response).map(Some)
}

/// Percent-encodes a name for use as one segment of a path.
pub(super) fn path_segment(name: &str) -> String {
    name.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

async fn send(global: &Global, method: Method, path: &str) -> Result<http::Response, CliError> {
    let (verb, body) = match &method {
        Method::Get => ("GET", String::new()),
        Method::Post(body) => ("POST", body.to_string()),
        Method::Put(body) => ("PUT", body.to_string()),
        Method::Patch(body) => ("PATCH", body.to_string()),
        Method::Delete => ("DELETE", String::new()),
    };
    let request_line = format!("{verb} /pd/api/{path}");
    let security = config::security(global)?;

    let mut failures = Vec::new();
    for address in global.endpoints() {
        let address = host_port_for(&address, &security)?;
        let reason =
            match http::send(&security, address, &request_line, &body, global.timeout).await {
                Ok(response) if response.status != 0 => return Ok(response),
                Ok(_) => "did not send a valid HTTP response".to_owned(),
                Err(error) => reason(&error),
            };
        failures.push(EndpointFailure { endpoint: address.to_owned(), reason });
    }
    Err(client::Error::SchedulerUnreachable { failures }.into())
}

fn reason(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::TimedOut => "timed out".to_owned(),
        _ => error.to_string(),
    }
}

fn parse_response(response: &http::Response) -> Result<Value, CliError> {
    let value = serde_json::from_str(&response.body)
        .unwrap_or_else(|_| Value::String(response.body.trim().to_owned()));
    if response.is_success() {
        return Ok(value);
    }

    // An error response has the form `message [TK1234]`.
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let coded = text.strip_suffix(']').and_then(|text| text.rsplit_once(" ["));
    let coded = coded.and_then(|(text, code)| Some((text, Code::parse(code)?)));
    Err(match coded {
        Some((text, code)) => CliError::new(code, text),
        None => CliError::new(Code::InvalidRequest, text).with_exit(Exit::Refused),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_responses_keep_their_code() {
        let response = |status, body: &str| http::Response { status, body: body.to_owned() };
        assert_eq!(parse_response(&response(200, "[1]")), Ok(serde_json::json!([1])));
        let rejected =
            parse_response(&response(409, "\"store 3 cannot be removed [TK3009]\"")).unwrap_err();
        assert_eq!((rejected.code(), rejected.exit()), (Some(Code::StoreNeeded), Exit::Refused));
        assert_eq!(rejected.to_string(), "store 3 cannot be removed [TK3009]");
        let unknown = parse_response(&response(404, "nothing [here]")).unwrap_err();
        assert_eq!((unknown.code(), unknown.exit()), (Some(Code::InvalidRequest), Exit::Refused));
    }
}
