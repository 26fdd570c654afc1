//! A shared memory quota for responses. A response is charged to the quota from the time it is
//! built until it has been written to the socket. Requests have a separate quota (`requests.rs`).
//!
//! The size of a response is not known in advance, so a read grows its reservation as it finds more
//! data. If the quota is exhausted, the read discards its partial result, waits for memory and
//! starts over. Small responses are not charged, because the accounting would cost more than a
//! point get. `budget.rs` divides the quota among the clients.

mod budget;
mod requests;
mod resident;
mod responses;

use std::{
    cell::RefCell,
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use budget::{Budget, Grant, Waiter};
use config::Config;
use proto::ResponseQuota;
use responses::{HANDED_OVER, Unsent};
use runtime::LogLimiter;
use storage::Error;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};
use types::{
    Bytes, RegionError, limits,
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

/// The least time between two warnings about long waits.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// A memory quota with a wait queue. Clones share the quota.
#[derive(Clone, Debug)]
pub struct MemoryQuota {
    shared: Arc<Mutex<Shared>>,
    /// Whether all connections of a host count as one client.
    is_per_host: bool,
}

#[derive(Debug)]
struct Shared {
    budget: Budget,
    /// The most memory that the response of a read may use.
    response_bytes_max: usize,
    /// The requests that are waiting for memory.
    waiting: BTreeMap<Waiter, oneshot::Sender<Reservation>>,
    long_waits: u64,
    warnings: LogLimiter,
    created: Instant,
    last_stuck_check: Instant,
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
    grant: Grant,
    /// The connection that the response will be sent on.
    connection: Option<Arc<Connection>>,
}

impl MemoryQuota {
    /// Creates a quota of the given size in bytes, which also limits each response.
    pub fn new(bytes_max: usize) -> MemoryQuota {
        let shared = Shared {
            budget: Budget::new(bytes_max),
            response_bytes_max: bytes_max,
            waiting: BTreeMap::new(),
            long_waits: 0,
            warnings: LogLimiter::new(1, WARNING_INTERVAL),
            created: Instant::now(),
            last_stuck_check: Instant::now(),
            connections: Vec::new(),
        };
        MemoryQuota { shared: Arc::new(Mutex::new(shared)), is_per_host: false }
    }

    /// Creates a quota for HTTP clients, which open a connection for each concurrent request.
    pub fn per_host(bytes_max: usize) -> MemoryQuota {
        MemoryQuota { is_per_host: true, ..MemoryQuota::new(bytes_max) }
    }

    /// Creates the quota for the responses of a process's stores.
    pub fn for_responses(config: &Config) -> MemoryQuota {
        let quota = MemoryQuota::new(config::bytes(config.response_memory_quota()));
        quota.shared.lock().response_bytes_max = config::bytes(config.response_memory_max());
        quota
    }

    /// Returns a hook that charges the encoded responses of a gRPC service to this quota.
    pub fn hook(&self) -> ResponseQuota {
        let quota = self.clone();
        ResponseQuota::new(move |chunk| quota.charge(chunk))
    }

    /// Returns an empty reservation for a new response.
    pub fn empty_reservation(&self) -> Reservation {
        let connection = Connection::current();
        let mut client = connection.as_ref().map_or(Connection::LOCAL, |it| it.client);
        if self.is_per_host {
            client.set_port(0);
        }
        Reservation { quota: self.clone(), grant: Grant::empty(client), connection }
    }

    /// Returns whether any request is waiting for memory.
    pub fn has_waiters(&self) -> bool {
        !self.shared.lock().waiting.is_empty()
    }

    /// Returns the size of the quota in bytes.
    pub fn bytes_max(&self) -> usize {
        self.shared.lock().budget.max()
    }

    /// Returns the total number of reserved bytes.
    pub fn reserved_bytes(&self) -> usize {
        self.shared.lock().budget.reserved()
    }

    /// Returns the number of waits so far that have lasted a second or more.
    pub fn long_waits(&self) -> u64 {
        self.shared.lock().long_waits
    }

    /// Waits for enough memory to retry a read that ran out of quota when its response needed
    /// `bytes` bytes. Reserves up to twice that amount, because the final size of the response is
    /// unknown.
    ///
    /// # Errors
    ///
    /// Returns `InvalidRequest` if `bytes` exceeds the limit for one response.
    pub async fn wait(&self, bytes: usize) -> Result<Reservation, Error> {
        let padded = self.padded(bytes, bytes).map_err(too_large)?;
        Ok(self.reserve(padded, self).await)
    }

    /// Returns the result of the idempotent `call`, with a reservation for its `size`. If there is
    /// no room, drops the result, waits for memory and repeats the call.
    pub async fn fit<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        call: impl Fn() -> F,
        size: impl Fn(&T) -> usize,
    ) -> Result<(T, Reservation), E> {
        let mut reservation = self.empty_reservation();
        loop {
            let result = call().await?;
            let bytes = size(&result);
            if reservation.covers(bytes) || reservation.resize(bytes) {
                return Ok((result, reservation));
            }
            drop((result, reservation));
            reservation = self.acquire(bytes).await;
        }
    }

    /// Waits for the memory of a response whose size is known.
    pub async fn acquire(&self, bytes: usize) -> Reservation {
        if bytes <= SMALL_RESPONSE_BYTES {
            return self.empty_reservation();
        }
        Box::pin(self.reserve(bytes, self)).await
    }

    /// Waits to reserve `bytes`. While waiting, periodically closes the stuck connections that hold
    /// memory from `response_quota`, which also counts the long waits.
    async fn reserve(&self, bytes: usize, response_quota: &MemoryQuota) -> Reservation {
        let mut reservation = self.empty_reservation();
        let (mut grant, mut slot) = {
            let mut shared = self.shared.lock();
            if shared.budget.resize(&mut reservation.grant, bytes) {
                return reservation;
            }
            let (sender, grant) = oneshot::channel();
            let waiter = shared.budget.enqueue(reservation.grant.client, bytes);
            shared.waiting.insert(waiter, sender);
            (grant, QueueSlot { quota: self, waiter: Some(waiter) })
        };

        // If this future is cancelled after a grant, dropping the channel releases the reservation.
        let mut is_long = false;
        let mut granted = loop {
            match timeout(STUCK_CHECK_INTERVAL, &mut grant).await {
                Ok(granted) => break granted.unwrap_or_else(|_| self.empty_reservation()),
                Err(_) => response_quota.close_stuck_connections(),
            }
            if !std::mem::replace(&mut is_long, true) {
                response_quota.shared.lock().long_waits += 1;
                self.warn_of_long_wait(bytes);
            }
        };

        slot.waiter = None;
        granted.connection = reservation.connection.take();
        granted
    }

    fn warn_of_long_wait(&self, bytes: usize) {
        let mut shared = self.shared.lock();
        let now = shared.created.elapsed();
        let Some(suppressed) = shared.warnings.admit(now) else { return };
        let largest_holder = shared.budget.largest_holder().map(tracing::field::display);
        drop(shared);
        tracing::warn!(
            client = %Connection::current_client(), bytes, largest_holder, suppressed,
            "request has waited a second for memory: check for a slow client, or raise memory.limit"
        );
    }

    /// Adds up to `extra` to `bytes`. Fails with the limit for one response if `bytes` exceeds it.
    fn padded(&self, bytes: usize, extra: usize) -> Result<usize, usize> {
        let shared = self.shared.lock();
        let max = shared.response_bytes_max;
        if bytes > max { Err(max) } else { Ok(shared.budget.padded(bytes, extra).min(max)) }
    }

    /// Charges an encoded response to the quota until `data` is dropped. The charge succeeds even
    /// if it exceeds the quota, because a complete response is never discarded.
    pub fn charge(&self, data: Bytes) -> Bytes {
        if data.len() <= SMALL_RESPONSE_BYTES {
            return data;
        }

        // The encoded response takes the place of the messages that it was encoded from.
        let mut messages = HANDED_OVER.try_with(RefCell::take).unwrap_or_default();
        let own =
            messages.iter_mut().filter(|message| Arc::ptr_eq(&message.quota.shared, &self.shared));
        let mut reservation = self.empty_reservation();
        if let Some(largest) = own.max_by_key(|message| message.bytes()) {
            std::mem::swap(&mut reservation.grant, &mut largest.grant);
        }
        reservation.force(data.len());
        Bytes::from_owner(reservation.attach(data))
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
            let mut shared = self.shared.lock();
            // Thousands of waiters must not each visit thousands of connections.
            if shared.last_stuck_check.elapsed() < STUCK_CHECK_INTERVAL / 2 {
                return;
            }
            shared.last_stuck_check = Instant::now();
            shared.prune_closed();
            shared.connections.iter().filter_map(Weak::upgrade).collect()
        };
        for connection in &connections {
            connection.close_if_stuck();
        }
    }

    /// Gives the free memory to waiters.
    fn grant(&self, mut shared: MutexGuard<'_, Shared>) {
        let mut grants = Vec::new();
        while let Some((waiter, grant)) = shared.budget.grant_next() {
            let reservation = Reservation { quota: self.clone(), grant, connection: None };
            grants.push((shared.waiting.remove(&waiter), reservation));
        }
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
    /// The waiter, or `None` once the memory has been granted.
    waiter: Option<Waiter>,
}

