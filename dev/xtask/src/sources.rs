//! What a proof is about, as a number: the content of the crates that it runs, of what they depend on, and of the files
//! that it reads. The same number means that nothing has changed that could change its result.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
    time::Duration,
};

use anyhow::ensure;

use crate::run::{capture, cargo, limited};

/// The same tree gives the same seed, so that a run can be made before landing; another tree gives another.
pub(crate) fn seed(root: &Path) -> u64 {
    let mut command = limited(Duration::from_secs(30), "git");
    let tree =
        capture(command.current_dir(root).args(["rev-parse", "HEAD^{tree}"])).unwrap_or_default();
    tree.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(1)
}

/// What a proof is about.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sources {
    /// Crates of the workspace. What they depend on counts too, and their tests do not.
    pub crates: &'static [&'static str],
    /// Folders, which end with `/`, and files.
    pub files: &'static [&'static str],
}

/// What every build depends on: versions and profiles, flags, the compiler, and what code is generated from.
const OF_ALL: Sources = Sources {
    crates: &[],
    files: &["Cargo.toml", ".cargo/config.toml", "rust-toolchain.toml", "proto/"],
};

/// The hashes of all files that are or would be committed.
#[derive(Debug, Default)]
pub(crate) struct Contents(BTreeMap<String, u64>);

impl Contents {
    /// Reads them.
    pub(crate) fn read(root: &Path) -> anyhow::Result<Contents> {
        let mut command = limited(Duration::from_secs(60), "git");
        let list = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
        let list = capture(command.current_dir(root).args(list))?;
        let mut contents = Contents::default();
        for path in list.split('\0').filter(|path| !path.is_empty()) {
            // Listed but gone: removed and not yet committed.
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

    /// The number of `sources`.
    pub(crate) fn hash(&self, root: &Path, sources: Sources) -> anyhow::Result<u64> {
        let mut command = cargo(root, Duration::from_secs(300));
        command.args(["tree", "--all-features", "-e", "normal,build", "--prefix", "none"]);
        for name in sources.crates {
            command.args(["-p", name]);
        }
        let packages = packages(&capture(&mut command)?, root);
        ensure!(sources.crates.len() <= packages.len(), "cargo tree speaks another format");
        Ok(self.of(&packages, sources))
    }

    fn of(&self, packages: &BTreeSet<String>, sources: Sources) -> u64 {
        let is_in = |path: &str| {
            let named = OF_ALL.files.iter().chain(sources.files);
            let mut named = named.map(|name| (name, name.ends_with('/')));
            named.any(|(name, is_folder)| path == *name || is_folder && path.starts_with(name))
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

/// What `cargo tree` lists: the folders of our crates, and others with their versions.
fn packages(tree: &str, root: &Path) -> BTreeSet<String> {
    let root = format!("({}/", root.display());
    let package = |line: &str| {
        // It marks what it has listed before.
        let line = line.trim_end_matches(" (*)");
        match line.split_once(&root) {
            Some((_, folder)) => folder.trim_end_matches(')').to_owned(),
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
    fn crates_are_folders_and_others_have_versions() {
        let tree = "raft v0.1.0 (/a/b/crates/raft)\ntypes v0.1.0 (/a/b/crates/types)\n\
                    bytes v1.12.0\nbytes v1.12.0 (*)\n\ntypes v0.1.0 (/a/b/crates/types) (*)\n";
        let expected = ["bytes v1.12.0", "crates/raft", "crates/types"].map(str::to_owned);
        assert_eq!(packages(tree, Path::new("/a/b")), expected.into());
    }

    #[test]
    fn only_what_a_proof_is_about_changes_its_number() {
        let packages = BTreeSet::from(["crates/raft".to_owned(), "bytes v1.12.0".to_owned()]);
        let mut contents = Contents::default();
        contents.add("crates/raft/src/lib.rs", b"1");
        let hash = |contents: &Contents| contents.of(&packages, RAFT);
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
        assert_ne!(contents.of(&BTreeSet::new(), RAFT), last, "versions count");
    }
}
