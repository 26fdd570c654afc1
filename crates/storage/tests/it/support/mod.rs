//! A store to test, alone in its cluster: an engine, a simulated disk for its log, a clock that stands still, and contexts
//! that fit.
//!
//! Its threads are those of every store. They get no ticks, so that nothing happens but what a test asks for.

pub(crate) mod planned;

use std::{
    future::Future,
    path::{Path, PathBuf},
    pin::pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
    time::Duration,
};

use engine::{Engine, MemoryEngine};
use raft_log::RaftLog;
use raftstore::{
    RegionReport, StoreConfig, StoreMessage,
    shell::{Events, Transport},
    snapshot::{Descriptor, Snapshots},
    store::DiskRoom,
};
use runtime::{
    Clock, Fs, Rng,
    real::RealFs,
    sim::{SimClock, SimFs},
};
use storage::{
    Error, KvPair, RawScan, Replication, Result, Storage, StorageOptions, StoreIdent, View,
    identity,
};
use types::{
    ApiMode, ApiVersion, Bytes, ClusterId, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch,
    RegionId, RequestContext, StoreId, key,
};

/// The date at which every test begins, in seconds since 1970.
pub(crate) const BEGIN_S: u64 = 1_000_000;

/// Longer than any test lasts, also by the clocks that tests advance.
const NO_TICKS: Duration = Duration::from_secs(1 << 32);

/// The store's id. Regions are numbered 10, 20, …, their peers 11, 21, ….
const STORE: StoreId = StoreId(1);

/// A store.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) storage: Storage,
    pub(crate) engine: Arc<dyn Engine>,
    /// Has the log.
    pub(crate) disk: SimFs,
    pub(crate) clock: Arc<SimClock>,
    pub(crate) api: ApiMode,
    /// Why it has stopped, as often as it was said.
    pub(crate) stops: Arc<Alone>,
    room: Arc<Mutex<DiskRoom>>,
}

impl Store {
    /// A new store in memory.
    pub(crate) fn new(api: ApiMode) -> Store {
        Store::with(api, Arc::new(MemoryEngine::new()), StorageOptions::default())
    }

    /// A new store on an empty engine.
    pub(crate) fn with(api: ApiMode, engine: Arc<dyn Engine>, options: StorageOptions) -> Store {
        let ident = StoreIdent { cluster_id: ClusterId(7), store_id: STORE, api };
        identity::bootstrap(&*engine, &ident, &first_regions(api)).unwrap();
        let clock = Arc::new(SimClock::new(Duration::from_secs(BEGIN_S)));
        Store::open(engine, SimFs::new(), clock, options)
    }

    /// A store that was there before.
    pub(crate) fn open(
        engine: Arc<dyn Engine>,
        disk: SimFs,
        clock: Arc<SimClock>,
        options: StorageOptions,
    ) -> Store {
        let fs = Arc::new(disk.clone());
        Store::open_in(Path::new("/"), fs, engine, disk, clock, options).unwrap()
    }

    /// The one in a folder of the machine, made if it is not there.
    pub(crate) fn on_machine(kind: engine::Kind, dir: &Path) -> Result<Store> {
        let options = engine::Options { memtable_bytes: 64 << 10, ..engine::Options::default() };
        let engine = engine::open(kind, &dir.join("engine"), &options)?;
        if identity::load(&*engine)?.is_none() {
            let ident = StoreIdent { cluster_id: ClusterId(7), store_id: STORE, api: ApiMode::V1 };
            identity::bootstrap(&*engine, &ident, &first_regions(ApiMode::V1))?;
        }
        let clock = Arc::new(SimClock::new(Duration::from_secs(BEGIN_S)));
        let (fs, options) = (Arc::new(RealFs::new()), StorageOptions::default());
        Store::open_in(dir, fs, engine, SimFs::new(), clock, options)
    }

    fn open_in(
        dir: &Path,
        fs: Arc<dyn Fs>,
        engine: Arc<dyn Engine>,
        disk: SimFs,
        clock: Arc<SimClock>,
        options: StorageOptions,
    ) -> Result<Store> {
        let log_options = raft_log::Options::in_memory();
        let opened = RaftLog::open(Arc::clone(&fs), &dir.join("raft"), &log_options);
        let (log, log_writer) = opened.map_err(failed)?;
        let stops = Arc::new(Alone::default());
        let room = Arc::new(Mutex::new(DiskRoom::default()));
        let replication = Replication {
            config: StoreConfig::new(STORE),
            tick: NO_TICKS,
            log,
            log_writer,
            snapshots: Snapshots::open(fs, &dir.join("snapshots")).map_err(failed)?,
            transport: stops.clone(),
            events: stops.clone(),
            rng: Rng::new(1),
            disk_room: {
                let room = Arc::clone(&room);
                Arc::new(move || *room.lock().unwrap())
            },
        };
        let shown = clock.clone() as Arc<dyn Clock>;
        let storage = Storage::open(engine.clone(), shown, replication, options)?;
        let api = storage.ident().api;
        Ok(Store { storage, engine, disk, clock, api, stops, room })
    }

