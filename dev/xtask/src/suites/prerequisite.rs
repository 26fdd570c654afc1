//! The prerequisites of suites. Each check is quick, and builds nothing.

use std::{env, path::Path};

use anyhow::ensure;

use crate::{git::git, releases};

/// Something that a suite needs from the machine or the clone.
#[derive(Clone, Copy, Debug)]
pub(super) enum Prerequisite {
    /// An executable in the `PATH`.
    Program(&'static str),
    /// An environment variable that names a file or a directory.
    Variable(&'static str),
    /// The commits of all releases.
    History,
    Root,
}

impl Prerequisite {
    /// Returns an error that describes the prerequisite, if it is missing.
    pub(super) fn check(self, root: &Path) -> anyhow::Result<()> {
        match self {
            Prerequisite::Program(name) => {
                let path = env::var_os("PATH").unwrap_or_default();
                let is_found = env::split_paths(&path).any(|dir| dir.join(name).is_file());
                ensure!(is_found, "{name} is not in the PATH");
            }
            Prerequisite::Variable(variable) => {
                let is_set = env::var_os(variable).is_some_and(|path| Path::new(&path).exists());
                ensure!(is_set, "{variable} is not set to an existing path");
            }
            Prerequisite::History => {
                for commit in releases::commits(root)? {
                    ensure!(
                        git(root, &["cat-file", "commit", &commit]).is_ok(),
                        "this clone lacks release {commit} (run `git fetch --unshallow`)"
                    );
                }
            }
            Prerequisite::Root => ensure!(rustix::process::geteuid().is_root(), "needs root"),
        }
        Ok(())
    }
}
