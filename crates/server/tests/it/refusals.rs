//! Tests that a rejection reaches an HTTP client that is still sending its body.

use std::convert::Infallible;

use futures_util::{StreamExt as _, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use testkit::WithDeadline as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::oneshot,
};
use tower::ServiceExt as _;
use types::{ApiMode, Bytes};

use crate::common::{cluster_with, dial};

/// The body exceeds the flow-control window and the socket buffers.
static CHUNK: [u8; 1 << 20] = [b' '; 1 << 20];
const CHUNKS: usize = 16;

#[tokio::test]
async fn rejected_body_is_read_to_its_end() {
    let server = cluster_with(ApiMode::V1, |config| config.http.data_api = true).await;
    let ready = server.ready();
    for (addr, path, header, status) in [
        (ready.scheduler, "/pd/api/v1/config", ("origin", "http://other.example"), 403),
        (ready.scheduler, "/unknown", ("accept", "*/*"), 404),
        (ready.scheduler, "/api/v1/kv/key", ("accept", "*/*"), 413),
        (ready.status(), "/metrics", ("accept", "*/*"), 405),
    ] {
        // With HTTP/2, a reset would make the client drop the rest of the body.
        let (finished, is_finished) = oneshot::channel();
        let chunk = || Ok::<_, Infallible>(Frame::data(Bytes::from_static(&CHUNK)));
        let last = stream::once(async move {
            finished.send(()).unwrap();
            chunk()
        });
        let body = StreamBody::new(stream::repeat_with(chunk).take(CHUNKS - 1).chain(last));
        let request = http::Request::put(path).header(header.0, header.1);
        let request = request.body(tonic::body::Body::new(body)).unwrap();
        let response = dial(addr).await.oneshot(request).await.unwrap();
        assert_eq!(response.status(), status, "{path}");
        assert_eq!(is_finished.with_deadline().await, Ok(()), "{path}");

        // With HTTP/1.1, the write would fail. A client that sends no body gets the response too.
        for (chunks, expect) in [(CHUNKS, ""), (0, ""), (0, "Expect: 100-continue\r\n")] {
            let (name, value) = header;
            let length = CHUNKS * CHUNK.len();
            let head = format!(
                "PUT {path} HTTP/1.1\r\nHost: localhost\r\n{name}: {value}\r\n{expect}\
                 Content-Length: {length}\r\n\r\n"
            );
            let mut socket = TcpStream::connect(addr.unwrap()).await.unwrap();
            socket.write_all(&[head.as_bytes(), &CHUNK.repeat(chunks)].concat()).await.unwrap();

            let mut line = [0; 12];
            socket.read_exact(&mut line).with_deadline().await.unwrap();
            assert_eq!(str::from_utf8(&line).unwrap(), format!("HTTP/1.1 {status}"), "{path}");
        }
    }
}
