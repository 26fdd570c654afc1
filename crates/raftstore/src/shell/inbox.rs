//! The poll thread's inbox: bounded for those outside, always open for the store's own threads.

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

/// When a caller whom a full inbox has refused may come again: a few turns later.
const RETRY_AFTER: Duration = Duration::from_millis(5);

/// What a message takes beside the data of its entries.
const MESSAGE_COST: usize = 256;

/// Pieces of mail for which there is room without asking for memory.
const MAIL_KEPT: usize = 512;

/// Something for the poll thread.
#[derive(Debug)]
pub(super) enum Mail<A, W> {
    /// A client or the scheduler wants something.
    Request(Wanted<W>),
    /// A message of another store.
    Message(Box<StoreMessage>),
    /// Another thread of the store has done something.
    Done(Input<A>),
    /// The apply thread has done so many pieces of work.
    Applied { applied: Input<A>, pieces: usize },
    /// The log's writer is free again.
    LogIdle,
}

#[derive(Debug)]
struct Queue<A, W> {
    mail: VecDeque<Mail<A, W>>,
    requests: usize,
    request_bytes: usize,
    message_bytes: usize,
    /// The poll thread sleeps: whoever puts something rings.
    is_asleep: bool,
    is_closed: bool,
}

/// How many bytes may wait. One request and one message of any size may.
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

/// What waits for the poll thread.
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

    /// Puts a request; gives it back with the reason if there is no room.
    pub(super) fn request(&self, wanted: Wanted<W>) -> Result<(), Box<(Wanted<W>, RegionError)>> {
        let bytes = cost(&wanted.kind);
        let mut queue = self.queue();
        let reason = if queue.is_closed {
            "the store is stopping"
        } else if limits::WRITES_WAITING_MAX <= queue.requests {
            "too many requests wait"
        } else if 0 < queue.requests && self.room.request_bytes < queue.request_bytes + bytes {
            "too many bytes wait to be written"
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

    /// Puts as many messages as there is room for; returns how many.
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

    /// Puts what one of the store's own threads has done.
    pub(super) fn done(&self, mail: Mail<A, W>) {
        let mut queue = self.queue();
        queue.mail.push_back(mail);
        self.ring(queue);
    }

    /// Takes everything, into `into`, which is empty. Waits for something for as long as `patience`.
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

    /// Whether nothing waits.
    pub(super) fn is_empty(&self) -> bool {
        self.queue().mail.is_empty()
    }

    /// How many requests wait.
    pub(super) fn requests(&self) -> usize {
        self.queue().requests
    }

    /// Takes nothing from outside any more.
    pub(super) fn close(&self) {
        let mut queue = self.queue();
        queue.is_closed = true;
        self.ring(queue);
    }

    /// The store can't go on. Only the first cause counts.
    pub(super) fn fail(&self, error: Error) {
        let _ = self.failure.set(error);
        self.close();
    }

    /// Why the store can't go on.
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
        // Nothing in here panics between two changes that belong together.
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Bytes that a request brings for the log.
pub(super) fn cost(kind: &RequestKind) -> usize {
    match kind {
        RequestKind::Write { command, .. } => command.len(),
        _ => 0,
    }
}

/// The same of a message.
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
