//! Region heartbeat streams. Each store has one stream, which carries its heartbeats in and
//! operator steps out.
//!
//! The two directions are independent. Heartbeats are processed in stream order and are not
//! acknowledged. Responses (operator steps and errors) go into a bounded queue and are dropped when
//! it is full. That is safe because a step is resent until a heartbeat shows that it has completed.
//!
//! Invariant: a store has at most one stream. A stream is bound to a store by its first heartbeat,
//! and a newer stream from the same store closes it. A store without leaders identifies itself by
//! first sending a heartbeat with no region. When a stream ends without being replaced, the
//! scheduler therefore knows immediately that the store may be down.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use futures_util::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready},
};
use proto::pdpb::{self, RegionHeartbeatResponse};
use rpc::convert;
use scheduler::{Answer, Error, LogPosition, Order, Scheduler, SchedulerHandle};
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, codegen::BoxStream};
use types::{
    StoreId,
    limits::{ORDERS_OF_STORE_WAITING_MAX, REGION_HEARTBEATS_WAITING_MAX},
};

use super::{PdService, error_type, messages::region_info_from_proto, status};

/// One outgoing stream item. An error ends the stream.
type Item = Result<RegionHeartbeatResponse, Status>;

/// The heartbeat streams of all stores. Clones share state.
#[derive(Clone, Debug, Default)]
pub(super) struct Streams {
    inside: Arc<Mutex<Inside>>,
}

#[derive(Debug, Default)]
struct Inside {
    /// Number of streams opened so far.
    opened: u64,
    by_store: BTreeMap<StoreId, Arc<Outlet>>,
}

/// The sending side of a stream.
#[derive(Debug)]
struct Outlet {
    /// Sequence number of the stream. Newer streams have higher numbers.
    number: u64,
    queue: mpsc::Sender<Item>,
    /// Notified when a newer stream from the same store replaces this one.
    replaced: Notify,
}

/// A guard for an open stream. Dropping it unbinds the stream from its store.
#[derive(Debug)]
struct Open {
    streams: Streams,
    scheduler: SchedulerHandle,
    outlet: Arc<Outlet>,
}

impl Streams {
    fn open(&self, scheduler: SchedulerHandle) -> (Open, mpsc::Receiver<Item>) {
        let (queue, said) = mpsc::channel(ORDERS_OF_STORE_WAITING_MAX);
        let mut inside = self.lock();
        inside.opened += 1;
        let outlet = Outlet { number: inside.opened, queue, replaced: Notify::new() };
        (Open { streams: self.clone(), scheduler, outlet: Arc::new(outlet) }, said)
    }

    fn lock(&self) -> MutexGuard<'_, Inside> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Open {
    /// Binds the stream to `store`, so that it receives the store's operator steps. Does nothing if
    /// a newer stream is already bound.
    fn bind(&self, store: StoreId) {
        let mut inside = self.streams.lock();
        match inside.by_store.get(&store) {
            Some(bound) if self.outlet.number <= bound.number => return,
            Some(older) => older.replaced.notify_one(),
            None => {}
        }
        inside.by_store.insert(store, Arc::clone(&self.outlet));
        // Notify the scheduler while holding the lock, here and in `drop`, so that it sees streams
        // opening and closing in the right order.
        self.tell(move |scheduler| scheduler.store_is_back(store));
    }

    /// Applies an in-memory update to the scheduler. Failures are ignored, because a stopped
    /// scheduler does not need the update.
    fn tell(&self, what: impl FnOnce(&mut Scheduler)) {
        drop(self.scheduler.submit(|scheduler, _| {
            what(scheduler);
            Ok(Answer { value: (), after: LogPosition::default() })
        }));
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let own = self.outlet.number;
        self.streams.lock().by_store.retain(|&store, outlet| {
            let is_other = outlet.number != own;
            if !is_other {
                self.tell(move |scheduler| scheduler.store_hung_up(store));
            }
            is_other
        });
    }
}

impl Outlet {
    /// Queues an item, or drops it if the queue is full or the stream is closed.
    fn offer(&self, item: Item) {
        let _ = self.queue.try_send(item);
    }
}

impl PdService {
    /// Serves a store's heartbeat stream, and returns the response stream.
    ///
    /// The response stream ends when the request stream ends, when a newer stream replaces it, or
    /// at the first invalid request. In the last case, the final item is that request's error.
    pub(crate) fn serve_heartbeats(
        &self,
        reports: BoxStream<pdpb::RegionHeartbeatRequest>,
    ) -> BoxStream<RegionHeartbeatResponse> {
        let (open, said) = self.streams.open(self.scheduler.clone());
        // Use a separate task, so that heartbeats are processed even if the store is not reading
        // responses.
        tokio::spawn(self.clone().take_reports(reports, open));
        Box::pin(ReceiverStream::new(said))
    }

