//! Tests ingest into replicated regions.

use proto::import_sstpb::{
    MultiIngestRequest, Pair, SstMeta, WriteBatch, WriteRequest,
    import_sst_client::ImportSstClient, write_request::Chunk,
};
use testkit::wire;
use tinykv::Cluster;
use types::{TimeStamp, limits::UPLOADS_MAX};

use super::{contents, leader_of};
use crate::embedded::Patient;

/// Uploads a pair to every store and ingests it at the leader, as TiDB does.
pub(crate) async fn ingest(
    cluster: &Cluster,
    commit_ts: TimeStamp,
    key: &'static str,
    value: &'static str,
) {
    let (leader, context) = leader_of(cluster, key).await;
    let meta = SstMeta {
        uuid: u128::from(commit_ts.0).to_be_bytes().to_vec().into(),
        region_id: context.region_id,
        region_epoch: context.region_epoch,
        ..SstMeta::default()
    };
    let pairs = vec![Pair { key: key.into(), value: value.into(), op: 0 }];
    let chunks = [Chunk::Meta(meta), Chunk::Batch(WriteBatch { commit_ts: commit_ts.0, pairs })];
    let requests = chunks.map(|chunk| WriteRequest { chunk: Some(chunk), context: None });

    let mut ssts = Vec::new();
    for address in cluster.stores() {
        let store = wire::dial_lazy(&address);
        let written = ImportSstClient::new(store).write(tokio_stream::iter(requests.clone())).await;
        ssts = written.unwrap().into_inner().metas;
    }

    let request = MultiIngestRequest { context: Some(context), ssts };
    let ingested = ImportSstClient::new(leader).multi_ingest(request).await;
    assert_eq!(ingested.unwrap().into_inner().error, None);
}

#[tokio::test]
async fn followers_do_not_fill_up_with_uploads() {
    let builder =
        Cluster::builder().stores(3).configure(|config| config.schedule.leader_schedule_limit = 0);
    let cluster = builder.start().await.unwrap();
    let client = cluster.patient_client().await;
    for _ in 0..=UPLOADS_MAX {
        ingest(&cluster, client.timestamp().await.unwrap(), "index", "row").await;
    }
    assert_eq!(contents(&client).await, "index=row");
}
