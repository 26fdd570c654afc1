//! Tests the watches of transactional keys that expire, and a watch as a stream.

use futures_util::{FutureExt as _, StreamExt, TryStreamExt as _};
use tinykv::Deadline;

use super::*;

/// Writes `keys` with a deadline that is `ttl` from now. Returns their puts and their deletions.
async fn put(client: &Client, keys: &[String], ttl: Duration) -> (Vec<Version>, Vec<Version>) {
    let mut txn = client.txn().begin().await.unwrap();
    let deadline = Deadline::after(txn.start_ts(), ttl).unwrap();
    for key in keys {
        txn.put_until(key, "v", Some(deadline)).await.unwrap();
    }
    let commit_ts = txn.commit().await.unwrap();

    let versions = |ts, value: Option<Bytes>| {
        Vec::from_iter(keys.iter().map(|key| (ts, key.clone().into(), value.clone())))
    };
    if deadline.has_passed(commit_ts.unwrap()) {
        return (versions(commit_ts, None), Vec::new());
    }
    (versions(commit_ts, Some("v".into())), versions(Some(deadline.ts()), None))
}

/// Reads `watch` until it has passed all of `history`, and compares the events with it.
async fn expect(client: &Client, watch: &mut Watch, mirror: &mut Mirror, history: &mut [Version]) {
    history.sort();
    let last_ts = history.last().unwrap().0.unwrap();
    while mirror.catch_up(client, watch).await.timestamp() < last_ts {}
    assert!(mirror.versions == history && mirror.resets == 0, "{:?}", mirror.versions.last());
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_expire_in_order_across_a_split_a_merge_a_leader_crash_and_a_resume() {
    let cluster = Cluster::builder().api(ApiMode::V2).stores(3).start().await.unwrap();
    let faults = cluster.patient_faults();
    faults.wait_for_replication().await.unwrap();
    let client = connect(&cluster).await;
    let mut watch = client.watch(WatchOptions::prefix(b"w/")).await.unwrap();
    let mut mirror = Mirror::default();
    let mut history = Vec::new();

    let keys = ["w/a", "w/z"].map(String::from);
    for fault in ["none", "split", "merge", "resume", "crash"] {
        let (puts, deletions) = put(&client, &keys, Duration::from_secs(2)).await;
        history.extend([puts, deletions].concat());
        let token = mirror.catch_up(&client, &mut watch).await;

        match fault {
            "split" => faults.split(Key::txn("w/m")).await.unwrap(),
            "merge" => merge(&cluster, Key::txn("w/a"), Key::txn("w/z")).await,
            "resume" => {
                let options = options(KeyMode::Txn, WatchStart::After(token));
                watch = client.watch(options).await.unwrap();
            }
            "crash" => {
                let leader = faults.region_of(Key::txn("w/a")).await.unwrap().leader;
                faults.crash(leader).await.unwrap();
            }
            _ => {}
        }
        expect(&client, &mut watch, &mut mirror, &mut history).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_of_many_pages_expire_at_one_timestamp() {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = connect(&cluster).await;
    let mut small = options(KeyMode::Txn, WatchStart::Now);
    small.buffer_bytes = 1000;
    let mut watch = client.watch(small).await.unwrap();

    let keys = Vec::from_iter((0..2000).map(|n| format!("w/{n:04}")));
    let (puts, deletions) = put(&client, &keys, Duration::from_secs(3)).await;
    expect(&client, &mut watch, &mut Mirror::default(), &mut [puts, deletions].concat()).await;
}

#[tokio::test]
async fn stream_has_the_deadlines_of_a_backlog_that_is_sorted_on_disk() {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = connect(&cluster).await;
    let before = client.timestamp().await.unwrap();
    let keys = Vec::from_iter((0..50).map(|n| format!("w/{n}")));
    let (_, deletions) = put(&client, &keys, Duration::from_secs(3600)).await;

    let mut options = options(KeyMode::Txn, WatchStart::After(before.into()));
    options.buffer_bytes = 1000;
    options.once = true;
    let stream = client.watch(options).await.unwrap();
    let events: Vec<_> = stream.try_collect().with_deadline().await.unwrap();

    let expiry_times = events.iter().filter_map(|event| match event {
        WatchEvent::Put { expire_at_ms, .. } => *expire_at_ms,
        _ => None,
    });
    assert_eq!(Vec::from_iter(expiry_times), [deletions[0].0.unwrap().physical_ms(); 50]);
}

#[tokio::test]
async fn stream_and_method_can_alternate_and_a_final_error_ends_the_stream() {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = connect(&cluster).await;
    let raw = client.watch(options(KeyMode::Raw, WatchStart::Now)).await.unwrap();
    let mut watch = client.watch(WatchOptions::prefix("w/")).await.unwrap();

    let first = StreamExt::next(&mut watch).await.unwrap().unwrap();
    assert!(StreamExt::next(&mut watch).now_or_never().is_none());
    assert_eq!(first, WatchEvent::Checkpoint(watch.token()));

    let history = commit(&client, &["w/a"], Some("1")).await;
    let mut mirror = Mirror::default();
    mirror.catch_up(&client, &mut watch).await;
    assert_eq!(mirror.versions, history);

    let items: Vec<_> = raw.collect().with_deadline().await;
    let [Ok(_), Err(error)] = &items[..] else { panic!("{items:?}") };
    assert_eq!(error.code(), Code::KeyModeConflict);
}
