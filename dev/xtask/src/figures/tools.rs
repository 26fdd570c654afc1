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
    programs::{self, BUILD_TIMEOUT, Engine, PYTHON_MODULE},
    run::{Command, cache, stream, with_timeout},
    tidb,
};

/// The time limit of one benchmark. The longest one takes about twelve minutes.
const TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// The pip requirement for the baseline of the Python table, whose header names the version.
const PYTHON_BASELINE: &str = "tikv-client==0.0.4";

/// Runs benchmarks.
pub(super) struct Tools<'a> {
    pub root: &'a Path,
    /// A directory of programs to use instead of release builds.
    pub prebuilt: Option<&'a Path>,
}

impl Tools<'_> {
    /// Runs a benchmark, and returns a value for each of its figures.
    pub(super) fn measure(&self, benchmark: &Benchmark) -> anyhow::Result<Values> {
        let mut command = self.command(benchmark.tool)?;
        command.current_dir(self.root).env("PYTHONDONTWRITEBYTECODE", "1");
        parse(benchmark, &stream(command.args(benchmark.arguments.split(' ')))?)
    }

    fn command(&self, tool: Tool) -> anyhow::Result<Command> {
        let root = self.root;
        let tinykv = self.program("tinykv", || programs::build_tinykv(root, Engine::Default))?;
        let etcd = || self.go("etcd", "go-bench/etcd", "go.etcd.io/etcd/server/v3");

        let mut command;
        match tool {
            Tool::Gates => {
                command = with_timeout(TIMEOUT, tinykv);
                command.args(["bench", "gates", "-o", "json"]);
            }
            Tool::GatesWithEtcd => {
                // The stage starts the first etcd in PATH, which must be the pinned version.
                let mut path = vec![etcd()?.with_file_name("")];
                path.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
                command = self.command(Tool::Gates)?;
                command.env("PATH", env::join_paths(path)?);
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
                command.env("PYTHONPATH", self.python_path()?).arg(tool.name()).arg(tinykv);
            }
            Tool::Disk(_) => {
                command = with_timeout(TIMEOUT, venv(&cache("clients")?, "mfusepy==3.2.0")?);
                command.arg(tool.name()).arg(tinykv);
            }
            Tool::Scans => {
                let tidb =
                    env::var_os(tidb::SERVER).context("set TIDB to the path of tidb-server")?;
                command = with_timeout(TIMEOUT, interpreter()?);
                command.arg(tool.name()).arg(tinykv).arg(path::absolute(tidb)?);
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

/// Reads every figure of `benchmark` from the JSON report that ends the output of its tool.
pub(super) fn parse(benchmark: &Benchmark, output: &str) -> anyhow::Result<Values> {
    let start = output.rfind("\n{").unwrap_or(0);
    let report: Value = serde_json::from_str(&output[start..]).context("invalid JSON report")?;
    let figures = match benchmark.tool {
        Tool::Gates | Tool::GatesWithEtcd => {
            // The other tools exit with an error instead.
            ensure!(report["failures"] == 0, "{} requests or stores failed", report["failures"]);
            &report["figures"]
        }
        Tool::GoBench | Tool::Python | Tool::Scans | Tool::Disk(_) => &report["figures"],
        Tool::Chaos => &report,
    };

    let mut values = Values::new();
    for figure in &benchmark.figures {
        // A cost of zero would pass its gate, but only means that the tool measured nothing.
        let can_be_zero = figure.unit.can_be_zero;
        let value = figures[&figure.key].as_f64().filter(|value| *value > 0.0 || can_be_zero);
        let value = value.with_context(|| format!("{} was not measured", figure.key))?;
        values.insert(figure.name(), round(value.max(0.0) / figure.unit.divisor));
    }
    Ok(values)
}
