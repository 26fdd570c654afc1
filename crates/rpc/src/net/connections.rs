//! Limits the client connections of a process, so that storage and peers keep file descriptors.
//!
//! A new connection does not show whether it comes from a client, an operator or a restarted peer.
//! At the limit, the process therefore admits it and evicts an idle connection. If it finds none,
//! the older half of the connections stays, and the newer ones take turns. A connection stops
//! counting as a client once it opens a link or calls an RPC that only peers use.
//!
//! The connections of HTTP watchers borrow the descriptors that are set aside for SSTs. They are
//! evicted only if the process runs out of descriptors, and the JSON API limits their memory.
//!
//! The gRPC streams on the connections have a budget too (`net/streams.rs`).
//!
//! Idleness is measured in accepted connections, so a request does not have to read the clock.

use std::{
    collections::BTreeMap,
    io,
    net::SocketAddr,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::AbortHandle;
use runtime::{Clock, LogLimiter, fs, platform, real::RealClock, retry_fs::Supplier};
use tonic::Status;
use types::sync::Mutex;

use super::streams::{Admission, Opener, StreamBudget};

/// The connections of all ports and nodes in this process, which share one open-file limit.
pub static CONNECTIONS: LazyLock<Connections> = LazyLock::new(Connections::new);

/// The process admits one client per this much memory, several times what an idle one needs.
const MEMORY_PER_CLIENT_BYTES: u64 = 128 << 10;

/// The most connections that an eviction examines, and the most that take turns.
const SCAN_MAX: usize = 1024;

/// A set of inbound connections.
#[derive(Debug)]
pub struct Connections {
    /// The number of connections so far, which is also the next ID.
    accepted: AtomicU64,
    memory_bytes: AtomicU64,
    state: Mutex<State>,
    streams: Mutex<StreamBudget<Arc<Entry>>>,
    stream_log: Mutex<LogLimiter>,
    eviction_log: Mutex<LogLimiter>,
    descriptor_log: Mutex<LogLimiter>,
    clock: RealClock,
}

/// The state of the connection limit.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Statistics {
    /// The open client connections.
    pub clients: u64,
    /// The limit on client connections.
    pub clients_max: u64,
    /// The connections that were closed to stay within the limit.
    pub evicted: u64,
    is_evicting: bool,
}

impl Statistics {
    /// Returns whether clients use at least 90% of the limit, or have reached it and still use half.
    pub fn is_near_limit(&self) -> bool {
        self.is_evicting || self.clients >= self.clients_max - self.clients_max / 10
    }
}

#[derive(Debug, Default)]
struct State {
    clients: BTreeMap<u64, Arc<Entry>>,
    watchers: BTreeMap<u64, Arc<Entry>>,
    peers: u64,
    is_evicting: bool,
    evicted: u64,
    /// The ID at which the next search for an idle connection starts.
    cursor: u64,
}

#[derive(Debug)]
struct Entry {
    from: SocketAddr,
    abort: AbortHandle,
    requests: AtomicU64,
    last_used: AtomicU64,
}

impl Connections {
    fn new() -> Connections {
        Connections {
            accepted: AtomicU64::new(0),
            memory_bytes: AtomicU64::new(u64::MAX),
            state: Mutex::default(),
            streams: Mutex::new(StreamBudget::new()),
            stream_log: Mutex::new(LogLimiter::new(1, Duration::from_secs(10))),
            eviction_log: Mutex::new(LogLimiter::new(1, Duration::from_secs(10))),
            descriptor_log: Mutex::new(LogLimiter::new(1, Duration::from_secs(10))),
            clock: RealClock::new(),
        }
    }

    /// Also limits the connections and their streams to what a process with this much memory can hold.
    pub fn set_memory_limit(&self, bytes: u64) {
        self.memory_bytes.store(bytes, Relaxed);
    }

    /// Returns the current counts.
    pub fn statistics(&self) -> Statistics {
        let clients_max = self.clients_max();
        let mut state = self.state.lock();
        let clients = state.clients.len() as u64;
        state.is_evicting &= clients > clients_max / 2;
        Statistics { clients, clients_max, evicted: state.evicted, is_evicting: state.is_evicting }
    }

    /// Adds a connection that `abort` closes, and evicts others to stay within the limit.
    pub(super) fn admit(&'static self, from: SocketAddr, abort: AbortHandle) -> Arc<Slot> {
        let limit = self.clients_max();
        let turns = (limit / 2).min(SCAN_MAX as u64);
        let mut state = self.state.lock();
        let id = self.accepted.fetch_add(1, Relaxed);

        let mut evicted = None;
        while state.clients.len() as u64 >= limit {
            let victim = state.find_victim(id, turns);
            evicted = Some(state.evict(victim));
        }
        let entry = Arc::new(Entry { from, abort, requests: 0.into(), last_used: id.into() });
        state.clients.insert(id, Arc::clone(&entry));
        drop(state);

        if let Some(client) = evicted
            && let Some(suppressed) = self.may_log(&self.eviction_log)
        {
            tracing::warn!(
                %client, limit, suppressed,
                "connection limit reached, closed a connection: check the client for a leak, or \
                 raise the open-file limit and memory.limit"
            );
        }
        Arc::new(Slot { connections: self, id, entry, is_peer: AtomicBool::new(false) })
    }

