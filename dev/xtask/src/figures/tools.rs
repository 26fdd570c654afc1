//! Builds and runs the programs that measure the figures, and reads their output.

use std::{
    env, fs,
    path::{self, Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::Value;

use super::{
    catalog::{Benchmark, Tool},
    results::{Values, round},
};
use crate::{
    clients::{copy_dir, interpreter, venv},
    programs::{self, BUILD_TIMEOUT, PYTHON_MODULE},
    run::{Command, cache, cargo, stream, with_timeout},
    tidb,
};

/// The time limit of one benchmark. The longest one takes about twelve minutes.
const TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The time limit of the comparison with TiKV, which also limits each of its sections.
const TIKV_TIMEOUT: Duration = Duration::from_mins(90);

/// The pip requirement for the emulated disks.
const FUSE: &str = "mfusepy==3.2.0";

/// The pip requirement for the baseline of the Python table, whose header names the version.
const PYTHON_BASELINE: &str = "tikv-client==0.0.4";

/// The package in `dev/bench`, and its binary.
const RELEASE_BENCH: &str = "release-bench";

/// Runs benchmarks.
pub(super) struct Tools<'a> {
    pub root: &'a Path,
    /// A directory of programs to use instead of release builds.
    pub prebuilt: Option<&'a Path>,
    /// A tinykv binary that takes TiKV's place.
    pub baseline: Option<&'a Path>,
    /// The directory in which `tikv` saves each section's result, if not in the cache.
    pub sections: Option<PathBuf>,
}

impl Tools<'_> {
    /// Returns the tools of a published run.
    pub(super) fn new(root: &Path) -> Tools<'_> {
        Tools { root, prebuilt: None, baseline: None, sections: None }
    }

    /// Runs a benchmark, and returns a value for each of its figures.
    pub(super) fn measure(&self, benchmark: &Benchmark) -> anyhow::Result<Values> {
        parse(benchmark, &self.run(benchmark, &[])?)
    }

    /// Runs the tool of a benchmark with further arguments, and returns its output.
    pub(super) fn run(&self, benchmark: &Benchmark, more: &[&str]) -> anyhow::Result<String> {
        let mut command = self.command(benchmark)?;
        command.current_dir(self.root).env("PYTHONDONTWRITEBYTECODE", "1");
        stream(command.args(benchmark.arguments.split(' ')).args(more))
    }

    fn command(&self, benchmark: &Benchmark) -> anyhow::Result<Command> {
        let root = self.root;
        let tinykv = self.program("tinykv", || programs::build_tinykv(root))?;
        let etcd = || self.go("etcd", "go-bench/etcd", "go.etcd.io/etcd/server/v3");
        // The scripts start their clusters with `cluster.py`.
        let helpers = root.join("tests/clients");

        let mut command;
        match benchmark.tool {
            Tool::Stage | Tool::StageWithEtcd => {
                let program = self.program(RELEASE_BENCH, || build_release_bench(root))?;
                command = with_timeout(TIMEOUT, program);
                command.arg("--tinykv").arg(tinykv);
                if matches!(benchmark.tool, Tool::StageWithEtcd) {
                    command.arg("--etcd").arg(etcd()?);
                }
                command.args(["stage", benchmark.name]);
            }
            Tool::GoBench => {
                command = with_timeout(TIMEOUT, self.go("go-bench", "go-bench", ".")?);
                command.arg("-tinykv").arg(tinykv).arg("-etcd").arg(etcd()?);
            }
            Tool::Chaos => {
                let build = || Ok(programs::harness(root)?.join("chaos"));
                command = with_timeout(TIMEOUT, self.program("chaos", build)?);
                command.args(["-o", "json", "--binary"]).arg(tinykv);
            }
            Tool::Python => {
                command = with_timeout(TIMEOUT, venv(&cache("clients")?, PYTHON_BASELINE)?);
                command.env("PYTHONPATH", env::join_paths([self.python_path()?, helpers])?);
                command.arg("dev/bench/python_bench.py").arg(tinykv);
            }
            Tool::Disk(script) => {
                command = with_timeout(TIMEOUT, venv(&cache("clients")?, FUSE)?);
                command.env("PYTHONPATH", helpers).arg(script).arg(tinykv);
            }
            Tool::Scans => {
                command = with_timeout(TIMEOUT, interpreter()?);
                command.env("PYTHONPATH", helpers).arg("dev/bench/scan_bench.py");
                command.arg(tinykv).arg(named(tidb::SERVER, "tidb-server")?);
            }
            Tool::Tikv => {
                command = with_timeout(TIKV_TIMEOUT, venv(&cache("clients")?, FUSE)?);
                command.env("PYTHONPATH", helpers).arg("dev/bench/tikv_bench.py").arg(tinykv);
                match self.baseline {
                    Some(baseline) => command.arg("--baseline").arg(path::absolute(baseline)?),
                    None => {
                        let programs = [named("TIKV", "tikv-server")?, named("PD", "pd-server")?];
                        command.arg("--tikv").args(programs)
                    }
                };
                // The script reports it if a selected section needs TiDB.
                if let Some(tidb) = env::var_os(tidb::SERVER) {
                    command.arg("--tidb").arg(path::absolute(tidb)?);
                }
                let results = self.sections.clone().map_or_else(|| cache("figures/tikv"), Ok)?;
                command.arg("--results").arg(path::absolute(results)?);
                command.arg("--go-bench").arg(self.go("go-bench", "go-bench", ".")?);
            }
        }
        Ok(command)
    }

    fn program(
        &self,
        name: &str,
        build: impl FnOnce() -> anyhow::Result<PathBuf>,
    ) -> anyhow::Result<PathBuf> {
        let Some(dir) = self.prebuilt else { return build() };
        ensure!(dir.join(name).exists(), "{} does not contain {name}", dir.display());
        Ok(path::absolute(dir.join(name))?)
    }

    /// Builds `package` with a Go module of `tests/clients`.
    fn go(&self, name: &str, module: &str, package: &str) -> anyhow::Result<PathBuf> {
        self.program(name, || {
            let program = cache("figures")?.join(name);
            let mut go = with_timeout(BUILD_TIMEOUT, "go");
            go.current_dir(self.root.join("tests/clients").join(module));
            stream(go.args(["build", "-o"]).arg(&program).arg(package))?;
            Ok(program)
        })
    }

    /// Returns a directory from which Python can import the package `tinykv`.
    fn python_path(&self) -> anyhow::Result<PathBuf> {
        let module = self.program(PYTHON_MODULE, || programs::build_python_module(self.root))?;
        let dir = cache("figures/python")?;
        fs::remove_dir_all(&dir)?;
        copy_dir(&self.root.join("packaging/python"), &dir)?;
        fs::copy(module, dir.join("tinykv/_native.abi3.so"))?;
        Ok(dir)
    }
}

