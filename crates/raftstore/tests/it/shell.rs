//! Tests that run stores with real threads and clocks, on a simulated file system and an in-process
//! network.

mod stalls;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{
        Arc, Weak,
        mpsc::{Sender, channel},
    },
    task::Waker,
    time::Duration,
};

use engine::{ColumnFamily, Engine, MemoryEngine, Snapshot};
use raft_log::RaftLog;
use raftstore::{
    PeerView, RegionReport, StoreConfig, StoreMessage,
    shell::{Commits, Events, Inbox, Options, Parts, StoreHandle, StoreShell, Transport, Waiter},
    snapshot::{Sending, Snapshots},
    split_check::KeyEncoding,
    store::{self, DiskSpace, RequestKind, Response, check_read},
    testing::{KvMachine, command, put},
};
use runtime::{Fs, Rng, real::RealClock, sim::SimFs};
use testkit::eventually_blocking;
use types::{
    Bytes, Cf, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionError, RegionId,
    StoreId, TimeStamp, sync::Mutex,
};

type OldValue = Option<Bytes>;
type Handle = StoreHandle<OldValue, ChannelWaiter>;

/// The time after which a request without a response fails the test.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// The outcome of a request.
#[derive(Debug)]
enum Outcome {
    Responded(Result<(), RegionError>),
    ReadAllowed,
}

/// A waiter that sends the outcome to a channel.
struct ChannelWaiter(Sender<Outcome>);

impl Waiter<OldValue> for ChannelWaiter {
    fn respond(self, result: Result<Response<OldValue>, RegionError>) -> Option<Waker> {
        let _ = self.0.send(Outcome::Responded(result.map(|_| ())));
        None
    }

    fn allow_read(self, _: u64) -> Option<Waker> {
        let _ = self.0.send(Outcome::ReadAllowed);
        None
    }
}

/// An in-process network that delivers messages by calling the receiver's handle.
#[derive(Debug, Default)]
struct Network {
    stores: Mutex<BTreeMap<StoreId, (Weak<Handle>, Snapshots)>>,
}

impl Network {
    fn inbox(&self, store: StoreId) -> Option<(Arc<Handle>, Snapshots)> {
        let stores = self.stores.lock();
        let (handle, snapshots) = stores.get(&store)?;
        Some((handle.upgrade()?, snapshots.clone()))
    }
}

/// One store's transport on the in-process network.
#[derive(Debug)]
struct Link {
    network: Arc<Network>,
    store_id: StoreId,
}

impl Transport for Link {
    fn send(&self, messages: Vec<StoreMessage>) {
        for message in messages {
            if let Some((handle, _)) = self.network.inbox(message.to.store_id) {
                handle.deliver(vec![message]);
            }
        }
    }

    fn send_snapshot(&self, message: Box<StoreMessage>, data: Sending) {
        let region_id = message.region_id;
        let to = message.to.id;
        let target = self.network.inbox(message.to.store_id);
        let descriptor = data.descriptor().clone();
        let bytes = data.read_all().unwrap();
        let arrived = target.is_some_and(|(handle, snapshots)| {
            snapshots.receive_all(&descriptor, &bytes).is_ok()
                && handle.deliver(vec![*message]) == 1
        });
        if let Some((handle, _)) = self.network.inbox(self.store_id) {
            handle.snapshot_sent(region_id, to, arrived);
        }
    }
}

#[derive(Debug)]
struct NoopHooks;

impl Events for NoopHooks {
    fn report(&self, _: RegionReport) {}
    fn fetch_region(&self, _: RegionId, _: Bytes) {}
    fn ask_split(&self, _: Region, _: Vec<Bytes>) {}
    fn report_split(&self, _: Vec<Region>) {}
    fn stopped(&self, _: &raftstore::Error) {}
}

/// These tests run no transactions, so every read timestamp check passes.
impl Commits for NoopHooks {
    fn check_read_ts(&self, _: &KeyRange, _: TimeStamp) -> bool {
        true
    }
}

fn dir(name: &str) -> PathBuf {
    Path::new("/store").join(name)
}

/// A running store with its handle and engine.
struct Node {
    shell: StoreShell<OldValue, ChannelWaiter>,
    handle: Arc<Handle>,
    engine: Arc<stalls::StallingEngine>,
}

struct Cluster {
    network: Arc<Network>,
    nodes: BTreeMap<StoreId, Node>,
    disks: BTreeMap<StoreId, (SimFs, Arc<MemoryEngine>)>,
}

