//! Per-method request latency histograms, and counts of failed requests. Updates are lock-free, and
//! the values are read at scrape time.
//!
//! The same measurement feeds the slow-request log and the profile. It costs two more clock readings
//! per wait, and none for a request that completes in its first poll.

use std::{
    fmt,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{self, Poll},
    time::Duration,
};

use prometheus_client::{collector::Collector, encoding::DescriptorEncoder};
use proto::internal::SlowRequest;
use rpc::{
    methods::KvMethod,
    monitoring::metrics::{self, Scale},
};
use runtime::{
    Clock,
    wait::{self, Wait},
};
use types::{Histogram, StoreId};

use super::{
    call::Call,
    profile::{self, Profile},
    slow_log::{SlowLog, Trace, micros},
};
use crate::service::outcome::{Content, Outcome};

/// The number of histogram buckets. The bucket bounds are powers of two in microseconds, up to
/// about a minute.
const BUCKETS: usize = 27;

/// The outcome of a request that has failed with anything but a region error.
const ERROR: &str = "error";

type LatencyHistogram = Histogram<BUCKETS>;

#[derive(Debug, Default)]
struct Counts {
    buckets: [AtomicU64; BUCKETS],
    micros: AtomicU64,
}

#[derive(Debug, Default)]
struct ErrorCounts {
    region: AtomicU64,
    other: AtomicU64,
}

/// The requests of all methods since the store started.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    /// The histogram buckets of the methods that read user data.
    pub(crate) reads: [u64; BUCKETS],
    /// The histogram buckets of the methods that change data or locks.
    pub(crate) writes: [u64; BUCKETS],
    pub(crate) region_errors: u64,
    pub(crate) other_errors: u64,
}

/// The latency histograms of all methods. Clones share the same histograms.
#[derive(Clone)]
pub(crate) struct RpcLatency {
    clock: Arc<dyn Clock>,
    /// One histogram per method, indexed by `KvMethod`.
    methods: Arc<[Counts]>,
    errors: Arc<ErrorCounts>,
    slow_log: Arc<SlowLog>,
    profile: Arc<Profile>,
}

/// A request whose time is being measured.
pub(crate) struct Timed<'a, F> {
    request: Pin<&'a mut F>,
    timer: Timer<'a>,
}

/// The part of [`Timed`] that does not depend on the request's type, and is compiled only once.
struct Timer<'a> {
    latency: &'a RpcLatency,
    call: &'a Call,
    trace: Trace,
    /// The cause and the start of the current wait.
    waiting: Option<(Wait, Duration)>,
}

impl RpcLatency {
    pub(crate) fn new(clock: Arc<dyn Clock>, store: StoreId) -> RpcLatency {
        let methods = KvMethod::ALL.iter().map(|_| Counts::default()).collect();
        let slow_log = Arc::new(SlowLog::new(store, Arc::clone(&clock)));
        RpcLatency { clock, methods, errors: Arc::default(), slow_log, profile: Arc::default() }
    }

    pub(super) fn profile(&self) -> &Profile {
        &self.profile
    }

    /// Sets the time from which a request is logged as slow. Zero turns the log off.
    pub(crate) fn set_slow_threshold(&self, threshold: Duration) {
        self.slow_log.set_threshold(threshold);
    }

    /// Returns the latest records of the slow-request log, oldest first.
    pub(crate) fn slow_requests(&self) -> Vec<serde_json::Value> {
        self.slow_log.recent()
    }

    /// Like [`RpcLatency::slow_requests`], with keys and clients.
    pub(crate) fn slow_requests_with_keys(&self) -> Vec<SlowRequest> {
        self.slow_log.recent_with_keys()
    }

