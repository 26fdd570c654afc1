//! The report of a run, printed either as a JSON object for scripts or as a short text summary.
//! Both forms come from the same results.
//!
//! The JSON field names are a stable interface: fields may be added, but an existing field never
//! changes its meaning. A value that could not be measured is `null`, never 0.

use std::{
    fmt,
    io::{ErrorKind, Write},
};

use serde::Serialize;

use crate::error::Error;
use crate::{
    args::LoadArgs,
    bank::Audit,
    measure::Measurement,
    process::ResourceUsage,
    record::{Errors, Interval},
    target::Target,
    txn_args::TxnArgs,
    workload::{Distribution, Workload},
};

/// The throughput, latency and resource usage of one measurement window.
#[derive(Clone, Debug, Serialize)]
pub struct WindowStats {
    /// The number of successful requests.
    pub ops: u64,
    /// The throughput in successful requests per second.
    pub ops_per_s: f64,
    pub(crate) mean_us: f64,
    /// The median latency.
    pub p50_us: u64,
    pub(crate) p90_us: u64,
    /// The 99th percentile latency.
    pub p99_us: u64,
    pub(crate) p999_us: u64,
    pub(crate) max_us: u64,
    /// The total number of failed requests.
    pub errors: u64,
    pub(crate) error_kinds: Errors,
    /// The error message of the first failed request.
    pub first_error: Option<String>,
    /// The number of open-loop requests that could not start when they were due.
    pub(crate) shed: u64,
    /// The lowest throughput of any one-second interval.
    pub(crate) worst_interval_ops_per_s: Option<f64>,
    /// The combined CPU time of all servers per request.
    pub(crate) server_cpu_us_per_op: Option<f64>,
    /// The load generator's CPU time per request.
    pub(crate) client_cpu_us_per_op: Option<f64>,
    /// The bytes that the servers wrote to disk per request.
    pub(crate) server_written_bytes_per_op: Option<f64>,
    /// The combined resident memory of all servers at the end of the window.
    pub(crate) server_rss_bytes: Option<u64>,
    /// The combined fsyncs of all servers per successful write.
    pub(crate) syncs_per_put: Option<f64>,
    /// The average number of conflict retries per transaction.
    pub(crate) conflicts_per_op: Option<f64>,
    /// CPU steal: the percentage of CPU time taken by other virtual machines.
    pub(crate) steal_percent: Option<f64>,
}

impl WindowStats {
    /// Computes the reported values from a measurement.
    pub(crate) fn new(measurement: &Measurement) -> WindowStats {
        let recording = &measurement.recording;
        let per_op = |total: f64| (recording.ops > 0).then(|| total / recording.ops as f64);
        let cpu = |costs: Option<ResourceUsage>| {
            costs.and_then(|costs| per_op(costs.cpu.as_secs_f64() * 1e6))
        };
        let written = measurement.server.and_then(|costs| costs.written_bytes);

        WindowStats {
            ops: recording.ops,
            ops_per_s: recording.ops_per_s(),
            mean_us: recording.latencies.mean(),
            p50_us: recording.quantile_us(0.5),
            p90_us: recording.quantile_us(0.9),
            p99_us: recording.quantile_us(0.99),
            p999_us: recording.quantile_us(0.999),
            max_us: recording.latencies.max(),
            errors: recording.errors.total(),
            error_kinds: recording.errors,
            first_error: recording.first_error.clone(),
            shed: recording.shed,
            worst_interval_ops_per_s: recording.worst_interval().map(|(_, rate)| rate),
            server_cpu_us_per_op: cpu(measurement.server),
            client_cpu_us_per_op: cpu(measurement.client),
            server_written_bytes_per_op: written.and_then(|bytes| per_op(bytes as f64)),
            server_rss_bytes: measurement.server.map(|costs| costs.resident_bytes),
            syncs_per_put: measurement.syncs_per_put,
            conflicts_per_op: measurement.conflicts.and_then(|conflicts| per_op(conflicts as f64)),
            steal_percent: measurement.steal_percent,
        }
    }
}

