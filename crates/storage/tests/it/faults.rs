//! Tests a store's guarantees with slow, failing or corrupt disks, under overload, and during
//! shutdown.

use std::{
    future::Future,
    io,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, Wake, Waker},
};

use engine::{Engine, WriteBatch};
use raftstore::store::DiskSpace;
use runtime::Rng;
use storage::{Error, KeyModePinner, PinKeyModeFuture, Proposal, Result, StorageOptions};
use testkit::eventually_blocking;
use txn::commands::{
    BatchRollback, Commit, Mutation, MutationOp, PessimisticKey, PessimisticLock, Prewrite,
    TxnHeartBeat,
};
use types::{
    ApiMode, Bytes, Cf, ErrorClass, KeyMode, RegionError, RequestContext, TimeStamp, limits,
    sync::Mutex,
};

use crate::support::{
    Store, bytes, pair,
    planned::{Outcome, PlannedEngine},
};

/// A store whose engine and disk support fault injection.
struct FaultyStore {
    store: Store,
    engine: Arc<PlannedEngine>,
    ctx: RequestContext,
}

impl FaultyStore {
    fn new(api: ApiMode) -> FaultyStore {
        let engine = PlannedEngine::new();
        let store = Store::with(api, engine.clone(), StorageOptions::default());
        let ctx = store.context(b"k");
        FaultyStore { store, engine, ctx }
    }

    fn propose(&self, key: &str, value: &str) -> Proposal<()> {
        self.store.storage.raw_put(&self.ctx, "", bytes(key), bytes(value), 0)
    }

    /// Proposes a write whose fsync blocks until [`Store::release_and_wait`] is called.
    fn propose_and_hold(&self, key: &str, value: &str) -> Proposal<()> {
        self.store.block_syncs();
        let proposal = self.propose(key, value);
        self.store.disk.wait_for_held_sync();
        proposal
    }

    fn get(&self, key: &str) -> Result<Option<Bytes>> {
        self.store.storage.view()?.raw_get(&self.ctx, "", key.as_bytes())
    }

    /// Asserts that the store has stopped and rejects all reads and writes.
    fn assert_stopped(&self) {
        let storage = &self.store.storage;
        // Join the store's threads first, because they report the failure only after they have
        // completed all pending requests.
        storage.shutdown();
        assert!(matches!(storage.stopped(), Some(engine::Error::Poisoned { .. })));
        assert_rejected(self.propose("later", "x").wait());
        assert_rejected(storage.raw_delete(&self.ctx, "", bytes("later")).wait());
        let read = self.get("later");
        assert!(matches!(read, Err(Error::Engine(engine::Error::Poisoned { .. }))), "{read:?}");
        let errors = self.store.events.errors();
        assert_eq!(errors.len(), 1, "the failure should be reported exactly once: {errors:?}");
    }

    /// Simulates a power loss and restarts the store without faults.
    fn restart(&self) -> Store {
        self.store.storage.shutdown();
        let mut rng = Rng::new(1);
        let engine = self.engine.memory.crash(&mut rng);
        let disk = self.store.disk.crash(&mut rng);
        let clock = self.store.clock.clone();
        Store::open(Arc::new(engine), disk, clock, StorageOptions::default())
    }
}

fn poll<T>(proposal: &mut Proposal<T>) -> Poll<Result<T>>
where
    Proposal<T>: Future<Output = Result<T>>,
{
    Pin::new(proposal).poll(&mut Context::from_waker(Waker::noop()))
}

/// Asserts a definite, retryable failure, meaning that the write was not applied.
#[track_caller]
fn assert_rejected<T: std::fmt::Debug>(result: Result<T>) {
    let error = result.expect_err("the request should be rejected");
    assert!(matches!(error.class(), ErrorClass::BackOff | ErrorClass::Reroute), "{error}");
}

#[track_caller]
fn assert_undetermined<T: std::fmt::Debug>(result: Result<T>) {
    let error = result.expect_err("the outcome should be undetermined");
    assert_eq!(error.class(), ErrorClass::Undetermined, "{error}");
}