impl Cluster {
    fn new(stores: u64) -> Cluster {
        let member =
            |id: u64| Peer { id: PeerId(id), store_id: StoreId(id), role: PeerRole::Voter };
        let region = Region {
            id: RegionId(1),
            range: KeyRange::all(),
            epoch: RegionEpoch::FIRST,
            peers: (1..=stores).map(member).collect(),
        };

        let mut cluster =
            Cluster { network: Arc::default(), nodes: BTreeMap::new(), disks: BTreeMap::new() };
        for id in 1..=stores {
            let engine = MemoryEngine::with_journal();
            store::bootstrap(&engine, std::slice::from_ref(&region)).unwrap();
            let fs = SimFs::new();
            fs.create_dir_all(Path::new("/store")).unwrap();
            fs.sync_dir(Path::new("/")).unwrap();
            cluster.disks.insert(StoreId(id), (fs, Arc::new(engine)));
            cluster.start(StoreId(id));
        }
        cluster
    }

    fn start(&mut self, id: StoreId) {
        let (fs, engine) = self.disks[&id].clone();
        let engine = Arc::new(stalls::StallingEngine::new(engine));
        let shared: Arc<dyn Fs> = Arc::new(fs.clone());
        let (log, log_writer) = RaftLog::open(
            Arc::clone(&shared),
            &dir("raft"),
            &raft_log::Options { segment_bytes: 1 << 20, ..Default::default() },
        )
        .unwrap();

        let snapshots = Snapshots::open(shared, &dir("snapshots"), engine.clone()).unwrap();
        let parts = Parts {
            engine: Arc::clone(&engine) as Arc<dyn Engine>,
            log,
            log_writer,
            snapshots: snapshots.clone(),
            machine: KvMachine,
            transport: Arc::new(Link { network: Arc::clone(&self.network), store_id: id }),
            events: Arc::new(NoopHooks),
            commits: Arc::new(NoopHooks),
            clock: Arc::new(RealClock::new()),
            rng: Rng::new(id.0),
        };
        let options = Options {
            config: StoreConfig::new(id),
            tick: Duration::from_millis(10),
            key_encoding: Arc::new(|| KeyEncoding::Raw),
            disk_space: Arc::new(DiskSpace::default),
        };

        let shell = StoreShell::start(options, parts).unwrap();
        let handle = Arc::new(shell.handle().clone());
        self.network.stores.lock().insert(id, (Arc::downgrade(&handle), snapshots));
        self.nodes.insert(id, Node { shell, handle, engine });
    }

    fn stop(&mut self, id: StoreId) {
        let Node { shell, handle, .. } = self.nodes.remove(&id).unwrap();
        self.network.stores.lock().remove(&id);
        drop(handle);
        shell.stop();
    }

    /// Waits until the region containing `key` has a leader, and returns the leader's store and
    /// view.
    fn leader(&self, key: &[u8]) -> (StoreId, PeerView) {
        let find_leader = |(id, node): (&StoreId, &Node)| {
            let mut views = node.handle.views().all().into_iter();
            let view = views.find(|view| view.region.range.contains(key))?;
            (view.leader?.id == view.peer_id).then_some((*id, view))
        };
        let probe = || self.nodes.iter().find_map(find_leader);
        eventually_blocking("the region has a leader", probe, Option::is_some).unwrap()
    }

    /// Sends a request to the leader, and retries until it succeeds.
    fn request(&self, key: &[u8], kind: impl Fn(&Region) -> RequestKind) -> (StoreId, Outcome) {
        let attempt = || {
            let (store, view) = self.leader(key);
            let (sender, outcome) = channel();
            let region = &view.region;
            self.nodes[&store].handle.request(
                region.id,
                region.epoch,
                kind(region),
                ChannelWaiter(sender),
            );
            (store, outcome.recv_timeout(RESPONSE_TIMEOUT).unwrap())
        };
        eventually_blocking("the request succeeds", attempt, |(_, outcome)| {
            !matches!(outcome, Outcome::Responded(Err(_)))
        })
    }

    fn put(&self, key: &str, value: &str) {
        let bytes = Bytes::copy_from_slice(key.as_bytes());
        self.request(key.as_bytes(), |_| RequestKind::Write {
            first: bytes.clone(),
            last: bytes.clone(),
            command: command(&[put(key, value)]),
            term: None,
            unlogged_locks: Vec::new(),
            is_urgent: false,
        });
    }

    fn get_by_read_index(&self, key: &str) -> Option<Bytes> {
        let (store, _) =
            self.request(key.as_bytes(), |_| RequestKind::Read { replica_read: false });
        self.value(&*self.nodes[&store].engine.snapshot().unwrap(), key)
    }

