//! Tests the container image's settings, the Compose file and the Helm chart. The scripts in
//! `tests/package/containers` run them in Linux namespaces, so they need no container engine.

use std::{path::Path, time::Duration};

use anyhow::Context;

use super::smoke_test::passed;
use crate::{
    clients::venv,
    programs, releases,
    run::{Command, Executed, cache, capture, with_timeout},
};

const PYYAML: &str = "PyYAML==6.0.5";

/// The timeout for each script.
const TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Runs the `containers` suite.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    capture(unshare().arg("true")).context("cannot create namespaces")?;

    let binary = programs::build_tinykv(root)?;
    let commit = releases::last(root)?;
    let previous = programs::release(root, &commit)?;
    let upgrade = ["--from", &commit, &previous.to_string_lossy()];
    let checks = script(root, "docker.py", &binary, &["--compose"])?
        + script(root, "chart.py", &binary, &[])?
        + script(root, "chart.py", &binary, &upgrade)?
        + script(root, "chart.py", &binary, &["--tls", "--ipv6"])?;
    Ok(Executed::new(checks, "container checks"))
}

/// Tests the manual's `docker run` line, and returns the number of checks that passed.
pub(super) fn run_line(root: &Path, binary: &Path) -> anyhow::Result<u64> {
    script(root, "docker.py", binary, &[])
}

fn script(root: &Path, name: &str, binary: &Path, options: &[&str]) -> anyhow::Result<u64> {
    let python = venv(&cache("package")?, PYYAML)?;
    let script = root.join("tests/package/containers").join(name);
    passed(root, unshare().arg(python).arg(script).arg(binary).args(options))
}

fn unshare() -> Command {
    let mut command = with_timeout(TIMEOUT, "unshare");
    command.args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]);
    command
}
