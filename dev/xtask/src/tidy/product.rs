//! Checks the dependency tree of the tinykv binary. Test-only features must be disabled, and each
//! networking library must have only one version. Also checks the Python module's features, and
//! that a program can depend on the client alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use anyhow::{Context, ensure};

use super::{File, Finding};
use crate::run::{capture, cargo};

/// The test-only features, which must not be enabled in the tinykv binary.
const TEST_FEATURES: [&str; 4] = ["testing", "sim", "mutants", "manual-driver"];

/// The networking libraries that may have only one version each in `Cargo.lock`. A second version
/// would duplicate part of the network stack in the binary.
const ONE_VERSION: [&str; 9] =
    ["axum", "bytes", "h2", "http", "hyper", "prost", "rustls", "tokio", "tonic"];

/// The workspace crates that `tinykv` may depend on without its features. None is part of a server.
const CLIENT_CRATES: [&str; 7] =
    ["tinykv", "client", "encryption", "proto", "runtime", "tls", "types"];

/// Checks the enabled features and the locked versions of tinykv's dependencies.
pub(super) fn check(root: &Path, files: &[File]) -> anyhow::Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for features in ["default", "default,rocksdb"] {
        let tree = tree(root, &["-p", "tinykv", "--features", features, "-e", "normal,features"])?;
        findings.extend(test_features(&tree));
    }
    findings.extend(signal_feature(root)?);
    let client_only = tree(root, &["-p", "tinykv", "--no-default-features", "-e", "normal"])?;
    findings.extend(server_crates(&client_only));

    let lock =
        files.iter().find(|file| file.path == "Cargo.lock").and_then(|file| file.text.as_deref());
    match lock {
        Some(lock) => findings.extend(versions(lock)),
        None => findings.push(Finding::new("Cargo.lock", "the file is missing")),
    }
    findings.dedup();
    Ok(findings)
}

/// Returns the output of `cargo tree`, with the features of a build of only the selected package.
fn tree(root: &Path, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = cargo(root, Duration::from_secs(300));
    command.env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION");
    let tree = capture(command.args(["tree", "--prefix", "none"]).args(arguments))?;
    ensure!(tree.lines().count() > 50, "unexpected output format from cargo tree");
    Ok(tree)
}

/// Reports if the Python module has Tokio's `signal` feature, which breaks daemons (see the root
/// `Cargo.toml`).
fn signal_feature(root: &Path) -> anyhow::Result<Option<Finding>> {
    let selection = ["-p", "python", "--features", "extension"];
    let tree = tree(root, &[&selection[..], &["-e", "normal", "--format", "{p} {f}"]].concat())?;
    let tokio = tree.lines().find(|line| line.starts_with("tokio v"));
    let tokio = tokio.context("the Python module does not depend on tokio")?;

    let has_signal = tokio.split([' ', ',']).any(|feature| feature == "signal");
    Ok(has_signal.then(|| Finding::new("crates/python", "Tokio's feature signal is enabled")))
}

/// Reports the server's crates in `tree`, the output of `cargo tree` for the client alone.
fn server_crates(tree: &str) -> Vec<Finding> {
    let crates = workspace_crates(tree).into_iter().filter(|name| !CLIENT_CRATES.contains(name));
    let message = "the crate is built for a program that needs only the client";
    crates.map(|name| Finding::new(format!("crates/{name}"), message)).collect()
}

fn workspace_crates(tree: &str) -> BTreeSet<&str> {
    let lines = tree.lines().filter(|line| line.contains(" (/"));
    lines.filter_map(|line| line.split(' ').next()).collect()
}

/// Reports the test-only features that are enabled in `tree`, the output of `cargo tree`. Each line
/// of `tree` is either `name v1.2.3 (path)` or `name feature "x"`. Only workspace crates are
/// checked, because external crates may use the same feature names.
fn test_features(tree: &str) -> Vec<Finding> {
    let workspace_crates = workspace_crates(tree);

    let mut findings = Vec::new();
    for line in tree.lines() {
        let mut words = line.split(' ');
        let (Some(krate), Some("feature"), Some(feature)) =
            (words.next(), words.next(), words.next())
        else {
            continue;
        };

        let feature = feature.trim_matches('"');
        if workspace_crates.contains(krate) && TEST_FEATURES.contains(&feature) {
            findings.push(Finding::new(
                format!("crates/{krate}"),
                format!("test-only feature {feature} is enabled in the tinykv binary"),
            ));
        }
    }
    findings
}

fn versions(lock: &str) -> Vec<Finding> {
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut lines = lock.lines();
    while let Some(line) = lines.next() {
        let Some(name) = line.strip_prefix("name = ") else { continue };
        let version =
            lines.next().and_then(|line| line.strip_prefix("version = ")).unwrap_or_default();
        versions.entry(name.trim_matches('"')).or_default().push(version.trim_matches('"'));
    }

    let duplicates = ONE_VERSION
        .iter()
        .filter_map(|name| versions.get_key_value(name))
        .filter(|(_, versions)| versions.len() > 1);
    duplicates
        .map(|(name, versions)| {
            Finding::new(
                "Cargo.lock",
                format!("{name} is locked at multiple versions: {}", versions.join(", ")),
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_test_features_of_workspace_crates_only() {
        let tree = "tinykv v0.1.0 (/x)\n\
             engine v0.1.0 (/x)\n\
             engine feature \"testing\"\n\
             other feature \"sim\"\n\
             other v1.0.0\n\
             engine feature \"default\"\n";
        let findings = test_features(tree);
        assert_eq!(
            findings,
            [Finding::new(
                "crates/engine",
                "test-only feature testing is enabled in the tinykv binary"
            )]
        );
    }

    #[test]
    fn reports_server_crates_in_the_client_build() {
        let tree = "tinykv v0.1.0 (/x)\nclient v0.1.0 (/x)\nengine v0.1.0 (/x)\nserver v1.0.0\n";
        let message = "the crate is built for a program that needs only the client";
        assert_eq!(server_crates(tree), [Finding::new("crates/engine", message)]);
    }

    #[test]
    fn reports_duplicate_request_path_library() {
        let lock = "[[package]]\n\
             name = \"tonic\"\n\
             version = \"0.13.0\"\n\n\
             [[package]]\n\
             name = \"tonic\"\n\
             version = \"0.14.0\"\n\n\
             [[package]]\n\
             name = \"syn\"\n\
             version = \"1.0.0\"\n\
             [[package]]\n\
             name = \"syn\"\n\
             version = \"2.0.0\"\n";
        assert_eq!(
            versions(lock),
            [Finding::new("Cargo.lock", "tonic is locked at multiple versions: 0.13.0, 0.14.0")]
        );
    }
}
