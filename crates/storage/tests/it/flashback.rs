//! Tests which locks a flashback's first phase reports, also beside a command that is running.

use std::{
    pin::pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use engine::{ColumnFamily, Engine, MemoryEngine};
use storage::StorageOptions;
use txn::{
    Key, LastChange, LockInfo, Write,
    commands::{BatchRollback, Mutation, Prewrite},
    flashback::Flashback,
};
use types::{
    ApiMode, Bytes, KeyRange, TimeStamp,
    marks::{set_buggify, take_paused},
};

use crate::support::{Store, bytes};

const KEY: &str = "x\0\0\0k";

/// More round trips through the Raft log than a command or a flashback's first phase needs.
const ROUND_TRIPS: usize = 10;

/// Prepares a flashback while a prewrite is suspended between its evaluation and its proposal.
/// Returns the locks that the flashback reports.
fn prepare_beside_prewrite() -> Vec<LockInfo> {
    let store = Store::with(ApiMode::V2, Arc::new(MemoryEngine::new()), StorageOptions::default());
    let ctx = store.context(KEY.as_bytes());
    let mut task = Context::from_waker(Waker::noop());
    let round_trip = || store.put("r\0\0\0", "v");

    let command = Prewrite {
        mutations: vec![Mutation { key: bytes(KEY), value: bytes("v"), ..Mutation::default() }],
        primary: bytes(KEY),
        start_ts: TimeStamp(20),
        ..Prewrite::default()
    };
    let mut prewrite = pin!(store.storage.txn_write(&ctx, command));
    set_buggify(Some(Box::new(|point| point == "before a command is proposed")));
    let is_suspended = (0..ROUND_TRIPS).any(|_| {
        round_trip();
        prewrite.as_mut().poll(&mut task).is_pending() && !take_paused().is_empty()
    });
    set_buggify(None);
    assert!(is_suspended);

    let flashback = Flashback { version: TimeStamp(10), start_ts: TimeStamp(30) };
    let range = KeyRange::new("x\0\0\0a", "x\0\0\0z");
    let mut resolved_below = Bytes::new();
    let mut prepare =
        pin!(store.storage.prepare_flashback(&ctx, flashback, &range, &mut resolved_below));
    for _ in 0..ROUND_TRIPS {
        if let Poll::Ready(locks) = prepare.as_mut().poll(&mut task) {
            return locks.unwrap();
        }
        round_trip();
    }

    store.release_and_wait(prewrite).unwrap().unwrap();
    store.release_and_wait(prepare).unwrap()
}

#[test]
fn prepare_reports_the_lock_of_a_running_command() {
    let locks = prepare_beside_prewrite();
    assert_eq!(locks.len(), 1);
    assert_eq!(locks[0].key, KEY);
}

#[test]
fn prepare_reports_the_locks_under_all_adjacent_fences_at_once() {
    let store = Store::with(ApiMode::V2, Arc::new(MemoryEngine::new()), StorageOptions::default());
    let ctx = store.context(KEY.as_bytes());
    let keys = [KEY, "x\0\0\0p"];
    let command = Prewrite {
        mutations: keys.map(|key| Mutation { key: bytes(key), ..Mutation::default() }).to_vec(),
        primary: bytes(KEY),
        start_ts: TimeStamp(20),
        ..Prewrite::default()
    };
    store.release_and_wait(store.storage.txn_write(&ctx, command)).unwrap().unwrap();

    let flashback = Flashback { version: TimeStamp(10), start_ts: TimeStamp(30) };
    let prepare = |start, end| {
        let range = KeyRange::new(start, end);
        let mut resolved_below = Bytes::new();
        let locks = store.storage.prepare_flashback(&ctx, flashback, &range, &mut resolved_below);
        Vec::from_iter(store.release_and_wait(locks).unwrap().into_iter().map(|lock| lock.key))
    };
    assert_eq!(prepare("x\0\0\0a", "x\0\0\0m"), keys[..1]);
    assert_eq!(prepare("x\0\0\0m", "x\0\0\0z"), keys[1..]);
    assert_eq!(prepare("x\0\0\0a", "x\0\0\0z"), keys);
}

/// Release 0.5.0 may finish the flashback, and would leave such a pointer above its write.
#[test]
fn rollback_inside_a_fence_has_no_pointer() {
    let engine = Arc::new(MemoryEngine::new());
    let store = Store::with(ApiMode::V2, engine.clone(), StorageOptions::default());
    let ctx = store.context(KEY.as_bytes());
    let flashback = Flashback { version: TimeStamp(10), start_ts: TimeStamp(30) };
    let range = KeyRange::new("x\0\0\0a", "x\0\0\0m");
    let mut resolved_below = Bytes::new();
    let prepare = store.storage.prepare_flashback(&ctx, flashback, &range, &mut resolved_below);
    store.release_and_wait(prepare).unwrap();

    let keys = [KEY, "x\0\0\0p"];
    let rollback = BatchRollback { keys: keys.map(bytes).to_vec(), start_ts: TimeStamp(50) };
    store.release_and_wait(store.storage.txn_write(&ctx, rollback)).unwrap().unwrap();

    let pointer = |key| {
        let stored = Key::new(key).at(TimeStamp(50));
        let record = engine.snapshot().unwrap().get(ColumnFamily::Write, &stored).unwrap();
        Write::decode(&record.unwrap()).unwrap().last_change
    };
    assert_eq!(keys.map(pointer), [LastChange::Unknown, LastChange::None]);
}
