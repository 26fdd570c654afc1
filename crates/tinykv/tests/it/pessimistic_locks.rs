//! Tests what a client observes when a pessimistic lock is lost, or a call is cancelled.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use client::{Error, TxnClient, error::Kind};
use testkit::eventually;
use tinykv::{Cluster, Node};

use crate::embedded::Patient;

async fn crash_and_restart(cluster: &Cluster) {
    cluster.patient_faults().crash(Node::Store(1)).await.unwrap();
    cluster.patient_faults().restart(Node::Store(1)).await.unwrap();
}

#[tokio::test]
async fn lost_lock_aborts_only_a_transaction_that_conflicts() {
    let cluster = Cluster::builder().stores(1).start().await.unwrap();
    let txns = cluster.patient_client().await.txn();
    let mut undisturbed = txns.begin_pessimistic().await.unwrap();
    undisturbed.put("a", "1").await.unwrap();

    // A heartbeat would make the primary's lock durable, so the conflict is on a secondary key.
    let mut overtaken = txns.begin_pessimistic().await.unwrap();
    overtaken.lock_keys(["b", "c"]).await.unwrap();
    crash_and_restart(&cluster).await;

    let mut winner = txns.begin_pessimistic().await.unwrap();
    winner.put("c", "2").await.unwrap();
    winner.commit().await.unwrap();
    undisturbed.commit().await.unwrap();

    // Reading the key must not lock it again, which would hide the loss.
    overtaken.get_for_update("c").await.unwrap();
    overtaken.put("c", "3").await.unwrap();
    let error = overtaken.commit().await.unwrap_err();
    assert!(matches!(error, Error::Aborted { .. }) && error.kind() == Kind::Conflict, "{error}");

    let mut retry = txns.begin_pessimistic().await.unwrap();
    retry.lock_keys(["b", "c"]).await.unwrap();
    assert_eq!(retry.get_for_update("c").await.unwrap(), Some("2".into()));
    assert!(matches!(retry.insert("c", "4").await, Err(Error::KeyExists { .. })));
    retry.insert("b", "4").await.unwrap();
    retry.commit().await.unwrap();
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn durable_lock_survives_a_crash() {
    let builder = Cluster::builder().stores(1);
    let builder = builder.configure(|config| config.storage.locks_in_memory = Some(false));
    let cluster = builder.start().await.unwrap();
    let txns = cluster.patient_client().await.txn();

    // After this write, the older transaction can commit only if it still has its lock.
    let mut older = txns.begin_pessimistic().await.unwrap();
    let mut newer = txns.begin().await.unwrap();
    newer.put("k", "1").await.unwrap();
    newer.commit().await.unwrap();

    older.put("k", "2").await.unwrap();
    crash_and_restart(&cluster).await;
    older.commit().await.unwrap();
    cluster.shutdown().await.unwrap();
}

/// Drops `call` at its `wakeups`th wakeup, when a response has arrived but is unread. Returns
/// whether the call has finished before that.
async fn cancel_at(mut wakeups: usize, call: impl Future) -> bool {
    let mut call = pin!(call);
    let poll = poll_fn(|cx| {
        let Some(rest) = wakeups.checked_sub(1) else { return Poll::Ready(false) };
        wakeups = rest;
        call.as_mut().poll(cx).map(|_| true)
    });
    poll.await
}

async fn assert_unlocked(txns: &TxnClient, key: &'static str) {
    txns.idle().await;
    let before_expiry = types::limits::CLIENT_LOCK_TTL_PROLONGED - Duration::from_secs(5);
    let mut txn = txns.clone().with_timeout(before_expiry).begin_pessimistic().await.unwrap();
    txn.lock_keys([key]).await.unwrap();
    txn.commit().await.unwrap();
}

#[tokio::test]
async fn call_that_is_cancelled_at_any_step_leaves_no_lock() {
    let cluster = Cluster::builder().stores(1).start().await.unwrap();
    let txns = cluster.patient_client().await.txn();

    for wakeups in 0.. {
        let call = async {
            let mut txn = txns.begin_pessimistic().await.unwrap();
            txn.put("a", "1").await.unwrap();
            txn.put("b", "1").await.unwrap();
            txn.commit().await.unwrap();
        };
        let has_finished = cancel_at(wakeups, call).await;

        assert_unlocked(&txns, "a").await;
        assert_unlocked(&txns, "b").await;
        if has_finished {
            break;
        }
    }
}

#[tokio::test]
async fn transaction_continues_after_a_cancelled_call() {
    let cluster = Cluster::builder().stores(1).start().await.unwrap();
    let txns = cluster.patient_client().await.txn();

    for wakeups in 0.. {
        let mut txn = txns.begin_pessimistic().await.unwrap();
        if cancel_at(wakeups, txn.lock_keys(["a", "b"])).await {
            break;
        }
        txn.put("a", "1").await.unwrap();
        assert_unlocked(&txns, "b").await;

        let impatient = txns.clone().with_timeout(Duration::from_millis(200));
        let begin = async || impatient.begin_pessimistic().await;
        let mut other = eventually("a transaction begins", begin, Result::is_ok).await.unwrap();
        other.put("a", "2").await.unwrap_err();
        txn.commit().await.unwrap();
    }
}
