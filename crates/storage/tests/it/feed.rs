//! Tests of the pages that a store returns to a change feed.

mod expiry;
mod summaries;

use std::{
    pin::pin,
    task::{Context, Waker},
};

use engine::Meter;
use storage::{ChangeBudget, Error, GcPass, TxnWrite};
use txn::commands::{Commit, DeleteKeys, Ingest, Mutation, MutationOp as Op, Prewrite};
use types::{
    ApiMode, Bytes, Deadline, KeyMode, KeyRange, TimeStamp,
    changes::{
        Change, Check, CheckKind, Digest, Limits, LogEnd, Outcome, Page, Poll, Position, Request,
    },
};

use crate::support::{Store, bytes};

fn run<C: TxnWrite>(store: &Store, command: C) {
    store.release_and_wait(store.storage.txn_write(&store.context(b""), command)).unwrap().unwrap();
}

fn commit(store: &Store, op: Op, keys: &[&str], commit_ts: u64) {
    commit_until(store, op, keys, commit_ts, None);
}

fn commit_until(store: &Store, op: Op, keys: &[&str], commit_ts: u64, deadline: Option<Deadline>) {
    let keys: Vec<Bytes> = keys.iter().map(|key| bytes(key)).collect();
    let mutation = |key: &Bytes| Mutation {
        op,
        key: key.clone(),
        value: bytes("v"),
        deadline,
        ..Mutation::default()
    };
    let mutations = keys.iter().map(mutation).collect();
    let start_ts = TimeStamp(commit_ts - 1);
    run(store, Prewrite { mutations, primary: keys[0].clone(), start_ts, ..Prewrite::default() });
    run(
        store,
        Commit { keys, start_ts, commit_ts: TimeStamp(commit_ts), missing_is_success: false },
    );
}

fn request(store: &Store, since: u64, until: u64, position: Option<Position>) -> Request {
    let poll = Poll {
        context: store.context(b""),
        since: TimeStamp(since),
        until_max: TimeStamp(until),
        is_fresh: true,
        position,
        knows_deadlines: true,
        ..Poll::default()
    };
    Request { key_mode: KeyMode::Txn, may_scan: true, limits: Limits::default(), polls: vec![poll] }
}

fn send(store: &Store, request: &Request) -> storage::Result<Outcome> {
    store.changes(request).remove(0)
}

fn page(store: &Store, request: &Request) -> Page {
    match send(store, request) {
        Ok(Outcome::Page(page)) => page,
        other => panic!("expected a page, got {other:?}"),
    }
}

/// Returns a store that has one key, and its position at timestamp 5.
fn start() -> (Store, Option<Position>) {
    let store = Store::new(ApiMode::V1);
    commit(&store, Op::Put, &["z"], 2);
    let position = page(&store, &request(&store, 4, 5, None)).position;
    (store, Some(position))
}

fn timestamps(page: &Page) -> Vec<u64> {
    page.changes.iter().map(|change| change.commit_ts.0).collect()
}

/// Returns the MVCC records and the log bytes that a poll reads for two changes among `keys` keys.
fn steady_poll_cost(keys: usize) -> (u64, u64) {
    let store = Store::new(ApiMode::V1);
    let keys: Vec<String> = (0..keys).map(|number| format!("{number:05}")).collect();
    commit(&store, Op::Put, &keys.iter().map(String::as_str).collect::<Vec<_>>(), 10);
    let position = page(&store, &request(&store, 10, 11, None)).position;
    commit(&store, Op::Put, &["00003", "00070"], 20);

    let request = request(&store, 11, 20, Some(position));
    let poll = &request.polls[0];
    let view = store.release_and_wait(store.storage.change_view(KeyMode::Txn, poll)).unwrap();
    let meter = Meter::bounded(1 << 30, |_| true);
    let outcome = view.metered(&meter).read(poll, &mut ChangeBudget::new(&request)).unwrap();
    assert!(matches!(outcome, Outcome::Page(page) if timestamps(&page) == [20, 20]));
    (meter.versions(), store.storage.feed_statistics().log_bytes)
}

#[test]
fn steady_poll_reads_the_same_records_with_ten_times_the_data() {
    let (records, log_bytes) = steady_poll_cost(200);
    assert!((2..=8).contains(&records), "{records}");
    assert_eq!(steady_poll_cost(2000), (records, log_bytes));
}

