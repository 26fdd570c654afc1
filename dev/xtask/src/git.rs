//! Ties the results of suites and benchmarks to a commit.

use std::{path::Path, time::Duration};

use anyhow::ensure;

use crate::run::{capture, with_timeout};

/// Runs git in `root`, and returns its trimmed output.
pub(crate) fn git(root: &Path, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = with_timeout(Duration::from_secs(60), "git");
    Ok(capture(command.current_dir(root).args(arguments))?.trim().to_owned())
}

/// Returns the checked-out commit. Fails if anything other than the manual differs from it.
pub(crate) fn clean_commit(root: &Path) -> anyhow::Result<String> {
    let commit = git(root, &["rev-parse", "--short=8", "HEAD"])?;
    check_unchanged(root, &commit)?;
    Ok(commit)
}

/// Fails if a tracked file outside the manual differs from `commit`, or a source file is untracked.
pub(crate) fn check_unchanged(root: &Path, commit: &str) -> anyhow::Result<()> {
    let changed = git(root, &["diff", "--name-only", commit, "--", ":!docs", ":!*.md"])?;
    let untracked =
        git(root, &["ls-files", "--others", "--exclude-standard", "--", "*/*", ":!docs"])?;
    let files = Vec::from_iter(changed.lines().chain(untracked.lines())).join(", ");
    ensure!(
        files.is_empty(),
        "the checkout differs from {commit} in {files}; commit, and run again"
    );
    Ok(())
}

/// Derives a number from the tree hash of `HEAD`, which depends only on the committed contents. The
/// number has 48 bits, so adding a count of seeds cannot overflow.
pub(crate) fn tree_number(root: &Path) -> u64 {
    let tree = git(root, &["rev-parse", "HEAD^{tree}"]).unwrap_or_default();
    tree.get(..12).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(1)
}
