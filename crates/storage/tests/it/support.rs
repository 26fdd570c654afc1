//! A standalone test store with a simulated disk for its Raft log and a manual clock, plus helpers
//! for building request contexts.
//!
//! The store runs the same threads as in production. It never ticks on its own, so nothing happens
//! unless a test triggers it.

pub(crate) mod planned;

use std::{
    future::Future,
    path::{Path, PathBuf},
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
    thread::{self, Thread},
    time::Duration,
};

use engine::{Engine, MemoryEngine};
use raft_log::RaftLog;
use raftstore::{
    RegionReport, StoreConfig, StoreMessage,
    shell::{Events, Transport},
    snapshot::{Sending, Snapshots},
    store::DiskSpace,
};
use runtime::{
    Clock, Fs, Rng,
    sim::{SimClock, SimFs},
};
use storage::{
    ChangeBudget, Error, KvPair, RawScan, Replication, Result, Storage, StorageOptions, StoreIdent,
    View, identity,
};
use types::{
    ApiMode, ApiVersion, Bytes, ClusterId, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch,
    RegionId, RequestContext, StoreId,
    changes::{Outcome, Request},
    key,
    sync::Mutex,
};

/// The wall clock time at the start of every test, in Unix seconds.
pub(crate) const START_TIME_S: u64 = 1_000_000;

/// A tick interval that is longer than any test, even if the test advances the clock.
const TICK_INTERVAL: Duration = Duration::from_secs(1 << 32);

/// The store's ID. Its regions have the IDs 10, 20, …, and their peers have the IDs 11, 21, ….
const STORE: StoreId = StoreId(1);

/// A standalone store under test.
#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) storage: Storage,
    pub(crate) engine: Arc<dyn Engine>,
    /// The simulated disk that holds the Raft log.
    pub(crate) disk: SimFs,
    pub(crate) clock: Arc<SimClock>,
    pub(crate) api: ApiMode,
    /// The event listener, which collects the fatal errors that the store reports.
    pub(crate) events: Arc<Standalone>,
    disk_space: Arc<Mutex<DiskSpace>>,
}

impl Store {
    /// Creates a store with an in-memory engine.
    pub(crate) fn new(api: ApiMode) -> Store {
        Store::with(api, Arc::new(MemoryEngine::new()), StorageOptions::default())
    }

    /// Bootstraps and opens a store on an empty engine.
    pub(crate) fn with(api: ApiMode, engine: Arc<dyn Engine>, options: StorageOptions) -> Store {
        let ident = StoreIdent { cluster_id: ClusterId(7), store_id: STORE, api };
        identity::bootstrap(&*engine, &ident, &initial_regions(api)).unwrap();
        let clock = Arc::new(SimClock::new(Duration::from_secs(START_TIME_S)));
        Store::open(engine, SimFs::new(), clock, options)
    }

    /// Opens a store that was already bootstrapped.
    pub(crate) fn open(
        engine: Arc<dyn Engine>,
        disk: SimFs,
        clock: Arc<SimClock>,
        options: StorageOptions,
    ) -> Store {
        let fs = Arc::new(disk.clone());
        Store::open_in(Path::new("/"), fs, engine, disk, clock, options).unwrap()
    }

    /// Opens a store in a directory on the real file system, and bootstraps it if needed.
    #[cfg(target_os = "linux")]
    pub(crate) fn open_on_disk(dir: &Path) -> Result<Store> {
        let options = engine::Options { memtable_bytes: 64 << 10, ..engine::Options::default() };
        let engine = engine::open(engine::Kind::Lsm, &dir.join("engine"), &options)?;
        if identity::load(&*engine)?.is_none() {
            let ident = StoreIdent { cluster_id: ClusterId(7), store_id: STORE, api: ApiMode::V1 };
            identity::bootstrap(&*engine, &ident, &initial_regions(ApiMode::V1))?;
        }
        let clock = Arc::new(SimClock::new(Duration::from_secs(START_TIME_S)));
        let fs = Arc::new(runtime::real::RealFs::new());
        let options = StorageOptions::default();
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
        let (log, log_writer) = opened.map_err(startup_error)?;

        let events = Arc::new(Standalone::default());
        let disk_space = Arc::new(Mutex::new(DiskSpace::default()));
        let replication = Replication {
            config: StoreConfig::new(STORE),
            tick: TICK_INTERVAL,
            log,
            log_writer,
            snapshots: Snapshots::open(fs, &dir.join("snapshots"), engine.clone())
                .map_err(startup_error)?,
            transport: events.clone(),
            events: events.clone(),
            rng: Rng::new(1),
            disk_space: {
                let disk_space = Arc::clone(&disk_space);
                Arc::new(move || *disk_space.lock())
            },
        };

        let dyn_clock = clock.clone() as Arc<dyn Clock>;
        let storage = Storage::open(engine.clone(), dyn_clock, replication, options)?;
        let api = storage.ident().api;
        Ok(Store { storage, engine, disk, clock, api, events, disk_space })
    }

