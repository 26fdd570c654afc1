//! etcd's `Watch` service. The leader serves a stream, and a follower relays it to the leader.
//!
//! A stream produces its next response only when the client has room for it. It reads events like
//! any other request, so it sees them only once they are committed.
//!
//! Responses are encoded as they are sent, and share their values with the history. While memory is
//! short, a stream reads small batches that need no quota, so slow watchers do not delay the others.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, TryFutureExt, TryStreamExt, stream};
use proto::{
    ResponseFuture, ServerOptions, Wire as _,
    etcdserverpb::{
        WatchCreateRequest, WatchRequest, WatchResponse, watch_create_request::FilterType,
        watch_request::RequestUnion,
    },
    mvccpb,
};
use rpc::{admission::memory_quota::Reservation, auth::Role};
use scheduler::etcd::{
    Changes, Event, Keys, Notification, Revision, Watcher, Watchers, limits::REQUEST_BYTES_MAX,
};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{Instant, Interval, MissedTickBehavior, interval_at},
};
use tonic::{Request, Response, Status, Streaming, body::Body, codegen::BoxStream};
use types::Bytes;

use super::{
    EtcdService, RpcResult,
    access::Sender,
    convert,
    route::{ELECTION_WAIT, Failure, Retry, reconnect},
};

/// The size of a batch while memory is short. Its events are too few to need the quota.
const SMALL_BATCH_BYTES: usize = 8 << 10;

/// The maximum number of watchers on all streams. A TiDB server has about twenty.
const WATCHERS_MAX: usize = 16_384;

/// The interval of progress notifications for idle watchers that asked for them. It is shorter than
/// etcd's ten minutes, because the history is shorter too.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// The watcher ID of a response that concerns the whole stream or a rejected watcher.
const NO_WATCHER: i64 = -1;

/// The streams and watchers that a member still has room for.
#[derive(Debug)]
pub(super) struct Quota {
    streams_max: usize,
    streams: Arc<Semaphore>,
    watchers: Arc<Semaphore>,
}

/// A stream that this member serves as the leader.
struct Session {
    service: EtcdService,
    sender: Sender,
    /// The client's requests. The watchers stay active after the client has closed its side.
    requests: BoxStream<WatchRequest>,
    watchers: Watchers,
    options: BTreeMap<i64, Options>,
    /// The leader's newest revision, which may not be committed yet.
    newest: watch::Receiver<Revision>,
    /// The committed revision as of the last read.
    revision: Revision,
    responses: VecDeque<WatchResponse>,
    /// Holds the reservation for the current batch, which counts as an unsent response.
    batch_memory: Bytes,
    is_progress_requested: bool,
    progress_ticks: Interval,
}

/// The part of a watcher that only affects the form of its responses.
struct Options {
    fragment: bool,
    progress_notify: bool,
    /// Whether the watcher has had no events since the last progress tick.
    is_idle: bool,
    _permit: OwnedSemaphorePermit,
}

impl Quota {
    pub(super) fn new(streams_max: usize) -> Quota {
        let permits = |count| Arc::new(Semaphore::new(count));
        Quota { streams_max, streams: permits(streams_max), watchers: permits(WATCHERS_MAX) }
    }
}

