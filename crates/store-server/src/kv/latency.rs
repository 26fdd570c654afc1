//! Per-method request latency histograms. Updates are lock-free, and the histograms are read at
//! scrape time.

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

/// The number of histogram buckets. The bucket bounds are powers of two in microseconds, up to
/// about a minute.
const BUCKETS: usize = 27;

type LatencyHistogram = Histogram<BUCKETS>;

#[derive(Debug, Default)]
struct Counts {
    buckets: [AtomicU64; BUCKETS],
    micros: AtomicU64,
}

/// The latency histograms of all methods. Clones share the same histograms.
#[derive(Clone)]
pub(crate) struct RpcLatency {
    clock: Arc<dyn Clock>,
    /// One histogram per method, indexed by `KvMethod`.
    methods: Arc<[Counts]>,
}

impl RpcLatency {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> RpcLatency {
        RpcLatency { clock, methods: KvMethod::ALL.iter().map(|_| Counts::default()).collect() }
    }

    /// Awaits `request` and records its latency under `method`.
    ///
    /// The caller pins the future. If the future were passed by value, the caller's async state
    /// machine would contain two copies of it.
    pub(crate) async fn timed<F: Future>(
        &self,
        method: KvMethod,
        request: Pin<&mut F>,
    ) -> F::Output {
        let start = self.now();
        let response = request.await;
        self.record(method, start, 1);
        response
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
