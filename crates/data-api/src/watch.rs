//! Streams a watch as server-sent events.
//!
//! Each watch has a task that polls the cluster only as fast as the client reads. The task owns the
//! watch's slot and memory, so it can release them even if the client never reads again.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{
    body::{Body, HttpBody as _},
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use client::{ResumeToken, Watch, WatchEvent, WatchOptions, WatchStart};
use http::HeaderMap;
use rpc::net::{listen::until_draining, web_guard::Problem};
use serde::Deserialize;
use serde_json::{Map, Value};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use types::{Bytes, KeyRange};

use crate::{
    Api,
    admission::Ticket,
    encoding::Encoding,
    error::{self, Result},
    request::{Context, parse_query},
};

/// The maximum number of watches on one scheduler. Together they poll 1,280 times per second.
pub(crate) const WATCHES_MAX: usize = 128;

/// The sort buffer of one watch. It holds the changes of one poll at 10 MiB/s.
const BUFFER_BYTES: usize = 1 << 20;

/// The largest chunk of a response. A connection queues only a few chunks.
const CHUNK_BYTES: usize = 32 << 10;

/// How long a client may stop reading before its stream ends.
const STALL_MAX: Duration = Duration::from_secs(30);

/// The longest silence on a stream. Proxies commonly close a connection after 60 idle seconds.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Fields {
    prefix: String,
    start: String,
    end: String,
    since: Option<String>,
    snapshot: bool,
    once: bool,
    encoding: Encoding,
}

/// An open watch and its client.
struct Stream {
    api: Arc<Api>,
    context: Context,
    range: KeyRange,
    encoding: Encoding,
    /// Whether an outage ends the stream.
    once: bool,
    watch: Watch,
    sink: Sink,
    _ticket: Ticket,
}

/// The sending side of a response body.
#[derive(Clone)]
struct Sink(mpsc::Sender<Result<Bytes, Infallible>>);

/// Why a stream has ended early.
enum Ended {
    Failed(Problem),
    /// The client has disconnected or stopped reading.
    ClientLost,
}

pub(crate) async fn open(State(api): State<Arc<Api>>, request: Request) -> Result<Response> {
    if request.body().size_hint().lower() > 0 {
        return Err(
            error::invalid("a watch takes no body").with_remedy("pass the fields in the URL")
        );
    }
    let request = request.into_parts().0;
    let (context, fields) = Context::with_fields(&request)?;
    let fields: Fields = parse_query(&fields)?;
    let encoding = fields.encoding;
    let mut options = fields.into_options(&request.headers)?;
    options.key_mode = context.mode;
    context.authorize_scan(&options.range)?;

    let ticket = api.watches.admit().map_err(|_| {
        error::busy(&format!("this scheduler already serves {WATCHES_MAX} watches"))
    })?;
    let deadline = Instant::now() + context.timeout;
    let watch = api.cluster.run(&context, deadline, |target| target.watch(options.clone())).await?;

    let (sender, chunks) = mpsc::channel(1);
    let WatchOptions { range, once, .. } = options;
    let sink = Sink(sender);
    tokio::spawn(
        Stream { api, context, range, encoding, once, watch, sink, _ticket: ticket }.run(),
    );

    // The second header stops nginx from buffering the stream.
    let headers = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];
    Ok((headers, Body::from_stream(ReceiverStream::new(chunks))).into_response())
}

impl Fields {
    fn into_options(self, headers: &HeaderMap) -> Result<WatchOptions> {
        let Fields { prefix, start, end, since, snapshot, once, encoding } = self;
        if snapshot && since.is_some() {
            return Err(error::invalid("invalid query: since cannot be used with snapshot"));
        }

        let bounds = KeyRange::new(encoding.bound("start", start)?, encoding.bound("end", end)?);
        let mut options = WatchOptions::prefix(encoding.bound("prefix", prefix)?);
        options.range = options.range.intersect(&bounds);
        options.once = once;
        options.buffer_bytes = BUFFER_BYTES;

        // A client reconnects with its original URL, so the header takes precedence.
        let last_id = headers.get("last-event-id").filter(|id| !id.is_empty());
        let last_id = last_id.map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
        options.start = match last_id.or(since).map(|token| token.parse::<ResumeToken>()) {
            Some(Ok(token)) => WatchStart::After(token),
            Some(Err(error)) => return Err(error::invalid(error.to_string())),
            None if snapshot => WatchStart::Snapshot,
            None => WatchStart::Now,
        };
        Ok(options)
    }
}

impl Stream {
    async fn run(mut self) {
        let sink = self.sink.clone();
        let draining = until_draining(self.api.phase.clone());
        tokio::select! {
            result = self.serve() => if result.is_err() {
                tracing::debug!("closed a watch whose client is not reading");
            },
            () = sink.0.closed() => {}
            () = draining => {}
        }
    }