    /// Sends operator steps to the stores of their region leaders, without waiting for the next
    /// heartbeat.
    ///
    /// # Errors
    /// Fails if this member is not the leader or has stopped.
    pub(crate) async fn push_orders(&self) -> Result<(), Error> {
        for order in self.scheduler.take_orders().await? {
            let outlet = self.streams.lock().by_store.get(&order.leader.store_id).cloned();
            if let Some(outlet) = outlet {
                outlet.offer(Ok(self.order_to_proto(order)));
            }
        }
        Ok(())
    }

    async fn take_reports(self, reports: BoxStream<pdpb::RegionHeartbeatRequest>, open: Open) {
        let open = Arc::new(open);
        let outlet = Arc::clone(&open.outlet);
        let taken = reports.map(|report| self.take_report(report, &open));
        let mut taken = std::pin::pin!(taken.buffered(REGION_HEARTBEATS_WAITING_MAX));
        let mut deposed = std::pin::pin!(self.scheduler.deposed());
        let last = loop {
            let answer = tokio::select! {
                answer = taken.next() => answer,
                () = outlet.queue.closed() => break None,
                // Stores then find the new leader and report all their regions to it.
                error = &mut deposed => break Some(Err(status(error))),
                () = outlet.replaced.notified() => {
                    break Some(Err(Status::aborted("heartbeat stream replaced by a newer stream from the same store")));
                }
            };
            match answer {
                Some(Ok(None)) => {}
                Some(Ok(Some(said))) => outlet.offer(Ok(said)),
                Some(Err(last)) => break Some(last),
                None => break None,
            }
        };
        if let Some(last) = last {
            outlet.offer(last);
        }
    }

    /// Submits one heartbeat immediately. The returned future yields the response, if any, once the
    /// state behind it is durable. An `Err` holds the final item of the stream.
    fn take_report(
        &self,
        report: Result<pdpb::RegionHeartbeatRequest, Status>,
        open: &Arc<Open>,
    ) -> BoxFuture<'static, Result<Option<RegionHeartbeatResponse>, Item>> {
        let checked = report.and_then(|report| self.check(&report.header).map(|()| report));
        let report = match checked {
            Ok(report) => report,
            Err(status) => return ready(Err(Err(status))).boxed(),
        };
        let region_id = report.region.as_ref().map_or(0, |region| region.id);
        let target_peer = report.leader;
        let refused = move |header| RegionHeartbeatResponse { header, region_id, target_peer, ..RegionHeartbeatResponse::default() };
        let Some(leader) = target_peer else {
            // Only leaders send heartbeats. A heartbeat without a leader comes from a peer that is
            // stepping down.
            return ready(Ok(None)).boxed();
        };
        if report.region.is_none() && leader.id == 0 {
            return self.greet(StoreId(leader.store_id), open);
        }
        let Some(info) = region_info_from_proto(report) else {
            let message = "invalid region heartbeat: the region is missing";
            let refusal = refused(self.failed(pdpb::ErrorType::Unknown, message));
            return ready(Ok(Some(refusal))).boxed();
        };
        let order = self.scheduler.submit(move |scheduler, _| scheduler.region_heartbeat(info));
        let (this, open) = (self.clone(), Arc::clone(open));
        async move {
            let error = match order.await {
                Ok(order) => {
                    open.bind(StoreId(leader.store_id));
                    return Ok(order.map(|order| this.order_to_proto(order)));
                }
                Err(error) => error,
            };
            let kind = error_type(&error);
            let refusal = refused(this.failed(kind, status(error).message()));
            match kind {
                // End the stream, because a cluster without stores has no regions to report.
                pdpb::ErrorType::NotBootstrapped => Err(Ok(refusal)),
                _ => Ok(Some(refusal)),
            }
        }
        .boxed()
    }

    /// Handles the region-less heartbeat with which a store identifies its stream.
    fn greet(
        &self,
        store: StoreId,
        open: &Arc<Open>,
    ) -> BoxFuture<'static, Result<Option<RegionHeartbeatResponse>, Item>> {
        let known = self.scheduler.submit(move |scheduler, _| scheduler.get_store(store));
        let open = Arc::clone(open);
        async move {
            if known.await.is_ok() {
                open.bind(store);
            }
            Ok(None)
        }
        .boxed()
    }

    fn order_to_proto(&self, order: Order) -> RegionHeartbeatResponse {
        RegionHeartbeatResponse { header: self.header(), ..convert::order_to_proto(order) }
    }
}
