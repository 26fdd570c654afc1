//! Memory of answers, within one bound for all of them: from when they are made until they have left. Requests have another
//! one (`requests.rs`).
//!
//! Nobody knows before how large an answer gets. So a read asks as it finds more; if there is no room it drops what it has,
//! waits until there is, and begins anew. Small answers are not counted: there would be more to do for them than for a get.

mod budget;
mod requests;
mod resident;
mod responses;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    time::Duration,
};

use budget::Budget;
use responses::Leaving;
use storage::Error;
use tokio::{sync::oneshot, time::timeout};
use types::{Bytes, RegionError, limits};

pub use requests::entering;
pub use resident::has_room_for_regions;
pub use resident::{limit_resident, resident_bytes};
pub use responses::Connection;
pub(crate) use responses::Watched;

/// Answers of fewer bytes are not counted.
const SMALL: usize = 16 << 10;

/// How often a request that waits for room looks for stuck connections that hold it.
const LOOK: Duration = Duration::from_secs(1);

/// The bound. Clones share it.
#[derive(Clone, Debug)]
pub struct MemoryQuota(Arc<Mutex<Shared>>);

#[derive(Debug)]
struct Shared {
    budget: Budget,
    /// The requests that wait for room, by their place in the queue.
    waiting: BTreeMap<u64, oneshot::Sender<Held>>,
    /// Those on which an answer has left that was counted.
    connections: Vec<Weak<Connection>>,
}

impl Shared {
    fn meet(&mut self, connection: Weak<Connection>) {
        if self.connections.len() == self.connections.capacity() {
            self.forget_ended();
        }
        self.connections.push(connection);
    }

    fn forget_ended(&mut self) {
        self.connections.retain(|connection| 0 < connection.strong_count());
    }
}

/// What one answer holds. Given back when this is dropped.
#[derive(Debug)]
pub struct Held {
    quota: MemoryQuota,
    bytes: usize,
    /// Where it will leave.
    connection: Option<Arc<Connection>>,
}

impl MemoryQuota {
    /// Creates a quota of the given size in bytes.
    pub fn new(bytes_max: usize) -> MemoryQuota {
        let (budget, waiting) = (Budget::new(bytes_max), BTreeMap::new());
        MemoryQuota(Arc::new(Mutex::new(Shared { budget, waiting, connections: Vec::new() })))
    }

    /// For an answer that holds nothing yet.
    pub fn begin(&self) -> Held {
        self.holding(0)
    }

    fn holding(&self, bytes: usize) -> Held {
        Held { quota: self.clone(), bytes, connection: Connection::current() }
    }

    /// Bytes that all answers hold.
    pub fn held(&self) -> usize {
        self.shared().budget.held()
    }

    /// Room for an answer that had come to `bytes` and was given up: for twice as much, since nobody knows how much is missing.
    /// Waits for it, behind those who came before.
    ///
    /// # Errors
    /// There never will be.
    pub async fn wait(&self, bytes: usize) -> Result<Held, Error> {
        let bytes_max = self.shared().budget.max();
        if bytes <= bytes_max {
            Ok(self.reserve(bytes.saturating_mul(2), self).await)
        } else {
            Err(too_large(bytes_max))
        }
    }

    /// Room for `bytes`, or all that there is if that is less. Waits for it, behind those who came before, and meanwhile ends
    /// the connections whose `answers` do not leave.
    async fn reserve(&self, bytes: usize, answers: &MemoryQuota) -> Held {
        let (mut turn, mut place) = {
            let mut shared = self.shared();
            let bytes = bytes.min(shared.budget.max());
            if shared.budget.grow(0, bytes).is_ok() {
                return self.holding(bytes);
            }
            let (tell, turn) = oneshot::channel();
            let id = shared.budget.wait(bytes);
            shared.waiting.insert(id, tell);
            (turn, QueueSlot { quota: self, id: Some(id) })
        };
        // Room that is granted to a cancelled request is dropped with the channel, which gives it back.
        let mut held = loop {
            match timeout(LOOK, &mut turn).await {
                Ok(held) => break held.unwrap_or_else(|_| self.begin()),
                Err(_) => answers.end_stuck_connections(),
            }
        };
        place.id = None;
        held.connection = Connection::current();
        held
    }

