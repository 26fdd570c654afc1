//! Serializable transactions of the Rust client and of `Db`.

use std::thread;

use chaos::lists::{Lists, Outcome};
use client::{Error, Kind, Transaction};
use futures_util::future::join_all;
use tinykv::{ApiMode, Bytes, Cluster, Db, KeyRange};
use types::Code;

use crate::embedded::Patient;

fn room() -> KeyRange {
    KeyRange::new("room/", "room0")
}

/// Books a seat unless the room has three bookings. Returns whether it did.
async fn book(txn: &mut Transaction, guest: u32) -> client::Result<bool> {
    let has_space = txn.scan(room(), 10).await?.len() < 3;
    if has_space {
        txn.put(format!("room/{guest}"), "booked").await?;
    }
    Ok(has_space)
}

#[tokio::test]
async fn phantom_commits_only_under_snapshot_isolation() {
    for api in [ApiMode::V1, ApiMode::V2] {
        let cluster = Cluster::builder().api(api).start().await.unwrap();
        let txns = cluster.patient_client().await.txn();
        let mut first = txns.begin().await.unwrap();
        let mut snapshot_isolated = txns.begin_optimistic().await.unwrap();
        let mut serializable = txns.begin().await.unwrap();
        let reader = txns.begin_serializable().await.unwrap();

        book(&mut first, 1).await.unwrap();
        book(&mut snapshot_isolated, 2).await.unwrap();
        book(&mut serializable, 3).await.unwrap();
        assert_eq!(reader.scan(room(), 10).await.unwrap(), []);

        first.commit().await.unwrap();
        snapshot_isolated.commit().await.unwrap();
        let error = serializable.commit().await.unwrap_err();
        assert_eq!((error.code(), error.kind()), (Code::WriteConflict, Kind::Conflict));
        assert!(error.to_string().contains("changed key room/, or a scanned range"), "{error}");
        assert_eq!(reader.commit().await, Ok(None));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn closure_retries_until_the_room_is_full() {
    let cluster = Cluster::builder().start().await.unwrap();
    let txns = cluster.patient_client().await.txn();
    let guests = (0..12).map(|guest| {
        let txns = txns.clone();
        tokio::spawn(async move { txns.transaction(async |txn| book(txn, guest).await).await })
    });
    let results = join_all(guests).await.into_iter().map(|result| result.unwrap().unwrap());
    assert_eq!(results.filter(|has_booked| *has_booked).count(), 3);

    // An error of the closure discards its writes.
    let rejected = Error::refused(Code::InvalidRequest, "rejected by the application");
    let failed = txns.transaction::<()>(async |txn| {
        txn.put("room/late", "booked").await?;
        Err(rejected.clone())
    });
    assert_eq!(failed.await, Err(rejected));
    assert_eq!(txns.begin().await.unwrap().scan(room(), 10).await.unwrap().len(), 3);
}

#[tokio::test]
async fn history_of_the_client_has_no_cycle() {
    let cluster = Cluster::builder().start().await.unwrap();
    let txns = cluster.patient_client().await.txn();
    let lists = Lists::default();
    let run_client = async |_| {
        let mut outcomes = Vec::new();
        for _ in 0..25 {
            outcomes.push(lists.run_txn(&txns).await.unwrap());
        }
        outcomes
    };

    let outcomes = join_all((0..4).map(run_client)).await.concat();
    assert!(outcomes.contains(&Outcome::Committed) && !outcomes.contains(&Outcome::Undetermined));
    lists.check().unwrap();
}

#[test]
fn history_of_db_has_no_cycle() {
    let dir = tempfile::tempdir().unwrap();
    let db = Db::open(&dir).unwrap();
    let lists = Lists::default();
    let run_client = || {
        for _ in 0..50 {
            let begin = lists.tick();
            let mut txn = db.begin().unwrap();
            let read = |key| txn.get(key).unwrap().unwrap_or_default();
            let values: Vec<Bytes> = Lists::keys().map(read).collect();

            let (key, value) = Lists::append(begin, &values);
            txn.put(key, value).unwrap();
            let error = txn.commit().err();
            assert!(error.as_ref().is_none_or(|error| error.code() == Code::WriteConflict));
            lists.record(begin, &values, error.map_or(Outcome::Committed, |_| Outcome::Aborted));
        }
    };
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(run_client);
        }
    });
    lists.check().unwrap();
}
