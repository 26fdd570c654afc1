//! `cargo xtask figures`: runs the benchmarks whose results the manual publishes.
//!
//! `catalog.rs` defines the figures, `tools.rs` runs the programs that measure them, and
//! `results.rs` keeps each result with its commit. `pages.rs` generates the tables from those
//! results. Only a full-scale run of a committed release build is ever published.

mod catalog;
mod pages;
mod results;
#[cfg(test)]
mod tests;
mod tools;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use clap::{Args, builder::PossibleValuesParser};

use self::{
    catalog::{Benchmark, Scale},
    results::{Results, Run},
    tools::Tools,
};
use crate::run::{Executed, capture, with_timeout};

/// The published results, relative to the workspace root.
const RESULTS: &str = "docs/reference/figures.json";

/// Arguments of `cargo xtask figures`.
#[derive(Debug, Args)]
pub(crate) struct FiguresArgs {
    /// The benchmarks to run [default: all].
    #[arg(value_parser = benchmark_names())]
    benchmarks: Vec<String>,
    /// Only generate the tables from the recorded results.
    #[arg(long, conflicts_with_all = ["benchmarks", "trial"])]
    pages: bool,
    /// Run at the smallest scale, and write the results to this new file. Publishes nothing.
    #[arg(long, value_name = "FILE")]
    trial: Option<PathBuf>,
    /// In a trial, use the programs in this directory instead of building them.
    #[arg(long, value_name = "DIR", requires = "trial")]
    binaries: Option<PathBuf>,
}

/// Runs the selected benchmarks. Each result is saved at once, so a later failure does not lose it.
pub(crate) fn run(root: &Path, args: &FiguresArgs) -> anyhow::Result<()> {
    if args.pages {
        return write_pages(root);
    }

    let (scale, file, mut results) = match &args.trial {
        Some(file) => {
            ensure!(!file.exists(), "{} exists; give the trial a new file", file.display());
            (Scale::Trial, file.clone(), Results::default())
        }
        None => (Scale::Full, root.join(RESULTS), Results::read(&root.join(RESULTS))?),
    };
    let mut selected = catalog::all(scale);
    if !args.benchmarks.is_empty() {
        selected.retain(|benchmark| args.benchmarks.iter().any(|name| name == benchmark.name));
    }

    let tools = Tools { root, prebuilt: args.binaries.as_deref() };
    let measured = for_each(&selected, |benchmark| {
        // Each benchmark builds its programs, so the checkout is inspected each time.
        let commit = if scale == Scale::Full { clean_commit(root)? } else { "trial".to_owned() };
        let run = Run {
            commit,
            method: format!("`{}`", benchmark.command()),
            cores: std::thread::available_parallelism()?.get(),
            values: tools.measure(benchmark)?,
        };
        results.replace(benchmark, run);
        results.write(&file)
    });

    let published = if scale == Scale::Full { write_pages(root) } else { Ok(()) };
    measured.and(published)
}

/// Runs all benchmarks without recording them. Fails if a figure is missing, or is worse than its
/// recorded value by more than its tolerance.
pub(crate) fn suite(root: &Path) -> anyhow::Result<Executed> {
    let recorded = Results::read(&root.join(RESULTS))?;
    let tools = Tools { root, prebuilt: None };
    let benchmarks = catalog::all(Scale::Full);
    for_each(&benchmarks, |benchmark| recorded.check(benchmark, || tools.measure(benchmark)))?;

    let count = benchmarks.iter().map(|benchmark| benchmark.figures.len() as u64).sum();
    Ok(Executed::new(count, "figures without a regression"))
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

/// Returns the checked-out commit. Fails if anything other than the manual differs from it.
fn clean_commit(root: &Path) -> anyhow::Result<String> {
    let git = |arguments: &[&str]| {
        capture(with_timeout(Duration::from_secs(60), "git").current_dir(root).args(arguments))
    };
    let changes = git(&["status", "--porcelain", "--", ":!docs", ":!*.md"])?;
    ensure!(changes.is_empty(), "the checkout has changes; commit them, or use --trial");
    Ok(git(&["rev-parse", "--short=8", "HEAD"])?.trim().to_owned())
}