    /// Has `data`, which are ready to leave, counted until they have left. An answer that is there is not thrown away: there may
    /// be less room than it takes.
    pub fn count(&self, data: Bytes) -> Bytes {
        if data.len() <= SMALL { data } else { self.begin().keep(data) }
    }

    /// Holds a value that was read, until it is dropped. `None`: there is no room for it now.
    pub fn hold(&self, value: Bytes) -> Option<Bytes> {
        if value.len() <= SMALL {
            return Some(value);
        }
        let mut held = self.begin();
        held.grow(value.len()).then(|| held.keep_with(value))
    }

    fn end_stuck_connections(&self) {
        let connections: Vec<_> = {
            let mut shared = self.shared();
            shared.forget_ended();
            shared.connections.iter().filter_map(Weak::upgrade).collect()
        };
        connections.iter().for_each(|connection| connection.end_if_stuck());
    }

    /// Tells those whose turn it is.
    fn grant(&self, mut shared: MutexGuard<'_, Shared>, granted: Vec<(u64, usize)>) {
        let told: Vec<_> = granted
            .into_iter()
            .map(|(id, bytes)| {
                let held = Held { quota: self.clone(), bytes, connection: None };
                (shared.waiting.remove(&id), held)
            })
            .collect();
        // What nobody takes is given back, which needs the lock.
        drop(shared);
        for (turn, held) in told {
            let _ = turn.map(|turn| turn.send(held));
        }
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        // Nothing panics between two changes that belong together.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A place in the queue.
struct QueueSlot<'a> {
    quota: &'a MemoryQuota,
    /// `None`: the room has been granted.
    id: Option<u64>,
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let mut shared = self.quota.shared();
        shared.waiting.remove(&id);
        let granted = shared.budget.leave(id);
        self.quota.grant(shared, granted);
    }
}

impl Held {
    /// From now on the answer has `bytes` in all, or more if it had more. Returns whether there is room.
    pub fn grow(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes.max(SMALL) {
            return true;
        }
        let mut shared = self.quota.shared();
        // Some more at once: it is asked for at every pair.
        let spare = (bytes + bytes / 4).min(shared.budget.max());
        let granted = [spare, bytes]
            .into_iter()
            .find(|&wanted| bytes <= wanted && shared.budget.grow(self.bytes, wanted).is_ok());
        self.bytes = granted.unwrap_or(self.bytes);
        granted.is_some()
    }

    /// Holds `data`, and nothing else, until they are dropped. It may be more than was held before.
    pub fn keep(mut self, data: Bytes) -> Bytes {
        let bytes = if data.len() <= SMALL { 0 } else { data.len() };
        self.quota.shared().budget.take(bytes);
        self.give_back();
        if bytes == 0 {
            return data;
        }
        self.bytes = bytes;
        self.until_gone(data)
    }

    /// Bytes that are held.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Has all that is held given back when `data` are dropped, which are a part of the answer.
    pub fn keep_with(self, data: Bytes) -> Bytes {
        if self.bytes == 0 { data } else { self.until_gone(data) }
    }

    fn until_gone(mut self, data: Bytes) -> Bytes {
        let leaving = self.connection.take().map(|connection| {
            let known = Arc::downgrade(&connection);
            let (leaving, is_new) = Leaving::new(connection, self.bytes);
            if is_new {
                self.quota.shared().meet(known);
            }
            leaving
        });
        Bytes::from_owner(Kept { data, _held: self, _leaving: leaving })
    }

