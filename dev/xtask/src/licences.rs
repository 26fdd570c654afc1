//! Checks the licences of the crates that the binary links, and generates the notices that these
//! licences require every package to carry.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, ensure};
use serde::Deserialize;
use spdx::{Expression, ParseMode};

use crate::{
    programs::with_python_module,
    run::{capture, cargo},
    tidy::Finding,
};

/// The licences that a binary under Apache-2.0 can include.
const ALLOWED: &[&str] =
    &["0BSD", "Apache-2.0", "BSD-2-Clause", "BSD-3-Clause", "BSL-1.0", "ISC", "MIT", "Unicode-3.0"];

/// The licences that require no notice in a binary.
const WITHOUT_NOTICE: &[&str] = &["0BSD", "BSL-1.0"];

/// The third-party works in this repository, and their licence files.
const VENDORED: [(&str, &str); 2] = [
    ("uPlot", "crates/dashboard/assets/vendor/uPlot.LICENSE"),
    ("Unicode collation data", "crates/mysql-types/src/collation/tables/LICENSE"),
];

/// The directories of a crate whose code is not linked.
const UNLINKED_DIRS: [&str; 5] = ["benches", "contrib", "examples", "programs", "tests"];

const CARGO_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Deserialize)]
struct Metadata {
    packages: Vec<Crate>,
}

#[derive(Debug, Deserialize)]
struct Crate {
    name: String,
    version: String,
    license: Option<String>,
    /// The registry, or `None` for a workspace crate.
    source: Option<String>,
    manifest_path: PathBuf,
}

impl Crate {
    fn licence(&self) -> &str {
        self.license.as_deref().unwrap_or("no licence")
    }
}

/// Reports each crate that the binary can link, but whose licence is not allowed.
pub(crate) fn check(root: &Path) -> anyhow::Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for linked in linked_crates(root, "rocksdb")? {
        if !is_satisfied(linked.licence(), ALLOWED) {
            let message = format!("{} has {}, which is not allowed", linked.name, linked.licence());
            findings.push(Finding::new("Cargo.lock", message));
        }
    }
    Ok(findings)
}

/// Returns the notices for a binary with the comma-separated Cargo `features`. Each distinct
/// licence text appears once, below the works that use it.
pub(crate) fn notices(root: &Path, features: &str) -> anyhow::Result<String> {
    let mut works_by_text = BTreeMap::<String, BTreeSet<String>>::new();
    for (work, path) in VENDORED {
        let text = fs::read_to_string(root.join(path))?;
        works_by_text.entry(text).or_default().insert(work.to_owned());
    }

    let crates = linked_crates(root, features)?;
    for linked in &crates {
        let work = format!("{} {} ({})", linked.name, linked.version, linked.licence());
        // Both crates come from one repository, but only the second ships its licence file.
        let is_holder =
            |other: &&Crate| linked.name == "mimalloc" && other.name == "libmimalloc-sys";
        let holder = crates.iter().find(is_holder).unwrap_or(linked);
        let dir = holder.manifest_path.parent().context("a manifest has no directory")?;
        let mut texts = licence_texts(dir)?;
        if texts.is_empty() {
            ensure!(is_satisfied(linked.licence(), WITHOUT_NOTICE), "{work} has no licence file");
            texts.push("The licence requires no notice.".to_owned());
        }
        for text in texts {
            works_by_text.entry(text).or_default().insert(work.clone());
        }
    }

    let mut notices =
        "tinykv includes the Rust standard library (MIT OR Apache-2.0) and the works \
                       below.\nWhere a work offers a choice of licences, tinykv uses a permissive \
                       one.\n"
            .to_owned();
    for (text, works) in works_by_text {
        let works = Vec::from_iter(works).join("\n");
        writeln!(notices, "\n{}\n{works}\n\n{}", "=".repeat(80), text.trim_end())?;
    }
    Ok(notices)
}

/// Returns the third-party crates in the Python module, and in a binary with the default features and
/// `features`.
fn linked_crates(root: &Path, features: &str) -> anyhow::Result<Vec<Crate>> {
    // `cargo metadata` unifies the features of the whole workspace, so it lists too many crates.
    let mut command = cargo(root, CARGO_TIMEOUT);
    with_python_module(command.args(["tree", "-p", "tinykv", "--features", features]));
    let tree = capture(command.args(["-e", "normal,no-proc-macro", "--prefix", "none"]))?;
    let linked: BTreeSet<&str> = tree.lines().map(|line| line.trim_end_matches(" (*)")).collect();

    let mut command = cargo(root, CARGO_TIMEOUT);
    command.args(["metadata", "--format-version=1", "--all-features"]);
    let json = capture(command.arg("--filter-platform=host-tuple"))?;
    let Metadata { mut packages } = serde_json::from_str(&json)?;

    packages.retain(|package| {
        let id = format!("{} v{}", package.name, package.version);
        package.source.is_some() && linked.contains(id.as_str())
    });
    ensure!(!packages.is_empty(), "unexpected output format from cargo tree");
    Ok(packages)
}

/// Reads the licence files below `dir`, including those of bundled C libraries.
fn licence_texts(dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut texts = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        if entry.file_type()?.is_dir() {
            if !UNLINKED_DIRS.contains(&name.as_str()) {
                texts.extend(licence_texts(&entry.path())?);
            }
        } else if is_licence_file(&name) {
            texts.push(String::from_utf8_lossy(&fs::read(entry.path())?).into_owned());
        }
    }
    Ok(texts)
}

fn is_licence_file(name: &str) -> bool {
    let prefixes = ["license", "licence", "copying", "copyright", "notice"];
    prefixes.iter().any(|prefix| name.starts_with(prefix)) && !name.ends_with(".rs")
}

/// Returns true if a user who accepts only `licences` complies with the SPDX `expression`.
fn is_satisfied(expression: &str, licences: &[&str]) -> bool {
    let Ok(expression) = Expression::parse_mode(expression, ParseMode::LAX) else { return false };
    expression.evaluate(|term| term.license.id().is_some_and(|id| licences.contains(&id.name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_only_permissive_licences() {
        for allowed in ["MIT/Apache-2.0", "Apache-2.0 OR GPL-2.0-only", "(MIT OR 0BSD) AND ISC"] {
            assert!(is_satisfied(allowed, ALLOWED), "{allowed}");
        }
        for rejected in ["GPL-3.0-only", "MIT AND GPL-2.0-only", "no licence", ""] {
            assert!(!is_satisfied(rejected, ALLOWED), "{rejected}");
        }
    }

    #[test]
    fn finds_the_licences_of_bundled_libraries() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["LICENSE-MIT", "c/lib/COPYING", "src/license.rs", "tests/COPYING"] {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, name).unwrap();
        }

        let mut texts = licence_texts(dir.path()).unwrap();
        texts.sort();
        assert_eq!(texts, ["LICENSE-MIT", "c/lib/COPYING"]);
    }
}
