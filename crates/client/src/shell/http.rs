//! A minimal HTTP client for the cluster's HTTP APIs, such as metrics, the PD API and compaction.
//!
//! The client opens a new connection for each HTTP/1.0 request. This is sufficient because requests
//! are rare and responses are small.

use std::{io, time::Duration};

use tls::{Protocol, Security};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

/// The maximum number of response bytes to read.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The status code, or 0 if the response has no valid status line.
    pub status: u16,
    /// The response body.
    pub body: String,
}

/// The former name of [`Response`].
#[deprecated(note = "renamed to `Response`")]
pub type Answer = Response;

impl Response {
    /// Returns whether the status code is 2xx.
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    fn parse(text: &str) -> Response {
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or((text, ""));
        let status = head.split_ascii_whitespace().nth(1).and_then(|code| code.parse().ok());
        Response { status: status.unwrap_or(0), body: body.to_owned() }
    }
}

/// Sends a plaintext GET request for `path` to `address` (`host:port`).
///
/// # Errors
/// Returns an error if the connection fails or the request times out.
pub async fn get(address: &str, path: &str, time_limit: Duration) -> io::Result<Response> {
    send(&Security::default(), address, &format!("GET {path}"), "", time_limit).await
}

/// Sends a plaintext POST request for `path`. `body` must be JSON or empty.
///
/// # Errors
/// Returns the same errors as [`get`].
pub async fn post(
    address: &str,
    path: &str,
    body: &str,
    time_limit: Duration,
) -> io::Result<Response> {
    send(&Security::default(), address, &format!("POST {path}"), body, time_limit).await
}

/// Sends a plaintext DELETE request for `path`.
///
/// # Errors
/// Returns the same errors as [`get`].
pub async fn delete(address: &str, path: &str, time_limit: Duration) -> io::Result<Response> {
    send(&Security::default(), address, &format!("DELETE {path}"), "", time_limit).await
}

/// Sends a request, using TLS if `security` has certificates. `method_and_path` is a string such as
/// `GET /metrics`, and `body` must be JSON or empty.
///
/// # Errors
/// Returns the same errors as [`get`], or an error if either side rejects the other's certificate.
pub async fn send(
    security: &Security,
    address: &str,
    method_and_path: &str,
    body: &str,
    time_limit: Duration,
) -> io::Result<Response> {
    let exchange = async {
        let mut stream = security.connect(address, Protocol::Http).await?;
        let request = format!(
            "{method_and_path} HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await?;
        Ok(Response::parse(&String::from_utf8_lossy(&response)))
    };
    timeout(time_limit, exchange).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

/// The former name of [`send`].
#[deprecated(note = "renamed to `send`")]
pub async fn ask(
    security: &Security,
    address: &str,
    method_and_path: &str,
    body: &str,
    time_limit: Duration,
) -> io::Result<Response> {
    send(security, address, method_and_path, body, time_limit).await
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn parses_status_and_body() {
        let response = Response::parse("HTTP/1.0 409 Conflict\r\nx: y\r\n\r\nno\r\n\r\nmore");
        assert_eq!(response, Response { status: 409, body: "no\r\n\r\nmore".to_owned() });
        assert!(!response.is_success() && Response::parse("HTTP/1.0 204 x\r\n\r\n").is_success());
        assert_eq!(Response::parse("nonsense"), Response { status: 0, body: String::new() });
    }

    #[tokio::test(flavor = "local")]
    async fn unresponsive_server_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let error = get(&address, "/", Duration::from_millis(20)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