    /// Waits until a store holds a valid lease for `key`, and reads the key locally on that store.
    fn get_by_lease(&self, key: &str) -> Option<Bytes> {
        let read_on = |node: &Node| {
            let views = node.handle.views();
            let read_stamp = views.read_stamp();
            let snapshot = node.engine.snapshot().unwrap();
            let view = views.at(key.as_bytes())?;
            let is_lease_valid = views.check(view.region.id, read_stamp, |_, is_valid| is_valid)?;
            is_lease_valid.then(|| self.value(&*snapshot, key))
        };

        let probe = || self.nodes.values().find_map(read_on);
        eventually_blocking("a store has a lease", probe, Option::is_some).unwrap()
    }

    fn value(&self, snapshot: &dyn Snapshot, key: &str) -> Option<Bytes> {
        snapshot.get(ColumnFamily::from(Cf::Default), key.as_bytes()).unwrap()
    }
}

#[test]
fn writes_survive_repeated_leader_loss() {
    let mut cluster = Cluster::new(3);
    for round in 0..3 {
        for n in 0..20 {
            cluster.put(&format!("k{n}"), &format!("{round}"));
        }
        let (leader, _) = cluster.leader(b"k");
        cluster.stop(leader);
        for n in 0..20 {
            let key = format!("k{n}");
            let value = Some(Bytes::from(format!("{round}")));
            assert_eq!(cluster.get_by_read_index(&key), value, "round {round}");
            assert_eq!(cluster.get_by_lease(&key), value, "round {round}");
        }
        cluster.start(leader);
    }
}

#[test]
fn single_store_serves_lease_reads_and_recovers() {
    let mut cluster = Cluster::new(1);
    cluster.put("a", "1");
    assert_eq!(cluster.get_by_lease("a"), Some(Bytes::from_static(b"1")));
    cluster.stop(StoreId(1));
    // Crash the engine. Applied writes that were not fsynced must be replayed from the Raft log.
    let (fs, engine) = cluster.disks[&StoreId(1)].clone();
    let engine = Arc::new(engine.crash(&mut Rng::new(1)));
    cluster.disks.insert(StoreId(1), (fs, engine));
    cluster.start(StoreId(1));
    assert_eq!(cluster.get_by_read_index("a"), Some(Bytes::from_static(b"1")));
}

#[test]
fn idle_store_frees_its_log() {
    let cluster = Cluster::new(1);
    let value = "v".repeat(100 << 10);
    for _ in 0..50 {
        cluster.put("a", &value);
    }

    let (fs, _) = &cluster.disks[&StoreId(1)];
    let files = || fs.list(&dir("raft")).unwrap();
    eventually_blocking("only the open segment remains", files, |files| files.len() == 1);
}

#[test]
fn both_regions_serve_after_split() {
    let cluster = Cluster::new(3);
    cluster.put("a", "1");
    cluster.put("m", "2");

    cluster.request(b"a", |region| RequestKind::Split {
        children: vec![raftstore::SplitChild {
            start: Bytes::from_static(b"m"),
            region_id: RegionId(2),
            peer_ids: region.peers.iter().map(|peer| PeerId(peer.id.0 + 10)).collect(),
        }],
    });

    cluster.put("z", "3");
    for (key, value) in [("a", "1"), ("m", "2"), ("z", "3")] {
        assert_eq!(cluster.get_by_lease(key), Some(Bytes::from_static(value.as_bytes())));
    }

    let (_, view) = cluster.leader(b"z");
    assert_eq!((view.region.id, view.region.range.start.as_ref()), (RegionId(2), &b"m"[..]));
    assert_eq!(view.region.epoch.version, 2);

    let node = cluster.nodes.values().next().unwrap();
    let snapshot = node.engine.snapshot().unwrap();
    assert!(
        check_read(&*snapshot, RegionId(2), 1, u64::MAX).is_err(),
        "a read with a stale epoch version should be rejected"
    );
}

#[test]
fn read_is_rejected_if_snapshot_has_later_term() {
    let cluster = Cluster::new(3);
    cluster.put("a", "1");
    let (leader, view) = cluster.leader(b"a");
    let snapshot = cluster.nodes[&leader].engine.snapshot().unwrap();
    let id = view.region.id;
    let version = view.region.epoch.version;
    let term = raftstore::state::apply_state(&*snapshot, id).unwrap().unwrap().term;
    assert!(check_read(&*snapshot, id, version, term).is_ok());
    let error = check_read(&*snapshot, id, version, term - 1).unwrap_err().unwrap();
    assert_eq!(error, RegionError::NotLeader { region: id, leader: None });
}
