//! Tests the records of flushed locks and shared locks: their encoding, damaged input, and the
//! limits on their size.

use std::num::NonZeroU64;

use proptest::{
    collection::{btree_map, vec},
    prelude::*,
    sample::Index,
    test_runner::RngSeed,
};
use txn::{
    KeyError, Lock, LockKind,
    commands::{LockMode, PessimisticKey, PessimisticLock, PessimisticRollback, ResolveLocks},
    find_locks,
    shared::{HOLDERS_MAX, Sharing},
};
use types::{Bytes, KeyRange, Modify, limits};

use crate::support::{Store, bytes, key_error, list, prewrite, put, ts};

fn shared(mut holders: Vec<Lock>, is_closed: bool) -> Lock {
    let oldest = holders.remove(0);
    Lock { sharing: Some(Box::new(Sharing { others: holders, is_closed })), ..oldest }
}

fn share(start_ts: u64, primary: &Bytes) -> PessimisticLock {
    PessimisticLock {
        keys: vec![PessimisticKey { key: bytes("k"), should_not_exist: false }],
        mode: LockMode::Shared,
        primary: primary.clone(),
        start_ts: ts(start_ts),
        for_update_ts: ts(start_ts),
        ..PessimisticLock::default()
    }
}

fn records() -> impl Strategy<Value = Lock> {
    let key = || vec(any::<u8>(), 0..12);
    let flushed = (key(), any::<u64>(), 1..u64::MAX, proptest::option::of(key())).prop_map(
        |(primary, start_ts, generation, value)| Lock {
            generation,
            short_value: value.map(Bytes::from),
            ..Lock::new(LockKind::Put, primary, ts(start_ts), 9)
        },
    );
    let holders = btree_map(any::<u64>(), (key(), any::<bool>()), 1..5);
    let shared = (holders, any::<bool>()).prop_map(|(holders, is_closed)| {
        let holder = |(start_ts, (primary, is_prewritten))| {
            let kind = if is_prewritten { LockKind::Lock } else { LockKind::Pessimistic };
            Lock::new(kind, primary, ts(start_ts), 9)
        };
        shared(holders.into_iter().map(holder).collect(), is_closed)
    });
    prop_oneof![flushed, shared]
}

fn config() -> ProptestConfig {
    ProptestConfig {
        cases: 2_000,
        rng_seed: RngSeed::Fixed(0x6c6f_636b),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn records_round_trip_from_every_holder(lock in records()) {
        let encoded = lock.encode();
        prop_assert_eq!(Lock::decode(&encoded), Ok(lock.clone()));
        for holder in lock.clone().into_holders() {
            let seen = lock.clone().seen_by(holder.start_ts);
            prop_assert_eq!((seen.start_ts, seen.encode()), (holder.start_ts, encoded.clone()));
        }
    }

    #[test]
    fn truncated_or_extended_records_are_rejected(lock in records(), at: Index, extra: u8) {
        let encoded = lock.encode();
        prop_assert!(Lock::decode(&encoded[..at.index(encoded.len())]).is_err());
        prop_assert!(Lock::decode(&[&encoded[..], &[extra]].concat()).is_err());
    }

    #[test]
    fn damaged_records_are_rejected_or_canonical(
        lock in records(),
        damage in vec((any::<Index>(), prop_oneof![0..6u8, any::<u8>()]), 1..4),
    ) {
        let mut encoded = lock.encode().to_vec();
        for (at, byte) in damage {
            *at.get_mut(&mut encoded) = byte;
        }
        let header = Lock::not_committed_until(&encoded);
        if let Ok(decoded) = Lock::decode(&encoded) {
            prop_assert_eq!(&decoded.encode()[..], &encoded[..]);
            prop_assert!(header.is_ok());
        }
    }
}

#[test]
#[rustfmt::skip]
fn encodings_match_golden_bytes() {
    let flushed = Lock { generation: 3, ..Lock::new(LockKind::Delete, "p", ts(1), 2) };
    let fields: [u8; 40] = [
        0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 0,
        0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
    ];
    let tail = [0, 0, 0, 1, b'p', 0, 0, 0, 0, 0, 0, 0, 0, 0];
    assert_eq!(flushed.encode(), [&[2, 2, 0][..], &fields, &[0, 0, 0, 0, 0, 0, 0, 3], &tail].concat());
    let closed = shared(vec![Lock::new(LockKind::Pessimistic, "p", ts(1), 2)], true);
    assert_eq!(closed.encode(), [&[2, 5, 1, 0, 1, 0, 0, 0, 57, 1, 4, 0][..], &fields, &tail].concat());
}

#[test]
fn shared_record_with_an_invalid_holder_is_rejected() {
    let holder = |kind| Lock::new(kind, "p", ts(1), 2);
    let lock = || holder(LockKind::Lock);
    for holders in [
        vec![holder(LockKind::Put)],
        vec![lock(), lock()],
        vec![Lock { use_async_commit: true, ..lock() }],
        vec![Lock { generation: 1, ..lock() }],
    ] {
        let record = shared(holders, false);
        assert!(Lock::decode(&record.encode()).is_err(), "{record:?}");
    }
    assert!(Lock::decode(&[2, 5, 0, 0, 0]).is_err(), "a record needs a holder");
}

#[test]
fn full_shared_lock_blocks_until_a_holder_leaves() {
    for (primary_len, capacity) in [(1, HOLDERS_MAX as u64), (limits::KEY_BYTES_MAX, 8)] {
        let mut store = Store::new();
        let primary = bytes(vec![b'p'; primary_len]);
        for start_ts in 1..=capacity {
            store.run(&share(start_ts, &primary)).unwrap();
        }
        let blocked = key_error(store.run(&share(1_000, &primary)));
        assert!(matches!(blocked, KeyError::SharedLocked { is_closed: false, .. }));
        assert_eq!(blocked.blocking_locks().len() as u64, capacity);
        let release =
            PessimisticRollback { keys: list(["k"]), start_ts: ts(1), for_update_ts: ts(1) };
        store.run(&release).unwrap();
        store.run(&share(1_000, &primary)).unwrap();
    }
}

#[test]
fn pages_of_large_locks_resolve_in_small_entries() {
    let mut store = Store::new();
    let key = |number: usize| format!("{number:04}{}", "k".repeat(limits::KEY_BYTES_MAX - 4));
    let mutations = (0..200).map(|number| put(key(number), "v")).collect();
    store.must_prewrite(&prewrite(10, mutations).into_flush(NonZeroU64::MIN));

    let mut next = Some(Bytes::new());
    let mut resolved = 0;
    while let Some(start) = next {
        let range = KeyRange { start, end: Bytes::new() };
        let locks;
        (locks, next) = find_locks(&*store.snapshot(), &range, |_| true, 2_048).unwrap();
        let keys = locks.into_iter().map(|(key, _)| key).collect();
        let outcome =
            store.evaluate(&ResolveLocks { keys, txns: [(ts(10), ts(20))].into() }).unwrap();
        assert!(outcome.changes.iter().map(Modify::size).sum::<usize>() < 2 << 20);
        store.apply(&outcome.changes);
        resolved += outcome.response;
    }

    assert_eq!(resolved, 200);
}
