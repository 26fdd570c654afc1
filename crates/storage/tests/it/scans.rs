//! Tests that MVCC GC and the TTL sweep of a store skip unchanged data, also after a restart, and that
//! raw scans skip expired keys.

use std::{path::Path, sync::Arc, time::Duration};

use engine::{Engine, ManualEngine, Meter};
use raftstore::store::DiskSpace;
use runtime::{
    Rng,
    sim::{SimClock, SimFs},
};
use storage::{GcPass, KvPair, RawScan, StorageOptions};
use txn::commands::{Mutation, Prewrite};
use types::{ApiMode, TimeStamp};

use crate::support::{Store, bytes};

fn open_engine(fs: &SimFs) -> Arc<dyn Engine> {
    let clock = Arc::new(SimClock::new(Duration::ZERO));
    let options = engine::Options::default();
    ManualEngine::open(Arc::new(fs.clone()), clock, Path::new("/db"), &options).unwrap().engine()
}

/// Cuts the power of a store whose engine is on `fs`, and reopens the store.
fn restart(store: &Store, fs: &SimFs) -> Store {
    reopen(store, &fs.crash(&mut Rng::new(1)))
}

/// Opens a store with the crashed log of `store`, and the engine on `fs`.
fn reopen(store: &Store, fs: &SimFs) -> Store {
    let rng = &mut Rng::new(1);
    let engine = open_engine(fs);
    let store =
        Store::open(engine, store.disk.crash(rng), store.clock.clone(), StorageOptions::default());
    store.release_and_wait(store.storage.local_barrier()).unwrap();
    store
}

fn commit(store: &Store, start_ts: u64) {
    let key = bytes("x\0\0\0k");
    let ctx = store.context(&key);
    let prewrite = Prewrite {
        mutations: vec![Mutation { key: key.clone(), value: bytes("v"), ..Mutation::default() }],
        primary: key,
        start_ts: TimeStamp(start_ts),
        try_one_pc: true,
        ..Prewrite::default()
    };
    store.release_and_wait(store.storage.txn_write(&ctx, prewrite)).unwrap().unwrap();
}

/// Runs a GC pass. Returns the number of collected keys, or `None` if the pass read nothing.
fn collect(store: &Store, safe_point: u64) -> Option<usize> {
    let mut pass = GcPass::new(&store.storage, TimeStamp(safe_point));
    let mut keys = 0;
    store.storage.checkpoint_scans().unwrap();
    while !pass.is_finished() {
        keys += store.release_and_wait(pass.step(&store.storage)).unwrap();
    }
    store.storage.checkpoint_scans().unwrap();
    (pass.take_cost().scanned_bytes > 0).then_some(keys)
}

/// Runs a TTL sweep, and returns the numbers of examined and removed keys.
fn sweep(store: &Store) -> (u64, u64) {
    store.storage.checkpoint_scans().unwrap();
    let sweep = store.release_and_wait(store.storage.sweep_expired(100)).unwrap();
    store.storage.checkpoint_scans().unwrap();
    (sweep.examined, sweep.removed)
}

#[test]
fn gc_reads_a_key_only_when_it_is_new_or_due() {
    let fs = SimFs::new();
    let store = Store::with(ApiMode::V2, open_engine(&fs), StorageOptions::default());
    commit(&store, 10);
    commit(&store, 30);
    assert_eq!([20, 21].map(|ts| collect(&store, ts)), [Some(0), None]);

    let store = restart(&store, &fs);
    assert_eq!([30, 31, 32].map(|ts| collect(&store, ts)), [None, Some(1), None]);
}

#[test]
fn sweep_reads_a_key_only_when_it_is_new_or_due() {
    for api in [ApiMode::V1Ttl, ApiMode::V2] {
        let fs = SimFs::new();
        let store = Store::with(api, open_engine(&fs), StorageOptions::default());
        let key = bytes("r\0\0\0k");
        for cf in ["default", "lock", "write"] {
            let put = store.storage.raw_put(&store.context(&key), cf, key.clone(), bytes("v"), 10);
            put.wait().unwrap();
        }
        assert_eq!([sweep(&store), sweep(&store)], [(3, 0), (0, 0)]);

        let store = restart(&store, &fs);
        assert_eq!(sweep(&store), (0, 0));
        store.clock.advance(Duration::from_secs(10));
        assert!(store.storage.has_expired_keys(), "skipped keys should start a sweep too");
        assert_eq!([sweep(&store), sweep(&store)], [(3, 3), (0, 0)]);
    }
}

#[test]
fn gc_and_range_destruction_work_on_an_almost_full_disk() {
    let fs = SimFs::new();
    let store = Store::with(ApiMode::V2, open_engine(&fs), StorageOptions::default());
    commit(&store, 10);
    commit(&store, 20);
    store.engine.flush().unwrap();

    // A new store syncs its engine once in the background, which would race with the checks below.
    let fs = fs.crash(&mut Rng::new(1));
    let store = reopen(&store, &fs);

    // Checkpoints skip the marks and the flush, which would have to wait for space.
    store.set_disk_space(DiskSpace::Low);
    fs.set_capacity(Some(fs.used_bytes()));
    assert_eq!(collect(&store, 30), Some(1));
    store.storage.persist_seen(TimeStamp(40)).unwrap();
    let skipped = store.engine.progress();
    assert!(skipped.durable < skipped.written);

    fs.set_capacity(None);
    store.storage.checkpoint_scans().unwrap();
    assert!(store.engine.progress().durable > skipped.written, "the marks should be written now");

    store.storage.unsafe_destroy_range(bytes("x\0\0\0a"), bytes("x\0\0\0z")).wait().unwrap();
    assert!(store.storage.stopped().is_none());
}

#[test]
fn raw_scan_does_not_step_over_expired_keys_again() {
    for (api, reverse) in [(ApiMode::V1Ttl, false), (ApiMode::V2, false), (ApiMode::V1Ttl, true)] {
        let store = Store::with(api, open_engine(&SimFs::new()), StorageOptions::default());
        let key = |number: u32| bytes(&format!("r\0\0\0{number:04}"));
        let ctx = store.context(&key(0));
        let put = |numbers: std::ops::Range<u32>, ttl_s| {
            let pairs = numbers.map(|number| KvPair { key: key(number), value: bytes("v") });
            store.storage.raw_batch_put(&ctx, "", pairs.collect(), &[ttl_s]).wait().unwrap();
        };
        let first = |steps| {
            let view = store.release_and_wait(store.storage.view_by_index(&ctx)).unwrap();
            let start = if reverse { key(1000) } else { key(0) };
            let scan = RawScan { start, limit: 1, reverse, ..RawScan::default() };
            match view.metered(&Meter::bounded(steps, |_| true)).raw_scan(&ctx, &scan) {
                Err(storage::Error::Engine(engine::Error::Interrupted)) => None,
                pairs => Some(pairs.unwrap()[0].key.clone()),
            }
        };

        put(0..1000, 10);
        put(500..501, 0);
        store.clock.advance(Duration::from_secs(10));
        assert_eq!([first(50), first(1000), first(50)], [None, Some(key(500)), Some(key(500))]);

        let renewed = if reverse { 700 } else { 300 };
        put(renewed..renewed + 1, 10);
        assert_eq!(first(50), Some(key(renewed)));
    }
}
