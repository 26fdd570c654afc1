//! The key-value service: one async function per RPC, from request to answer.
//!
//! Nothing here knows tonic. Unary calls, BatchCommands and the course's family are thin callers of these functions.
//! Errors are part of the answers. On the paths of put and get.

mod coprocessor;
pub(crate) mod errors;
pub(crate) mod feedback;
pub(crate) mod latency;
mod ranges;
pub(crate) mod reads;
pub(crate) mod txn;

use std::{
    ops::Deref,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use ::txn::{Lock, LocksPage};
use engine::Snapshot;
use proto::kvrpcpb::{
    self, ChecksumAlgorithm, HealthFeedback, RawBatchDeleteRequest, RawBatchDeleteResponse,
    RawBatchGetRequest, RawBatchGetResponse, RawBatchPutRequest, RawBatchPutResponse,
    RawBatchScanRequest, RawBatchScanResponse, RawCasRequest, RawCasResponse, RawChecksumRequest,
    RawChecksumResponse, RawCoprocessorRequest, RawCoprocessorResponse, RawDeleteRangeRequest,
    RawDeleteRangeResponse, RawDeleteRequest, RawDeleteResponse, RawGetKeyTtlRequest,
    RawGetKeyTtlResponse, RawGetRequest, RawGetResponse, RawPutRequest, RawPutResponse,
    RawScanRequest, RawScanResponse, UnsafeDestroyRangeRequest, UnsafeDestroyRangeResponse,
};
use rpc::{
    admission::memory_quota::Held,
    auth::{Limits, Redact},
    convert::{context, key_range, pair_to_proto},
};
use storage::{Error, KvPair, RawBatchScan, RawScan, Storage, View};
use types::{Bytes, Code, KeyRange, Region, RegionError, RequestContext};

use crate::{
    kv::{
        errors::Answer,
        feedback::Feedback,
        latency::RpcLatency,
        reads::{Allowed, Reads, turn_for},
        txn::{guard::GuardState, peers::Channels},
    },
    scheduler_client::{SchedulerClient, unreported::Unreported},
    workers::{deadlock_detector::DeadlockDetector, mvcc_gc::learn_key_mode},
};

/// What a look at a key costs, in steps of cursors.
pub(crate) const STEPS_OF_GET: usize = 4;

/// The key-value service of one store.
#[derive(Clone, Debug)]
pub(crate) struct KvService {
    storage: Storage,
    placement: SchedulerClient,
    unreported: Unreported,
    times: RpcLatency,
    reads: Reads,
    feedback: Feedback,
    detector: Option<DeadlockDetector>,
    channels: Arc<Channels>,
    guard: Arc<GuardState>,
    /// The caller's limits, unless it may write every key.
    limits: Option<Limits>,
}

/// A [`KvService`] for one unary call. Only a caller with limits needs a copy.
pub(crate) struct CallerService<'a> {
    shared: &'a KvService,
    limited: Option<Box<KvService>>,
}

impl Deref for CallerService<'_> {
    type Target = KvService;

    fn deref(&self) -> &KvService {
        self.limited.as_deref().unwrap_or(self.shared)
    }
}

impl KvService {
    /// Serves `storage`; the ids of new regions come from `placement`. Callers count in `times` how long requests take.
    /// Answers that tell of a split wait until it is not `unreported` any more. `reads` has the long ones; `feedback` says
    /// how the store is.
    pub(crate) fn new(
        storage: Storage,
        placement: SchedulerClient,
        unreported: Unreported,
        times: RpcLatency,
        reads: Reads,
        feedback: Feedback,
    ) -> KvService {
        KvService {
            storage,
            placement,
            unreported,
            times,
            reads,
            feedback,
            detector: None,
            channels: Arc::default(),
            guard: Arc::default(),
            limits: None,
        }
    }

    /// Has requests that wait for locks refused where they would wait in a circle.
    pub(crate) fn with_detector(self, detector: DeadlockDetector) -> KvService {
        KvService { detector: Some(detector), ..self }
    }

