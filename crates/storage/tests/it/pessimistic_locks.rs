//! In-memory and pipelined pessimistic locks on one store. The `raftstore` crate tests how the locks
//! follow a region's leader.

use std::{
    future::{Future, pending},
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use engine::{ColumnFamily, Engine, MemoryEngine, Snapshot};
use raftstore::{Lease, PeerView, SplitChild, shell::TickTimes};
use runtime::Rng;
use storage::{
    LockDurability, LockPolicy, LockWaitEnv, StorageOptions, TxnWrite, WaitFuture,
    run_to_completion,
};
use txn::{
    KeyError, WaitFor,
    commands::{
        CheckTxnStatus, LockMode, Mutation, PessimisticAction, PessimisticKey, PessimisticLock,
        PessimisticRollback, Prewrite, ResolveLocks, TxnHeartBeat, WakeUpMode,
    },
    flashback::Flashback,
};
use types::{ApiMode, Bytes, KeyRange, PeerId, RegionId, TimeStamp, key, sync::Mutex};

use crate::support::{Store, bytes};

/// Memory limits for any number of locks, and for only one.
const LARGE: usize = 1 << 20;
const ONE_LOCK: usize = 400;

#[test]
fn uncontended_lock_and_its_release_write_no_raft_entry() {
    let store = in_memory();
    let ctx = store.context(b"k");
    let before = store.storage.statistics();

    // Both commands complete in their first poll, without the store's threads.
    let locked = poll(pin!(store.storage.txn_lock(&ctx, lock("k", 10), &Env::default())));
    assert!(matches!(locked, Poll::Ready(Ok(Ok(_)))));
    assert!(matches!(run(&store, lock("k", 11)), Err(KeyError::Locked(_))));
    let released = poll(pin!(store.storage.txn_write(&ctx, unlock("k", 10))));
    assert!(matches!(released, Poll::Ready(Ok(Ok(())))));

    let after = store.storage.statistics();
    assert_eq!((after.commands, after.bytes), (before.commands, before.bytes));
    assert_eq!((locked_keys(&store), store.storage.lock_statistics().bytes), (vec![], 0));
}

#[test]
fn one_phase_commit_of_an_in_memory_lock_writes_no_tombstone() {
    let store = in_memory();

    // The key is long, so that a tombstone outweighs the log's own records.
    let key = "k".repeat(2000);
    run(&store, lock(&key, 10)).unwrap();
    let before = store.storage.statistics().bytes;
    assert!(commits(&store, commit(&key, 10)));
    assert!(store.storage.statistics().bytes - before < 2 * 2000);
    assert!(locked_keys(&store).is_empty());
}

#[test]
fn leader_that_cannot_confirm_its_leadership_grants_no_lock() {
    let store = in_memory();
    let ctx = store.context(b"k");
    let views = store.storage.raft().views();
    let view = views.find(ctx.region_id).unwrap();

    // The view still names this store as the leader, but no read index can succeed.
    store.storage.shutdown();
    views.put(PeerView { lease: Lease::None, ..view }, &TickTimes::new(Duration::ZERO));
    assert!(run_to_completion(store.storage.txn_write(&ctx, lock("k", 10))).is_err());
}

#[test]
fn only_a_durable_lock_waits_for_the_log() {
    for durability in [LockDurability::Durable, LockDurability::Pipelined] {
        let store = open(LockPolicy::new(durability, LARGE, LARGE));
        store.block_syncs();
        let polled = poll(pin!(store.storage.txn_write(&store.context(b"k"), lock("k", 10))));
        assert_eq!(polled.is_ready(), durability == LockDurability::Pipelined);

        assert!(matches!(run(&store, lock("k", 11)), Err(KeyError::Locked(_))));
        assert!(is_stored(&store, "k") && store.storage.lock_statistics().bytes == 0);
    }
}

#[test]
fn locks_above_a_memory_limit_are_durable() {
    for (region_max, store_max, stored) in
        [(ONE_LOCK, LARGE, [false, true, false]), (LARGE, ONE_LOCK, [false, true, true])]
    {
        let store = open(LockPolicy::new(LockDurability::InMemory, region_max, store_max));
        split(&store, "m");
        let keys = ["a", "b", "z"];
        for key in keys {
            run(&store, lock(key, 10)).unwrap();
        }
        assert_eq!(keys.map(|key| is_stored(&store, key)), stored);
    }
}

#[test]
fn shared_locks_and_locks_with_a_heartbeat_are_durable() {
    let store = in_memory();
    run(&store, PessimisticLock { mode: LockMode::Shared, ..lock("s", 10) }).unwrap();
    run(&store, lock("k", 10)).unwrap();
    assert_eq!(run(&store, heartbeat("k", 10)), Ok(5000));
    assert!(is_stored(&store, "s") && is_stored(&store, "k"));
}

#[test]
fn split_keeps_the_locks_of_both_halves() {
    let store = in_memory();
    run(&store, lock("a", 10)).unwrap();
    run(&store, lock("z", 10)).unwrap();
    split(&store, "m");
    for key in ["a", "z"] {
        assert!(matches!(run(&store, lock(key, 11)), Err(KeyError::Locked(_))));
    }
}

/// tikv#19864: after a fallback to the log, the older in-memory lock hid the stored one.
#[test]
fn fallback_replaces_the_in_memory_lock() {
    let store = open(LockPolicy::new(LockDurability::InMemory, ONE_LOCK, LARGE));
    run(&store, lock("k", 10)).unwrap();
    run(&store, PessimisticLock { for_update_ts: TimeStamp(20), ..lock("k", 10) }).unwrap();

    let for_update_ts_constraints = vec![(0, TimeStamp(20))];
    assert!(commits(&store, Prewrite { for_update_ts_constraints, ..commit("k", 10) }));
}

#[test]
fn stored_lock_changes_only_through_the_log() {
    let store = in_memory();
    run(&store, lock("k", 10)).unwrap();
    run(&store, heartbeat("k", 10)).unwrap();
    run(&store, PessimisticLock { for_update_ts: TimeStamp(20), ..lock("k", 10) }).unwrap();
    run(&store, unlock("k", 10)).unwrap();
    assert!(locked_keys(&store).is_empty());
}

#[test]
fn lost_lock_fails_its_transaction_only_after_a_conflict() {
    let store = in_memory();
    run(&store, lock("a", 10)).unwrap();
    run(&store, lock("b", 11)).unwrap();
    let store = restart(store);
    run(&store, lock("b", 20)).unwrap();
    assert!(commits(&store, commit("b", 20)));

    // The second commit of `a` is a retry, and must succeed too.
    assert!(commits(&store, commit("a", 10)) && commits(&store, commit("a", 10)));
    assert!(!commits(&store, commit("b", 11)));
}

/// tikv#14311: a replayed fair request replaced a lost lock, and hid the write in between.
#[test]
fn replayed_fair_request_does_not_hide_a_lost_lock() {
    let constrained =
        Prewrite { for_update_ts_constraints: vec![(0, TimeStamp(10))], ..commit("k", 10) };
    let with_other_primary = Prewrite { primary: bytes("p"), ..commit("k", 10) };
    for prewrite in [constrained, with_other_primary] {
        let store = in_memory();
        run(&store, fair_lock("k", 10)).unwrap();
        let store = restart(store);
        assert!(commits(&store, commit("k", 20)));

        run(&store, fair_lock("k", 10)).unwrap();
        assert!(!commits(&store, prewrite));
    }
}

/// tikv#15066: lock scans missed in-memory locks, so GC never resolved them.
#[test]
fn abandoned_lock_is_found_and_resolved() {
    let store = in_memory();
    run(&store, lock("k", 10)).unwrap();
    let check =
        CheckTxnStatus { primary: bytes("k"), lock_ts: TimeStamp(10), ..Default::default() };
    assert_eq!(run(&store, check).unwrap().lock_ttl, 1000);

    let txns = [(TimeStamp(10), TimeStamp::ZERO)].into();
    run(&store, ResolveLocks { keys: locked_keys(&store), txns }).unwrap();
    assert!(run(&store, lock("k", 20)).is_ok());
}

/// tikv#14859: a flashback must clear in-memory locks, and must not admit new ones.
#[test]
fn flashback_sees_and_excludes_in_memory_locks() {
    let store = in_memory();
    let ctx = store.context(b"a");
    run(&store, lock("a", 10)).unwrap();
    run(&store, lock("b", 10)).unwrap();

    // The fence replaces the lock on its first key.
    let flashback = Flashback { start_ts: TimeStamp(20), version: TimeStamp(5) };
    let range = KeyRange::new("a", "z");
    let found = run_to_completion(store.storage.prepare_flashback(
        &ctx,
        flashback,
        &range,
        &mut Bytes::new(),
    ));
    assert_eq!(found.unwrap().iter().map(|lock| &lock.key).collect::<Vec<_>>(), ["b"]);
    run(&store, unlock("b", 10)).unwrap();

    assert!(run_to_completion(store.storage.txn_write(&ctx, lock("c", 30))).is_err());
    assert_eq!(store.storage.lock_statistics().bytes, 0);
}

#[test]
fn destroying_a_range_removes_its_locks() {
    let store = in_memory();
    run(&store, lock("a", 10)).unwrap();
    run(&store, lock("z", 10)).unwrap();
    store.storage.unsafe_destroy_range(bytes("a"), bytes("m")).wait().unwrap();
    assert_eq!(locked_keys(&store), ["z"]);
}

#[test]
fn iterators_treat_in_memory_locks_like_stored_locks() {
    let stores = [open(LockPolicy::default()), in_memory()];
    let walks = stores.each_ref().map(|store| {
        split(store, "f");
        for key in ["a", "b", "c", "d", "f", "g", "h", "j"] {
            run(store, lock(key, 10)).unwrap();
        }
        for key in ["c", "d", "h"] {
            run(store, heartbeat(key, 10)).unwrap();
        }
        store.storage.txn_inspect_local(&store.context(b"a"), walk_locks).unwrap()
    });
    assert_eq!(walks[0], walks[1]);
}

#[test]
fn waiter_gets_the_lock_before_a_request_that_arrives_during_the_commit() {
    let store = in_memory();
    let ctx = store.context(b"k");
    let env = Env::default();
    run(&store, lock("k", 10)).unwrap();
    let mut waiter = pin!(store.storage.txn_lock(&ctx, fair_lock("k", 11), &env));
    assert!(poll(waiter.as_mut()).is_pending());

    store.block_syncs();
    assert!(poll(pin!(store.storage.txn_write(&ctx, commit("k", 10)))).is_pending());
    assert!(poll(waiter.as_mut()).is_pending());
    assert_eq!(store.storage.lock_waits(), 0, "the waiter should queue for the latch");
    let mut latecomer = pin!(store.storage.txn_write(&ctx, fair_lock("k", 12)));
    assert!(poll(latecomer.as_mut()).is_pending());
    assert_eq!(store.storage.check_invariants(), Ok(()));

    let locked = store.release_and_wait(waiter).unwrap().unwrap();
    assert_eq!(locked.results[0].value, Some(bytes("v")));
    assert!(matches!(run_to_completion(latecomer), Ok(Err(KeyError::Locked(_)))));
}

#[test]
fn remaining_waiter_reports_the_new_holder_to_the_deadlock_detector() {
    let store = in_memory();
    let ctx = store.context(b"k");
    let env = Env::default();
    run(&store, lock("k", 10)).unwrap();
    let mut first = pin!(store.storage.txn_lock(&ctx, fair_lock("k", 11), &env));
    let mut second = pin!(store.storage.txn_lock(&ctx, lock("k", 12), &env));
    assert!(poll(first.as_mut()).is_pending() && poll(second.as_mut()).is_pending());

    run(&store, unlock("k", 10)).unwrap();
    assert!(poll(first).is_ready());
    env.run_callbacks();
    assert!(poll(second.as_mut()).is_pending());
    assert_eq!(*env.edges.lock(), [(11, 10), (12, 10), (12, 11)]);
}

#[test]
fn cancelled_waiter_passes_its_wakeup_on() {
    let store = in_memory();
    let ctx = store.context(b"k");
    let env = Env::default();
    run(&store, lock("k", 10)).unwrap();
    let mut first = Box::pin(store.storage.txn_lock(&ctx, lock("k", 11), &env));
    let mut second = pin!(store.storage.txn_lock(&ctx, lock("k", 12), &env));
    assert!(poll(first.as_mut()).is_pending() && poll(second.as_mut()).is_pending());

    store.block_syncs();
    assert!(poll(pin!(store.storage.txn_write(&ctx, commit("k", 10)))).is_pending());
    assert!(poll(first.as_mut()).is_pending());
    drop(first);
    env.run_callbacks();
    assert_eq!(store.storage.lock_waits(), 0);
}

/// Records wait-for edges and delayed callbacks. No wait times out.
#[derive(Default)]
struct Env {
    edges: Mutex<Vec<(u64, u64)>>,
    callbacks: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
}

impl Env {
    fn run_callbacks(&self) {
        for callback in self.callbacks.lock().drain(..) {
            callback();
        }
    }
}

impl LockWaitEnv for Env {
    fn sleep(&self, _: Duration) -> WaitFuture<'_, ()> {
        Box::pin(pending())
    }

    fn run_after(&self, _: Duration, callback: Box<dyn FnOnce() + Send>) {
        self.callbacks.lock().push(callback);
    }

    fn deadlock(&self, edges: Vec<WaitFor>) -> WaitFuture<'_, KeyError> {
        self.edges.lock().extend(edges.iter().map(|edge| (edge.start_ts.0, edge.wait_for_ts.0)));
        Box::pin(pending())
    }
}

