//! Tests that the readers of a standby see only whole transactions.

use std::time::Duration;

use client::{Client, Keyspace};
use tinykv::ApiMode;
use types::{Code, TimeStamp, standby::CLOSED_BIT};

use super::{Sites, has_loaded, scan, set_state};
use crate::backup::{numbered, put_all};

/// Sets two distant keys to `value`, in one transaction.
async fn write_both(client: &Client, value: &str) {
    put_all(client, &["a", "z"].map(|key| (key.to_owned(), value.to_owned()))).await;
}

/// Checks the snapshot at each commit in `(start_ts, end_ts]` that changes one of the two keys.
async fn assert_keys_change_together(client: &Client, start_ts: TimeStamp, end_ts: TimeStamp) {
    let read =
        async |key: &'static str, ts| client.txn().snapshot(TimeStamp(ts)).get(key).await.unwrap();
    let last = read("a", end_ts.0).await;
    assert_ne!(read("a", start_ts.0).await, last);

    let (mut before, mut after) = (start_ts.0, end_ts.0);
    while before + 1 < after {
        let middle = before.midpoint(after);
        *if read("a", middle).await == last { &mut after } else { &mut before } = middle;
    }
    for ts in [before, after] {
        assert_eq!(read("a", ts).await, read("z", ts).await, "at {ts}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_snapshot_has_half_a_transaction() {
    let sites = Sites::start(ApiMode::V2).await;
    sites.source.create_keyspace(&Keyspace::new(7, "shop")).await.unwrap();
    let shop = sites.source.with_keyspace("shop").await.unwrap();
    for client in [&sites.source, &shop] {
        write_both(client, "old").await;
    }
    sites.back_up().await;
    sites.replay().await;

    let start_ts = sites.target.timestamp().await.unwrap();
    for client in [&sites.source, &shop] {
        write_both(client, "new").await;
        put_all(client, &numbered(1500, "between")).await;
    }
    sites.back_up().await;
    assert!(!has_loaded(&sites.replay().await));

    let end_ts = sites.target.timestamp().await.unwrap();
    for client in [&sites.target, &sites.target.with_keyspace("shop").await.unwrap()] {
        assert_keys_change_together(client, start_ts, end_ts).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_of_a_closed_standby_are_never_readable() {
    let sites = Sites::start(ApiMode::V1).await;
    write_both(&sites.source, "old").await;
    sites.back_up().await;
    let before_base = sites.target.timestamp().await.unwrap();
    sites.replay().await;
    let read = async |ts| sites.target.txn().snapshot(ts).get("a").await.unwrap_err();
    assert_eq!(read(before_base).await.code(), Code::InvalidRequest);

    // A follower has died during a large step.
    write_both(&sites.source, "new").await;
    sites.back_up().await;
    set_state(&sites.target, |state| state.token |= CLOSED_BIT).await;
    let while_closed = sites.target.timestamp().await.unwrap();
    let hasty = sites.target.txn().with_timeout(Duration::from_millis(300));
    hasty.snapshot(while_closed).get("a").await.unwrap_err();

    sites.replay().await;
    sites.assert_at_checkpoint().await;
    assert_eq!(scan(&sites.target, sites.target.timestamp().await.unwrap()).await[1].value, "new");
    assert!(read(while_closed).await.to_string().contains("has loaded data since"));
}
