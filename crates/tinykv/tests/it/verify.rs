//! Tests `tinykv verify` against embedded clusters.
#![cfg(feature = "cli")]

use std::{cell::Cell, path::Path, time::Duration};

use proto::{kvrpcpb::UnsafeDestroyRangeRequest, tikvpb::tikv_client::TikvClient};
use serde_json::Value;
use testkit::command::output;
use testkit::eventually;
use tinykv::{ApiMode, Cluster, Node};

use crate::{
    embedded::Patient,
    processes::TINYKV,
    store_health::{corrupt_first_store, three_stores},
};

/// Runs a command, and returns its exit code and its standard output.
async fn tinykv(cluster: &Cluster, command: &str) -> (i32, String) {
    let line = format!("{command} -e {}", cluster.endpoints()[0]);
    let run = move || output(TINYKV, Path::new("."), &line.split(' ').collect::<Vec<_>>());
    let (code, stdout, stderr) = tokio::task::spawn_blocking(run).await.unwrap();
    eprint!("{stderr}");
    (code, stdout)
}

/// Verifies with a short timeout until the only problem is `state` on the first store.
async fn expect_problem(cluster: &Cluster, exit_code: i32, state: &str) -> Value {
    let verify = async || {
        let (code, json) = tinykv(cluster, "verify --json --timeout 1s").await;
        (code, serde_json::from_str::<Value>(&json).unwrap_or_default()["problems"].take())
    };
    let store = cluster.node_info(Node::Store(1)).unwrap().id;
    let is_expected = |(code, problems): &(i32, Value)| {
        *code == exit_code
            && problems[0]["state"] == state
            && problems[0]["store"] == store
            && problems[1].is_null()
    };
    eventually("verify names the replica", verify, is_expected).await.1[0].take()
}

async fn expect_match(cluster: &Cluster, options: &str) -> String {
    let (code, text) = tinykv(cluster, &format!("verify{options}")).await;
    assert!(code == 0 && text.contains("all replicas match"), "{code}: {text}");
    text
}

async fn destroy(address: &str, start: &'static str, end: &'static str) {
    let channel = client::dial::endpoint(address, Duration::from_secs(60)).unwrap().connect_lazy();
    let request =
        UnsafeDestroyRangeRequest { start_key: start.into(), end_key: end.into(), context: None };
    let response = TikvClient::new(channel).unsafe_destroy_range(request).await.unwrap();
    assert_eq!(response.into_inner(), Default::default());
}

#[tokio::test]
async fn names_a_replica_that_differs_or_is_unreachable() {
    let cluster = three_stores().start().await.unwrap();
    cluster.patient_faults().wait_for_replication().await.unwrap();
    let stores = cluster.stores();
    let raw = cluster.patient_client().await.raw();
    for key in ["a", "m", "z"] {
        raw.put(key, "v").await.unwrap();
    }
    assert!(expect_match(&cluster, "").await.starts_with("1 region · 3 replicas"));

    // A range that most stores have destroyed is garbage on the remaining store.
    destroy(&stores[1], "a", "b").await;
    destroy(&stores[2], "a", "b").await;
    assert!(expect_match(&cluster, "").await.contains("skipped 1 key range"));

    destroy(&stores[0], "m", "n").await;
    let problem = expect_problem(&cluster, 8, "differs").await;
    for command in problem["remedy"]
        .as_str()
        .unwrap()
        .split('`')
        .filter_map(|part| part.strip_prefix("tinykv "))
    {
        eventually(command, async || tinykv(&cluster, command).await, |(code, _)| *code == 0).await;
    }
    let is_repaired = |(code, text): &(i32, String)| *code == 0 && text.contains("3 replicas");
    eventually(
        "the remedy works",
        async || tinykv(&cluster, "verify --timeout 1s").await,
        is_repaired,
    )
    .await;

    cluster.patient_faults().wait_for_replication().await.unwrap();
    cluster.patient_faults().crash(Node::Store(1)).await.unwrap();
    expect_problem(&cluster, 4, "unreachable").await;
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn names_a_corrupt_replica() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::builder().data_dir(dir.path()).start().await.unwrap();
    corrupt_first_store(&cluster, dir.path()).await;

    let problem = expect_problem(&cluster, 8, "corrupt").await;
    assert!(problem["remedy"].as_str().unwrap().contains("keep the data"), "{problem}");
    cluster.shutdown().await.unwrap();
}

#[tokio::test]
async fn has_no_false_alarm_while_data_and_regions_change() {
    let builder = Cluster::builder().stores(4).api(ApiMode::V2).configure(|config| {
        config.schedule.split_merge_interval = Duration::from_millis(200);
        config.storage.ttl_check_poll_interval = Duration::from_millis(100);
        config.gc.life_time = Duration::from_secs(1);
        config.gc.poll_safe_point_interval = Duration::from_millis(100);
    });
    let cluster = builder.start().await.unwrap();
    let client = cluster.patient_client().await;
    let is_reshaping = Cell::new(true);
    let raw_puts = Cell::new(0u64);
    let commits = Cell::new(0u64);
    let expect_new_writes = async || {
        for (what, count) in [("a raw put succeeds", &raw_puts), ("a commit succeeds", &commits)] {
            let before = count.get();
            eventually(what, async || count.get(), |count| *count > before).await;
        }
    };

    // Any of these changes may fail, because they also race with each other.
    let write = async {
        for number in 0..u64::MAX {
            // Requests that fail without waiting must not starve the other futures.
            tokio::task::yield_now().await;
            let key = format!("{}", number % 97);
            let ttl = Some(Duration::from_secs(1));
            if client.raw().put_with_ttl(key.clone(), "v", ttl).await.is_ok() {
                raw_puts.set(raw_puts.get() + 1);
            }

            let Ok(mut txn) = client.txn().begin().await else { continue };
            if txn.put(key, number.to_string()).await.is_ok() && txn.commit().await.is_ok() {
                commits.set(commits.get() + 1);
            }
        }
    };
    let reshape = async {
        for number in 0..5 {
            expect_new_writes().await;
            let layout = client.layout();
            let key = number.to_string();
            let boundary = layout.region_key(&layout.request_key(key.clone().into()));
            let _ = client.split_regions(&[boundary]).await;
            if let Ok(Some(info)) = client.region_of(layout, key).await {
                let _ = client.scatter_regions(&[info.region.id], "").await;
            }
            expect_match(&cluster, " --keyspace DEFAULT").await;
        }
        is_reshaping.set(false);
    };
    let verify = async {
        while is_reshaping.get() {
            expect_new_writes().await;
            expect_match(&cluster, "").await;
        }
    };

    tokio::select! {
        () = write => {}
        _ = async { tokio::join!(reshape, verify) } => {}
    }
    cluster.shutdown().await.unwrap();
}
