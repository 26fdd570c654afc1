//! CI steps that wrap a cargo command: formatting, lints, tests and documentation.

use std::{collections::BTreeMap, path::Path, time::Duration};

use anyhow::ensure;

use crate::{
    cluster::Cluster,
    programs::{self, BUILD_TIMEOUT, Profile},
    run::{Command, Executed, cargo, stream, stream_all, tests_passed, with_timeout},
    tidy,
};

fn packages(root: &Path) -> anyhow::Result<u64> {
    let metadata = tidy::dependencies::metadata(root)?;
    Ok(metadata.packages.len() as u64)
}

pub(crate) fn fmt(root: &Path) -> anyhow::Result<Executed> {
    stream(cargo(root, BUILD_TIMEOUT).args(["fmt", "--all", "--check"]))?;
    Ok(Executed::new(packages(root)?, "packages checked for formatting"))
}

pub(crate) fn clippy(root: &Path) -> anyhow::Result<Executed> {
    let mut command = cargo(root, BUILD_TIMEOUT);
    programs::with_python_module(command.args(["clippy", "--workspace", "--all-targets"]));
    stream(command.args(["--", "-D", "warnings"]))?;

    // Build the client alone, without the features that the rest of the workspace enables.
    let mut client = cargo(root, BUILD_TIMEOUT);
    client.env_remove("CARGO_RESOLVER_FEATURE_UNIFICATION");
    client.args(["clippy", "-p", "tinykv", "--no-default-features"]);
    stream(client.args(["--", "-D", "warnings"]))?;
    Ok(Executed::new(packages(root)?, "packages without warnings"))
}

pub(crate) fn doc(root: &Path) -> anyhow::Result<Executed> {
    let mut command = cargo(root, BUILD_TIMEOUT);
    // Include private items, because these docs are mainly read by contributors.
    command
        .args(["doc", "--workspace", "--no-deps", "--document-private-items"])
        .env("RUSTDOCFLAGS", "-D warnings");
    stream(&mut command)?;
    Ok(Executed::new(packages(root)?, "packages documented"))
}

/// Checks the dependencies against the RustSec advisory database.
pub(crate) fn advisories(root: &Path) -> anyhow::Result<Executed> {
    if let Err(error) = stream(cargo(root, Duration::from_mins(1)).args(["deny", "fetch", "db"])) {
        return Ok(Executed::skipped(format!("cannot fetch the advisory database: {error:#}")));
    }
    stream(cargo(root, BUILD_TIMEOUT).args(["deny", "check", "advisories"]))?;
    Ok(Executed::new(1, "lock file without advisories"))
}

/// The environment variables that set the iteration counts of randomised tests. Each entry is a
/// variable's name and its default value.
const ITERATIONS: [(&str, u64); 12] = [
    ("BACKUP_KILLS", 10),
    ("BACKUP_RESTORE_POINTS", 2),
    ("CLIENT_HISTORIES", 300),
    ("CLIENT_MODEL_SEEDS", 90),
    ("CONVERGENCE_SEEDS", 16),
    ("COPROCESSOR_ARBITRARY_INPUTS", 400_000),
    ("COPROCESSOR_PLANS", 4_000),
    ("COURSE_SEEDS", 1),
    ("RAFT_ARBITRARY_STEPS", 400_000),
    ("RAFT_LOG_STATES", 200_000),
    ("SCHEDULER_ARBITRARY_STEPS", 60_000),
    ("TXN_HISTORIES", 2_000),
];

/// Runs all workspace tests. Randomised tests run `times` times as many iterations as usual. If
/// `times` is above 1, also raises the fault limit of the transaction interleaving tests.
pub(crate) fn test(root: &Path, times: u64, seed: u64) -> anyhow::Result<Executed> {
    let mut command = cargo(root, BUILD_TIMEOUT * u32::try_from(times)?);
    command.args(["test", "--workspace"]).env("PROPTEST_RNG_SEED", seed.to_string());
    if times > 1 {
        for (name, default) in ITERATIONS {
            command.env(name, (default * times).to_string());
        }
        command.env("TXN_TROUBLE", "all");
    }
    let suffix = if times > 1 {
        format!(", with {times} times the default iterations")
    } else {
        String::new()
    };
    run_tests(&mut command, &format!("tests{suffix}"))
}

