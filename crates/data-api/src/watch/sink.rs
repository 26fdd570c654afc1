//! Writes an event stream to a client, for as long as the client reads it and is authorized.
//!
//! The connection holds one chunk at a time, so a client that stops reading costs two chunks. A
//! stream that fails ends with an `error` event, or is aborted if it is in the middle of an event.

use std::{io, mem, pin::pin, sync::Arc, time::Duration};

use axum::body::Body;
use client::ResumeToken;
use http::StatusCode;
use rpc::{admission::memory_quota::MemoryQuota, auth::RECHECK_INTERVAL, net::web_guard::Problem};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use types::{Bytes, Code, KeyRange};

use crate::{error::Result, request::Context};

const CHUNK_BYTES: usize = 16 << 10;

/// How long a client may stop reading before its stream ends.
pub(super) const STALL_MAX: Duration = Duration::from_secs(30);

/// How long a client may stop reading while it holds something that other watches wait for.
const CONTENDED_STALL_MAX: Duration = Duration::from_secs(2);

/// The longest silence on a stream. Proxies commonly close a connection after 60 idle seconds.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The sending side of a response body.
pub(super) struct Sink {
    pub(super) context: Context,
    /// The slots and the quota of which the watch holds a part. Other watches may wait for them.
    pub(super) slots: Option<Arc<Semaphore>>,
    pub(super) memory: Option<MemoryQuota>,
    range: KeyRange,
    sender: mpsc::Sender<io::Result<Bytes>>,
    /// Has a permit once the connection has written the previous chunk.
    window: Arc<Semaphore>,
    buffer: Vec<u8>,
    is_mid_event: bool,
    sent_at: Instant,
}

