//! Tests what a client observes when a store loses its in-memory pessimistic locks.

use client::{Error, error::Kind};
use tinykv::{Cluster, Node};

async fn crash_and_restart(cluster: &Cluster) {
    cluster.faults().crash(Node::Store(1)).await.unwrap();
    cluster.faults().restart(Node::Store(1)).await.unwrap();
}

#[tokio::test]
async fn lost_lock_aborts_only_a_transaction_that_conflicts() {
    let cluster = Cluster::builder().stores(1).start().await.unwrap();
    let txns = cluster.client().await.unwrap().txn();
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
    let txns = cluster.client().await.unwrap().txn();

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
