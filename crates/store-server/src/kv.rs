//! The key-value service, with one async handler per RPC.
//!
//! The handlers are independent of the gRPC framing. Unary calls, BatchCommands and the TinyKV
//! course API are thin wrappers around the same handlers. Handlers report errors inside the
//! response message instead of as a gRPC status. This module is on the hot path for reads and
//! writes.

pub(crate) mod admission;
pub(crate) mod call;
mod coprocessor;
mod details;
pub(crate) mod errors;
pub(crate) mod feedback;
pub(crate) mod latency;
pub(crate) mod profile;
mod ranges;
pub(crate) mod reads;
pub(crate) mod request;
mod slow_log;
pub(crate) mod standby;
pub(crate) mod txn;

use std::{
    ops::Deref,
    pin::{Pin, pin},
    sync::{Arc, atomic::AtomicBool},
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
    admission::memory_quota::Reservation,
    auth::{Limits, Redact},
    convert::{context, key_range, pair_to_proto},
};
use runtime::blocking;
use storage::{Error, KvPair, RawBatchScan, RawScan, Storage, View};
use types::{ApiMode, Bytes, Code, KeyMode, KeyRange, Region, RegionError, RequestContext};

use crate::{
    kv::{
        errors::ErrorResponse,
        feedback::Feedback,
        latency::RpcLatency,
        reads::{ReadBudget, Reads, offload_if_large},
        standby::WriteFence,
        txn::{guard::GuardState, peers::Channels},
    },
    scheduler_client::{SchedulerClient, unreported::Unreported},
    workers::{deadlock_detector::DeadlockDetector, mvcc_gc::learn_key_mode},
};

/// The estimated cost of a point get, in cursor steps.
pub(crate) const GET_STEPS: usize = 4;

/// The key-value service of one store.
#[derive(Clone, Debug)]
pub(crate) struct KvService {
    storage: Storage,
    scheduler: SchedulerClient,
    unreported: Unreported,
    latency: RpcLatency,
    reads: Reads,
    feedback: Feedback,
    detector: Option<DeadlockDetector>,
    channels: Arc<Channels>,
    guard: Arc<GuardState>,
    fence: Arc<WriteFence>,
    /// Whether the scheduler has confirmed that the feature level includes deadlines.
    may_write_deadlines: Arc<AtomicBool>,
    /// The caller's access limits, or `None` if the caller may write every key.
    limits: Option<Limits>,
    /// Whether the requests come from the TinyKV course's service.
    is_course: bool,
}

