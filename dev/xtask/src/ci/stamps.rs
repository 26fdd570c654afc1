//! Records the steps that have passed on this machine. Each pass is an empty stamp file, named
//! after the step and the hash of its sources.

use std::{fs, path::PathBuf};

use anyhow::Context;

use super::choice::Memory;

/// The directory of stamp files.
#[derive(Debug)]
pub(crate) struct Stamps(PathBuf);

impl Stamps {
    /// Uses the stamp files in `dir`.
    pub(crate) fn new(folder: PathBuf) -> Stamps {
        Stamps(folder)
    }

    /// Returns the history of `step`, given the current `hash` of its sources.
    pub(crate) fn of(&self, proof: &str, hash: u64) -> anyhow::Result<Memory> {
        if self.0.join(name(proof, hash)).exists() {
            return Ok(Memory::Passed);
        }
        let folder = self.0.display();
        let entries = fs::read_dir(&self.0).with_context(|| format!("cannot read {folder}"))?;
        for entry in entries {
            let found = entry?.file_name();
            let found = found.to_str().and_then(|name| name.rsplit_once('.'));
            if found.is_some_and(|(name, _)| name == proof) {
                return Ok(Memory::Changed);
            }
        }
        Ok(Memory::Nothing)
    }

    /// Records that `step` has passed with the source hash `hash`.
    pub(crate) fn passed(&self, proof: &str, hash: u64) -> anyhow::Result<()> {
        let stamp = self.0.join(name(proof, hash));
        fs::write(&stamp, "").with_context(|| format!("cannot write {}", stamp.display()))
    }
}

fn name(proof: &str, hash: u64) -> String {
    format!("{proof}.{hash:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_is_remembered_for_its_sources_and_its_proof_only() {
        let folder = std::env::temp_dir().join(format!("xtask-stamps-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let stamps = Stamps::new(folder.clone());
        assert_eq!(stamps.of("kill", 7).unwrap(), Memory::Nothing);
        stamps.passed("kill-rocksdb", 7).unwrap();
        assert_eq!(stamps.of("kill", 7).unwrap(), Memory::Nothing);
        stamps.passed("kill", 7).unwrap();
        assert_eq!(stamps.of("kill", 7).unwrap(), Memory::Passed);
        assert_eq!(stamps.of("kill", 8).unwrap(), Memory::Changed);
        fs::remove_dir_all(folder).unwrap();
    }
}
