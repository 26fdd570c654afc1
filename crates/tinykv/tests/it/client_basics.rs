//! Calls each basic method of the raw and the transactional client against an embedded cluster.

use std::time::Duration;

use client::{AmbiguousWrites, Direction, Pair, StoreState, TimeToLive};
use tinykv::{ApiMode, Cf, Cluster};
use types::KeyRange;

#[tokio::test]
async fn raw_calls_and_cluster_queries_return_what_was_stored() -> tinykv::Result<()> {
    let cluster = Cluster::builder()
        .stores(1)
        .schedulers(1)
        .in_memory()
        .api(ApiMode::V1Ttl)
        .scheduler_addr("127.0.0.1:0")
        .configure(|config| config.coprocessor.region_max_keys = 1_440_000)
        .start()
        .await?;
    assert_eq!((cluster.endpoints().len(), cluster.stores().len()), (1, 1));
    assert_eq!(cluster.status_addresses().len(), 1);

    let client = cluster.client().await?;
    let raw = client
        .raw()
        .with_cf(Cf::Default)
        .with_timeout(Duration::from_secs(20))
        .with_ambiguous_writes(AmbiguousWrites::default());
    raw.put("a", "1").await?;
    raw.put_with_ttl("b", "2", Some(Duration::from_secs(3600))).await?;
    raw.batch_put([Pair::new("c", "3"), Pair::new("d", "4")], None).await?;
    assert_eq!(raw.get("a").await?, Some("1".into()));
    assert_eq!(raw.batch_get(["d", "x", "c"]).await?, [Pair::new("d", "4"), Pair::new("c", "3")]);
    assert_eq!(raw.ttl("a").await?, TimeToLive::Forever);
    assert!(matches!(raw.ttl("b").await?, TimeToLive::Seconds(1..=3600)));
    assert_eq!(raw.ttl("x").await?, TimeToLive::NotFound);
    assert_eq!(raw.scan(KeyRange::all(), 1).await?, [Pair::new("a", "1")]);
    let last = raw.scan_with(KeyRange::all(), 1, Direction::Reverse, true).await?;
    assert_eq!(last, [Pair::new("d", "")]);
    assert_eq!(raw.checksum(KeyRange::all()).await?.pairs, 4);
    let swapped = raw.compare_and_swap("a", b"1", "5", None).await?;
    assert_eq!(swapped, (true, client::Previous(Some("1".into()))));
    raw.delete("a").await?;
    raw.batch_delete(["b"]).await?;
    raw.delete_range(KeyRange::all()).await?;
    assert_eq!(raw.scan(KeyRange::all(), 10).await?, []);

    assert_eq!(client.members().await?.len(), 1);
    let stores = client.stores().await?;
    assert_eq!((stores.len(), stores[0].state), (1, StoreState::Up));
    assert!(client.store_stats(stores[0].id).await?.capacity < u64::MAX);
    assert_eq!(client.regions(KeyRange::all(), 10).await?.len(), 1);
    assert_eq!(client.max_peer_count().await?, 3);
    cluster.shutdown().await
}

#[tokio::test]
async fn transactions_and_snapshots_read_what_was_committed() -> tinykv::Result<()> {
    let cluster = Cluster::builder().start().await?;
    let client = cluster.client().await?;
    let txns = client.txn().with_timeout(Duration::from_secs(20));
    let mut first = txns.begin().await?;
    first.put("a", "1").await?;
    first.insert("b", "2").await?;
    let committed_at = first.commit().await?.unwrap();

    let mut second = txns.begin_pessimistic().await?;
    // A store that chooses the commit timestamp may choose the one that the scheduler issues next.
    assert!(committed_at <= second.start_ts());
    second.lock_keys(["a"]).await?;
    assert_eq!(second.get_for_update("a").await?, Some("1".into()));
    assert_eq!(second.batch_get_for_update(["b"]).await?, [Pair::new("b", "2")]);
    second.delete("a").await?;
    assert_eq!(second.scan(KeyRange::all(), 10).await?, [Pair::new("b", "2")]);
    assert_eq!(second.scan_reverse(KeyRange::all(), 10).await?, [Pair::new("b", "2")]);
    second.commit().await?;

    let third = txns.begin().await?;
    assert_eq!(third.get("a").await?, None);
    third.rollback();
    txns.idle().await;
    let then = txns.snapshot(committed_at);
    assert_eq!(then.version(), committed_at);
    assert_eq!(then.get("a").await?, Some("1".into()));
    assert_eq!(then.batch_get(["a", "b"]).await?.len(), 2);
    assert_eq!(then.scan_with(KeyRange::all(), 1, Direction::Reverse, false).await?.len(), 1);
    assert!(committed_at < client.timestamp().await?);
    assert!(client.cluster_state().await?.key_mode.is_some());
    cluster.shutdown().await
}
