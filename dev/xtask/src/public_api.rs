//! Compares the public API of the released crates with the last release, using cargo-semver-checks.

use std::{fs, path::Path};

use anyhow::ensure;

use crate::{
    programs::{BUILD_TIMEOUT, target_dir},
    releases,
    run::{Executed, cache, capture, cargo, stream, stream_all, with_timeout},
};

const TOOL: &str = "cargo-semver-checks@0.51.0";

/// The crates that other projects depend on.
const CRATES: [&str; 2] = ["client", "tinykv"];

/// The crates whose items [`CRATES`] re-export. The tool does not follow a re-export into another
/// crate, so it checks these crates too. Only a change to a re-exported item fails the suite.
const INNER_CRATES: [&str; 3] = ["config", "tls", "types"];

/// Fails if a program that compiles against the last release may no longer compile.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let baseline = releases::last(root)?;

    // The tool runs once, so optimising it would take longer than it saves. Its own debug profile
    // optimises all dependencies.
    let prefix = cache("public-api")?;
    let mut install = cargo(root, BUILD_TIMEOUT);
    install.args(["install", "--locked", "--debug", TOOL, "--root"]).arg(&prefix);
    install.args(["--config", r#"profile.dev.package."*".opt-level=0"#]);
    if let Err(error) = stream(&mut install) {
        return Ok(Executed::skipped(format!("cannot install {TOOL}: {error:#}")));
    }

    let source = prefix.join("source");
    let code = clone_with_visible_items(root, &source)?;

    for name in CRATES.into_iter().chain(INNER_CRATES) {
        let mut check = with_timeout(BUILD_TIMEOUT, prefix.join("bin/cargo-semver-checks"));
        check.current_dir(&source).env("CARGO_TARGET_DIR", target_dir(root)?);
        check.env("CARGO_TERM_COLOR", "never");
        check.args(["semver-checks", "--default-features", "--package", name]);
        // Without a release type, a step from 0.1 to 0.2 would allow any change.
        check.args(["--baseline-rev", &baseline, "--release-type", "minor"]);

        let (report, status) = stream_all(&mut check)?;
        if !status.success() {
            ensure!(INNER_CRATES.contains(&name), "{TOOL} failed for {name}: {status}");
            check_reexports(&report, &code)?;
        }
    }
    Ok(Executed::new(CRATES.len() as u64, "crates and their re-exports without a breaking change"))
}

/// Judges the `report` of a failed check. Succeeds only if the report lists breaking changes, and
/// none concerns an item that `code` re-exports.
fn check_reexports(report: &str, code: &str) -> anyhow::Result<()> {
    let lists = report.split("Failed in:\n").skip(1);
    let mut changes: Vec<_> =
        lists.flat_map(|list| list.lines().take_while(|line| !line.is_empty())).collect();
    let is_complete = report.contains("semver requires new") && !changes.is_empty();
    ensure!(is_complete, "{TOOL} failed without a list of changes; see its output above");

    let statements = code.split("\npub use ").skip(1).filter_map(|rest| rest.split(';').next());
    // `Config` is re-exported through `server`.
    let is_inner = |name| INNER_CRATES.contains(&name) || name == "server";
    let statements = statements.filter(|statement| words(statement).next().is_some_and(is_inner));
    let paths = statements.flat_map(|statement| statement.split(','));
    let names: Vec<_> = paths.filter_map(|path| words(path.rsplit("::").next()?).next()).collect();
    changes.retain(|change| {
        let before_file = change.split('/').next().unwrap_or_default();
        words(before_file).any(|word| names.contains(&word))
    });
    ensure!(changes.is_empty(), "re-exported items have changed:\n{}", changes.join("\n"));
    Ok(())
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Clones the last commit into `clone`, and removes `#[doc(hidden)]` from the released crates.
/// Returns the source code of those crates.
///
/// The tool takes a hidden item for a removed one. Some released items are hidden, but programs
/// still compile against them, so the tool must compare them like all others.
fn clone_with_visible_items(root: &Path, clone: &Path) -> anyhow::Result<String> {
    if clone.exists() {
        fs::remove_dir_all(clone)?;
    }
    capture(with_timeout(BUILD_TIMEOUT, "git").args(["clone", "--quiet"]).arg(root).arg(clone))?;

    let mut list = with_timeout(BUILD_TIMEOUT, "git");
    list.current_dir(clone).arg("ls-files");
    list.args(CRATES.map(|name| format!("crates/{name}/src/*.rs")));
    let mut all_code = String::new();
    for file in capture(&mut list)?.lines() {
        let path = clone.join(file);
        let code = fs::read_to_string(&path)?;
        fs::write(&path, code.replace("#[doc(hidden)]", ""))?;
        all_code += &code;
    }
    Ok(all_code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inner_crates_may_change_only_items_that_are_not_reexported() {
        let code = "\npub use types::{\n Code, key::redact_keys,\n};\npub use error::Error;\n\
                    pub use ::tls::{Files as CertificateFiles};\npub use server::Config;";
        let is_accepted = |item| {
            let report = format!("Failed in:\n  {item} in /Code/a.rs:1\n\nsemver requires new");
            check_reexports(&report, code).is_ok()
        };

        for item in ["variant Code:A", "types::key::redact_keys", "Files::new", "field Config.a"] {
            assert!(!is_accepted(item), "{item}");
        }
        for item in ["variant Codec:A", "types::key::encode", "enum tls::Error"] {
            assert!(is_accepted(item), "{item}");
        }
        assert!(check_reexports("error: failed to build rustdoc", code).is_err());
    }
}