    /// The context of a client that knows where `user_key` is.
    pub(crate) fn context(&self, user_key: &[u8]) -> RequestContext {
        let (stored, api_version) = match self.api {
            ApiMode::V1 | ApiMode::V1Ttl => (Bytes::copy_from_slice(user_key), ApiVersion::V1),
            ApiMode::V2 => (key::encode(user_key), ApiVersion::V2),
        };
        let region = self.storage.region_at(&stored).expect("regions cover every key");
        RequestContext {
            region_id: region.id,
            epoch: Some(region.epoch),
            peer_id: region.peers[0].id,
            store_id: STORE,
            api_version,
            ..RequestContext::default()
        }
    }

    /// Says what the disk has room for: the store sees it before the next request.
    pub(crate) fn set_room(&self, room: DiskRoom) {
        *self.room.lock().unwrap() = room;
        self.clock.advance(NO_TICKS);
    }

    /// Keeps the log from being synced: what is proposed from now on waits together.
    pub(crate) fn hold(&self) {
        self.disk.hold_syncs();
    }

    /// Polls `future` once, lets go what was held, and waits. What the future proposes at once waits with the others.
    pub(crate) fn settle<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        let polled = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        self.disk.release_syncs();
        match polled {
            Poll::Ready(output) => output,
            Poll::Pending => block_on(future),
        }
    }

    /// Puts in the column family default.
    pub(crate) fn put(&self, key: &str, value: &str) {
        let ctx = self.context(key.as_bytes());
        self.storage.raw_put(&ctx, "", bytes(key), bytes(value), 0).wait().unwrap();
    }

    /// Gets from the column family default.
    pub(crate) fn get(&self, key: &str) -> Option<Bytes> {
        self.read(key, |view, ctx| view.raw_get(ctx, "", key.as_bytes()))
    }

    /// Every pair of the column family default, where there is one region.
    pub(crate) fn all(&self) -> Vec<KvPair> {
        let scan = RawScan { limit: 10_000, ..RawScan::default() };
        self.read("", |view, ctx| view.raw_scan(ctx, &scan))
    }

    /// Reads as a service does: right after a start a leader may still have to apply what it finds in its log.
    fn read<T>(&self, key: &str, read: impl Fn(&View, &RequestContext) -> Result<T>) -> T {
        let ctx = self.context(key.as_bytes());
        match read(&self.storage.view().unwrap(), &ctx) {
            Err(Error::LeaseLapsed) => {
                read(&block_on(self.storage.view_by_index(&ctx)).unwrap(), &ctx).unwrap()
            }
            answer => answer.unwrap(),
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // Its threads end with it, also when a test has failed meanwhile.
        self.disk.release_syncs();
    }
}

fn first_regions(api: ApiMode) -> Vec<Region> {
    let first = |(range, n): (KeyRange, u64)| Region {
        id: RegionId(10 * n),
        range,
        epoch: RegionEpoch::FIRST,
        peers: vec![Peer { id: PeerId(10 * n + 1), store_id: STORE, role: PeerRole::Voter }],
    };
    identity::bootstrap_ranges(api).into_iter().zip(1..).map(first).collect()
}

/// A disk that refuses is all the same to a test, whoever met it.
fn failed(error: impl std::fmt::Display) -> Error {
    let (operation, path) = ("start", PathBuf::new());
    let source = Arc::new(std::io::Error::other(error.to_string()));
    Error::Engine(engine::Error::Io { operation, path, source })
}

/// Blocks this thread until `future` is ready.
fn block_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut cx = Context::from_waker(&waker);
    loop {
        match future.as_mut().poll(&mut cx) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Unpark>) {
        self.0.unpark();
    }
}

/// There are no other stores, and no scheduler. Remembers why the store has stopped.
#[derive(Debug, Default)]
pub(crate) struct Alone(Mutex<Vec<String>>);

impl Alone {
    /// What was said, in order.
    pub(crate) fn said(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }
}

impl Transport for Alone {
    fn send(&self, messages: Vec<StoreMessage>) {
        panic!("a message to nobody: {messages:?}");
    }

    fn send_snapshot(&self, message: Box<StoreMessage>, _: Descriptor, _: PathBuf) {
        panic!("a snapshot for nobody: {message:?}");
    }
}

impl Events for Alone {
    fn report(&self, _: RegionReport) {}
    fn ask_region(&self, _: RegionId) {}
    fn ask_split(&self, _: Region, _: Vec<Bytes>) {}
    fn was_split(&self, _: Vec<Region>) {}

    fn stopped(&self, error: &raftstore::Error) {
        self.0.lock().unwrap().push(error.to_string());
    }
}

/// `text` as bytes.
pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// A pair of texts.
pub(crate) fn pair(key: &str, value: &str) -> KvPair {
    KvPair { key: bytes(key), value: bytes(value) }
}