#[test]
fn write_is_not_acknowledged_or_visible_before_fsync() {
    let faulty = FaultyStore::new(ApiMode::V1);
    faulty.store.put("a", "old");
    let mut proposal = faulty.propose_and_hold("a", "new");
    assert!(poll(&mut proposal).is_pending());
    assert_eq!(
        faulty.get("a").unwrap(),
        Some(bytes("old")),
        "a read must not see a write that a crash could lose"
    );
    faulty.store.release_and_wait(proposal).unwrap();
    assert_eq!(faulty.get("a").unwrap(), Some(bytes("new")));
}

#[test]
fn writes_queued_during_fsync_share_the_next_one() {
    const WRITES: u64 = 500;
    let faulty = FaultyStore::new(ApiMode::V1);
    faulty.store.put("a", "1");
    let syncs = faulty.store.disk.syncs();
    let before = faulty.store.storage.statistics();

    let first = faulty.propose_and_hold("first", "x");
    let queued: Vec<_> = (0..WRITES).map(|n| faulty.propose(&format!("key {n}"), "x")).collect();
    assert_eq!(faulty.store.storage.statistics().waiting, WRITES);
    faulty.store.release_and_wait(first).unwrap();
    for proposal in queued {
        proposal.wait().unwrap();
    }

    assert_eq!(faulty.store.disk.syncs(), syncs + 2);
    let after = faulty.store.storage.statistics();
    assert_eq!((after.groups - before.groups, after.syncs - before.syncs), (2, 2));
    assert_eq!((after.commands - before.commands, after.waiting), (WRITES + 1, 0));
    assert_eq!(
        after.group_sizes.buckets[9], 1,
        "expected one group of 256 to 511 entries: {:?}",
        after.group_sizes
    );
}

#[test]
fn apply_writes_bounded_engine_batches() {
    const VALUE_BYTES: usize = 1 << 20;
    let faulty = FaultyStore::new(ApiMode::V1);
    let first = faulty.propose_and_hold("first", "x");
    let value = "v".repeat(VALUE_BYTES);
    let queued: Vec<_> = (0..20).map(|n| faulty.propose(&format!("key {n}"), &value)).collect();
    faulty.store.release_and_wait(first).unwrap();
    for proposal in queued {
        proposal.wait().unwrap();
    }
    let largest = faulty.engine.largest_batch.load(Ordering::Relaxed);
    // A batch may exceed the limit by the size of its last write.
    let limit = limits::WRITE_BATCH_BYTES_MAX + 2 * VALUE_BYTES;
    assert!(
        largest > VALUE_BYTES && largest < limit,
        "unexpected size of the largest batch: {largest} bytes"
    );
}

#[test]
fn nothing_is_acknowledged_after_failed_fsync() {
    let faulty = FaultyStore::new(ApiMode::V1);
    faulty.store.put("a", "old");
    let syncs = faulty.store.disk.syncs();
    faulty.store.disk.fail_sync(0);
    let in_sync = faulty.propose_and_hold("a", "new");
    let waiting: Vec<_> = (0..10).map(|_| faulty.propose("b", "x")).collect();

    // This write reached the log, but may or may not be durable.
    assert_undetermined(faulty.store.release_and_wait(in_sync));
    // These writes never reached the log, so they are rejected rather than undetermined.
    for proposal in waiting {
        assert_rejected(proposal.wait());
    }
    faulty.assert_stopped();
    assert_eq!(faulty.store.disk.syncs(), syncs + 1, "a failed fsync must not be retried");

    let found = faulty.restart();
    assert!([Some(bytes("old")), Some(bytes("new"))].contains(&found.get("a")));
    assert_eq!(found.get("b"), None);
}

#[test]
fn failed_engine_write_is_replayed_on_restart() {
    let faulty = FaultyStore::new(ApiMode::V1);
    faulty.store.put("a", "old");
    faulty.engine.memory.fail_next_write(io::ErrorKind::Other);
    assert_undetermined(faulty.propose("a", "new").wait());
    faulty.assert_stopped();
    assert_eq!(
        faulty.restart().get("a"),
        Some(bytes("new")),
        "the write should be replayed from the Raft log"
    );
}

