//! Builds the binaries that the test steps run.
//!
//! Short test runs use debug builds of the simulator and the chaos harness, because `cargo test`
//! has already compiled them. Long test runs use release builds, which take longer to compile but
//! run faster. RocksDB is only compiled in the release profile.

use std::{
    env, fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;

use crate::{
    run::{Command, cache, capture, cargo, stream, with_timeout},
    tidy::dependencies,
};

/// The build timeout. A cold build of RocksDB takes up to 45 minutes on two cores.
pub(crate) const BUILD_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// The storage engine to build and run tinykv with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Engine {
    /// The default engine, which the released packages use.
    Default,
    /// RocksDB, selected with `storage.engine = "rocksdb"`.
    RocksDb,
}

impl Engine {
    /// Returns the engine's name, as used in the file names of chaos reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Engine::Default => "default",
            Engine::RocksDb => "rocksdb",
        }
    }
}

/// The build profile of the simulator and the chaos harness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harness {
    /// The debug build that `cargo test` also produces, with debug assertions enabled.
    Debug,
    /// An optimised release build.
    Release,
}

/// The environment variable that names a binary to test instead of the default release build.
pub(crate) const TINYKV_VARIABLE: &str = "XTASK_TINYKV";

/// The environment variable that names a directory with prebuilt `sim` and `chaos` binaries.
const HARNESS_VARIABLE: &str = "XTASK_HARNESS_DIR";

/// Returns the absolute form of the path in an environment variable, if the variable is set.
pub(crate) fn given(variable: &str) -> anyhow::Result<Option<PathBuf>> {
    let path = env::var_os(variable).map(fs::canonicalize).transpose();
    path.with_context(|| format!("cannot find the path in {variable}"))
}

/// Returns Cargo's target directory.
pub(crate) fn target_dir(root: &Path) -> anyhow::Result<PathBuf> {
    Ok(dependencies::metadata(root)?.target_directory)
}

/// Builds `tinykv` in the release profile if it is out of date, and returns its path.
pub(crate) fn build_tinykv(root: &Path, engine: Engine) -> anyhow::Result<PathBuf> {
    if engine == Engine::Default
        && let Some(binary) = given(TINYKV_VARIABLE)?
    {
        return Ok(binary);
    }

    let mut command = cargo(root, BUILD_TIMEOUT);
    command.args(["build", "--release", "-p", "tinykv", "--bin", "tinykv"]);
    if engine == Engine::RocksDb {
        command.args(["--features", "rocksdb"]);
    }
    stream(&mut command)?;
    let built = target_dir(root)?.join("release/tinykv");
    match engine {
        Engine::Default => Ok(built),
        Engine::RocksDb => {
            // Copy the binary to a separate path, because the next build without RocksDB would
            // overwrite the original.
            let kept = built.with_file_name("tinykv-rocksdb");
            fs::copy(&built, &kept).with_context(|| format!("cannot write {}", kept.display()))?;
            Ok(kept)
        }
    }
}

/// The file name of the Python client's native module in a build directory.
pub(crate) const PYTHON_MODULE: &str = "libtinykv_python.so";

/// Builds the native module of the Python client, and returns its path.
pub(crate) fn build_python_module(root: &Path) -> anyhow::Result<PathBuf> {
    // With `tinykv`, the dependencies have the features of the release build, and are reused.
    let mut command = cargo(root, BUILD_TIMEOUT);
    stream(with_python_module(command.args(["build", "--release", "--lib", "-p", "tinykv"])))?;
    Ok(target_dir(root)?.join("release").join(PYTHON_MODULE))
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
    command.args(["build", "--release", "-p", "tinykv", "--bin", "tinykv", "--target-dir"]);
    stream(command.arg(&target))?;

    // Copy the binary to a temporary name and then rename it, so that an interrupted copy never
    // leaves a partial binary in the cache.
    let built = dir.join("tinykv.new");
    fs::copy(target.join("release/tinykv"), &built)?;
    fs::rename(&built, &kept)?;
    fs::remove_dir_all(&source)?;
    fs::remove_file(&archive)?;
    Ok(kept)
}

/// Builds `sim` and `chaos` if they are out of date, and returns their directory.
pub(crate) fn harness(root: &Path, harness: Harness) -> anyhow::Result<PathBuf> {
    if let Some(dir) = given(HARNESS_VARIABLE)? {
        return Ok(dir);
    }

    let mut command = cargo(root, BUILD_TIMEOUT);
    command.arg("build");
    let dir = match harness {
        Harness::Debug => {
            // `--tests` makes Cargo enable the same features as `cargo test`, so the binaries that
            // `cargo test` built are reused.
            command.args(["--workspace", "--tests", "--bin", "sim", "--bin", "chaos"]);
            "debug"
        }
        Harness::Release => {
            command.args(["--release", "-p", "sim", "-p", "chaos"]);
            "release"
        }
    };
    stream(&mut command)?;
    Ok(target_dir(root)?.join(dir))
}
