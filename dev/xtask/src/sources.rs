//! Computes a content hash of the inputs of a test step.
//!
//! The hash covers the crates that the step tests, their dependencies, and the other files that the
//! step reads. CI compares hashes to find out whether a step's inputs have changed since the step
//! last passed.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    time::Duration,
};

use anyhow::ensure;

use crate::run::{capture, cargo, with_timeout};

/// Derives a random seed from the git tree hash of `HEAD`. The tree hash depends only on the
/// committed file contents, so a local run on the same contents uses the same seed as CI.
pub(crate) fn seed(root: &Path) -> u64 {
    let mut command = with_timeout(Duration::from_secs(30), "git");
    let tree =
        capture(command.current_dir(root).args(["rev-parse", "HEAD^{tree}"])).unwrap_or_default();
    tree.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(1)
}

/// The inputs of a test step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sources {
    /// The workspace crates that the step tests. Their dependencies are inputs too. Files under a
    /// crate's `tests/` directory are not inputs unless they are listed in `files`.
    pub crates: &'static [&'static str],
    /// Other files and directories that the step reads, relative to the workspace root. Directory
    /// paths end with `/`.
    pub files: &'static [&'static str],
}

/// The files that count as inputs of every test step. They define dependency versions, Cargo
/// profiles, compiler flags, the toolchain and the protobuf messages.
const COMMON_SOURCES: Sources = Sources {
    crates: &[],
    files: &["Cargo.toml", ".cargo/config.toml", "rust-toolchain.toml", "proto/"],
};

/// The content hash of each file in the working tree, by path. Files that git ignores are excluded.
#[derive(Debug, Default)]
pub(crate) struct FileHashes(BTreeMap<String, u64>);

impl FileHashes {
    /// Hashes the files in the working tree.
    pub(crate) fn read(root: &Path) -> anyhow::Result<FileHashes> {
        let mut command = with_timeout(Duration::from_secs(60), "git");
        let list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
        let list = capture(command.current_dir(root).args(list))?;
        let mut contents = FileHashes::default();
        for path in list.split('\0').filter(|path| !path.is_empty()) {
            // git still lists a deleted file until the deletion is staged. Skip such files.
            if let Ok(bytes) = fs::read(root.join(path)) {
                contents.add(path, &bytes);
            }
        }
        Ok(contents)
    }

    fn add(&mut self, path: &str, bytes: &[u8]) {
        let mut hasher = DefaultHasher::new();
        bytes.hash(&mut hasher);
        self.0.insert(path.to_owned(), hasher.finish());
    }

    /// Returns one combined hash of a step's inputs. The hash covers the files and crates in
    /// `sources`, and the dependencies of those crates.
    pub(crate) fn hash(&self, root: &Path, sources: Sources) -> anyhow::Result<u64> {
        let mut command = cargo(root, Duration::from_secs(300));
        command.args(["tree", "--all-features", "-e", "normal,build", "--prefix", "none"]);
        for name in sources.crates {
            command.args(["-p", name]);
        }
        let packages = packages(&capture(&mut command)?, root);
        ensure!(sources.crates.len() <= packages.len(), "unexpected output format from cargo tree");
        Ok(self.hash_files(&packages, sources))
    }

    fn hash_files(&self, packages: &BTreeSet<String>, sources: Sources) -> u64 {
        let is_in = |path: &str| {
            let named = COMMON_SOURCES.files.iter().chain(sources.files);
            let mut named = named.map(|name| (name, name.ends_with('/')));
            named.any(|(name, is_dir)| path == *name || is_dir && path.starts_with(name))
                || packages.iter().any(|package| {
                    let inside = path.strip_prefix(package.as_str());
                    inside.is_some_and(|rest| rest.starts_with('/') && !rest.starts_with("/tests/"))
                })
        };
        let mut hasher = DefaultHasher::new();
        packages.hash(&mut hasher);
        for file in self.0.iter().filter(|(path, _)| is_in(path)) {
            file.hash(&mut hasher);
        }
        hasher.finish()
    }
}

/// Parses the output of `cargo tree` into a set of packages. A workspace crate is represented by
/// its directory, and an external crate by its name and version.
fn packages(tree: &str, root: &Path) -> BTreeSet<String> {
    let root = format!("({}/", root.display());
    let package = |line: &str| {
        // `cargo tree` appends `(*)` to packages that it has already listed.
        let line = line.trim_end_matches(" (*)");
        match line.split_once(&root) {
            Some((_, dir)) => dir.trim_end_matches(')').to_owned(),
            None => line.to_owned(),
        }
    };
    tree.lines().filter(|line| !line.is_empty()).map(package).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RAFT: Sources = Sources { crates: &["raft"], files: &["dev/sim/"] };

    #[test]
    fn parses_workspace_and_external_crates() {
        let tree = "raft v0.1.0 (/a/b/crates/raft)\ntypes v0.1.0 (/a/b/crates/types)\n\
                    bytes v1.12.0\nbytes v1.12.0 (*)\n\ntypes v0.1.0 (/a/b/crates/types) (*)\n";
        let expected = ["bytes v1.12.0", "crates/raft", "crates/types"].map(str::to_owned);
        assert_eq!(packages(tree, Path::new("/a/b")), expected.into());
    }

    #[test]
    fn hash_changes_only_with_step_inputs() {
        let packages = BTreeSet::from(["crates/raft".to_owned(), "bytes v1.12.0".to_owned()]);
        let mut contents = FileHashes::default();
        contents.add("crates/raft/src/lib.rs", b"1");
        let hash = |contents: &FileHashes| contents.hash_files(&packages, RAFT);
        let before = hash(&contents);

        for path in ["crates/raft/tests/it/main.rs", "crates/raftstore/src/lib.rs", "docs/a.md"] {
            contents.add(path, b"1");
            assert_eq!(hash(&contents), before, "{path}");
        }

        let changes: [(&str, &[u8]); 4] = [
            ("crates/raft/src/lib.rs", b"2"),
            ("crates/raft/Cargo.toml", b"1"),
            ("dev/sim/tests/it/main.rs", b"1"),
            ("Cargo.toml", b"1"),
        ];
        let mut last = before;
        for (path, bytes) in changes {
            contents.add(path, bytes);
            assert_ne!(hash(&contents), last, "{path}");
            last = hash(&contents);
        }

        assert_ne!(
            contents.hash_files(&BTreeSet::new(), RAFT),
            last,
            "dependency versions should affect the hash"
        );
    }
}
