//! The poll thread's inbox. Requests and Raft messages are bounded, but results from the store's
//! own threads are always accepted.

use std::{collections::VecDeque, sync::OnceLock, time::Duration};

use raft::MessageBody as RaftBody;
use runtime::Notifier;
use types::{
    RegionError, limits,
    sync::{Mutex, MutexGuard},
};

use crate::{
    StoreConfig,
    apply::RangeJobResult,
    error::Error,
    message::{MessageBody, StoreMessage},
    snapshot::Descriptor,
    store::{Input, RequestKind},
};

use super::{OfferReply, waiters::PendingRequest};

/// The retry delay suggested when the inbox is full. It covers a few loop iterations.
const RETRY_AFTER: Duration = Duration::from_millis(5);

/// The estimated memory overhead of a message in bytes, excluding its entry data.
const MESSAGE_COST: usize = 256;

/// The queue capacity, in items, that stays allocated between loop iterations.
const RETAINED_CAPACITY: usize = 512;

/// An item in the poll thread's inbox.
#[derive(Debug)]
pub(super) enum InboxItem<A, W> {
    /// A request from a client or the scheduler.
    Request(PendingRequest<W>),
    /// A message from another store.
    Message(Box<StoreMessage>),
    /// The result of background work, or another input that bypasses the limits.
    Input(Input<A>),
    /// The apply thread's results for `count` work items.
    Applied { applied: Input<A>, count: usize },
    /// The result of a job of the applier.
    RangeJobDone(RangeJobResult),
    /// Another store asks whether it should send a snapshot.
    SnapshotOffer(Box<Descriptor>, OfferReply),
    /// The log thread has released the Raft log writer.
    LogIdle,
}

#[derive(Debug)]
struct Queue<A, W> {
    items: VecDeque<InboxItem<A, W>>,
    requests: usize,
    request_bytes: usize,
    message_bytes: usize,
    /// Whether the poll thread is blocked on the condvar, in which case a producer must notify it.
    is_waiting: bool,
    is_closed: bool,
}

/// The byte limits of the inbox. A request of any size is accepted if no other request is queued,
/// and the same applies to messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Capacity {
    request_bytes: usize,
    message_bytes: usize,
}

impl Capacity {
    pub(super) fn from_config(config: &StoreConfig) -> Capacity {
        let StoreConfig { inbox_request_bytes_max, inbox_message_bytes_max, .. } = *config;
        Capacity { request_bytes: inbox_request_bytes_max, message_bytes: inbox_message_bytes_max }
    }
}

impl Default for Capacity {
    fn default() -> Capacity {
        Capacity {
            request_bytes: limits::WRITE_BYTES_WAITING_MAX,
            message_bytes: limits::RAFT_BYTES_WAITING_MAX,
        }
    }
}

/// The poll thread's input queue.
#[derive(Debug)]
pub(super) struct Inbox<A, W> {
    capacity: Capacity,
    queue: Mutex<Queue<A, W>>,
    condvar: Notifier,
    failure: OnceLock<Error>,
}

impl<A, W> Inbox<A, W> {
    pub(super) fn new(capacity: Capacity) -> Inbox<A, W> {
        let queue = Queue {
            items: VecDeque::new(),
            requests: 0,
            request_bytes: 0,
            message_bytes: 0,
            is_waiting: false,
            is_closed: false,
        };
        Inbox {
            capacity,
            queue: Mutex::new(queue),
            condvar: Notifier::default(),
            failure: OnceLock::new(),
        }
    }

    /// Enqueues a request. If the inbox is full or closed, returns the request with a
    /// `ServerIsBusy` error.
    pub(super) fn request(
        &self,
        request: PendingRequest<W>,
    ) -> Result<(), Box<(PendingRequest<W>, RegionError)>> {
        let bytes = cost(&request.kind);
        let mut queue = self.queue.lock();
        if let Some(reason) = self.rejection_reason(&queue, bytes) {
            drop(queue);
            let error =
                RegionError::ServerIsBusy { reason: reason.to_owned(), retry_after: RETRY_AFTER };
            return Err(Box::new((request, error)));
        }

        queue.requests += 1;
        queue.request_bytes += bytes;
        queue.items.push_back(InboxItem::Request(request));
        self.notify(queue);
        Ok(())
    }