    /// Sends the events, and then the problem that has ended the watch, if any.
    async fn serve(&mut self) -> Result<(), Ended> {
        let problem = match self.forward().await {
            Err(Ended::Failed(problem)) => problem,
            result => return result,
        };
        self.sink.send(&format!("event: error\ndata: {}\n\n", problem.to_json())).await
    }

    async fn forward(&mut self) -> Result<(), Ended> {
        loop {
            match self.next_authorized().await? {
                Some(Ok(Some(event))) => self.send(event).await?,
                Some(Ok(None)) => return Ok(()),
                Some(Err(error)) if error.is_retryable() && !self.once => {
                    self.sink.send(&format!(": retrying after {}\n\n", error.code())).await?;
                }
                Some(Err(error)) => return Err(Ended::Failed(self.context.problem(&error))),
                None => self.sink.send(": keepalive\n\n").await?,
            }
        }
    }

    /// Waits for the next event, or returns `None` if a keepalive is due. Rechecks the role
    /// meanwhile, so that a revoked client learns the reason before its connection closes.
    async fn next_authorized(
        &mut self,
    ) -> Result<Option<client::Result<Option<WatchEvent>>>, Ended> {
        let mut next = std::pin::pin!(timeout(KEEPALIVE_INTERVAL, self.watch.next()));
        loop {
            let polled = timeout(rpc::auth::RECHECK_INTERVAL, &mut next).await;
            self.context.reload_scope();
            self.context.authorize_scan(&self.range).map_err(Ended::Failed)?;
            if let Ok(next) = polled {
                return Ok(next.ok());
            }
        }
    }

    /// Sends `first`, and the events that are ready until they fill a chunk.
    async fn send(&mut self, first: WatchEvent) -> Result<(), Ended> {
        let mut memory = self.api.watches.reservation();
        let mut text = String::new();
        let mut next = Some(first);
        while let Some(event) = next {
            // Only the last event can be large. The wait outlasts a stalled client's reservation.
            if let WatchEvent::Put { value, .. } = &event {
                let bytes = self.encoding.memory(value);
                memory.wait_for(bytes, 2 * STALL_MAX).await.map_err(Ended::Failed)?;
            }
            text.extend(encode(event, self.encoding));
            next = if text.len() < CHUNK_BYTES { self.watch.try_next() } else { None };
        }
        self.sink.send(&text).await
    }
}

impl Sink {
    async fn send(&self, text: &str) -> Result<(), Ended> {
        for chunk in text.as_bytes().chunks(CHUNK_BYTES) {
            // A copy, so that a stalled connection does not keep a large event in memory.
            let chunk = Bytes::copy_from_slice(chunk);
            self.0.send_timeout(Ok(chunk), STALL_MAX).await.map_err(|_| Ended::ClientLost)?;
        }
        Ok(())
    }
}

/// Encodes an event. JSON escapes line breaks, so the data is always one line. Timestamps are
/// strings, because JavaScript rounds 64-bit numbers.
fn encode(event: WatchEvent, encoding: Encoding) -> Option<String> {
    let mut data = Map::new();
    let mut id = String::new();
    let (name, ts) = match event {
        WatchEvent::Put { key, value, commit_ts, expire_at_ms, .. } => {
            encoding.set(&mut data, "key", Some(&key));
            encoding.set(&mut data, "value", Some(&value));
            data.extend(expire_at_ms.map(|ms| ("expire_at_ms".to_owned(), ms.into())));
            ("put", commit_ts)
        }
        WatchEvent::Delete { key, commit_ts, .. } => {
            encoding.set(&mut data, "key", Some(&key));
            ("delete", commit_ts)
        }
        WatchEvent::Reset(range) => {
            encoding.set(&mut data, "start", Some(&range.start));
            encoding.set(&mut data, "end", Some(&range.end));
            ("reset", None)
        }
        WatchEvent::Checkpoint(token) => {
            id = format!("id: {token}\n");
            data.insert("token".to_owned(), token.to_string().into());
            ("checkpoint", Some(token.timestamp()))
        }
        _ => return None,
    };

    data.extend(ts.map(|ts| ("ts".to_owned(), ts.to_string().into())));
    Some(format!("event: {name}\n{id}data: {}\n\n", Value::Object(data)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_reader_is_served_and_stalled_reader_is_dropped() {
        let (sender, mut chunks) = mpsc::channel(1);
        let sink = Sink(sender);
        let text = "x".repeat(10 * CHUNK_BYTES);
        let read_slowly = async {
            for _ in 0..10 {
                tokio::time::sleep(STALL_MAX / 2).await;
                assert!(chunks.recv().await.is_some());
            }
        };
        assert!(tokio::join!(sink.send(&text), read_slowly).0.is_ok());

        assert!(matches!(sink.send(&text).await, Err(Ended::ClientLost)));
        assert_eq!(chunks.len(), 1);
    }
}
