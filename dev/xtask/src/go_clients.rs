//! Tests with the Go programs in `tests/clients` that the bank test does not cover.
//!
//! The programs' dependencies are downloaded from the Go module proxy. If Go is not installed, the
//! step is skipped, and the CI summary reports the skip.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::ensure;

use crate::{
    clients::run_script,
    programs::{self, BUILD_TIMEOUT, Engine},
    run::{Executed, cache, capture, stream, with_timeout},
};

/// The Go modules in `tests/clients` that this step runs and the `lint` step checks.
pub(crate) const MODULES: [&str; 1] = ["etcd"];

const VERSION_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the programs against the default release build.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    if let Some(reason) = missing_go() {
        return Ok(Executed { skipped: Some(reason), ..Executed::new(0, "checks") });
    }
    let binary = programs::build_tinykv(root, Engine::Default)?;
    let etcd = run_script(root, "etcd_failover.py", &binary, &[build(root, "etcd")?])?;
    Ok(Executed::new(etcd, "checks with etcd's client while schedulers are killed"))
}

/// Returns the reason to skip Go programs, if Go is not installed.
pub(crate) fn missing_go() -> Option<String> {
    let version = capture(with_timeout(VERSION_TIMEOUT, "go").arg("version"));
    version.is_err().then(|| "the Go programs need go, which is not installed".to_owned())
}

/// Runs `gofmt` and `go vet` on the Go module in `dir`.
pub(crate) fn lint(dir: &Path) -> anyhow::Result<()> {
    let files = capture(with_timeout(BUILD_TIMEOUT, "gofmt").arg("-l").arg(dir))?;
    ensure!(files.is_empty(), "these files are not formatted with gofmt:\n{files}");
    stream(with_timeout(BUILD_TIMEOUT, "go").current_dir(dir).args(["vet", "."]))?;
    Ok(())
}

/// Builds a module of `tests/clients`, and returns the path of its executable.
fn build(root: &Path, module: &str) -> anyhow::Result<PathBuf> {
    let program = cache("clients")?.join(format!("go-{module}"));
    let mut command = with_timeout(BUILD_TIMEOUT, "go");
    command.current_dir(root.join("tests/clients").join(module));
    stream(command.args(["build", "-o"]).arg(&program).arg("."))?;
    Ok(program)
}