    fn give_back(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        if 0 < bytes {
            let mut shared = self.quota.shared();
            let granted = shared.budget.give_back(bytes);
            self.quota.grant(shared, granted);
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.give_back();
    }
}

struct Kept {
    data: Bytes,
    _held: Held,
    _leaving: Option<Leaving>,
}

impl AsRef<[u8]> for Kept {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// The memory of an answer that is being made. Clones are the same.
#[derive(Clone, Debug)]
pub struct Growth(Arc<Mutex<Growing>>);

#[derive(Debug)]
struct Growing {
    held: Held,
    /// Bytes for which there was no room.
    lacks: Option<usize>,
}

impl Growth {
    /// An answer that begins with what is held.
    pub fn new(held: Held) -> Growth {
        Growth(Arc::new(Mutex::new(Growing { held, lacks: None })))
    }

    /// The answer has `bytes` in all. Returns whether there is room; else it is to be given up.
    pub fn grow(&self, bytes: usize) -> bool {
        let mut growing = self.growing();
        let has_room = growing.held.grow(bytes);
        growing.lacks = (!has_room).then_some(bytes);
        has_room
    }

    /// [`grow`](Growth::grow), for a meter.
    pub fn room(&self) -> impl Fn(usize) -> bool + Send + Sync + 'static {
        let growth = self.clone();
        move |bytes| growth.grow(bytes)
    }

    /// Bytes for which there was no room.
    pub fn lacks(&self) -> Option<usize> {
        self.growing().lacks
    }

    /// What is held, for an answer that is complete.
    pub fn end(&self) -> Held {
        let mut growing = self.growing();
        let nothing = growing.held.quota.begin();
        std::mem::replace(&mut growing.held, nothing)
    }

    fn growing(&self) -> MutexGuard<'_, Growing> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn too_large(bytes_max: usize) -> Error {
    Error::InvalidRequest(format!(
        "the answer needs more than the {bytes_max} bytes of memory that all answers have together \
         (server.end-point-memory-quota): ask for less at once"
    ))
}

/// What is said to a request that has waited in vain.
pub fn busy() -> Error {
    let reason = "other answers hold all memory that there is for them".to_owned();
    RegionError::ServerIsBusy { reason, retry_after: limits::RETRY_READS_AFTER }.into()
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Poll, Waker},
    };

    use super::*;

    const KIB: usize = 1 << 10;

    #[test]
    fn answers_count_until_they_have_left_and_small_ones_never() {
        let quota = MemoryQuota::new(100 * KIB);
        let (one, other) = (Growth::new(quota.begin()), Growth::new(quota.begin()));
        assert!(one.grow(SMALL) && quota.held() == 0);
        assert!(one.grow(60 * KIB) && other.grow(20 * KIB));
        assert!(!other.grow(50 * KIB));
        assert_eq!(other.lacks(), Some(50 * KIB));
        let answer = one.end().keep(vec![7; 30 * KIB].into());
        assert!(other.grow(50 * KIB));
        drop((one, other));
        assert_eq!((quota.held(), answer.len()), (30 * KIB, 30 * KIB));
        drop(answer);
        assert_eq!(quota.held(), 0);
    }

    #[tokio::test]
    async fn an_answer_without_room_waits_and_one_without_hope_is_refused() {
        let quota = MemoryQuota::new(100 * KIB);
        let mut cx = Context::from_waker(Waker::noop());
        let gone = quota.count(vec![0; 80 * KIB].into());
        let mut waits = pin!(quota.wait(50 * KIB));
        assert!(waits.as_mut().poll(&mut cx).is_pending());
        {
            let mut gives_up = pin!(quota.wait(100 * KIB));
            assert!(gives_up.as_mut().poll(&mut cx).is_pending());
        }
        drop(gone);
        let Poll::Ready(Ok(held)) = waits.as_mut().poll(&mut cx) else { panic!("there is room") };
        assert_eq!(quota.held(), 100 * KIB, "it may need more than it had");
        drop(held);
        assert_eq!(quota.held(), 0);
        let Poll::Ready(Err(refused)) = pin!(quota.wait(101 * KIB)).poll(&mut cx) else {
            panic!("there never is room")
        };
        assert!(matches!(refused, Error::InvalidRequest(_)), "{refused:?}");
    }
}
