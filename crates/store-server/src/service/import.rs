//! The `import_sstpb.ImportSST` service, which TiDB uses for ADD INDEX and IMPORT INTO.
//!
//! A client streams sorted pairs to every peer of a region (`Write`), and then asks the leader to
//! ingest them (`MultiIngest`). Here only the leader keeps the upload, and replicates the pairs
//! through the Raft log in chunks. An ingest that fails may have written some of the chunks. The
//! client then repeats the ingest, which is idempotent.

mod uploads;

use std::{path::PathBuf, pin::pin};

use futures_util::{
    StreamExt,
    stream::{self, FuturesOrdered},
};
use proto::{
    errorpb,
    import_sstpb::{
        self as import, DuplicateDetectRequest, DuplicateDetectResponse, IngestRequest,
        IngestResponse, MultiIngestRequest, SstMeta, WriteRequest, WriteResponse,
        import_sst_server::ImportSst, pair::Op, write_request::Chunk,
    },
    kvrpcpb,
};
use rpc::{auth::Limits, convert};
use storage::Error;
use store_control::admission::{COST_BYTES, Kind, Work};
use tonic::{Request, Response, Status, Streaming, codegen::BoxStream};
use txn::{DuplicateScan, commands::Ingest};
use types::{
    ApiMode, ApiVersion, KeyRange, RegionError, RegionId, RequestContext, TimeStamp,
    limits::UPLOAD_TIMEOUT,
};

use self::uploads::{Upload, Uploads, busy, invalid};
use crate::kv::{
    KvService,
    errors::{ErrorResponse, WireError, text, to_wire},
};

/// The length of an upload's UUID.
const UUID_BYTES: usize = 16;

/// The number of keys that `DuplicateDetect` scans on one snapshot.
const DUPLICATE_SCAN_KEYS: usize = 16 << 10;

/// The number of an upload's chunks in flight. One can be evaluated while another is replicated and a
/// third is applied.
const CHUNKS_IN_FLIGHT_MAX: usize = 3;

type RpcResult<T> = Result<Response<T>, Status>;

/// A store's ingest service.
#[derive(Clone, Debug)]
pub(crate) struct ImportService {
    kv: KvService,
    uploads: Uploads,
}

impl ImportService {
    /// Creates the service. `dir` is the store's data directory, if it has one.
    pub(crate) fn new(kv: KvService, dir: Option<PathBuf>) -> ImportService {
        ImportService { kv, uploads: Uploads::new(dir) }
    }

    /// Receives one upload. The outer error is a failure of the stream.
    async fn receive(
        &self,
        mut requests: Streaming<WriteRequest>,
    ) -> Result<Result<SstMeta, Error>, Status> {
        let mut next = async || match tokio::time::timeout(UPLOAD_TIMEOUT, requests.message()).await
        {
            Ok(request) => Ok(request?.map(|request| request.chunk)),
            Err(_) => Err(Status::deadline_exceeded("the upload has stalled")),
        };

        // The first message describes the upload.
        let Some(Some(Chunk::Meta(mut meta))) = next().await? else {
            return Ok(Err(invalid("the upload does not start with a description")));
        };
        let mut upload = match self.start_upload(&meta).await {
            Ok(upload) => upload,
            Err(error) => return Ok(Err(error)),
        };

        // All other messages carry pairs.
        meta.total_kvs = 0;
        meta.total_bytes = 0;
        while let Some(chunk) = next().await? {
            let Some(Chunk::Batch(batch)) = chunk else {
                return Ok(Err(invalid("a message after the description has no batch")));
            };
            meta.total_kvs += batch.pairs.len() as u64;
            let sizes = batch.pairs.iter().map(|pair| (pair.key.len() + pair.value.len()) as u64);
            meta.total_bytes += sizes.sum::<u64>();
            if let Some(upload) = &mut upload
                && let Err(error) = upload.append(batch).await
            {
                return Ok(Err(error));
            }
        }

        if let Some(mut upload) = upload {
            if let Err(error) = upload.flush().await {
                return Ok(Err(error));
            }
            self.uploads.keep(meta.uuid.clone(), upload);
        }
        Ok(Ok(SstMeta { cf_name: "write".to_owned(), ..meta }))
    }

    /// Starts an upload, or returns `None` if this store will not be asked to ingest it.
    async fn start_upload(&self, meta: &SstMeta) -> Result<Option<Upload>, Error> {
        self.kv.fence().check_writable()?;
        if meta.uuid.len() != UUID_BYTES {
            return Err(invalid(format!("the upload's UUID must have {UUID_BYTES} bytes")));
        }

        // The epoch does not matter. After a split, the client may ingest with the new one.
        let view = self.kv.storage().raft().views().find(RegionId(meta.region_id));
        if !view.is_some_and(|view| view.is_leader()) {
            return Ok(None);
        }
        self.uploads.start().map(Some)
    }

