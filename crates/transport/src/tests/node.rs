//! Test stores for the transport. A test store has a transport, a gRPC service on a loopback port
//! and a recording inbox, but no regions.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use engine::{Engine, MemoryEngine, WriteBatch};
use futures_util::future::{BoxFuture, Either};
use hyper::Request;
use proto::internal::{
    StreamHello, store_transport_client::StoreTransportClient,
    store_transport_server::StoreTransportServer,
};
use raft::MessageBody;
use raftstore::{
    StoreMessage,
    message::MessageBody as StoreBody,
    shell::{Inbox, OfferReply, Transport as _},
    snapshot::{Descriptor, Rejection, Snapshots},
};
use rpc::{
    admission::large_requests::LargeRequestPool,
    net::{
        acceptor::{Acceptor, Access},
        links::Links,
        listen::{self, Phase, Protocol},
        mux::{Mux, RequestBody, ResponseFuture},
    },
};
use runtime::{Fs, sim::SimFs};
use testkit::eventually;
use tls::Security;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{interval, timeout},
};
use tonic::transport::Channel;
use tower::Service;
use types::{
    Bytes, Cf, ClusterId, Code, KeyRange, PeerId, Region, RegionEpoch, RegionId, StoreId,
    sync::Mutex,
};

use super::messages::{SENDER, peer, raft};
use crate::{AddressError, Addresses, Counter, Options, Receiver, StoreTransport, connect, wire};

pub(super) const CLUSTER: ClusterId = ClusterId(7);
/// The store that accepts no links, like one behind an HTTP proxy.
pub(super) const GRPC_ONLY: StoreId = StoreId(9);
/// The snapshot directory on each store's simulated file system.
const DIR: &str = "/store/snapshots";
/// The timeout after which a test is considered hung.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A fake address resolver that replaces the scheduler.
#[derive(Clone, Debug, Default)]
pub(super) struct AddressBook {
    addresses: Arc<Mutex<BTreeMap<StoreId, String>>>,
    lookups: Arc<AtomicUsize>,
}

impl AddressBook {
    pub(super) fn set(&self, store: StoreId, address: impl Into<String>) {
        self.addresses.lock().insert(store, address.into());
    }

    /// Returns the number of address lookups so far.
    pub(super) fn lookups(&self) -> usize {
        self.lookups.load(Ordering::Relaxed)
    }
}

impl Addresses for AddressBook {
    fn address(&self, store: StoreId) -> BoxFuture<'static, Result<String, AddressError>> {
        self.lookups.fetch_add(1, Ordering::Relaxed);
        let found = self.addresses.lock().get(&store).cloned();
        let unknown =
            || AddressError::new(Code::SchedulerUnreachable, "no address registered for store");
        Box::pin(std::future::ready(found.ok_or_else(unknown)))
    }
}

/// Routes all requests of a port to the transport's service.
struct TransportMux(StoreTransportServer<Receiver>);

impl Mux for TransportMux {
    fn serve(&self, request: Request<RequestBody>) -> ResponseFuture {
        Either::Left(self.0.clone().call(request))
    }
}

/// The events that the transport delivered to a store's inbox.
#[derive(Clone, Debug, Default)]
pub(super) struct InboxEvents {
    pub(super) messages: Vec<StoreMessage>,
    pub(super) unreachable: Vec<(RegionId, PeerId)>,
    pub(super) snapshots: Vec<(RegionId, PeerId, bool)>,
}

/// An inbox that records all events. It accepts messages until `capacity` is used up.
#[derive(Debug)]
pub(super) struct RecordingInbox {
    events: watch::Sender<InboxEvents>,
    pub(super) capacity: Mutex<usize>,
    /// The response to offers of snapshots.
    pub(super) verdict: Mutex<Result<(), Rejection>>,
}

impl Inbox for RecordingInbox {
    fn deliver(&self, mut messages: Vec<StoreMessage>) -> usize {
        let mut capacity = self.capacity.lock();
        messages.truncate(*capacity);
        *capacity -= messages.len();
        let accepted = messages.len();
        self.events.send_modify(|events| events.messages.extend(messages));
        accepted
    }

    fn offer_snapshot(&self, _: Descriptor, reply: OfferReply) {
        reply.send(*self.verdict.lock()).unwrap();
    }

    fn snapshot_sent(&self, region_id: RegionId, to: PeerId, arrived: bool) {
        self.events.send_modify(|events| events.snapshots.push((region_id, to, arrived)));
    }

