//! Tests that a watcher gets every change, a reset or an error.

use futures_util::FutureExt as _;
use testkit::patient;

use super::*;
use crate::tidb::ingest::ingest;

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = connect(&cluster).await;
    commit(&client, &["w/a", "w/b"], Some("1")).await;
    (cluster, client)
}

async fn open(client: &Client, start: WatchStart) -> Watch {
    client.watch(options(KeyMode::Txn, start)).await.unwrap()
}

async fn resume(client: &Client, token: ResumeToken, mut mirror: Mirror) -> Mirror {
    mirror.catch_up(client, &mut open(client, WatchStart::After(token)).await).await;
    mirror
}

#[tokio::test]
async fn plain_timestamp_is_reset_only_if_its_history_was_rewritten() {
    let (cluster, client) = start().await;
    let since = async |ts: TimeStamp| resume(&client, ts.into(), Mirror::default()).await;
    let before = client.timestamp().await.unwrap();
    destroy(&cluster, "w/a", "w/b").await;
    let after = client.timestamp().await.unwrap();
    destroy(&cluster, "w0", "x").await;
    ingest(&cluster, before, "w/c", "1").await;

    let mirror = since(before).await;
    assert!(mirror.resets == 1 && mirror.keys() == ["w/b", "w/c"]);
    let mirror = since(after).await;
    assert!(mirror.resets == 0 && mirror.keys() == ["w/c"]);

    let restored = client.timestamp().await.unwrap();
    client.record_restore(&KeyRange::all(), before, restored).await.unwrap();
    assert_eq!([since(after).await.resets, since(restored).await.resets], [1, 0]);
}

#[tokio::test]
async fn version_that_is_erased_after_a_checkpoint_causes_a_reset() {
    let (cluster, client) = start().await;
    let mut paused = open(&client, WatchStart::Now).await;
    let token = paused.token();
    commit(&client, &["w/c"], Some("1")).await;
    let holder = resume(&client, token, Mirror::default()).await;
    assert_eq!(holder.keys(), ["w/c"]);

    // The digest at the token is unchanged, and the split keeps the watch from reading the log.
    cluster.patient_faults().split(Key::txn("w/m")).await.unwrap();
    destroy(&cluster, "w/c", "w/d").await;
    assert_eq!(resume(&client, token, holder).await.keys(), ["w/a", "w/b"]);

    let mut mirror = Mirror::default();
    mirror.catch_up(&client, &mut paused).await;
    assert_eq!(mirror.resets, 1);
}

#[tokio::test]
async fn token_resumes_at_every_event_of_a_snapshot_and_of_a_reset() {
    let (cluster, client) = start().await;
    let token = open(&client, WatchStart::Now).await.token();
    destroy(&cluster, "w/", "w0").await;
    commit(&client, &["w/a", "w/b"], Some("2")).await;

    // Both streams are a reset, two puts and a checkpoint.
    for start in [WatchStart::Snapshot, WatchStart::After(token)] {
        for (taken, resets) in [1, 2, 2, 2, 1].into_iter().enumerate() {
            let mut watch = open(&client, start).await;
            let mut mirror = Mirror::default();
            for _ in 0..taken {
                mirror.apply(watch.next().await.unwrap().unwrap());
            }

            let mirror = resume(&client, watch.token().to_string().parse().unwrap(), mirror).await;
            assert_eq!(mirror.keys(), ["w/a", "w/b"], "{start:?} {taken}");
            assert_eq!(mirror.resets, resets, "{start:?} {taken}");
        }
    }
}

#[tokio::test]
async fn release_of_the_key_mode_resets_a_resumed_watch() {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = connect(&cluster).await;
    let token = open(&client, WatchStart::Now).await.token();
    client.raw().put("w/a", "1").await.unwrap();
    client.raw().delete("w/a").await.unwrap();
    client.release_key_mode(Duration::from_secs(60)).await.unwrap();

    let first = open(&client, WatchStart::After(token)).await.try_next();
    assert!(matches!(first, Some(WatchEvent::Reset(_))), "{first:?}");
    commit(&client, &["w/b"], Some("1")).await;
    assert_eq!(resume(&client, token, Mirror::default()).await.resets, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_that_cancels_every_call_learns_of_an_outage() {
    for has_key_mode in [true, false] {
        let cluster = Cluster::builder().start().await.unwrap();
        let mut node = cluster.patient_faults().scheduler_leader().await.unwrap();
        if has_key_mode {
            commit(&connect(&cluster).await, &["w/a"], Some("1")).await;
            node = cluster.patient_faults().region_of(Key::txn("w/a")).await.unwrap().leader;
        }

        let call = client::CallOptions {
            timeout: Duration::from_millis(500),
            ..client::CallOptions::default()
        };
        let open = async || {
            let client = Client::connect(
                cluster.endpoints(),
                client::Options { call, ..patient::options() },
            );
            client.await?.watch(WatchOptions::prefix("w/")).await
        };
        let mut watch = eventually("the watch opens", open, Result::is_ok).await.unwrap();
        cluster.patient_faults().crash(node).await.unwrap();

        let poll = async || watch.next().now_or_never().and_then(Result::err);
        assert!(eventually("the watch fails", poll, Option::is_some).await.unwrap().is_retryable());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_that_cancels_every_call_gets_every_change() {
    let (_cluster, client) = start().await;
    let mut watch = open(&client, WatchStart::Now).await;

    for written in ["w/c", "w/d", "w/e"] {
        commit(&client, &[written], Some("1")).await;
        let poll = async || match watch.next().now_or_never()?.unwrap()? {
            WatchEvent::Put { key, .. } => Some(key),
            _ => None,
        };
        assert_eq!(eventually("the put arrives", poll, Option::is_some).await.unwrap(), written);
    }
}
