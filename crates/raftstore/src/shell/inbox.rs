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
    apply::Task,
    error::Error,
    message::{MessageBody, StoreMessage},
    snapshot::Descriptor,
    store::{Input, RequestKind},
};

use super::{HeldWrites, OfferReply, Precedence, waiters::PendingRequest};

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
    /// Messages from another store.
    Messages(Vec<StoreMessage>),
    /// The result of background work, or another input that bypasses the limits.
    Input(Input<A>),
    /// The apply thread's results for `count` work items.
    Applied { applied: Input<A>, count: usize },
    /// The result of a job of the applier.
    JobDone(Box<Task>),
    /// Another store asks whether it should send a snapshot.
    SnapshotOffer(Box<Descriptor>, OfferReply),
    /// The log thread has released the Raft log writer.
    LogIdle,
}

#[derive(Debug)]
struct Queue<A, W> {
    items: VecDeque<InboxItem<A, W>>,
    /// The writes that wait for a fuller batch. Messages and reads overtake them.
    held: HeldWrites<InboxItem<A, W>>,
    requests: usize,
    request_bytes: usize,
    message_bytes: usize,
    /// Whether the poll thread is blocked on the condvar, in which case a producer must notify it.
    is_waiting: bool,
    is_closed: bool,
}

impl<A, W> Queue<A, W> {
    fn set_batch_size(&mut self, batch_size: usize) {
        self.held.set_batch_size(batch_size, &mut self.items);
    }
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
            held: HeldWrites::default(),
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
        let Queue { held, items, .. } = &mut *queue;
        if held.admit(Precedence::of(&request.kind), InboxItem::Request(request), items) {
            self.notify(queue);
        }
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
    pub(super) fn messages(&self, mut messages: Vec<StoreMessage>) -> usize {
        let mut queue = self.queue.lock();
        let mut accepted = 0;
        for message in &messages {
            let cost = MESSAGE_COST + message_data(message);
            let is_full =
                queue.message_bytes > 0 && queue.message_bytes + cost > self.capacity.message_bytes;
            if queue.is_closed || is_full {
                break;
            }
            queue.message_bytes += cost;
            accepted += 1;
        }

        if accepted > 0 {
            if accepted < messages.len() {
                messages = messages.drain(..accepted).collect();
            }
            queue.items.push_back(InboxItem::Messages(messages));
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

    /// Enqueues an item that can wait until the poll thread wakes for another reason.
    pub(super) fn push_quietly(&self, item: InboxItem<A, W>) {
        self.queue.lock().items.push_back(item);
    }

    /// Moves the queued items to `into`, which must be empty. If there are none, first waits up to
    /// `timeout` for an item. Writes stay queued until there are `batch_size` of them, or until the
    /// wait times out.
    pub(super) fn take(
        &self,
        into: &mut VecDeque<InboxItem<A, W>>,
        timeout: Duration,
        batch_size: usize,
    ) {
        let mut queue = self.queue.lock();
        queue.set_batch_size(batch_size);

        if queue.items.is_empty() && !queue.is_closed && !timeout.is_zero() {
            queue.is_waiting = true;
            queue = self.condvar.wait(queue, timeout);
            queue.is_waiting = false;
        }
        if queue.items.is_empty() || queue.is_closed {
            queue.set_batch_size(1);
        }

        // Hold further writes until the next call, which sets the next batch size.
        queue.set_batch_size(usize::MAX);
        std::mem::swap(&mut queue.items, into);
        queue.items.shrink_to(RETAINED_CAPACITY);
        queue.requests = queue.held.writes.len();
        queue.request_bytes = queue.held.bytes;
        queue.message_bytes = 0;
    }

    /// Returns whether the inbox is empty, apart from the writes of the next batch.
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
        if let Err(error) = self.failure.set(error) {
            tracing::debug!(%error, "store failed again after its first failure");
        }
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
fn cost(kind: &RequestKind) -> usize {
    match kind {
        RequestKind::Write { command, .. } => command.len(),
        RequestKind::AtomicWrite { parts, .. } => parts.iter().map(|part| part.bytes()).sum(),
        _ => 0,
    }
}

/// Returns the size of the entry or snapshot data in a message, in bytes.
fn message_data(message: &StoreMessage) -> usize {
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
    use crate::shell::group_commit::BATCH_BYTES_MAX;

    type TestInbox = Inbox<(), ()>;

    fn write(bytes: usize) -> RequestKind {
        let (first, last) = Default::default();
        let command = vec![0; bytes].into();
        RequestKind::Write {
            first,
            last,
            command,
            term: None,
            unlogged_locks: Vec::new(),
            is_urgent: false,
        }
    }

    fn request(inbox: &TestInbox, region: u64, kind: RequestKind) -> bool {
        let region_id = RegionId(region);
        inbox
            .request(PendingRequest { region_id, epoch: RegionEpoch::FIRST, kind, waiter: None })
            .is_ok()
    }

    /// Takes the requests with a batch size of 3, and returns their regions.
    fn take(inbox: &TestInbox) -> Vec<u64> {
        let mut items = VecDeque::new();
        inbox.take(&mut items, Duration::ZERO, 3);
        let region = |item| match item {
            InboxItem::Request(request) => request.region_id.0,
            other => panic!("unexpected {other:?}"),
        };
        items.into_iter().map(region).collect()
    }

    #[test]
    fn only_reads_overtake_the_writes_of_an_incomplete_batch() {
        let inbox = TestInbox::new(Capacity::default());
        let read = || RequestKind::Read { replica_read: false };
        let run = |kinds: Vec<RequestKind>| {
            for (region, kind) in (1..).zip(kinds) {
                assert!(request(&inbox, region, kind));
            }
            take(&inbox)
        };

        take(&inbox);
        assert_eq!(run(vec![write(1), write(1), read()]), [3]);
        assert_eq!(take(&inbox), [1, 2], "a timeout should release the batch");
        assert_eq!(run(vec![write(1), write(1), write(1), read()]), [4, 1, 2, 3]);
        assert_eq!(run(vec![write(1), RequestKind::Barrier, read()]), [1, 2, 3]);
        assert_eq!(run(vec![write(BATCH_BYTES_MAX + 1), read()]), [1, 2]);
    }

    #[test]
    fn inbox_limits_bytes_but_admits_one_oversized_request() {
        let inbox = TestInbox::new(Capacity { request_bytes: 100, message_bytes: 0 });
        let put = |bytes: usize| request(&inbox, 1, write(bytes));

        assert_eq!([put(60), put(40), put(1)], [true, true, false]);
        inbox.take(&mut VecDeque::new(), Duration::ZERO, 1);
        assert_eq!([put(101), put(1)], [true, false]);
    }
}
