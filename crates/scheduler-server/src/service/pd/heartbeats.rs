//! Region heartbeat streams. Each store has one stream, over which it sends heartbeats and receives
//! operator steps.
//!
//! The two directions are independent. Heartbeats are processed in stream order and are not
//! acknowledged. Responses (operator steps and errors) go into a bounded queue and are dropped when
//! the queue is full. Dropping a step is safe because the step is resent until a heartbeat shows
//! that it has completed.
//!
//! Invariant: a store has at most one stream. The first heartbeat binds a stream to its store, and
//! the store's previous stream is then closed. A store that leads no regions has nothing to report,
//! so it binds its stream by sending a heartbeat with no region. Every running store thus has a
//! bound stream. If that stream ends without being replaced, the scheduler knows immediately that
//! the store may be down.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready},
};
use proto::pdpb::{self, RegionHeartbeatResponse};
use rpc::convert;
use scheduler::{DispatchedStep, Error, LogPosition, Response, Scheduler};
use scheduler_group::SchedulerHandle;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, codegen::BoxStream};
use types::{
    StoreId,
    limits::{REGION_HEARTBEATS_WAITING_MAX, STORE_OPERATOR_STEPS_WAITING_MAX},
    sync::Mutex,
};

use super::{PdService, error_type, messages::region_info_from_proto, status};

/// A stream lets other tasks run after this many heartbeats, so that a flood delays no timestamps.
const HEARTBEATS_PER_TURN: usize = 64;

/// An item in the response stream to a store. An `Err` item ends the stream.
type Item = Result<RegionHeartbeatResponse, Status>;

/// The effect of one heartbeat on its stream.
enum Outcome {
    /// Send the response, if there is one, and keep the stream open.
    Continue(Option<RegionHeartbeatResponse>),
    /// Send the item and end the stream.
    End(Item),
}

/// The heartbeat streams of all stores. Clones share state.
#[derive(Clone, Debug, Default)]
pub(super) struct Streams {
    inner: Arc<Mutex<Inner>>,
    /// Streams with a backlog queue here. Otherwise each of them would run before a timestamp request.
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Number of heartbeat streams opened so far. Used to assign each stream its sequence number.
    opened: u64,
    by_store: BTreeMap<StoreId, Arc<StreamSender>>,
}

/// The scheduler's end of a heartbeat stream, through which responses are sent to the store.
#[derive(Debug)]
struct StreamSender {
    /// Sequence number of the stream. Newer streams have higher numbers.
    sequence: u64,
    queue: mpsc::Sender<Item>,
    /// Notified when a newer stream from the same store replaces this one.
    replaced: Notify,
}

/// A guard for an open heartbeat stream. Dropping the guard unregisters the stream, so that the
/// store's operator steps are no longer sent to it.
#[derive(Debug)]
struct StreamGuard {
    streams: Streams,
    scheduler: SchedulerHandle,
    sender: Arc<StreamSender>,
}

impl Streams {
    /// Passes on `reports`, but waits for this stream's turn before each batch of a backlog.
    fn take_turns<T: Send + 'static>(&self, reports: BoxStream<T>) -> BoxStream<T> {
        let turn = Arc::clone(&self.turn);
        let batches = reports.ready_chunks(HEARTBEATS_PER_TURN).then(move |batch| {
            let turn = Arc::clone(&turn);
            async move {
                if batch.len() > 1 {
                    let _turn = turn.lock().await;
                    tokio::task::yield_now().await;
                }
                futures_util::stream::iter(batch)
            }
        });
        Box::pin(batches.flatten())
    }

    fn open(&self, scheduler: SchedulerHandle) -> (StreamGuard, mpsc::Receiver<Item>) {
        let (queue, responses) = mpsc::channel(STORE_OPERATOR_STEPS_WAITING_MAX);
        let mut inner = self.inner.lock();
        inner.opened += 1;
        let sender = StreamSender { sequence: inner.opened, queue, replaced: Notify::new() };
        (StreamGuard { streams: self.clone(), scheduler, sender: Arc::new(sender) }, responses)
    }
}

