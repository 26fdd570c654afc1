//! Tests backups of a cluster that TiDB uses.

use std::{path::Path, time::Duration};

use backup::{
    BackupType, Error, Header, Manifest, OnConflict, OnInexact, Progress, Repository,
    RestoreOptions, Target,
};
use client::{Client, shell::http};
use proto::{
    kvrpcpb::{DeleteRangeRequest, UnsafeDestroyRangeRequest},
    resource_manager::{self as groups, resource_manager_client::ResourceManagerClient},
    tikvpb::tikv_client::TikvClient,
};
use serde_json::{Value, json};
use testkit::eventually;
use testkit::wire;
use tinykv::{ApiMode, Cluster};
use tonic::transport::Channel;
use types::{TimeStamp, key};

use super::{contents, contents_at, ingest::ingest, leader_of, put};
use crate::{
    backup::{local_repository, restore_newest, take_backup},
    backup_follow::{overwrite, restore_to, saved, while_following},
    embedded::Patient,
};

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = cluster.patient_client().await;
    (cluster, client)
}

/// Leaves a backup in `dir` that has chosen its timestamp, but has read nothing yet.
async fn begin_backup(client: &Client, dir: &Path) -> TimeStamp {
    let header = Header::new(client.cluster_id(), ApiMode::V1, client.timestamp().await.unwrap());
    let unfinished = dir.join("unfinished");
    std::fs::create_dir_all(&unfinished).unwrap();
    let checkpoint = unfinished.join(format!("{}.0", header.name()));
    std::fs::write(checkpoint, Manifest::new(header).encode()).unwrap();
    header.backup_ts
}

async fn destroy(cluster: &Cluster, prefix: &str) {
    let start_key = prefix.to_owned().into();
    let end_key = key::prefix_end(prefix.as_bytes()).into();
    let request = UnsafeDestroyRangeRequest { start_key, end_key, ..Default::default() };
    let mut store = TikvClient::new(wire::dial_lazy(&cluster.stores()[0]));
    assert_eq!(store.unsafe_destroy_range(request).await.unwrap().into_inner().error, "");
}

async fn restored_contents(repository: &Repository) -> String {
    let (_cluster, client) = start().await;
    restore_newest(&client, repository, RestoreOptions::default()).await.unwrap();
    contents(&client).await
}

#[tokio::test]
async fn backup_holds_exactly_the_ingests_before_its_timestamp() {
    let (cluster, client) = start().await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    put(&client, &[("row1", "a"), ("row2", "b")]).await;
    let job_ts = client.timestamp().await.unwrap();

    ingest(&cluster, job_ts, "index-a", "row1").await;
    let backup_ts = begin_backup(&client, dir.path()).await;
    put(&client, &[("row2", "c")]).await;
    ingest(&cluster, job_ts, "index-c", "row2").await;
    assert_eq!(contents_at(&client, backup_ts).await, "index-a=row1 index-c=row2 row1=a row2=b");
    take_backup(&client, &repository).await.unwrap();
    assert_eq!(restored_contents(&repository).await, "index-a=row1 row1=a row2=b");

    // An incremental backup adds the ingest that its base omitted, and omits the next one.
    begin_backup(&client, dir.path()).await;
    ingest(&cluster, job_ts, "index-d", "row3").await;
    let summary = take_backup(&client, &repository).await.unwrap();
    assert!(matches!(summary.backup_type, BackupType::Incremental(_)));
    assert_eq!(restored_contents(&repository).await, "index-a=row1 index-c=row2 row1=a row2=c");
}

const HTTP_TIMEOUT: Duration = Duration::from_secs(60);

fn resource_manager(cluster: &Cluster) -> ResourceManagerClient<Channel> {
    ResourceManagerClient::new(wire::dial_lazy(&cluster.endpoints()[0]))
}

async fn post_config(cluster: &Cluster, route: &str, body: Value) {
    let path = format!("/pd/api/v1/config/{route}");
    let response =
        http::post(&cluster.endpoints()[0], &path, &body.to_string(), HTTP_TIMEOUT).await.unwrap();
    assert!(response.is_success(), "{response:?}");
}

async fn add_label_rule(cluster: &Cluster, id: &str, label: Value) {
    let data = json!([{ "start_key": "", "end_key": "" }]);
    let rule = json!({ "id": id, "rule_type": "key-range", "labels": [label], "data": data });
    post_config(cluster, "region-label/rule", rule).await;
}

