//! The Raft transport, which carries messages and snapshots between stores.
//!
//! A store opens one stream to each store that it has messages for, and sends the messages in
//! batches. Streams are one-way: responses arrive on the other store's own stream. Each snapshot
//! uses a separate connection, so that large transfers do not delay messages.
//!
//! ```text
//!  raftstore ── send ──► Outbox ──► connect: batches ─── link ──► receive: checks ── deliver ──► raftstore
//!      │  (non-blocking) (one per store)                                                           ▲
//!      └── send_snapshot ──────────────► snapshots: data parts ──► fsynced SSTs ─────── deliver ───┘
//! ```
//!
//! A stream is a link (`link.rs`), or a gRPC call if the other store does not accept a link.
//!
//! The transport is lossy. A message is dropped and counted if a queue is full on either side or
//! the destination is unreachable, and Raft retransmits what it needs. However, a message must
//! never arrive corrupted or at the wrong store. Payloads therefore have checksums, and each stream
//! starts with the cluster ID and both store IDs.
#![forbid(unsafe_code)]

mod connect;
mod counters;
#[cfg(fuzzing)]
pub mod fuzz;
mod handshake;
mod link;
mod outbox;
#[cfg(feature = "manual-driver")]
mod pipe;
mod receive;
mod snapshot_log;
mod snapshots;
mod wire;

#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt, sync::Arc};

use futures_util::future::BoxFuture;
use handshake::RemoteStores;
use outbox::Outbox;
use proto::internal::store_transport_server::StoreTransportServer;
use raftstore::{
    StoreMessage,
    shell::{Inbox, Transport},
    snapshot::{Sending, Snapshots},
};
use rpc::net::links::Links;
use runtime::Rng;
use snapshot_log::SnapshotLog;
use snapshots::Throttle;
use tls::Security;
use tokio::{runtime::Handle, sync::watch};
use types::{ClusterId, Code, StoreId, limits, sync::RwLock};

pub use counters::{COUNTERS, Counter, Counters};
#[cfg(feature = "manual-driver")]
pub use pipe::Pipe;
pub use receive::Receiver;

/// The maximum number of stores to which one `send` writes itself. The connection tasks write to
/// the other stores, so that a large cluster does not keep the Raft thread in system calls.
const INLINE_STORES_MAX: usize = 4;

/// Resolves store IDs to addresses.
pub trait Addresses: fmt::Debug + Send + Sync + 'static {
    /// Returns the current `host:port` address of a store.
    ///
    /// # Errors
    /// Returns an error if the store is unknown or removed, or if the scheduler is unavailable.
    fn address(&self, store: StoreId) -> BoxFuture<'static, Result<String, AddressError>>;

    /// Returns the TLS settings for connections to stores.
    fn security(&self) -> Security {
        Security::default()
    }
}

/// A failed lookup of a store's address.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct AddressError {
    code: Code,
    message: String,
}

impl AddressError {
    /// Creates an error. If `code` means that the scheduler is unavailable, the transport tries the
    /// store's last known address.
    pub fn new(code: Code, message: impl Into<String>) -> AddressError {
        AddressError { code, message: message.into() }
    }
}

/// Transport options.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The rate limit for all outgoing snapshots, in bytes per second. 0 means unlimited.
    pub snapshot_bytes_per_second: u64,
    /// The maximum size in bytes of each lane of an outbox. An empty lane accepts a single message
    /// of any size.
    pub queue_bytes_max: usize,
}

impl Options {
    /// Returns the options for a store with a memory budget of `bytes` for Raft messages.
    pub fn for_memory(bytes: usize) -> Options {
        let queue_bytes_max = bytes.min(limits::TRANSPORT_BYTES_WAITING_MAX);
        Options { snapshot_bytes_per_second: 0, queue_bytes_max }
    }
}

impl Default for Options {
    fn default() -> Options {
        Options::for_memory(usize::MAX)
    }
}

/// A store's transport to all other stores. Dropping the transport or calling
/// [`StoreTransport::stop`] ends all of its tasks and streams.
#[derive(Debug)]
pub struct StoreTransport {
    shared: Arc<Shared>,
    receiver: Receiver,
    runtime: Handle,
    addresses: Arc<dyn Addresses>,
}

/// State shared by the transport's tasks and its gRPC service.
#[derive(Debug)]
struct Shared {
    cluster: ClusterId,
    store_id: StoreId,
    /// The incarnation of this store's data at process startup.
    incarnation: u64,
    remotes: RemoteStores,
    options: Options,
    counters: Arc<Counters>,
    snapshot_log: SnapshotLog,
    snapshot_throttle: Throttle,
    lifecycle: watch::Sender<Lifecycle>,
    /// One outbox per destination store. Entries are never removed, so the size is bounded by the
    /// number of stores that the cluster has ever had.
    outboxes: RwLock<BTreeMap<StoreId, Arc<Outbox>>>,
}

/// The lifecycle state of the transport.
#[derive(Clone, Debug)]
enum Lifecycle {
    /// The store cannot accept messages yet.
    Starting,
    /// The store accepts messages.
    Running(Arc<Running>),
    /// The transport has stopped, and all of its tasks and streams end.
    Stopped,
}

/// The destinations for received messages and snapshots.
#[derive(Debug)]
struct Running {
    inbox: Arc<dyn Inbox>,
    snapshots: Snapshots,
}