impl StreamGuard {
    /// Registers this stream as the heartbeat stream of `store`, so that the store's operator steps
    /// are sent to it. Closes the store's older stream, if any. Does nothing if the store already
    /// has a newer stream.
    fn bind(&self, store: StoreId) {
        let mut inner = self.streams.inner.lock();
        match inner.by_store.get(&store) {
            Some(bound) if self.sender.sequence <= bound.sequence => return,
            Some(older) => older.replaced.notify_one(),
            None => {}
        }
        inner.by_store.insert(store, Arc::clone(&self.sender));
        // Notify the scheduler before releasing the `streams` lock, as `drop` also does. Otherwise
        // the notification that an old stream closed could arrive after the notification that its
        // replacement opened.
        self.update_scheduler(move |scheduler| scheduler.store_stream_opened(store));
    }

    /// Applies an in-memory update to the scheduler. Failures are ignored, because a stopped
    /// scheduler does not need the update.
    fn update_scheduler(&self, update: impl FnOnce(&mut Scheduler)) {
        drop(self.scheduler.submit(|scheduler, _| {
            update(scheduler);
            Ok(Response { value: (), after: LogPosition::default() })
        }));
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        let own_number = self.sender.sequence;
        self.streams.inner.lock().by_store.retain(|&store, sender| {
            let is_other = sender.sequence != own_number;
            if !is_other {
                self.update_scheduler(move |scheduler| scheduler.store_stream_closed(store));
            }
            is_other
        });
    }
}

impl StreamSender {
    /// Queues `item` for sending to the store. Drops the item if the queue is full or the stream is
    /// closed.
    fn offer(&self, item: Item) {
        let _ = self.queue.try_send(item);
    }
}

impl PdService {
    /// Serves a store's heartbeat stream, and returns the response stream.
    ///
    /// The response stream ends when the request stream ends or when the store opens a newer
    /// stream. It also ends at the first invalid request, with that request's error as the final
    /// item.
    pub(crate) fn serve_heartbeats(
        &self,
        reports: BoxStream<pdpb::RegionHeartbeatRequest>,
    ) -> BoxStream<RegionHeartbeatResponse> {
        let (guard, responses) = self.streams.open(self.scheduler.clone());
        // Use a separate task, so that heartbeats are processed even if the store is not reading
        // responses.
        tokio::spawn(self.clone().process_heartbeats(reports, guard).boxed());
        Box::pin(ReceiverStream::new(responses))
    }

    /// Sends each pending operator step to the store that hosts the leader of the step's region.
    /// The step therefore does not have to wait for the region's next heartbeat.
    ///
    /// # Errors
    /// Fails if this member is not the leader or has stopped.
    pub(crate) async fn push_operator_steps(&self) -> Result<(), Error> {
        for step in self.scheduler.take_dispatched_steps().await? {
            let sender = self.streams.inner.lock().by_store.get(&step.leader.store_id).cloned();
            if let Some(sender) = sender {
                sender.offer(Ok(self.step_to_response(step)));
            }
        }
        Ok(())
    }