/// Defines a resource group, a placement rule and a label rule, which all depend on `number`.
async fn add_policies(cluster: &Cluster, name: &str, number: u64) {
    let settings = groups::TokenLimitSettings { fill_rate: number, ..Default::default() };
    let bucket = groups::TokenBucket { settings: Some(settings), tokens: 0.0 };
    let group = Some(groups::ResourceGroup {
        name: name.to_owned(),
        mode: groups::GroupMode::RuMode.into(),
        r_u_settings: Some(groups::GroupRequestUnitSettings { r_u: Some(bucket) }),
        ..Default::default()
    });
    resource_manager(cluster)
        .add_resource_group(groups::PutResourceGroupRequest { group })
        .await
        .unwrap();

    let rules = json!([{ "id": "voters", "role": "voter", "count": number }]);
    let bundle = json!({ "group_index": 40, "group_override": true, "rules": rules });
    post_config(cluster, &format!("placement-rule/{name}"), bundle).await;

    add_label_rule(
        cluster,
        &format!("schema/{name}"),
        json!({ "key": "k", "value": number.to_string() }),
    )
    .await;
}

/// Returns all policies as TiDB reads them.
async fn list_policies(cluster: &Cluster) -> String {
    let request = groups::ListResourceGroupsRequest::default();
    let groups = resource_manager(cluster).list_resource_groups(request).await.unwrap();
    let mut text = format!("{:?}", groups.into_inner());
    for route in ["placement-rule", "region-label/rules"] {
        let path = format!("/pd/api/v1/config/{route}");
        text += &http::get(&cluster.endpoints()[0], &path, HTTP_TIMEOUT).await.unwrap().body;
    }
    text
}

#[tokio::test]
async fn restore_recreates_resource_groups_and_rules() {
    let (source, client) = start().await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    put(&client, &[("row", "1")]).await;
    add_policies(&source, "orders", 5).await;
    let expected = list_policies(&source).await;
    add_label_rule(&source, "job", json!({ "key": "schedule", "value": "deny", "ttl": "1h" }))
        .await;
    take_backup(&client, &repository).await.unwrap();

    let (target, client) = start().await;
    let restore = async |options| restore_newest(&client, &repository, options).await;
    let prefix = Target { from: "row".into(), to: "row".into() };
    let partial = restore(RestoreOptions { target: prefix, ..Default::default() }).await.unwrap();
    assert!(partial.skipped_policies.is_some());
    assert!(!list_policies(&target).await.contains("orders"));

    for _ in 0..2 {
        assert_eq!(restore(RestoreOptions::default()).await.unwrap().skipped_policies, None);
        assert_eq!(list_policies(&target).await, expected);
    }

    add_policies(&target, "orders", 3).await;
    add_policies(&target, "newer", 3).await;
    let changed = list_policies(&target).await;
    let error = restore(RestoreOptions::default()).await.unwrap_err();
    assert!(error.to_string().contains("orders"), "{error}");
    for (on_conflict, expected) in [(OnConflict::Keep, changed), (OnConflict::Overwrite, expected)]
    {
        restore(RestoreOptions { on_conflict, ..Default::default() }).await.unwrap();
        assert_eq!(list_policies(&target).await, expected);
    }
}

#[tokio::test]
async fn restore_to_before_a_drop_has_the_rows_the_index_and_the_rules() {
    let (source, client) = start().await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    put(&client, &[("meta", "none")]).await;

    let work = async {
        put(&client, &[("meta", "orders"), ("t/row", "a")]).await;
        add_policies(&source, "orders", 5).await;
        let job_ts = client.timestamp().await.unwrap();
        saved(&client, &repository).await;
        ingest(&source, job_ts, "t/index", "row").await;
        let before_drop = saved(&client, &repository).await;
        let policies = list_policies(&source).await;

        // TiDB destroys the range once GC, and therefore the backup, has passed the drop.
        put(&client, &[("meta", "dropped")]).await;
        saved(&client, &repository).await;
        add_policies(&source, "orders", 3).await;
        destroy(&source, "t").await;
        (before_drop, policies, saved(&client, &repository).await)
    };
    let (before_drop, policies, after_drop) = while_following(&client, &repository, work).await;

    let (target, client) = start().await;
    restore_to(&client, &repository, before_drop, overwrite()).await.unwrap();
    assert_eq!(contents(&client).await, "meta=orders t/index=row t/row=a");
    assert_eq!(list_policies(&target).await, policies);

    restore_to(&client, &repository, after_drop, overwrite()).await.unwrap();
    assert_eq!(contents(&client).await, "meta=dropped");
    assert_eq!(list_policies(&target).await, list_policies(&source).await);
}