/// The parameters of a run, included in its report.
#[derive(Clone, Debug, Serialize)]
pub struct RunParams {
    pub(crate) workload: &'static str,
    pub(crate) clients: usize,
    pub(crate) connections: usize,
    /// The maximum number of requests per message, or 0 for unary requests.
    pub(crate) batch: usize,
    /// The request rate per second, if the run is an open loop.
    pub(crate) rate: Option<f64>,
    pub(crate) seconds: f64,
    pub(crate) value_size: usize,
    pub(crate) keys: u64,
    pub(crate) distribution: &'static str,
    pub(crate) seed: u64,
    /// The transaction parameters, if the run uses transactions.
    pub(crate) transactions: Option<TxnParams>,
}

/// The transaction parameters of a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct TxnParams {
    pub(crate) locking: &'static str,
    /// The commit mode: "two phases" for 2PC, or "as few phases as stores allow" if async commit
    /// and 1PC are enabled.
    pub(crate) commit: &'static str,
    pub(crate) keys: u32,
    /// The number of regions that the dataset is split into, if `--across-regions` is set.
    pub(crate) regions: Option<u64>,
}

impl TxnParams {
    fn new(txns: &TxnArgs) -> TxnParams {
        TxnParams {
            locking: match (txns.pessimistic, txns.serializable) {
                (true, _) => "pessimistic",
                (false, true) => "serializable",
                (false, false) => "optimistic",
            },
            commit: if txns.two_phase { "two phases" } else { "as few phases as stores allow" },
            keys: txns.keys_per_txn,
            regions: txns.across_regions,
        }
    }
}

impl RunParams {
    /// Collects the parameters of a run against `target`.
    pub fn new(workload: Workload, load: &LoadArgs, target: &dyn Target) -> RunParams {
        RunParams {
            workload: workload.name(),
            clients: load.clients,
            connections: load.connections(),
            batch: load.batch.unwrap_or(0),
            rate: load.rate,
            seconds: load.seconds.as_secs_f64(),
            value_size: target.dataset().value_bytes(),
            keys: load.keys,
            distribution: match load.distribution(workload) {
                Distribution::Uniform => "uniform",
                Distribution::Zipfian => "zipfian",
                Distribution::Latest => "latest",
            },
            seed: load.seed,
            transactions: target.conflicts().map(|_| TxnParams::new(&load.txns)),
        }
    }
}

/// The report of one workload.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Report {
    #[serde(flatten)]
    pub(crate) params: RunParams,
    #[serde(flatten)]
    pub(crate) stats: WindowStats,
    /// A summary of each full second of the window, in order.
    pub(crate) intervals: Vec<Interval>,
    /// Whether a signal ended the run early. If so, `seconds` is the duration that was actually
    /// measured.
    pub(crate) interrupted: bool,
    /// The result of the post-run data audit, for workloads that have one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) audit: Option<Audit>,
}

impl Report {
    /// Builds the report for a measurement window.
    pub(crate) fn new(params: RunParams, measurement: &Measurement) -> Report {
        let seconds = measurement.recording.length.as_secs_f64();
        Report {
            params: RunParams { seconds, ..params },
            stats: WindowStats::new(measurement),
            intervals: measurement.recording.intervals.clone(),
            interrupted: measurement.interrupted,
            audit: None,
        }
    }
}

impl fmt::Display for TxnParams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}, {}", self.locking, self.commit)?;
        if self.keys > 1 {
            write!(f, ", {} keys each", self.keys)?;
        }
        if let Some(regions) = self.regions {
            write!(f, " spread over {regions} regions")?;
        }
        Ok(())
    }
}

