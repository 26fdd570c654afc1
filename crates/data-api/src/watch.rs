//! Admits and opens watches, which are streamed as server-sent events.
//!
//! Each [`watcher`] has a task that owns its slots and memory, so it can release them even if the
//! client never reads again. Watchers that have caught up share the [`feed`]s of the [`hub`].

mod event;
mod feed;
mod hub;
mod sink;
mod watcher;

use std::sync::Arc;

use axum::{
    body::HttpBody as _,
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use client::{ResumeToken, WatchOptions, WatchStart};
use http::{HeaderMap, StatusCode, request::Parts};
use rpc::net::{connections::ClientConnection, listen::until_draining, sse};
use serde::Deserialize;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, timeout_at},
};
use types::{ApiMode, KeyRange};

use self::{
    hub::Hub,
    sink::Sink,
    watcher::{Source, Watcher},
};
use crate::{
    Api,
    admission::Admission,
    cluster::Target,
    encoding::Encoding,
    error::{self, Failure, Result},
    request::{Context, parse_query},
};

/// The number of watchers that read from the stores by themselves. Each needs a buffer and pages.
const OWN_WATCHES_MAX: usize = 128;

/// The sort buffer of a watcher's own watch. A larger backlog is sorted on disk.
const BUFFER_BYTES: usize = types::limits::HTTP_WATCH_BUFFERS_BYTES / OWN_WATCHES_MAX;

/// The state that all watches share.
#[derive(Debug)]
pub(crate) struct Watches {
    /// Separate limits for watches, which would otherwise starve the short requests.
    admission: Admission,
    count_max: usize,
    /// One permit for each watcher that has its own watch.
    slots: Arc<Semaphore>,
    hub: Hub,
}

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

impl Watches {
    pub(crate) fn new(count_max: usize) -> Watches {
        Watches {
            admission: Admission::for_watches(count_max),
            count_max,
            slots: Arc::new(Semaphore::new(OWN_WATCHES_MAX)),
            hub: Hub::default(),
        }
    }

    fn count(&self) -> usize {
        self.count_max - self.admission.free_slots()
    }

    async fn slot(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.slots).acquire_owned().await.expect("the slots should never be closed")
    }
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

    // An empty stream would tell a client with `once` that it has caught up.
    let once = options.once;
    start(&api, &request, context, options, encoding).await.or_else(|problem| {
        if once || problem.status() != StatusCode::SERVICE_UNAVAILABLE {
            return Err(problem);
        }
        sse::retry_response(&request.headers, &problem.to_json().to_string()).ok_or(problem)
    })
}

async fn start(
    api: &Api,
    request: &Parts,
    context: Context,
    options: WatchOptions,
    encoding: Encoding,
) -> Result<Response> {
    let watches = &api.watches;
    let ticket = watches.admission.admit().map_err(|_| {
        error::busy(&format!("this scheduler already serves {} watches", watches.count_max))
    })?;
    let connection = request.extensions.get().and_then(ClientConnection::mark_as_watcher);

    // A feed would only cost the sole watcher a second scan.
    let may_share = watches.count() > 1 && !options.once && !options.range.is_empty();
    let deadline = Instant::now() + context.timeout;
    let slot = timeout_at(deadline, watches.slot()).await;
    let slot = slot.map_err(|_| error::busy("timed out while other watches were catching up"))?;

    let attempt = |target: Target| {
        // In mode v1, a watch that names no kind of key waits for the first write to choose one.
        let mut options = options.clone();
        if target.api_mode != ApiMode::V1 {
            options.key_mode = Some(target.key_mode);
        }

        let source = Source {
            watches: Arc::clone(watches),
            client: target.client.clone(),
            layout: target.layout(),
            options,
            encoding,
            may_share,
        };
        let context = &context;
        async move {
            target.check_range(context, source.options.range.clone()).await?;
            let own = target.read(Box::pin(source.open(source.options.clone()))).await?;
            Ok::<_, Failure>((source, own))
        }
    };
    let (source, own) = Box::pin(api.cluster.run(&context, deadline, attempt)).await?;

    let once = options.once;
    let (mut sink, body) = Sink::new(context, options.range);
    if let WatchStart::After(token) = options.start {
        sink.start_at(token);
    }
    let closed = sink.closed();
    let draining = until_draining(api.phase.clone());
    let mut watcher = Watcher { source, sink };
    tokio::spawn(async move {
        let _admitted = (ticket, connection);
        let result = tokio::select! {
            result = watcher.serve(own, slot) => result,
            () = closed => Ok(()),
            () = draining => if once { Err(error::busy("the scheduler is shutting down")) } else { Ok(()) },
        };
        if let Err(problem) = result {
            watcher.sink.fail(&problem);
        }
    });

    // The second header stops nginx from buffering the stream.
    let headers = [("content-type", sse::MEDIA_TYPE), ("x-accel-buffering", "no")];
    Ok((headers, body).into_response())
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