#[tokio::test]
async fn range_deletion_during_downtime_makes_only_that_period_inexact() {
    // In the second round, the log never sees the deleted key.
    for saved_key in ["order", "a"] {
        let (source, client) = start().await;
        let dir = tempfile::tempdir().unwrap();
        let repository = local_repository(dir.path());
        put(&client, &[("a", "1"), (saved_key, "1")]).await;
        while_following(&client, &repository, async {}).await;

        put(&client, &[("order", "2")]).await;
        take_backup(&client, &repository).await.unwrap();
        let before = client.timestamp().await.unwrap();
        let (channel, context) = leader_of(&source, "o").await;
        let context = Some(context);
        let request = DeleteRangeRequest { context, start_key: "o".into(), ..Default::default() };
        TikvClient::new(channel).kv_delete_range(request).await.unwrap();
        let after = while_following(&client, &repository, saved(&client, &repository)).await;

        let timeline = repository.timeline().await.unwrap();
        assert!(timeline.time_of(&timeline.heads[0].header, after).is_some(), "no clock offset");
        let restore = async |ts, on_inexact| {
            let mut point = timeline.point(None, ts).unwrap();
            point.on_inexact = on_inexact;
            backup::restore_at(&client, &repository, &point, &overwrite(), &Progress::default())
                .await
        };
        assert!(matches!(restore(before, OnInexact::Fail).await, Err(Error::Inexact(_))));
        assert_eq!(restore(before, OnInexact::KeepKeys).await.unwrap().warnings.len(), 1);
        assert_eq!(contents(&client).await, "a=1 order=2");
        assert_eq!(restore(after, OnInexact::Fail).await.unwrap().warnings, [""; 0]);
        assert_eq!(contents(&client).await, "a=1");
    }
}

#[tokio::test]
async fn range_deletion_during_a_backup_warns_even_after_its_record_is_evicted() {
    let (source, client) = start().await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    let long_key = &*"o".repeat(100).leak();
    put(&client, &[("a", "1"), (long_key, "1")]).await;

    let backup_ts = begin_backup(&client, dir.path()).await;
    destroy(&source, long_key).await;
    for _ in 0..257 {
        put(&client, &[("z", "1")]).await;
        destroy(&source, "z").await;
    }
    let deletions = client.range_deletions(backup_ts).await.unwrap();
    assert_eq!(deletions.len(), 257);
    assert!(deletions.iter().any(|(range, _)| range.contains(long_key.as_bytes())));

    let warning = take_backup(&client, &repository).await.unwrap().warning.unwrap();
    let restored = restore_newest(&client, &repository, overwrite()).await.unwrap();
    assert_eq!(restored.warnings, [warning]);
}

#[tokio::test]
async fn deletion_of_unsaved_writes_is_reported_after_a_split() {
    let (source, client) = start().await;
    let dir = tempfile::tempdir().unwrap();
    let repository = local_repository(dir.path());
    put(&client, &[("a", "1")]).await;
    let exact = while_following(&client, &repository, saved(&client, &repository)).await;

    put(&client, &[("order", "1")]).await;
    let lacks_key = client.timestamp().await.unwrap();
    take_backup(&client, &repository).await.unwrap();
    destroy(&source, "o").await;
    let split = async || client.split_regions(&[key::encode(b"m")]).await.unwrap();
    eventually("the region has split", split, |percent| *percent >= 100).await;
    // Marks have a resolution of one millisecond.
    let now = async || client.timestamp().await.unwrap();
    let deleted_ms = now().await.physical_ms();
    let revives_key = eventually("time passes", now, |ts| ts.physical_ms() > deleted_ms).await;
    assert_eq!(take_backup(&client, &repository).await.unwrap().warning, None);
    let after = while_following(&client, &repository, saved(&client, &repository)).await;

    let timeline = repository.timeline().await.unwrap();
    for (ts, warnings) in [(exact, 0), (lacks_key, 1), (revives_key, 1), (after, 0)] {
        let point = timeline.point(None, ts).unwrap();
        let restored =
            backup::restore_at(&client, &repository, &point, &overwrite(), &Progress::default())
                .await;
        assert_eq!(restored.unwrap().warnings.len(), warnings, "{ts}");
    }
}
