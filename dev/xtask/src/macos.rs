//! Type-checks the code for macOS on any machine. Nothing is linked or run.

use std::path::Path;

use serde::Deserialize;

use crate::{
    programs::{BUILD_TIMEOUT, target_dir},
    run::{Executed, capture, cargo, stream, with_timeout},
};

const TARGET: &str = "aarch64-apple-darwin";

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    /// The native library that the package's build script compiles.
    links: Option<String>,
}

/// Checks the library and the binaries that users build.
pub(crate) fn check_product(root: &Path) -> anyhow::Result<Executed> {
    check(root, &["--package", "tinykv"])
}

/// Checks everything that `cargo test --workspace` builds.
pub(crate) fn check_tests(root: &Path) -> anyhow::Result<Executed> {
    check(root, &["--workspace", "--all-targets"])
}

fn check(root: &Path, selection: &[&str]) -> anyhow::Result<Executed> {
    stream(
        with_timeout(BUILD_TIMEOUT, "rustup").current_dir(root).args(["target", "add", TARGET]),
    )?;

    let mut command = cargo(root, BUILD_TIMEOUT);
    command.args(["check", "--keep-going", "--target", TARGET]).args(selection);
    command.arg("--target-dir").arg(target_dir(root)?.join("macos"));

    // Compiling C for macOS needs Apple's SDK. An override makes Cargo skip the build script.
    for library in native_libraries(root)? {
        command.args(["--config", &format!("target.{TARGET}.{library}.rustc-link-lib=[]")]);
    }

    stream(&mut command)?;
    Ok(Executed::new(1, format!("type check for {TARGET}")))
}

/// Returns the names of the native libraries among the dependencies.
fn native_libraries(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut command = cargo(root, BUILD_TIMEOUT);
    command.args(["metadata", "--format-version", "1", "--filter-platform", TARGET]);
    let metadata: Metadata = serde_json::from_str(&capture(&mut command)?)?;
    Ok(metadata.packages.into_iter().filter_map(|package| package.links).collect())
}
