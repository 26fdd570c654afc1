//! Tests that a scan skips the keys that have not changed since an earlier scan.

use super::*;

fn at(ms: u64) -> u64 {
    TimeStamp::compose(ms, 0).0
}

/// Returns a store whose keys expire at `deadline`, and that a consumer has scanned at 2 ms.
fn scanned_store(keys: usize, deadline: Option<Deadline>) -> (Store, Digest) {
    let store = Store::new(ApiMode::V1);
    let keys: Vec<String> = (0..keys).map(|number| format!("{number:05}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    commit_until(&store, Op::Put, &keys, at(1), deadline);
    let digest = resume(&store, 2, 3).0.scanned.unwrap();
    (store, digest)
}

/// Polls without a position. Returns the page and the number of records that it has cost.
fn resume(store: &Store, since_ms: u64, until_ms: u64) -> (Page, u64) {
    let before = store.storage.feed_statistics().scanned_records;
    let page = page(store, &request(store, at(since_ms), at(until_ms), None));
    (page, store.storage.feed_statistics().scanned_records - before)
}

fn keys(page: &Page) -> Vec<&[u8]> {
    page.changes.iter().map(|change| &change.key[..]).collect()
}

/// Returns the digest from a scan that reads every key.
fn full_digest(store: &Store, ms: u64) -> Option<Digest> {
    let mut request = request(store, at(ms), at(ms) + 1, None);
    request.polls[0].with_contents = true;
    page(store, &request).scanned
}

#[test]
fn resume_reads_about_the_same_records_with_ten_times_the_data() {
    for deadline in [None, Deadline::at_unix_ms(900).ok()] {
        let [small, large] = [2000, 20_000].map(|count| {
            let (store, digest) = scanned_store(count, deadline);
            commit(&store, Op::Put, &["00700"], at(5));
            commit(&store, Op::Del, &["01500"], at(6));

            let (page, records) = resume(&store, 3, 7);
            assert_eq!(keys(&page), [b"00700", b"01500"]);
            assert_eq!(page.scanned, Some(digest));
            assert_eq!(page.horizon, deadline.map_or(TimeStamp::MAX, Deadline::ts));
            assert_eq!(Some(digest + page.delta), full_digest(&store, 7));

            // The new summaries do not hide these changes from a slower consumer.
            assert_eq!(resume(&store, 3, 7).0.changes, page.changes);
            records
        });
        assert!(large < small + 1000 && large < 2000, "{small} and {large} records");
    }
}

#[test]
fn summary_ends_at_the_earliest_deadline() {
    let (store, _) = scanned_store(5000, None);
    commit_until(&store, Op::Put, &["01000"], at(4), Deadline::at_unix_ms(20).ok());
    resume(&store, 5, 6);

    let mut listing = request(&store, at(5), at(6), None);
    listing.polls[0].list_below = TimeStamp::MAX;
    assert_eq!(page(&store, &listing).expiries.len(), 1);

    for (since_ms, until_ms, deletions) in [(6, 19, 0), (19, 20, 1), (20, 21, 0), (6, 21, 1)] {
        let (page, records) = resume(&store, since_ms, until_ms);
        assert_eq!(timestamps(&page), vec![at(20); deletions], "{since_ms} to {until_ms}");
        assert!(records < 1500, "{records}");
        assert_eq!(page.scanned, full_digest(&store, since_ms));
    }
}

#[test]
fn rewritten_history_changes_the_digest_of_a_summarized_range() {
    let rewrites: [fn(&Store); 3] = [
        |store| run(store, DeleteKeys { keys: vec![bytes("01000")], limit: 100 }),
        |store| {
            let destroy = store.storage.unsafe_destroy_range(bytes("01000"), bytes("01001"));
            store.release_and_wait(destroy).unwrap();
        },
        |store| {
            let pairs = vec![(bytes("01000"), Some(bytes("ingested")))];
            run(
                store,
                Ingest { pairs, commit_ts: TimeStamp(at(2)), received_ts: TimeStamp(at(4)) },
            );
        },
    ];
    for rewrite in rewrites {
        let (store, digest) = scanned_store(2000, None);
        rewrite(&store);
        let (page, _) = resume(&store, 3, 5);
        assert_ne!(page.scanned.unwrap() + page.delta, digest);
        assert_eq!(page.scanned, full_digest(&store, 3));
        assert_eq!(page.scanned.map(|digest| digest + page.delta), full_digest(&store, 5));
    }
}

#[test]
fn write_during_a_scan_is_not_lost_in_its_summary() {
    let (store, _) = scanned_store(2000, None);
    let old = request(&store, at(3), at(4), None);
    commit(&store, Op::Put, &["01000"], at(3));
    let view = store.storage.change_view(KeyMode::Txn, &old.polls[0]);
    let view = store.release_and_wait(view).unwrap();

    commit(&store, Op::Del, &["01000"], at(5));
    view.read(&old.polls[0], &mut ChangeBudget::new(&old)).unwrap();
    assert_eq!(timestamps(&resume(&store, 4, 6).0), [at(5)]);
}
