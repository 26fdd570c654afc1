//! Per-method request latency histograms, and counts of failed requests. Updates are lock-free, and
//! the values are read at scrape time.

use std::{
    fmt,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use prometheus_client::{collector::Collector, encoding::DescriptorEncoder};
use rpc::{
    methods::KvMethod,
    monitoring::metrics::{self, Scale},
};
use runtime::Clock;
use types::Histogram;

use crate::service::outcome::Outcome;

/// The number of histogram buckets. The bucket bounds are powers of two in microseconds, up to
/// about a minute.
const BUCKETS: usize = 27;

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
}

impl RpcLatency {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> RpcLatency {
        let methods = KvMethod::ALL.iter().map(|_| Counts::default()).collect();
        RpcLatency { clock, methods, errors: Arc::default() }
    }

    /// Awaits `request`, records its latency under `method`, and counts its error.
    ///
    /// The caller pins the future. If the future were passed by value, the caller's async state
    /// machine would contain two copies of it.
    pub(crate) async fn timed<F: Future<Output: Outcome>>(
        &self,
        method: KvMethod,
        request: Pin<&mut F>,
    ) -> F::Output {
        let start = self.now();
        let response = request.await;
        self.record(method, start, 1);
        self.count_errors(&response);
        response
    }

    /// Counts `response` if it reports a failure.
    pub(crate) fn count_errors(&self, response: &impl Outcome) {
        if response.region_error().is_some() {
            self.errors.region.fetch_add(1, Relaxed);
        } else if response.has_other_error() {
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
        let elapsed = self.now().saturating_sub(start);
        let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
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

impl Collector for RpcLatency {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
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
    use runtime::sim::SimClock;

    use super::*;
    use rpc::monitoring::metrics::Metrics;

    #[test]
    fn totals_separate_reads_writes_and_errors() {
        use proto::kvrpcpb::{KeyError, PrewriteResponse, RawGetResponse};
        let latency = RpcLatency::new(Arc::new(SimClock::new(Duration::ZERO)));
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
        let latency = RpcLatency::new(clock.clone());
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