    async fn check_leader(&self, context: &RequestContext) -> Result<(), Error> {
        self.kv.read_mvcc(context, 0, |_, _| Ok(())).await
    }

    async fn ingest_all(
        &self,
        context: Option<kvrpcpb::Context>,
        metas: Vec<SstMeta>,
    ) -> IngestResponse {
        for meta in metas {
            // TiDB sends the API version only in the description.
            let api_version = meta.api_version;
            let context = kvrpcpb::Context { api_version, ..context.clone().unwrap_or_default() };
            let context = convert::context(Some(&context));
            let ingested = self.ingest_upload(&context, &meta);
            if let Err(error) = self.kv.await_split_reports(pin!(ingested)).await {
                return IngestResponse::failed(&error);
            }
        }
        IngestResponse::default()
    }

    async fn ingest_upload(&self, context: &RequestContext, meta: &SstMeta) -> Result<(), Error> {
        self.kv.fence().check_writable()?;
        let upload = self.uploads.take(&meta.uuid);
        self.check_leader(context).await?;
        let Some(mut upload) = upload else {
            return Err(invalid("this store does not have the upload; write the pairs again"));
        };
        let result = self.ingest_chunks(context, &mut upload).await;
        // After this error the client repeats only the ingest. After others it uploads again.
        if let Err(Error::Region(RegionError::ServerIsBusy { .. })) = result {
            self.uploads.keep(meta.uuid.clone(), upload);
        }
        result
    }

    async fn ingest_chunks(
        &self,
        context: &RequestContext,
        upload: &mut Upload,
    ) -> Result<(), Error> {
        let received_ts = self.timestamp().await?;
        let mut in_flight = FuturesOrdered::new();
        loop {
            while in_flight.len() < CHUNKS_IN_FLIGHT_MAX
                && let Some(chunk) = upload.read_chunk(upload.ingested + in_flight.len())
            {
                in_flight.push_back(async move {
                    self.ingest_chunk(context, chunk.await?, received_ts).await
                });
            }

            // After an error, a retry repeats the later chunks, which may have been written too.
            let Some(ingested) = in_flight.next().await else { return Ok(()) };
            ingested?;
            upload.ingested += 1;
        }
    }

    async fn ingest_chunk(
        &self,
        context: &RequestContext,
        chunk: import::WriteBatch,
        received_ts: TimeStamp,
    ) -> Result<(), Error> {
        let admission = self.kv.reads().admission();
        let bytes = prost::Message::encoded_len(&chunk) as u64;
        let cost = 1 + bytes / COST_BYTES;
        let mut work = Work { cost, bytes, ..admission.work(Kind::Background) };
        admission.observe(&mut work);
        let _ticket = admission.admit_write(&work).await?;

        runtime::offload::enter_heavy().await;
        let pair = |pair: import::Pair| {
            let is_put = pair.op() == Op::Put;
            (pair.key, is_put.then_some(pair.value))
        };
        let pairs = chunk.pairs.into_iter().map(pair).collect();
        let command = Ingest { pairs, commit_ts: TimeStamp(chunk.commit_ts), received_ts };

        let written = self.kv.storage().txn_write(context, command).await?;
        written.map(drop).map_err(|error| Error::InvalidRequest(error.to_string()))
    }

    async fn timestamp(&self) -> Result<TimeStamp, Error> {
        storage::TimestampOracle::timestamp(self.kv.scheduler()).await.map_err(busy)
    }

    /// Scans one page for duplicates. Returns the response and the scan for the next page.
    async fn duplicates(
        &self,
        context: &RequestContext,
        mut scan: DuplicateScan,
    ) -> (DuplicateDetectResponse, Option<DuplicateScan>) {
        loop {
            let requested = scan.clone();
            let page = self.kv.read_mvcc(context, DUPLICATE_SCAN_KEYS, move |snapshot, region| {
                let range = requested.range.intersect(&storage::user_range(region));
                DuplicateScan { range, ..requested.clone() }.page(snapshot)
            });
            let (found, next) = match page.await {
                Ok(page) => page,
                Err(error) => return (DuplicateDetectResponse::failed(&error), None),
            };

            let has_more = next.is_some();
            if let Some(next) = next {
                scan.range.start = next;
            }
            if found.is_empty() && has_more {
                continue;
            }

            let pair = |txn::Duplicate { key, value, commit_ts }| import::KvPair {
                key,
                value,
                commit_ts: commit_ts.0,
            };
            let pairs = found.into_iter().map(pair).collect();
            let response = DuplicateDetectResponse { pairs, ..Default::default() };
            return (response, has_more.then_some(scan));
        }
    }
}

