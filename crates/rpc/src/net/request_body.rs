//! Discards the unread part of an HTTP request's body before the response is sent.
//!
//! A route often rejects a request without reading its body. HTTP/2 then resets the stream after the
//! response, and HTTP/1 closes the connection. A client that is still sending, such as curl, reports
//! that reset instead of the response.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{FutureExt as _, future::Either};
use http::{Request, Version, header};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::{sync::oneshot, time::timeout};
use types::Bytes;

use super::mux::ResponseFuture;

/// How long a response waits for the rest of the body. A client may wait for the response instead.
const RESPONSE_DELAY_MAX: Duration = Duration::from_secs(2);

/// How long a body is discarded, which suffices for the largest valid body at 20 Mbit/s. Each chunk
/// is dropped at once, so the size needs no limit.
const DISCARD_TIME_MAX: Duration = Duration::from_secs(10);

/// The body of a request that a port has received.
#[derive(Debug)]
#[non_exhaustive]
pub struct RequestBody {
    /// `None` only while the body is being dropped.
    incoming: Option<Incoming>,
    /// Takes over the body if it is dropped before its end.
    unread: Option<oneshot::Sender<Incoming>>,
    /// Whether the client waits for `100 Continue`, which the first read sends.
    awaits_continue: bool,
}

impl RequestBody {
    /// Calls `serve`, and holds its response back while the unread part of the body is discarded.
    pub(super) fn serve_http(
        request: Request<Incoming>,
        serve: impl FnOnce(Request<RequestBody>) -> ResponseFuture,
    ) -> ResponseFuture {
        if request.body().is_end_stream() {
            return serve(request.map(RequestBody::from));
        }

        let awaits_continue =
            request.version() == Version::HTTP_11 && request.headers().contains_key(header::EXPECT);
        let (sender, unread) = oneshot::channel();
        let response = serve(request.map(|incoming| RequestBody {
            incoming: Some(incoming),
            unread: Some(sender),
            awaits_continue,
        }));

        let delayed = async move {
            let response = response.await;
            if timeout(RESPONSE_DELAY_MAX, discard(unread)).await.is_err() {
                tracing::debug!("responding before the end of the request body");
            }
            response
        };
        Either::Left(delayed.boxed())
    }
}

/// Discards an unread body. The work continues if the future is dropped.
async fn discard(unread: oneshot::Receiver<Incoming>) {
    let Ok(mut body) = unread.await else { return };
    let read_all = async move { while let Some(Ok(_)) = body.frame().await {} };
    if !matches!(tokio::spawn(timeout(DISCARD_TIME_MAX, read_all)).await, Ok(Ok(()))) {
        tracing::debug!("stopped discarding a request body");
    }
}

impl From<Incoming> for RequestBody {
    fn from(incoming: Incoming) -> RequestBody {
        RequestBody { incoming: Some(incoming), unread: None, awaits_continue: false }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.awaits_continue = false;
        let Some(incoming) = &mut self.incoming else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(incoming).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) {
            self.unread = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.as_ref().map_or_else(SizeHint::default, Incoming::size_hint)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some(unread) = self.unread.take()
            && let Some(incoming) = self.incoming.take()
            && !self.awaits_continue
        {
            // Sending fails if the request has been cancelled.
            drop(unread.send(incoming));
        }
    }
}
