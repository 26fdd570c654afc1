//! Tests that each limit rejects the request that exceeds it, and changes nothing.

use scheduler::{
    Record,
    etcd::{Keys, Notification, Op, Range, Rejection, Txn, Watcher, Watchers, limits::*},
};
use types::{Bytes, codec::Writer};

use super::{START, delete, put, run, scheduler};

const MIB: usize = 1 << 20;

fn filler(len: usize) -> Bytes {
    vec![b'x'; len].into()
}

fn read_all() -> Op {
    Op::Range(Range::new(Keys::with_prefix(b"k")))
}

fn watcher(next: i64) -> Watcher {
    Watcher { keys: Keys::with_prefix(b"k"), next, ..Watcher::default() }
}

#[test]
fn large_requests_are_rejected() {
    let scheduler = &mut scheduler();
    let nested = |ops: Vec<Op>| Op::Txn(Txn { success: ops, ..Txn::default() });
    let bytes = KEY_BYTES_MAX + 1;
    for (ops, rejection) in [
        (vec![put(filler(bytes), "")], Rejection::KeyTooLarge { bytes }),
        (vec![put("k", filler(REQUEST_BYTES_MAX))], Rejection::RequestTooLarge),
        (vec![put("a", filler(MIB)), put("b", filler(MIB))], Rejection::RequestTooLarge),
        (vec![read_all(); BRANCH_OPS_MAX + 1], Rejection::TooManyOps),
        (vec![nested(vec![read_all(); BRANCH_OPS_MAX])], Rejection::TooManyOps),
        (vec![nested(vec![read_all(); 32]); 32], Rejection::TooManyNestedOps),
        (vec![put("", "")], Rejection::EmptyKey),
    ] {
        assert_eq!(run(scheduler, ops), Err(rejection));
    }

    assert_eq!(scheduler.take_outbox(), []);
    run(scheduler, [put(filler(KEY_BYTES_MAX), filler(REQUEST_BYTES_MAX - KEY_BYTES_MAX))])
        .unwrap();
    run(scheduler, vec![read_all(); BRANCH_OPS_MAX]).unwrap();
}

#[test]
fn full_store_accepts_only_writes_that_free_space() {
    let scheduler = &mut scheduler();
    let value = filler(MIB - OVERHEAD_BYTES - 3);
    for number in 0..DATA_BYTES_MAX / MIB {
        run(scheduler, [put(format!("k{number:02}"), value.clone())]).unwrap();
    }
    assert_eq!(run(scheduler, [put("k", "")]), Err(Rejection::NoSpace));
    run(scheduler, [read_all()]).unwrap();
    let oversized = [delete(Keys::one("other")), read_all(), read_all()];
    assert_eq!(run(scheduler, oversized), Err(Rejection::ResponseTooLarge));
    run(scheduler, [put("k", ""), delete(Keys::one("k00"))]).unwrap();

    // The deletion is one small record. Its events exceed the history's limit, but are kept.
    scheduler.take_outbox();
    run(scheduler, [delete(Keys::with_prefix(b"k"))]).unwrap();
    let mut encoded = Writer::new();
    for record in &scheduler.take_outbox() {
        record.encode_into(&mut encoded);
    }
    assert!(encoded.finish().len() < 100);
    let mut watchers = Watchers::default();
    let revision = scheduler.etcd_revision();
    watchers.create(None, watcher(revision)).unwrap();
    watchers.feed(scheduler.etcd_changes(START, revision).unwrap().value);
    let Some((_, Notification::Events(events))) = watchers.next_notification() else { panic!() };
    assert_eq!(events.len(), DATA_BYTES_MAX / MIB);
}

#[test]
fn history_is_bounded_and_overtakes_only_slow_watchers() {
    let scheduler = &mut scheduler();
    let mut fast = Watchers::default();
    let mut slow = Watchers::default();
    fast.create(None, watcher(2)).unwrap();
    slow.create(None, watcher(2)).unwrap();
    let mut seen = Vec::new();
    for _ in 0..3 {
        for _ in 0..HISTORY_EVENTS_MAX / 2 {
            run(scheduler, [put("k", "")]).unwrap();
        }
        while !fast.are_all_at(scheduler.etcd_revision()) {
            fast.feed(scheduler.etcd_changes(START, fast.first_needed()).unwrap().value);
            let Some((_, Notification::Events(events))) = fast.next_notification() else {
                panic!()
            };
            assert!(events.iter().skip(1).map(|event| event.bytes()).sum::<usize>() < BATCH_BYTES);
            seen.extend(events.iter().map(|event| event.revision()));
        }
    }
    assert!(seen.into_iter().eq(2..=scheduler.etcd_revision()));
    slow.feed(scheduler.etcd_changes(START, 2).unwrap().value);
    assert!(matches!(slow.next_notification(), Some((0, Notification::Compacted(_)))));
    let records = scheduler.snapshot().into_iter().filter(|r| matches!(r, Record::Etcd(_)));
    assert!(records.count() <= HISTORY_EVENTS_MAX + 3);

    let old =
        Range { revision: Some(scheduler.etcd_revision() - 8000), ..Range::new(Keys::one("k")) };
    assert_eq!(run(scheduler, vec![Op::Range(old); 100]), Err(Rejection::TooExpensive));
}

#[test]
fn leases_and_watchers_are_counted() {
    let scheduler = &mut scheduler();
    let mut grant = |id| scheduler.etcd_grant(START, None, id, 10).unwrap().value.result;
    assert!((1..=LEASES_MAX as i64).all(|id| grant(id).is_ok()));
    assert_eq!(grant(-1), Err(Rejection::TooManyLeases));

    let mut watchers = Watchers::default();
    assert!((0..STREAM_WATCHERS_MAX).all(|_| watchers.create(None, watcher(1)).is_ok()));
    assert_eq!(watchers.create(None, watcher(1)), Err(Rejection::TooManyWatchers));
    assert!(watchers.cancel(5));
    assert_eq!(watchers.create(None, watcher(1)), Ok(STREAM_WATCHERS_MAX as i64));
}
