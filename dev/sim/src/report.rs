//! Aggregates the results of many seeds and formats them as a table or as JSON.

use std::{collections::BTreeMap, time::Duration};

use comfy_table::{Table, presets};
use serde::Serialize;

use crate::{
    required::Required,
    runner::{Run, add_counts},
};

/// A seed that failed.
#[derive(Clone, Debug, Serialize)]
pub struct Failure {
    /// The failing seed.
    pub seed: u64,
    /// The number of the event at which the violation was detected.
    pub event: u64,
    /// The violated property.
    pub property: String,
    /// A description of the violation.
    pub details: String,
    /// The command that reproduces the failure.
    pub replay: String,
}

/// Results aggregated over many seeds.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// The first seed.
    pub from: u64,
    /// Number of seeds that were run.
    pub seeds: u64,
    /// The seeds that failed.
    pub violations: Vec<Failure>,
    /// Total busy time across all threads.
    busy: Duration,
    /// Elapsed wall-clock time.
    elapsed: Duration,
    /// An order-independent combination of the trace hashes of all seeds.
    hash: u64,
    counts: BTreeMap<&'static str, u64>,
    probes: BTreeMap<&'static str, u64>,
    required: &'static [Required],
}

/// The JSON form of the report.
#[derive(Debug, Serialize)]
struct Json<'a> {
    from: u64,
    seeds: u64,
    violations: usize,
    red: &'a [Failure],
    virtual_hours: f64,
    seconds: f64,
    real_time_factor: f64,
    hash: String,
    #[serde(flatten)]
    counts: &'a BTreeMap<&'static str, u64>,
    sometimes: &'a BTreeMap<&'static str, u64>,
    sometimes_missing: Vec<&'static str>,
}

impl Totals {
    /// Creates empty totals for a batch of seeds that starts at `from`.
    pub fn new(from: u64, required: &'static [Required]) -> Totals {
        Totals { from, required, ..Totals::default() }
    }

    /// Adds the result of one seed. `busy` is the seed's running time, and `replay` is the command
    /// that reproduces the run.
    pub fn add(&mut self, run: Run, replay: String, busy: Duration) {
        self.seeds += 1;
        self.busy += busy;
        self.hash ^= crate::hash::mix(run.hash ^ run.seed);
        if let Some((violation, event)) = run.violation {
            self.violations.push(Failure {
                seed: run.seed,
                event,
                property: violation.property.into(),
                details: violation.details,
                replay,
            });
            self.violations.sort_unstable_by_key(|failure| failure.seed);
        }
        add_counts(&mut self.counts, run.counts);
        add_counts(&mut self.probes, run.probes);
    }

    /// Records the elapsed time once all seeds have finished.
    pub fn with_elapsed(mut self, elapsed: Duration) -> Totals {
        self.elapsed = elapsed;
        self
    }

    /// Returns the sum of a counter over all seeds.
    pub fn count(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or(0)
    }

    /// Returns the coverage probes and counters that are required for this number of seeds but were
    /// never hit.
    pub fn missing(&self) -> Vec<&'static str> {
        let applicable = self.required.iter().filter(|required| required.min_seeds <= self.seeds);
        let missing = |required: &Required| {
            let probes = required.probes.iter().filter(|name| !self.probes.contains_key(*name));
            let is_zero = |name: &&&str| self.counts.get(**name).is_none_or(|count| *count == 0);
            probes.chain(required.counts.iter().filter(is_zero)).copied().collect::<Vec<_>>()
        };
        applicable.flat_map(missing).collect()
    }

    /// Returns the total virtual time in hours.
    pub fn virtual_hours(&self) -> f64 {
        self.counts.get("virtual_microseconds").copied().unwrap_or(0) as f64 / 3.6e9
    }

    /// Returns the ratio of virtual time to real time, per CPU core.
    pub fn real_time_factor(&self) -> f64 {
        self.virtual_hours() * 3600.0 / self.busy.as_secs_f64().max(1e-9)
    }

    /// Formats the report as JSON.
    pub fn json(&self) -> String {
        let json = Json {
            from: self.from,
            seeds: self.seeds,
            violations: self.violations.len(),
            red: &self.violations,
            virtual_hours: self.virtual_hours(),
            seconds: self.elapsed.as_secs_f64(),
            real_time_factor: self.real_time_factor(),
            hash: format!("{:016x}", self.hash),
            counts: &self.counts,
            sometimes: &self.probes,
            sometimes_missing: self.missing(),
        };
        serde_json::to_string_pretty(&json).expect("report should serialize to JSON")
    }

    /// Formats the report as human-readable tables.
    pub fn table(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN).set_header(["metric", "count"]);
        table.add_row(["seeds".into(), format!("{} from {}", self.seeds, self.from)]);
        table.add_row(["violations".into(), self.violations.len().to_string()]);
        table.add_row(["virtual hours".into(), format!("{:.2}", self.virtual_hours())]);
        table.add_row(["seconds".into(), format!("{:.1}", self.elapsed.as_secs_f64())]);
        let factor = format!("{:.0}x real time per core", self.real_time_factor());
        table.add_row(["speed".into(), factor]);
        for (name, count) in &self.counts {
            if *name != "virtual_microseconds" {
                table.add_row([name.replace('_', " "), count.to_string()]);
            }
        }

        let mut text = table.to_string();
        text.push_str("\n\nCoverage probes:\n");
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN).set_header(["sometimes", "count"]);
        for (name, count) in &self.probes {
            table.add_row([(*name).to_owned(), count.to_string()]);
        }
        text + &table.to_string()
    }
}