impl Drop for QueueSlot<'_> {
    fn drop(&mut self) {
        let Some(waiter) = self.waiter else { return };
        let mut shared = self.quota.shared.lock();
        shared.waiting.remove(&waiter);
        shared.budget.dequeue(waiter);
        self.quota.grant(shared);
    }
}

impl Reservation {
    /// Grows the reservation to at least `bytes` in total. Returns false if the quota is exhausted.
    pub fn grow(&mut self, bytes: usize) -> bool {
        if self.covers(bytes) {
            return true;
        }
        // Scans call `grow` for every key-value pair. Try to reserve 25% extra, so that most calls
        // do not need the lock.
        let padded = self.quota.padded(bytes, bytes / 4);
        padded.is_ok_and(|padded| self.resize(padded) || self.resize(bytes))
    }

    /// Resizes the reservation to the length of `data`, even if the new size exceeds the quota. The
    /// memory stays reserved until the returned bytes are dropped.
    pub fn resize_and_attach(mut self, data: Bytes) -> Bytes {
        self.force(if data.len() <= SMALL_RESPONSE_BYTES { 0 } else { data.len() });
        self.attach_to(data)
    }

    /// Returns an empty reservation of the same client. It works outside the connection's task too.
    pub fn sibling(&self) -> Reservation {
        let grant = Grant::empty(self.grant.client);
        Reservation { quota: self.quota.clone(), grant, connection: self.connection.clone() }
    }

