//! Sends requests to a tinykv or TiKV cluster using `BatchCommands`, with one stream per connection
//! and store.
//!
//! In-flight requests are kept in slots. A request ID combines the slot index with the slot's use
//! count, so late or duplicate responses can be detected. One task per stream reads the responses,
//! which may arrive in any order and grouping. The task frees their slots and appends the
//! completions to a list that the load loop drains. No task or channel is created per request.
//!
//! When a stream breaks, all of its in-flight requests fail and the stream is reopened. A request
//! that gets a region error leaves the fast path. The request keeps its slot, while a separate task
//! refreshes the route and resends the request in a message of its own. A read that encounters a
//! lock is also handled by a separate task. The writes of read-modify-write operations are batched
//! together if their reads completed in the same response message.

use std::{
    cell::RefCell,
    collections::HashMap,
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use proto::{
    errorpb,
    tikvpb::{BatchCommandsResponse, batch_commands_response as response},
};
use tokio::{
    sync::{Notify, mpsc},
    task::spawn_local,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, codegen::http::uri::PathAndQuery};
use types::StoreId;

use super::{
    BatchConnection, Completion,
    request::request_of,
    response::{Outcome, check_raw_get, check_raw_put, check_raw_scan},
    routes::{Route, Routes, Store, recover},
    snapshot::{SnapshotReads, check_kv_get, check_query, read_locked},
    wire::{self, BatchMessage, WireCodec},
};
use crate::{
    error::OpError,
    generator::{keys::Dataset, workload::Op},
};

/// The delay before reopening a broken stream.
const REOPEN_PAUSE: Duration = Duration::from_millis(100);

/// The capacity of a stream's send queue, in messages. Requests fail if the queue is full. The
/// queue never holds more messages than there are requests in flight, and the load loops normally
/// keep far fewer requests than this in flight.
const MESSAGES_WAITING_MAX: usize = 16 << 10;

/// A batched connection, consisting of one `BatchCommands` stream to each store.
#[derive(Clone)]
pub(crate) struct BatchStream(Rc<Inner>);

struct Inner {
    routes: Rc<Routes>,
    dataset: Rc<Dataset>,
    reads: Option<SnapshotReads>,
    index: usize,
    slots: RefCell<Slots>,
    /// The send queue of each store's stream, created on the first request to that store. The
    /// sender of a broken stream is closed.
    senders: RefCell<HashMap<StoreId, mpsc::Sender<BatchMessage>>>,
    completions: RefCell<Vec<Completion>>,
    changed: Notify,
}

/// A reusable slot for one in-flight request.
struct Slot {
    /// The number of times the slot has been used. It forms the upper 32 bits of the request ID.
    uses: u32,
    request: Option<InFlight>,
}

struct InFlight {
    op: Op,
    started: Instant,
    /// The route that the request was sent on, or `None` while the request is not on any stream.
    route: Option<Rc<Route>>,
    /// The number of region errors that the request has received.
    attempt: u32,
}

impl InFlight {
    fn is_on(&self, store: &Store) -> bool {
        self.route.as_ref().is_some_and(|route| route.store.id == store.id)
    }

    fn complete(self, result: Result<(), OpError>) -> Completion {
        Completion { started: self.started, is_put: self.op.is_put(), result }
    }
}

/// The table of in-flight requests.
#[derive(Default)]
struct Slots {
    slots: Vec<Slot>,
    free: Vec<u32>,
}

impl Slots {
    /// Stores a request in a free slot and returns its request ID.
    fn insert(&mut self, request: InFlight) -> u64 {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot { uses: 0, request: None });
            u32::try_from(self.slots.len() - 1)
                .expect("fewer than 2^32 requests should be in flight")
        });
        let slot = &mut self.slots[index as usize];
        slot.uses = slot.uses.wrapping_add(1);
        slot.request = Some(request);
        u64::from(slot.uses) << 32 | u64::from(index)
    }

    /// Returns the request with the given ID, or `None` if the request is no longer in flight.
    fn get(&mut self, id: u64) -> Option<&mut InFlight> {
        let slot = self.slots.get_mut((id & u64::from(u32::MAX)) as usize)?;
        slot.request.as_mut().filter(|_| u64::from(slot.uses) == id >> 32)
    }

    /// Removes the request with the given ID and frees its slot. Returns `None` if the request is
    /// no longer in flight.
    fn remove(&mut self, id: u64) -> Option<InFlight> {
        self.get(id)?;
        let index = (id & u64::from(u32::MAX)) as u32;
        self.free.push(index);
        self.slots[index as usize].request.take()
    }

    /// Removes and returns all requests that match `predicate`.
    fn remove_all(&mut self, predicate: impl Fn(&InFlight) -> bool) -> Vec<InFlight> {
        let mut removed = Vec::new();
        for (index, slot) in self.slots.iter_mut().enumerate() {
            if let Some(request) = slot.request.take_if(|request| predicate(request)) {
                self.free.push(index as u32);
                removed.push(request);
            }
        }
        removed
    }
}

