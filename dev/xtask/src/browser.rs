//! The Node.js tests of the built-in dashboard, the Grafana dashboard and the Node.js example.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;

use crate::{
    programs,
    run::{Executed, capture, stream, with_timeout},
};

const TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Runs the browser test.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let passed = node_test(root, &install(root)?.join("dashboard.test.js"))?;
    Ok(Executed::new(passed, "stages in a browser"))
}

/// Runs the Node.js example.
pub(crate) fn example(root: &Path) -> anyhow::Result<Executed> {
    let passed = node_test(root, &root.join("tests/browser/example.test.js"))?;
    Ok(Executed::new(passed, "example"))
}

/// Runs every query of the Grafana dashboard on a real Prometheus.
pub(crate) fn grafana(root: &Path) -> anyhow::Result<Executed> {
    let passed = node_test(root, &root.join("tests/browser/grafana.test.js"))?;
    Ok(Executed::new(passed, "Grafana panels and variables"))
}

/// Runs the tests in `file`, and returns their number.
fn node_test(root: &Path, file: &Path) -> anyhow::Result<u64> {
    let binary = programs::build_tinykv(root)?;
    let mut node = with_timeout(TIMEOUT, "node");
    let output =
        stream(node.env("TINYKV", binary).args(["--test", "--test-reporter=tap"]).arg(file))?;
    let passed = output.lines().find_map(|line| line.strip_prefix("# pass ")?.parse().ok());
    passed.context("the test printed no summary")
}

/// Installs the pinned npm packages of `tests/browser`, and returns that directory.
pub(crate) fn install(root: &Path) -> anyhow::Result<PathBuf> {
    let dir = root.join("tests/browser");
    let mut npm = with_timeout(TIMEOUT, "npm");
    npm.current_dir(&dir).args(["ci", "--ignore-scripts", "--prefer-offline", "--no-audit"]);
    capture(&mut npm)
        .context("cannot install the npm packages: Node.js 26 or later is required")?;
    Ok(dir)
}
