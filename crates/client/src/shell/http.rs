//! A minimal HTTP client for the cluster's HTTP APIs, such as metrics, the PD API and compaction.
//!
//! The client opens a new connection for each HTTP/1.1 request. This is sufficient because requests
//! are rare and responses are small.

use std::{error::Error, io, pin::pin, time::Duration};

use futures_util::future::{BoxFuture, Either, select};
use http_body_util::{BodyExt as _, Limited};
use hyper::{HeaderMap, Request, client::conn::http1, header};
use hyper_util::rt::TokioIo;
use tls::{Protocol, Security, Stream};
use tokio::time::timeout;

/// The maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The status code, or 0 if the response has no valid status line.
    pub status: u16,
    /// The response body.
    pub body: String,
}

/// A request that got no complete response.
pub(super) struct Failure {
    pub(super) error: io::Error,
    /// Whether the server may have received the request.
    pub(super) may_be_sent: bool,
}

impl Response {
    /// Returns whether the status code is 2xx.
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }
}

/// Sends a plaintext GET request for `path` to `address` (`host:port`).
///
/// # Errors
/// Returns an error if the connection fails, the request times out, or the response is truncated or
/// larger than 64 MiB.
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
    match exchange(security, address, method_and_path, body, time_limit).await {
        Ok((response, _)) => Ok(response),
        Err(failure) => Err(failure.error),
    }
}

/// Like [`send`], but also returns the response headers, or how far a failed request got.
pub(super) fn exchange<'a>(
    security: &'a Security,
    address: &'a str,
    method_and_path: &'a str,
    body: &'a str,
    time_limit: Duration,
) -> BoxFuture<'a, Result<(Response, HeaderMap), Failure>> {
    Box::pin(async move {
        let mut may_be_sent = false;
        let attempt = async {
            let request = build_request(address, method_and_path, body)?;
            let stream = security.connect(address, Protocol::Http).await?;
            may_be_sent = true;
            exchange_on(stream, request).await
        };

        let result = timeout(time_limit, attempt).await;
        let result = result.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        result.map_err(|error| Failure { error, may_be_sent })
    })
}

fn build_request(address: &str, method_and_path: &str, body: &str) -> io::Result<Request<String>> {
    let (method, path) = method_and_path.split_once(' ').unwrap_or((method_and_path, ""));
    Request::builder()
        .method(method)
        .uri(escape_path(path))
        .header(header::HOST, address)
        .header(header::CONNECTION, "close")
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CONTENT_LENGTH, body.len())
        .body(body.to_owned())
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
}

/// Percent-encodes the bytes that a request line cannot contain. Existing escapes are kept.
fn escape_path(path: &str) -> String {
    let mut escaped = String::with_capacity(path.len());
    for byte in path.bytes() {
        if byte.is_ascii_graphic() && !b"\"<>`".contains(&byte) {
            escaped.push(char::from(byte));
        } else {
            escaped.push_str(&format!("%{byte:02X}"));
        }
    }
    escaped
}

async fn exchange_on(
    stream: Stream,
    request: Request<String>,
) -> io::Result<(Response, HeaderMap)> {
    let stream = TokioIo::new(stream);
    let (sender, connection) =
        http1::handshake(stream).await.map_err(|error| to_io_error(&error))?;

    // Drive the connection in this task, so that a timeout also closes the socket.
    let response = pin!(fetch(sender, request));
    match select(response, connection).await {
        Either::Left((response, _)) => response,
        // If the connection failed before the response was complete, `response` fails too.
        Either::Right((_, response)) => response.await,
    }
}

/// Sends `request` and reads the complete response.
async fn fetch(
    mut sender: http1::SendRequest<String>,
    request: Request<String>,
) -> io::Result<(Response, HeaderMap)> {
    let response = match sender.send_request(request).await {
        Ok(response) => response,
        // The server does not speak HTTP/1.
        Err(error) if error.is_parse() && !error.is_parse_too_large() => {
            return Ok((Response { status: 0, body: String::new() }, HeaderMap::new()));
        }
        Err(error) => return Err(to_io_error(&error)),
    };

    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX);
    let body = body.collect().await.map_err(|error| to_io_error(&*error))?.to_bytes();
    let body = String::from_utf8_lossy(&body).into_owned();
    Ok((Response { status: head.status.as_u16(), body }, head.headers))
}

/// Converts a hyper error. Keeps the kind and the message of an underlying I/O error, which may
/// explain a rejected certificate.
fn to_io_error(error: &(dyn Error + 'static)) -> io::Error {
    if let Some(error) = error.downcast_ref::<io::Error>() {
        return io::Error::new(error.kind(), error.to_string());
    }
    match error.source() {
        Some(source) => to_io_error(source),
        None => io::Error::other(format!("cannot read the HTTP response: {error}")),
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    /// Sends a request to a server that responds with `response` and closes the connection.
    async fn receive(response: &str) -> io::Result<Response> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let response = response.to_owned();

        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\n") {
                request.push(stream.read_u8().await.unwrap());
            }
            // The client disconnects early from an oversized response.
            let _ = stream.write_all(response.as_bytes()).await;
        });

        get(&address, "/", Duration::from_secs(120)).await
    }

    #[tokio::test]
    async fn parses_status_and_body() {
        let response =
            receive("HTTP/1.0 409 Conflict\r\nx: y\r\n\r\nno\r\n\r\nmore").await.unwrap();
        assert_eq!(response, Response { status: 409, body: "no\r\n\r\nmore".to_owned() });
        assert!(!response.is_success());

        assert!(receive("HTTP/1.0 204 x\r\n\r\n").await.unwrap().is_success());
        assert_eq!(receive("nonsense").await.unwrap(), Response { status: 0, body: String::new() });
    }

    #[tokio::test]
    async fn chunked_response_is_decoded() {
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        let response = receive(&format!("{head}2\r\nab\r\n1\r\nc\r\n0\r\n\r\n")).await.unwrap();
        assert_eq!(response, Response { status: 200, body: "abc".to_owned() });
    }

    #[tokio::test]
    async fn truncated_response_is_an_error() {
        for (response, kind) in [
            ("", io::ErrorKind::Other),
            ("HTTP/1.1 200 OK\r\nContent-", io::ErrorKind::Other),
            ("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nab", io::ErrorKind::UnexpectedEof),
            (
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n",
                io::ErrorKind::UnexpectedEof,
            ),
        ] {
            assert_eq!(receive(response).await.unwrap_err().kind(), kind, "{response:?}");
        }
    }

    #[tokio::test]
    async fn oversized_response_is_an_error() {
        let mut response = format!("HTTP/1.1 200 OK\r\n\r\n{}", "x".repeat(RESPONSE_BYTES_MAX));
        assert_eq!(receive(&response).await.unwrap().body.len(), RESPONSE_BYTES_MAX);

        response.push('x');
        let error = receive(&response).await.map(|response| response.status).unwrap_err();
        assert!(error.to_string().contains("limit exceeded"), "{error}");
    }

    #[test]
    fn request_names_its_host_and_escapes_its_path() {
        let request = build_request("[::1]:2379", "GET //a/../%2F b?k=\"é\"\r\n", "").unwrap();
        assert_eq!(request.uri(), "//a/../%2F%20b?k=%22%C3%A9%22%0D%0A");
        assert_eq!(request.headers()[header::HOST], "[::1]:2379");

        let error = build_request("[::1]:2379", "GET", "").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
    }

    #[tokio::test(flavor = "local")]
    async fn unresponsive_server_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let error = get(&address, "/", Duration::from_millis(20)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
