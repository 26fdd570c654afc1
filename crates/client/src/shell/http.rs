//! A minimal HTTP client for the cluster's HTTP APIs, such as metrics, the PD API and compaction.
//!
//! It sends one HTTP/1.0 request per connection, which is enough for a few small responses.

use std::{io, time::Duration};

use tls::{Security, Speaks};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

/// The maximum number of response bytes to read.
const ANSWER_BYTES_MAX: u64 = 64 << 20;

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The status code, or 0 if the response has no valid status line.
    pub status: u16,
    /// The response body.
    pub body: String,
}

impl Answer {
    /// Returns whether the status code is 2xx.
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    fn parse(text: &str) -> Answer {
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or((text, ""));
        let status = head.split_ascii_whitespace().nth(1).and_then(|code| code.parse().ok());
        Answer { status: status.unwrap_or(0), body: body.to_owned() }
    }
}

/// Sends a plaintext GET request for `path` to `address` (`host:port`).
///
/// # Errors
/// Returns an error if the connection fails or the request times out.
pub async fn get(address: &str, path: &str, patience: Duration) -> io::Result<Answer> {
    ask(&Security::default(), address, &format!("GET {path}"), "", patience).await
}

/// Sends a plaintext POST request for `path`. `body` must be JSON or empty.
///
/// # Errors
/// Returns the same errors as [`get`].
pub async fn post(address: &str, path: &str, body: &str, patience: Duration) -> io::Result<Answer> {
    ask(&Security::default(), address, &format!("POST {path}"), body, patience).await
}

/// Sends a plaintext DELETE request for `path`.
///
/// # Errors
/// Returns the same errors as [`get`].
pub async fn delete(address: &str, path: &str, patience: Duration) -> io::Result<Answer> {
    ask(&Security::default(), address, &format!("DELETE {path}"), "", patience).await
}

/// Sends a request, using TLS if `security` has certificates. `method_and_path` is a string such as
/// `GET /metrics`, and `body` must be JSON or empty.
///
/// # Errors
/// Returns the same errors as [`get`], or an error if either side rejects the other's certificate.
pub async fn ask(
    security: &Security,
    address: &str,
    what: &str,
    body: &str,
    patience: Duration,
) -> io::Result<Answer> {
    let exchange = async {
        let mut stream = security.connect(address, Speaks::Http).await?;
        let request = format!(
            "{what} HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).await?;
        let mut answer = Vec::new();
        stream.take(ANSWER_BYTES_MAX).read_to_end(&mut answer).await?;
        Ok(Answer::parse(&String::from_utf8_lossy(&answer)))
    };
    timeout(patience, exchange).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn answers_have_a_status_and_a_body() {
        let answer = Answer::parse("HTTP/1.0 409 Conflict\r\nx: y\r\n\r\nno\r\n\r\nmore");
        assert_eq!(answer, Answer { status: 409, body: "no\r\n\r\nmore".to_owned() });
        assert!(!answer.is_success() && Answer::parse("HTTP/1.0 204 x\r\n\r\n").is_success());
        assert_eq!(Answer::parse("nonsense"), Answer { status: 0, body: String::new() });
    }

    #[tokio::test(flavor = "local")]
    async fn who_does_not_answer_is_not_waited_for() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let error = get(&address, "/", Duration::from_millis(20)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
