//! End-to-end tests of the ingest service, which call it as TiDB does.

use proto::{
    import_sstpb::{
        DuplicateDetectRequest, MultiIngestRequest, Pair, SstMeta, WriteBatch, WriteRequest,
        WriteResponse, import_sst_client::ImportSstClient, write_request::Chunk,
    },
    internal::{WrittenRequest, txn_export_client::TxnExportClient},
    kvrpcpb::{ApiVersion, Context, SplitRegionRequest},
};
use server::Server;
use testkit::WithDeadline;
use testkit::wire;
use tonic::transport::Channel;
use types::{ApiMode, Bytes, key};

use crate::common::{cluster, context, dial, lookup, tikv};

struct Importer<'a> {
    server: &'a Server,
    client: ImportSstClient<Channel>,
    /// The request context without an API version, as TiDB sends it.
    context: Context,
    api_version: i32,
    prefix: &'static [u8],
    uploads: u128,
}

impl<'a> Importer<'a> {
    async fn new(server: &'a Server, api: ApiVersion, prefix: &'static [u8]) -> Importer<'a> {
        let client = ImportSstClient::new(dial(server.ready().store()).await);
        let context = context(server, &key::encode(prefix)).await;
        Importer { server, client, context, api_version: api.into(), prefix, uploads: 0 }
    }

    fn key(&self, number: u32) -> Bytes {
        [self.prefix, &number.to_be_bytes()].concat().into()
    }

    fn batch(&self, commit_ts: u64, keys: impl Iterator<Item = u32>, value: &str) -> Chunk {
        let value = Bytes::from(value.to_owned());
        let pair = |number| Pair { key: self.key(number), value: value.clone(), op: 0 };
        Chunk::Batch(WriteBatch { commit_ts, pairs: keys.map(pair).collect() })
    }

    fn description(&mut self) -> Chunk {
        self.uploads += 1;
        Chunk::Meta(SstMeta {
            uuid: self.uploads.to_be_bytes().to_vec().into(),
            region_id: self.context.region_id,
            region_epoch: self.context.region_epoch,
            api_version: self.api_version,
            ..SstMeta::default()
        })
    }

    async fn send(&mut self, chunks: Vec<Chunk>) -> WriteResponse {
        let request = |chunk| WriteRequest { chunk: Some(chunk), context: None };
        let requests = tokio_stream::iter(chunks.into_iter().map(request));
        self.client.write(requests).await.unwrap().into_inner()
    }

    async fn write(&mut self, batch: Chunk) -> Vec<SstMeta> {
        let chunks = vec![self.description(), batch];
        let response = self.send(chunks).await;
        assert_eq!(response.error, None);
        response.metas
    }

    async fn ingest(&mut self, ssts: Vec<SstMeta>) -> Option<Box<proto::errorpb::Error>> {
        let request = MultiIngestRequest { context: Some(self.context.clone()), ssts };
        self.client.multi_ingest(request).await.unwrap().into_inner().error
    }

    fn versioned_context(&self) -> Option<Context> {
        Some(Context { api_version: self.api_version, ..self.context.clone() })
    }

    async fn get(&self, number: u32, version: u64) -> Bytes {
        let context = self.versioned_context();
        let key = self.key(number);
        let request = wire::get(context, key, version);
        let response = tikv(self.server).await.kv_get(request).await.unwrap().into_inner();
        assert_eq!((response.region_error, response.error), (None, None));
        response.value
    }

    async fn timestamp(&self) -> u64 {
        wire::compose_ts(&lookup(self.server).await.min_ts().await)
    }
}

