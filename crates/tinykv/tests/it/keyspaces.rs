//! Tests `tinykv keyspaces`.
#![cfg(feature = "cli")]

use client::Keyspace;
use testkit::patient;
use tinykv::{ApiMode, Cluster};
use types::KeyMode;

use crate::backup::{run, tinykv};

fn keyspaces(cluster: &Cluster, line: &str) -> String {
    let args: Vec<_> = ["keyspaces", "-o", "plain"].into_iter().chain(line.split(' ')).collect();
    tinykv(cluster, &args)
}

fn assert_rejected(cluster: &Cluster, line: &str, reason: &str) {
    let (code, _, stderr) = run(cluster, &line.split(' ').collect::<Vec<_>>(), b"");
    assert!(code != Some(0) && stderr.contains(reason), "{line}: {stderr}");
}

#[tokio::test]
async fn keyspace_is_created_updated_and_archived() {
    let cluster = &Cluster::builder().api(ApiMode::V2).start().await.unwrap();
    for (line, row) in [
        ("create shop team=a", "1\tshop\tenabled\tdefault_key_mode=txn,team=a\n"),
        ("create old --id 9 default_key_mode=raw", "9\told\tenabled\tdefault_key_mode=raw\n"),
        ("update shop team= tier=1", "1\tshop\tenabled\tdefault_key_mode=txn,tier=1\n"),
    ] {
        assert_eq!(keyspaces(cluster, line), row);
    }
    assert_rejected(cluster, "keyspaces create shop", "exists");
    assert_rejected(cluster, "keyspaces show a/b", "tinykv keyspaces");
    assert_rejected(cluster, "keyspaces update DEFAULT a=1", "built in");
    assert_rejected(cluster, "keyspaces update shop gc_management_type=keyspace_level", "fixed");

    keyspaces(cluster, "disable shop");
    assert_rejected(cluster, "put --keyspace shop a 1", "disabled");
    keyspaces(cluster, "enable shop");
    tinykv(cluster, &["put", "--keyspace", "shop", "a", "1"]);

    keyspaces(cluster, "disable old");
    assert_rejected(cluster, "keyspaces archive old", "--yes");
    keyspaces(cluster, "archive old --yes");
    assert_rejected(cluster, "keyspaces update old a=1", "archived");
    insta::assert_snapshot!(tinykv(cluster, &["keyspaces"]), @r"
    ID  NAME     STATE     CONFIG
    0   DEFAULT  enabled   default_key_mode=txn
    1   shop     enabled   default_key_mode=txn,tier=1
    9   old      archived  default_key_mode=raw
    ");
}

#[tokio::test]
async fn client_creates_keyspaces_and_sets_their_default() {
    let cluster = Cluster::builder().api(ApiMode::V2).start().await.unwrap();
    let client = patient::connect(cluster.endpoints()).await;
    let default = async |name| client.with_keyspace(name).await.unwrap().default_key_mode().await;

    assert!(client.new_keyspace("named").await.unwrap());
    assert!(!client.new_keyspace("named").await.unwrap());
    client.create_keyspace(&Keyspace::new(7, "numbered")).await.unwrap();
    for name in ["DEFAULT", "named", "numbered"] {
        assert_eq!(default(name).await.unwrap(), KeyMode::Txn);
        client.set_default_key_mode(name, KeyMode::Raw).await.unwrap();
        assert_eq!(default(name).await.unwrap(), KeyMode::Raw);
    }

    let mut source = Keyspace::new(8, "copied");
    client.create_keyspace(&source.for_copy()).await.unwrap();
    assert_eq!(default("copied").await.unwrap(), KeyMode::Raw);

    source.config.insert("default_key_mode".into(), "both".into());
    assert!(source.default_key_mode().unwrap_err().to_string().contains("keyspaces update"));
}

#[tokio::test]
async fn listing_spans_several_pages() {
    let cluster = Cluster::builder().api(ApiMode::V2).start().await.unwrap();
    let client = patient::connect(cluster.endpoints()).await;
    for id in 1..70 {
        client.create_keyspace(&Keyspace::new(id, format!("k{id}"))).await.unwrap();
    }
    assert_eq!(keyspaces(&cluster, "list").lines().count(), 70);
}

#[tokio::test]
async fn keyspaces_need_api_mode_v2() {
    let cluster = Cluster::builder().start().await.unwrap();
    assert_rejected(&cluster, "keyspaces create shop", "storage.api=v2");
}
