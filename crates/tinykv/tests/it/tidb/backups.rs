//! Tests backups of a cluster that TiDB uses.

use std::path::Path;

use backup::{BackupType, Header, Manifest, Repository, RestoreOptions};
use client::Client;
use proto::import_sstpb::{
    MultiIngestRequest, Pair, SstMeta, WriteBatch, WriteRequest,
    import_sst_client::ImportSstClient, write_request::Chunk,
};
use tinykv::{ApiMode, Cluster};
use types::TimeStamp;

use super::{contents, contents_at, leader_of, put};
use crate::backup::{local_repository, restore_newest, take_backup};

async fn start() -> (Cluster, Client) {
    let cluster = Cluster::builder().start().await.unwrap();
    let client = cluster.client().await.unwrap();
    (cluster, client)
}

async fn ingest(cluster: &Cluster, commit_ts: TimeStamp, key: &'static str, value: &'static str) {
    let (channel, context) = leader_of(cluster, key).await;
    let mut store = ImportSstClient::new(channel);
    let meta = SstMeta {
        uuid: vec![7; 16].into(),
        region_id: context.region_id,
        region_epoch: context.region_epoch,
        ..SstMeta::default()
    };
    let pairs = vec![Pair { key: key.into(), value: value.into(), op: 0 }];
    let chunks = [Chunk::Meta(meta), Chunk::Batch(WriteBatch { commit_ts: commit_ts.0, pairs })];
    let requests = chunks.map(|chunk| WriteRequest { chunk: Some(chunk), context: None });
    let ssts = store.write(tokio_stream::iter(requests)).await.unwrap().into_inner().metas;

    let request = MultiIngestRequest { context: Some(context), ssts };
    assert_eq!(store.multi_ingest(request).await.unwrap().into_inner().error, None);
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
