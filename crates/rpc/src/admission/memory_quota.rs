//! A shared memory quota for responses. A response is charged to the quota from the time it is
//! built until it has been written to the socket. Requests have a separate quota (`requests.rs`).
//!
//! The size of a response is not known in advance, so a read grows its reservation as it finds more
//! data. If the quota is exhausted, the read discards its partial result, waits for memory and
//! starts over. Small responses are not charged, because the accounting would cost more than a
//! point get.

mod budget;
mod requests;
mod resident;
mod responses;

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use budget::Budget;
use responses::Unsent;
use storage::Error;
use tokio::{sync::oneshot, time::timeout};
use types::{
    Bytes, RegionError,
    catalogue::Subcode,
    limits,
    sync::{Mutex, MutexGuard},
};

pub use requests::request_quota;
pub use resident::has_memory_for_regions;
pub use resident::{limit_resident, resident_bytes};
pub use responses::Connection;
pub(crate) use responses::ProgressStream;

/// Responses up to this many bytes are not charged to the quota.
const SMALL_RESPONSE_BYTES: usize = 16 << 10;

/// How often a request that is waiting for memory checks for stuck connections. Closing a stuck
/// connection frees the memory of its unsent responses.
const STUCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A memory quota with a FIFO wait queue. Clones share the quota.
#[derive(Clone, Debug)]
pub struct MemoryQuota(Arc<Mutex<Shared>>);

#[derive(Debug)]
struct Shared {
    budget: Budget,
    /// The requests that are waiting for memory, by their queue ID.
    waiting: BTreeMap<u64, oneshot::Sender<Reservation>>,
    /// The connections that have had a response charged to this quota.
    connections: Vec<Weak<Connection>>,
}

impl Shared {
    fn register(&mut self, connection: Weak<Connection>) {
        if self.connections.len() == self.connections.capacity() {
            self.prune_closed();
        }
        self.connections.push(connection);
    }

    fn prune_closed(&mut self) {
        self.connections.retain(|connection| connection.strong_count() > 0);
    }
}

/// The memory reserved for one response or request. It is released on drop.
#[derive(Debug)]
pub struct Reservation {
    quota: MemoryQuota,
    bytes: usize,
    /// The connection that the response will be sent on.
    connection: Option<Arc<Connection>>,
}

impl MemoryQuota {
    /// Creates a quota of the given size in bytes.
    pub fn new(bytes_max: usize) -> MemoryQuota {
        let budget = Budget::new(bytes_max);
        let waiting = BTreeMap::new();
        MemoryQuota(Arc::new(Mutex::new(Shared { budget, waiting, connections: Vec::new() })))
    }

    /// Returns an empty reservation for a new response.
    pub fn empty_reservation(&self) -> Reservation {
        self.reservation(0)
    }

    fn reservation(&self, bytes: usize) -> Reservation {
        Reservation { quota: self.clone(), bytes, connection: Connection::current() }
    }

    /// Returns the total number of reserved bytes.
    pub fn reserved_bytes(&self) -> usize {
        self.0.lock().budget.reserved()
    }

    /// Waits in FIFO order for enough memory to retry a read that ran out of quota when its
    /// response needed `bytes` bytes. Reserves twice that amount, because the final size of the
    /// response is unknown.
    ///
    /// # Errors
    ///
    /// Returns `InvalidRequest` if `bytes` exceeds the entire quota.
    pub async fn wait(&self, bytes: usize) -> Result<Reservation, Error> {
        let bytes_max = self.0.lock().budget.max();
        if bytes <= bytes_max {
            Ok(self.reserve(bytes.saturating_mul(2), self).await)
        } else {
            Err(too_large(bytes_max))
        }
    }

    /// Waits in FIFO order to reserve `bytes`, or the entire quota if `bytes` exceeds it. While
    /// waiting, periodically closes the stuck connections that hold memory from `response_quota`.
    async fn reserve(&self, bytes: usize, response_quota: &MemoryQuota) -> Reservation {
        let (mut grant, mut slot) = {
            let mut shared = self.0.lock();
            let bytes = bytes.min(shared.budget.max());
            if shared.budget.grow(0, bytes).is_ok() {
                return self.reservation(bytes);
            }
            let (sender, grant) = oneshot::channel();
            let id = shared.budget.enqueue(bytes);
            shared.waiting.insert(id, sender);
            (grant, QueueSlot { quota: self, id: Some(id) })
        };

        // If this future is cancelled after a grant, dropping the channel releases the reservation.
        let mut reservation = loop {
            match timeout(STUCK_CHECK_INTERVAL, &mut grant).await {
                Ok(reservation) => break reservation.unwrap_or_else(|_| self.empty_reservation()),
                Err(_) => response_quota.close_stuck_connections(),
            }
        };

        slot.id = None;
        reservation.connection = Connection::current();
        reservation
    }