struct Chunk {
    bytes: Vec<u8>,
    _window: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Sink {
    pub(super) fn new(context: Context, range: KeyRange) -> (Sink, Body) {
        // There is space for one chunk, and for the error that ends the stream.
        let (sender, chunks) = mpsc::channel(2);
        let sink = Sink {
            context,
            slots: None,
            memory: None,
            range,
            sender,
            window: Arc::new(Semaphore::new(1)),
            buffer: Vec::new(),
            is_mid_event: false,
            sent_at: Instant::now(),
        };
        (sink, Body::from_stream(ReceiverStream::new(chunks)))
    }

    /// Sends the ID of a resumed stream, and must precede all other writes. Each stream starts with
    /// an empty ID, which any event or comment would make the client's position. The line becomes
    /// part of the next event, because some clients report a separate one as an empty message.
    pub(super) fn start_at(&mut self, token: ResumeToken) {
        let window = Arc::clone(&self.window).try_acquire_owned();
        self.buffer = format!("id: {token}\n").into_bytes();
        self.send(window.expect("nothing should have been sent"));
    }

    /// Returns a future that completes when the client has disconnected.
    pub(super) fn closed(&self) -> impl Future<Output = ()> + use<> {
        let sender = self.sender.clone();
        async move { sender.closed().await }
    }

    /// Writes one event, which may stay buffered until the next flush.
    pub(super) async fn write(&mut self, event: &str) -> Result<()> {
        if self.buffer.len() + event.len() > CHUNK_BYTES {
            self.flush().await?;
        }
        if event.len() <= CHUNK_BYTES {
            self.buffer.extend_from_slice(event.as_bytes());
            return Ok(());
        }

        for chunk in event.as_bytes().chunks(CHUNK_BYTES) {
            self.buffer = chunk.to_vec();
            self.flush().await?;
            self.is_mid_event = true;
        }
        self.is_mid_event = false;
        Ok(())
    }

    pub(super) async fn flush(&mut self) -> Result<()> {
        // Counting the waits keeps a pause of this process from looking like a stalled client.
        let mut stalled = Duration::ZERO;
        self.buffer.shrink_to(CHUNK_BYTES);
        while !self.buffer.is_empty() {
            let is_contended = self.slots.as_ref().is_some_and(|it| it.available_permits() == 0)
                || self.memory.as_ref().is_some_and(MemoryQuota::has_waiters);
            if stalled >= STALL_MAX || (is_contended && stalled >= CONTENDED_STALL_MAX) {
                let detail = format!("the client has not read its events for {stalled:?}");
                return Err(Problem::new(StatusCode::REQUEST_TIMEOUT, Code::Timeout, detail)
                    .with_cause("The scheduler ends a stalled watch to free its memory.")
                    .with_remedy("resume from the last checkpoint"));
            }

            let window = timeout(RECHECK_INTERVAL, Arc::clone(&self.window).acquire_owned()).await;
            self.authorize()?;
            match window {
                Ok(window) => self.send(window.expect("the window should never be closed")),
                Err(_) => stalled += RECHECK_INTERVAL,
            }
        }
        Ok(())
    }

    /// Flushes, and then awaits `future`. Sends keepalives and rechecks the role meanwhile, so that
    /// a revoked client learns the reason before its connection closes.
    pub(super) async fn wait_for<T>(&mut self, future: impl Future<Output = T>) -> Result<T> {
        self.flush().await?;
        let interval =
            if self.context.has_limits() { RECHECK_INTERVAL } else { KEEPALIVE_INTERVAL / 2 };
        let mut future = pin!(future);
        loop {
            if self.sent_at.elapsed() >= KEEPALIVE_INTERVAL
                && let Ok(window) = Arc::clone(&self.window).try_acquire_owned()
            {
                self.buffer.extend_from_slice(b": keepalive\n\n");
                self.send(window);
            }

            let output = timeout(interval, &mut future).await;
            self.authorize()?;
            if let Ok(output) = output {
                return Ok(output);
            }
        }
    }

    /// Ends the stream with `problem`, without waiting for the client.
    pub(super) fn fail(self, problem: &Problem) {
        tracing::debug!(?problem, "ending a watch");
        if self.is_mid_event {
            self.push(Err(io::Error::other("the watch has failed in the middle of an event")));
        } else {
            self.push(Ok(format!("event: error\ndata: {}\n\n", problem.to_json()).into()));
        }
    }

    fn authorize(&mut self) -> Result<()> {
        self.context.reload_scope();
        self.context.authorize_scan(&self.range)
    }

    fn send(&mut self, window: OwnedSemaphorePermit) {
        let chunk = Chunk { bytes: mem::take(&mut self.buffer), _window: window };
        self.push(Ok(Bytes::from_owner(chunk)));
        self.sent_at = Instant::now();
    }

    fn push(&self, chunk: io::Result<Bytes>) {
        let sent = self.sender.try_send(chunk);
        assert!(sent.is_ok() || self.sender.is_closed(), "the window should bound the channel");
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt as _;

    use super::*;

    fn open() -> (Sink, axum::body::BodyDataStream) {
        let (context, _) = Context::with_fields(&http::Request::new(()).into_parts().0).unwrap();
        let (sink, body) = Sink::new(context, KeyRange::all());
        (sink, body.into_data_stream())
    }

    #[tokio::test(start_paused = true)]
    async fn slow_reader_is_served_and_stalled_reader_is_aborted() {
        let (mut sink, mut chunks) = open();
        let event = "x".repeat(10 * CHUNK_BYTES);
        let read_slowly = async {
            for _ in 0..10 {
                tokio::time::sleep(STALL_MAX / 2).await;
                assert!(chunks.next().await.is_some());
            }
        };
        assert!(tokio::join!(sink.write(&event), read_slowly).0.is_ok());

        let problem = sink.write(&event).await.unwrap_err();
        sink.fail(&problem);
        assert!(matches!(chunks.collect::<Vec<_>>().await[..], [Ok(_), Err(_)]));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_reader_makes_way_for_others_and_learns_why() {
        let (mut sink, chunks) = open();
        sink.slots = Some(Arc::new(Semaphore::new(0)));
        for _ in 0..2 {
            sink.write(&"x".repeat(CHUNK_BYTES)).await.unwrap();
        }

        let problem = timeout(2 * CONTENDED_STALL_MAX, sink.flush()).await.unwrap().unwrap_err();
        sink.fail(&problem);
        assert!(chunks.skip(1).next().await.unwrap().unwrap().starts_with(b"event: error"));
    }
}