/// Moves lock iterators at random, and returns the pair after each move.
fn walk_locks(snapshot: &dyn Snapshot) -> txn::Result<Vec<Option<(Bytes, Bytes)>>> {
    let mut rng = Rng::new(1);
    let mut pairs = Vec::new();
    for range in [KeyRange::all(), KeyRange::new(key::encode(b"b"), key::encode(b"g"))] {
        let mut iter = snapshot.iter(ColumnFamily::Lock, &range)?;
        for _ in 0..1000 {
            let key = key::encode(&[b'a' + rng.range(0..11) as u8]);
            let is_valid = match rng.range(0..if iter.valid() { 12 } else { 4 }) {
                0 => iter.seek(&key)?,
                1 => iter.seek_for_prev(&key)?,
                2 => iter.seek_to_first()?,
                3 => iter.seek_to_last()?,
                4..8 => iter.next()?,
                _ => iter.prev()?,
            };
            pairs.push(is_valid.then(|| (iter.key_bytes(), iter.value_bytes())));
        }
    }
    Ok(pairs)
}

fn in_memory() -> Store {
    open(LockPolicy::new(LockDurability::InMemory, LARGE, LARGE))
}

/// Opens a store, and waits until its leader has a lease and an idle log.
fn open(locks: LockPolicy) -> Store {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
    let store = Store::with(ApiMode::V1, engine, StorageOptions { locks, ..Default::default() });
    assert!(commits(&store, commit("first", 1)));
    store
}