/// Runs `cargo test`. A test that cannot run writes `SKIPPED <name>: <reason>` to standard error,
/// and the test runner takes it for a pass. The runner's own output may precede that text.
fn run_tests(command: &mut Command, description: &str) -> anyhow::Result<Executed> {
    let (output, status) = stream_all(command)?;
    ensure!(status.success(), "cargo test: {status}");

    let skips: BTreeMap<_, _> =
        output.lines().filter_map(|line| line.split_once("SKIPPED ")?.1.split_once(": ")).collect();
    let mut skips: Vec<_> =
        skips.iter().map(|(test, reason)| format!("{test}: {reason}")).collect();
    let passed = tests_passed(&output)?.saturating_sub(skips.len() as u64);

    // The runner itself reports a test that needs another operating system.
    let ignored = output.lines().filter(|line| line.contains(" ... ignored, "));
    skips.extend(ignored.map(str::to_owned));
    Ok(Executed::new(passed, description).with_skips(&skips))
}

/// Lints and tests the converter of RocksDB directories. Only this suite needs a C++ compiler.
pub(crate) fn rocksdb(root: &Path) -> anyhow::Result<Executed> {
    let selection = ["-p", "migrate", "--features", "rocksdb"];
    let mut clippy = cargo(root, BUILD_TIMEOUT);
    stream(clippy.arg("clippy").args(selection).args(["--all-targets", "--", "-D", "warnings"]))?;
    let mut test = cargo(root, BUILD_TIMEOUT);
    run_tests(test.arg("test").args(selection).arg("rocksdb"), "tests of the converter")
}

/// Lints `dev/raft-interop`, and runs `seeds` simulations of groups that mix our Raft with raft-rs.
pub(crate) fn raft_interop(root: &Path, seeds: u64) -> anyhow::Result<Executed> {
    let target = programs::target_dir(root)?;
    let run = |arguments: &[&str]| {
        let mut command = cargo(&root.join("dev/raft-interop"), BUILD_TIMEOUT);
        command.env("CARGO_TARGET_DIR", &target).env("RAFT_MIXED_SEEDS", seeds.to_string());
        stream(command.args(arguments))
    };

    run(&["fmt", "--check"])?;
    run(&["clippy", "--locked", "--all-targets", "--", "-D", "warnings"])?;
    let passed = tests_passed(&run(&["test", "--locked"])?)?;
    Ok(Executed::new(passed, format!("tests with raft-rs, {seeds} seeds")))
}

/// Builds tinykv with `profile`, and writes and reads a key on its `dev` cluster.
pub(crate) fn binary(root: &Path, profile: Profile) -> anyhow::Result<Executed> {
    if let Some(binary) = programs::given(programs::TINYKV_VARIABLE)? {
        return Ok(Executed::skipped(format!("{} replaces the build", binary.display())));
    }

    let binary = programs::build_with(root, profile)?;
    let cluster = Cluster::start(&binary, &[])?;
    let tinykv = |arguments: &[&str]| {
        let mut command = with_timeout(Duration::from_mins(2), &binary);
        stream(command.args(arguments).args(["--endpoints", &cluster.scheduler()]))
    };
    tinykv(&["put", "hello", "world"])?;
    ensure!(tinykv(&["get", "hello"])? == "world\n", "the cluster returned a wrong value");
    cluster.stop()?;
    Ok(Executed::new(1, "binary that serves a transaction"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skipped_tests_do_not_count_as_passed() {
        let script = r"printf 'test a::b ... '; printf 'SKIPPED %s: no root\n' a::b c c >&2
                       echo 'test result: ok. 5 passed; 0 failed'; exit $0";
        let run = |status| {
            run_tests(with_timeout(BUILD_TIMEOUT, "sh").args(["-c", script, status]), "tests")
        };
        assert_eq!(run("0").unwrap().to_string(), "3 tests (SKIPPED: a::b: no root; c: no root)");
        assert!(run("1").is_err());
    }
}
