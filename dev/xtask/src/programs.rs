//! Builds the binaries that the test steps run.
//!
//! A run selects one [`Profile`], and builds each binary once. A later suite therefore never waits
//! for the build directory, which a background suite may have locked.

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    sync::{Mutex, OnceLock},
    time::Duration,
};

use anyhow::Context;

use crate::{
    run::{Command, cache, capture, cargo, stream, with_timeout},
    tidy::dependencies,
};

/// The build timeout. A cold build of RocksDB takes up to 45 minutes on two cores.
pub(crate) const BUILD_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// The builds that the suites run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Profile {
    /// The README's `quick` binary, with the simulator and the chaos harness of `cargo test`.
    Quick,
    /// Release builds of everything. Only these are held to limits on speed.
    Release,
}

static SELECTED: OnceLock<Profile> = OnceLock::new();

impl Profile {
    /// Makes this the profile of all suites. The default is [`Profile::Release`].
    pub(crate) fn select(self) {
        SELECTED.set(self).expect("the profile should be selected before the first build");
    }

    pub(crate) fn selected() -> Profile {
        *SELECTED.get_or_init(|| Profile::Release)
    }

    fn name(self) -> &'static str {
        match self {
            Profile::Quick => "quick",
            Profile::Release => "release",
        }
    }
}

/// The environment variable that names a binary to test instead of a new build.
pub(crate) const TINYKV_VARIABLE: &str = "XTASK_TINYKV";

/// The environment variable that names a directory with prebuilt `sim` and `chaos` binaries.
pub(crate) const HARNESS_VARIABLE: &str = "XTASK_HARNESS_DIR";

/// Returns the absolute form of the path in an environment variable, if the variable is set.
pub(crate) fn given(variable: &str) -> anyhow::Result<Option<PathBuf>> {
    let path = env::var_os(variable).map(fs::canonicalize).transpose();
    path.with_context(|| format!("cannot find the path in {variable}"))
}

/// Returns Cargo's target directory.
pub(crate) fn target_dir(root: &Path) -> anyhow::Result<PathBuf> {
    Ok(dependencies::metadata(root)?.target_directory)
}

/// Returns the path of the `tinykv` binary under test.
pub(crate) fn build_tinykv(root: &Path) -> anyhow::Result<PathBuf> {
    match given(TINYKV_VARIABLE)? {
        Some(binary) => Ok(binary),
        None => build_with(root, Profile::selected()),
    }
}

/// Builds `tinykv` with `profile`, and returns its path.
pub(crate) fn build_with(root: &Path, profile: Profile) -> anyhow::Result<PathBuf> {
    let mut command = cargo(root, BUILD_TIMEOUT);
    command.args(["build", "--profile", profile.name(), "-p", "tinykv", "--bin", "tinykv"]);

    let output = target_dir(root)?.join(profile.name());
    Ok(build_once(&mut command, &output, "product", &["tinykv"])?.join("tinykv"))
}

/// Runs a build, unless this process has done so before. Returns a directory with links to the
/// `binaries` in `output`, where a build with other features would replace them.
fn build_once(
    command: &mut Command,
    output: &Path,
    variant: &str,
    binaries: &[&str],
) -> anyhow::Result<PathBuf> {
    static BUILT: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

    let dir = output.join("tested").join(variant);
    let mut built = BUILT.lock().expect("a build should not panic");
    if built.contains(&dir) {
        return Ok(dir);
    }

    stream(command)?;
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    fs::create_dir_all(&dir)?;
    for name in binaries {
        fs::hard_link(output.join(name), dir.join(name))?;
    }
    built.insert(dir.clone());
    Ok(dir)
}

/// The file name of the Python client's native module in a build directory.
pub(crate) const PYTHON_MODULE: &str = "libtinykv_python.so";

/// Builds the native module of the Python client, and returns its path.
pub(crate) fn build_python_module(root: &Path) -> anyhow::Result<PathBuf> {
    // A joint build with `tinykv` would give the module Tokio's signal driver, which breaks daemons.
    let profile = Profile::selected().name();
    let mut command = cargo(root, BUILD_TIMEOUT);
    command.args(["build", "--profile", profile, "--lib"]);
    stream(with_python_module(&mut command))?;
    Ok(target_dir(root)?.join(profile).join(PYTHON_MODULE))
}

/// Adds the native module to a cargo command. The stable ABI needs no interpreter at build time.
pub(crate) fn with_python_module(cargo: &mut Command) -> &mut Command {
    cargo.env("PYO3_NO_PYTHON", "1").env("PYO3_BUILD_EXTENSION_MODULE", "1");
    cargo.args(["-p", "python", "--features", "python/extension"])
}

/// Returns the path of the binary of the release `commit`. The binary is built from git history on
/// first use, and then cached.
pub(crate) fn release(root: &Path, commit: &str) -> anyhow::Result<PathBuf> {
    let dir = cache("releases")?;
    let kept = dir.join(format!("tinykv-{commit}"));
    if kept.exists() {
        return Ok(kept);
    }

    let source = dir.join("source");
    let archive = dir.join("source.tar");
    let mut git = with_timeout(BUILD_TIMEOUT, "git");
    git.current_dir(root).args(["archive", "--format=tar", "--output"]).arg(&archive).arg(commit);
    capture(&mut git)?;

    if source.exists() {
        fs::remove_dir_all(&source)?;
    }
    fs::create_dir_all(&source)?;
    capture(with_timeout(BUILD_TIMEOUT, "tar").arg("-xf").arg(&archive).arg("-C").arg(&source))?;

    let target = source.join("target");
    let mut command = cargo(&source, BUILD_TIMEOUT);
    command.args(["build", "--profile=quick", "-p", "tinykv", "--bin", "tinykv", "--target-dir"]);
    stream(command.arg(&target))?;

    // Copy the binary to a temporary name and then rename it, so that an interrupted copy never
    // leaves a partial binary in the cache.
    let built = dir.join("tinykv.new");
    fs::copy(target.join("quick/tinykv"), &built)?;
    fs::rename(&built, &kept)?;
    fs::remove_dir_all(&source)?;
    fs::remove_file(&archive)?;
    Ok(kept)
}

/// Builds `sim` and `chaos` if they are out of date, and returns their directory.
pub(crate) fn harness(root: &Path) -> anyhow::Result<PathBuf> {
    if let Some(dir) = given(HARNESS_VARIABLE)? {
        return Ok(dir);
    }

    let mut command = cargo(root, BUILD_TIMEOUT);
    command.arg("build");
    let dir = match Profile::selected() {
        Profile::Quick => {
            // `--tests` makes Cargo enable the same features as `cargo test`, so the binaries that
            // `cargo test` built are reused.
            command.arg("--profile=test");
            command.args(["--workspace", "--tests", "--bin", "sim", "--bin", "chaos"]);
            "debug"
        }
        Profile::Release => {
            command.args(["--release", "-p", "sim", "-p", "chaos"]);
            "release"
        }
    };
    build_once(&mut command, &target_dir(root)?.join(dir), "harness", &["sim", "chaos"])
}
