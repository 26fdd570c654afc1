//! Relays a watch stream to the leader. The follower passes the responses on without decoding them,
//! so a slow client costs one flow control window, whatever the size of its events.

use std::{convert::Infallible, pin::Pin};

use client::dial::Dialer;
use futures_util::{StreamExt, future::ready, stream};
use http::{HeaderValue, Method, Uri, header};
use hyper::body::Body as _;
use proto::{Wire as _, etcdserverpb::WatchRequest};
use tokio::sync::oneshot;
use tonic::{Code, Status, Streaming, body::Body, codegen::BoxStream};
use tower::ServiceExt as _;
use types::Bytes;

use super::{
    EtcdService, WATCH_PATH,
    access::Sender,
    route::{Failure, reconnect},
};
use crate::members::DIAL_TIMEOUT;

/// The stream window. It allows 65 MB/s at a round-trip time of 1 ms.
const WINDOW_BYTES: u32 = 64 << 10;

/// A stream that the leader has accepted.
pub(super) struct Relay {
    responses: Body,
    requests: oneshot::Sender<Streaming<WatchRequest>>,
}

impl EtcdService {
    /// Opens a stream to the leader. The client's requests are attached only after the leader has
    /// accepted the stream, so a failed attempt consumes none of them.
    pub(super) async fn open_relay(
        &self,
        sender: &Sender,
        address: String,
    ) -> Result<Relay, Failure> {
        // On a shared connection, a slow client would use up the flow control window of all others.
        let channel = Dialer::to(&address, DIAL_TIMEOUT, self.pd.security())
            .map_err(|error| Status::unavailable(error.to_string()))?
            .with(|endpoint| endpoint.initial_stream_window_size(WINDOW_BYTES))
            .connect_lazy();

        let (requests, attached) = oneshot::channel();
        let mut request = http::Request::new(request_body(attached));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_static(WATCH_PATH);
        *request.headers_mut() = sender.forward(()).into_parts().0.into_headers();
        request.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
        request.headers_mut().insert(header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);

        let response = channel.oneshot(request).await;
        let response =
            response.map_err(|error| Failure::of_forwarded(Status::from_error(error.into())))?;
        match Status::from_header_map(response.headers()) {
            Some(status) => Err(Failure::of_forwarded(status)),
            None if !response.status().is_success() => Err(Failure::NotApplied),
            None => Ok(Relay { responses: response.into_body(), requests }),
        }
    }
}

impl Relay {
    /// Attaches the client's requests, and returns the leader's encoded responses.
    pub(super) fn attach(self, requests: Streaming<WatchRequest>) -> BoxStream<Bytes> {
        // If the connection has failed already, the responses end with an error.
        let _ = self.requests.send(requests);

        let mut body = self.responses;
        let frames = stream::poll_fn(move |cx| Pin::new(&mut body).poll_frame(cx));
        let chunks = frames.map(|frame| {
            let frame = frame.inspect_err(|error| tracing::debug!(%error, "watch relay failed"));
            frame.map_err(|_| reconnect())?.into_data().map_err(|trailers| {
                let status = trailers.trailers_ref().and_then(Status::from_header_map);
                match status.map(Failure::of_forwarded) {
                    Some(Failure::Final(status)) if status.code() != Code::Ok => status,
                    _ => reconnect(),
                }
            })
        });
        chunks.chain(stream::once(ready(Err(reconnect())))).boxed()
    }
}

/// Returns the client's requests once they are attached. The body ends at the first error.
fn request_body(attached: oneshot::Receiver<Streaming<WatchRequest>>) -> Body {
    let requests = stream::once(attached).flat_map(stream::iter).flatten();
    let frames = tokio_stream::StreamExt::map_while(requests, Result::ok)
        .map(|request| Ok::<_, Infallible>(request.frame()));
    Body::new(axum::body::Body::from_stream(frames))
}