    async fn process_heartbeats(
        self,
        reports: BoxStream<pdpb::RegionHeartbeatRequest>,
        guard: StreamGuard,
    ) {
        let guard = Arc::new(guard);
        let sender = Arc::clone(&guard.sender);
        let reports = self.streams.take_turns(reports);
        let results = reports.map(|report| self.process_heartbeat(report, &guard));
        let mut results = std::pin::pin!(results.buffered(REGION_HEARTBEATS_WAITING_MAX));
        let mut deposed = std::pin::pin!(self.scheduler.deposed());

        let mut processed = 0usize;
        let last = loop {
            // A ready result cuts the yield in `take_turns` short, so a lone stream yields here.
            processed += 1;
            if processed.is_multiple_of(HEARTBEATS_PER_TURN) {
                tokio::task::yield_now().await;
            }

            let result = tokio::select! {
                result = results.next() => result,
                () = sender.queue.closed() => break None,
                // This member is no longer the scheduler leader. End the stream with an error, so
                // that the store connects to the new leader and reports all its regions again.
                error = &mut deposed => break Some(Err(status(error))),
                () = sender.replaced.notified() => {
                    let reason = "heartbeat stream replaced by a newer stream from the same store";
                    break Some(Err(Status::aborted(reason)));
                }
            };

            let Some(outcome) = result else { break None };
            match outcome {
                Outcome::Continue(None) => {}
                Outcome::Continue(Some(response)) => sender.offer(Ok(response)),
                Outcome::End(last) => break Some(last),
            }
        };

        if let Some(last) = last {
            sender.offer(last);
        }
    }

    /// Submits one region heartbeat to the scheduler, before the returned future is polled. The
    /// future resolves once the changes that the response reflects are durable.
    fn process_heartbeat(
        &self,
        report: Result<pdpb::RegionHeartbeatRequest, Status>,
        guard: &Arc<StreamGuard>,
    ) -> BoxFuture<'static, Outcome> {
        let checked = report.and_then(|report| self.check_header(&report.header).map(|()| report));
        let report = match checked {
            Ok(report) => report,
            Err(status) => return ready(Outcome::End(Err(status))).boxed(),
        };

        let region_id = report.region.as_ref().map_or(0, |region| region.id);
        let target_peer = report.leader;
        let error_response = move |header| RegionHeartbeatResponse {
            header,
            region_id,
            target_peer,
            ..RegionHeartbeatResponse::default()
        };

        let Some(leader) = target_peer else {
            // Only region leaders send heartbeats, so a heartbeat that names no leader comes from a
            // peer that is stepping down. Ignore it.
            return ready(Outcome::Continue(None)).boxed();
        };
        if report.region.is_none() && leader.id == 0 {
            return self.identify_stream(StoreId(leader.store_id), guard);
        }
        let Some(info) = region_info_from_proto(report) else {
            let message = "invalid region heartbeat: the region is missing";
            let response = error_response(self.error_header(pdpb::ErrorType::Unknown, message));
            return ready(Outcome::Continue(Some(response))).boxed();
        };

        let step = self.scheduler.submit(move |scheduler, _| scheduler.region_heartbeat(info));
        let this = self.clone();
        let guard = Arc::clone(guard);
        async move {
            let error = match step.await {
                Ok(step) => {
                    guard.bind(StoreId(leader.store_id));
                    return Outcome::Continue(step.map(|step| this.step_to_response(step)));
                }
                Err(error) => error,
            };

            let kind = error_type(&error);
            let response = error_response(this.error_header(kind, status(error).message()));
            match kind {
                // The cluster is not bootstrapped, so every later heartbeat would fail too. Send
                // the error and end the stream.
                pdpb::ErrorType::NotBootstrapped => Outcome::End(Ok(response)),
                _ => Outcome::Continue(Some(response)),
            }
        }
        .boxed()
    }

    /// Handles a heartbeat that contains no region. A store sends such a heartbeat only to tell the
    /// scheduler which store the stream belongs to.
    fn identify_stream(
        &self,
        store: StoreId,
        guard: &Arc<StreamGuard>,
    ) -> BoxFuture<'static, Outcome> {
        let known = self.scheduler.submit(move |scheduler, _| scheduler.get_store(store));
        let guard = Arc::clone(guard);
        async move {
            if known.await.is_ok() {
                guard.bind(store);
            }
            Outcome::Continue(None)
        }
        .boxed()
    }

    fn step_to_response(&self, step: DispatchedStep) -> RegionHeartbeatResponse {
        RegionHeartbeatResponse { header: self.header(), ..convert::operator_step_to_proto(step) }
    }
}