    fn snapshot_too_large(&self, region_id: RegionId, _: RegionEpoch) {
        panic!("region {region_id} should be too small to split");
    }

    fn unreachable(&self, region_id: RegionId, peer: PeerId) {
        self.events.send_modify(|events| events.unreachable.push((region_id, peer)));
    }
}

/// A test store.
pub(super) struct Node {
    pub(super) store: StoreId,
    pub(super) transport: Arc<StoreTransport>,
    pub(super) inbox: Arc<RecordingInbox>,
    pub(super) fs: SimFs,
    pub(super) snapshots: Snapshots,
    pub(super) phase: watch::Sender<Phase>,
    pub(super) address: String,
    server: JoinHandle<()>,
}

impl Node {
    /// Starts a store in [`CLUSTER`] and registers its address in `addresses`.
    pub(super) async fn start(store: StoreId, addresses: &AddressBook) -> Node {
        Node::start_in(CLUSTER, store, addresses, Options::default()).await
    }

    pub(super) async fn start_in(
        cluster: ClusterId,
        store: StoreId,
        addresses: &AddressBook,
        options: Options,
    ) -> Node {
        let listener = listen::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        addresses.set(store, address.clone());
        let (transport, service) =
            StoreTransport::new(cluster, store, 0, Arc::new(addresses.clone()), options);
        let phase = watch::Sender::new(Phase::Running);
        let acceptor =
            Acceptor::new(Access::default(), phase.subscribe(), LargeRequestPool::default());
        let links = Links::default();
        transport.accept_links(&links);
        let acceptor = if store == GRPC_ONLY { acceptor } else { acceptor.with_links(links) };
        let server =
            tokio::spawn(listen::serve(listener, Protocol::Http2, TransportMux(service), acceptor));

        let fs = SimFs::new();
        let snapshots = open_snapshots(&fs, MemoryEngine::new());
        let verdict = Mutex::new(Ok(()));
        let capacity = Mutex::new(usize::MAX);
        let inbox =
            Arc::new(RecordingInbox { events: watch::Sender::default(), capacity, verdict });
        transport.start(inbox.clone(), snapshots.clone());
        Node { store, transport, inbox, fs, snapshots, phase, address, server }
    }

    /// Waits until the recorded events satisfy `condition`, and returns them.
    #[track_caller]
    pub(super) fn wait_for_events(
        &self,
        condition: impl FnMut(&InboxEvents) -> bool,
    ) -> impl Future<Output = InboxEvents> {
        let mut events = self.inbox.events.subscribe();
        let at = std::panic::Location::caller();
        async move {
            let waited = timeout(TIMEOUT, events.wait_for(condition)).await;
            let matched =
                waited.unwrap_or_else(|_| panic!("{at}: timed out waiting for inbox events"));
            matched.expect("the inbox should still exist").clone()
        }
    }

    /// Returns the events recorded so far.
    pub(super) fn events(&self) -> InboxEvents {
        self.inbox.events.borrow().clone()
    }

    pub(super) fn count(&self, counter: Counter) -> u64 {
        self.transport.counters().get(counter)
    }

    /// Calls `message` and sends the result every 20 ms until `done` completes. This imitates
    /// Raft's retransmissions.
    pub(super) async fn send_until<T>(
        &self,
        message: impl Fn() -> StoreMessage,
        done: impl Future<Output = T>,
    ) -> T {
        let mut ticker = interval(Duration::from_millis(20));
        let mut done = std::pin::pin!(done);
        loop {
            tokio::select! {
                result = &mut done => return result,
                _ = ticker.tick() => self.transport.send(vec![message()]),
            }
        }
    }

    /// Returns a raw gRPC client for this store's service. Tests use the client to send malformed
    /// data.
    pub(super) async fn client(&self) -> StoreTransportClient<Channel> {
        StoreTransportClient::new(connect::dial(&self.address, &Security::default()).await.unwrap())
    }

    /// Returns a valid hello from the store [`SENDER`] to this store.
    pub(super) fn hello(&self) -> StreamHello {
        StreamHello {
            version: wire::VERSION,
            cluster_id: CLUSTER.0,
            from_store: SENDER.0,
            to_store: self.store.0,
            incarnation: 0,
        }
    }

    pub(super) fn send_snapshot(&self, snap: &TestSnapshot) {
        let data = snap.source.send(&snap.descriptor).unwrap();
        self.transport.send_snapshot(Box::new(snap.message.clone()), data);
    }

