//! Type-checks the code for macOS on any machine. Nothing is linked or run.

use std::{
    env,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use crate::{
    programs::{BUILD_TIMEOUT, target_dir},
    run::{Executed, cache, capture, cargo, stream, with_timeout},
};

const TARGET: &str = "aarch64-apple-darwin";

/// The version of Rust to install from conda-forge if the default compiler lacks [`TARGET`].
const CONDA_RUST: &str = "1.96.0";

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
    let description = format!("type check for {TARGET}");
    let Some(rustc) = compiler()? else {
        let reason = format!("run `rustup target add {TARGET}`, or install micromamba");
        return Ok(Executed::skipped(reason));
    };

    let mut command = cargo(root, BUILD_TIMEOUT);
    command.env("RUSTC", rustc);
    command.args(["check", "--keep-going", "--target", TARGET]).args(selection);
    command.arg("--target-dir").arg(target_dir(root)?.join("macos"));

    // Compiling C for macOS needs Apple's SDK. An override makes Cargo skip the build script.
    for library in native_libraries(root)? {
        command.args(["--config", &format!("target.{TARGET}.{library}.rustc-link-lib=[]")]);
    }

    stream(&mut command)?;
    Ok(Executed::new(1, description))
}

/// Returns the names of the native libraries among the dependencies.
fn native_libraries(root: &Path) -> anyhow::Result<Vec<String>> {
    let mut command = cargo(root, BUILD_TIMEOUT);
    command.args(["metadata", "--format-version", "1", "--filter-platform", TARGET]);
    let metadata: Metadata = serde_json::from_str(&capture(&mut command)?)?;
    Ok(metadata.packages.into_iter().filter_map(|package| package.links).collect())
}

/// Returns a compiler that has the standard library of [`TARGET`], and installs one if necessary.
/// Returns `None` if there is no such compiler and no installer.
fn compiler() -> anyhow::Result<Option<PathBuf>> {
    let prefix = cache("macos")?.join(CONDA_RUST);
    let installed = prefix.join("bin/rustc");
    for rustc in [Path::new("rustc"), &installed] {
        if has_target(rustc) {
            return Ok(Some(rustc.to_owned()));
        }
    }

    if capture(with_timeout(BUILD_TIMEOUT, "micromamba").arg("--version")).is_err() {
        return Ok(None);
    }

    let mut command = with_timeout(BUILD_TIMEOUT, "micromamba");
    command.args(["create", "--quiet", "--yes", "--no-deps", "--channel", "conda-forge"]);
    command.arg("--prefix").arg(prefix);
    command.arg(format!("rust={CONDA_RUST}"));
    command.arg(format!("rust-std-{}-unknown-linux-gnu={CONDA_RUST}", env::consts::ARCH));
    command.arg(format!("rust-std-{TARGET}={CONDA_RUST}"));
    stream(&mut command)?;
    Ok(Some(installed))
}

fn has_target(rustc: &Path) -> bool {
    let mut command = with_timeout(BUILD_TIMEOUT, rustc);
    command.args(["--print", "target-libdir", "--target", TARGET]);
    capture(&mut command).is_ok_and(|dir| Path::new(dir.trim()).exists())
}
