//! Tests of the pages of transactional keys that expire.

use types::changes::Expiry;

use super::*;

/// Returns the first timestamp of a millisecond.
fn at(ms: u64) -> u64 {
    TimeStamp::compose(ms, 0).0
}

fn put(store: &Store, keys: &[&str], commit_ms: u64, deadline_ms: u64) {
    commit_until(store, Op::Put, keys, at(commit_ms), Deadline::at_unix_ms(deadline_ms).ok());
}

fn expiry(key: &str, ms: u64) -> Expiry {
    Expiry { key: bytes(key), ts: TimeStamp(at(ms)) }
}

/// Describes the changes in timestamp order.
fn events(changes: &[Change]) -> Vec<String> {
    let mut changes = changes.to_vec();
    changes.sort_by_key(|change| change.commit_ts);
    let describe = |change: &Change| {
        let prefix = format!("{} {}", change.commit_ts.physical_ms(), change.key.escape_ascii());
        match (&change.value, change.expire_at_ms) {
            (None, _) => format!("{prefix} deleted"),
            (Some(_), None) => format!("{prefix} put"),
            (Some(_), Some(ms)) => format!("{prefix} until {ms}"),
        }
    };
    changes.iter().map(describe).collect()
}

fn digest_at(store: &Store, ts: u64) -> Digest {
    page(store, &request(store, ts, ts + 1, None)).scanned.unwrap()
}

#[test]
fn log_and_scan_delete_only_the_puts_that_reach_their_deadline() {
    let (store, _) = start();
    let old = ["deleted", "expired", "kept", "renewed", "replaced"];
    put(&store, &old, 1, 20);
    let position = page(&store, &request(&store, at(2), at(3), None)).position;

    commit(&store, Op::Del, &["deleted"], at(10));
    commit(&store, Op::Put, &["kept"], at(11));
    put(&store, &["renewed"], 12, 30);
    put(&store, &["replaced"], 20, 99);
    put(&store, &["z"], 40, 40);
    let suspended = Deadline::at_unix_ms(45).unwrap().suspend();
    commit_until(&store, Op::Put, &["suspended"], at(41), Some(suspended));

    for position in [Some(position), None] {
        let mut request = request(&store, at(3), at(50), position);
        request.polls[0].due = old.map(|key| expiry(key, 20)).into();
        let page = page(&store, &request);
        assert_eq!(page.scanned.is_some(), position.is_none());
        assert_eq!(
            events(&page.changes),
            [
                "10 deleted deleted",
                "11 kept put",
                "12 renewed until 30",
                "20 expired deleted",
                "20 replaced until 99",
                "30 renewed deleted",
                "40 z deleted",
                "41 suspended until 45",
            ]
        );
        assert_eq!(digest_at(&store, at(3)) + page.delta, digest_at(&store, at(50)));
    }
}

#[test]
fn long_history_of_expiries_is_paged() {
    let (store, start) = start();
    let mut expected = Vec::new();
    for ms in (10..400).step_by(10) {
        put(&store, &["k"], ms, ms + 5);
        expected.extend([format!("{ms} k until {}", ms + 5), format!("{} k deleted", ms + 5)]);
    }

    for mut position in [start, None] {
        let mut found: Vec<Change> = Vec::new();
        let mut since = 5;
        while since < at(500) {
            let mut request = request(&store, since, at(500), position);
            request.limits.page_bytes = 3 * Change::OVERHEAD_BYTES;
            request.polls[0].range = KeyRange::new("k", "l");
            let due = found.last().and_then(Change::expiry_ts);
            request.polls[0].due.extend(due.map(|ts| Expiry { key: bytes("k"), ts }));

            let next = page(&store, &request);
            assert!((1..=3).contains(&next.changes.len()));
            assert!(next.position.floor.0 <= at(500), "a deadline is not a commit");
            since = next.until.0;
            position = position.and(Some(next.position));
            found.extend(next.changes);
        }
        assert_eq!(events(&found), expected);
    }
}

#[test]
fn scan_lists_the_deadlines_that_the_consumer_asks_for() {
    let (store, _) = start();
    for (key, deadline_ms) in [("a", 40), ("b", 20), ("c", 30), ("gone", 3)] {
        put(&store, &[key], 1, deadline_ms);
    }

    let mut request = request(&store, at(5), at(6), None);
    request.polls[0].list_below = TimeStamp(at(30));
    let page = page(&store, &request);
    assert_eq!(page.changes, []);
    assert_eq!((page.expiries, page.horizon.0), (vec![expiry("b", 20)], at(30)));
}

#[test]
fn expiries_that_exceed_a_page_at_one_timestamp_need_a_scan() {
    let (store, _) = start();
    let keys = ["a", "b", "c", "d"];
    put(&store, &keys, 1, 20);
    let position = page(&store, &request(&store, at(2), at(3), None)).position;

    let mut request = request(&store, at(3), at(30), Some(position));
    request.polls[0].due = keys.map(|key| expiry(key, 20)).into();
    request.limits.page_bytes = 2 * Change::OVERHEAD_BYTES;
    let first = page(&store, &request);
    assert_eq!(events(&first.changes), ["20 a deleted", "20 b deleted"]);
    assert_eq!(first.next_key, Some(bytes("c")));
}

#[test]
fn due_keys_outside_the_polled_range_reveal_nothing() {
    let (store, _) = start();
    put(&store, &["a", "secret"], 1, 20);
    let position = page(&store, &request(&store, at(2), at(3), None)).position;

    let mut request = request(&store, at(3), at(30), Some(position));
    request.polls[0].range = KeyRange::new("a", "b");
    request.polls[0].due = vec![expiry("a", 20), expiry("secret", 20), expiry("a", 0)];
    assert_eq!(events(&page(&store, &request).changes), ["20 a deleted"]);
}

#[test]
fn gc_of_an_expired_put_keeps_the_digest() {
    let (store, _) = start();
    let before = digest_at(&store, 5);
    put(&store, &["a"], 1, 20);
    assert_ne!(digest_at(&store, at(20) - 1), before);
    assert_eq!(digest_at(&store, at(20)), before);

    let mut pass = GcPass::new(&store.storage, TimeStamp(at(20)));
    while !pass.is_finished() {
        store.release_and_wait(pass.step(&store.storage)).unwrap();
    }
    assert_eq!(digest_at(&store, at(20)), before);
}

#[test]
fn consumer_that_ignores_deadlines_is_rejected_while_its_range_has_one() {
    let (store, position) = start();
    put(&store, &["a"], 1, 20);

    for (since, position, is_served) in
        [(5, position, false), (5, None, false), (at(2), None, false), (at(20), None, true)]
    {
        let mut request = request(&store, since, since + at(5), position);
        request.polls[0].knows_deadlines = false;
        match send(&store, &request) {
            Ok(outcome) => assert!(is_served, "{outcome:?}"),
            Err(error) => assert!(!is_served && error.to_string().contains("upgrade"), "{error}"),
        }
    }
}