/// Rejects a caller that is limited to a key prefix. SQL tables are never under such a prefix.
fn check_unlimited<Q>(request: &Request<Q>) -> Result<(), Status> {
    match Limits::of_request(request) {
        None => Ok(()),
        Some(limits) => Err(Status::permission_denied(limits.reject("use the ingest service"))),
    }
}

impl ImportSst for ImportService {
    async fn write(&self, request: Request<Streaming<WriteRequest>>) -> RpcResult<WriteResponse> {
        check_unlimited(&request)?;
        match self.receive(request.into_inner()).await? {
            Ok(meta) => Ok(Response::new(WriteResponse { error: None, metas: vec![meta] })),
            // TiDB retries after this status, and gives up after an error in the response.
            Err(error @ Error::Region(_)) => Err(Status::unavailable(error.to_string())),
            Err(error) => Ok(Response::new(WriteResponse::failed(&error))),
        }
    }

    async fn ingest(&self, request: Request<IngestRequest>) -> RpcResult<IngestResponse> {
        check_unlimited(&request)?;
        let IngestRequest { context, sst } = request.into_inner();
        Ok(Response::new(self.ingest_all(context, vec![sst.unwrap_or_default()]).await))
    }

    async fn multi_ingest(
        &self,
        request: Request<MultiIngestRequest>,
    ) -> RpcResult<IngestResponse> {
        check_unlimited(&request)?;
        let MultiIngestRequest { context, ssts } = request.into_inner();
        Ok(Response::new(self.ingest_all(context, ssts).await))
    }

    async fn duplicate_detect(
        &self,
        request: Request<DuplicateDetectRequest>,
    ) -> RpcResult<BoxStream<DuplicateDetectResponse>> {
        check_unlimited(&request)?;
        let request = request.into_inner();
        let mut context = convert::context(request.context.as_ref());
        // TiDB sends no API version here, even for the keys of a keyspace.
        if self.kv.storage().ident().api == ApiMode::V2 && request.start_key.starts_with(b"x") {
            context.api_version = ApiVersion::V2;
        }

        let scan = DuplicateScan {
            range: KeyRange { start: request.start_key, end: request.end_key },
            since: TimeStamp(request.min_commit_ts),
            key_only: request.key_only,
            keys_max: DUPLICATE_SCAN_KEYS,
        };
        let pages = stream::unfold((self.clone(), Some(scan)), move |(service, scan)| async move {
            let (response, next) = service.duplicates(&context, scan?).await;
            Some((Ok(response), (service, next)))
        });
        Ok(Response::new(pages.boxed()))
    }

    async fn switch_mode(
        &self,
        _: Request<import::SwitchModeRequest>,
    ) -> RpcResult<import::SwitchModeResponse> {
        Ok(Response::new(import::SwitchModeResponse {}))
    }

    async fn add_force_partition_range(
        &self,
        _: Request<import::AddPartitionRangeRequest>,
    ) -> RpcResult<import::AddPartitionRangeResponse> {
        Ok(Response::new(import::AddPartitionRangeResponse {}))
    }

    async fn remove_force_partition_range(
        &self,
        _: Request<import::RemovePartitionRangeRequest>,
    ) -> RpcResult<import::RemovePartitionRangeResponse> {
        Ok(Response::new(import::RemovePartitionRangeResponse {}))
    }
}

impl ErrorResponse for IngestResponse {
    fn set_error(&mut self, error: &Error) {
        self.error = Some(match to_wire(error) {
            WireError::Region(error) => error,
            WireError::Text(message) => Box::new(errorpb::Error { message, ..Default::default() }),
        });
    }

    fn region_error(&self) -> Option<&errorpb::Error> {
        self.error.as_deref()
    }
}

impl ErrorResponse for WriteResponse {
    fn set_error(&mut self, error: &Error) {
        self.error = Some(import::Error { message: text(error), store_error: None });
    }

    fn region_error(&self) -> Option<&errorpb::Error> {
        None
    }
}

impl ErrorResponse for DuplicateDetectResponse {
    fn set_error(&mut self, error: &Error) {
        match to_wire(error) {
            WireError::Region(error) => self.region_error = Some(error),
            WireError::Text(message) => {
                self.key_error = Some(import::Error { message, store_error: None });
            }
        }
    }

    fn region_error(&self) -> Option<&errorpb::Error> {
        self.region_error.as_deref()
    }
}
