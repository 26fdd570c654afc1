//! The body of a streaming response.
//!
//! tonic's body reuses one buffer, so a stream would keep the memory of its largest message until
//! it ends. This body keeps no memory between messages.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::StreamExt as _;
use http::HeaderMap;
use http_body::{Body, Frame};
use tonic::{Status, codegen::BoxStream};

use crate::ResponseQuota;

/// Smaller chunks are joined if they are ready together, which saves HTTP/2 frames.
const FRAME_BYTES_MIN: usize = 16 << 10;

/// Sends the chunks of encoded messages, and then the status.
pub(crate) struct ResponseStream {
    /// `None` after the last chunk or the first error.
    chunks: Option<BoxStream<Bytes>>,
    /// A large chunk or the trailers, which follow the joined chunks.
    next: Option<Frame<Bytes>>,
    quota: ResponseQuota,
}

impl ResponseStream {
    pub(crate) fn new(chunks: BoxStream<Bytes>, quota: ResponseQuota) -> ResponseStream {
        ResponseStream { chunks: Some(chunks), next: None, quota }
    }
}

impl Body for ResponseStream {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut joined = Vec::new();
        while self.next.is_none()
            && joined.len() < FRAME_BYTES_MIN
            && let Some(chunks) = &mut self.chunks
            && let Poll::Ready(chunk) = chunks.poll_next_unpin(cx)
        {
            match chunk.unwrap_or_else(|| Err(Status::ok(""))) {
                Ok(chunk) if chunk.len() >= FRAME_BYTES_MIN => {
                    self.next = Some(Frame::data(self.quota.track(chunk)));
                }
                Ok(chunk) if joined.is_empty() => joined = chunk.into(),
                Ok(chunk) => joined.extend_from_slice(&chunk),
                Err(status) => {
                    self.chunks = None;
                    let mut trailers = HeaderMap::new();
                    status.add_header(&mut trailers)?;
                    self.next = Some(Frame::trailers(trailers));
                }
            }
        }

        if !joined.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(self.quota.track(joined.into())))));
        }
        match self.next.take() {
            None if self.chunks.is_some() => Poll::Pending,
            frame => Poll::Ready(frame.map(Ok)),
        }
    }
}
