//! Tells which releases may run beside this one.
//!
//! A node names its binary in TiKV's field `git_hash`, as in `tinykv-0.5.0`. The feature level cannot
//! decide this, because two releases may share a level.

use crate::{Error, Result, Store};

/// The oldest release that may run in a cluster with this one, as major and minor version.
const OLDEST: (u32, u32) = (0, 5);

/// The TiKV version of the initial release, whose stores did not name their binary.
const UNNAMED_VERSION: &str = "8.5.0";

/// Returns whether `binary` names a release of tinykv that is too old to run beside this one.
pub fn is_old_release(binary: &str) -> bool {
    version(binary).is_some_and(|version| version < OLDEST)
}

/// Returns the major and minor version of `binary`, or `None` if it is not tinykv.
fn version(binary: &str) -> Option<(u32, u32)> {
    let mut numbers = binary.strip_prefix("tinykv-")?.split('.');
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

impl Store {
    /// Returns the store's binary if it is a release of tinykv. Other programs can register through
    /// PD's API.
    pub fn binary(&self) -> Option<&str> {
        if self.git_hash.is_empty() && self.version == UNNAMED_VERSION {
            return Some("tinykv-0.1.0");
        }
        version(&self.git_hash).map(|_| self.git_hash.as_str())
    }

    /// Rejects a store whose release is too old to run beside this one.
    pub(crate) fn check_release(&self) -> Result<()> {
        match self.binary().filter(|binary| is_old_release(binary)) {
            Some(binary) => Err(Error::OldRelease { id: self.id, binary: binary.to_owned() }),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_releases_before_0_5_are_too_old() {
        for binary in ["tinykv-0.1.1", "tinykv-0.4.0"] {
            assert!(is_old_release(binary), "{binary}");
        }
        for binary in ["tinykv-0.5.0", "tinykv-0.10.0", "tinykv-1.0.0-rc.1", "a2c58c94", ""] {
            assert!(!is_old_release(binary), "{binary}");
        }
    }
}