impl BatchStream {
    /// Creates a batched connection that uses connection `index` to each store.
    pub(super) fn new(
        routes: Rc<Routes>,
        dataset: Rc<Dataset>,
        reads: Option<SnapshotReads>,
        index: usize,
    ) -> BatchStream {
        BatchStream(Rc::new(Inner {
            routes,
            dataset,
            reads,
            index,
            slots: RefCell::default(),
            senders: RefCell::default(),
            completions: RefCell::default(),
            changed: Notify::new(),
        }))
    }

    /// Queues a message on the store's stream, opening the stream on first use.
    fn send(&self, store: &Rc<Store>, message: BatchMessage) {
        let mut senders = self.0.senders.borrow_mut();
        let sender = senders.entry(store.id).or_insert_with(|| {
            let (sender, receiver) = mpsc::channel(MESSAGES_WAITING_MAX);
            spawn_local(run(Rc::downgrade(&self.0), store.clone(), receiver));
            sender
        });

        if let Err(error) = sender.try_send(message) {
            // The stream is broken and not yet reopened, or its queue is full.
            let reason = "stream to the store is broken or its send queue is full";
            let message = error.into_inner();
            for id in message.ids() {
                self.0.complete(*id, Err(OpError::Rpc(reason.to_owned())));
            }
            self.0.changed.notify_one();
            self.0.routes.evict_store(store.id);
        }
    }

    /// Spawns a task that looks up a request's route and sends the request in a message by itself.
    /// `rejection` is the previous route and its region error, if any.
    fn reroute(&self, id: u64, rejection: Option<(Rc<Route>, errorpb::Error)>) {
        let stream = self.clone();
        spawn_local(async move {
            let inner = &stream.0;
            let (key, attempt) = {
                let mut slots = inner.slots.borrow_mut();
                let Some(request) = slots.get(id) else { return };
                (request.op.key().cloned().unwrap_or_default(), request.attempt)
            };

            let route = match rejection {
                Some((route, error)) => recover(&inner.routes, &key, route, error, attempt).await,
                None => inner.routes.refresh(&key, None).await,
            };
            match route {
                Ok(route) => {
                    let mut message = BatchMessage::with_capacity(1);
                    if inner.push(&mut message, id, &route) {
                        stream.send(&route.store, message);
                    }
                }
                Err(error) => {
                    inner.complete(id, Err(error));
                    inner.changed.notify_one();
                }
            }
        });
    }

    /// Groups requests by store and sends one message to each store.
    fn dispatch(&self, requests: impl ExactSizeIterator<Item = InFlight>) {
        // Usually all requests go to the same store.
        let mut messages: Vec<(Rc<Store>, BatchMessage)> = Vec::with_capacity(1);
        let expected = requests.len();
        for request in requests {
            let route = request.op.key().and_then(|key| self.0.routes.find(key));
            let id = self.0.slots.borrow_mut().insert(request);
            let Some(route) = route else {
                self.reroute(id, None);
                continue;
            };

            let existing = messages.iter().position(|(store, _)| store.id == route.store.id);
            let at = existing.unwrap_or(messages.len());
            if existing.is_none() {
                messages.push((route.store.clone(), BatchMessage::with_capacity(expected)));
            }
            self.0.push(&mut messages[at].1, id, &route);
        }

        for (store, message) in messages {
            self.send(&store, message);
        }
    }

