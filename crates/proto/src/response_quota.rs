//! Memory accounting for outgoing responses. Responses to a slow client stay buffered in this
//! process, so the server needs to track them until they are sent.

use std::{
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body, Frame};
use tonic::Status;

/// A hook that is called with each response chunk before the chunk is sent. The hook charges the
/// chunk to a quota, and returns the same bytes in a wrapper that releases the charge on drop.
///
/// Large fields that are sent without copying bypass the hook, because their producer already
/// accounts for them.
#[derive(Clone, Default)]
pub struct ResponseQuota(Option<Arc<dyn Fn(Bytes) -> Bytes + Send + Sync>>);

impl ResponseQuota {
    /// Creates a hook that calls `charge` for each response chunk.
    pub fn new(charge: impl Fn(Bytes) -> Bytes + Send + Sync + 'static) -> ResponseQuota {
        ResponseQuota(Some(Arc::new(charge)))
    }

    pub(crate) fn track(&self, chunk: Bytes) -> Bytes {
        match &self.0 {
            Some(charge) => charge(chunk),
            None => chunk,
        }
    }

    /// Applies the hook to the response body of a streaming call.
    pub(crate) fn stream(
        self,
        response: http::Response<tonic::body::Body>,
    ) -> http::Response<tonic::body::Body> {
        match self.0 {
            Some(_) => {
                response.map(|body| tonic::body::Body::new(TrackedBody { body, quota: self }))
            }
            None => response,
        }
    }
}

impl fmt::Debug for ResponseQuota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ResponseQuota").field(&self.0.is_some()).finish()
    }
}

struct TrackedBody {
    body: tonic::body::Body,
    quota: ResponseQuota,
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        let frame = Pin::new(&mut this.body).poll_frame(cx);
        frame.map_ok(|frame| frame.map_data(|chunk| this.quota.track(chunk)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