#[test]
fn interrupted_destroy_range_is_undetermined() {
    let faulty = FaultyStore::new(ApiMode::V1);
    faulty.store.put("a", "1");
    faulty.engine.plan(&[Outcome::Success, Outcome::DiskFull]);
    let destroy = || faulty.store.storage.unsafe_destroy_range(Bytes::new(), Bytes::new()).wait();
    assert_undetermined(destroy());
    assert_eq!(faulty.get("a").unwrap(), None);
    destroy().unwrap();

    faulty.engine.memory.fail_next_sync(io::ErrorKind::Other);
    assert_undetermined(destroy());
    faulty.assert_stopped();
}

#[test]
fn corrupt_read_stops_store() {
    let faulty = FaultyStore::new(ApiMode::V1);
    faulty.store.put("a", "1");
    let view = faulty.store.storage.view().unwrap();
    faulty.engine.memory.corrupt_next_read();
    let error = view.raw_get(&faulty.ctx, "", b"a").unwrap_err();
    assert!(matches!(error, Error::Engine(engine::Error::Corrupt { .. })), "{error}");
    faulty.assert_stopped();
}

#[test]
fn undecodable_value_stops_store() {
    let faulty = FaultyStore::new(ApiMode::V1Ttl);
    let mut batch = WriteBatch::new();
    batch.put(Cf::Default, "a", "no flags \x7f");
    faulty.engine.write(batch).unwrap();
    let storage = &faulty.store.storage;
    let cas = storage.raw_compare_and_swap(&faulty.ctx, "", bytes("a"), None, None, 0);
    assert_undetermined(cas.wait());
    faulty.assert_stopped();
    assert!(storage.stopped().unwrap().to_string().contains("flags"));
}

#[test]
fn engine_panic_does_not_hang_requests() {
    let faulty = FaultyStore::new(ApiMode::V1);
    faulty.store.put("a", "1");
    faulty.engine.plan(&[Outcome::Panic]);
    assert_undetermined(faulty.propose("a", "2").wait());
    eventually_blocking("the store stops", || faulty.store.storage.stopped(), Option::is_some);
    assert_rejected(faulty.propose("later", "x").wait());
    faulty.store.storage.shutdown();
    assert_eq!(faulty.store.events.errors().len(), 1, "the panic should be reported once");
}

#[test]
fn shutdown_completes_pending_writes() {
    let faulty = FaultyStore::new(ApiMode::V1);
    let mut writes = vec![("first".to_owned(), faulty.propose_and_hold("first", "x"))];
    writes.extend((0..20).map(|n| {
        let key = format!("key {n}");
        let proposal = faulty.propose(&key, "x");
        (key, proposal)
    }));
    std::thread::scope(|scope| {
        scope.spawn(|| faulty.store.storage.shutdown());
        // This write races with shutdown. It may be accepted or rejected, but must not hang.
        writes.push(("late".to_owned(), faulty.propose("late", "x")));
        faulty.store.disk.release_syncs();
    });
    assert_rejected(faulty.propose("after", "x").wait());
    assert!(faulty.store.storage.stopped().is_none(), "a clean shutdown is not a failure");

    let found = faulty.restart();
    for (key, write) in writes {
        match write.wait() {
            Ok(()) => assert_eq!(found.get(&key), Some(bytes("x")), "{key} was acknowledged"),
            Err(error) if error.class() == ErrorClass::Undetermined => {}
            Err(_) => assert_eq!(found.get(&key), None, "{key} was rejected"),
        }
    }
}

#[test]
fn dropped_proposal_is_still_applied() {
    let faulty = FaultyStore::new(ApiMode::V1);
    drop(faulty.propose("a", "1"));
    faulty.store.put("b", "1");
    assert_eq!(faulty.get("a").unwrap(), Some(bytes("1")));
}

