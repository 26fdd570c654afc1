//! Tests with the Go programs in `tests/clients` that the bank test does not cover.
//!
//! - `etcd` runs elections, leases and watches with etcd's client while schedulers are killed.
//! - `pipelined` checks pipelined transactions, shared locks and unpushable locks with client-go.
//! - `tikvproxy` runs `tinykv copy` against a grpc-go proxy that behaves like TiKV and PD.
//!
//! The programs' dependencies are downloaded from the Go module proxy.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::ensure;

use crate::{
    clients::run_script,
    cluster::Cluster,
    programs::{self, BUILD_TIMEOUT, Engine},
    run::{Executed, cache, capture, stream, with_timeout},
};

/// The Go modules in `tests/clients` that this step runs and `lint-go` checks.
pub(crate) const MODULES: [&str; 3] = ["etcd", "pipelined", "tikvproxy"];

/// The time limit for the `pipelined` program, which gives up by itself after ten minutes.
const PIPELINED_TIMEOUT: Duration = Duration::from_secs(11 * 60);

/// The time limit for one run of `tikvproxy`, which normally takes a second.
const PROXY_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Runs the programs.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let binary = programs::build_tinykv(root, Engine::Default)?;
    let etcd = run_script(root, "etcd_failover.py", &binary, &[build(root, "etcd")?])?;
    pipelined(root, &binary)?;
    copy_through_proxy(root, &binary)?;
    let description = format!("programs: {etcd} checks with etcd's client, pipelined txns, copy");
    Ok(Executed::new(MODULES.len() as u64, description))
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