impl fmt::Display for RunParams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.workload)?;
        match self.rate {
            Some(rate) => write!(f, ", {rate} requests/s")?,
            None => write!(f, ", {} clients", self.clients)?,
        }
        write!(f, ", {} connections", self.connections)?;
        if self.batch > 0 {
            write!(f, ", batches of up to {}", self.batch)?;
        }

        write!(
            f,
            ", {:.1} s, {} keys ({}), {}-byte values",
            self.seconds, self.keys, self.distribution, self.value_size
        )?;
        match &self.transactions {
            Some(txns) => write!(f, "; transactions: {txns}"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stats = &self.stats;
        writeln!(f, "{}", self.params)?;
        writeln!(f, "  throughput   {:.0} ops/s ({} requests)", stats.ops_per_s, stats.ops)?;
        if let Some(rate) = stats.worst_interval_ops_per_s {
            writeln!(f, "  worst second {rate:.0} ops/s")?;
        }

        let latencies = [
            ("p50", stats.p50_us),
            ("p90", stats.p90_us),
            ("p99", stats.p99_us),
            ("p99.9", stats.p999_us),
            ("max", stats.max_us),
        ];
        let latencies: Vec<String> =
            latencies.iter().map(|(name, us)| format!("{name} {}", Micros(*us))).collect();
        writeln!(f, "  latency      {}", latencies.join("  "))?;

        writeln!(
            f,
            "  CPU per op   server {}, client {}",
            OrUnknown(stats.server_cpu_us_per_op, "us"),
            OrUnknown(stats.client_cpu_us_per_op, "us")
        )?;
        if let Some(bytes) = stats.server_rss_bytes {
            writeln!(f, "  memory       {:.1} MiB", bytes as f64 / (1 << 20) as f64)?;
        }
        if let Some(syncs) = stats.syncs_per_put {
            writeln!(f, "  fsyncs       {syncs:.3} per put, summed over all servers")?;
        }
        if let Some(conflicts) = stats.conflicts_per_op {
            writeln!(f, "  conflicts    {conflicts:.3} per transaction")?;
        }
        if stats.shed > 0 {
            writeln!(
                f,
                "  shed         {} (the target could not sustain the request rate)",
                stats.shed
            )?;
        }

        write!(f, "  errors       {}", stats.errors)?;
        if let Some(error) = &stats.first_error {
            write!(f, " (first error: {error})")?;
        }
        if stats.error_kinds.checksum > 0 {
            write!(
                f,
                "\n  WRONG DATA   {} values failed checksum verification",
                stats.error_kinds.checksum
            )?;
        }
        match &self.audit {
            Some(audit) if audit.is_consistent() => write!(f, "\n  audit        passed: {audit}"),
            Some(audit) => write!(f, "\n  WRONG DATA   {audit}"),
            None => Ok(()),
        }
    }
}

/// Displays a duration given in microseconds as us, ms or s, depending on its magnitude.
struct Micros(u64);

impl fmt::Display for Micros {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            us @ 0..1_000 => write!(f, "{us} us"),
            us @ 1_000..1_000_000 => write!(f, "{:.2} ms", us as f64 / 1e3),
            us => write!(f, "{:.2} s", us as f64 / 1e6),
        }
    }
}

/// Displays an optional value with its unit, or "unknown" if it is `None`.
struct OrUnknown(Option<f64>, &'static str);

impl fmt::Display for OrUnknown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some(value) => write!(f, "{value:.2} {}", self.1),
            None => f.write_str("unknown"),
        }
    }
}