    /// Awaits `request`, records its latency, counts its error, and logs the request if it is slow.
    ///
    /// The caller pins the future. If the future were passed by value, the caller's async state
    /// machine would contain two copies of it.
    pub(crate) fn timed<'a, F>(&'a self, call: &'a Call, request: Pin<&'a mut F>) -> Timed<'a, F> {
        let trace = Trace::new(call.method, call.work.region, self.now());
        Timed { request, timer: Timer { latency: self, call, trace, waiting: None } }
    }

    /// Counts `response` if it reports a failure.
    pub(crate) fn count_errors(&self, response: &impl Outcome) {
        if response.region_error().is_some() {
            self.errors.region.fetch_add(1, Relaxed);
        } else if response.content().is_error() {
            self.errors.other.fetch_add(1, Relaxed);
        }
    }

    /// Sums the histograms of reads and of writes. Administrative methods count as neither.
    pub(crate) fn totals(&self) -> Totals {
        use KvMethod::*;

        let mut totals = Totals {
            region_errors: self.errors.region.load(Relaxed),
            other_errors: self.errors.other.load(Relaxed),
            ..Totals::default()
        };

        for &method in KvMethod::ALL {
            let sums = match method {
                KvGet | KvBatchGet | KvBufferBatchGet | KvScan | RawGet | RawBatchGet | RawScan
                | RawBatchScan | RawGetKeyTtl | RawChecksum | Coprocessor | RawCoprocessor => {
                    &mut totals.reads
                }
                KvPrewrite
                | KvFlush
                | KvCommit
                | KvBatchRollback
                | KvPessimisticLock
                | KvPessimisticRollback
                | KvTxnHeartBeat
                | KvCheckTxnStatus
                | KvCheckSecondaryLocks
                | KvCleanup
                | KvResolveLock
                | KvDeleteRange
                | RawPut
                | RawBatchPut
                | RawDelete
                | RawBatchDelete
                | RawDeleteRange
                | RawCompareAndSwap => &mut totals.writes,
                KvScanLock
                | MvccGetByKey
                | MvccGetByStartTs
                | SplitRegion
                | UnsafeDestroyRange
                | PhysicalScanLock
                | BroadcastTxnStatus
                | GetLockWaitInfo
                | KvPrepareFlashbackToVersion
                | KvFlashbackToVersion => continue,
            };

            for (sum, count) in sums.iter_mut().zip(self.histogram(method).buckets) {
                *sum += count;
            }
        }
        totals
    }

    /// Returns the current monotonic time, for use as the start time in
    /// [`record`](RpcLatency::record).
    pub(crate) fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    /// Records the same latency for a group of requests that started at `start` and have just
    /// completed together. `requests` is the number of requests.
    pub(crate) fn record(&self, method: KvMethod, start: Duration, requests: u64) {
        let total_us = self.micros_since(start);
        self.count_latency(method, total_us, requests);
        if self.slow_log.is_slow(total_us) {
            self.slow_log.add(Trace::new(method, 0, start), None, total_us, "batch", requests);
        }
    }

    fn complete(&self, call: &Call, trace: &Trace, content: Content<'_>, outcome: &'static str) {
        let total_us = self.micros_since(trace.start);
        self.count_latency(trace.method, total_us, 1);
        if self.slow_log.is_slow(total_us) {
            self.slow_log.add(*trace, Some(call), total_us, outcome, 1);
        }

        // Most requests are small and succeed, and the profile then needs no time.
        let process_us = trace.process_us(total_us);
        let read_bytes = content.bytes();
        if call.sample.is_some() || profile::is_costly(call, read_bytes, process_us) {
            self.profile.on_served(self.now(), call, read_bytes, process_us);
        }
        if outcome == ERROR || matches!(content, Content::NotSwapped) {
            self.profile.on_failure(self.now(), call, content);
        }
    }

    fn micros_since(&self, start: Duration) -> u64 {
        micros(self.now().saturating_sub(start))
    }

    fn count_latency(&self, method: KvMethod, micros: u64, requests: u64) {
        let counts = &self.methods[method as usize];
        counts.buckets[LatencyHistogram::bucket(micros)].fetch_add(requests, Relaxed);
        counts.micros.fetch_add(micros.saturating_mul(requests), Relaxed);
    }

    fn histogram(&self, method: KvMethod) -> LatencyHistogram {
        let counts = &self.methods[method as usize];
        let mut histogram =
            LatencyHistogram { sum: counts.micros.load(Relaxed), ..LatencyHistogram::default() };
        for (count, bucket) in counts.buckets.iter().zip(&mut histogram.buckets) {
            *bucket = count.load(Relaxed);
        }
        histogram
    }
}

impl Timer<'_> {
    /// Calls `poll`, which returns true once the request is complete, and records the waits.
    fn observe(&mut self, poll: &mut dyn FnMut() -> bool) {
        let waited = self.end_wait();
        let (is_complete, notes) = wait::observe(poll);

        if let Some((wait, time)) = waited {
            self.trace.add_wait(wait, time);
            self.trace.count_as_work(wait, notes.work + notes.disk);
            self.trace.add_wait(Wait::Disk, notes.disk);
        }
        if !is_complete {
            self.waiting = Some((notes.wait, self.latency.now()));
        }
    }

    /// Ends the current wait, and returns its cause and its duration.
    fn end_wait(&mut self) -> Option<(Wait, Duration)> {
        let (wait, start) = self.waiting.take()?;
        Some((wait, self.latency.now().saturating_sub(start)))
    }
}