    /// Closes an idle connection or else a watcher's, because the process has no descriptor left.
    pub(super) fn evict_idle(&self) {
        let mut state = self.state.lock();
        let newest_watcher = state.watchers.keys().next_back().copied();
        if let Some(id) = state.find_idle(|_| true).or(newest_watcher) {
            state.evict(id);
        }
    }

    fn may_log(&self, limiter: &Mutex<LogLimiter>) -> Option<u64> {
        limiter.lock().admit(self.clock.monotonic())
    }

    /// SSTs get half of the descriptors. Peers, outbound connections and logs get the last quarter.
    fn clients_max(&self) -> u64 {
        let by_files = platform::open_file_limit().unwrap_or(u64::MAX) / 4;
        by_files.min(self.memory_bytes.load(Relaxed) / MEMORY_PER_CLIENT_BYTES).max(2)
    }
}

impl State {
    /// Chooses the connection that makes way for connection `id`. If one host has opened most of the
    /// recent connections, only that host loses connections.
    fn find_victim(&mut self, id: u64, turns: u64) -> u64 {
        let mut counts = BTreeMap::<_, u64>::new();
        for entry in self.clients.values().rev().take(2 * turns as usize) {
            *counts.entry(entry.from.ip()).or_default() += 1;
        }
        let host = counts.into_iter().find(|(_, count)| *count > turns);
        let is_eligible = |entry: &Entry| host.is_none_or(|(ip, _)| entry.from.ip() == ip);

        let is_old = |entry: &Entry| entry.last_used.load(Relaxed) + turns <= id;
        if let Some(idle) = self.find_idle(|entry| is_eligible(entry) && is_old(entry)) {
            return idle;
        }
        let mut eligible = self.clients.iter().filter(|(_, entry)| is_eligible(entry));
        *eligible.nth_back(turns as usize - 1).expect("the limit should exceed the turns").0
    }

    /// Returns the longest idle of the eligible connections among the next `SCAN_MAX`.
    fn find_idle(&mut self, is_eligible: impl Fn(&Entry) -> bool) -> Option<u64> {
        let rotated = self.clients.range(self.cursor..).chain(self.clients.range(..self.cursor));
        let mut oldest = None;
        for (&id, entry) in rotated.take(SCAN_MAX) {
            self.cursor = id + 1;
            let used = entry.last_used.load(Relaxed);
            let is_idle = entry.requests.load(Relaxed) == 0 && is_eligible(entry);
            if is_idle && oldest.is_none_or(|oldest| (used, id) < oldest) {
                oldest = Some((used, id));
            }
        }
        oldest.map(|(_, id)| id)
    }

    fn evict(&mut self, id: u64) -> SocketAddr {
        let entry = self.clients.remove(&id).or_else(|| self.watchers.remove(&id));
        let entry = entry.expect("only an open connection should be evicted");
        entry.abort.abort();
        self.evicted += 1;
        self.is_evicting = true;
        entry.from
    }
}

/// Counts a connection until it is dropped.
pub(crate) struct Slot {
    connections: &'static Connections,
    id: u64,
    entry: Arc<Entry>,
    is_peer: AtomicBool,
}

impl Slot {
    /// Exempts the connection from eviction. Without roles any client can act as a peer, so the
    /// exemptions are limited too.
    pub(super) fn mark_as_peer(&self) {
        if self.is_peer.load(Relaxed) {
            return;
        }
        let peers_max = self.connections.clients_max() / 2;
        let mut state = self.connections.state.lock();
        if state.peers < peers_max && state.clients.remove(&self.id).is_some() {
            state.peers += 1;
            self.is_peer.store(true, Relaxed);
        }
    }

    /// Marks the connection as busy until the result is dropped.
    pub(super) fn start_request(self: &Arc<Self>) -> InFlight {
        self.entry.requests.fetch_add(1, Relaxed);
        InFlight(Arc::clone(self))
    }