#[test]
fn log_and_scan_page_a_long_history_with_the_same_digest() {
    let (store, start) = start();
    let commits: Vec<u64> = (1..=50).map(|number| 10 * number).collect();
    for ts in &commits {
        commit(&store, if ts % 70 == 0 { Op::Del } else { Op::Put }, &["k"], *ts);
    }

    for mut position in [start, None] {
        let mut found = Vec::new();
        let mut digest = Digest::default();
        let mut since = 5;
        while since < 500 {
            let mut request = request(&store, since, 500, position);
            request.polls[0].range = KeyRange::new("k", "l");
            request.limits.page_bytes = 4 * Change::OVERHEAD_BYTES;
            let next = page(&store, &request);
            assert!((1..=4).contains(&next.changes.len()));
            assert_eq!(next.scanned.is_some(), position.is_none());

            request.polls[0].position = None;
            assert_eq!(page(&store, &request).scanned, Some(digest));

            found.extend(timestamps(&next));
            digest = digest + next.delta;
            since = next.until.0;
            position = position.and(Some(next.position));
        }
        assert_eq!(found, commits);
    }
}

#[test]
fn large_transaction_is_scanned_in_pages_and_defers_other_polls() {
    let (store, position) = start();
    commit(&store, Op::Put, &["a", "b", "c", "d"], 10);
    let mut request = request(&store, 5, 10, position);
    request.limits.page_bytes = 2 * Change::OVERHEAD_BYTES;
    assert_eq!(page(&store, &request).next_key, Some(bytes("c")));

    request.polls.push(request.polls[0].clone());
    let outcomes = store.changes(&request);
    assert!(matches!(outcomes[1], Ok(Outcome::Deferred)));

    request.may_scan = false;
    assert_eq!(send(&store, &request).unwrap(), Outcome::NeedsScan);
}

#[test]
fn ingested_version_appears_at_its_ingest_ts_unless_hidden() {
    // With many later versions, a scan reads a history in the other direction.
    for later_versions in [0, 20] {
        let (store, position) = start();
        commit(&store, Op::Put, &["hidden"], 10);
        let pairs = ["hidden", "new", "z"].map(|key| (bytes(key), Some(bytes("ingested")))).into();
        run(&store, Ingest { pairs, commit_ts: TimeStamp(3), received_ts: TimeStamp(30) });
        for number in 0..later_versions {
            commit(&store, Op::Put, &["hidden", "new", "z"], 100 + 2 * number);
        }

        for (until, expected) in [(29, &[10][..]), (30, &[10, 30, 30])] {
            let logged = page(&store, &request(&store, 5, until, position));
            let scanned = page(&store, &request(&store, 5, until, None));
            assert_eq!(timestamps(&logged), expected);
            assert_eq!(logged.scanned, None);
            assert_eq!((logged.changes, logged.delta), (scanned.changes, scanned.delta));
        }
    }
}

#[test]
fn range_deletion_forces_a_reset_only_if_it_erases_a_new_version() {
    for (deleted, is_forced) in [("z", false), ("committed", true), ("ingested", true)] {
        let (store, position) = start();
        commit(&store, Op::Put, &["committed", "hidden"], 10);
        let pairs = ["hidden", "ingested"].map(|key| (bytes(key), Some(bytes("i")))).into();
        run(&store, Ingest { pairs, commit_ts: TimeStamp(3), received_ts: TimeStamp(30) });
        run(&store, DeleteKeys { keys: vec![bytes(deleted)], limit: 100 });

        // A consumer resets the range if the scanned digest differs from its own.
        let digest = |position| page(&store, &request(&store, 5, 40, position)).scanned.unwrap();
        assert_eq!(digest(position) != digest(None), is_forced, "{deleted}");
    }
}

#[test]
fn poll_succeeds_at_the_safe_point_and_fails_just_below_it() {
    let (store, position) = start();
    commit(&store, Op::Del, &["z"], 10);
    commit(&store, Op::Put, &["a"], 11);
    let mut pass = GcPass::new(&store.storage, TimeStamp(10));
    while !pass.is_finished() {
        store.release_and_wait(pass.step(&store.storage)).unwrap();
    }

    let at = page(&store, &request(&store, 10, 20, position));
    assert_eq!((timestamps(&at), at.scanned), (vec![11], None));
    let below = send(&store, &request(&store, 9, 20, position));
    assert_eq!(below.unwrap(), Outcome::BelowSafePoint(TimeStamp(10)));
}

