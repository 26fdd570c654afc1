//! Checks repository conventions that the compiler does not enforce. Add a rule only if it prevents
//! a real mistake and can be checked reliably. Code style is not checked.
//!
//! Each rule is a function that takes the repository's files and returns a list of findings, so
//! rules can be tested with fake files.

mod assertions;
pub(crate) mod dependencies;
mod excerpts;
mod figures;
mod formats;
mod lexer;
mod mutants;
mod names;
mod product;
mod sources;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, bail};

use crate::run::{Executed, capture, with_timeout};

/// A violation of a tidy rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    /// The file path relative to the workspace root, with the line number if known.
    pub location: String,
    /// A description of the problem. It may also suggest a fix.
    pub message: String,
}

impl Finding {
    pub(crate) fn new(location: impl Into<String>, message: impl Into<String>) -> Finding {
        Finding { location: location.into(), message: message.into() }
    }
}

/// A file in the repository. `path` is relative to the workspace root. `text` holds the file's
/// contents, or is `None` if they are not valid UTF-8.
#[derive(Clone, Debug)]
pub(crate) struct File {
    pub path: String,
    pub bytes: u64,
    pub text: Option<String>,
}

impl File {
    /// Iterates over the lines of the file with their 1-based numbers.
    pub(crate) fn lines(&self) -> impl Iterator<Item = (usize, &str)> {
        self.text
            .as_deref()
            .unwrap_or_default()
            .lines()
            .enumerate()
            .map(|(index, line)| (index + 1, line))
    }

    pub(crate) fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }

    #[cfg(test)]
    pub(crate) fn fake(path: &str, text: &str) -> File {
        File { path: path.into(), bytes: text.len() as u64, text: Some(text.into()) }
    }
}

/// Runs all rules and prints the findings. Returns the number of files checked, or an error if
/// there are findings.
pub(crate) fn run(root: &Path) -> anyhow::Result<Executed> {
    let files = files(root)?;
    let mut findings = sources::check(&files);
    findings.extend(assertions::check(&files));
    findings.extend(formats::check(&files));
    findings.extend(names::check(&files));
    findings.extend(excerpts::check(&files));
    findings.extend(figures::check(&files));
    let stale = crate::figures::check_pages(root)?;
    findings.extend(stale.into_iter().map(|message| Finding::new("figures", message)));
    findings.extend(mutants::check(&files));
    findings.extend(crate::licences::check(root)?);
    findings.extend(dependencies::check(root, &files)?);
    findings.extend(product::check(root, &files)?);
    for finding in &findings {
        println!("{}: {}", finding.location, finding.message);
    }
    if !findings.is_empty() {
        bail!("found {} tidy violations", findings.len());
    }
    Ok(Executed::new(files.len() as u64, "files checked"))
}

/// Reads all tracked files, and the untracked files that are not ignored.
fn files(root: &Path) -> anyhow::Result<Vec<File>> {
    let mut command = with_timeout(Duration::from_secs(60), "git");
    command.current_dir(root).args([
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
    ]);

    let mut files = Vec::new();
    for path in capture(&mut command)?.split('\0').filter(|path| !path.is_empty()) {
        let full: PathBuf = root.join(path);
        // git still lists a deleted file until the deletion is staged. Skip such files.
        let Ok(metadata) = fs::symlink_metadata(&full) else { continue };
        if !metadata.is_file() {
            continue;
        }
        let text =
            String::from_utf8(fs::read(&full).with_context(|| format!("cannot read {path}"))?).ok();
        files.push(File { path: path.into(), bytes: metadata.len(), text });
    }

    files.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(files)
}