#[tokio::test]
async fn ingested_pairs_are_read_backed_up_and_checked_for_duplicates() {
    for (mode, api, prefix) in
        [(ApiMode::V1, ApiVersion::V1, &b"t"[..]), (ApiMode::V2, ApiVersion::V2, b"x\0\0\0t")]
    {
        let server = cluster(mode).await;
        let mut importer = Importer::new(&server, api, prefix).await;
        assert_eq!(importer.ingest(Vec::new()).await, None, "the probe should succeed");
        let first = importer.timestamp().await;
        let second = importer.timestamp().await;
        let backup_ts = importer.timestamp().await;
        let long = "v".repeat(1000);
        let metas = importer.write(importer.batch(first, 0..2000, &long)).await;
        assert_eq!(metas[0].total_kvs, 2000);
        assert_eq!(importer.get(0, backup_ts).await, "", "an upload should not be visible");
        let more = importer.write(importer.batch(second, 1999..2001, "second")).await;
        assert_eq!(importer.ingest([metas, more].concat()).await, None);
        assert_eq!(importer.get(0, first - 1).await, "");
        for number in (99..2000).step_by(100) {
            assert_eq!(importer.get(number, first).await, long, "each chunk should be ingested");
        }
        assert_eq!(importer.get(1999, second).await, "second");

        let start_key = importer.key(1998);
        let end_key = importer.key(u32::MAX);
        let request = DuplicateDetectRequest {
            context: Some(importer.context.clone()),
            start_key: start_key.clone(),
            end_key: end_key.clone(),
            ..DuplicateDetectRequest::default()
        };
        let mut pages = importer.client.duplicate_detect(request).await.unwrap().into_inner();
        let page = pages.message().with_deadline().await.unwrap().unwrap();
        let found: Vec<_> = page.pairs.into_iter().map(|pair| (pair.key, pair.commit_ts)).collect();
        assert_eq!(found, [(importer.key(1999), second), (importer.key(1999), first)]);
        assert_eq!(pages.message().with_deadline().await.unwrap(), None);

        let context = importer.versioned_context();
        let until = importer.timestamp().await;
        let request = WrittenRequest { context, start_key, end_key, since: backup_ts, until };
        let mut export = TxnExportClient::new(dial(server.ready().store()).await);
        let changed = export.written(request).await.unwrap().into_inner().keys;
        assert_eq!(changed, [1998, 1999, 2000].map(|number| importer.key(number)));
    }
}

#[tokio::test]
async fn invalid_uploads_are_rejected() {
    let server = cluster(ApiMode::V1).await;
    let mut importer = Importer::new(&server, ApiVersion::V1, b"t").await;
    let ts = importer.timestamp().await;
    let batch = importer.batch(ts, 0..2, "v");
    let unknown_op = Pair { key: "k".into(), op: 9, ..Pair::default() };
    let unknown_op = Chunk::Batch(WriteBatch { commit_ts: ts, pairs: vec![unknown_op] });
    for (chunks, reason) in [
        (vec![], "does not start with a description"),
        (vec![batch.clone()], "does not start with a description"),
        (vec![Chunk::Meta(SstMeta::default())], "UUID"),
        (vec![importer.description(), importer.description()], "has no batch"),
        (vec![importer.description(), batch.clone(), batch.clone()], "ascending order"),
        (vec![importer.description(), importer.batch(0, 0..1, "v")], "no commit timestamp"),
        (vec![importer.description(), unknown_op], "unknown operation 9"),
    ] {
        let message = importer.send(chunks).await.error.unwrap().message;
        assert!(message.contains(reason), "{message}");
    }

    let future = importer.write(importer.batch(u64::MAX, 0..1, "v")).await;
    assert!(importer.ingest(future.clone()).await.unwrap().message.contains("timestamp"));
    assert!(importer.ingest(future).await.unwrap().message.contains("write the pairs again"));

    let metas = importer.write(batch).await;
    let context = Some(importer.context.clone());
    let split_keys = vec![importer.key(1)];
    let split = SplitRegionRequest { context, split_keys, ..SplitRegionRequest::default() };
    let split = tikv(&server).await.split_region(split).await.unwrap().into_inner();
    assert_eq!(split.region_error, None);
    assert!(importer.ingest(metas).await.unwrap().epoch_not_match.is_some());
    let importer = Importer::new(&server, ApiVersion::V1, b"t").await;
    assert_eq!(importer.get(0, ts).await, "");
}
