//! A minimal HTTP/1.1 client that sends exactly the bytes that a test gives it.

use std::{collections::BTreeMap, io, net::SocketAddr, time::Duration};

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use crate::BoxFuture;

/// How long a response may take, which allows for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A complete response.
#[derive(Debug)]
pub struct HttpResponse {
    /// The first line, with the reason phrase.
    pub status_line: String,
    /// The status code.
    pub status: u16,
    /// The headers, with names in lower case.
    pub headers: BTreeMap<String, String>,
    /// The bytes after the headers. A chunked body is not decoded.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Parses the body as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    /// Returns the status and the JSON API's error code, such as `404 TK4001`.
    pub fn error(&self) -> String {
        assert!(self.status >= 400, "expected an error: {}", String::from_utf8_lossy(&self.body));
        format!("{} {}", self.status, self.json()["code"].as_str().unwrap())
    }
}

/// Sends one HTTP/1.1 request, and returns the response's status code and body. `addr` is a
/// server's optional listener, which must exist.
pub fn http(
    addr: Option<SocketAddr>,
    method: &str,
    path: &str,
    body: &str,
) -> BoxFuture<'static, (u16, String)> {
    http_with(addr, method, path, "", body)
}

/// Like [`http()`], but with extra `headers`, each terminated by CRLF.
pub fn http_with(
    addr: Option<SocketAddr>,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> BoxFuture<'static, (u16, String)> {
    let addr = addr.expect("server should be listening");
    let headers = format!("Host: test\r\n{headers}");
    let response = send_http(addr, method, path, &headers, body.as_bytes());
    Box::pin(async move {
        let response = response.await.unwrap();
        (response.status, String::from_utf8(response.body).expect("body should be UTF-8"))
    })
}

/// Sends one HTTP/1.1 request. The path and the headers are sent verbatim, even if they are
/// invalid. `headers` must include `Host`, and each header must be terminated by CRLF.
pub fn send_http(
    addr: SocketAddr,
    method: &str,
    path: &str,
    headers: &str,
    body: &[u8],
) -> BoxFuture<'static, io::Result<HttpResponse>> {
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\n{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n"
    );
    Box::pin(exchange(addr, [head.as_bytes(), body].concat()))
}

async fn exchange(addr: SocketAddr, request: Vec<u8>) -> io::Result<HttpResponse> {
    let mut stream = TcpStream::connect(addr).await?;
    stream.write_all(&request).await?;

    let mut received = Vec::new();
    timeout(TIMEOUT, stream.read_to_end(&mut received)).await??;
    let head_end = received.windows(4).position(|window| window == b"\r\n\r\n");
    let head_end = head_end.ok_or(io::ErrorKind::UnexpectedEof)?;

    let mut lines = str::from_utf8(&received[..head_end]).unwrap().lines();
    let status_line = lines.next().unwrap().to_owned();
    let status = status_line.split(' ').nth(1).unwrap().parse().unwrap();
    let headers = lines.map(|line| line.split_once(": ").unwrap());
    let headers = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
    Ok(HttpResponse { status_line, status, headers, body: received[head_end + 4..].to_vec() })
}