/// The [`KvService`] to use for one unary call. The service is only cloned if the caller has access
/// limits.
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
    /// Creates a service on top of `storage`.
    ///
    /// - `scheduler` allocates the IDs of new regions.
    /// - `unreported` delays responses that mention a split until the scheduler has learned of the
    ///   split.
    /// - `latency` holds the request latency histograms. The service's callers record into them.
    /// - `reads` runs long reads in the read pool.
    /// - `feedback` tracks the store's health.
    pub(crate) fn new(
        storage: Storage,
        scheduler: SchedulerClient,
        unreported: Unreported,
        latency: RpcLatency,
        mut reads: Reads,
        feedback: Feedback,
    ) -> KvService {
        reads.views = Some(Arc::clone(storage.raft().views()));
        KvService {
            storage,
            scheduler,
            unreported,
            latency,
            reads,
            feedback,
            detector: None,
            channels: Arc::default(),
            guard: Arc::default(),
            fence: Arc::default(),
            may_write_deadlines: Arc::default(),
            limits: None,
            is_course: false,
        }
    }

    /// Enables deadlock detection. A lock wait that would create a wait-for cycle then fails with a
    /// deadlock error.
    pub(crate) fn with_detector(self, detector: DeadlockDetector) -> KvService {
        KvService { detector: Some(detector), ..self }
    }

    /// Sets the write fence, which the service's callers must pass each request through.
    pub(crate) fn with_fence(self, fence: Arc<WriteFence>) -> KvService {
        KvService { fence, ..self }
    }

    /// Adapts the service to the clients of the TinyKV course.
    pub(crate) fn for_course(self) -> KvService {
        KvService { is_course: true, ..self }
    }

    pub(crate) fn fence(&self) -> &WriteFence {
        &self.fence
    }

    /// Returns a copy of the service for a caller with the given `limits`. The service does not
    /// check the keys that a request lists, because the gRPC layer has already authorized them.
    pub(crate) fn with_limits(&self, limits: Limits) -> KvService {
        KvService { limits: Some(limits), ..self.clone() }
    }

    /// Returns the service with the access limits of the caller that sent `request`.
    pub(crate) fn for_caller<Q>(&self, request: &tonic::Request<Q>) -> CallerService<'_> {
        let limited = Limits::of_request(request).map(|limits| Box::new(self.with_limits(limits)));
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

    /// Returns true if the caller may access `key`. The gRPC layer authorizes only the keys that a
    /// request lists, so any other key needs this check.
    pub(crate) fn may_access(&self, key: &[u8]) -> bool {
        self.limits().and_then(Limits::scope).is_none_or(|scope| scope.contains(key))
    }

    pub(crate) fn detector(&self) -> Option<&DeadlockDetector> {
        self.detector.as_ref()
    }

    pub(crate) fn scheduler(&self) -> &SchedulerClient {
        &self.scheduler
    }

    pub(crate) fn unreported(&self) -> &Unreported {
        &self.unreported
    }

    pub(crate) fn storage(&self) -> &Storage {
        &self.storage
    }

    pub(crate) fn latency(&self) -> &RpcLatency {
        &self.latency
    }

    pub(crate) fn profile(&self) -> &profile::Profile {
        self.latency.profile()
    }

    pub(crate) fn reads(&self) -> &Reads {
        &self.reads
    }

    /// Returns the store's current health feedback.
    pub(crate) fn health(&self) -> HealthFeedback {
        self.feedback.report(&self.storage, self.latency.now())
    }

    /// Returns a view for a batch of point gets. The gets share one snapshot and one clock reading.
    pub(crate) fn view(&self) -> Result<View, Error> {
        self.storage.view()
    }

    /// Serves a RawGet from `view` without waiting. The view must have been taken after the request
    /// arrived.
    ///
    /// Returns `None` if the request has to wait, and the caller must then use
    /// [`raw_get`](Self::raw_get). A request waits if it needs a ReadIndex, if its region epoch is
    /// stale, or if its value is not in memory or does not fit in the memory quota.
    pub(crate) fn try_raw_get(
        &self,
        view: &View,
        request: &RawGetRequest,
    ) -> Option<RawGetResponse> {
        // The ordinary handler reports the error.
        self.check_key_mode(request.context.as_ref()).ok()?;

        let context = context(request.context.as_ref());
        match blocking::in_memory(|| view.raw_get(&context, &request.cf, &request.key)) {
            Ok(Some(value)) => {
                let value = self.charge_memory(value)?;
                Some(RawGetResponse { value, ..RawGetResponse::default() })
            }
            Ok(None) | Err(Error::KeyTooLarge { .. }) => {
                Some(RawGetResponse { not_found: true, ..RawGetResponse::default() })
            }
            Err(Error::LeaseExpired | Error::Region(RegionError::EpochNotMatch { .. })) => None,
            Err(error) if error.is_cache_miss() => None,
            Err(error) => Some(RawGetResponse::failed(&error)),
        }
    }

    pub(crate) async fn raw_get(&self, request: RawGetRequest) -> RawGetResponse {
        // client-java probes stores with a get of the empty key, also in a transactional session.
        if let Err(error) = self.check_key_mode(request.context.as_ref())
            && !request.key.is_empty()
        {
            return RawGetResponse::failed(&error);
        }

        match self.raw_value(request).await {
            Ok(Some(value)) => RawGetResponse { value, ..RawGetResponse::default() },
            Ok(None) | Err(Error::KeyTooLarge { .. }) => {
                RawGetResponse { not_found: true, ..RawGetResponse::default() }
            }
            Err(error) => RawGetResponse::failed(&error),
        }
    }

    /// Reads the value of a raw key, and charges it to the memory quota.
    async fn raw_value(&self, request: RawGetRequest) -> Result<Option<Bytes>, Error> {
        let context = context(request.context.as_ref());
        let result =
            self.point_read(&context, |view| view.raw_get(&context, &request.cf, &request.key));
        let value = match result.await {
            Ok(None) => return Ok(None),
            Err(error) if error.is_cache_miss() => None,
            result => result?.and_then(|value| self.charge_memory(value)),
        };
        if let Some(value) = value {
            offload_if_large(value.len()).await;
            return Ok(Some(value));
        }

        // Read the value again, and wait for the disk or the memory quota.
        let timeout = client_timeout(request.context.as_ref());
        let get = move |view: &View| view.raw_get(&context, &request.cf, &request.key);
        let (value, reservation) = self.read(&context, timeout, GET_STEPS, get).await?;
        Ok(value.map(|value| reservation.resize_and_attach(value)))
    }

    pub(crate) async fn raw_batch_get(&self, request: RawBatchGetRequest) -> RawBatchGetResponse {
        if let Err(error) = self.check_key_mode(request.context.as_ref()) {
            return RawBatchGetResponse::failed(&error);
        }

        let context = context(request.context.as_ref());
        let timeout = client_timeout(request.context.as_ref());
        let keys = without_oversized(request.keys);
        let steps = GET_STEPS * keys.len();
        let pairs = self.read(&context, timeout, steps, move |view| {
            view.raw_batch_get(&context, &request.cf, &keys)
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
        write_response(self.await_split_reports(pin!(put)).await)
    }

    pub(crate) async fn raw_batch_put(&self, request: RawBatchPutRequest) -> RawBatchPutResponse {
        let context = context(request.context.as_ref());
        let pairs = request
            .pairs
            .into_iter()
            .map(|pair| KvPair { key: pair.key, value: pair.value })
            .collect();

        // TiKV ignores the deprecated field `ttl`, so it must not make keys expire here either.
        let put = pin!(self.storage.raw_batch_put(&context, &request.cf, pairs, &request.ttls));
        write_response(self.await_split_reports(put).await)
    }

    pub(crate) async fn raw_delete(&self, request: RawDeleteRequest) -> RawDeleteResponse {
        let context = context(request.context.as_ref());
        let delete = pin!(self.storage.raw_delete(&context, &request.cf, request.key));
        write_response(self.await_split_reports(delete).await)
    }

    pub(crate) async fn raw_batch_delete(
        &self,
        request: RawBatchDeleteRequest,
    ) -> RawBatchDeleteResponse {
        let context = context(request.context.as_ref());
        let delete = pin!(self.storage.raw_batch_delete(&context, &request.cf, request.keys));
        write_response(self.await_split_reports(delete).await)
    }

    pub(crate) async fn raw_delete_range(
        &self,
        request: RawDeleteRangeRequest,
    ) -> RawDeleteRangeResponse {
        write_response(self.await_split_reports(pin!(self.delete_raw_range(request))).await)
    }

    /// Rejects a raw read of transactional data, which would miss every key and return MVCC records.
    /// The course's tests and tinykv's bulk tools want those records.
    fn check_key_mode(&self, context: Option<&kvrpcpb::Context>) -> Result<(), Error> {
        let is_checked = match context {
            Some(context) if context.tinykv_checks_key_mode => true,
            Some(context) if context.tinykv_timeout_ms > 0 => false,
            _ => !self.is_course,
        };
        if is_checked
            && self.storage.ident().api == ApiMode::V1
            && self.storage.key_mode() == Some(KeyMode::Txn)
        {
            return Err(Error::KeyModeConflict { pinned: KeyMode::Txn, requested: KeyMode::Raw });
        }
        Ok(())
    }

    pub(crate) async fn raw_scan(&self, request: RawScanRequest) -> RawScanResponse {
        if let Err(error) = self.check_key_mode(request.context.as_ref()) {
            return RawScanResponse::failed(&error);
        }

        let context = context(request.context.as_ref());
        let timeout = client_timeout(request.context.as_ref());
        let scan = RawScan {
            cf: request.cf,
            start: request.start_key,
            end: request.end_key,
            limit: request.limit as usize,
            key_only: request.key_only,
            reverse: request.reverse,
        };

        let scanned =
            self.read(&context, timeout, 0, move |view| view.raw_scan(&context, &scan)).await;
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
        if let Err(error) = self.check_key_mode(request.context.as_ref()) {
            return RawBatchScanResponse::failed(&error);
        }

        let context = context(request.context.as_ref());
        let timeout = client_timeout(request.context.as_ref());
        let steps = request.ranges.len();
        let scan = RawBatchScan {
            cf: request.cf,
            ranges: request.ranges.into_iter().map(key_range).collect(),
            each_limit: request.each_limit as usize,
            key_only: request.key_only,
            reverse: request.reverse,
        };

        let scanned = self
            .read(&context, timeout, steps, move |view| view.raw_batch_scan(&context, &scan))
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
        let timeout = client_timeout(request.context.as_ref());
        let get = move |view: &View| view.raw_key_ttl(&context, &request.cf, &request.key);
        match self.read(&context, timeout, GET_STEPS, get).await.map(|(ttl, _)| ttl) {
            Ok(Some(ttl)) => RawGetKeyTtlResponse { ttl, ..RawGetKeyTtlResponse::default() },
            Ok(None) | Err(Error::KeyTooLarge { .. }) => {
                RawGetKeyTtlResponse { not_found: true, ..RawGetKeyTtlResponse::default() }
            }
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

        match self.await_split_reports(pin!(swap)).await {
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
        if let Err(error) = self.check_key_mode(request.context.as_ref()) {
            return RawChecksumResponse::failed(&error);
        }

        if request.algorithm != i32::from(ChecksumAlgorithm::Crc64Xor) {
            let reason = format!("unknown checksum algorithm {}", request.algorithm);
            return RawChecksumResponse::failed(&Error::InvalidRequest(reason));
        }

        let context = context(request.context.as_ref());
        let timeout = client_timeout(request.context.as_ref());
        let steps = request.ranges.len();
        let ranges: Vec<KeyRange> = request.ranges.into_iter().map(key_range).collect();

        let sum = self
            .read(&context, timeout, steps, move |view| view.raw_checksum(&context, &ranges))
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

    /// Always responds with an error, because coprocessor plugins are not supported.
    pub(crate) async fn raw_coprocessor(
        &self,
        request: RawCoprocessorRequest,
    ) -> RawCoprocessorResponse {
        let message = format!("coprocessor plugin \"{}\" is not loaded", request.copr_name);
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
        // Transactional keys are stored in encoded form, so the store needs the key mode to
        // interpret the range bounds.
        if let Err(error) = learn_key_mode(&self.storage, &self.scheduler).await {
            // Clients of this RPC treat a region error as success, so use the `error` field.
            let error = errors::text(&Error::KeyModeUnavailable { reason: error.to_string() });
            return UnsafeDestroyRangeResponse { error, ..Default::default() };
        }

        let range = KeyRange::new(request.start_key, request.end_key);
        let KeyRange { start, end } = range.clone();
        if self.storage.destroy_if_empty(&start, &end).await {
            return UnsafeDestroyRangeResponse::default();
        }

        // The call starts the deletion, so it must not be made before the future is polled.
        let destroy = async { self.storage.unsafe_destroy_range(start, end).await };
        match Box::pin(self.with_deletion_record(&range, destroy)).await {
            Err(error @ Error::Region(RegionError::ServerIsBusy { .. })) => {
                UnsafeDestroyRangeResponse { error: errors::text(&error), ..Default::default() }
            }
            result => write_response(result),
        }
    }

    /// Awaits `request`. If the request fails with `EpochNotMatch`, delays the error until the
    /// scheduler has learned of the regions in the error. The caller pins the future to avoid a
    /// copy (see [`RpcLatency::timed`]).
    pub(crate) async fn await_split_reports<T>(
        &self,
        request: Pin<&mut impl Future<Output = Result<T, Error>>>,
    ) -> Result<T, Error> {
        let result = request.await;
        if let Err(Error::Region(RegionError::EpochNotMatch { regions })) = &result {
            self.unreported.wait(regions).await;
        }
        result
    }

    /// Returns the time after which a paged read should end its page. The rest of the timeout is for
    /// the queue and for the last batch.
    pub(crate) fn page_time(&self, context: Option<&kvrpcpb::Context>) -> Duration {
        let limit = self.reads.time_limit(client_timeout(context));
        let limit = match context.map_or(0, |context| context.tinykv_timeout_ms) {
            0 => limit,
            millis => limit.min(Duration::from_millis(millis.into())),
        };
        limit / 4
    }

    /// Charges `value` to the response memory quota until `value` is dropped. Returns `None` if the
    /// quota is exhausted.
    pub(crate) fn charge_memory(&self, value: Bytes) -> Option<Bytes> {
        self.reads.memory().try_charge(value)
    }

    /// Runs a point read on a new view, in memory. If the leader lease has expired, retries the
    /// read after a ReadIndex.
    async fn point_read<T>(
        &self,
        context: &RequestContext,
        read_fn: impl Fn(&View) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let read_fn = |view: &View| blocking::in_memory(|| read_fn(view));
        let attempt = async {
            match read_fn(&self.view()?) {
                Err(Error::LeaseExpired) => read_fn(&self.storage.view_by_index(context).await?),
                result => result,
            }
        };
        self.await_split_reports(pin!(attempt)).await
    }

    /// Runs a potentially long read, in the read pool if necessary. `steps` is a lower bound on its
    /// cost in cursor steps. If the leader lease has expired, retries the read after a ReadIndex.
    /// Returns the result and its memory reservation.
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        context: &RequestContext,
        timeout: Option<Duration>,
        steps: usize,
        read: impl Fn(&View) -> Result<T, Error> + Send + Sync + 'static,
    ) -> Result<(T, Reservation), Error> {
        let read = Arc::new(read);
        let read_with_retry = async {
            let mut granted_view: Option<View> = None;
            loop {
                let is_leased = granted_view.is_none();
                let read = Arc::clone(&read);
                let storage = self.storage.clone();
                let attempt = move |budget: &ReadBudget<'_>| {
                    let view = match &granted_view {
                        Some(view) => view.metered(budget.meter),
                        // Take a new snapshot for each attempt. A snapshot held while waiting would
                        // keep all concurrent writes in memory.
                        None => storage.view()?.metered(budget.meter),
                    };
                    read(&view)
                };

                match self.reads.run(steps, timeout, attempt).await {
                    Err(Error::LeaseExpired) if is_leased => {}
                    result => return result,
                }
                granted_view = Some(self.storage.view_by_index(context).await?);
            }
        };

        self.await_split_reports(pin!(read_with_retry)).await
    }

    /// Runs `read_fn` on the MVCC data of a region that this store leads. `steps` is a lower bound
    /// on the cost in cursor steps. A long read moves to the read pool.
    pub(crate) async fn read_mvcc<T: Send + 'static>(
        &self,
        context: &RequestContext,
        steps: usize,
        read_fn: impl Fn(&dyn Snapshot, &Region) -> Result<T, ::txn::Error> + Send + Sync + 'static,
    ) -> Result<T, Error> {
        let storage = self.storage.clone();
        let leader_context = context.for_leader();
        let locks = storage.lock_snapshot(context);
        let read =
            move |view: &View| storage.txn_inspect_view(&locks, view, &leader_context, &read_fn);
        let (found, _) = self.read(&context.for_leader(), None, steps, read).await?;
        Ok(found)
    }

    /// Scans `range` for locks that match `filter`. `range` is in user keys and is clamped to the
    /// region. Returns at most `limit` locks, and the key to resume from.
    pub(crate) async fn scan_locks(
        &self,
        context: &RequestContext,
        range: KeyRange,
        limit: usize,
        filter: impl Fn(&Lock) -> bool + Send + Sync + 'static,
    ) -> Result<LocksPage, Error> {
        self.scan_locks_dyn(context, range, limit, Box::new(filter)).await
    }

    /// The body of [`KvService::scan_locks`], which is compiled once for all filters.
    async fn scan_locks_dyn(
        &self,
        context: &RequestContext,
        range: KeyRange,
        limit: usize,
        filter: Box<dyn Fn(&Lock) -> bool + Send + Sync>,
    ) -> Result<LocksPage, Error> {
        let scan = move |snapshot: &dyn Snapshot, region: &Region| {
            let range = range.intersect(&storage::user_range(region));
            ::txn::find_locks(snapshot, &range, &filter, limit)
        };
        self.read_mvcc(context, 0, scan).await
    }
}

/// Returns the client's limit for one attempt, which is `max_execution_duration_ms`.
pub(crate) fn client_timeout(context: Option<&kvrpcpb::Context>) -> Option<Duration> {
    let millis = context?.max_execution_duration_ms;
    (millis > 0).then(|| Duration::from_millis(millis))
}

/// Removes the keys that are too large to be stored. As in TiKV, a read finds no such key, and
/// does not fail because of it.
pub(crate) fn without_oversized(mut keys: Vec<Bytes>) -> Vec<Bytes> {
    keys.retain(|key| key.len() <= types::limits::KEY_BYTES_MAX);
    keys
}

/// Converts pairs to protobuf, attaching the memory reservation to the last pair.
fn pairs_to_proto((pairs, reservation): (Vec<KvPair>, Reservation)) -> Vec<kvrpcpb::KvPair> {
    let mut pairs: Vec<_> = pairs.into_iter().map(pair_to_proto).collect();
    attach_reservation(&mut pairs, reservation);
    pairs
}

/// Attaches a response's memory reservation to its last pair, so that the reservation is released
/// once the pairs have been sent.
pub(crate) fn attach_reservation(pairs: &mut [kvrpcpb::KvPair], reservation: Reservation) {
    if let Some(last) = pairs.last_mut() {
        last.key = reservation.attach_to(std::mem::take(&mut last.key));
    }
}

/// Builds the response to a write that returns no data.
fn write_response<A: ErrorResponse>(result: Result<(), Error>) -> A {
    match result {
        Ok(()) => A::default(),
        Err(error) => A::failed(&error),
    }
}
