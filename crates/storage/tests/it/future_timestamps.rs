//! Tests that a timestamp from the future has no effect, and that other timestamps cost nothing.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use engine::MemoryEngine;
use storage::{
    Error, ReadTarget, Result, StorageOptions, TimestampFuture, TimestampOracle, TxnWrite,
};
use txn::{
    KeyError, Read,
    commands::{
        BatchRollback, CheckSecondaryLocks, CheckTxnStatus, Cleanup, Mutation, Prewrite,
        PrewriteResponse,
    },
};
use types::{ApiMode, Deadline, KeyRange, RegionError, TimeStamp};

use crate::support::{START_TIME_S, Store, bytes};

const KEY: &str = "x\0\0\0a";

/// A TSO that counts the store's requests.
#[derive(Default)]
struct Tso {
    last: AtomicU64,
    fetches: AtomicU64,
    is_down: AtomicBool,
}

impl Tso {
    fn allocate(&self) -> TimeStamp {
        TimeStamp(self.last.fetch_add(1, Relaxed) + 1)
    }
}

impl TimestampOracle for Tso {
    fn timestamp(&self) -> TimestampFuture {
        self.fetches.fetch_add(1, Relaxed);
        let result =
            if self.is_down.load(Relaxed) { Err("down".to_owned()) } else { Ok(self.allocate()) };
        Box::pin(ready(result))
    }
}

struct Rig {
    store: Store,
    tso: Arc<Tso>,
}

impl Rig {
    /// Creates a store that has fetched one timestamp.
    fn new() -> Rig {
        let tso = Arc::<Tso>::default();
        tso.last.store(TimeStamp::compose(1000 * START_TIME_S, 0).0, Relaxed);
        let options = StorageOptions { timestamps: Some(tso.clone()), ..Default::default() };
        let store = Store::with(ApiMode::V2, Arc::new(MemoryEngine::new()), options);
        store.release_and_wait(store.storage.ts_to_resolve()).unwrap();
        Rig { store, tso }
    }

    fn advance(&self, millis: u64) {
        self.store.clock.advance(Duration::from_millis(millis));
        self.tso.last.store(self.ahead(millis, 0).0, Relaxed);
    }

    fn ahead(&self, millis: u64, logical: u64) -> TimeStamp {
        TimeStamp::compose(TimeStamp(self.tso.last.load(Relaxed)).physical_ms() + millis, logical)
    }

    fn read(&self, ts: TimeStamp) -> Result<Result<(), KeyError>> {
        let ctx = self.store.context(KEY.as_bytes());
        let keys = [bytes(KEY)];
        let at = Read::at(ts);
        let read =
            self.store.storage.txn_read(&ctx, ReadTarget::Keys(&keys), &at, |_, _, _| Ok(()));
        self.store.release_and_wait(read)
    }

    fn write<C: TxnWrite>(&self, command: C) -> Result<Result<C::Response, KeyError>> {
        let ctx = self.store.context(KEY.as_bytes());
        self.store.release_and_wait(self.store.storage.txn_write(&ctx, command))
    }

    fn prewrite(&self, start_ts: TimeStamp, try_one_pc: bool) -> PrewriteResponse {
        let prewrite = Prewrite {
            mutations: vec![Mutation { key: bytes(KEY), value: bytes("v"), ..Mutation::default() }],
            primary: bytes(KEY),
            start_ts,
            lock_ttl: 3000,
            try_one_pc,
            ..Prewrite::default()
        };
        self.write(prewrite).unwrap().unwrap()
    }

    #[track_caller]
    fn assert_commit_is_visible(&self) {
        let commit_ts = self.prewrite(self.tso.allocate(), true).one_pc_commit_ts;
        assert!(TimeStamp::ZERO < commit_ts && commit_ts <= self.tso.allocate());
    }
}

fn is_future<T>(result: Result<Result<T, KeyError>>) -> bool {
    matches!(result, Ok(Err(KeyError::InTheFuture { .. })))
}

fn is_busy<T>(result: Result<T>) -> bool {
    matches!(result, Err(Error::Region(RegionError::ServerIsBusy { .. })))
}

