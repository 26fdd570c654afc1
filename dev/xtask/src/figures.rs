//! `cargo xtask figures`: runs the benchmarks whose results the manual publishes.
//!
//! `catalog.rs` defines the figures, `tools.rs` runs the programs that measure them, and
//! `results.rs` keeps the latest result of each. `pages.rs` generates the tables from those results.
//!
//! Every full-scale run of a committed release build is published, whatever it shows. A figure that
//! misses its value in `floors.rs` also fails the command, and is never measured again for that.

mod catalog;
mod floors;
mod pages;
mod results;
#[cfg(test)]
mod tests;
mod tools;

use std::{
    collections::BTreeMap,
    fs,
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use clap::{Args, builder::PossibleValuesParser};

use self::{
    catalog::{Benchmark, Scale},
    results::{Record, Results},
    tools::Tools,
};
use crate::{
    git,
    programs::{self, Profile},
    run::Executed,
};

/// The published results, relative to the workspace root.
const RESULTS: &str = "docs/reference/figures.json";

/// Arguments of `cargo xtask figures`.
#[derive(Debug, Args)]
pub(crate) struct FiguresArgs {
    /// The benchmarks to run [default: all but tikv].
    #[arg(value_parser = benchmark_names())]
    benchmarks: Vec<String>,
    /// Only generate the tables from the recorded results.
    #[arg(long, conflicts_with_all = ["benchmarks", "trial"])]
    pages: bool,
    /// Record the median of this many runs of each benchmark.
    #[arg(long, value_name = "N", default_value = "1", conflicts_with = "trial")]
    runs: NonZeroUsize,
    /// Run at the smallest scale, and write the results to this new file. Publishes nothing.
    #[arg(long, value_name = "FILE")]
    trial: Option<PathBuf>,
    /// In a trial, use the programs in this directory instead of building them.
    #[arg(long, value_name = "DIR", requires = "trial")]
    binaries: Option<PathBuf>,
    /// In a trial of `tikv`, compare with this tinykv binary instead of TiKV.
    #[arg(long, value_name = "PATH", requires = "trial")]
    baseline: Option<PathBuf>,
    /// Measure only these sections of `tikv`, and save them for its next run. Publishes nothing.
    #[arg(long, value_name = "A,B", conflicts_with = "pages")]
    sections: Option<String>,
}

/// Runs the selected benchmarks. Each result is saved at once, so a later failure does not lose it.
pub(crate) fn run(root: &Path, args: &FiguresArgs) -> anyhow::Result<()> {
    if args.pages {
        return write_pages(root);
    }

    let scale = if args.trial.is_some() { Scale::Trial } else { Scale::Full };
    let mut selected = catalog::by_default(scale);
    if !args.benchmarks.is_empty() {
        selected = catalog::all(scale);
        selected.retain(|benchmark| args.benchmarks.iter().any(|name| name == benchmark.name));
    }
    ensure!(
        args.runs.get() == 1 || !args.benchmarks.iter().any(|name| name == "tikv"),
        "tikv does not support --runs, because a second run would reuse the saved sections"
    );

    let tools = Tools {
        root,
        prebuilt: args.binaries.as_deref(),
        baseline: args.baseline.as_deref(),
        sections: args.trial.as_ref().map(|file| file.with_added_extension("sections")),
    };
    if let Some(sections) = &args.sections {
        ensure!(args.benchmarks == ["tikv"], "--sections needs the benchmark tikv, and no other");
        return tools.run(&selected[0], &["--sections", sections]).map(drop);
    }
    if let Some(file) = &args.trial {
        ensure!(!file.exists(), "{} exists; give the trial a new file", file.display());
        let mut values = BTreeMap::new();
        return for_each(&selected, |benchmark| {
            values.insert(benchmark.name, tools.measure(benchmark)?);
            Ok(fs::write(file, serde_json::to_string_pretty(&values)?)?)
        });
    }

    publish(root, &tools, &selected, args.runs)
}

/// Runs and publishes the default benchmarks. Fails if a figure is missing, or misses its floor.
pub(crate) fn suite(root: &Path) -> anyhow::Result<Executed> {
    let benchmarks = catalog::by_default(Scale::Full);
    publish(root, &Tools::new(root), &benchmarks, NonZeroUsize::MIN)?;
    Ok(Executed::new(
        benchmarks.len() as u64,
        format!("benchmarks that meet their floors, recorded in {RESULTS}"),
    ))
}

/// Measures each benchmark `runs` times at the checked-out commit, and publishes the medians.
fn publish(
    root: &Path,
    tools: &Tools<'_>,
    benchmarks: &[Benchmark],
    runs: NonZeroUsize,
) -> anyhow::Result<()> {
    let commit = measured_commit(root)?;
    record_all(root, benchmarks, |benchmark| {
        let runs = (0..runs.get()).map(|_| tools.measure(benchmark));
        let runs = runs.collect::<anyhow::Result<Vec<_>>>()?;
        git::check_unchanged(root, &commit)?;
        Record::new(benchmark, &commit, &runs)
    })
}

/// Saves each record and its tables before it judges the record, so a missed floor hides nothing.
fn record_all(
    root: &Path,
    benchmarks: &[Benchmark],
    mut measure: impl FnMut(&Benchmark) -> anyhow::Result<Record>,
) -> anyhow::Result<()> {
    let mut results = Results::read(&root.join(RESULTS))?;
    for_each(benchmarks, |benchmark| {
        results.replace(benchmark, measure(benchmark)?);
        results.write(&root.join(RESULTS))?;
        write_pages(root)?;

        let misses = pages::misses(benchmark, &results)?;
        ensure!(misses.is_empty(), "{}", misses.join(" "));
        Ok(())
    })
}

/// Returns a message for each page whose tables differ from the recorded results.
pub(crate) fn check_pages(root: &Path) -> anyhow::Result<Vec<String>> {
    let message = |(page, _)| {
        format!("a table in {page} differs from {RESULTS}; run `cargo xtask figures --pages`")
    };
    Ok(pages::outdated(root)?.into_iter().map(message).collect())
}

fn benchmark_names() -> PossibleValuesParser {
    PossibleValuesParser::new(catalog::all(Scale::Full).iter().map(|benchmark| benchmark.name))
}

fn write_pages(root: &Path) -> anyhow::Result<()> {
    for (page, text) in pages::outdated(root)? {
        fs::write(root.join(page), text).with_context(|| format!("cannot write {page}"))?;
        println!("updated {page}");
    }
    Ok(())
}

/// Calls `run` for every benchmark, also after a failure. The error lists all failures.
fn for_each(
    benchmarks: &[Benchmark],
    mut run: impl FnMut(&Benchmark) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut failures = Vec::new();
    for benchmark in benchmarks {
        println!("--- {}", benchmark.name);
        if let Err(error) = run(benchmark) {
            println!("failed: {error:#}");
            failures.push(format!("{}: {error:#}", benchmark.name));
        }
    }
    ensure!(failures.is_empty(), "these benchmarks failed:\n{}", failures.join("\n"));
    Ok(())
}

/// Returns the commit whose release build the benchmarks will measure.
fn measured_commit(root: &Path) -> anyhow::Result<String> {
    ensure!(Profile::selected() == Profile::Release, "the benchmarks need --release");
    ensure!(
        programs::given(programs::TINYKV_VARIABLE)?.is_none(),
        "cannot publish figures of the binary in {}; unset it, or use --trial",
        programs::TINYKV_VARIABLE
    );
    git::clean_commit(root)
}