/// Restarts the store, which loses its in-memory locks.
fn restart(store: Store) -> Store {
    store.storage.shutdown();
    let locks = LockPolicy::new(LockDurability::InMemory, LARGE, LARGE);
    let options = StorageOptions { locks, ..Default::default() };
    Store::open(store.engine.clone(), store.disk.clone(), store.clock.clone(), options)
}

fn split(store: &Store, at: &str) {
    let start = key::encode(at.as_bytes());
    let parent = store.storage.region_at(&start).unwrap();
    let child = SplitChild { start, region_id: RegionId(100), peer_ids: vec![PeerId(101)] };
    store.storage.split(&parent, vec![child]).wait().unwrap();

    let leaders =
        || store.storage.raft().views().all().iter().filter_map(|it| it.leader_term).count();
    testkit::eventually_blocking("both regions have a leader", leaders, |count| *count == 2);
}

fn poll<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

fn run<C: TxnWrite>(store: &Store, command: C) -> Result<C::Response, KeyError> {
    let ctx = store.context(&key::encode(&command.keys().pop().unwrap_or_default()));
    store.release_and_wait(store.storage.txn_write(&ctx, command)).unwrap()
}

fn commits(store: &Store, prewrite: Prewrite) -> bool {
    run(store, prewrite).unwrap().errors.is_empty()
}