    /// The service for a caller with `limits`. The gRPC layer checks the keys that a request names before it calls the service.
    pub(crate) fn within(&self, limits: Limits) -> KvService {
        KvService { limits: Some(limits), ..self.clone() }
    }

    /// The service for the caller that sent `request`.
    pub(crate) fn for_caller<Q>(&self, request: &tonic::Request<Q>) -> CallerService<'_> {
        let limited = Limits::of_request(request).map(|limits| Box::new(self.within(limits)));
        CallerService { shared: self, limited }
    }

    pub(crate) fn limits(&self) -> Option<&Limits> {
        self.limits.as_ref()
    }

    /// Removes the keys outside the caller's prefix from `response`.
    pub(crate) fn redacted<A: Redact>(&self, mut response: A) -> A {
        if let Some(limits) = &self.limits {
            limits.redact(&mut response);
        }
        response
    }

    pub(crate) fn channels(&self) -> &Channels {
        &self.channels
    }

    pub(crate) fn guard(&self) -> &GuardState {
        &self.guard
    }

    /// Whether the caller may touch a key that he has not named.
    pub(crate) fn may_touch(&self, key: &[u8]) -> bool {
        self.limits().and_then(Limits::space).is_none_or(|space| space.has(key))
    }

    pub(crate) fn detector(&self) -> Option<&DeadlockDetector> {
        self.detector.as_ref()
    }

    pub(crate) fn placement(&self) -> &SchedulerClient {
        &self.placement
    }

    pub(crate) fn unreported(&self) -> &Unreported {
        &self.unreported
    }

    pub(crate) fn storage(&self) -> &Storage {
        &self.storage
    }

    pub(crate) fn times(&self) -> &RpcLatency {
        &self.times
    }

    pub(crate) fn reads(&self) -> &Reads {
        &self.reads
    }

    /// How the store is.
    pub(crate) fn health(&self) -> HealthFeedback {
        self.feedback.of(&self.storage, self.times.now())
    }

    /// One snapshot and one reading of the clock for a batch of point gets.
    pub(crate) fn view(&self) -> Result<View, Error> {
        self.storage.view()
    }

    /// RawGet on a view that the caller took after the request had arrived; `None`: the leader, or the scheduler, has to be
    /// asked first, or there has to be room for a large value.
    pub(crate) fn raw_get_in(
        &self,
        view: &View,
        request: &RawGetRequest,
    ) -> Option<RawGetResponse> {
        match view.raw_get(&context(request.context.as_ref()), &request.cf, &request.key) {
            Ok(Some(value)) => {
                let value = self.hold(value)?;
                Some(RawGetResponse { value, ..RawGetResponse::default() })
            }
            Ok(None) => Some(RawGetResponse { not_found: true, ..RawGetResponse::default() }),
            Err(Error::LeaseLapsed | Error::Region(RegionError::EpochNotMatch { .. })) => None,
            Err(error) => Some(RawGetResponse::failed(&error)),
        }
    }

    pub(crate) async fn raw_get(&self, request: RawGetRequest) -> RawGetResponse {
        let context = context(request.context.as_ref());
        let got = self.look(&context, |view| view.raw_get(&context, &request.cf, &request.key));
        let got = match got.await {
            Ok(Some(value)) => match self.hold(value) {
                Some(value) => {
                    turn_for(value.len()).await;
                    Ok(Some(value))
                }
                // There is no room for so large a value now.
                None => {
                    let time = self.time_of(request.context.as_ref());
                    let get = move |view: &View| view.raw_get(&context, &request.cf, &request.key);
                    let got = self.read(&context, time, STEPS_OF_GET, get).await;
                    got.map(|(value, held)| value.map(|value| held.keep(value)))
                }
            },
            got => got,
        };
        match got {
            Ok(Some(value)) => RawGetResponse { value, ..RawGetResponse::default() },
            Ok(None) => RawGetResponse { not_found: true, ..RawGetResponse::default() },
            Err(error) => RawGetResponse::failed(&error),
        }
    }

    pub(crate) async fn raw_batch_get(&self, request: RawBatchGetRequest) -> RawBatchGetResponse {
        let context = context(request.context.as_ref());
        let (time, steps) =
            (self.time_of(request.context.as_ref()), STEPS_OF_GET * request.keys.len());
        let pairs = self.read(&context, time, steps, move |view| {
            view.raw_batch_get(&context, &request.cf, &request.keys)
        });
        match pairs.await {
            Ok(pairs) => RawBatchGetResponse {
                pairs: pairs_to_proto(pairs),
                ..RawBatchGetResponse::default()
            },
            Err(error) => RawBatchGetResponse::failed(&error),
        }
    }

    pub(crate) async fn raw_put(&self, request: RawPutRequest) -> RawPutResponse {
        let context = context(request.context.as_ref());
        let put =
            self.storage.raw_put(&context, &request.cf, request.key, request.value, request.ttl);
        done(self.known(pin!(put)).await)
    }

    pub(crate) async fn raw_batch_put(&self, request: RawBatchPutRequest) -> RawBatchPutResponse {
        let context = context(request.context.as_ref());
        // Older clients send one time to live for all pairs.
        let ttls = if request.ttls.is_empty() && request.ttl > 0 {
            vec![request.ttl]
        } else {
            request.ttls
        };
        let pairs = request
            .pairs
            .into_iter()
            .map(|pair| KvPair { key: pair.key, value: pair.value })
            .collect();
        done(
            self.known(pin!(self.storage.raw_batch_put(&context, &request.cf, pairs, &ttls))).await,
        )
    }

    pub(crate) async fn raw_delete(&self, request: RawDeleteRequest) -> RawDeleteResponse {
        let context = context(request.context.as_ref());
        done(self.known(pin!(self.storage.raw_delete(&context, &request.cf, request.key))).await)
    }

    pub(crate) async fn raw_batch_delete(
        &self,
        request: RawBatchDeleteRequest,
    ) -> RawBatchDeleteResponse {
        let context = context(request.context.as_ref());
        done(
            self.known(pin!(self.storage.raw_batch_delete(&context, &request.cf, request.keys)))
                .await,
        )
    }

    pub(crate) async fn raw_delete_range(
        &self,
        request: RawDeleteRangeRequest,
    ) -> RawDeleteRangeResponse {
        done(self.known(pin!(self.delete_raw_range(request))).await)
    }

    pub(crate) async fn raw_scan(&self, request: RawScanRequest) -> RawScanResponse {
        let context = context(request.context.as_ref());
        let time = self.time_of(request.context.as_ref());
        let scan = RawScan {
            cf: request.cf,
            start: request.start_key,
            end: request.end_key,
            limit: request.limit as usize,
            key_only: request.key_only,
            reverse: request.reverse,
        };
        let scanned =
            self.read(&context, time, 0, move |view| view.raw_scan(&context, &scan)).await;
        match scanned {
            Ok(pairs) => {
                RawScanResponse { kvs: pairs_to_proto(pairs), ..RawScanResponse::default() }
            }
            Err(error) => RawScanResponse::failed(&error),
        }
    }

    pub(crate) async fn raw_batch_scan(
        &self,
        request: RawBatchScanRequest,
    ) -> RawBatchScanResponse {
        let context = context(request.context.as_ref());
        let (time, steps) = (self.time_of(request.context.as_ref()), request.ranges.len());
        let scan = RawBatchScan {
            cf: request.cf,
            ranges: request.ranges.into_iter().map(key_range).collect(),
            each_limit: request.each_limit as usize,
            key_only: request.key_only,
            reverse: request.reverse,
        };
        let scanned = self
            .read(&context, time, steps, move |view| view.raw_batch_scan(&context, &scan))
            .await;
        match scanned {
            Ok(pairs) => RawBatchScanResponse {
                kvs: pairs_to_proto(pairs),
                ..RawBatchScanResponse::default()
            },
            Err(error) => RawBatchScanResponse::failed(&error),
        }
    }

    pub(crate) async fn raw_get_key_ttl(
        &self,
        request: RawGetKeyTtlRequest,
    ) -> RawGetKeyTtlResponse {
        let context = context(request.context.as_ref());
        let ttl = self.look(&context, |view| view.raw_key_ttl(&context, &request.cf, &request.key));
        match ttl.await {
            Ok(Some(ttl)) => RawGetKeyTtlResponse { ttl, ..RawGetKeyTtlResponse::default() },
            Ok(None) => RawGetKeyTtlResponse { not_found: true, ..RawGetKeyTtlResponse::default() },
            Err(error) => RawGetKeyTtlResponse::failed(&error),
        }
    }

    pub(crate) async fn raw_compare_and_swap(&self, request: RawCasRequest) -> RawCasResponse {
        let context = context(request.context.as_ref());
        let expected = (!request.previous_not_exist).then_some(request.previous_value);
        let new = (!request.delete).then_some(request.value);
        let swap = self.storage.raw_compare_and_swap(
            &context,
            &request.cf,
            request.key,
            expected,
            new,
            request.ttl,
        );
        match self.known(pin!(swap)).await {
            Ok(swapped) => RawCasResponse {
                succeed: swapped.succeeded,
                previous_not_exist: swapped.previous.is_none(),
                previous_value: swapped.previous.unwrap_or_default(),
                ..RawCasResponse::default()
            },
            Err(error) => RawCasResponse::failed(&error),
        }
    }

    pub(crate) async fn raw_checksum(&self, request: RawChecksumRequest) -> RawChecksumResponse {
        if request.algorithm != i32::from(ChecksumAlgorithm::Crc64Xor) {
            let reason = format!("checksum algorithm {} is not known", request.algorithm);
            return RawChecksumResponse::failed(&Error::InvalidRequest(reason));
        }
        let context = context(request.context.as_ref());
        let (time, steps) = (self.time_of(request.context.as_ref()), request.ranges.len());
        let ranges: Vec<KeyRange> = request.ranges.into_iter().map(key_range).collect();
        let sum = self
            .read(&context, time, steps, move |view| view.raw_checksum(&context, &ranges))
            .await;
        match sum {
            Ok((sum, _)) => RawChecksumResponse {
                checksum: sum.checksum,
                total_kvs: sum.total_kvs,
                total_bytes: sum.total_bytes,
                ..RawChecksumResponse::default()
            },
            Err(error) => RawChecksumResponse::failed(&error),
        }
    }

    /// There are no coprocessor plug-ins: the answer is an error text, which is a complete answer.
    pub(crate) async fn raw_coprocessor(
        &self,
        request: RawCoprocessorRequest,
    ) -> RawCoprocessorResponse {
        let message = format!("no coprocessor plug-in \"{}\" is loaded", request.copr_name);
        RawCoprocessorResponse {
            error: rpc::convert::with_remedy(&message, Code::Unsupported),
            ..RawCoprocessorResponse::default()
        }
    }

    pub(crate) async fn unsafe_destroy_range(
        &self,
        request: UnsafeDestroyRangeRequest,
    ) -> UnsafeDestroyRangeResponse {
        if let Err(error) = self.storage.check_cluster(&context(request.context.as_ref())) {
            return UnsafeDestroyRangeResponse::failed(&error);
        }
        // The bounds mean other stored keys where there are transactions.
        if let Err(error) = learn_key_mode(&self.storage, &self.placement).await {
            // Its callers take a region error for success.
            let error = errors::text(&Error::KeyModeUnavailable { reason: error.to_string() });
            return UnsafeDestroyRangeResponse { error, ..Default::default() };
        }
        done(
            self.known(pin!(self.storage.unsafe_destroy_range(request.start_key, request.end_key)))
                .await,
        )
    }

    /// The result of `request`, held back as long as it tells of a split that the scheduler does not know. The caller pins it,
    /// as for [`RpcLatency::timed`].
    pub(crate) async fn known<T>(
        &self,
        request: Pin<&mut impl Future<Output = Result<T, Error>>>,
    ) -> Result<T, Error> {
        let result = request.await;
        if let Err(Error::Region(RegionError::EpochNotMatch { regions })) = &result {
            self.unreported.wait(regions).await;
        }
        result
    }

    /// How long a request may take.
    pub(crate) fn time_of(&self, context: Option<&kvrpcpb::Context>) -> Duration {
        match context.map_or(0, |context| context.max_execution_duration_ms) {
            0 => self.reads.time_max(),
            millis => self.reads.time_max().min(Duration::from_millis(millis)),
        }
    }

    /// A value that was read, with its memory. `None`: there is none for it now.
    pub(crate) fn hold(&self, value: Bytes) -> Option<Bytes> {
        self.reads.memory().hold(value)
    }

    /// Looks at a key on a fresh view, and if no lease covers it on one for which the leader was asked.
    async fn look<T>(
        &self,
        context: &RequestContext,
        look: impl Fn(&View) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let looked = async {
            match look(&self.view()?) {
                Err(Error::LeaseLapsed) => look(&self.storage.view_by_index(context).await?),
                result => result,
            }
        };
        self.known(pin!(looked)).await
    }

    /// The same for a read that may be long, and takes `steps` of cursors at least: in the read pool, if it is. With
    /// the memory of what was read.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        context: &RequestContext,
        time_max: Duration,
        steps: usize,
        read: impl Fn(&View) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<(T, Held), Error> {
        let read = Arc::new(read);
        let done = async {
            let (anew, storage) = (Arc::clone(&read), self.storage.clone());
            // A moment for each attempt: who holds one while he waits holds in memory all that is written meanwhile.
            let attempt = move |allowed: &Allowed<'_>| {
                let view = storage.view()?.metered(allowed.meter);
                anew(&view)
            };
            match self.reads.run(steps, time_max, attempt).await {
                Err(Error::LeaseLapsed) => {
                    let view = self.storage.view_by_index(context).await?;
                    let attempt = move |allowed: &Allowed<'_>| read(&view.metered(allowed.meter));
                    self.reads.run(steps, time_max, attempt).await
                }
                result => result,
            }
        };
        self.known(pin!(done)).await
    }

    /// Looks at the transactional records of a region that is led here, which takes `steps` of cursors at least: in the read
    /// pool if there is much to pass.
    pub(crate) async fn look_at_records<T: Send + 'static>(
        &self,
        context: &RequestContext,
        steps: usize,
        look: impl Fn(&dyn Snapshot, &Region) -> Result<T, ::txn::Error> + Send + Sync + 'static,
    ) -> Result<T, Error> {
        let (storage, of_leader) = (self.storage.clone(), context.for_leader());
        let read = move |view: &View| storage.txn_look_at(view, &of_leader, &look);
        let (found, _) =
            self.read(&context.for_leader(), self.reads.time_max(), steps, read).await?;
        Ok(found)
    }

    /// Locks of the user's keys in `range`, as far as they lie in the region, that `is_meant` wants; at most `limit`, and where
    /// to go on.
    pub(crate) async fn locks(
        &self,
        context: &RequestContext,
        range: KeyRange,
        limit: usize,
        is_meant: impl Fn(&Lock) -> bool + Send + Sync + 'static,
    ) -> Result<LocksPage, Error> {
        let look = move |snapshot: &dyn Snapshot, region: &Region| {
            let range = range.intersect(&storage::user_range(region));
            ::txn::find_locks(snapshot, &range, &is_meant, limit)
        };
        self.look_at_records(context, 0, look).await
    }
}

/// Pairs as they travel. The last one has the memory of all with it.
fn pairs_to_proto((pairs, held): (Vec<KvPair>, Held)) -> Vec<kvrpcpb::KvPair> {
    let mut pairs: Vec<_> = pairs.into_iter().map(pair_to_proto).collect();
    held_by(&mut pairs, held);
    pairs
}

/// Has the memory of an answer held until its pairs are written out.
pub(crate) fn held_by(pairs: &mut [kvrpcpb::KvPair], held: Held) {
    if let Some(last) = pairs.last_mut() {
        last.key = held.keep_with(std::mem::take(&mut last.key));
    }
}

/// The answer to a write that has nothing to say but that it was done.
fn done<A: Answer>(result: Result<(), Error>) -> A {
    match result {
        Ok(()) => A::default(),
        Err(error) => A::failed(&error),
    }
}