    /// Returns why `queue` cannot take a request of this size, or `None` if it can.
    fn rejection_reason(&self, queue: &Queue<A, W>, bytes: usize) -> Option<&'static str> {
        if queue.is_closed {
            Some("the store is stopping")
        } else if queue.requests >= limits::WRITES_WAITING_MAX {
            Some("too many pending requests")
        } else if queue.requests > 0 && queue.request_bytes + bytes > self.capacity.request_bytes {
            Some("too many pending write bytes")
        } else {
            None
        }
    }

    /// Enqueues messages until the inbox is full. Returns the number of messages accepted.
    pub(super) fn messages(&self, messages: Vec<StoreMessage>) -> usize {
        let mut queue = self.queue.lock();
        let mut accepted = 0;
        for message in messages {
            let cost = MESSAGE_COST + message_data(&message);
            let is_full =
                queue.message_bytes > 0 && queue.message_bytes + cost > self.capacity.message_bytes;
            if queue.is_closed || is_full {
                break;
            }
            queue.message_bytes += cost;
            queue.items.push_back(InboxItem::Message(Box::new(message)));
            accepted += 1;
        }

        if accepted > 0 {
            self.notify(queue);
        }
        accepted
    }

    /// Enqueues an item regardless of the limits, even if the inbox is closed.
    pub(super) fn push_unbounded(&self, item: InboxItem<A, W>) {
        let mut queue = self.queue.lock();
        queue.items.push_back(item);
        self.notify(queue);
    }

    /// Moves all queued items to `into`, which must be empty. If the inbox is empty, first waits up
    /// to `timeout` for an item.
    pub(super) fn take(&self, into: &mut VecDeque<InboxItem<A, W>>, timeout: Duration) {
        let mut queue = self.queue.lock();
        if queue.items.is_empty() && !queue.is_closed && !timeout.is_zero() {
            queue.is_waiting = true;
            queue = self.condvar.wait(queue, timeout);
            queue.is_waiting = false;
        }

        std::mem::swap(&mut queue.items, into);
        queue.items.shrink_to(RETAINED_CAPACITY);
        queue.requests = 0;
        queue.request_bytes = 0;
        queue.message_bytes = 0;
    }

    /// Returns whether the inbox is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.queue.lock().items.is_empty()
    }

    /// Returns the number of queued requests.
    pub(super) fn requests(&self) -> usize {
        self.queue.lock().requests
    }

    /// Closes the inbox to new requests and messages.
    pub(super) fn close(&self) {
        let mut queue = self.queue.lock();
        queue.is_closed = true;
        self.notify(queue);
    }

    /// Records a fatal error and closes the inbox. Only the first error is kept.
    pub(super) fn fail(&self, error: Error) {
        // A shutdown interrupts the threads that wait for disk space. The Raft log has their writes.
        if matches!(error, Error::Engine(engine::Error::DiskFull { .. })) && self.is_closed() {
            return;
        }
        let _ = self.failure.set(error);
        self.close();
    }

    /// Returns the fatal error that closed the inbox, if any.
    pub(super) fn failure(&self) -> Option<&Error> {
        self.failure.get()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.queue.lock().is_closed
    }

    fn notify(&self, queue: MutexGuard<'_, Queue<A, W>>) {
        let should_notify = queue.is_waiting;
        drop(queue);
        if should_notify {
            self.condvar.notify();
        }
    }
}

/// Returns the number of bytes that a request adds to the Raft log.
pub(super) fn cost(kind: &RequestKind) -> usize {
    match kind {
        RequestKind::Write { command, .. } => command.len(),
        RequestKind::AtomicWrite { parts, .. } => parts.iter().map(|part| part.bytes()).sum(),
        _ => 0,
    }
}

/// Returns the size of the entry or snapshot data in a message, in bytes.
pub(super) fn message_data(message: &StoreMessage) -> usize {
    match &message.body {
        MessageBody::Raft { message, .. } => match &message.body {
            RaftBody::Append { entries, .. } => entries.iter().map(|entry| entry.data.len()).sum(),
            RaftBody::Snapshot(snapshot) => snapshot.data.len(),
            _ => 0,
        },
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use types::{RegionEpoch, RegionId};

    use super::*;

    #[test]
    fn inbox_limits_bytes_but_admits_one_oversized_request() {
        let capacity = Capacity { request_bytes: 100, message_bytes: 0 };
        let inbox = Inbox::<(), ()>::new(capacity);
        let put = |bytes: usize| {
            let (first, last) = Default::default();
            let kind = RequestKind::Write {
                first,
                last,
                command: vec![0; bytes].into(),
                term: None,
                is_urgent: false,
            };
            let region_id = RegionId(1);
            let epoch = RegionEpoch::FIRST;
            inbox.request(PendingRequest { region_id, epoch, kind, waiter: None }).is_ok()
        };

        assert_eq!([put(60), put(40), put(1)], [true, true, false]);
        inbox.take(&mut VecDeque::new(), Duration::ZERO);
        assert_eq!([put(101), put(1)], [true, false]);
    }
}