    /// Counts a long-lived stream until the result is dropped. May close another connection or this
    /// one, to stay within the budget.
    ///
    /// # Errors
    /// Returns `RESOURCE_EXHAUSTED` if the connection has too many streams.
    pub(super) fn open_stream(self: &Arc<Self>, opener: Opener) -> Result<OpenStream, Status> {
        let Slot { connections, id, entry, .. } = &**self;
        if entry.abort.is_aborted() {
            return Err(Status::unavailable("the connection is being closed"));
        }
        let warn = |client: SocketAddr, action: &str| {
            if let Some(suppressed) = connections.may_log(&connections.stream_log) {
                tracing::warn!(
                    %client, suppressed,
                    "stream limit reached, {action}: check the client for a leak, or raise \
                     memory.limit"
                );
            }
        };

        let memory_bytes = connections.memory_bytes.load(Relaxed);
        let admission = connections.streams.lock().open(*id, entry, opener, memory_bytes);
        match admission {
            Admission::Admitted => {}
            Admission::Evicting(victim) => {
                victim.abort.abort();
                warn(victim.from, "closed the connection with the most streams");
            }
            Admission::Rejected { streams_max } => {
                warn(entry.from, "rejected a stream");
                return Err(Status::resource_exhausted(format!(
                    "cannot open more than {streams_max} streams on one connection: reuse streams, \
                     and close the unused ones"
                )));
            }
        }
        Ok(OpenStream(Arc::clone(self)))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.connections.state.lock();
        state.clients.remove(&self.id);
        state.peers -= u64::from(self.is_peer.load(Relaxed));
    }
}

/// The connection of a request. Every HTTP request other than gRPC has it in its extensions.
#[derive(Clone)]
#[non_exhaustive]
pub struct ClientConnection(pub(super) Arc<Slot>);

/// Counts a connection as a watcher's, and not as a client's, until it is dropped.
#[non_exhaustive]
pub struct WatcherConnection(Arc<Slot>);

impl ClientConnection {
    /// Exempts the connection from the client limit, unless watchers have half of the descriptors.
    pub fn mark_as_watcher(&self) -> Option<WatcherConnection> {
        let watchers_max = platform::open_file_limit().unwrap_or(u64::MAX) / 2;
        let mut state = self.0.connections.state.lock();
        if state.watchers.len() as u64 >= watchers_max {
            return None;
        }
        let entry = state.clients.remove(&self.0.id)?;
        state.watchers.insert(self.0.id, entry);
        Some(WatcherConnection(Arc::clone(&self.0)))
    }
}

impl Drop for WatcherConnection {
    fn drop(&mut self) {
        let mut state = self.0.connections.state.lock();
        if let Some(entry) = state.watchers.remove(&self.0.id) {
            state.clients.insert(self.0.id, entry);
        }
    }
}

/// A request or stream whose response has not ended.
pub(super) struct InFlight(Arc<Slot>);

impl Drop for InFlight {
    fn drop(&mut self) {
        let Slot { connections, entry, .. } = &*self.0;
        entry.last_used.store(connections.accepted.load(Relaxed), Relaxed);
        entry.requests.fetch_sub(1, Relaxed);
    }
}

/// A stream that counts towards the budget.
pub(super) struct OpenStream(Arc<Slot>);

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.connections.streams.lock().close(self.0.id);
    }
}

/// Makes storage wait for a file descriptor, because a failed open would stop the node.
#[derive(Debug)]
pub(crate) struct DescriptorSupplier;

impl Supplier for DescriptorSupplier {
    fn supply(&self, error: &io::Error, _bytes: u64) -> bool {
        if !fs::is_out_of_descriptors(error) {
            return false;
        }
        if CONNECTIONS.may_log(&CONNECTIONS.descriptor_log).is_some() {
            tracing::warn!(%error, "waiting for a file descriptor: raise the open-file limit");
        }
        CONNECTIONS.evict_idle();
        fs::pause_for_descriptor();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_idle_clients_then_recent_clients_but_no_peers() {
        static SET: LazyLock<Connections> = LazyLock::new(Connections::new);
        SET.set_memory_limit(4 * MEMORY_PER_CLIENT_BYTES);
        let mut slots = Vec::new();
        let mut requests = Vec::new();
        for id in 0..10 {
            let slot = SET.admit(([127, 0, 0, 1], 1).into(), AbortHandle::new_pair().0);
            match id {
                0 | 6 => slot.mark_as_peer(),
                2 => {}
                _ => requests.push(slot.start_request()),
            }
            slots.push(slot);
        }

        slots.retain(|slot| !slot.entry.abort.is_aborted());
        assert_eq!(Vec::from_iter(slots.iter().map(|slot| slot.id)), [0, 1, 3, 6, 8, 9]);

        // A leak on one host spares even an idle client on another host.
        let admit = |host| SET.admit(([127, 0, 0, host], 1).into(), AbortHandle::new_pair().0);
        let other = admit(2);
        requests.extend((0..9).map(|_| admit(1).start_request()));
        assert!(!other.entry.abort.is_aborted());

        // A watcher outlasts a flood from its own host, but not a lack of descriptors.
        let watcher = ClientConnection(admit(1)).mark_as_watcher().unwrap();
        requests.extend((0..9).map(|_| admit(1).start_request()));
        assert!(!watcher.0.entry.abort.is_aborted());
        drop((slots, requests, other));
        SET.evict_idle();
        assert!(watcher.0.entry.abort.is_aborted());

        drop(watcher);
        assert_eq!((SET.statistics().clients, SET.state.lock().peers), (0, 0));
    }
}