impl EtcdService {
    /// Serves a `Watch` call. The generated server would need whole messages.
    pub(crate) fn serve_watch(self: &Arc<Self>, request: http::Request<Body>) -> ResponseFuture {
        proto::serve_streaming(request, &ServerOptions::default(), self, |service, request| {
            Box::pin(async move { service.watch(request).await })
        })
    }

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> RpcResult<BoxStream<Bytes>> {
        let (sender, requests) = Sender::of(request);
        let Quota { streams_max, streams, .. } = &*self.watch_quota;
        let permit = Arc::clone(streams).try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!(
                "cannot open more than {streams_max} watch streams: put watchers on shared streams"
            ))
        })?;

        let local = || async {
            self.pd.scheduler().check_leader().map_err(|_| Failure::NotApplied)?;
            Ok(None)
        };
        let remote = |address| self.open_relay(&sender, address).map_ok(Some);
        let relay = self.at_leader(&sender, Retry::within(ELECTION_WAIT), local, remote).await?;

        let chunks = match relay {
            // The interruption can cut a message short. etcd's client then reconnects as well.
            Some(relay) => self.until_interrupted(relay.attach(requests)),
            None => {
                let session = Session::new(self.clone(), sender, requests);
                encode(self.until_interrupted(session.into_stream()))
            }
        };
        let chunks = chunks.inspect(move |_| {
            let _held_until_the_stream_ends = &permit;
        });
        Ok(Response::new(chunks.boxed()))
    }

    /// Reads a batch of changes from revision `first` on, and reserves its memory.
    pub(crate) async fn read_changes(
        &self,
        first: Revision,
    ) -> Result<(Changes, Reservation), scheduler::Error> {
        let memory = &self.pd.memory;
        let scheduler = self.pd.scheduler();
        let read = || async {
            let changes = scheduler.run_after_recovery(|core, now| core.etcd_changes(now, first));
            let mut changes = changes.await?;

            // A full batch also pays for its values, which it can keep alive after a compaction.
            // Within a third of the quota, no client has used up its share.
            let mut value_bytes: usize = changes.events().iter().map(Event::bytes).sum();
            if memory.reserved_bytes() + 3 * value_bytes > memory.bytes_max() / 3 {
                changes.truncate(SMALL_BATCH_BYTES);
                value_bytes = 0;
            }
            let bytes = value_bytes + changes.events().len() * size_of::<mvccpb::Event>();
            Ok::<_, scheduler::Error>((changes, bytes))
        };
        let ((changes, _), reservation) = memory.fit(read, |(_, bytes)| *bytes).await?;
        Ok((changes, reservation))
    }
}

impl Session {
    fn new(service: EtcdService, sender: Sender, requests: Streaming<WatchRequest>) -> Session {
        let mut progress_ticks = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        progress_ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Session {
            newest: service.pd.scheduler().subscribe_etcd_revision(),
            service,
            sender,
            requests: requests.chain(stream::pending()).boxed(),
            watchers: Watchers::default(),
            options: BTreeMap::new(),
            revision: 0,
            responses: VecDeque::new(),
            batch_memory: Bytes::new(),
            is_progress_requested: false,
            progress_ticks,
        }
    }

    fn into_stream(self) -> BoxStream<WatchResponse> {
        stream::unfold(self, async |mut session| Some((session.next().await, session))).boxed()
    }

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            if let Some(response) = self.responses.pop_front() {
                return Ok(response);
            }
            if let Some((id, notification)) = self.watchers.next_notification() {
                self.notify(id, notification)?;
                continue;
            }
            if self.is_progress_requested && self.watchers.are_all_at(self.revision) {
                self.is_progress_requested = false;
                return Ok(self.response(NO_WATCHER));
            }

