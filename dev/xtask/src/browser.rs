//! The `dashboard` CI step, which drives the dashboard in headless Chromium.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;

use crate::{
    programs::{self, Engine},
    run::{Executed, capture, stream, with_timeout},
};

const TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Runs the browser test against the default release build.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let binary = programs::build_tinykv(root, Engine::Default)?;
    let mut node = with_timeout(TIMEOUT, "node");
    node.current_dir(install(root)?).env("TINYKV", binary);
    let output = stream(node.args(["--test", "--test-reporter=tap", "dashboard.test.js"]))?;
    let passed = output.lines().find_map(|line| line.strip_prefix("# pass ")?.parse().ok());
    Ok(Executed::new(passed.context("the test printed no summary")?, "stages in a browser"))
}

/// Installs the pinned npm packages of `tests/browser`, and returns that directory.
pub(crate) fn install(root: &Path) -> anyhow::Result<PathBuf> {
    let dir = root.join("tests/browser");
    let mut npm = with_timeout(TIMEOUT, "npm");
    npm.current_dir(&dir).args(["ci", "--ignore-scripts", "--prefer-offline", "--no-audit"]);
    capture(&mut npm)
        .context("cannot install the npm packages: Node.js 20 or later is required")?;
    Ok(dir)
}