fn is_stored(store: &Store, key: &str) -> bool {
    let snapshot = store.engine.snapshot().unwrap();
    snapshot.get(ColumnFamily::Lock, &key::encode(key.as_bytes())).unwrap().is_some()
}

fn locked_keys(store: &Store) -> Vec<Bytes> {
    let ctx = store.context(b"");
    let scan = store.storage.txn_inspect(&ctx, |snapshot, _| {
        txn::find_locks(snapshot, &KeyRange::all(), |_| true, 100)
    });
    run_to_completion(scan).unwrap().0.into_iter().map(|(key, _)| key).collect()
}

fn lock(key: &str, ts: u64) -> PessimisticLock {
    PessimisticLock {
        keys: vec![PessimisticKey { key: bytes(key), should_not_exist: false }],
        primary: bytes(key),
        start_ts: TimeStamp(ts),
        for_update_ts: TimeStamp(ts),
        ttl: 1000,
        ..PessimisticLock::default()
    }
}

fn fair_lock(key: &str, ts: u64) -> PessimisticLock {
    PessimisticLock { wake_up_mode: WakeUpMode::ForceLock, ..lock(key, ts) }
}

fn unlock(key: &str, ts: u64) -> PessimisticRollback {
    PessimisticRollback {
        keys: vec![bytes(key)],
        start_ts: TimeStamp(ts),
        for_update_ts: TimeStamp::MAX,
    }
}

fn heartbeat(key: &str, ts: u64) -> TxnHeartBeat {
    TxnHeartBeat {
        primary: bytes(key),
        start_ts: TimeStamp(ts),
        advise_ttl: 5000,
        ..TxnHeartBeat::default()
    }
}

/// Returns a 1PC prewrite that expects a pessimistic lock.
fn commit(key: &str, ts: u64) -> Prewrite {
    let pessimistic = PessimisticAction::DoPessimisticCheck;
    Prewrite {
        mutations: vec![Mutation {
            key: bytes(key),
            value: bytes("v"),
            pessimistic,
            ..Mutation::default()
        }],
        primary: bytes(key),
        start_ts: TimeStamp(ts),
        for_update_ts: TimeStamp(ts),
        try_one_pc: true,
        ..Prewrite::default()
    }
}