impl StoreTransport {
    /// Creates the transport of store `store_id` and the gRPC service that receives the store's
    /// messages. The transport can send immediately, but messages that arrive before
    /// [`StoreTransport::start`] are dropped.
    ///
    /// `incarnation` identifies this process to other stores. Must be called on the Tokio runtime
    /// that should run the transport's tasks.
    pub fn new(
        cluster: ClusterId,
        store_id: StoreId,
        incarnation: u64,
        addresses: Arc<dyn Addresses>,
        options: Options,
    ) -> (Arc<StoreTransport>, StoreTransportServer<Receiver>) {
        let shared = Arc::new(Shared {
            cluster,
            store_id,
            incarnation,
            remotes: RemoteStores::default(),
            options,
            counters: Arc::default(),
            snapshot_log: SnapshotLog::new(),
            snapshot_throttle: Throttle::new(options.snapshot_bytes_per_second),
            lifecycle: watch::Sender::new(Lifecycle::Starting),
            outboxes: RwLock::default(),
        });

        let receiver = Receiver::new(shared.clone());
        let service = StoreTransportServer::new(receiver.clone())
            .max_decoding_message_size(limits::MESSAGE_BYTES_MAX);
        let runtime = Handle::current();
        (Arc::new(StoreTransport { shared, receiver, runtime, addresses }), service)
    }

    /// Serves the links that arrive at a port.
    pub fn accept_links(&self, links: &Links) {
        links.set(Box::new(self.receiver.clone())).expect("a port should have one transport");
    }

    /// Starts delivering messages to `inbox` and storing received snapshots in `snapshots`.
    pub fn start(&self, inbox: Arc<dyn Inbox>, snapshots: Snapshots) {
        self.shared.lifecycle.send_modify(|lifecycle| {
            if matches!(lifecycle, Lifecycle::Starting) {
                *lifecycle = Lifecycle::Running(Arc::new(Running { inbox, snapshots }));
            }
        });
    }

    /// Closes all incoming and outgoing streams and releases the inbox.
    ///
    /// Other stores never close their streams, so shutdown would hang without this call. Wait for
    /// in-flight writes to finish first, because they need the followers' responses that arrive on
    /// these streams.
    pub fn stop(&self) {
        self.shared.lifecycle.send_replace(Lifecycle::Stopped);
    }

    /// Changes the rate limit of outgoing snapshots, including those in flight.
    pub fn set_snapshot_rate(&self, bytes_per_second: u64) {
        self.shared.snapshot_throttle.set_rate(bytes_per_second);
    }

    /// Returns the transport's counters.
    pub fn counters(&self) -> Arc<Counters> {
        self.shared.counters.clone()
    }

    /// Returns the outbox for `store`. On first use, creates the outbox and spawns its connection
    /// task. Returns `None` if there is no outbox yet and the transport has stopped.
    fn outbox(&self, store: StoreId) -> Option<Arc<Outbox>> {
        let outboxes = self.shared.outboxes.read();
        if let Some(outbox) = outboxes.get(&store) {
            return Some(outbox.clone());
        }
        drop(outboxes);

        if self.shared.is_stopped() {
            return None;
        }

        // Another thread may have created the outbox in the meantime.
        let mut outboxes = self.shared.outboxes.write();
        let outbox = outboxes.entry(store).or_insert_with(|| {
            let outbox = Arc::new(Outbox::new(store, self.shared.options.queue_bytes_max));
            outbox.open();
            let connection = connect::Connection::new(
                self.shared.clone(),
                self.addresses.clone(),
                outbox.clone(),
                Rng::from_entropy(),
            );
            self.runtime.spawn(connection.run());
            outbox
        });
        Some(outbox.clone())
    }
}

impl Transport for StoreTransport {
    fn send(&self, mut messages: Vec<StoreMessage>) {
        let mut stores = 0;
        while let Some(first) = messages.first() {
            let store = first.to.store_id;
            let Some(outbox) = self.outbox(store) else { return };
            let for_store = messages.extract_if(.., |message| message.to.store_id == store);
            outbox.push(for_store, &self.shared.counters);

            stores += 1;
            if stores <= INLINE_STORES_MAX
                && let Some(link) = outbox.link()
            {
                link.send_inline();
            }
            outbox.wake();
        }
    }

    fn send_snapshot(&self, message: Box<StoreMessage>, data: Sending) {
        let shared = self.shared.clone();
        let addresses = self.addresses.clone();
        self.runtime.spawn(snapshots::send(shared, addresses, message, data));
    }
}

impl Drop for StoreTransport {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn is_stopped(&self) -> bool {
        matches!(*self.lifecycle.borrow(), Lifecycle::Stopped)
    }

    /// Waits until the transport is stopped.
    async fn stopped(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self
            .lifecycle
            .subscribe()
            .wait_for(|lifecycle| matches!(lifecycle, Lifecycle::Stopped))
            .await;
    }

    /// Returns the delivery targets, or `None` if the transport is not running.
    fn running(&self) -> Option<Arc<Running>> {
        match &*self.lifecycle.borrow() {
            Lifecycle::Running(running) => Some(running.clone()),
            Lifecycle::Starting | Lifecycle::Stopped => None,
        }
    }

    /// Waits for the transport to start and returns the delivery targets. Returns `None` if the
    /// transport has stopped.
    async fn wait_until_running(&self) -> Option<Arc<Running>> {
        let mut lifecycle = self.lifecycle.subscribe();
        // This cannot fail, because `self` holds the sender.
        let started =
            lifecycle.wait_for(|state| !matches!(state, Lifecycle::Starting)).await.ok()?;
        match &*started {
            Lifecycle::Running(running) => Some(running.clone()),
            Lifecycle::Starting | Lifecycle::Stopped => None,
        }
    }

    /// Records that `store` is alive. If the connection to `store` is backing off, it reconnects
    /// immediately.
    fn notify_alive(&self, store: StoreId) {
        let outboxes = self.outboxes.read();
        if let Some(outbox) = outboxes.get(&store) {
            outbox.notify_alive();
        }
    }
}
