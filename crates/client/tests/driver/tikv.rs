//! Tests the client against a scheduler that reports no modes, like PD.

use super::*;

async fn connect(cluster: &Cluster, api_mode: Option<ApiMode>) -> Client {
    cluster.set_state(None);
    Client::connect(cluster.endpoints(), Options { api_mode, ..options() }).await.unwrap()
}

#[tokio::test]
async fn unsafe_requests_never_reach_tikv() {
    let cluster = Cluster::start(1, 1);
    let client = connect(&cluster, None).await;
    let raw = client.raw();
    let txn = client.txn().begin().await.unwrap();
    let open_end = || KeyRange::new("a", "");

    for error in [
        raw.ttl("a").await.unwrap_err(),
        raw.compare_and_swap("a", None, None, None).await.unwrap_err(),
        raw.delete_range(KeyRange::new("a", "b")).await.unwrap_err(),
        client.raw().with_cf(Cf::Write).delete("a").await.unwrap_err(),
        client.raw().with_cf(Cf::Lock).put("a", "1").await.unwrap_err(),
        raw.scan_with(open_end(), 1, Direction::Reverse, false).await.unwrap_err(),
        txn.scan_reverse(open_end(), 1).await.unwrap_err(),
        client.txn().put_with_ttl("a", "1", Duration::from_secs(60)).await.unwrap_err(),
        client.cluster_state().await.unwrap_err(),
        client.collect_garbage(Duration::from_secs(600)).await.unwrap_err(),
        client.collect_keyspace_garbage(Duration::from_secs(600)).await.unwrap_err(),
        client.create_keyspace(&client::Keyspace::new(1, "a")).await.unwrap_err(),
        client.watch(client::WatchOptions::prefix("a")).await.map(drop).unwrap_err(),
    ] {
        assert_eq!(error.code(), Code::Unsupported, "{error}");
        assert!(error.to_string().contains("TiKV"), "{error}");
    }
    assert_eq!(cluster.requests_to(1), 0);
}

#[tokio::test]
async fn deadline_never_reaches_a_cluster_at_an_older_level() {
    let cluster = Cluster::start(1, 1);
    let txns = Client::connect(cluster.endpoints(), options()).await.unwrap().txn();
    let minute = Duration::from_secs(60);
    let mut txn = txns.begin().await.unwrap();
    let deadline = client::Deadline::after(txn.start_ts(), minute).ok();

    for error in [
        txn.put_with_ttl("a", "1", minute).await.unwrap_err(),
        txn.insert_with_ttl("a", "1", minute).await.unwrap_err(),
        txn.put_until("a", "1", deadline).await.unwrap_err(),
        txn.set_ttl("a", Some(minute)).await.unwrap_err(),
        txn.add_with_ttl("a", 1, minute).await.unwrap_err(),
        txns.add_with_ttl("a", 1, minute).await.unwrap_err(),
    ] {
        assert_eq!(error.code(), Code::UpgradeUnfinished, "{error}");
    }
    assert_eq!(txn.commit().await, Ok(None));
    assert_eq!(cluster.requests_to(1), 0);
}

#[tokio::test]
async fn count_falls_back_to_the_keys_of_a_store_that_cannot_count() {
    let cluster = Cluster::start(1, 1);
    let client = connect(&cluster, None).await;
    let pairs = (0..2500).map(|number| Pair::new(format!("{number:04}"), "v"));
    client.raw().batch_put(pairs, None).await.unwrap();

    assert_eq!(client.txn().count(KeyRange::all()).await, Ok(2500));
    assert_eq!(client.txn().count(..="1023").await, Ok(1024));
}

#[tokio::test]
async fn plain_reads_and_writes_work_on_tikv() {
    let cluster = Cluster::start(1, 1);
    assert!(!Client::connect(cluster.endpoints(), options()).await.unwrap().is_tikv());
    let client = connect(&cluster, None).await;
    assert!(client.is_tikv());

    let raw = client.raw();
    raw.put("a", "1").await.unwrap();
    let swap = raw.compare_and_swap("a", Some("1".into()), Some("2".into()), None).await;
    assert_eq!(swap, Ok((true, Previous(Some("1".into())))));
    let last = raw.scan_with(KeyRange::new("a", "b"), 1, Direction::Reverse, false).await;
    assert_eq!(last, Ok(vec![Pair::new("a", "2")]));

    // A stated API mode with TTLs makes their reads safe.
    let with_ttls = connect(&cluster, Some(ApiMode::V1Ttl)).await;
    assert!(with_ttls.is_tikv());
    assert_eq!(with_ttls.raw().ttl("a").await, Ok(TimeToLive::Forever));
    assert_eq!(client.for_copy(ApiMode::V1Ttl).raw().ttl("a").await, Ok(TimeToLive::Forever));
}