    /// Charges `data` to the quota until `data` is dropped. The charge succeeds even if it exceeds
    /// the quota, because a complete response is never discarded.
    pub fn charge(&self, data: Bytes) -> Bytes {
        if data.len() <= SMALL_RESPONSE_BYTES {
            data
        } else {
            self.empty_reservation().resize_and_attach(data)
        }
    }

    /// Charges `value` to the quota until `value` is dropped. Returns `None` if the quota is
    /// exhausted.
    pub fn try_charge(&self, value: Bytes) -> Option<Bytes> {
        if value.len() <= SMALL_RESPONSE_BYTES {
            return Some(value);
        }
        let mut reservation = self.empty_reservation();
        reservation.grow(value.len()).then(|| reservation.attach_to(value))
    }

    fn close_stuck_connections(&self) {
        let connections: Vec<_> = {
            let mut shared = self.0.lock();
            shared.prune_closed();
            shared.connections.iter().filter_map(Weak::upgrade).collect()
        };
        for connection in &connections {
            connection.close_if_stuck();
        }
    }

    /// Sends the granted reservations to their waiters.
    fn grant(&self, mut shared: MutexGuard<'_, Shared>, granted: Vec<(u64, usize)>) {
        let grants: Vec<_> = granted
            .into_iter()
            .map(|(id, bytes)| {
                let reservation = Reservation { quota: self.clone(), bytes, connection: None };
                (shared.waiting.remove(&id), reservation)
            })
            .collect();
        // Unlock before sending. If a waiter has been cancelled, its reservation is dropped here,
        // and dropping a reservation locks the mutex again.
        drop(shared);
        for (grant, reservation) in grants {
            if let Some(grant) = grant {
                let _ = grant.send(reservation);
            }
        }
    }
}

/// A guard that removes a waiter from the queue if the waiter's future is cancelled.
struct QueueSlot<'a> {
    quota: &'a MemoryQuota,
    /// The waiter's queue ID, or `None` once the memory has been granted.
    id: Option<u64>,
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        let Some(id) = self.id else { return };
        let mut shared = self.quota.0.lock();
        shared.waiting.remove(&id);
        let granted = shared.budget.cancel(id);
        self.quota.grant(shared, granted);
    }
}

impl Reservation {
    /// Grows the reservation to at least `bytes` in total. Returns false if the quota is exhausted.
    pub fn grow(&mut self, bytes: usize) -> bool {
        if bytes <= self.bytes.max(SMALL_RESPONSE_BYTES) {
            return true;
        }
        let mut shared = self.quota.0.lock();
        // Scans call `grow` for every key-value pair. Try to reserve 25% extra, so that most calls
        // do not need the lock.
        let padded_bytes = (bytes + bytes / 4).min(shared.budget.max());
        let granted = [padded_bytes, bytes]
            .into_iter()
            .find(|&size| bytes <= size && shared.budget.grow(self.bytes, size).is_ok());
        self.bytes = granted.unwrap_or(self.bytes);
        granted.is_some()
    }

    /// Resizes the reservation to the length of `data`, even if the new size exceeds the quota. The
    /// memory stays reserved until the returned bytes are dropped.
    pub fn resize_and_attach(mut self, data: Bytes) -> Bytes {
        let bytes = if data.len() <= SMALL_RESPONSE_BYTES { 0 } else { data.len() };
        self.quota.0.lock().budget.force_reserve(bytes);
        self.release();
        if bytes == 0 {
            return data;
        }
        self.bytes = bytes;
        self.attach(data)
    }

    /// Returns the number of reserved bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Attaches the entire reservation to `data`, which must be part of the response. The memory
    /// stays reserved until the returned bytes are dropped.
    pub fn attach_to(self, data: Bytes) -> Bytes {
        if self.bytes == 0 { data } else { self.attach(data) }
    }

    fn attach(mut self, data: Bytes) -> Bytes {
        let unsent = self.connection.take().map(|connection| {
            let weak = Arc::downgrade(&connection);
            let (unsent, is_new) = Unsent::new(connection, self.bytes);
            if is_new {
                self.quota.0.lock().register(weak);
            }
            unsent
        });
        Bytes::from_owner(ChargedBytes { data, _reservation: self, _unsent: unsent })
    }

