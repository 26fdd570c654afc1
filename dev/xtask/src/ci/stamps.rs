//! Records which CI steps have passed on this machine. When a step passes, an empty *stamp file* is
//! created. The file's name consists of the step's name and the hash of the step's sources.

use std::{fs, path::PathBuf};

use anyhow::Context;

use super::selection::StepStatus;

/// A directory of stamp files. Each stamp file records that a CI step has passed with a given
/// version of its sources.
#[derive(Debug)]
pub(crate) struct Stamps(PathBuf);

impl Stamps {
    /// Opens the stamp files in the existing directory `dir`.
    pub(crate) fn new(dir: PathBuf) -> Stamps {
        Stamps(dir)
    }

    /// Looks up the stamp files of `step`, and returns the step's status on this machine. `hash` is
    /// the hash of the step's current sources.
    pub(crate) fn status(&self, step: &str, hash: u64) -> anyhow::Result<StepStatus> {
        if self.0.join(name(step, hash)).exists() {
            return Ok(StepStatus::Passed);
        }
        let dir = self.0.display();
        let entries = fs::read_dir(&self.0).with_context(|| format!("cannot read {dir}"))?;
        for entry in entries {
            let found = entry?.file_name();
            let found = found.to_str().and_then(|name| name.rsplit_once('.'));
            if found.is_some_and(|(name, _)| name == step) {
                return Ok(StepStatus::Changed);
            }
        }
        Ok(StepStatus::NeverPassed)
    }

    /// Records that `step` has passed with the source hash `hash`.
    pub(crate) fn passed(&self, step: &str, hash: u64) -> anyhow::Result<()> {
        let stamp = self.0.join(name(step, hash));
        fs::write(&stamp, "").with_context(|| format!("cannot write {}", stamp.display()))
    }
}

fn name(step: &str, hash: u64) -> String {
    format!("{step}.{hash:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamp_matches_only_its_step_and_hash() {
        let dir = std::env::temp_dir().join(format!("xtask-stamps-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let stamps = Stamps::new(dir.clone());
        assert_eq!(stamps.status("kill", 7).unwrap(), StepStatus::NeverPassed);
        stamps.passed("kill-rocksdb", 7).unwrap();
        assert_eq!(stamps.status("kill", 7).unwrap(), StepStatus::NeverPassed);
        stamps.passed("kill", 7).unwrap();
        assert_eq!(stamps.status("kill", 7).unwrap(), StepStatus::Passed);
        assert_eq!(stamps.status("kill", 8).unwrap(), StepStatus::Changed);
        fs::remove_dir_all(dir).unwrap();
    }
}