#[test]
fn read_at_the_maximum_timestamp_takes_its_time_from_the_tso() {
    let rig = Rig::new();
    let ctx = rig.store.context(KEY.as_bytes());
    let keys = [bytes(KEY)];
    let get = || {
        let at = Read::at(TimeStamp::MAX);
        let read = rig
            .store
            .storage
            .txn_read(&ctx, ReadTarget::Keys(&keys), &at, |at, data, _| at.get(data, &keys[0]));
        rig.store.release_and_wait(read).map(Result::unwrap)
    };
    let put = |deadline: Option<Deadline>, max_commit_ts| Prewrite {
        mutations: vec![Mutation { key: bytes(KEY), deadline, ..Mutation::default() }],
        primary: bytes(KEY),
        start_ts: rig.tso.allocate(),
        max_commit_ts,
        try_one_pc: true,
        ..Prewrite::default()
    };

    // Only a deadline needs the TSO.
    let deadline = Deadline::from_wire(rig.ahead(100, 0).0).unwrap();
    for deadline in [None, Some(deadline)] {
        rig.write(put(deadline, TimeStamp::ZERO)).unwrap().unwrap();
        let fetches = rig.tso.fetches.load(Relaxed);
        assert!(get().unwrap().is_some());
        assert_eq!(rig.tso.fetches.load(Relaxed) - fetches, u64::from(deadline.is_some()));
    }
    let renewal = put(None, deadline.last_live_ts());

    rig.advance(100);
    rig.tso.is_down.store(true, Relaxed);
    assert!(is_busy(get()));
    rig.tso.is_down.store(false, Relaxed);
    assert_eq!(get().unwrap(), None);

    let response = rig.write(renewal).unwrap().unwrap();
    assert_eq!(response.errors, []);
    assert_eq!(response.one_pc_commit_ts, TimeStamp::ZERO, "the read has seen the key expired");
}

#[test]
fn future_timestamps_do_not_hide_commits() {
    for logical in [0, 1] {
        let rig = Rig::new();
        let ts = rig.ahead(10_000, logical);
        let keys = || vec![bytes(KEY)];
        let all = KeyRange::all();

        assert!(is_future(rig.read(ts)));
        assert!(is_future(
            rig.store.release_and_wait(rig.store.storage.txn_raise_max_ts(&all, ts))
        ));
        assert!(is_future(rig.write(BatchRollback { keys: keys(), start_ts: ts })));
        assert!(is_future(rig.write(CheckSecondaryLocks { keys: keys(), start_ts: ts })));
        assert!(is_busy(rig.read(rig.ahead(1 + logical, logical))));
        rig.assert_commit_is_visible();
    }
}

#[test]
fn future_timestamps_do_not_expire_locks() {
    let rig = Rig::new();
    let start_ts = rig.tso.allocate();
    rig.prewrite(start_ts, false);

    let check = |current_ts| CheckTxnStatus {
        primary: bytes(KEY),
        lock_ts: start_ts,
        current_ts,
        ..CheckTxnStatus::default()
    };
    let current_ts = rig.ahead(10_000, 1);
    assert!(is_future(rig.write(check(current_ts))));
    assert!(is_future(rig.write(Cleanup { key: bytes(KEY), start_ts, current_ts })));
    assert_eq!(rig.write(check(rig.tso.allocate())).unwrap().unwrap().lock_ttl, 3000);
}

#[test]
fn allocated_timestamps_need_no_fetch() {
    let rig = Rig::new();
    for millis in [0, 1, 7, 1000, 20_000] {
        rig.advance(millis);
        rig.read(rig.tso.allocate()).unwrap().unwrap();
    }
    assert_eq!(rig.tso.fetches.load(Relaxed), 1);

    // The TSO skips a window when its leader changes.
    rig.tso.last.store(rig.ahead(3000, 0).0, Relaxed);
    rig.read(rig.tso.allocate()).unwrap().unwrap();
    assert_eq!(rig.tso.fetches.load(Relaxed), 2);
}

#[test]
fn outage_serves_allocated_timestamps_but_none_from_a_clock() {
    let rig = Rig::new();
    rig.tso.is_down.store(true, Relaxed);
    rig.advance(600_000);
    for _ in 0..3 {
        rig.advance(10);
        rig.read(rig.tso.allocate()).unwrap().unwrap();
    }
    assert_eq!(rig.tso.fetches.load(Relaxed), 2, "only one request should wait for a failure");

    assert!(is_busy(rig.read(rig.ahead(10_000, 0))));
    rig.tso.is_down.store(false, Relaxed);
    rig.assert_commit_is_visible();
}
