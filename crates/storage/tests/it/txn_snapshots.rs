//! Tests the snapshots and timestamps of transactional reads.

use std::{
    future::ready,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use engine::MemoryEngine;
use runtime::Rng;
use storage::{GcPass, ReadTarget, StorageOptions, TimestampFuture, TimestampOracle, TxnView};
use txn::{
    KeyError, Read,
    commands::{Commit, Mutation, Prewrite},
};
use types::{ApiMode, Bytes, KeyRange, RegionId, RequestContext, TimeStamp};

use crate::support::{Store, bytes};

/// A store with helpers for writing versions of a single key.
struct Versions {
    store: Store,
    key: Bytes,
    ctx: RequestContext,
}

impl Versions {
    fn prewrite(&self, start_ts: u64, value: &str) {
        let key = self.key.clone();
        let value = bytes(value);
        let mutations = vec![Mutation { key, value, ..Mutation::default() }];
        let start_ts = TimeStamp(start_ts);
        let primary = self.key.clone();
        let prewrite =
            Prewrite { mutations, primary, start_ts, lock_ttl: 1000, ..Prewrite::default() };
        self.store
            .release_and_wait(self.store.storage.txn_write(&self.ctx, prewrite))
            .unwrap()
            .unwrap();
    }

    fn commit(&self, start_ts: u64, commit_ts: u64) {
        let keys = vec![self.key.clone()];
        let start_ts = TimeStamp(start_ts);
        let commit =
            Commit { keys, start_ts, commit_ts: TimeStamp(commit_ts), ..Commit::default() };
        self.store
            .release_and_wait(self.store.storage.txn_write(&self.ctx, commit))
            .unwrap()
            .unwrap();
    }

    fn read(&self, view: &TxnView, version: u64) -> Result<Option<Bytes>, KeyError> {
        let at = Read::at(TimeStamp(version));
        view.read(&at, |at, snapshot, _| at.get(snapshot, &self.key)).unwrap()
    }
}

#[test]
fn read_is_repeatable_on_a_newer_snapshot() {
    let store = Store::new(ApiMode::V2);
    let key = bytes("x\0\0\0k");
    let ctx = store.context(b"x\0\0\0k");
    let versions = Versions { store, key, ctx };
    let storage = &versions.store.storage;
    versions.prewrite(10, "old");
    versions.commit(10, 11);

    let at = Read::at(TimeStamp(20));
    let keys = [versions.key.clone()];
    let view =
        versions.store.release_and_wait(storage.txn_view(&ctx, ReadTarget::Keys(&keys), &at));
    let first = view.unwrap().unwrap();
    assert!(first.is_leased());
    versions.prewrite(30, "new");
    versions.commit(30, 31);
    let span = ReadTarget::Keys(&keys).span();
    let later = storage.txn_view_again(&ctx, span, TimeStamp(20)).unwrap().unwrap();
    let value = |value| Ok(Some(bytes(value)));
    assert_eq!(
        (versions.read(&first, 20), versions.read(&later, 20)),
        (value("old"), value("old"))
    );
    assert_eq!(
        (versions.read(&first, 40), versions.read(&later, 40)),
        (value("old"), value("new"))
    );

    let mut gc_pass = GcPass::new(storage, TimeStamp(35));
    let mut steps = 0;
    while !gc_pass.is_finished() {
        steps += 1;
        assert!(steps < 1000, "the GC pass should finish");
        versions.store.release_and_wait(gc_pass.step(storage)).unwrap();
    }

    let below_safe_point = storage.txn_view_again(&ctx, span, TimeStamp(20)).unwrap();
    assert!(below_safe_point.is_err(), "a read below the GC safe point should fail");
    let other = RequestContext { region_id: RegionId(99), ..ctx };
    assert!(
        storage.txn_view_again(&other, span, TimeStamp(40)).is_err(),
        "a read of an unknown region should fail"
    );
}

/// A fake TSO that returns a fixed, settable timestamp. It is unavailable while that is zero.
#[derive(Default)]
struct FakeTso(AtomicU64);

impl TimestampOracle for FakeTso {
    fn timestamp(&self) -> TimestampFuture {
        Box::pin(ready(match self.0.load(Ordering::Relaxed) {
            0 => Err("the TSO is down".to_owned()),
            ts => Ok(TimeStamp(ts)),
        }))
    }
}

#[test]
fn slow_disk_reserves_timestamps_for_longer() {
    let engine = MemoryEngine::with_journal();
    let store = Store::with(ApiMode::V2, Arc::new(engine.clone()), StorageOptions::default());
    let at = |seconds: u64| TimeStamp::compose(1000 * seconds, 0);
    store.storage.set_fsync_latency(types::health::WIDE_BOUND_FSYNC);
    store.storage.persist_seen(at(1260)).unwrap();
    assert_eq!(store.storage.seen().unwrap().timestamp, at(1260));

    let disk = store.disk.clone();
    let clock = store.clock.clone();
    let crashed = engine.crash(&mut Rng::new(1));
    drop(store);

    let after = Store::open(Arc::new(crashed), disk, clock, StorageOptions::default());
    assert_eq!(after.storage.seen().unwrap().timestamp_bound, at(1560));
}

#[test]
fn read_timestamp_after_idle_period_survives_crash() {
    let at = |seconds: u64| TimeStamp::compose(1000 * seconds, 0);
    for (tso_at_read, persisted, bound) in [(1070, 1070, 1130), (0, 1000, 1370)] {
        let engine = MemoryEngine::with_journal();
        let tso = Arc::<FakeTso>::default();
        let options = || StorageOptions { timestamps: Some(tso.clone()), ..Default::default() };
        let store = Store::with(ApiMode::V2, Arc::new(engine.clone()), options());
        let read = |ts| {
            let all = KeyRange::all();
            store.release_and_wait(store.storage.txn_raise_max_ts(&all, ts)).unwrap().unwrap();
        };

        // The store's bound is 1060 s.
        store.storage.persist_seen(at(1000)).unwrap();
        tso.0.store(at(1015).0, Ordering::Relaxed);
        read(at(1015));

        tso.0.store(at(tso_at_read).0, Ordering::Relaxed);
        store.clock.advance(std::time::Duration::from_secs(55));
        read(TimeStamp(at(1070).0 + 1));

        let disk = store.disk.clone();
        let clock = store.clock.clone();
        let crashed = engine.crash(&mut Rng::new(1));
        drop(store);

        let seen = Store::open(Arc::new(crashed), disk, clock, options()).storage.seen().unwrap();
        assert_eq!(
            (seen.timestamp, seen.timestamp_bound.physical_ms()),
            (at(persisted), 1000 * bound)
        );
    }
}

#[test]
fn read_timestamp_after_clock_jump_survives_crash() {
    let engine = MemoryEngine::with_journal();
    let tso = Arc::<FakeTso>::default();
    let options = || StorageOptions { timestamps: Some(tso.clone()), ..Default::default() };
    let store = Store::with(ApiMode::V2, Arc::new(engine.clone()), options());
    store.storage.persist_seen(TimeStamp::compose(1_000_000, 0)).unwrap();

    let ahead = TimeStamp::compose(2_200_000, 0);
    tso.0.store(ahead.0, Ordering::Relaxed);
    store
        .release_and_wait(store.storage.txn_raise_max_ts(&KeyRange::all(), ahead))
        .unwrap()
        .unwrap();

    let disk = store.disk.clone();
    let clock = store.clock.clone();
    let crashed = engine.crash(&mut Rng::new(1));
    drop(store);

    let after = Store::open(Arc::new(crashed), disk, clock, options());
    let seen = after.storage.seen().unwrap();
    assert!(ahead <= seen.timestamp && ahead < seen.timestamp_bound, "{seen:?}");
}