            // Nothing is ready to send, so wait for more work.
            self.batch_memory = Bytes::new();
            let needed = self.watchers.first_needed();
            let newest = &mut self.newest;
            let has_changed = async { newest.wait_for(|&newest| needed <= newest).await.is_ok() };
            tokio::select! {
                Some(request) = self.requests.next() => self.on_request(request?).await?,
                _ = has_changed => self.read_changes().await?,
                _ = self.progress_ticks.tick() => self.on_progress_tick(),
            }
        }
    }

    async fn read_changes(&mut self) -> Result<(), Status> {
        let changes = self.service.read_changes(self.watchers.first_needed());
        let (changes, reservation) = changes.await.map_err(|_| reconnect())?;
        self.batch_memory = reservation.attach_to(Bytes::new());
        self.revision = changes.revision;
        self.watchers.feed(changes);
        Ok(())
    }

    async fn on_request(&mut self, request: WatchRequest) -> Result<(), Status> {
        self.sender.check_role(Role::Read)?;
        self.read_changes().await?;

        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                let response = match self.create(&request) {
                    Ok(id) => self.response(id),
                    Err(status) => WatchResponse {
                        canceled: true,
                        cancel_reason: status.message().to_owned(),
                        ..self.response(NO_WATCHER)
                    },
                };
                self.responses.push_back(WatchResponse { created: true, ..response });
            }
            Some(RequestUnion::CancelRequest(request)) => {
                // As in etcd, the cancellation of an unknown watcher gets no response.
                if self.watchers.cancel(request.watch_id) {
                    self.options.remove(&request.watch_id);
                    let response = self.response(request.watch_id);
                    self.responses.push_back(WatchResponse { canceled: true, ..response });
                }
            }
            Some(RequestUnion::ProgressRequest(_)) => self.is_progress_requested = true,
            None => {
                return Err(Status::invalid_argument(
                    "unsupported watch request: expected create, cancel or progress",
                ));
            }
        }
        Ok(())
    }

    fn create(&mut self, request: &WatchCreateRequest) -> Result<i64, Status> {
        // As in etcd, an empty key means the smallest key.
        let start = if request.key.is_empty() { &[0] } else { &request.key[..] };
        let start = Bytes::copy_from_slice(start);
        let end = Bytes::copy_from_slice(&request.range_end);
        let mut watcher = Watcher {
            keys: Keys { start, end },
            next: if request.start_revision == 0 {
                self.revision + 1
            } else {
                request.start_revision
            },
            prev_kv: request.prev_kv,
            ..Watcher::default()
        };
        for &filter in &request.filters {
            match filter.try_into().map_err(|_| convert::unsupported("watch filter", filter))? {
                FilterType::Noput => watcher.no_put = true,
                FilterType::Nodelete => watcher.no_delete = true,
            }
        }

        self.sender.check_keys(&watcher.keys)?;
        let permit = Arc::clone(&self.service.watch_quota.watchers).try_acquire_owned();
        let permit = permit.map_err(|_| {
            Status::resource_exhausted(format!(
                "cannot create more than {WATCHERS_MAX} watchers in the cluster: watch prefixes"
            ))
        })?;

        let id = Some(request.watch_id).filter(|&id| id != 0);
        let id = self.watchers.create(id, watcher).map_err(convert::rejected)?;
        let WatchCreateRequest { fragment, progress_notify, .. } = *request;
        self.options
            .insert(id, Options { fragment, progress_notify, is_idle: true, _permit: permit });
        Ok(id)
    }

    fn notify(&mut self, id: i64, notification: Notification) -> Result<(), Status> {
        let response = self.response(id);
        let events = match notification {
            Notification::Events(events) => events,
            Notification::Compacted(compact_revision) => {
                self.options.remove(&id);
                self.responses.push_back(WatchResponse {
                    canceled: true,
                    compact_revision,
                    ..response
                });
                return Ok(());
            }
        };

        // The caller may have lost its role or its prefix since it created the watcher.
        self.sender.check_role(Role::Read)?;
        if let Some(watcher) = self.watchers.get(id) {
            self.sender.check_keys(&watcher.keys)?;
        }

        let options = self.options.get_mut(&id).expect("every watcher should have options");
        options.is_idle = false;
        let bytes_max = if options.fragment { REQUEST_BYTES_MAX } else { usize::MAX };
        let mut rest = &events[..];
        while !rest.is_empty() {
            let part = rest.split_off(..fitting(rest, bytes_max)).unwrap_or_default();
            let events = part.iter().map(convert::event).collect();
            let fragment = !rest.is_empty();
            self.responses.push_back(WatchResponse { events, fragment, ..response.clone() });
        }
        Ok(())
    }

    fn on_progress_tick(&mut self) {
        let template = self.response(NO_WATCHER);
        for (&watch_id, options) in &mut self.options {
            let next = self.watchers.get(watch_id).map(|watcher| watcher.next);
            let was_idle = std::mem::replace(&mut options.is_idle, true);
            if options.progress_notify && was_idle && next == Some(self.revision + 1) {
                self.responses.push_back(WatchResponse { watch_id, ..template.clone() });
            }
        }
    }

    fn response(&self, watch_id: i64) -> WatchResponse {
        WatchResponse { header: self.service.header(self.revision), watch_id, ..Default::default() }
    }
}

/// Encodes each response lazily, in chunks.
fn encode(responses: BoxStream<WatchResponse>) -> BoxStream<Bytes> {
    let chunks = responses.map_ok(|response| {
        let (first, rest) = response.into_chunks();
        stream::iter([first].into_iter().chain(rest.into_iter().flatten()).map(Ok))
    });
    chunks.try_flatten().boxed()
}

/// Returns how many of the leading `events` fit in `bytes_max`, but at least one.
fn fitting(events: &[Event], bytes_max: usize) -> usize {
    let totals = events.iter().scan(0, |total, event| {
        *total += event.bytes();
        Some(*total)
    });
    totals.take_while(|&total| total <= bytes_max).count().max(1)
}