#[test]
fn position_with_entries_lost_by_unsafe_recovery_is_scanned() {
    let (store, position) = start();
    let valid = position.unwrap();
    for lost in [
        Position { applied_index: valid.applied_index + 1, ..valid },
        Position { applied_term: valid.applied_term - 1, ..valid },
        Position { index: u64::MAX, ..valid },
    ] {
        assert!(page(&store, &request(&store, 5, 6, Some(lost))).scanned.is_some(), "{lost:?}");
    }
}

fn check(position: Option<Position>, range: KeyRange) -> Check {
    let Position { region_id, version, index, applied_term: term, .. } = position.unwrap();
    Check {
        kind: CheckKind::Ordinary,
        cluster_id: Default::default(),
        key_mode: KeyMode::Txn,
        ranges: vec![range],
        regions: vec![LogEnd { region_id, version, term, index }],
        until_min: TimeStamp::ZERO,
        until_max: TimeStamp(100),
    }
}

#[test]
fn check_reports_every_region_that_it_cannot_prove_unchanged() {
    let (store, position) = start();
    let valid = check(position, KeyRange::all());
    assert!(store.storage.check_regions(&valid).changed.is_empty());

    let edits: [fn(&mut Check); 7] = [
        |check| check.regions[0].index -= 1,
        |check| check.regions[0].term += 1,
        |check| check.regions[0].version += 1,
        |check| check.ranges.clear(),
        |check| check.cluster_id.0 = u64::MAX,
        |check| check.key_mode = KeyMode::Raw,
        |check| check.until_min = TimeStamp::MAX,
    ];
    for edit in edits {
        let mut check = valid.clone();
        edit(&mut check);
        assert_eq!(store.storage.check_regions(&check).changed, [0], "{check:?}");
    }
}

#[test]
fn resolved_ts_does_not_pass_an_ingest_that_is_not_applied_yet() {
    let (store, position) = start();
    let check = check(position, KeyRange::all());

    // The Raft thread leaves the fsync of a large entry to another thread, and keeps running.
    store.block_syncs();
    let mut value = vec![0; 512 << 10];
    runtime::Rng::new(1).fill(&mut value);
    let pairs = vec![(bytes("new"), Some(value.into()))];
    let ingest = Ingest { pairs, commit_ts: TimeStamp(3), received_ts: TimeStamp(30) };
    let context = store.context(b"");
    let mut write = pin!(store.storage.txn_write(&context, ingest));
    assert!(write.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());

    store.storage.resolve(1 << 32, TimeStamp(100)).unwrap();
    let resolved_ts = || store.storage.resolved_ts(&KeyRange::all());
    let resolved_ts =
        testkit::eventually_blocking("a resolved timestamp", resolved_ts, |ts| ts.0 > 0);
    assert_eq!(resolved_ts, TimeStamp(29));
    assert_eq!(store.storage.check_regions(&check).until, TimeStamp(29));

    store.release_and_wait(write).unwrap().unwrap();
    assert_eq!(store.storage.check_regions(&check).changed, [0]);
}

#[test]
fn waits_end_only_for_their_own_keys_and_share_the_decoding() {
    let (store, position) = start();
    let open = || store.storage.change_wait(check(position, KeyRange::new("a", "b")));
    let mut waits: Vec<_> = std::iter::from_fn(open).take(10_000).collect();
    assert!(waits.len() < 10_000, "the store should limit its waits");
    waits.truncate(49);
    waits.push(open().unwrap());

    commit(&store, Op::Put, &["other"], 10);
    page(&store, &request(&store, 5, 10, position));
    let log_bytes = store.storage.feed_statistics().log_bytes;
    for wait in &mut waits {
        assert_eq!(wait.find_change().unwrap(), None);
        assert_eq!(timestamps(&page(&store, &request(&store, 5, 10, position))), [10]);
    }
    assert_eq!(store.storage.feed_statistics().log_bytes, log_bytes);

    commit(&store, Op::Put, &["a"], 20);
    for wait in &mut waits {
        store.release_and_wait(wait.wake(|_| async {}));
        assert_eq!(wait.find_change().unwrap().unwrap().changed, [0]);
    }
}

#[test]
fn invalid_polls_are_rejected() {
    let (store, _) = start();
    let mut inverted = request(&store, 5, 6, None);
    inverted.polls[0].range = KeyRange::new("b", "a");
    for request in [inverted, request(&store, 5, u64::MAX, None)] {
        assert!(matches!(send(&store, &request), Err(Error::InvalidRequest(_))));
    }
}