    fn release(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        if bytes > 0 {
            let mut shared = self.quota.0.lock();
            let granted = shared.budget.release(bytes);
            self.quota.grant(shared, granted);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
    }
}

struct ChargedBytes {
    data: Bytes,
    _reservation: Reservation,
    _unsent: Option<Unsent>,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// A shared reservation that grows while a response is being built. Clones share the reservation.
#[derive(Clone, Debug)]
pub struct SharedReservation(Arc<Mutex<SharedReservationState>>);

#[derive(Debug)]
struct SharedReservationState {
    reservation: Reservation,
    /// The requested size, if the last attempt to grow failed.
    denied_bytes: Option<usize>,
}

impl SharedReservation {
    /// Wraps an existing reservation.
    pub fn new(reservation: Reservation) -> SharedReservation {
        SharedReservation(Arc::new(Mutex::new(SharedReservationState {
            reservation,
            denied_bytes: None,
        })))
    }

    /// Grows the reservation to `bytes` in total. Returns false if the quota is exhausted. The
    /// caller must then discard its partial response.
    pub fn grow(&self, bytes: usize) -> bool {
        let mut state = self.0.lock();
        let granted = state.reservation.grow(bytes);
        state.denied_bytes = (!granted).then_some(bytes);
        granted
    }

    /// Returns a closure that calls [`grow`](SharedReservation::grow), for use by an
    /// `engine::Meter`.
    pub fn grow_fn(&self) -> impl Fn(usize) -> bool + Send + Sync + 'static {
        let reservation = self.clone();
        move |bytes| reservation.grow(bytes)
    }

    /// Returns the requested size if the last attempt to grow failed.
    pub fn denied_bytes(&self) -> Option<usize> {
        self.0.lock().denied_bytes
    }

    /// Takes the reservation once the response is complete, leaving an empty one behind.
    pub fn take(&self) -> Reservation {
        let mut state = self.0.lock();
        let empty = state.reservation.quota.empty_reservation();
        std::mem::replace(&mut state.reservation, empty)
    }
}

fn too_large(bytes_max: usize) -> Error {
    let message = format!(
        "response exceeds the total response memory quota of {bytes_max} bytes \
         (server.end-point-memory-quota): request less data at a time"
    );
    Error::InvalidRequest(Subcode::ResponseTooLarge.tag(&message))
}

/// Returns the error for a request that timed out waiting for response memory.
pub fn busy() -> Error {
    let reason = "response memory quota is exhausted".to_owned();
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
    fn large_responses_are_charged_until_dropped() {
        let quota = MemoryQuota::new(100 * KIB);
        let first = SharedReservation::new(quota.empty_reservation());
        let second = SharedReservation::new(quota.empty_reservation());
        assert!(first.grow(SMALL_RESPONSE_BYTES) && quota.reserved_bytes() == 0);
        assert!(first.grow(60 * KIB) && second.grow(20 * KIB));
        assert!(!second.grow(50 * KIB));
        assert_eq!(second.denied_bytes(), Some(50 * KIB));
        let response = first.take().resize_and_attach(vec![7; 30 * KIB].into());
        assert!(second.grow(50 * KIB));
        drop((first, second));
        assert_eq!((quota.reserved_bytes(), response.len()), (30 * KIB, 30 * KIB));
        drop(response);
        assert_eq!(quota.reserved_bytes(), 0);
    }

    #[tokio::test]
    async fn response_waits_for_memory_unless_it_exceeds_quota() {
        let quota = MemoryQuota::new(100 * KIB);
        let mut cx = Context::from_waker(Waker::noop());

        let in_flight = quota.charge(vec![0; 80 * KIB].into());
        let mut waiter = pin!(quota.wait(50 * KIB));
        assert!(waiter.as_mut().poll(&mut cx).is_pending());
        {
            let mut cancelled = pin!(quota.wait(100 * KIB));
            assert!(cancelled.as_mut().poll(&mut cx).is_pending());
        }

        drop(in_flight);
        let Poll::Ready(Ok(reservation)) = waiter.as_mut().poll(&mut cx) else {
            panic!("memory should have been granted")
        };
        assert_eq!(
            quota.reserved_bytes(),
            100 * KIB,
            "a retry should reserve twice the requested size"
        );
        drop(reservation);
        assert_eq!(quota.reserved_bytes(), 0);

        let Poll::Ready(Err(error)) = pin!(quota.wait(101 * KIB)).poll(&mut cx) else {
            panic!("a response larger than the quota should be rejected")
        };
        assert!(matches!(error, Error::InvalidRequest(_)), "{error:?}");
    }
}