    /// Returns the content of a received snapshot file, if it exists.
    pub(super) fn received(&self, snap: &TestSnapshot) -> Option<Vec<u8>> {
        let Descriptor { region, applied, .. } = &snap.descriptor;
        self.fs.read(&self.snapshots.received_path(region.id, *applied)).unwrap()
    }

    /// Lists the files in the snapshot directory.
    pub(super) fn files(&self) -> Vec<PathBuf> {
        self.fs.list(Path::new(DIR)).unwrap()
    }

    /// Polls until `condition` holds. Used for state changes that produce no inbox event.
    #[track_caller]
    pub(super) fn wait_until(
        &self,
        mut condition: impl FnMut(&Node) -> bool,
    ) -> impl Future<Output = ()> {
        let what = format!("the condition at {} holds", std::panic::Location::caller());
        async move {
            eventually(&what, async || condition(self), |holds| *holds).await;
        }
    }

    /// Shuts the store down gracefully.
    pub(super) async fn drain(self) {
        self.phase.send_replace(Phase::Draining);
        timeout(TIMEOUT, self.server)
            .await
            .expect("open streams should not block shutdown")
            .unwrap();
    }

    /// Stops the store abruptly, as if its process was killed.
    pub(super) async fn kill(self) {
        self.transport.stop();
        self.server.abort();
        let _ = self.server.await;
    }
}

fn open_snapshots(fs: &SimFs, engine: MemoryEngine) -> Snapshots {
    fs.create_dir_all(Path::new("/store")).unwrap();
    Snapshots::open(Arc::new(fs.clone()), Path::new(DIR), Arc::new(engine)).unwrap()
}

/// A generated snapshot and its Raft message.
#[derive(Clone)]
pub(super) struct TestSnapshot {
    pub(super) message: StoreMessage,
    pub(super) descriptor: Descriptor,
    source: Snapshots,
}

impl TestSnapshot {
    /// Generates a snapshot of `region` with about `bytes` bytes, for the peer on the store `to`.
    pub(super) fn new(region: u64, to: StoreId, bytes: usize) -> TestSnapshot {
        TestSnapshot::with_values(region, to, bytes, |number| vec![number as u8; 1000])
    }

    /// Like [`TestSnapshot::new`], with values that keep their size on the wire.
    pub(super) fn incompressible(region: u64, to: StoreId, bytes: usize) -> TestSnapshot {
        let mut rng = runtime::Rng::new(1);
        let value = |_| (0..1000).map(|_| rng.range(0..256) as u8).collect();
        TestSnapshot::with_values(region, to, bytes, value)
    }

    fn with_values(
        region: u64,
        to: StoreId,
        bytes: usize,
        mut value: impl FnMut(usize) -> Vec<u8>,
    ) -> TestSnapshot {
        let peers = vec![peer(region, SENDER), peer(region, to)];
        let range = KeyRange::new("a", "b");
        let state = Region { id: RegionId(region), range, epoch: RegionEpoch::FIRST, peers };
        let engine = MemoryEngine::new();
        raftstore::store::bootstrap(&engine, &[state]).unwrap();

        let mut batch = WriteBatch::new();
        for number in 0..bytes.div_ceil(1000) {
            let key = Bytes::from(format!("a{number}"));
            batch.put(Cf::Default, key, Bytes::from(value(number)));
        }
        engine.write(batch).unwrap();

        let source = open_snapshots(&SimFs::new(), engine);
        let descriptor = source.generate(RegionId(region)).unwrap().unwrap();
        let message = raft(region, to, MessageBody::Snapshot(Box::new(descriptor.to_raft())));
        TestSnapshot { message, descriptor, source }
    }

    /// Returns the snapshot's records.
    pub(super) fn bytes(&self) -> Vec<u8> {
        self.source.send(&self.descriptor).unwrap().read_all().unwrap().into()
    }
}

/// Extracts the tags from [`numbered`](super::messages::numbered) messages.
pub(super) fn numbers(messages: &[StoreMessage]) -> Vec<u64> {
    let number = |message: &StoreMessage| match &message.body {
        StoreBody::Raft { message, .. } => match message.body {
            MessageBody::HeartbeatResponse { round } => Some(round),
            _ => None,
        },
        _ => None,
    };
    messages.iter().filter_map(number).collect()
}