/// Prints a report to standard output, as JSON or as text.
///
/// # Errors
/// Returns `Os` if the write fails.
pub fn print(report: &(impl Serialize + fmt::Display), json: bool) -> Result<(), Error> {
    let text = if json {
        serde_json::to_string_pretty(report).expect("report should serialize to JSON")
    } else {
        report.to_string()
    };
    match writeln!(std::io::stdout(), "{text}") {
        // The reader closed the pipe early, as in `| head`. That is not a failure.
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
        Err(source) => Err(Error::Os { what: "write to standard output", source }),
        Ok(()) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, time::Duration};

    use super::*;
    use crate::{
        clock,
        record::{Loop, Recorder},
    };

    fn measurement() -> Measurement {
        let start = clock::now();
        let mut recorder = Recorder::new(Loop::Closed, start, start + Duration::from_secs(2));
        for i in 0..200 {
            let now = start + Duration::from_millis(i * 10);
            recorder.completed(now, now - Duration::from_micros(500), true, Ok(()));
        }

        let cpu = |ms| {
            Some(ResourceUsage {
                cpu: Duration::from_millis(ms),
                written_bytes: None,
                resident_bytes: 3 << 20,
            })
        };
        Measurement {
            recording: recorder.finish(),
            server: cpu(20),
            client: None,
            syncs_per_put: Some(0.25),
            conflicts: None,
            steal_percent: Some(0.0),
            interrupted: false,
        }
    }

    fn params() -> RunParams {
        RunParams {
            workload: "raw-put",
            clients: 64,
            connections: 4,
            batch: 0,
            rate: None,
            seconds: 3.0,
            value_size: 256,
            keys: 100,
            distribution: "uniform",
            seed: 1,
            transactions: None,
        }
    }

    #[test]
    fn json_field_names_are_stable() {
        let json = serde_json::to_value(Report::new(params(), &measurement())).unwrap();
        for (name, value) in [
            ("workload", "raw-put".into()),
            ("clients", 64.into()),
            ("batch", 0.into()),
            ("value_size", 256.into()),
            ("keys", 100.into()),
            ("seconds", serde_json::json!(2.0)),
            ("ops_per_s", serde_json::json!(100.0)),
            ("p50_us", 500.into()),
            ("p99_us", 500.into()),
            ("p999_us", 500.into()),
            ("errors", 0.into()),
            ("server_cpu_us_per_op", serde_json::json!(100.0)),
            ("client_cpu_us_per_op", serde_json::Value::Null),
            ("syncs_per_put", serde_json::json!(0.25)),
        ] {
            assert_eq!(json[name], value, "{name}");
        }

        assert_eq!(json["intervals"].as_array().unwrap().len(), 2);
        assert_eq!(json["intervals"][1]["ops"], 100);
    }

    #[test]
    fn text_report_shows_units_and_unknown_values() {
        let text = Report::new(params(), &measurement()).to_string();
        let expected = "raw-put, 64 clients, 4 connections, 2.0 s, 100 keys (uniform), \
             256-byte values\n  throughput   100 ops/s (200 requests)\n  worst second 100 \
             ops/s\n  latency      p50 500 us  p90 500 us  p99 500 us  p99.9 500 us  max 500 \
             us\n  CPU per op   server 100.00 us, client unknown\n  memory       3.0 MiB\n  \
             fsyncs       0.250 per put, summed over all servers\n  errors       0";
        assert_eq!(text, expected);

        let params = RunParams {
            transactions: Some(TxnParams {
                locking: "optimistic",
                commit: "two phases",
                keys: 2,
                regions: Some(3),
            }),
            ..params()
        };
        let measurement = Measurement { conflicts: Some(50), ..measurement() };
        let audit = |found| Audit {
            sums: BTreeMap::from([("a", 7)]),
            found,
            acknowledged: 200,
            unknown: 0,
        };

        let mut report = Report::new(params, &measurement);
        report.audit = Some(audit(200));
        let text = report.to_string();
        for line in [
            "transactions: optimistic, two phases, 2 keys each spread over 3 regions\n",
            "\n  conflicts    0.250 per transaction\n",
            "\n  audit        passed: 200 transactions found, 200 acknowledged; a 7",
        ] {
            assert!(text.contains(line), "{text}");
        }

        report.audit = Some(audit(199));
        assert!(report.to_string().contains("\n  WRONG DATA   199 transactions"));

        assert_eq!(Micros(1_234).to_string(), "1.23 ms");
        assert_eq!(Micros(2_500_000).to_string(), "2.50 s");
    }
}