    /// Returns the number of reserved bytes.
    pub fn bytes(&self) -> usize {
        self.grant.bytes
    }

    /// Attaches the entire reservation to `data`, which must be part of the response. The memory
    /// stays reserved until the returned bytes are dropped.
    pub fn attach_to(self, data: Bytes) -> Bytes {
        if self.bytes() == 0 { data } else { Bytes::from_owner(MessageField(self.attach(data))) }
    }

    /// Keeps the memory for the encoded response, which the connection must
    /// [charge](MemoryQuota::charge) before its task yields. If the memory were released in between,
    /// a waiter would take it, and the charge would use up the room of other clients.
    pub fn hand_over(self) {
        if self.bytes() > 0 {
            // Outside of a connection's task, the closure is dropped and releases the memory.
            let _ = HANDED_OVER.try_with(|reservations| reservations.borrow_mut().push(self));
        }
    }

    fn attach(mut self, data: Bytes) -> ChargedBytes {
        let unsent = self.connection.take().map(|connection| {
            let weak = Arc::downgrade(&connection);
            let (unsent, is_new) = Unsent::new(connection, self.bytes());
            if is_new {
                self.quota.shared.lock().register(weak);
            }
            unsent
        });
        ChargedBytes { data, reservation: Some(self), _unsent: unsent }
    }

    fn covers(&self, bytes: usize) -> bool {
        bytes <= self.bytes().max(SMALL_RESPONSE_BYTES)
    }

    fn resize(&mut self, bytes: usize) -> bool {
        let mut shared = self.quota.shared.lock();
        let old_slot = self.grant.slot;
        let is_resized = shared.budget.resize(&mut self.grant, bytes);
        if self.grant.slot != old_slot {
            self.quota.grant(shared);
        }
        is_resized
    }

    fn force(&mut self, bytes: usize) {
        if bytes != self.bytes() {
            let mut shared = self.quota.shared.lock();
            shared.budget.force(&mut self.grant, bytes);
            self.quota.grant(shared);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.force(0);
    }
}

struct ChargedBytes {
    data: Bytes,
    reservation: Option<Reservation>,
    _unsent: Option<Unsent>,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// A field of a response that has not been encoded yet.
struct MessageField(ChargedBytes);

impl AsRef<[u8]> for MessageField {
    fn as_ref(&self) -> &[u8] {
        &self.0.data
    }
}

impl Drop for MessageField {
    fn drop(&mut self) {
        if let Some(reservation) = self.0.reservation.take() {
            reservation.hand_over();
        }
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
        "response exceeds the memory limit of {bytes_max} bytes for one response (memory.limit or \
         server.end-point-memory-quota): request less data at a time"
    );
    Error::ResponseTooLarge(message)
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
        assert!(first.grow(90 * KIB) && second.grow(20 * KIB));
        assert!(!second.grow(90 * KIB));
        assert_eq!(second.denied_bytes(), Some(90 * KIB));
        let response = first.take().resize_and_attach(vec![7; 30 * KIB].into());
        assert!(second.grow(90 * KIB));
        drop((first, second));
        assert_eq!((quota.reserved_bytes(), response.len()), (30 * KIB, 30 * KIB));
        drop(response);
        assert_eq!(quota.reserved_bytes(), 0);
    }

    #[tokio::test]
    async fn encoded_response_keeps_the_memory_of_its_message() {
        let quota = MemoryQuota::new(100 * KIB);
        let served = async {
            let mut cx = Context::from_waker(Waker::noop());
            let message = quota.acquire(500 * KIB).await.attach_to("key".into());
            let mut waiter = pin!(quota.fit(|| async { Ok::<_, ()>(400 * KIB) }, |bytes| *bytes));
            assert!(waiter.as_mut().poll(&mut cx).is_pending());

            drop(message);
            let encoded = quota.charge(vec![0; 500 * KIB].into());
            assert_eq!(quota.reserved_bytes(), 500 * KIB);
            assert!(quota.empty_reservation().grow(50 * KIB), "other reads should go on");
            drop(encoded);
            assert!(waiter.poll(&mut cx).is_ready());
        };
        Connection::new(Connection::LOCAL).serve(served).await.unwrap();
    }

    #[tokio::test]
    async fn response_waits_for_memory_unless_it_exceeds_quota() {
        let quota = MemoryQuota::new(100 * KIB);
        let mut cx = Context::from_waker(Waker::noop());

        let in_flight = quota.charge(vec![0; 90 * KIB].into());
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
        assert!(matches!(error, Error::ResponseTooLarge(_)), "{error:?}");
    }
}
