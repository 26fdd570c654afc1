//! Tests for listing the keys that were written between two timestamps.

use std::{collections::BTreeMap, sync::Arc};

use engine::Meter;
use proptest::prelude::*;
use txn::{
    Key, Lock, LockKind, ScanOptions, Summaries, SummaryView, Write, WriteKind, Written, written,
};
use types::{Bytes, Deadline, KeyRange, TimeStamp};

use crate::support::{Store, list, ms, put_record, ts};

pub(crate) fn no_summaries() -> SummaryView {
    Arc::<Summaries>::default().view()
}

fn found(store: &Store, since: u64, until: u64, limit: usize) -> Written {
    written(&*store.snapshot(), &no_summaries(), &KeyRange::all(), ts(since), ts(until), limit)
        .unwrap()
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

#[test]
fn summaries_spare_unchanged_keys_and_hide_no_change() {
    let store = Store::new();
    let key = |number: u64| format!("{number:05}");
    let deadline = Deadline::at_unix_ms(30).ok();
    for number in 0..10_000 {
        let write = match number {
            1000 => Write { deadline, ..put_record(4, "expiring") },
            2000 => Write { ingested_by: Some(ms(15)), ..put_record(4, "ingested") },
            3000 => Write::new(WriteKind::Delete, ts(4)),
            _ => put_record(4, "old"),
        };
        store.put_write(key(number), 5, &write);
    }

    let summaries = Arc::<Summaries>::default();
    let list_with = |view: &SummaryView, since: TimeStamp, until: TimeStamp| {
        let meter = Meter::bounded(1 << 30, |_| true);
        let snapshot = meter.wrap(store.snapshot());
        (written(&*snapshot, view, &KeyRange::all(), since, until, 99).unwrap(), meter.versions())
    };
    list_with(&summaries.view(), ms(20), ms(21));

    let mut changes = txn::Changes::new();
    changes.put_write(&Key::new(key(4000)), ms(25), &put_record(4, "new"));
    changes.delete_write(&Key::new(key(5000)), ts(5));
    changes.put_lock(&Key::new(key(6000)), &Lock::new(LockKind::Put, "a", ms(26), 1));
    let changes = changes.into_modifies();
    summaries.before_write(&changes);
    store.apply(&changes);
    summaries.finish_batch();

    for (since, changed) in [(10, &[1000, 2000, 4000, 6000][..]), (30, &[6000])] {
        let (page, records) = list_with(&summaries.view(), ms(since), ms(40));
        assert_eq!(page.keys, list(changed.iter().copied().map(key)));
        assert_eq!(page, list_with(&no_summaries(), ms(since), ms(40)).0);
        assert!(records < 2500, "{records}");
    }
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
            let page = written(&*store.snapshot(), &no_summaries(), &range, ts(since), ts(until), limit)
                .unwrap();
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
