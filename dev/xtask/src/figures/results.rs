//! The recorded results, and the comparison of a measurement with the floors.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::{
    catalog::{Benchmark, Figure},
    floors,
};

/// Measured values, by [`Figure::name`].
pub(super) type Values = BTreeMap<String, f64>;

/// The published figures, by benchmark.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Results(BTreeMap<String, Record>);

/// The published figures of one benchmark.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Record {
    pub commit: String,
    pub command: String,
    /// The machine's CPU count.
    pub cores: usize,
    /// Each value is the median of this many runs of the command.
    pub runs: usize,
    pub values: Values,
    /// Covers the other fields, and so reveals an edit by hand.
    checksum: String,
}

impl Record {
    fn compute_checksum(&self) -> String {
        let fields = json!([self.commit, self.command, self.cores, self.runs, self.values]);
        Sha256::digest(fields.to_string())[..4].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    pub(super) fn value(&self, figure: &Figure) -> anyhow::Result<f64> {
        let name = figure.name();
        self.values.get(&name).copied().with_context(|| format!("\"{name}\" has no record"))
    }
}

impl Results {
    pub(super) fn read(path: &Path) -> anyhow::Result<Results> {
        let text = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let results: Results = serde_json::from_slice(&text)
            .with_context(|| format!("cannot parse {}", path.display()))?;

        for (name, record) in &results.0 {
            ensure!(
                record.checksum == record.compute_checksum(),
                "{} was edited by hand; restore it, and run `cargo xtask figures {name}`",
                path.display()
            );
        }
        Ok(results)
    }

    pub(super) fn write(&self, path: &Path) -> anyhow::Result<()> {
        fs::write(path, serde_json::to_string_pretty(self)? + "\n")
            .with_context(|| format!("cannot write {}", path.display()))
    }

    /// Replaces the record of `benchmark` with the medians of `runs`.
    pub(super) fn record(
        &mut self,
        benchmark: &Benchmark,
        commit: String,
        runs: &[Values],
    ) -> anyhow::Result<()> {
        let mut record = Record {
            commit,
            command: benchmark.command(),
            cores: std::thread::available_parallelism()?.get(),
            runs: runs.len(),
            values: Values::new(),
            checksum: String::new(),
        };

        for figure in &benchmark.figures {
            let mut values = Vec::from_iter(runs.iter().map(|run| run[&figure.name()]));
            values.sort_by(f64::total_cmp);
            let median = values[(values.len() - 1) / 2].midpoint(values[values.len() / 2]);
            record.values.insert(figure.name(), round(median));
        }

        record.checksum = record.compute_checksum();
        self.0.insert(benchmark.name.to_owned(), record);
        Ok(())
    }

    /// Replaces each record for which `newer` has one.
    pub(super) fn update(&mut self, mut newer: Results) {
        for (name, record) in &mut self.0 {
            if let Some(replacement) = newer.0.remove(name) {
                *record = replacement;
            }
        }
    }

    pub(super) fn get(&self, benchmark: &str) -> anyhow::Result<&Record> {
        self.0.get(benchmark).with_context(|| {
            format!("{benchmark} has no record; run `cargo xtask figures {benchmark}`")
        })
    }
}

/// Returns the runs of `benchmark`, unless a figure is missing or misses its floor.
///
/// Among dozens of figures, noise often spoils one. Two more runs can outvote the first one, if both
/// meet every floor. The recorded medians then meet the floors too. An error is never retried.
pub(super) fn check(
    benchmark: &Benchmark,
    mut measure: impl FnMut() -> anyhow::Result<Values>,
) -> anyhow::Result<Vec<Values>> {
    let mut runs = vec![measure()?];
    let first = misses(benchmark, &runs[0])?;
    if first.is_empty() {
        return Ok(runs);
    }

    println!("measuring twice more, because of {first:?}");
    for _ in 0..2 {
        let run = measure()?;
        let again = misses(benchmark, &run)?;
        ensure!(again.is_empty(), "two runs have missed a floor: {first:?}, and then {again:?}");
        runs.push(run);
    }
    Ok(runs)
}

/// Describes each value that misses its floor.
pub(super) fn misses(benchmark: &Benchmark, values: &Values) -> anyhow::Result<Vec<String>> {
    let mut misses = Vec::new();
    for figure in &benchmark.figures {
        let name = figure.name();
        let value = *values.get(&name).with_context(|| format!("\"{name}\" is missing"))?;
        let (gate, _) = floors::find(benchmark.name, &name);
        if !gate.accepts(value) {
            misses.push(format!("{name} is {value} instead of {gate:?}"));
        }
    }
    Ok(misses)
}

/// Rounds a value to the three decimals that are recorded.
pub(super) fn round(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}