/// Returns the path of another project's program, which the user has built.
fn named(variable: &str, program: &str) -> anyhow::Result<PathBuf> {
    let path = env::var_os(variable);
    Ok(path::absolute(path.with_context(|| format!("set {variable} to the path of {program}"))?)?)
}

fn build_release_bench(root: &Path) -> anyhow::Result<PathBuf> {
    stream(cargo(root, BUILD_TIMEOUT).args(["build", "--release", "-p", RELEASE_BENCH]))?;
    Ok(programs::target_dir(root)?.join("release").join(RELEASE_BENCH))
}

/// Reads every figure of `benchmark` from the JSON report that ends the output of its tool.
pub(super) fn parse(benchmark: &Benchmark, output: &str) -> anyhow::Result<Values> {
    let start = output.rfind("\n{").unwrap_or(0);
    let report: Value = serde_json::from_str(&output[start..]).context("invalid JSON report")?;
    let figures = if matches!(benchmark.tool, Tool::Chaos) { &report } else { &report["figures"] };

    let mut values = Values::new();
    for figure in &benchmark.figures {
        // A cost of zero would meet its floor, but only means that the tool measured nothing.
        let can_be_zero = figure.unit.can_be_zero;
        let value = figures[&figure.key].as_f64().filter(|value| *value > 0.0 || can_be_zero);
        let value = value.with_context(|| format!("{} was not measured", figure.key))?;
        values.insert(figure.name(), round(value.max(0.0) / figure.unit.divisor));
    }
    Ok(values)
}