    /// Returns a correctly routed request context for `user_key`.
    pub(crate) fn context(&self, user_key: &[u8]) -> RequestContext {
        let (stored, api_version) = match self.api {
            ApiMode::V1 | ApiMode::V1Ttl => (Bytes::copy_from_slice(user_key), ApiVersion::V1),
            ApiMode::V2 => (key::encode(user_key), ApiVersion::V2),
        };
        let region = self.storage.region_at(&stored).expect("some region should contain the key");
        RequestContext {
            region_id: region.id,
            epoch: Some(region.epoch),
            peer_id: region.peers[0].id,
            store_id: STORE,
            api_version,
            ..RequestContext::default()
        }
    }

    /// Sets the reported free disk space. Advances the clock by one tick, so that the store sees
    /// the change before the next request.
    pub(crate) fn set_disk_space(&self, disk_space: DiskSpace) {
        *self.disk_space.lock() = disk_space;
        self.clock.advance(TICK_INTERVAL);
    }

    /// Blocks Raft log fsyncs, so that subsequent proposals queue up as one batch.
    pub(crate) fn block_syncs(&self) {
        self.disk.hold_syncs();
    }

    /// Polls `future` once, unblocks fsyncs and waits for the result. Commands that the first poll
    /// proposes join the batch that is already queued.
    pub(crate) fn release_and_wait<F: Future>(&self, future: F) -> F::Output {
        let mut future = pin!(future);
        let polled = future.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        self.disk.release_syncs();
        match polled {
            Poll::Ready(output) => output,
            Poll::Pending => block_on(future),
        }
    }

    /// Serves the polls of a change feed request one after another.
    pub(crate) fn changes(&self, request: &Request) -> Vec<Result<Outcome>> {
        let mut budget = ChangeBudget::new(request);
        let serve = |poll| {
            let view = self.release_and_wait(self.storage.change_view(request.key_mode, poll))?;
            view.read(poll, &mut budget)
        };
        request.polls.iter().map(serve).collect()
    }

    /// Sets a key in the `default` column family.
    pub(crate) fn put(&self, key: &str, value: &str) {
        let ctx = self.context(key.as_bytes());
        self.storage.raw_put(&ctx, "", bytes(key), bytes(value), 0).wait().unwrap();
    }

    /// Gets a key from the `default` column family.
    pub(crate) fn get(&self, key: &str) -> Option<Bytes> {
        self.read(key, |view, ctx| view.raw_get(ctx, "", key.as_bytes()))
    }

    /// Returns all pairs in the `default` column family. The store must have a single region.
    pub(crate) fn all(&self) -> Vec<KvPair> {
        let scan = RawScan { limit: 10_000, ..RawScan::default() };
        self.read("", |view, ctx| view.raw_scan(ctx, &scan))
    }

    /// Runs `read`, and falls back to a read index as the RPC service does. The fallback is needed
    /// right after startup, when the leader may still be applying its log.
    fn read<T>(&self, key: &str, read: impl Fn(&View, &RequestContext) -> Result<T>) -> T {
        let ctx = self.context(key.as_bytes());
        match read(&self.storage.view().unwrap(), &ctx) {
            Err(Error::LeaseExpired) => {
                read(&block_on(self.storage.view_by_index(&ctx)).unwrap(), &ctx).unwrap()
            }
            result => result.unwrap(),
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // Unblock fsyncs so that the store's threads can exit, even if the test has failed.
        self.disk.release_syncs();
    }
}

fn initial_regions(api: ApiMode) -> Vec<Region> {
    let first = |(range, n): (KeyRange, u64)| Region {
        id: RegionId(10 * n),
        range,
        epoch: RegionEpoch::FIRST,
        peers: vec![Peer { id: PeerId(10 * n + 1), store_id: STORE, role: PeerRole::Voter }],
    };
    identity::bootstrap_ranges(api).into_iter().zip(1..).map(first).collect()
}

/// Wraps a startup error as an engine I/O error, since tests do not care which component failed.
fn startup_error(error: impl std::fmt::Display) -> Error {
    let operation = "start";
    let path = PathBuf::new();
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

/// The transport and event listener of a standalone store, which has no peers and no scheduler.
/// Collects the store's fatal errors.
#[derive(Debug, Default)]
pub(crate) struct Standalone(Mutex<Vec<String>>);

impl Standalone {
    /// Returns the reported fatal errors in order.
    pub(crate) fn errors(&self) -> Vec<String> {
        self.0.lock().clone()
    }
}

impl Transport for Standalone {
    fn send(&self, messages: Vec<StoreMessage>) {
        panic!("unexpected messages from a standalone store: {messages:?}");
    }

    fn send_snapshot(&self, message: Box<StoreMessage>, _: Sending) {
        panic!("unexpected snapshot from a standalone store: {message:?}");
    }
}

impl Events for Standalone {
    fn report(&self, _: RegionReport) {}
    fn fetch_region(&self, _: RegionId, _: Bytes) {}
    fn ask_split(&self, _: Region, _: Vec<Bytes>) {}
    fn report_split(&self, _: Vec<Region>) {}

    fn stopped(&self, error: &raftstore::Error) {
        self.0.lock().push(error.to_string());
    }
}

/// Converts a string to bytes.
pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Creates a key-value pair from strings.
pub(crate) fn pair(key: &str, value: &str) -> KvPair {
    KvPair { key: bytes(key), value: bytes(value) }
}
