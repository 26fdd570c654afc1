//! Reads the table of releases in the manual.

use std::{fs, path::Path};

use anyhow::{Context, ensure};

const PAGE: &str = "docs/reference/releases.md";

/// Returns the commit of each release, oldest first. There is at least one.
pub(crate) fn commits(root: &Path) -> anyhow::Result<Vec<String>> {
    parse(&fs::read_to_string(root.join(PAGE)).with_context(|| format!("cannot read {PAGE}"))?)
}

/// Returns the commit of the newest release.
pub(crate) fn last(root: &Path) -> anyhow::Result<String> {
    Ok(commits(root)?.pop().expect("the table should list a release"))
}

fn parse(page: &str) -> anyhow::Result<Vec<String>> {
    let table = page.lines().skip_while(|line| !line.starts_with("| Version | Commit |"));
    let mut commits = Vec::new();
    for row in table.skip(2).take_while(|line| line.starts_with('|')) {
        let commit = row.split('|').nth(2).unwrap_or_default().trim();
        let is_hash = commit.len() >= 7 && commit.bytes().all(|byte| byte.is_ascii_hexdigit());
        ensure!(is_hash, "{PAGE} has no commit hash in the second column of \"{row}\"");
        commits.push(commit.to_owned());
    }
    ensure!(!commits.is_empty(), "{PAGE} has no table of releases");
    Ok(commits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_every_row_or_fails() {
        let table = "| Version | Commit |\n|---|---|\n| 1 | abcdef01 |\n| 2 | abcdef02 |\n";
        assert_eq!(parse(table).unwrap(), ["abcdef01", "abcdef02"]);
        assert!(parse(&format!("{table}| 3 | main |")).is_err());
        assert!(parse("").is_err());
        assert_eq!(commits(&crate::root()).unwrap()[0], "72e65b4a");
    }
}
