//! Tests `Client::watch` against an embedded cluster. `watch/cli.rs` tests the command.
#![cfg(feature = "cli")]

mod cli;
mod expiry;
mod gaps;

use std::{collections::BTreeMap, time::Duration};

use client::{ResumeToken, Watch, WatchEvent, WatchOptions, WatchStart};
use proto::{kvrpcpb::UnsafeDestroyRangeRequest, tikvpb::tikv_client::TikvClient};
use testkit::wire;
use testkit::{WithDeadline as _, eventually, eventually_blocking};
use tinykv::{ApiMode, Bytes, Cf, Client, Cluster, Code, Key, KeyMode, KeyRange, TimeStamp};

use crate::{backup::run, embedded::Patient};

/// A commit timestamp, a key, and a value unless the key was deleted.
type Version = (Option<TimeStamp>, Bytes, Option<Bytes>);

/// A consumer that keeps a copy of the watched keys.
#[derive(Default)]
struct Mirror {
    pairs: BTreeMap<Bytes, Bytes>,
    versions: Vec<Version>,
    resets: usize,
}

impl Mirror {
    /// Applies events up to a checkpoint that covers all completed writes.
    async fn catch_up(&mut self, client: &Client, watch: &mut Watch) -> ResumeToken {
        let timestamp = async || client.timestamp().await;
        let now = eventually("the TSO responds", timestamp, Result::is_ok).await.unwrap();
        let apply = async {
            loop {
                match watch.next().await.unwrap().unwrap() {
                    WatchEvent::Checkpoint(token) if token.timestamp() >= now => return token,
                    event => self.apply(event),
                }
            }
        };
        apply.with_deadline().await
    }

    fn apply(&mut self, event: WatchEvent) {
        match event {
            WatchEvent::Put { key, value, commit_ts, .. } => {
                self.pairs.insert(key.clone(), value.clone());
                self.versions.push((commit_ts, key, Some(value)));
            }
            WatchEvent::Delete { key, commit_ts, .. } => {
                self.pairs.remove(&key);
                self.versions.push((commit_ts, key, None));
            }
            WatchEvent::Reset(range) => {
                self.pairs.retain(|key, _| !range.contains(key));
                self.resets += 1;
            }
            _ => {}
        }
    }

    fn keys(&self) -> Vec<Bytes> {
        self.pairs.keys().cloned().collect()
    }
}

async fn connect(cluster: &Cluster) -> Client {
    cluster.patient_client().await
}

fn options(key_mode: KeyMode, start: WatchStart) -> WatchOptions {
    let mut options = WatchOptions::prefix("w/");
    options.key_mode = Some(key_mode);
    options.start = start;
    options
}

/// Sets or deletes `keys` in one transaction.
async fn commit(client: &Client, keys: &[&str], value: Option<&str>) -> Vec<Version> {
    let keys = Vec::from_iter(keys.iter().map(|key| Bytes::from(key.to_string())));
    let value = value.map(|value| Bytes::from(value.to_owned()));
    let attempt = async || {
        let mut txn = client.txn().begin().await?;
        for key in &keys {
            match &value {
                Some(value) => txn.put(key.clone(), value.clone()).await?,
                None => txn.delete(key.clone()).await?,
            }
        }
        txn.commit().await
    };
    let is_final = |result: &client::Result<_>| {
        !result.as_ref().is_err_and(|error| error.kind() == client::Kind::Conflict)
    };

    let commit_ts = eventually("the transaction commits", attempt, is_final).await.unwrap();
    keys.into_iter().map(|key| (commit_ts, key, value.clone())).collect()
}

async fn destroy(cluster: &Cluster, start: &'static str, end: &'static str) {
    let request = UnsafeDestroyRangeRequest {
        start_key: start.into(),
        end_key: end.into(),
        ..Default::default()
    };
    let mut store = TikvClient::new(wire::dial_lazy(&cluster.stores()[0]));
    assert_eq!(store.unsafe_destroy_range(request).await.unwrap().into_inner().error, "");
}