    /// Spawns a task that reads a locked key through the tinykv client.
    fn read_locked(&self, id: u64, key: Bytes) {
        let stream = self.clone();
        spawn_local(async move {
            let inner = &stream.0;
            let result = read_locked(inner.reads.as_ref(), &inner.dataset, &key).await;
            inner.complete(id, result);
            inner.changed.notify_one();
        });
    }
}

impl BatchConnection for BatchStream {
    fn start(&self, ops: &mut Vec<(Op, Instant)>) {
        let in_flight = |(op, started)| InFlight { op, started, route: None, attempt: 0 };
        self.dispatch(ops.drain(..).map(in_flight));
    }

    async fn completed(&self, out: &mut Vec<Completion>) {
        while self.0.completions.borrow().is_empty() {
            self.0.changed.notified().await;
        }
        out.append(&mut self.0.completions.borrow_mut());
    }

    fn abandon(&self) -> Vec<Instant> {
        let requests = self.0.slots.borrow_mut().remove_all(|_| true);
        let completed = std::mem::take(&mut *self.0.completions.borrow_mut());
        let completed = completed.into_iter().map(|completion| completion.started);
        requests.into_iter().map(|request| request.started).chain(completed).collect()
    }
}

impl Inner {
    /// Adds a request for `route` to `message`. Returns false if the request was abandoned or
    /// cannot be encoded.
    fn push(&self, message: &mut BatchMessage, id: u64, route: &Rc<Route>) -> bool {
        let mut slots = self.slots.borrow_mut();
        let Some(in_flight) = slots.get(id) else { return false };
        match request_of(&in_flight.op, route, &self.dataset, self.reads.as_ref()) {
            Ok(request) => message.push(id, &route.context_field, request),
            Err(error) => {
                drop(slots);
                self.complete(id, Err(error));
                self.changed.notify_one();
                return false;
            }
        }
        in_flight.route = Some(route.clone());
        true
    }

    /// Completes the request with the given ID. Does nothing if the request was already completed
    /// or abandoned.
    fn complete(&self, id: u64, result: Result<(), OpError>) {
        let request = self.slots.borrow_mut().remove(id);
        self.completions.borrow_mut().extend(request.map(|request| request.complete(result)));
    }

    /// Processes one message of responses.
    fn handle_responses(self: &Rc<Inner>, message: BatchCommandsResponse) {
        let mut writes = Vec::new();
        for (id, response) in message.request_ids.into_iter().zip(message.responses) {
            let mut slots = self.slots.borrow_mut();
            let Some(request) = slots.get(id) else { continue };
            match self.check_response(&request.op, response) {
                Outcome::Done(Ok(())) if let Some(write) = request.op.after_read() => {
                    // Send the write under a new request ID, so that a duplicate response to the
                    // read is ignored.
                    let write =
                        |request| InFlight { op: write, route: None, attempt: 0, ..request };
                    writes.extend(slots.remove(id).map(write));
                }
                Outcome::Done(Err(OpError::Locked)) => {
                    let key = request.op.key().cloned().unwrap_or_default();
                    // The request is no longer on a stream. Clear its route so that a broken stream
                    // does not fail the request.
                    request.route = None;
                    drop(slots);
                    BatchStream(self.clone()).read_locked(id, key);
                }
                Outcome::Done(result) => {
                    drop(slots);
                    self.complete(id, result);
                }
                Outcome::RegionError(error) => {
                    request.attempt += 1;
                    // A request without a route is already being retried, so this response is a
                    // duplicate.
                    let Some(route) = request.route.take() else { continue };
                    BatchStream(self.clone()).reroute(id, Some((route, *error)));
                }
            }
        }

        if !writes.is_empty() {
            BatchStream(self.clone()).dispatch(writes.into_iter());
        }
        self.changed.notify_one();
    }

