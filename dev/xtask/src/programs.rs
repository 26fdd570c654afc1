//! The programs that proofs run, each built once and in the profile that is ready soonest.
//!
//! Simulator and harness are there after `cargo test`, which has compiled them in any case; for runs of many minutes an
//! optimised build pays. RocksDB is compiled in the release profile only.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;

use crate::{
    run::{TookTooLong, cache, capture, cargo, limited, stream},
    tidy::dependencies,
};

/// How long a build may take: a first one of RocksDB needs up to three quarters of an hour on two cores.
pub(crate) const BUILD_LIMIT: Duration = Duration::from_secs(60 * 60);

/// The product with or without RocksDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Engine {
    /// As users get it.
    Default,
    /// Started with `storage.engine = "rocksdb"`.
    RocksDb,
}

impl Engine {
    /// Its name in reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Engine::Default => "default",
            Engine::RocksDb => "rocksdb",
        }
    }
}

/// How simulator and harness are compiled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Harness {
    /// By `cargo test`, with debug assertions.
    Tested,
    /// Optimised.
    Fast,
}

/// Cargo's target folder.
pub(crate) fn target_dir(root: &Path) -> anyhow::Result<PathBuf> {
    Ok(dependencies::metadata(root)?.target_directory)
}

/// Builds `tinykv`, if it is not fresh. Returns where it is.
pub(crate) fn product(root: &Path, engine: Engine) -> anyhow::Result<PathBuf> {
    let mut command = cargo(root, BUILD_LIMIT);
    command.args(["build", "--release", "-p", "tinykv", "--bin", "tinykv"]);
    if engine == Engine::RocksDb {
        command.args(["--features", "rocksdb"]);
    }
    stream(&mut command)?;
    let built = target_dir(root)?.join("release/tinykv");
    match engine {
        Engine::Default => Ok(built),
        Engine::RocksDb => {
            // The next build without it takes the place of this one.
            let kept = built.with_file_name("tinykv-rocksdb");
            fs::copy(&built, &kept).with_context(|| format!("cannot write {}", kept.display()))?;
            Ok(kept)
        }
    }
}

/// The first release.
const FIRST_RELEASE: &str = "72e65b4a194e2708e65a65edc8dc3137bcd73124";

/// The product as it was first released, built from the history of the repository once and kept with the caches. `None`: this
/// copy of the repository has no such history.
pub(crate) fn first_release(root: &Path) -> anyhow::Result<Option<PathBuf>> {
    let folder = cache("releases")?;
    let kept = folder.join(format!("tinykv-{FIRST_RELEASE}"));
    if kept.exists() {
        return Ok(Some(kept));
    }
    let (source, archive) = (folder.join("source"), folder.join("source.tar"));
    let mut git = limited(BUILD_LIMIT, "git");
    git.current_dir(root)
        .args(["archive", "--format=tar", "--output"])
        .arg(&archive)
        .arg(FIRST_RELEASE);
    if capture(&mut git).is_err() {
        return Ok(None);
    }
    if source.exists() {
        fs::remove_dir_all(&source)?;
    }
    fs::create_dir_all(&source)?;
    capture(limited(BUILD_LIMIT, "tar").arg("-xf").arg(&archive).arg("-C").arg(&source))?;
    let target = source.join("target");
    let mut command = cargo(&source, BUILD_LIMIT);
    command.args(["build", "--release", "-p", "tinykv", "--bin", "tinykv", "--target-dir"]);
    stream(command.arg(&target))?;
    // In one step: what is there is whole.
    let built = folder.join("tinykv.new");
    fs::copy(target.join("release/tinykv"), &built)?;
    fs::rename(&built, &kept)?;
    fs::remove_dir_all(&source)?;
    fs::remove_file(&archive)?;
    Ok(Some(kept))
}

/// Builds `sim` and `chaos`, if they are not fresh. Returns the folder that they are in.
pub(crate) fn harness(root: &Path, harness: Harness) -> anyhow::Result<PathBuf> {
    let mut command = cargo(root, BUILD_LIMIT);
    command.arg("build");
    let folder = match harness {
        Harness::Tested => {
            // Naming the tests chooses the features with which `cargo test` has compiled everything.
            command.args(["--workspace", "--tests", "--bin", "sim", "--bin", "chaos"]);
            "debug"
        }
        Harness::Fast => {
            command.args(["--release", "-p", "sim", "-p", "chaos"]);
            "release"
        }
    };
    stream(&mut command)?;
    Ok(target_dir(root)?.join(folder))
}

/// Whether RocksDB is compiled within `limit`. With a compiler cache the next try goes on where this one ended.
pub(crate) fn compile_rocksdb(root: &Path, limit: Duration) -> anyhow::Result<bool> {
    let mut command = cargo(root, limit);
    command.args(["build", "--release", "-p", "engine", "--features", "rocksdb"]);
    match stream(&mut command) {
        Ok(_) => Ok(true),
        Err(error) if error.is::<TookTooLong>() => Ok(false),
        Err(error) => Err(error),
    }
}
