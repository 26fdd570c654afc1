//! Tests counters under contention, timeouts and cancellation.

use std::{cell::Cell, collections::BTreeSet};

use client::TimeToLive;
use futures_util::{FutureExt as _, future::join_all};
use types::Code;

use super::*;

#[tokio::test]
async fn concurrent_adds_share_commits_and_get_their_own_results() {
    let (cluster, txns) = txns(ApiMode::V2).await;
    let other = cluster.patient_client().await.txn();
    let hour = Duration::from_secs(3600);
    assert_eq!(txns.add_with_ttl("hits", 1, hour).await.unwrap().value, 1);

    let adds = join_all((0..30).map(|n| [&txns, &other][n % 2].add("hits", 1)));
    let (sums, overflow) = tokio::join!(adds, txns.add("hits", i64::MAX));
    assert_eq!(overflow.unwrap_err().code(), Code::InvalidCounter);

    let (values, versions): (BTreeSet<_>, BTreeSet<_>) =
        sums.into_iter().map(|sum| sum.unwrap()).map(|sum| (sum.value, sum.version)).unzip();
    assert_eq!(values, (2..=31).collect());
    assert!(versions.len() < 30, "the calls should share commits");

    let stored = txns.get_versioned("hits").await.unwrap().unwrap();
    assert_eq!((&stored.value[..], Some(&stored.version)), (&b"31"[..], versions.last()));
    assert!(matches!(txns.ttl("hits").await, Ok(TimeToLive::Seconds(_))));

    assert_eq!(txns.add("", 1).await.map(|sum| sum.value), Ok(1));
    assert_eq!(txns.add([0; 10_000], 1).await.unwrap_err().code(), Code::KeyTooLarge);
}

#[tokio::test]
async fn waiting_add_that_times_out_or_is_dropped_has_no_effect() {
    let (_cluster, txns) = txns(ApiMode::V1).await;
    let mut holder = txns.begin_pessimistic().await.unwrap();
    assert_eq!(holder.add("hits", 100).await, Ok(100));

    // The dropped call has started the task, which must still serve the patient one.
    let mut dropped = Box::pin(txns.add("hits", 20));
    let mut patient = Box::pin(txns.add("hits", 1));
    assert!((&mut dropped).now_or_never().is_none() && (&mut patient).now_or_never().is_none());
    drop(dropped);

    let impatient = txns.clone().with_timeout(Duration::from_millis(50));
    assert_eq!(impatient.add("hits", 3000).await.unwrap_err().kind(), Kind::Unavailable);

    holder.commit().await.unwrap();
    assert_eq!(patient.await.unwrap().value, 101);
    assert_eq!(txns.get("hits").await, Ok(Some("101".into())));
}

#[tokio::test]
async fn functions_that_add_need_one_attempt_each() {
    let cluster = Cluster::builder().stores(1).start().await.unwrap();
    let txns = cluster.patient_client().await.txn();
    txns.put("open", "yes").await.unwrap();

    let attempts = Cell::new(0);
    let order = async |txn: &mut client::Transaction| {
        attempts.set(attempts.get() + 1);
        assert!(txn.get("open").await?.is_some());
        let number = txn.add("orders", 1).await?;
        txn.insert(format!("order/{number}"), "paid").await
    };
    for result in join_all((0..30).map(|_| txns.transaction(order))).await {
        result.unwrap();
    }
    assert_eq!(attempts.get(), 30);
    assert_eq!(txns.count(KeyRange::prefix("order/")).await, Ok(30));
}

#[tokio::test]
async fn function_runs_again_after_a_conflict_in_add() {
    let (_cluster, txns) = txns(ApiMode::V1).await;
    let result = txns.transaction_with_ts(async |txn| {
        if txn.get("hits").await?.is_none() {
            txns.add("hits", 10).await?;
        }
        txn.add("hits", 1).await
    });

    let (sum, version) = result.await.unwrap();
    assert_eq!(sum, 11);
    assert_eq!(txns.get_versioned("hits").await.unwrap().map(|pair| pair.version), version);
}

#[tokio::test]
async fn single_writes_succeed_beside_a_busy_counter() {
    let (_cluster, txns) = txns(ApiMode::V1).await;
    txns.add("hits", 1).await.unwrap();

    let is_done = Cell::new(false);
    let adder = async {
        while !is_done.get() {
            txns.add("hits", 1).await.unwrap();
        }
    };
    let writer = async {
        for _ in 0..5 {
            txns.put("hits", "0").await.unwrap();
            txns.set_ttl("hits", Some(Duration::from_secs(3600))).await.unwrap().unwrap();
        }
        is_done.set(true);
    };
    tokio::join!(adder, writer);
    assert!(matches!(txns.ttl("hits").await, Ok(TimeToLive::Seconds(_))));
}