    fn check_response(&self, op: &Op, response: response::Response) -> Outcome {
        use response::response::Cmd;
        match (response.cmd, op) {
            (Some(Cmd::RawGet(response)), Op::Get { key } | Op::Modify { key, .. }) => {
                check_raw_get(&self.dataset, key, response)
            }
            (Some(Cmd::Get(response)), Op::Get { key }) => {
                check_kv_get(&self.dataset, key, response)
            }
            (Some(Cmd::Coprocessor(response)), Op::Get { key }) => {
                check_query(&self.dataset, key, response)
            }
            (Some(Cmd::RawPut(response)), Op::Put { .. }) => check_raw_put(response),
            (Some(Cmd::RawScan(response)), Op::Scan { .. }) => {
                check_raw_scan(&self.dataset, response)
            }
            _ => Outcome::Done(Err(OpError::Rejected(
                "response type does not match the request".to_owned(),
            ))),
        }
    }

    /// Handles a broken stream. Fails the stream's in-flight requests and evicts all routes to the
    /// store, because the store's regions may have new leaders.
    fn on_stream_broken(&self, store: &Store, reason: &OpError) {
        let requests = self.slots.borrow_mut().remove_all(|request| request.is_on(store));
        let failed = requests.into_iter().map(|request| request.complete(Err(reason.clone())));
        self.completions.borrow_mut().extend(failed);
        self.changed.notify_one();
        self.routes.evict_store(store.id);
    }
}

/// Reads responses from one store and reopens the stream whenever it breaks, until the connection
/// is dropped.
async fn run(
    connection: std::rc::Weak<Inner>,
    store: Rc<Store>,
    mut receiver: mpsc::Receiver<BatchMessage>,
) {
    loop {
        let reason = match read(&connection, &store, receiver).await {
            Ok(()) => OpError::Rpc("store closed the stream".to_owned()),
            Err(status) => status.into(),
        };
        let Some(inner) = connection.upgrade() else { return };
        inner.on_stream_broken(&store, &reason);
        drop(inner);
        tokio::time::sleep(REOPEN_PAUSE).await;
        let Some(inner) = connection.upgrade() else { return };
        let (sender, next) = mpsc::channel(MESSAGES_WAITING_MAX);
        inner.senders.borrow_mut().insert(store.id, sender);
        // Fail any requests that were queued on the old channel in the meantime.
        inner.on_stream_broken(&store, &reason);
        receiver = next;
    }
}

/// Opens the stream and processes responses until it ends.
async fn read(
    connection: &std::rc::Weak<Inner>,
    store: &Store,
    receiver: mpsc::Receiver<BatchMessage>,
) -> Result<(), Status> {
    let Some(index) = connection.upgrade().map(|inner| inner.index) else { return Ok(()) };
    let mut client = store.stream_client(index);
    wire::ready(&mut client).await?;
    let path = PathAndQuery::from_static("/tikvpb.Tikv/BatchCommands");
    let messages = Request::new(ReceiverStream::new(receiver));
    let codec: WireCodec<BatchMessage, BatchCommandsResponse> = WireCodec::default();
    let mut responses = client.streaming(messages, path, codec).await?.into_inner();
    while let Some(message) = responses.message().await? {
        let Some(inner) = connection.upgrade() else { return Ok(()) };
        inner.handle_responses(message);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generator::clock;

    fn request(routes: &Routes) -> InFlight {
        let key = Bytes::from_static(b"k");
        let route = routes.find(&key);
        InFlight { op: Op::Get { key }, started: clock::now(), route, attempt: 0 }
    }

    #[tokio::test(flavor = "local")]
    async fn late_and_duplicate_responses_are_ignored() {
        let routes = Routes::fixed("127.0.0.1:1".to_owned(), 1).unwrap();
        let mut slots = Slots::default();
        let first = slots.insert(request(&routes));
        let second = slots.insert(request(&routes));
        assert_ne!(first, second);
        assert!(slots.remove(first).is_some());
        assert!(slots.remove(first).is_none(), "a duplicate response should be ignored");
        let third = slots.insert(request(&routes));
        assert_eq!(slots.slots.len(), 2, "the freed slot should be reused");
        assert!(
            slots.remove(first).is_none(),
            "a response to the slot's previous request should be ignored"
        );
        assert!(slots.remove(third).is_some());
        assert!(slots.remove(u64::MAX).is_none(), "an unknown request ID should be ignored");
        assert_eq!(slots.remove_all(|_| true).len(), 1);
        assert!(slots.remove(second).is_none());
    }
}
