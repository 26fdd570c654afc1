//! Compares the public API of the released crates with the last release, using cargo-semver-checks.

use std::{fs, path::Path};

use crate::{
    programs::{BUILD_TIMEOUT, target_dir},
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

    let source = prefix.join("source");
    clone_with_visible_items(root, &source)?;

    let mut check = with_timeout(BUILD_TIMEOUT, prefix.join("bin/cargo-semver-checks"));
    check.current_dir(&source).env("CARGO_TARGET_DIR", target_dir(root)?);
    check.args(["semver-checks", "--default-features"]);
    // Without a release type, a step from 0.1 to 0.2 would allow any change.
    check.args(["--baseline-rev", BASELINE, "--release-type", "minor"]);
    for name in CRATES {
        check.args(["--package", name]);
    }
    stream(&mut check)?;
    Ok(Executed::new(CRATES.len() as u64, description))
}

/// Clones the last commit into `clone`, and removes `#[doc(hidden)]` from the released crates.
///
/// The tool takes a hidden item for a removed one. Some released items are hidden, but programs
/// still compile against them, so the tool must compare them like all others.
fn clone_with_visible_items(root: &Path, clone: &Path) -> anyhow::Result<()> {
    if clone.exists() {
        fs::remove_dir_all(clone)?;
    }
    capture(with_timeout(BUILD_TIMEOUT, "git").args(["clone", "--quiet"]).arg(root).arg(clone))?;

    let mut list = with_timeout(BUILD_TIMEOUT, "git");
    list.current_dir(clone).arg("ls-files");
    list.args(CRATES.map(|name| format!("crates/{name}/src/*.rs")));
    for file in capture(&mut list)?.lines() {
        let path = clone.join(file);
        let code = fs::read_to_string(&path)?;
        fs::write(&path, code.replace("#[doc(hidden)]", ""))?;
    }
    Ok(())
}