async fn merge(cluster: &Cluster, left: Key, right: Key) {
    let left = cluster.patient_faults().region_of(left).await.unwrap().id.to_string();
    let right = cluster.patient_faults().region_of(right).await.unwrap().id.to_string();
    let merge = || run(cluster, &["regions", "merge", &left, &right], b"");
    eventually_blocking("the regions merge", merge, |(code, ..)| *code == Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_version_arrives_in_order_across_a_split_a_merge_and_leader_crashes() {
    let cluster = Cluster::builder().stores(3).schedulers(3).start().await.unwrap();
    cluster.patient_faults().wait_for_replication().await.unwrap();
    let faults = cluster.patient_faults();
    let client = connect(&cluster).await;
    let mut watch = client.watch(WatchOptions::prefix("w/")).await.unwrap();
    let mut mirror = Mirror::default();
    let mut history = Vec::new();

    for fault in ["none", "split", "merge", "crash"] {
        history.extend(commit(&client, &["w/z"], Some(fault)).await);
        history.extend(commit(&client, &["w/a", "w/z"], Some("both")).await);
        history.extend(commit(&client, &["w/a"], None).await);
        commit(&client, &["w", "w0"], Some("unwatched")).await;

        match fault {
            "split" => faults.split(Key::txn("w/m")).await.unwrap(),
            "merge" => merge(&cluster, Key::txn("w/a"), Key::txn("w/z")).await,
            "crash" => {
                faults
                    .crash(faults.region_of(Key::txn("w/a")).await.unwrap().leader)
                    .await
                    .unwrap();
                faults.crash(faults.scheduler_leader().await.unwrap()).await.unwrap();
                faults.scheduler_leader().await.unwrap();
            }
            _ => {}
        }
        mirror.catch_up(&client, &mut watch).await;
        assert_eq!(mirror.versions, history, "{fault}");
        assert_eq!(mirror.resets, 0, "{fault}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn raw_watch_converges_after_a_split_a_range_deletion_a_merge_and_a_resume() {
    let cluster = Cluster::builder().api(ApiMode::V2).start().await.unwrap();
    let client = connect(&cluster).await;
    let raw = client.raw();
    let mut mirror = Mirror::default();
    raw.put("w/a", "1").await.unwrap();
    let mut watch = client.watch(options(KeyMode::Raw, WatchStart::Snapshot)).await.unwrap();

    raw.put("w/b", "1").await.unwrap();
    cluster.patient_faults().split(Key::raw("w/m")).await.unwrap();
    raw.put("w/z", "1").await.unwrap();
    commit(&client, &["w/txn"], Some("unwatched")).await;
    mirror.catch_up(&client, &mut watch).await;
    assert_eq!(mirror.keys(), ["w/a", "w/b", "w/z"]);

    raw.delete_range(KeyRange::new("w/b", "w/c")).await.unwrap();
    merge(&cluster, Key::raw("w/a"), Key::raw("w/z")).await;
    let token = mirror.catch_up(&client, &mut watch).await;
    assert_eq!(mirror.keys(), ["w/a", "w/z"]);

    raw.delete("w/a").await.unwrap();
    let mut watch = client.watch(options(KeyMode::Raw, WatchStart::After(token))).await.unwrap();
    mirror.catch_up(&client, &mut watch).await;
    assert_eq!(mirror.keys(), ["w/z"]);
}

#[tokio::test]
async fn watch_on_a_new_cluster_follows_the_first_write() {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = connect(&cluster).await;
    let mut any = client.watch(WatchOptions::prefix("w/")).await.unwrap();
    let mut txn = client.watch(options(KeyMode::Txn, WatchStart::Now)).await.unwrap();
    assert!(matches!(txn.try_next(), Some(WatchEvent::Checkpoint(_))));

    client.raw().put("w/a", "1").await.unwrap();
    client.raw().with_cf(Cf::Lock).put("w/b", "unwatched").await.unwrap();
    let mut mirror = Mirror::default();
    mirror.catch_up(&client, &mut any).await;
    assert_eq!(mirror.keys(), ["w/a"]);
    assert_eq!(txn.next().await.unwrap_err().code(), Code::KeyModeConflict);
}

#[tokio::test]
async fn small_buffer_delivers_a_backlog_a_large_transaction_and_a_reset() {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = connect(&cluster).await;
    let open = async |start| {
        let mut options = options(KeyMode::Txn, start);
        options.buffer_bytes = 1000;
        client.watch(options).await.unwrap()
    };
    commit(&client, &["w/old"], Some("1")).await;
    let mut mirror = Mirror::default();
    let start = mirror.catch_up(&client, &mut open(WatchStart::Now).await).await;

    let mut history = Vec::new();
    for n in (10..30).rev() {
        history.extend(commit(&client, &[&format!("w/{n}")], Some("small")).await);
    }
    history.extend(commit(&client, &["w/a", "w/b", "w/c"], Some(&"x".repeat(50_000))).await);
    history.extend(commit(&client, &["w/a"], None).await);
    let mut watch = open(WatchStart::After(start)).await;
    let end = mirror.catch_up(&client, &mut watch).await;
    assert!(mirror.versions == history && mirror.resets == 0);

    // Both the running watch and a resumed one notice a range deletion, which leaves no versions.
    destroy(&cluster, "w/0", "w/a").await;
    mirror.pairs.insert("w/old".into(), "1".into());

    for mut watch in [watch, open(WatchStart::After(end)).await] {
        let mut copy = Mirror { pairs: mirror.pairs.clone(), ..Mirror::default() };
        let keys = async || {
            copy.catch_up(&client, &mut watch).await;
            copy.keys()
        };
        eventually("the keys are reset", keys, |keys| *keys == ["w/b", "w/c", "w/old"]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_at_the_safe_point_and_fails_just_below_it() {
    let cluster = Cluster::builder()
        .configure(|config| config.gc.poll_safe_point_interval = Duration::from_millis(100));
    let cluster = cluster.start().await.unwrap();
    let client = connect(&cluster).await;

    // A store enforces a safe point only once GC has removed a version.
    commit(&client, &["w/a"], Some("garbage")).await;
    commit(&client, &["w/a"], Some("1")).await;
    let deletion = commit(&client, &["w/a"], None).await;

    // The deletion is the first version above the safe point.
    let safe_point = TimeStamp(deletion[0].0.unwrap().0 - 1);
    client
        .txn()
        .set_service_safe_point("test", safe_point, Duration::from_secs(3600))
        .await
        .unwrap();

    // An earlier round could remove the only garbage at a lower safe point.
    let now_ms = async || client.timestamp().await.unwrap().physical_ms();
    eventually("the barrier is a second old", now_ms, |ms| *ms > safe_point.physical_ms() + 1000)
        .await;
    let collect = async || client.collect_garbage(Duration::from_secs(1)).await.unwrap().unwrap();
    eventually("GC reaches the barrier", collect, |round| round.safe_point == safe_point).await;

    let open = async |ts| {
        client.watch(options(KeyMode::Txn, WatchStart::After(TimeStamp(ts).into()))).await
    };
    let below = async || open(safe_point.0 - 1).await.err();
    let error = eventually("the store knows the safe point", below, Option::is_some).await;
    assert_eq!(error.unwrap().code(), Code::BelowSafePoint);

    let mut mirror = Mirror::default();
    mirror.catch_up(&client, &mut open(safe_point.0).await.unwrap()).await;
    assert_eq!(mirror.versions, deletion);
    assert_eq!(open(u64::MAX).await.unwrap_err().code(), Code::InvalidRequest);

    let (code, _, stderr) = run(&cluster, &["watch", "w/", "--since", "1"], b"");
    assert!(code != Some(0) && stderr.contains("--snapshot"), "{stderr}");
}
