//! Builds and runs the programs that measure the figures, and reads their output.

use std::{
    env, fs,
    path::{self, Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use serde::Deserialize;

use super::{
    catalog::{Benchmark, Figure, Tolerance, Tool},
    results::Values,
};
use crate::{
    clients::{copy_dir, interpreter, venv},
    programs::{self, BUILD_TIMEOUT, Engine, Harness, PYTHON_MODULE},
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

#[derive(Deserialize)]
struct GatesReport {
    gates: Vec<Gate>,
}

#[derive(Deserialize)]
struct Gate {
    what: String,
    /// `None` if the stage could not measure the value.
    measured: Option<f64>,
    note: String,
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
                let build = || Ok(programs::harness(root, Harness::Release)?.join("chaos"));
                command = with_timeout(TIMEOUT, self.program("chaos", build)?);
                command.args(["-o", "json", "--binary"]).arg(tinykv);
            }
            Tool::Python => {
                command = with_timeout(TIMEOUT, venv(&cache("clients")?, PYTHON_BASELINE)?);
                command.env("PYTHONPATH", self.python_path()?).arg(tool.name()).arg(tinykv);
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

/// Reads every figure of `benchmark` from the output of its tool.
pub(super) fn parse(benchmark: &Benchmark, output: &str) -> anyhow::Result<Values> {
    let mut lines = Vec::new();
    if matches!(benchmark.tool, Tool::Gates | Tool::GatesWithEtcd) {
        let report: GatesReport = serde_json::from_str(output).context("invalid report")?;
        for Gate { what, measured, note } in report.gates {
            // The released report mentions failed requests and a crashed store only in its notes.
            ensure!(!note.contains("ERRORS") && !note.contains("EXITED"), "{what}: {note}");
            lines.push(format!("{what} = {}; {note}", measured.unwrap_or(f64::NAN)));
        }
    } else {
        lines.extend(output.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")));
    }
    benchmark.figures.iter().map(|figure| Ok((figure.name(), find(figure, &lines)?))).collect()
}

fn find(figure: &Figure, lines: &[String]) -> anyhow::Result<f64> {
    let pattern = &figure.pattern;
    let matches = lines.iter().filter_map(|line| {
        let mut parts = pattern.split('*');
        let rest = line.strip_prefix(parts.next()?)?;
        parts.try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))
    });
    let matches: Vec<&str> = matches.collect();
    let [rest] = matches[..] else {
        bail!("{} lines of the output match `{pattern}`, instead of one", matches.len());
    };

    // The tools print zero for a value that they could not measure. Few figures can be zero.
    let can_be_zero = matches!(figure.unit.tolerance, Tolerance::Plus(_) | Tolerance::Minus(_));
    let word = rest.trim_start().split([' ', ',', ';']).next().unwrap_or_default();
    let value = word.parse::<f64>().ok().filter(|it| it.is_finite() && (*it > 0.0 || can_be_zero));
    let value = value.with_context(|| format!("\"{}\" was not measured: {word}", figure.name()))?;
    Ok((value.max(0.0) / figure.unit.divisor * 1e3).round() / 1e3)
}
