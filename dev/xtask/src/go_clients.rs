//! Tests with the Go programs in `tests/clients` that the bank test does not cover.
//!
//! - `etcd` runs elections, leases and watches with etcd's client while schedulers are killed.
//! - `pipelined` checks pipelined transactions, shared locks and unpushable locks with client-go.
//! - `tikvproxy` runs `tinykv copy` against a grpc-go proxy that behaves like TiKV and PD.
//! - `soak` is the client of the soak test, which is a suite of its own.
//!
//! The programs' dependencies are downloaded from the Go module proxy.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::ensure;

use crate::{
    clients::{interpreter, run_script},
    cluster::Cluster,
    programs::{self, BUILD_TIMEOUT},
    run::{Executed, cache, capture, cargo, stream, with_timeout},
};

/// The Go modules in `tests/clients` that `lint-go` checks.
pub(crate) const MODULES: [&str; 4] = ["etcd", "pipelined", "soak", "tikvproxy"];

const SOAK_MINUTES: u64 = 120;

/// The curves of the last soak test, which the manual shows.
const SOAK_IMAGE: &str = "docs/images/soak.svg";

/// The time limit for the `pipelined` program, which gives up by itself after ten minutes.
const PIPELINED_TIMEOUT: Duration = Duration::from_secs(11 * 60);

/// The time limit for one run of `tikvproxy`, which normally takes a second.
const PROXY_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Runs the three short programs.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let binary = programs::build_tinykv(root)?;
    let etcd = run_script(root, "etcd_failover.py", &binary, &[build(root, "etcd")?])?;
    pipelined(root, &binary)?;
    copy_through_proxy(root, &binary)?;
    let description = format!("programs: {etcd} checks with etcd's client, pipelined txns, copy");
    Ok(Executed::new(3, description))
}

/// Runs the soak test, and replaces the manual's curves if it passes.
pub(crate) fn soak(root: &Path) -> anyhow::Result<Executed> {
    let binary = programs::build_tinykv(root)?;
    stream(cargo(root, BUILD_TIMEOUT).args(["build", "--release", "-p", "check", "--bins"]))?;
    let target_dir = programs::target_dir(root)?;
    let checker = target_dir.join("release/check-registers");
    let image = target_dir.join("soak.svg");

    let mut command = with_timeout(Duration::from_mins(2 * SOAK_MINUTES), interpreter()?);
    command.env("PYTHONDONTWRITEBYTECODE", "1").arg(root.join("tests/clients/soak.py"));
    command.args([&binary, &build(root, "soak")?, &checker, &image]);
    stream(command.arg(format!("--minutes={SOAK_MINUTES}")))?;

    fs::copy(image, root.join(SOAK_IMAGE))?;
    Ok(Executed::new(SOAK_MINUTES, format!("minutes of load and faults, drawn in {SOAK_IMAGE}")))
}

fn pipelined(root: &Path, binary: &Path) -> anyhow::Result<()> {
    let program = build(root, "pipelined")?;
    let cluster = Cluster::start(binary, &["node.stores=3"])?;
    stream(with_timeout(PIPELINED_TIMEOUT, program).arg(cluster.scheduler()))
        .inspect_err(|_| cluster.print_log())?;
    Ok(())
}

fn copy_through_proxy(root: &Path, binary: &Path) -> anyhow::Result<()> {
    let program = build(root, "tikvproxy")?;
    for (api, keys) in
        [("v1", "raw"), ("v1", "txn"), ("v1ttl", "raw"), ("v2", "raw"), ("v2", "txn")]
    {
        let setting = format!("storage.api={api}");
        let source = Cluster::start(binary, &[&setting])?;
        let target = Cluster::start(binary, &[&setting])?;
        let mut command = with_timeout(PROXY_TIMEOUT, &program);
        stream(command.arg(binary).args([api, keys, &source.scheduler(), &target.scheduler()]))?;
    }
    Ok(())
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
