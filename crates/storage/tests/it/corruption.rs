//! Tests that corrupt data fails only its readers, on a store that has the only replica.

use std::sync::Arc;

use engine::{Engine, MemoryEngine, WriteBatch};
use runtime::Rng;
use storage::{GcPass, RawScan, Result, StorageOptions};
use txn::commands::{Mutation, Prewrite};
use types::{ApiMode, ApiVersion, Cf, KeyRange, TimeStamp, key};

use crate::support::{Store, bytes};

/// Transactional keys in two regions. GC visits the first one first.
const CORRUPT_KEY: &str = "mk";
const INTACT_KEY: &str = "x\0\0\0k";

fn open(api: ApiMode) -> (Store, Arc<MemoryEngine>) {
    let engine = Arc::new(MemoryEngine::with_journal());
    (Store::with(api, engine.clone(), StorageOptions::default()), engine)
}

fn commit(store: &Store, key: &str, start_ts: u64) -> Result<()> {
    let mut ctx = store.context(key.as_bytes());
    if key == CORRUPT_KEY {
        ctx.api_version = ApiVersion::V1;
    }
    let prewrite = Prewrite {
        mutations: vec![Mutation { key: bytes(key), value: bytes("v"), ..Mutation::default() }],
        primary: bytes(key),
        start_ts: TimeStamp(start_ts),
        try_one_pc: true,
        ..Prewrite::default()
    };
    store.release_and_wait(store.storage.txn_write(&ctx, prewrite))?.unwrap();
    Ok(())
}

#[test]
fn raw_requests_fail_only_for_corrupt_keys() {
    let (store, engine) = open(ApiMode::V1Ttl);
    let ctx = store.context(b"");
    store.put("a", "1");
    engine.corrupt(&KeyRange::new("a", "b"));

    let view = store.release_and_wait(store.storage.view_by_index(&ctx)).unwrap();
    let swap = store.storage.raw_compare_and_swap(&ctx, "", bytes("a"), None, None, 0);
    for error in [
        view.raw_get(&ctx, "", b"a").unwrap_err(),
        view.raw_scan(&ctx, &RawScan { limit: 9, ..RawScan::default() }).unwrap_err(),
        swap.wait().unwrap_err(),
    ] {
        assert!(error.is_corrupt_replica(), "{error}");
    }
    assert!(store.storage.register_check(&ctx, 1).unwrap_err().is_corruption());

    assert!(store.release_and_wait(store.storage.sweep_expired(100)).unwrap().finished);
    store.put("c", "2");
    assert_eq!(store.get("c"), Some(bytes("2")));
}

#[test]
fn restart_and_background_scans_go_around_a_corrupt_region() {
    let (store, engine) = open(ApiMode::V2);
    for start_ts in [10, 20] {
        commit(&store, CORRUPT_KEY, start_ts).unwrap();
        commit(&store, INTACT_KEY, start_ts).unwrap();
    }
    engine.sync().unwrap();
    engine.corrupt(&KeyRange::new(key::encode(b"m"), key::encode(b"n")));

    let rng = &mut Rng::new(1);
    let engine = Arc::new(engine.crash(rng));
    let store =
        Store::open(engine, store.disk.crash(rng), store.clock.clone(), StorageOptions::default());
    store.release_and_wait(store.storage.local_barrier()).unwrap();
    assert!(commit(&store, CORRUPT_KEY, 30).unwrap_err().is_corrupt_replica());
    commit(&store, INTACT_KEY, 30).unwrap();

    store.storage.resolve(0, TimeStamp(40)).unwrap();
    let mut pass = GcPass::new(&store.storage, TimeStamp(40));
    let mut collected = 0;
    while !pass.is_finished() {
        collected += store.release_and_wait(pass.step(&store.storage)).unwrap();
    }
    assert_eq!(collected, 1);
    assert!(store.storage.stopped().is_none());
}

#[test]
fn undecodable_record_fails_only_its_readers() {
    let (store, engine) = open(ApiMode::V2);
    let mut batch = WriteBatch::new();
    batch.put(Cf::Lock, key::encode(CORRUPT_KEY.as_bytes()), "?");
    engine.write(batch).unwrap();

    let error = commit(&store, CORRUPT_KEY, 10).unwrap_err();
    assert!(error.is_corruption() && !error.is_corrupt_replica(), "{error}");
    store.storage.resolve(0, TimeStamp(20)).unwrap();
    commit(&store, INTACT_KEY, 30).unwrap();
}
