//! Plants hot keys, forgotten transactions and large prefixes, and finds them with `tinykv top`,
//! `locks` and `du`.
#![cfg(feature = "cli")]

use std::time::Duration;

use client::Client;
use proto::{
    kvrpcpb::{ApiVersion, Context, PrewriteRequest},
    tikvpb::tikv_client::TikvClient,
};
use serde_json::{Value, json};
use testkit::{WithDeadline as _, eventually};
use testkit::{http::send_http, wire};
use tinykv::{ApiMode, Cluster};
use tonic::transport::Channel;
use types::{Bytes, KeyRange, TimeStamp, key};

use crate::{
    backup::{numbered, put_all, run, tinykv},
    backup_coverage::context,
    dashboard::page_with,
    embedded::Patient,
};

fn report(cluster: &Cluster, line: &str) -> Value {
    let args: Vec<_> = line.split(' ').chain(["-o", "json"]).collect();
    serde_json::from_str(&tinykv(cluster, &args)).unwrap()
}

/// Returns one field of each entry of `list`.
fn column(list: &Value, field: &str) -> Value {
    list.as_array().unwrap().iter().map(|entry| entry[field].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn top_names_the_hot_and_the_contended_key() {
    let builder = Cluster::builder().in_memory();
    let builder = builder.configure(|config| config.log.slow_threshold = Duration::from_micros(1));
    let cluster = builder.start().await.unwrap();
    let client = cluster.patient_client().await;
    put_all(&client, &numbered(100, "cold")).await;

    let hot = "<b>hot\x1b[2J";
    for _ in 0..300 {
        client.txn().begin().await.unwrap().get(hot).await.unwrap();
    }
    for _ in 0..5 {
        let mut loser = client.txn().begin().await.unwrap();
        put_all(&client, &[("counter".to_owned(), "1".to_owned())]).await;
        loser.put("counter", "2").await.unwrap();
        loser.commit().await.unwrap_err();
    }

    let top = report(&cluster, "top");
    assert_eq!(top["busy_keys"][0]["key"], hot, "{top}");
    assert!(top["busy_keys"][0]["client"].as_str().unwrap().contains("127.0.0.1:"), "{top}");
    assert_eq!(column(&top["contended_keys"], "key"), json!(["counter"]));
    assert_eq!(top["contended_keys"][0]["conflicts"], 5);
    assert!(top["clients"][0]["client"].as_str().unwrap().contains("127.0.0.1"), "{top}");
    assert!(column(&top["slow_requests"], "key").to_string().contains("counter"), "{top}");
    let slow = top["slow_requests"].as_array().unwrap();
    let prewrites = slow.iter().filter(|it| it["method"] == "KvPrewrite" && it["key"] == "counter");
    assert!(prewrites.count() <= 1, "repeats should share a row: {top}");

    // Neither a terminal nor a browser may interpret a key.
    assert!(tinykv(&cluster, &["top", "-o", "table"]).contains(r"<b>hot\x1b[2J"));
    let page = page_with(&cluster.endpoints()[0], "/workload", &[r"hot\x1b[2J", "counter"]).await;
    assert!(!page.contains("<b>hot"), "{page}");
}

#[tokio::test(flavor = "multi_thread")]
async fn top_counts_the_conflicts_that_clients_detect() {
    let builder = Cluster::builder().configure(|config| config.http.data_api = true);
    let cluster = builder.api(ApiMode::V2).in_memory().start().await.unwrap();
    let client = cluster.patient_client().await;

    for price in 0..3 {
        let mut loser = client.txn().begin_serializable().await.unwrap();
        loser.get("price").await.unwrap();
        put_all(&client, &[("price".to_owned(), price.to_string())]).await;
        loser.put(format!("receipt/{price}"), "1").await.unwrap();
        loser.commit().await.unwrap_err();
    }
    for _ in 0..2 {
        assert_ne!(run(&cluster, &["cas", "by-command", "old", "new", "--txn"], b"").0, Some(0));
    }
    let swap = r#"{"key":"by-http","expected":"old","value":"new"}"#;
    let addr = cluster.endpoints()[0].parse().unwrap();
    let headers = "Host: localhost\r\nContent-Type: application/json\r\n";
    let response = send_http(addr, "POST", "/api/v1/cas?mode=txn", headers, swap.as_bytes()).await;
    assert_eq!(response.unwrap().json()["swapped"], false);

    let contended = async || report(&cluster, "top")["contended_keys"].clone();
    let expected = (json!(["price", "by-command", "by-http"]), json!([3, 2, 1]));
    let is_complete = |it: &Value| (column(it, "key"), column(it, "conflicts")) == expected;
    eventually("all conflicts are listed", contended, is_complete).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn top_names_a_large_value_and_a_paged_scan() {
    let cluster = Cluster::builder().in_memory().start().await.unwrap();
    let client = cluster.patient_client().await;
    put_all(&client, &numbered(1000, &"x".repeat(2000))).await;
    put_all(&client, &[("catalog".to_owned(), "x".repeat(1 << 20))]).await;

    tinykv(&cluster, &["get", "catalog"]);
    tinykv(&cluster, &["scan", "--prefix", "key/"]);

    let reads = &report(&cluster, "top")["costly_reads"];
    let bytes_of = |key| {
        let read = reads.as_array().unwrap().iter().find(|read| read["key"] == key);
        read.and_then(|read| read["read_bytes"].as_u64())
    };
    assert_eq!(bytes_of("catalog"), Some(1 << 20), "{reads}");
    assert!(bytes_of("key/") > Some(1_900_000), "{reads}");
    assert_eq!(reads.as_array().unwrap().len(), 2, "{reads}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ending_a_forgotten_transaction_unblocks_its_waiter() {
    let cluster = Cluster::builder().stores(3).in_memory().start().await.unwrap();
    let client = cluster.patient_client().await;
    put_all(&client, &numbered(1, "value")).await;
    client.split_regions(&[key::encode(b"m")]).await.unwrap();

    let mut holder = client.txn().begin_pessimistic().await.unwrap();
    holder.lock_keys(["account", "zone"]).await.unwrap();
    holder.put("account", "lost").await.unwrap();
    let holder_ts = holder.start_ts().to_string();

    let mut waiter = client.txn().begin_pessimistic().await.unwrap();
    let waiter_ts = waiter.start_ts().to_string();
    let wait = tokio::spawn(async move { while waiter.lock_keys(["zone"]).await.is_err() {} });

    let list = async || report(&cluster, "locks");
    let is_listed = |it: &Value| it["holders"][0]["waiters"] == 1 && it["holders"][0]["locks"] == 2;
    let locks = eventually("the waiter is listed", list, is_listed).await;
    assert_eq!(column(&locks["holders"], "start_ts"), json!([holder_ts]));
    assert_eq!(column(&locks["waiters"], "start_ts"), json!([waiter_ts]));
    assert!(locks["holders"][0]["client"].as_str().unwrap().contains("127.0.0.1"), "{locks}");

    let ending = report(&cluster, &format!("locks end {holder_ts} --yes"));
    assert_eq!(ending["outcome"], "rolled_back");
    wait.with_deadline().await.unwrap();
    holder.commit().await.unwrap_err();
    assert_eq!(client.txn().begin().await.unwrap().get("account").await.unwrap(), None);

    let (code, _, stderr) = run(&cluster, &["locks", "end", "12345", "--yes"], b"");
    assert!(code != Some(0) && stderr.contains("holds no locks"), "{stderr}");
}

/// A cluster with one region, in which a test can stop a commit halfway.
struct ManualCommit {
    cluster: Cluster,
    client: Client,
    store: TikvClient<Channel>,
    context: Option<Context>,
}

impl ManualCommit {
    async fn start() -> ManualCommit {
        let cluster = Cluster::builder().in_memory().start().await.unwrap();
        let client = cluster.patient_client().await;
        put_all(&client, &numbered(1, "value")).await;

        let store = TikvClient::new(wire::dial(&cluster.stores()[0]).await);
        let regions = client.regions(KeyRange::all(), 1).await.unwrap();
        let context = context(&regions[0].region, ApiVersion::V1);
        ManualCommit { cluster, client, store, context }
    }

    /// Locks `keys` for an hour. With `secondaries`, the transaction uses async commit.
    async fn prewrite(&mut self, start_ts: u64, keys: &[Bytes], secondaries: &[Bytes]) {
        let mutations = keys.iter().map(|key| wire::put(key.clone(), "new".into())).collect();
        let request = PrewriteRequest {
            lock_ttl: 3_600_000,
            use_async_commit: !secondaries.is_empty(),
            secondaries: secondaries.to_vec(),
            ..wire::prewrite(self.context.clone(), start_ts, mutations)
        };
        let prewrite = async || self.store.clone().kv_prewrite(request.clone()).await.unwrap();
        let response =
            eventually("the region serves", prewrite, |it| it.get_ref().region_error.is_none());
        assert_eq!(response.await.get_ref().errors, []);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ending_never_rolls_back_a_committed_transaction() {
    let mut test = ManualCommit::start().await;
    for (state, outcome) in [
        ("prewritten", "rolled_back"),
        ("primary committed", "committed"),
        ("async, half prewritten", "rolled_back"),
        ("async, prewritten", "committed"),
    ] {
        let start_ts = test.client.timestamp().await.unwrap().0;
        let keys = [1, 2].map(|number| Bytes::from(format!("{state}/{number}")));
        let locked = if state.contains("half") { &keys[..1] } else { &keys };
        let secondaries = if state.starts_with("async") { &keys[1..] } else { &[] };
        test.prewrite(start_ts, locked, secondaries).await;

        if state == "primary committed" {
            let commit_ts = test.client.timestamp().await.unwrap().0;
            let commit = wire::commit(test.context.clone(), start_ts, commit_ts, keys[..1].into());
            assert_eq!(test.store.kv_commit(commit).await.unwrap().get_ref().error, None);
        }

        let ending = report(&test.cluster, &format!("locks end {start_ts} --yes"));
        assert_eq!(ending["outcome"], outcome, "{state}");
        assert_eq!(report(&test.cluster, "locks")["holders"], json!([]), "{state}");
        for key in keys {
            let value = test.client.txn().begin().await.unwrap().get(key).await.unwrap();
            assert_eq!(value.is_some(), outcome == "committed", "{state}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_notes_an_old_lock_and_the_last_backup() {
    let mut test = ManualCommit::start().await;
    let dir = tempfile::tempdir().unwrap();
    tinykv(&test.cluster, &["backup", dir.path().to_str().unwrap()]);

    let now_ms = test.client.timestamp().await.unwrap().physical_ms();
    test.prewrite(TimeStamp::compose(now_ms - 90_000, 0).0, &["old".into()], &[]).await;

    let notes = ["tinykv locks", "the last backup completed"];
    let status = async || run(&test.cluster, &["status", "-o", "table"], b"").1;
    eventually("both notes appear", status, |text| notes.iter().all(|it| text.contains(it))).await;
    page_with(&test.cluster.endpoints()[0], "", &notes).await;
    assert!(run(&test.cluster, &["doctor"], b"").1.contains(notes[1]));
}

#[tokio::test(flavor = "multi_thread")]
async fn du_counts_each_key_once_and_separates_old_versions() {
    let cluster = Cluster::builder().stores(3).in_memory().start().await.unwrap();
    let client = cluster.patient_client().await;
    for _ in 0..3 {
        put_all(&client, &numbered(100, &"x".repeat(1000))).await;
    }
    for key in ["user/1/name", "user/1/mail", "user/2/name"] {
        tinykv(&cluster, &["put", key, "value"]);
    }
    client.split_regions(&[key::encode(b"key/0050")]).await.unwrap();

    let all = &report(&cluster, "du")["prefixes"];
    assert_eq!(column(all, "key"), json!(["key/", "user/"]));
    assert_eq!(column(all, "live_keys"), json!([100, 3]));
    assert_eq!(column(all, "old_versions"), json!([200, 0]));
    assert!((200_000..240_000).contains(&all[0]["old_bytes"].as_u64().unwrap()), "{all}");

    let users = report(&cluster, "du user/ --limit 1");
    assert_eq!(column(&users["prefixes"], "key"), json!(["user/1/"]));
    assert_eq!(users["other"]["live_keys"], 1);
    page_with(&cluster.endpoints()[0], "/workload?measure=yes&prefix=user/", &["user/2/"]).await;

    let size = async || report(&cluster, "regions user/")["size_bytes"].as_u64();
    let size = eventually("the region has a size", size, |size| *size > Some(1)).await;
    assert!(size < Some(1 << 20), "{size:?} should not be rounded up to a MiB");
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_keep_keyspaces_apart() {
    let cluster = Cluster::builder().api(ApiMode::V2).in_memory().start().await.unwrap();
    tinykv(&cluster, &["keyspaces", "create", "shop"]);
    tinykv(&cluster, &["put", "cart/1", "value", "--raw", "--keyspace", "shop"]);
    tinykv(&cluster, &["put", "user/1", "value", "--txn"]);
    let mut holder = cluster.patient_client().await.txn().begin_pessimistic().await.unwrap();
    holder.lock_keys(["user/1"]).await.unwrap();

    for (line, list, labels) in [
        ("du --keyspace shop", "prefixes", json!(["[shop raw] cart/"])),
        ("du --keyspace DEFAULT", "prefixes", json!(["[DEFAULT txn] user/"])),
        ("top --keyspace shop", "busy_keys", json!(["[shop raw] cart/1"])),
        ("locks --keyspace shop", "holders", json!([])),
        ("locks", "holders", json!(["[DEFAULT txn] user/1"])),
    ] {
        assert_eq!(column(&report(&cluster, line)[list], "label"), labels, "{line}");
    }
    assert_eq!(report(&cluster, "du")["total"]["live_keys"], 2);
    assert!(tinykv(&cluster, &["du", "[shop raw] cart/"]).contains("[shop raw] cart/1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn report_without_a_store_is_not_a_success() {
    let cluster = Cluster::builder().stores(3).in_memory().start().await.unwrap();
    tinykv(&cluster, &["put", "key", "value", "--txn"]);
    cluster.faults().crash(cluster.leader_of("key").await.unwrap()).await.unwrap();

    for command in ["top", "locks"] {
        let (code, _, stderr) = run(&cluster, &[command], b"");
        assert!(code != Some(0) && stderr.contains("incomplete without store"), "{stderr}");
    }
}