#[test]
fn full_queue_rejects_writes_and_recovers() {
    let faulty = FaultyStore::new(ApiMode::V1);
    let large = Bytes::from(vec![0; limits::VALUE_BYTES_MAX]);
    let put_large =
        || faulty.store.storage.raw_put(&faulty.ctx, "", bytes("large"), large.clone(), 0);
    let put_small = || faulty.propose("small", "x");
    let capacity = limits::WRITE_BYTES_WAITING_MAX / limits::VALUE_BYTES_MAX;
    let kinds: [(&dyn Fn() -> Proposal<()>, usize); 2] =
        [(&put_small, limits::WRITES_WAITING_MAX), (&put_large, capacity)];

    for (put, capacity) in kinds {
        let first = faulty.propose_and_hold("first", "x");
        let waiting: Vec<_> = (0..capacity).map(|_| put()).collect();
        let rejected = put().wait();
        assert!(
            matches!(rejected, Err(Error::Region(RegionError::ServerIsBusy { .. }))),
            "{rejected:?}"
        );

        faulty.store.release_and_wait(first).unwrap();
        for proposal in waiting {
            proposal.wait().unwrap();
        }
        put().wait().unwrap();
    }
}

/// A waker that counts its wakeups.
#[derive(Default)]
struct Counter(AtomicU64);

