//! Tests TTLs, versions and counts through the client's public calls.

use client::{Deadline, ScanOptions, TimeToLive};
use futures_util::TryStreamExt as _;
use types::{Code, TimeStamp};

use super::*;

const HOUR: Duration = Duration::from_secs(3600);

async fn wait_for(txns: &TxnClient, deadline: Deadline) {
    let now = async || txns.timestamp().await.unwrap();
    eventually("the deadline passes", now, |ts: &TimeStamp| deadline.has_passed(*ts)).await;
}

#[tokio::test]
async fn ttl_can_be_read_extended_and_removed() {
    for api in [ApiMode::V1, ApiMode::V2] {
        let (_cluster, txns) = txns(api).await;
        assert_eq!(txns.set_ttl("login", Some(HOUR)).await, Ok(None));
        assert_eq!(txns.ttl("login").await, Ok(TimeToLive::NotFound));

        let version = txns.put_with_ttl(&String::from("login"), b"ada", HOUR).await.unwrap();
        let first = txns.get_versioned("login").await.unwrap().unwrap();
        assert_eq!((first.version, &first.value[..]), (version, &b"ada"[..]));
        assert!(matches!(txns.ttl("login").await, Ok(TimeToLive::Seconds(1..=3600))));

        txns.set_ttl("login", Some(2 * HOUR)).await.unwrap().unwrap();
        assert!(txns.get_versioned("login").await.unwrap().unwrap().deadline > first.deadline);

        let mut txn = txns.begin_pessimistic().await.unwrap();
        assert_eq!(txn.set_ttl("login", None).await, Ok(true));
        txn.insert_with_ttl("token", "t", HOUR).await.unwrap();
        assert_eq!(txn.ttl("token").await, Ok(TimeToLive::Seconds(3600)));
        txn.commit().await.unwrap();
        assert_eq!(txns.ttl("login").await, Ok(TimeToLive::Forever));

        for ttl in [Duration::ZERO, Duration::MAX] {
            let errors = [
                txns.put_with_ttl("login", "bad", ttl).await.unwrap_err(),
                txns.set_ttl("missing", Some(ttl)).await.unwrap_err(),
                txns.add_with_ttl("missing", 1, ttl).await.unwrap_err(),
            ];
            assert_eq!(errors.map(|error| error.code()), [Code::InvalidRequest; 3]);
        }
        assert_eq!(txns.get("login").await, Ok(Some("ada".into())));
    }
}

#[tokio::test]
async fn reader_of_an_expired_lease_cannot_commit() {
    let (_cluster, txns) = txns(ApiMode::V1).await;

    // On a slow machine, the lease can expire before all transactions have read it.
    let mut ttl = Duration::from_millis(250);
    let (deadline, readers) = loop {
        ttl *= 2;
        txns.put_with_ttl("lease", "ada", ttl).await.unwrap();
        let mut readers = [
            txns.begin().await.unwrap(),
            txns.begin_optimistic().await.unwrap(),
            txns.begin_pessimistic().await.unwrap(),
        ];
        let counted = readers[0].count(KeyRange::prefix("lease")).await.unwrap();
        let lease = readers[1].get_versioned("lease").await.unwrap();
        let locked = readers[2].batch_get_for_update(["lease", "other"]).await.unwrap();
        if let (1, Some(lease), 1) = (counted, lease, locked.len()) {
            break (lease.deadline.unwrap(), readers);
        }
    };
    wait_for(&txns, deadline).await;

    for (key, mut txn) in ["a", "b", "c"].into_iter().zip(readers) {
        txn.put(key, "late").await.unwrap();
        let error = txn.commit().await.unwrap_err();
        assert_eq!((error.code(), error.kind()), (Code::DeadlinePassed, Kind::Conflict));
        assert_eq!(error.key().unwrap(), "lease");
    }
    assert_eq!(txns.count(KeyRange::all()).await, Ok(0));
}

#[tokio::test]
async fn put_if_version_compares_versions() {
    let (_cluster, txns) = txns(ApiMode::V1).await;
    let put = async |version, value| txns.put_if_version("k", version, value, None).await;

    let first = put(None, Some(b"v")).await.unwrap().unwrap();
    assert_eq!(put(None, Some(b"v")).await, Ok(None));
    let second = put(Some(first), Some(b"v")).await.unwrap().unwrap();
    assert_eq!(put(Some(first), None).await, Ok(None));

    let future = TimeStamp::compose(second.physical_ms() + 86_400_000, 0);
    assert_eq!(put(Some(future), None).await.unwrap_err().code(), Code::InvalidRequest);
    assert_eq!(txns.check_not_future(future).await.unwrap_err().code(), Code::InvalidRequest);
    assert_eq!(txns.check_not_future(second).await, Ok(()));
    assert_eq!(txns.snapshot(future).get("k").await.unwrap_err().kind(), Kind::Refused);

    assert!(put(Some(second), None).await.unwrap().is_some());
    assert_eq!(txns.get("k").await, Ok(None));
}

#[tokio::test]
async fn versioned_page_protects_the_pairs_that_were_read_ahead() {
    let (_cluster, txns) = txns(ApiMode::V1).await;
    txns.put("a", "1").await.unwrap();
    let version = txns.put("b", "2").await.unwrap();

    let mut txn = txns.begin().await.unwrap();
    let mut scanner = txn.scanner(ScanOptions::new(KeyRange::all()));
    assert_eq!(scanner.try_next().await, Ok(Some(Pair::new("a", "1"))));
    assert_eq!(scanner.next_versioned_page().await.unwrap().unwrap()[0].version, version);

    txns.put("b", "2").await.unwrap();
    txn.put("c", "3").await.unwrap();
    assert_eq!(txn.commit().await.unwrap_err().code(), Code::WriteConflict);
}

#[tokio::test]
async fn counts_and_streams_cover_many_pages() {
    let cluster = Cluster::builder().stores(1).api(ApiMode::V2).start().await.unwrap();
    let client = cluster.patient_client().await;
    let txns = client.txn();
    let pairs: Vec<Pair> = (0..2500).map(|n| Pair::new(format!("k/{n:04}"), "v")).collect();

    let mut txn = txns.begin().await.unwrap();
    for pair in &pairs {
        txn.put(&pair.key, &pair.value).await.unwrap();
    }
    let version = txn.commit().await.unwrap().unwrap();
    assert_eq!(txns.count(KeyRange::prefix("k/")).await, Ok(2500));
    assert_eq!(txns.count("k/0000".."k/1024").await, Ok(1024));
    let scanner = txns.snapshot(version).scanner(ScanOptions::new(KeyRange::all()));
    assert_eq!(scanner.try_collect::<Vec<Pair>>().await.unwrap(), pairs);

    client.raw().batch_put(pairs, None).await.unwrap();
    assert_eq!(client.raw().count("k/0500"..).await, Ok(2000));

    let deleted = txns.transaction(async |txn| txn.delete_range("k/0100"..).await).await;
    assert_eq!(deleted, Ok(2400));
    assert_eq!(txns.count(KeyRange::all()).await, Ok(100));
}
