//! Builds the tinykv binary that is published in releases. The build uses link-time optimisation,
//! and links against an old glibc version so that the binary also runs on old Linux distributions.
//! Profile-guided optimisation (PGO) is optional.
//!
//! PGO takes two builds. The first build is instrumented, and records how often each branch is
//! taken while it serves a mix of workloads. The compiler uses this profile for code layout and
//! inlining in the second build. The profile is recorded again each time instead of being checked
//! in, because it is only valid for the exact sources that it was recorded with.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context;

use crate::{
    cluster::Cluster,
    programs::{BUILD_TIMEOUT, PYTHON_MODULE, target_dir, with_python_module},
    run::{capture, cargo, stream, with_timeout},
};

/// The oldest glibc version that the Rust standard library supports.
const OLDEST_GLIBC: &str = "2.17";

/// The workloads that are run to record the PGO profile, as `tinykv bench` arguments. The list must
/// cover every common request type. If no workload executes a function, the compiler optimises that
/// function for size instead of speed.
const WORKLOADS: [&str; 12] = [
    "raw-get",
    "raw-get --no-load --clients 256 --batch 16",
    "raw-scan --no-load",
    "raw-put",
    "raw-put --clients 256 --batch 16",
    "txn-read",
    "txn-write --clients 256 --batch 16",
    "txn-mixed --keys-per-txn 2 --across-regions 2 --two-phase",
    "tpcb --pessimistic",
    "ycsb-e --over txn",
    "sql-point",
    "sql-index",
];

/// The timeout for each benchmark workload, and for each helper command such as `llvm-profdata`.
const TIMEOUT: Duration = Duration::from_mins(5);

/// Builds a release binary that also runs on old Linux distributions, and returns its path.
pub(super) fn portable(root: &Path) -> anyhow::Result<PathBuf> {
    compile(root, &[])
}

/// Like [`portable`], but with profile-guided optimisation.
pub(super) fn portable_with_pgo(root: &Path) -> anyhow::Result<PathBuf> {
    let profile = record_profile(root)?;
    compile(root, &[&format!("-Cprofile-use={}", profile.display())])
}

/// Builds the native module of the Python client for the same systems as [`portable`].
pub(super) fn portable_python_module(root: &Path) -> anyhow::Result<PathBuf> {
    let target = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let mut command = cargo(root, BUILD_TIMEOUT);
    command.args(["zigbuild", "--profile=dist", "--target", &format!("{target}.{OLDEST_GLIBC}")]);
    stream(with_python_module(&mut command))?;
    Ok(target_dir(root)?.join(target).join("dist").join(PYTHON_MODULE))
}

/// Compiles tinykv against [`OLDEST_GLIBC`] with the additional rustc `flags`, and returns the
/// binary's path.
///
/// For PGO, both the instrumented build and the final build must use this function. The profile
/// identifies functions by symbol name, and a plain `cargo build` produces different names. The
/// compiler would silently ignore the profile data for names that do not match.
fn compile(root: &Path, flags: &[&str]) -> anyhow::Result<PathBuf> {
    let target = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let mut command = cargo(root, BUILD_TIMEOUT);
    command.args(["zigbuild", "--profile=dist", "-p", "tinykv", "--bin", "tinykv", "--target"]);
    command.arg(format!("{target}.{OLDEST_GLIBC}"));
    // Pass the flags with `--config`, which adds them to the flags in `.cargo/config.toml`. Setting
    // RUSTFLAGS would replace the flags in that file.
    let flags = serde_json::to_string(flags)?;
    command.arg("--config").arg(format!("target.{target}.rustflags={flags}"));
    stream(&mut command).context(
        "the portable build failed; it needs cargo-zigbuild and zig: pip install cargo-zigbuild \
         ziglang",
    )?;
    Ok(target_dir(root)?.join(target).join("dist/tinykv"))
}

