//! Records the git commit for `tinykv version`. A build without a git repository can set the
//! environment variable `TINYKV_BUILD_COMMIT` instead.

use std::{env, path::Path, process::Command};

const VARIABLE: &str = "TINYKV_BUILD_COMMIT";

fn main() {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let commit = env::var(VARIABLE).ok().or_else(head_commit);
    println!("cargo::rustc-env=GIT_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
}

/// Returns the checked-out commit, and tells Cargo to rerun this script when it changes.
fn head_commit() -> Option<String> {
    let branch = git(&["rev-parse", "--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", "logs/HEAD", &branch] {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo treats a missing file as changed, and a packed branch has no file.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }

    git(&["rev-parse", "HEAD"])
}

/// Runs git in tinykv's own repository, never in one that holds a vendored copy of the sources.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("--git-dir=../../.git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
