//! The recorded results, and their comparison with a new measurement.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};

use super::catalog::{Benchmark, Figure};

/// Measured values, by [`Figure::name`].
pub(super) type Values = BTreeMap<String, f64>;

/// The runs that the published figures come from, by benchmark.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Results(BTreeMap<String, Vec<Run>>);

/// One run of a benchmark.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Run {
    pub commit: String,
    /// The command and any special conditions, in Markdown.
    pub method: String,
    /// The machine's CPU count.
    pub cores: usize,
    pub values: Values,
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

    /// Replaces all runs of `benchmark`.
    pub(super) fn replace(&mut self, benchmark: &Benchmark, run: Run) {
        self.0.insert(benchmark.name.to_owned(), vec![run]);
    }

    /// Returns the recorded value of a figure, and the run that measured it.
    pub(super) fn get(&self, benchmark: &str, figure: &Figure) -> anyhow::Result<(f64, &Run)> {
        let name = figure.name();
        let mut runs = self.0.get(benchmark).into_iter().flatten();
        runs.find_map(|run| Some((*run.values.get(&name)?, run))).with_context(|| {
            format!("\"{name}\" has no recorded result; run `cargo xtask figures {benchmark}`")
        })
    }

    /// Fails if a figure of `benchmark` is missing or has regressed.
    ///
    /// Among dozens of figures, noise often spoils one. A figure therefore counts as a regression
    /// only if a second call of `measure` confirms it. An error is never retried.
    pub(super) fn check(
        &self,
        benchmark: &Benchmark,
        mut measure: impl FnMut() -> anyhow::Result<Values>,
    ) -> anyhow::Result<()> {
        let suspected = self.regressions(benchmark, &measure()?)?;
        if suspected.is_empty() {
            return Ok(());
        }

        println!("measuring again to confirm {suspected:?}");
        let mut confirmed = self.regressions(benchmark, &measure()?)?;
        confirmed.retain(|name, _| suspected.contains_key(name));
        ensure!(confirmed.is_empty(), "regressed in two runs: {confirmed:?}");
        Ok(())
    }

    /// Describes each value that is outside its tolerance, by the figure's name.
    fn regressions(
        &self,
        benchmark: &Benchmark,
        values: &Values,
    ) -> anyhow::Result<BTreeMap<String, String>> {
        let mut regressions = BTreeMap::new();
        for figure in &benchmark.figures {
            let name = figure.name();
            let (recorded, run) = self.get(benchmark.name, figure)?;
            let value = *values.get(&name).with_context(|| format!("\"{name}\" is missing"))?;
            if !figure.unit.tolerance.accepts(recorded, value) {
                regressions.insert(name, format!("{value}, but {recorded} at {}", run.commit));
            }
        }
        Ok(regressions)
    }
}