impl<F: Future<Output: Outcome>> Future for Timed<'_, F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<F::Output> {
        let Timed { request, timer } = self.get_mut();
        let mut poll = Poll::Pending;
        timer.observe(&mut || {
            poll = request.as_mut().poll(cx);
            poll.is_ready()
        });

        if let Poll::Ready(response) = &poll {
            timer.latency.count_errors(response);
            timer.latency.complete(
                timer.call,
                &timer.trace,
                response.content(),
                outcome_name(response),
            );
        }
        poll
    }
}

/// The slowest requests never complete, because their clients time out.
impl Drop for Timer<'_> {
    fn drop(&mut self) {
        let Some((wait, time)) = self.end_wait() else { return };
        self.trace.add_wait(wait, time);

        let total_us = self.latency.micros_since(self.trace.start);
        if self.latency.slow_log.is_slow(total_us) {
            self.latency.slow_log.add(self.trace, Some(self.call), total_us, "cancelled", 1);
        }
    }
}

fn outcome_name(response: &impl Outcome) -> &'static str {
    if response.region_error().is_some() {
        "region_error"
    } else if response.content().is_error() {
        ERROR
    } else {
        "ok"
    }
}

impl Collector for RpcLatency {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let counters = [
            (
                "tinykv_rpc_slow",
                "Key-value RPCs that took at least log.slow-threshold",
                self.slow_log.count(),
            ),
            (
                "tinykv_rpc_region_errors",
                "Key-value RPCs that failed with a region error, which clients retry",
                self.errors.region.load(Relaxed),
            ),
            (
                "tinykv_rpc_other_errors",
                "Key-value RPCs that failed with another error, such as a write conflict",
                self.errors.other.load(Relaxed),
            ),
        ];
        for (name, help, count) in counters {
            metrics::counter(&mut encoder, name, help, count)?;
        }

        let histograms: Vec<_> = KvMethod::ALL
            .iter()
            .copied()
            .map(|method| (format!("{method:?}"), self.histogram(method)))
            .filter(|(_, histogram)| histogram.buckets.iter().any(|count| *count > 0))
            .collect();

        metrics::histograms(
            &mut encoder,
            "tinykv_rpc_seconds",
            "Time the store took to handle a key-value RPC, by method",
            Scale::Micros,
            histograms
                .iter()
                .map(|(method, histogram)| (vec![("method", method.as_str())], histogram)),
        )?;

        let histograms: Vec<_> =
            histograms.iter().map(|(method, histogram)| (snake_case(method), histogram)).collect();
        metrics::histograms(
            &mut encoder,
            "tikv_grpc_msg_duration_seconds",
            "Time the store took to handle a key-value RPC, by type (TiKV-compatible name for \
             tinykv_rpc_seconds)",
            Scale::Micros,
            histograms
                .iter()
                .map(|(method, histogram)| (vec![("type", method.as_str())], *histogram)),
        )
    }
}

/// Converts a name such as `KvGet` to `kv_get`.
fn snake_case(name: &str) -> String {
    let letters = name.chars().flat_map(|letter| {
        letter.is_ascii_uppercase().then_some('_').into_iter().chain([letter.to_ascii_lowercase()])
    });
    letters.skip(1).collect()
}

