//! Compares the public API of the released crates with the last release, using cargo-semver-checks.

use std::path::Path;

use crate::{
    programs::BUILD_TIMEOUT,
    run::{Executed, cache, capture, cargo, stream, with_timeout},
};

const TOOL: &str = "cargo-semver-checks@0.51.0";

/// The git commit of the last release.
const BASELINE: &str = "5e74bdc0749925e510b5819bd60089fe694f7142";

/// The crates that other projects depend on.
const CRATES: [&str; 2] = ["client", "tinykv"];

/// Fails if a program that compiles against the last release may no longer compile.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let description = "crates without a breaking change";
    let skip = |reason| Ok(Executed { skipped: Some(reason), ..Executed::new(0, description) });

    let mut git = with_timeout(BUILD_TIMEOUT, "git");
    if capture(git.current_dir(root).args(["cat-file", "-e", BASELINE])).is_err() {
        return skip("the last release is not in this clone's git history".to_owned());
    }

    // The tool runs once, so optimising it would take longer than it saves.
    let prefix = cache("public-api")?;
    let mut install = cargo(root, BUILD_TIMEOUT);
    install.args(["install", "--locked", "--debug", TOOL, "--root"]).arg(&prefix);
    if let Err(error) = stream(&mut install) {
        return skip(format!("cannot install {TOOL}: {error:#}"));
    }

    let mut check = with_timeout(BUILD_TIMEOUT, prefix.join("bin/cargo-semver-checks"));
    check.current_dir(root).args(["semver-checks", "--default-features"]);
    // Without a release type, a step from 0.1 to 0.2 would allow any change.
    check.args(["--baseline-rev", BASELINE, "--release-type", "minor"]);
    for name in CRATES {
        check.args(["--package", name]);
    }
    stream(&mut check)?;
    Ok(Executed::new(CRATES.len() as u64, description))
}
