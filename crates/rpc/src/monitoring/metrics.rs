//! Exports metrics in the Prometheus text format. Collectors read the components' existing
//! statistics at scrape time, so there is no duplicate bookkeeping and metrics cost nothing between
//! scrapes.
//!
//! A metric that has an equivalent in TiKV or PD uses the same name. All other metric names start
//! with `tinykv_`.

use std::{fmt, time::Duration};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric, text},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
    registry::{Registry, Unit},
};
use runtime::{Clock as _, platform, real::RealClock};
use types::Histogram;

use crate::net::connections::CONNECTIONS;

/// The threads of which a node has only one, so that each can limit its throughput.
const SERIAL_THREADS: [&str; 5] =
    ["raft-poll", "raft-apply", "raft-log", "write-buffer", "scheduler-log"];

/// The registry of metrics served on one port.
pub struct Metrics(Registry);

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Metrics")
    }
}

impl Metrics {
    /// Creates a registry with the process metrics and the given collectors.
    pub fn new(collectors: Vec<Box<dyn Collector>>) -> Metrics {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(ProcessMetrics { started: RealClock::new().wall() }));
        for collector in collectors {
            registry.register_collector(collector);
        }
        Metrics(registry)
    }

    /// Adds another collector.
    pub fn with(mut self, collector: impl Collector) -> Metrics {
        self.0.register_collector(Box::new(collector));
        self
    }

    /// Encodes all metrics as a scrape response.
    pub fn encode(&self) -> String {
        let mut out = String::new();
        text::encode(&mut out, &self.0).expect("writing to a String should not fail");
        out
    }
}

/// Encodes a counter without labels.
pub fn counter(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    value: u64,
) -> Result<(), fmt::Error> {
    let metric = ConstCounter::new(value);
    metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
}

/// Encodes a gauge without labels.
pub fn gauge(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    unit: Option<&Unit>,
    value: f64,
) -> Result<(), fmt::Error> {
    let metric = ConstGauge::new(value);
    metric.encode(encoder.encode_descriptor(name, help, unit, metric.metric_type())?)
}

/// Encodes a family of gauges, each with its own labels.
pub fn gauges(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    gauges: impl IntoIterator<Item = (Vec<(&'static str, String)>, f64)>,
) -> Result<(), fmt::Error> {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (labels, value) in gauges {
        family.encode_family(&labels)?.encode_gauge(&value)?;
    }
    Ok(())
}

/// The unit of a histogram's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// Plain counts, exported unchanged.
    One,
    /// Microseconds, exported as seconds.
    Micros,
}

/// Encodes a family of histograms, each with its own labels. Empty buckets are included, since
/// `sum by (le)` requires all histograms to have the same buckets.
pub fn histograms<'a, const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    name: &str,
    help: &str,
    scale: Scale,
    histograms: impl Iterator<Item = (Vec<(&'a str, &'a str)>, &'a Histogram<N>)>,
) -> Result<(), fmt::Error> {
    let scaled = |value: u64| match scale {
        Scale::One => value as f64,
        Scale::Micros => value as f64 / 1e6,
    };

    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
    for (labels, histogram) in histograms {
        let mut buckets: Vec<(f64, u64)> = (0..N)
            .filter_map(|index| {
                // `Histogram` bucket bounds are exclusive, but Prometheus's `le` label is
                // inclusive. For integer counts, `< bound` is equivalent to `<= bound - 1`.
                let bound = Histogram::<N>::bound(index)?;
                let inclusive_bound = if scale == Scale::One { bound - 1 } else { bound };
                Some((scaled(inclusive_bound), histogram.buckets[index]))
            })
            .collect();

        let count: u64 = histogram.buckets.iter().sum();
        let bounded: u64 = buckets.iter().map(|(_, count)| count).sum();
        buckets.push((f64::INFINITY, count - bounded));

        let labels: Vec<(String, String)> =
            labels.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        family.encode_family(&labels)?.encode_histogram::<[(String, String); 0]>(
            scaled(histogram.sum),
            count,
            &buckets,
            None,
        )?;
    }
    Ok(())
}

/// Exports the standard Prometheus process metrics.
#[derive(Debug)]
struct ProcessMetrics {
    /// The process start time, relative to the Unix epoch.
    started: Duration,
}

impl Collector for ProcessMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let e = &mut encoder;

        let cpu = platform::cpu_time().as_secs_f64();
        let cpu_metric = ConstCounter::new(cpu);
        let descriptor = e.encode_descriptor(
            "process_cpu_seconds",
            "Total user and system CPU time used by the process, in seconds",
            None,
            cpu_metric.metric_type(),
        )?;
        cpu_metric.encode(descriptor)?;

        let help = "CPU time of each Raft, apply, log and flush thread, in seconds";
        let mut family =
            e.encode_descriptor("tikv_thread_cpu_seconds", help, None, MetricType::Counter)?;
        for (name, id, times) in runtime::task::cpu_times_of(&SERIAL_THREADS) {
            let labels = vec![("name", name), ("tid", id)];
            ConstCounter::new(times.running.as_secs_f64())
                .encode(family.encode_family(&labels)?)?;
        }

        let resident = platform::resident_bytes().unwrap_or(0) as f64;
        gauge(
            e,
            "process_resident_memory_bytes",
            "Resident memory size of the process, in bytes",
            None,
            resident,
        )?;

        let help = "Bytes that the process has received from clients and other nodes";
        counter(e, "process_network_receive_bytes", help, tls::received_bytes())?;
        let help = "Bytes that the process has sent to clients and other nodes";
        counter(e, "process_network_transmit_bytes", help, tls::sent_bytes())?;

        let connections = CONNECTIONS.statistics();
        let help = "Open client connections on all ports of the process";
        gauge(e, "tinykv_client_connections", help, None, connections.clients as f64)?;
        let help = "Limit on the client connections of the process";
        gauge(e, "tinykv_client_connections_limit", help, None, connections.clients_max as f64)?;
        let help = "Client connections that were closed at the connection or open-file limit";
        counter(e, "tinykv_client_connections_evicted", help, connections.evicted)?;
        let files_max = platform::open_file_limit().unwrap_or(u64::MAX) as f64;
        gauge(e, "process_max_fds", "Open-file limit of the process", None, files_max)?;

        let started = self.started.as_secs_f64();
        gauge(
            e,
            "process_start_time_seconds",
            "Start time of the process, in seconds since the Unix epoch",
            None,
            started,
        )?;

        gauge(
            e,
            "process_open_fds",
            "Number of file descriptors that the process has open, including sockets",
            None,
            platform::open_files().unwrap_or(0) as f64,
        )
    }
}