impl fmt::Debug for RpcLatency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RpcLatency")
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, pin::pin};

    use futures_util::FutureExt;
    use proto::kvrpcpb::{Context, KeyError, PrewriteResponse, RawGetRequest, RawGetResponse};
    use runtime::sim::SimClock;

    use super::*;
    use rpc::monitoring::metrics::Metrics;

    const SECOND: Duration = Duration::from_secs(1);

    fn with_slow_log() -> (Arc<SimClock>, RpcLatency) {
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let latency = RpcLatency::new(clock.clone(), StoreId(1));
        latency.set_slow_threshold(SECOND);
        (clock, latency)
    }

    fn get_in_region_7() -> Call {
        let context = Some(Context { region_id: 7, ..Context::default() });
        let request = RawGetRequest { context, key: "secret".into(), ..RawGetRequest::default() };
        Call::new(KvMethod::RawGet, &request, Duration::ZERO)
    }

    /// Returns a future that completes after it has been pending `times` times.
    fn pending(times: usize) -> impl Future<Output = ()> + Unpin {
        let mut polls = 0..times;
        poll_fn(move |_| polls.next().map_or(Poll::Ready(()), |_| Poll::Pending))
    }

    #[test]
    fn phases_of_a_slow_request_add_up() {
        let (clock, latency) = with_slow_log();
        let request = pin!(async {
            clock.advance(SECOND / 2);
            Wait::Latch.on(pending(2)).await;
            pending(1).await;
            Wait::ReadPool.on(pending(5)).await;
            wait::note_work(2 * SECOND, Duration::ZERO);
            RawGetResponse::default()
        });
        let call = get_in_region_7();
        let mut timed = latency.timed(&call, request);
        while (&mut timed).now_or_never().is_none() {
            clock.advance(SECOND);
        }
        drop(timed);

        let records = latency.slow_requests();
        let fields = ["total_ms", "process_ms", "latch_ms", "other_ms", "read_pool_ms"];
        let times = fields.map(|field| records[0][field].as_f64().unwrap());
        assert_eq!(times, [8500.0, 2500.0, 2000.0, 1000.0, 3000.0]);
        assert_eq!(records[0]["region"], 7);
        assert_eq!(records.len(), 1);

        assert!(!records[0].to_string().contains("secret"));
        let with_key = &latency.slow_requests_with_keys()[0];
        assert_eq!(with_key.key(), b"secret");
        assert_eq!(with_key.longest_phase, "read_pool");
    }

    #[test]
    fn cancelled_request_is_logged() {
        let (clock, latency) = with_slow_log();
        let request = pin!(Wait::Raft.on(std::future::pending::<RawGetResponse>()));
        let call = get_in_region_7();
        let mut timed = latency.timed(&call, request);
        assert!((&mut timed).now_or_never().is_none());
        clock.advance(SECOND);
        drop(timed);

        let record = &latency.slow_requests()[0];
        assert!(record["outcome"] == "cancelled" && record["raft_ms"] == 1000.0, "{record}");
    }

    #[test]
    fn slow_log_obeys_its_threshold_and_rate_limit() {
        let (clock, latency) = with_slow_log();
        let start = latency.now();
        latency.record(KvMethod::RawPut, start, 1);
        clock.advance(SECOND);
        for _ in 0..100 {
            latency.record(KvMethod::RawGet, start, 1);
        }
        latency.record(KvMethod::RawScan, start, 1);
        latency.set_slow_threshold(Duration::ZERO);
        latency.record(KvMethod::RawPut, start, 1);

        assert_eq!((latency.slow_log.count(), latency.slow_requests().len()), (101, 11));
    }

    #[test]
    fn totals_separate_reads_writes_and_errors() {
        let latency = RpcLatency::new(Arc::new(SimClock::new(Duration::ZERO)), StoreId(1));
        latency.record(KvMethod::RawGet, latency.now(), 3);
        latency.record(KvMethod::KvScan, latency.now(), 1);
        latency.record(KvMethod::KvCommit, latency.now(), 2);
        latency.record(KvMethod::KvScanLock, latency.now(), 9);
        let region_error = Some(Box::default());
        latency.count_errors(&RawGetResponse { region_error, ..Default::default() });
        latency.count_errors(&RawGetResponse { not_found: true, ..Default::default() });
        let errors = vec![KeyError::default(); 2];
        latency.count_errors(&PrewriteResponse { errors, ..Default::default() });
        let Totals { reads, writes, region_errors, other_errors } = latency.totals();
        assert_eq!([reads[0], writes[0], region_errors, other_errors], [4, 2, 1, 1]);
    }

    #[test]
    fn records_latency_by_method() {
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let latency = RpcLatency::new(clock.clone(), StoreId(1));
        let start = latency.now();
        clock.advance(Duration::from_micros(3));
        latency.record(KvMethod::RawGet, start, 16);
        clock.advance(Duration::from_secs(2));
        latency.record(KvMethod::RawPut, start, 1);

        let text = Metrics::new(vec![Box::new(latency)]).encode();
        let lines: Vec<&str> = text.lines().filter(|line| !line.contains('#')).collect();
        for line in [
            "tinykv_rpc_seconds_count{method=\"RawGet\"} 16",
            "tinykv_rpc_seconds_bucket{le=\"0.000002\",method=\"RawGet\"} 0",
            "tinykv_rpc_seconds_bucket{le=\"0.000004\",method=\"RawGet\"} 16",
            "tinykv_rpc_seconds_bucket{le=\"+Inf\",method=\"RawPut\"} 1",
            "tinykv_rpc_seconds_bucket{le=\"2.097152\",method=\"RawGet\"} 16",
            "tikv_grpc_msg_duration_seconds_count{type=\"raw_get\"} 16",
            "tinykv_rpc_seconds_sum{method=\"RawPut\"} 2.000003",
        ] {
            assert!(lines.contains(&line), "missing line {line} in\n{}", lines.join("\n"));
        }
        assert!(!text.contains("RawScan"), "methods without requests should be omitted");
    }
}
