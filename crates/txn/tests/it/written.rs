//! Tests for listing the keys that were written between two timestamps.

use std::collections::BTreeMap;

use proptest::prelude::*;
use txn::{Lock, LockKind, ScanOptions, Write, WriteKind, Written, written};
use types::{Bytes, Deadline, KeyRange};

use crate::support::{Store, list, ms, put_record, ts};

fn found(store: &Store, since: u64, until: u64, limit: usize) -> Written {
    written(&*store.snapshot(), &KeyRange::all(), ts(since), ts(until), limit).unwrap()
}

#[test]
fn lists_keys_with_pending_put_or_delete() {
    let store = Store::new();
    for key in ["a", "b", "c", "d"] {
        store.put_write(key, 5, &put_record(4, "old"));
    }
    store.put_lock("a", &Lock::new(LockKind::Delete, "a", ts(10), 1));
    store.put_lock("b", &Lock::new(LockKind::Lock, "a", ts(10), 1));
    store.put_lock("c", &Lock::new(LockKind::Put, "a", ts(30), 1));
    store.put_lock("new", &Lock::new(LockKind::Put, "a", ts(10), 1));
    let expected = Written { keys: list(["a", "new"]), others: 3, next: None };
    assert_eq!(found(&store, 5, 20, 9), expected);
}

proptest! {
    /// Every key that is not listed must have the same value at `since` and at `until`.
    #[test]
    fn unlisted_keys_are_unchanged(
        records in proptest::collection::btree_map((0u8..6, 1u64..40), 0u8..6, 0..60),
        (since, until) in (0u64..40, 0u64..40),
        limit in 1usize..4,
    ) {
        let until = ms(until.max(since)).0;
        let since = ms(since).0;
        let store = Store::new();
        for ((key, at), kind) in records {
            let deadline = Deadline::at_unix_ms(at + 7).ok().filter(|_| kind > 3);
            let at = ms(at).0;
            let write = match kind {
                0 => Write::new(WriteKind::Delete, ts(at)),
                1 => Write::rollback(ts(at), true),
                2 => Write::new(WriteKind::Lock, ts(at)),
                _ => Write { deadline, ..put_record(at, at.to_string()) },
            };
            store.put_write([key], at, &write);
        }
        let pairs = |at| -> BTreeMap<Bytes, Bytes> {
            let all = store.scan("", "", at, &ScanOptions::limit(99)).into_iter();
            all.map(|pair| pair.map(|pair| (pair.key, pair.value)).unwrap()).collect()
        };
        let before = pairs(since);
        let now = pairs(until);
        let mut keys = Vec::new();
        let mut others = 0;
        let mut range = KeyRange::all();
        loop {
            let page = written(&*store.snapshot(), &range, ts(since), ts(until), limit).unwrap();
            prop_assert!(page.keys.len() <= limit);
            keys.extend(page.keys);
            others += page.others;
            let Some(next) = page.next else { break };
            range.start = next;
        }
        prop_assert!(keys.is_sorted());
        let unlisted = |pairs: BTreeMap<Bytes, Bytes>| -> Vec<_> {
            pairs.into_iter().filter(|(key, _)| !keys.contains(key)).collect()
        };
        let stayed = unlisted(before);
        prop_assert_eq!(stayed.len() as u64, others);
        prop_assert_eq!(stayed, unlisted(now));
    }
}