/// Records a PGO profile, and returns its path. Builds an instrumented binary, runs the benchmark
/// workloads against it over plaintext and over TLS, and merges the recorded branch counts.
fn record_profile(root: &Path) -> anyhow::Result<PathBuf> {
    let profdata = llvm_profdata(root)?;
    let dir = target_dir(root)?.join("pgo");
    // Delete the branch counts from earlier runs, which would otherwise be merged into this
    // profile.
    let _ = fs::remove_dir_all(&dir);
    let counts = dir.join("counts");
    let profile = dir.join("tinykv.profdata");
    // Link with `cc`, because zig cannot link the profiler runtime. The resulting binary may need a
    // newer glibc, which does not matter because this binary is never distributed.
    let binary =
        compile(root, &[&format!("-Cprofile-generate={}", counts.display()), "-Clinker=cc"])?;

    run_workloads(&binary, &[])?;
    run_workloads(&binary, &tls_settings(&binary, &dir.join("tls"))?)?;
    capture(with_timeout(TIMEOUT, profdata).args(["merge", "--output"]).arg(&profile).arg(counts))?;
    Ok(profile)
}

/// Runs every workload on a new cluster of three stores. `security` holds the TLS settings for the
/// cluster and its clients, and is empty for plaintext.
fn run_workloads(binary: &Path, security: &[String]) -> anyhow::Result<()> {
    let mut settings = vec!["storage.api=v2", "node.stores=3", "memory.limit=2GiB"];
    settings.extend(security.iter().map(String::as_str));
    let cluster = Cluster::start(binary, &settings)?;
    for workload in WORKLOADS {
        let mut command = with_timeout(TIMEOUT, binary);
        command.args(["-e", &cluster.scheduler(), "bench"]).args(workload.split(' '));
        command.args(security.iter().flat_map(|setting| ["--config", setting]));
        stream(command.args(["--keep", "--api", "v2", "--seconds", "3", "--keys", "30000"]))?;
    }
    // Shut down gracefully, because an instrumented process writes its branch counts only when it
    // exits normally.
    cluster.stop()
}

/// Creates a CA and a localhost certificate in `dir`. Returns the `security` settings that enable
/// TLS with these files.
fn tls_settings(binary: &Path, dir: &Path) -> anyhow::Result<[String; 3]> {
    for arguments in ["ca", "issue --name node --role peer --host 127.0.0.1"] {
        let mut command = with_timeout(TIMEOUT, binary);
        capture(command.arg("cert").args(arguments.split(' ')).arg("--dir").arg(dir))?;
    }
    let files = [("ca", "ca.pem"), ("cert", "node.pem"), ("key", "node-key.pem")];
    Ok(files.map(|(kind, file)| format!("security.{kind}-path={}", dir.join(file).display())))
}

/// Finds `llvm-profdata` in the Rust toolchain, or else on the `PATH`. The tool must have the same
/// LLVM major version as rustc, because other versions cannot read the profile data.
fn llvm_profdata(root: &Path) -> anyhow::Result<PathBuf> {
    let rustc = |arguments: [&str; 2]| {
        capture(with_timeout(TIMEOUT, "rustc").current_dir(root).args(arguments))
    };
    let version_text = rustc(["--version", "--verbose"])?;
    let wanted = llvm_major(&version_text).context("no LLVM version found in the rustc output")?;
    let bundled =
        Path::new(rustc(["--print", "target-libdir"])?.trim()).with_file_name("bin/llvm-profdata");
    let is_compatible = |program: &PathBuf| {
        let version_text = capture(with_timeout(TIMEOUT, program).arg("--version"));
        version_text.is_ok_and(|version_text| llvm_major(&version_text) == Some(wanted))
    };
    [bundled, "llvm-profdata".into()].into_iter().find(is_compatible).with_context(|| {
        format!("cannot find llvm-profdata for LLVM {wanted}: run rustup component add llvm-tools")
    })
}

/// Extracts the LLVM major version from a tool's `--version` output.
fn llvm_major(version_text: &str) -> Option<&str> {
    let (_, version) = version_text.split_once("LLVM version")?;
    version.trim_start_matches([':', ' ']).split('.').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_llvm_version_from_rustc_and_profdata() {
        assert_eq!(llvm_major("release: 1.95.0\nLLVM version: 22.1.2\n"), Some("22"));
        assert_eq!(llvm_major("LLVM (http://llvm.org/):\n  LLVM version 14.0.6\n"), Some("14"));
        assert_eq!(llvm_major("Unknown command!\n"), None);
    }
}
