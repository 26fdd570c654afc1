//! The latest measurement of each figure.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::Context;
use serde::{Deserialize, Serialize};

use super::catalog::{Benchmark, Figure};

/// Measured values, by [`Figure::name`].
pub(super) type Values = BTreeMap<String, f64>;

/// The records of each benchmark, newest first. Each figure is in one record. A benchmark has
/// several only if its latest run is known in part.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Results(BTreeMap<String, Vec<Record>>);

/// Figures that were measured together.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Record {
    /// The version of the measured build.
    pub release: String,
    /// The measured commit, if it is known.
    pub commit: Option<String>,
    /// The arguments of the benchmark's tool.
    pub arguments: String,
    /// The machine's CPU count.
    pub cores: usize,
    /// Each value is the median of this many runs.
    pub runs: usize,
    /// How the record departs from the page's method. A new measurement drops it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remark: Option<String>,
    pub values: Values,
}

impl Record {
    /// Returns the medians of `runs`, which have measured this version on this machine.
    pub(super) fn new(
        benchmark: &Benchmark,
        commit: &str,
        runs: &[Values],
    ) -> anyhow::Result<Record> {
        let median = |name: String| {
            let mut values = Vec::from_iter(runs.iter().map(|run| run[&name]));
            values.sort_by(f64::total_cmp);
            (name, round(values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])))
        };

        Ok(Record {
            release: env!("CARGO_PKG_VERSION").to_owned(),
            commit: Some(commit.to_owned()),
            arguments: benchmark.arguments.clone(),
            cores: std::thread::available_parallelism()?.get(),
            runs: runs.len(),
            remark: None,
            values: benchmark.figures.iter().map(Figure::name).map(median).collect(),
        })
    }
}

impl Results {
    pub(super) fn read(path: &Path) -> anyhow::Result<Results> {
        let text = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_slice(&text).with_context(|| format!("cannot parse {}", path.display()))
    }

    pub(super) fn write(&self, path: &Path) -> anyhow::Result<()> {
        fs::write(path, serde_json::to_string_pretty(self)? + "\n")
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Replaces all records of `benchmark`.
    pub(super) fn replace(&mut self, benchmark: &Benchmark, record: Record) {
        self.0.insert(benchmark.name.to_owned(), vec![record]);
    }

    /// Returns the records of `benchmark`, newest first.
    pub(super) fn records(&self, benchmark: &Benchmark) -> &[Record] {
        self.0.get(benchmark.name).map_or(&[], Vec::as_slice)
    }

    /// Returns the latest value of a figure, and its record.
    pub(super) fn latest(
        &self,
        benchmark: &Benchmark,
        figure: &Figure,
    ) -> anyhow::Result<(f64, &Record)> {
        let name = figure.name();
        let mut records = self.records(benchmark).iter();
        let found = records.find_map(|record| Some((*record.values.get(&name)?, record)));
        found.with_context(|| {
            format!("\"{name}\" has no record; run `cargo xtask figures {}`", benchmark.name)
        })
    }
}

/// Rounds a value to the three decimals that are recorded.
pub(super) fn round(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}
