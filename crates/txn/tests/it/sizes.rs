//! Tests that a command's write size can be estimated from its request, and that response sizes are
//! bounded.

use txn::{
    KeyError, Lock, LockKind,
    commands::{
        BatchRollback, CheckSecondaryLocks, Command, Commit, PessimisticKey, PessimisticLock,
        Prewrite, ResolveLocks,
    },
};
use types::{Bytes, Modify, limits};

use crate::support::{Store, bytes, key_error, list, prewrite, put, ts};

/// Runs and applies `command`, and checks that its size estimate is between 50% and 100% of the
/// bytes written. Returns the estimate.
fn check_size<C: Command>(store: &mut Store, command: &C) -> usize {
    let changes = store.evaluate(command).unwrap().changes;
    let written: usize = changes.iter().map(Modify::size).sum();
    let estimate = command.bytes();
    assert!(
        written / 2 <= estimate && estimate <= written,
        "estimated {estimate} bytes, but wrote {written}"
    );
    store.apply(&changes);
    estimate
}

#[test]
fn size_estimate_is_close_to_bytes_written() {
    let mut store = Store::new();
    let names: Vec<_> = (0..100).map(|number| format!("key {number:03}")).collect();
    let keys = list(&names);
    let primary = Bytes::from(vec![b'p'; limits::KEY_BYTES_MAX]);
    let mutations = || names.iter().map(|name| put(name, "a value")).collect();

    let locks = Prewrite { primary: primary.clone(), ..prewrite(10, mutations()) };
    let estimate = check_size(&mut store, &locks);
    assert!(100 * primary.len() < estimate, "the estimate should include one primary key per lock");

    let start_ts = ts(10);
    let commit_ts = ts(20);
    let commit = Commit { keys: keys.clone(), start_ts, commit_ts, missing_is_success: false };
    check_size(&mut store, &commit);
    check_size(&mut store, &BatchRollback { keys: keys.clone(), start_ts: ts(30) });

    let lock_keys =
        keys.iter().map(|key| PessimisticKey { key: key.clone(), ..Default::default() });
    let lock = PessimisticLock {
        keys: lock_keys.collect(),
        primary,
        start_ts: ts(40),
        for_update_ts: ts(40),
        ..PessimisticLock::default()
    };
    check_size(&mut store, &lock);

    store.must_prewrite(&Prewrite { for_update_ts: ts(40), ..prewrite(40, mutations()) });
    check_size(&mut store, &ResolveLocks { keys, txns: [(ts(40), ts(50))].into() });
}

#[test]
fn responses_limit_total_lock_size() {
    let mut store = Store::new();
    let primary = vec![b'p'; limits::KEY_BYTES_MAX];
    let names: Vec<_> = (0..3000).map(|number| format!("{number:04}")).collect();
    for name in &names {
        store.put_lock(name, &Lock::new(LockKind::Put, primary.clone(), ts(10), 1000));
    }
    let mutations = names.iter().map(|name| put(name, "v")).collect();
    let response = store.prewrite(&prewrite(20, mutations));
    let is_locked = |error: &KeyError| matches!(error, KeyError::Locked(_));
    assert!(response.errors.iter().all(is_locked));
    assert!(
        (100..200).contains(&response.errors.len()),
        "unexpected number of reported locks: {}",
        response.errors.len()
    );

    // CheckSecondaryLocks must fail instead of truncating, because the client would treat a partial
    // list as complete.
    let check_request = |keys| CheckSecondaryLocks { keys, start_ts: ts(10) };
    let within_limit = store.run(&check_request(list(&names[..1000]))).unwrap();
    assert_eq!((within_limit.locks.len(), &within_limit.locks[999].key), (1000, &bytes("0999")));
    let rejected = key_error(store.run(&check_request(list(&names))));
    assert!(matches!(rejected, KeyError::InvalidRequest(_)), "{rejected:?}");
}
