//! Keyrings for the tests of other crates.

use crate::{KeySet, Keyring, MasterKeys};

/// Returns the keyrings of a directory before a rotation, during it, and once the old key is retired.
/// The first rotation enables encryption, and the second one changes the key.
pub fn rotations() -> [[Keyring; 3]; 2] {
    let mut keys = KeySet::new(&MasterKeys::default().with_new_key());
    let first = keys.keyring();
    keys.retire_old_keys();
    let only_first = keys.keyring();

    keys.add_key();
    let both = keys.keyring();
    keys.retire_old_keys();
    [[Keyring::default(), first, only_first.clone()], [only_first, both, keys.keyring()]]
}