impl Wake for Counter {
    fn wake(self: Arc<Counter>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn batched_results_wake_latest_waker_once() {
    let faulty = FaultyStore::new(ApiMode::V1);
    let old = Arc::new(Counter::default());
    let new = Arc::new(Counter::default());
    let first = faulty.propose_and_hold("first", "x");
    let mut proposals: Vec<_> = (0..10).map(|_| faulty.propose("a", "1")).collect();

    for proposal in &mut proposals {
        for counter in [&old, &new, &new] {
            let waker = Waker::from(Arc::clone(counter));
            assert!(Pin::new(&mut *proposal).poll(&mut Context::from_waker(&waker)).is_pending());
        }
    }

    faulty.store.release_and_wait(first).unwrap();
    // When the first put returns, all earlier proposals have completed. When the second put
    // returns, their wakers have been woken too.
    faulty.store.put("a", "2");
    faulty.store.put("a", "3");
    assert_eq!((old.0.load(Ordering::SeqCst), new.0.load(Ordering::SeqCst)), (0, 1));
    assert!(proposals.iter_mut().all(|proposal| matches!(poll(proposal), Poll::Ready(Ok(())))));
}

#[test]
fn dropping_last_handle_stops_threads() {
    let faulty = FaultyStore::new(ApiMode::V1);
    faulty.store.put("a", "1");
    let engine = Arc::downgrade(&faulty.engine);
    drop(faulty);
    assert!(engine.upgrade().is_none(), "the engine should have been dropped");
}

/// A fake scheduler that does not pin the key mode until the test responds.
#[derive(Default)]
struct SlowPinner {
    state: Arc<Mutex<PinnerState>>,
}

#[derive(Default)]
struct PinnerState {
    pinned: Option<KeyMode>,
    waiting: Vec<Waker>,
}

impl SlowPinner {
    fn respond(&self, mode: KeyMode) {
        let mut state = self.state.lock();
        state.pinned = Some(mode);
        for waker in state.waiting.drain(..) {
            waker.wake();
        }
    }
}

impl KeyModePinner for SlowPinner {
    fn pin_key_mode(&self, _: KeyMode) -> PinKeyModeFuture {
        let state = self.state.clone();
        Box::pin(std::future::poll_fn(move |cx| {
            let mut state = state.lock();
            match state.pinned {
                Some(mode) => Poll::Ready(Ok(mode)),
                None => {
                    state.waiting.push(cx.waker().clone());
                    Poll::Pending
                }
            }
        }))
    }
}

fn store_with_pinner(engine: Arc<PlannedEngine>, pinner: Arc<SlowPinner>) -> Store {
    let options = StorageOptions { key_mode_pinner: Some(pinner), ..Default::default() };
    Store::with(ApiMode::V1, engine, options)
}

#[test]
fn first_writes_wait_for_key_mode_without_blocking_reads() {
    for (mode, accepted) in [(KeyMode::Raw, true), (KeyMode::Txn, false)] {
        let pinner = Arc::new(SlowPinner::default());
        let store = store_with_pinner(PlannedEngine::new(), pinner.clone());
        let ctx = store.context(b"a");
        let mut first = store.storage.raw_put(&ctx, "", bytes("a"), bytes("1"), 0);
        let mut second = store.storage.raw_batch_put(&ctx, "", vec![pair("b", "1")], &[]);
        assert!(poll(&mut first).is_pending() && poll(&mut second).is_pending());
        assert_eq!(store.storage.statistics().commands, 0, "nothing should be proposed yet");
        assert_eq!((store.get("a"), store.storage.key_mode()), (None, None));

        pinner.respond(mode);
        let results = [first.wait(), second.wait()];
        assert_eq!(store.storage.key_mode(), Some(mode));
        if accepted {
            for result in results {
                result.unwrap();
            }
            assert_eq!(store.all(), [pair("a", "1"), pair("b", "1")]);
        } else {
            for result in results {
                assert!(
                    matches!(result, Err(Error::KeyModeConflict { pinned: KeyMode::Txn, .. })),
                    "{result:?}"
                );
            }
            assert_eq!(store.all(), []);
        }
    }
}

#[test]
fn key_mode_is_persisted_before_first_write() {
    let engine = PlannedEngine::new();
    let pinner = Arc::new(SlowPinner::default());
    pinner.respond(KeyMode::Raw);
    let store = store_with_pinner(engine.clone(), pinner);
    let persisted_mode =
        || storage::identity::load(&*engine as &dyn Engine).unwrap().unwrap().key_mode;
    let ctx = store.context(b"a");
    let put = |key: &str| store.storage.raw_put(&ctx, "", bytes(key), bytes("1"), 0).wait();

    engine.plan(&[Outcome::DiskFull]);
    assert_eq!(put("a").unwrap_err().class(), ErrorClass::BackOff);
    assert_eq!((store.get("a"), persisted_mode()), (None, None));
    // The store now knows the key mode, but has not persisted it. The next write persists it.
    put("b").unwrap();
    assert_eq!(persisted_mode(), Some(KeyMode::Raw));
}

#[test]
fn almost_full_disk_allows_deletes_and_pending_transactions() {
    let store = Store::new(ApiMode::V2);
    let raw = "r\0\0\0k";
    let key = bytes("x\0\0\0k");
    let raw_ctx = store.context(raw.as_bytes());
    let ctx = store.context(&key);
    let allowed = |ctx: RequestContext| RequestContext { allowed_on_almost_full: true, ..ctx };

    let is_full = |error: Error| matches!(error, Error::Region(RegionError::DiskFull { .. }));
    let put = |ctx: RequestContext| {
        store.storage.raw_put(&ctx, "", bytes(raw), bytes("1"), 0).wait().map_err(is_full)
    };
    let delete = || store.storage.raw_delete(&raw_ctx, "", bytes(raw)).wait().map_err(is_full);
    let prewrite = |op, start_ts| Prewrite {
        mutations: vec![Mutation { op, key: key.clone(), ..Mutation::default() }],
        primary: key.clone(),
        start_ts: TimeStamp(start_ts),
        lock_ttl: 1000,
        ..Prewrite::default()
    };
    let keys = vec![key.clone()];
    let commit = |start_ts| Commit {
        keys: keys.clone(),
        start_ts: TimeStamp(start_ts),
        commit_ts: TimeStamp(start_ts + 1),
        ..Commit::default()
    };
    let roll_back = |start_ts| BatchRollback { keys: keys.clone(), start_ts: TimeStamp(start_ts) };

    assert_eq!(put(raw_ctx), Ok(()));
    write(&store, ctx, prewrite(MutationOp::Put, 10)).unwrap();

    store.set_disk_space(DiskSpace::Low);
    assert_eq!((put(raw_ctx), put(allowed(raw_ctx)), delete()), (Err(true), Ok(()), Ok(())));
    let primary = key.clone();
    let heartbeat = TxnHeartBeat {
        primary,
        start_ts: TimeStamp(10),
        advise_ttl: 2000,
        ..TxnHeartBeat::default()
    };
    write(&store, ctx, heartbeat).unwrap();
    write(&store, ctx, commit(10)).unwrap();
    assert!(is_full(write(&store, ctx, prewrite(MutationOp::Put, 20)).unwrap_err()));
    write(&store, allowed(ctx), prewrite(MutationOp::Put, 20)).unwrap();
    write(&store, ctx, roll_back(20)).unwrap();
    let lock = PessimisticLock {
        keys: vec![PessimisticKey { key: key.clone(), should_not_exist: false }],
        primary: key.clone(),
        start_ts: TimeStamp(25),
        for_update_ts: TimeStamp(25),
        ..PessimisticLock::default()
    };
    write(&store, ctx, lock).unwrap();
    write(&store, ctx, roll_back(25)).unwrap();
    write(&store, ctx, prewrite(MutationOp::Lock, 27)).unwrap();
    write(&store, ctx, roll_back(27)).unwrap();
    write(&store, ctx, prewrite(MutationOp::Del, 30)).unwrap();

    store.set_disk_space(DiskSpace::None);
    assert_eq!((put(allowed(raw_ctx)), delete()), (Err(true), Err(true)));
    assert!(is_full(write(&store, ctx, commit(30)).unwrap_err()));

    store.set_disk_space(DiskSpace::Sufficient);
    write(&store, ctx, commit(30)).unwrap();
    assert_eq!(put(raw_ctx), Ok(()));
}

#[test]
fn large_txn_writes_are_serialized_without_blocking_small_ones() {
    let store = Store::new(ApiMode::V2);
    let ctx = store.context(b"x\0\0\0k");
    let prewrite = |key: &str, value_bytes: usize| {
        let mutation =
            Mutation { key: bytes(key), value: vec![7; value_bytes].into(), ..Mutation::default() };
        let start_ts = TimeStamp(10);
        let lock_ttl = 1000;
        let primary = bytes(key);
        Prewrite { mutations: vec![mutation], primary, start_ts, lock_ttl, ..Prewrite::default() }
    };
    let proposed = || store.storage.statistics().commands;
    let mut cx = Context::from_waker(Waker::noop());
    let before = proposed();

    store.block_syncs();
    let mut first = pin!(store.storage.txn_write(&ctx, prewrite("x\0\0\0a", 2 << 20)));
    let mut second = pin!(store.storage.txn_write(&ctx, prewrite("x\0\0\0b", 2 << 20)));
    let mut small = pin!(store.storage.txn_write(&ctx, prewrite("x\0\0\0c", 1)));
    assert!(first.as_mut().poll(&mut cx).is_pending() && proposed() == before + 1);
    assert!(second.as_mut().poll(&mut cx).is_pending() && proposed() == before + 1);
    assert!(small.as_mut().poll(&mut cx).is_pending() && proposed() == before + 2);
    store.release_and_wait(first).unwrap().unwrap();
    store.release_and_wait(second).unwrap().unwrap();
    store.release_and_wait(small).unwrap().unwrap();
}

/// Executes a transactional command, and panics on a key error.
fn write<C: storage::TxnWrite>(
    store: &Store,
    ctx: RequestContext,
    command: C,
) -> Result<C::Response> {
    let written = store.release_and_wait(store.storage.txn_write(&ctx, command))?;
    Ok(written.unwrap_or_else(|error| panic!("{error:?}")))
}

#[test]
fn write_that_waits_for_space_ends_when_the_store_gives_up() {
    let store = Store::new(ApiMode::V1);
    store.put("a", "1");
    store.disk.set_capacity(Some(store.disk.used_bytes()));
    let put =
        store.storage.raw_put(&store.context(b""), "", bytes("a"), vec![7; 1 << 16].into(), 0);

    let is_waiting = || store.storage.are_writes_waiting_for_space();
    eventually_blocking("the write waits", is_waiting, |is_waiting| *is_waiting);
    store.storage.fail_for_lack_of_space();
    assert_undetermined(put.wait());
}
