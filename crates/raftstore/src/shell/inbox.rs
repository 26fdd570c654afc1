//! The poll thread's inbox. Requests and Raft messages are bounded, but results from the store's
//! own threads are always accepted.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use raft::MessageBody as RaftBody;
use runtime::Bell;
use types::{RegionError, limits};

use crate::{
    StoreConfig,
    error::Error,
    message::{MessageBody, StoreMessage},
    store::{Input, RequestKind},
};

use super::waiters::Wanted;

/// The retry delay suggested when the inbox is full. It covers a few loop iterations.
const RETRY_AFTER: Duration = Duration::from_millis(5);

/// The estimated memory overhead of a message in bytes, excluding its entry data.
const MESSAGE_COST: usize = 256;

/// The queue capacity, in items, that stays allocated between loop iterations.
const MAIL_KEPT: usize = 512;

/// An item in the poll thread's inbox.
#[derive(Debug)]
pub(super) enum Mail<A, W> {
    /// A request from a client or the scheduler.
    Request(Wanted<W>),
    /// A message from another store.
    Message(Box<StoreMessage>),
    /// The result of background work, or another input that bypasses the limits.
    Done(Input<A>),
    /// The apply thread's results for `count` work items.
    Applied { applied: Input<A>, pieces: usize },
    /// The log thread has released the Raft log writer.
    LogIdle,
}

#[derive(Debug)]
struct Queue<A, W> {
    mail: VecDeque<Mail<A, W>>,
    requests: usize,
    request_bytes: usize,
    message_bytes: usize,
    /// Whether the poll thread is blocked on the condvar, in which case a producer must notify it.
    is_asleep: bool,
    is_closed: bool,
}

/// The byte limits of the inbox. The first request and the first message are accepted regardless of
/// their size.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    request_bytes: usize,
    message_bytes: usize,
}

impl Room {
    pub(super) fn of(config: &StoreConfig) -> Room {
        let StoreConfig { request_bytes_waiting, message_bytes_waiting, .. } = *config;
        Room { request_bytes: request_bytes_waiting, message_bytes: message_bytes_waiting }
    }
}

impl Default for Room {
    fn default() -> Room {
        Room {
            request_bytes: limits::WRITE_BYTES_WAITING_MAX,
            message_bytes: limits::RAFT_BYTES_WAITING_MAX,
        }
    }
}

/// The poll thread's input queue.
#[derive(Debug)]
pub(super) struct Inbox<A, W> {
    room: Room,
    queue: Mutex<Queue<A, W>>,
    bell: Bell,
    failure: OnceLock<Error>,
}

impl<A, W> Inbox<A, W> {
    pub(super) fn new(room: Room) -> Inbox<A, W> {
        let queue = Queue {
            mail: VecDeque::new(),
            requests: 0,
            request_bytes: 0,
            message_bytes: 0,
            is_asleep: false,
            is_closed: false,
        };
        Inbox { room, queue: Mutex::new(queue), bell: Bell::default(), failure: OnceLock::new() }
    }

    /// Enqueues a request. If the inbox is full or closed, returns the request with a
    /// `ServerIsBusy` error.
    pub(super) fn request(&self, wanted: Wanted<W>) -> Result<(), Box<(Wanted<W>, RegionError)>> {
        let bytes = cost(&wanted.kind);
        let mut queue = self.queue();
        let reason = if queue.is_closed {
            "the store is stopping"
        } else if limits::WRITES_WAITING_MAX <= queue.requests {
            "too many pending requests"
        } else if 0 < queue.requests && self.room.request_bytes < queue.request_bytes + bytes {
            "too many pending write bytes"
        } else {
            queue.requests += 1;
            queue.request_bytes += bytes;
            queue.mail.push_back(Mail::Request(wanted));
            self.ring(queue);
            return Ok(());
        };
        drop(queue);
        let reason = reason.to_owned();
        Err(Box::new((wanted, RegionError::ServerIsBusy { reason, retry_after: RETRY_AFTER })))
    }

    /// Enqueues messages until the inbox is full. Returns the number of messages accepted.
    pub(super) fn messages(&self, messages: Vec<StoreMessage>) -> usize {
        let mut queue = self.queue();
        let mut taken = 0;
        for message in messages {
            let cost = MESSAGE_COST + message_data(&message);
            let is_full =
                0 < queue.message_bytes && self.room.message_bytes < queue.message_bytes + cost;
            if queue.is_closed || is_full {
                break;
            }
            queue.message_bytes += cost;
            queue.mail.push_back(Mail::Message(Box::new(message)));
            taken += 1;
        }
        if 0 < taken {
            self.ring(queue);
        }
        taken
    }

    /// Enqueues an item regardless of the limits, even if the inbox is closed.
    pub(super) fn done(&self, mail: Mail<A, W>) {
        let mut queue = self.queue();
        queue.mail.push_back(mail);
        self.ring(queue);
    }

    /// Moves all queued items to `into`, which must be empty. Waits up to `timeout` if there are
    /// none.
    pub(super) fn take(&self, into: &mut VecDeque<Mail<A, W>>, patience: Duration) {
        let mut queue = self.queue();
        if queue.mail.is_empty() && !queue.is_closed && !patience.is_zero() {
            queue.is_asleep = true;
            queue = self.bell.wait(queue, patience);
            queue.is_asleep = false;
        }
        std::mem::swap(&mut queue.mail, into);
        queue.mail.shrink_to(MAIL_KEPT);
        (queue.requests, queue.request_bytes, queue.message_bytes) = (0, 0, 0);
    }

    /// Returns whether the inbox is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.queue().mail.is_empty()
    }

    /// Returns the number of queued requests.
    pub(super) fn requests(&self) -> usize {
        self.queue().requests
    }

    /// Closes the inbox to new requests and messages.
    pub(super) fn close(&self) {
        let mut queue = self.queue();
        queue.is_closed = true;
        self.ring(queue);
    }

    /// Records a fatal error and closes the inbox. Only the first error is kept.
    pub(super) fn fail(&self, error: Error) {
        let _ = self.failure.set(error);
        self.close();
    }

    /// Returns the fatal error that closed the inbox, if any.
    pub(super) fn failure(&self) -> Option<&Error> {
        self.failure.get()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.queue().is_closed
    }

    fn ring(&self, queue: MutexGuard<'_, Queue<A, W>>) {
        let rings = queue.is_asleep;
        drop(queue);
        if rings {
            self.bell.ring();
        }
    }

    fn queue(&self) -> MutexGuard<'_, Queue<A, W>> {
        // Poisoning can be ignored, because no code panics while the queue is inconsistent.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the number of bytes that a request adds to the Raft log.
pub(super) fn cost(kind: &RequestKind) -> usize {
    match kind {
        RequestKind::Write { command, .. } => command.len(),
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
    fn so_many_bytes_wait_as_there_is_room_for_and_one_request_of_any_size() {
        let room = Room { request_bytes: 100, message_bytes: 0 };
        let inbox = Inbox::<(), ()>::new(room);
        let put = |bytes: usize| {
            let (first, last) = Default::default();
            let kind = RequestKind::Write {
                first,
                last,
                command: vec![0; bytes].into(),
                term: None,
                is_urgent: false,
            };
            let (region_id, epoch) = (RegionId(1), RegionEpoch::FIRST);
            inbox.request(Wanted { region_id, epoch, kind, waiter: None }).is_ok()
        };
        assert_eq!([put(60), put(40), put(1)], [true, true, false]);
        inbox.take(&mut VecDeque::new(), Duration::ZERO);
        assert_eq!([put(101), put(1)], [true, false]);
    }
}
