//! Tests that rules with label constraints survive a restore and a standby's promotion.

use backup::{Error, OnConflict, Placement, RestoreOptions, Target, standby::Notice};
use client::{
    Client, Keyspace,
    shell::{admin::Method, policy::PolicyKind},
};
use serde_json::{Value, json};
use tinykv::{ApiMode, Cluster};
use types::key;

use super::{contents, put};
use crate::{
    backup::{local_repository, restore_newest, take_backup},
    embedded::Patient,
    standby::Sites,
};

/// Starts a cluster with one store in `zone`.
async fn start(zone: &'static str) -> (Cluster, Client) {
    let builder = Cluster::builder().stores(1).api(ApiMode::V2).configure(move |config| {
        config.replication.max_replicas = 1;
        config.node.labels.insert("zone".to_owned(), zone.to_owned());
    });
    let cluster = builder.start().await.unwrap();
    let client = cluster.patient_client().await;
    (cluster, client)
}

fn bound(key: &str) -> String {
    if key.is_empty() { String::new() } else { hex::encode(key::encode(key.as_bytes())) }
}

/// Keeps the keys from `start` to `end` in the zone `eu`.
async fn pin(client: &Client, group: &str, start: &str, end: &str) {
    let rule = json!({
        "id": "default", "start_key": bound(start), "end_key": bound(end), "role": "voter",
        "count": 1, "label_constraints": [{ "key": "zone", "op": "in", "values": ["eu"] }],
    });
    let bundle = json!({ "group_override": true, "rules": [rule] });
    let path = format!("/pd/api/v1/config/placement-rule/{group}?check=skip");
    client.admin().request(Method::Post(bundle), &path).await.unwrap();
}

async fn group_of(client: &Client, key: &str) -> String {
    let path = format!("/pd/api/v1/config/rules/key/{}", bound(key));
    let rules: Value = client.admin().get(&path).await.unwrap();
    rules[0]["group_id"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn restore_checks_rules_and_moves_them_with_their_keys() {
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let (_source, source) = start("eu").await;
    put(&source, &[("a", "1")]).await;
    source.create_keyspace(&Keyspace::new(1, "shop")).await.unwrap();
    pin(&source, "pd", "", "").await;
    pin(&source, "prefix", "x\0\0\0a", "x\0\0\0b").await;
    pin(&source, "shop", "x\0\0\x01", "x\0\0\x02").await;
    take_backup(&source, &repository).await.unwrap();
    let restore = async |client: &Client, placement, target| {
        let options = RestoreOptions { placement, target, ..Default::default() };
        restore_newest(client, &repository, options).await
    };

    let (_us, us) = start("us").await;
    let rejected = restore(&us, Placement::Check, Target::all()).await;
    assert!(matches!(rejected, Err(Error::Placement(_))), "{rejected:?}");
    assert_eq!(contents(&us).await, "");
    assert_eq!(restore(&us, Placement::Skip, Target::all()).await.unwrap().written, 1);
    assert!(us.policies().await.unwrap().is_empty());
    assert!(!restore(&us, Placement::Force, Target::all()).await.unwrap().warnings.is_empty());
    assert_eq!(us.policies().await.unwrap(), source.policies().await.unwrap());

    // A restore of a prefix cannot bring the constraint of `pd/default` along.
    let (_eu, eu) = start("eu").await;
    let copy = Target { from: "a".into(), to: "c".into() };
    let rejected = restore(&eu, Placement::Check, copy.clone()).await;
    assert!(matches!(rejected, Err(Error::Placement(_))), "{rejected:?}");

    // The keyspace gets another ID, and the prefix gets a second copy.
    eu.create_keyspace(&Keyspace::new(1, "other")).await.unwrap();
    restore(&eu, Placement::Check, Target::all()).await.unwrap();
    restore(&eu, Placement::Check, copy).await.unwrap();
    assert_eq!(group_of(&eu, "x\0\0\x01").await, "pd");
    assert_eq!(group_of(&eu, "x\0\0\x02").await, "shop");
    assert_eq!(group_of(&eu, "x\0\0\0a").await, "prefix");
    assert!(group_of(&eu, "x\0\0\0c").await.starts_with("prefix@"));
}

#[tokio::test]
async fn missing_replica_does_not_block_a_restore() {
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let post = async |client: &Client, path: &str, body| {
        client.admin().request(Method::Post(body), &format!("/pd/api/v1/{path}")).await.unwrap();
    };
    let (_source, source) = start("eu").await;
    put(&source, &[("a", "1")]).await;
    pin(&source, "pd", "", "").await;
    post(&source, "config", json!({ "max-replicas": 3 })).await;
    take_backup(&source, &repository).await.unwrap();

    let (_target, target) = start("eu").await;
    let restore = async |on_conflict| {
        let options = RestoreOptions { on_conflict, ..Default::default() };
        restore_newest(&target, &repository, options).await.unwrap().warnings.concat()
    };
    assert!(restore(OnConflict::Fail).await.contains("can hold only 1"));
    assert_eq!(contents(&target).await, "a=1");
    assert_eq!(restore(OnConflict::Keep).await, "");

    // A rule that the cluster already breaks draws only a warning.
    let stores: Value = target.admin().get("/pd/api/v1/stores").await.unwrap();
    let path = format!("store/{}/label", stores["stores"][0]["store"]["id"]);
    post(&target, &path, json!({ "zone": "us" })).await;
    assert!(restore(OnConflict::Keep).await.contains("outside its placement rules"));
}

#[tokio::test]
async fn standby_without_matching_stores_is_promoted_with_the_rules() {
    let sites = Sites::start(ApiMode::V1).await;
    put(&sites.source, &[("a", "1")]).await;
    pin(&sites.source, "pd", "", "").await;
    sites.back_up().await;
    let notices = sites.replay().await;
    assert!(notices.iter().any(|it| matches!(it, Notice::UnmetPlacement(_))), "{notices:?}");

    sites.source.set_policy(PolicyKind::PlacementRules, "pd", None).await.unwrap();
    pin(&sites.source, "table", "", "").await;
    sites.back_up().await;
    sites.promote().await.unwrap();
    assert_eq!(sites.target.policies().await.unwrap(), sites.source.policies().await.unwrap());
    assert_eq!(contents(&sites.target).await, "a=1");
}
