//! Tests a large 1PC, whose keys share one in-memory lock.

use txn::{Key, KeyError, Read, commands::Prewrite};
use types::KeyRange;

use crate::support::{Store, bytes, prewrite, put, ts};

/// Returns a 1PC of the even keys from `k100` to `k498`.
fn large(start_ts: u64) -> Prewrite {
    let mutations = (100..500).step_by(2).map(|n| put(format!("k{n}"), "v")).collect();
    Prewrite { try_one_pc: true, ..prewrite(start_ts, mutations) }
}

#[test]
fn lock_blocks_exactly_the_later_reads_of_its_keys() {
    let mut store = Store::new();
    store.concurrency.raise_max_ts(ts(19));
    let response = store.evaluate(&large(10)).unwrap().response;
    assert_eq!((response.one_pc_commit_ts, response.memory_locks.len()), (ts(20), 1));

    let concurrency = &store.concurrency;
    for n in 99..501 {
        let key = bytes(format!("k{n}"));
        let range = KeyRange::point(&key);
        let stored = KeyRange::point(Key::new(key.clone()).encoded());
        for at in [19, 20] {
            let is_blocked = n % 2 == 0 && n < 500 && at == 20;
            let read = Read::at(ts(at));
            assert_eq!(concurrency.check_key(&key, &read).is_err(), is_blocked, "k{n} at {at}");
            assert_eq!(concurrency.check_range(&range, &read).is_err(), is_blocked, "k{n} at {at}");
            assert_eq!(concurrency.pending_locks(&stored, ts(at)).len(), usize::from(is_blocked));
        }
    }

    let blocked = concurrency.check_no_lock(&KeyRange::new("k201", ""), ts(10));
    let Err(KeyError::Locked(lock)) = blocked else { panic!("{blocked:?}") };
    assert_eq!((lock.key, lock.start_ts), (bytes("k202"), ts(10)));

    concurrency.release(&response.memory_locks);
    assert!(concurrency.is_empty());
}

#[test]
fn retry_reports_the_first_commit() {
    let mut store = Store::new();
    assert_eq!(store.prewrite(&large(10)).one_pc_commit_ts, ts(11));
    store.concurrency.raise_max_ts(ts(30));

    let retry = store.evaluate(&Prewrite { max_commit_ts: ts(25), ..large(10) }).unwrap();
    assert_eq!((retry.response.one_pc_commit_ts, retry.changes), (ts(11), Vec::new()));
    assert!(store.concurrency.is_empty());
}

#[test]
fn late_or_blocked_batch_does_not_commit() {
    let mut store = Store::new();
    store.concurrency.raise_max_ts(ts(30));
    let late = store.evaluate(&Prewrite { max_commit_ts: ts(30), ..large(10) }).unwrap();
    assert_eq!((late.response.one_pc_commit_ts, late.response.errors), (ts(0), Vec::new()));
    assert!(store.concurrency.is_empty());

    store.must_prewrite(&prewrite(5, vec![put("k498", "other")]));
    let blocked = store.evaluate(&large(10)).unwrap();
    assert!(matches!(blocked.response.errors[..], [KeyError::Locked(_)]));
    assert!(blocked.changes.is_empty() && store.concurrency.is_empty());
}
