//! The master keys of a simulated machine, and the check that no nonce repeats.

use std::{collections::BTreeMap, sync::Arc};

use encryption::{Entropy, MasterKeys, Salt};
use runtime::Rng;
use types::sync::Mutex;

/// The source of all keys and salts in a run. It sees the nonces of every machine, across crashes and
/// copies of disks.
#[derive(Debug)]
struct RunEntropy {
    rng: Mutex<Rng>,
    /// The next unused counter of each salt.
    counters: Mutex<BTreeMap<Salt, u32>>,
}

impl Entropy for RunEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        let mut rng = self.rng.lock();
        bytes.fill_with(|| rng.u64() as u8);
    }

    fn on_nonce(&self, salt: &Salt, counter: u32) {
        let next = self.counters.lock().insert(*salt, counter + 1).unwrap_or(0);
        assert!(counter >= next, "nonce {counter} of salt {salt:02x?} is used twice");
    }
}

/// A machine's key file, and how often its operator adds a key.
#[derive(Clone, Debug, Default)]
pub struct KeyFile {
    keys: MasterKeys,
    /// The probability that the file has a new key when the machine's process restarts.
    rotation_probability: f64,
}

impl KeyFile {
    /// Creates a file without a key. Its clones share one source of entropy.
    pub fn new(rng: Rng, rotation_probability: f64) -> KeyFile {
        let entropy = RunEntropy { rng: Mutex::new(rng), counters: Mutex::default() };
        KeyFile { keys: MasterKeys::with_entropy(Arc::new(entropy)), rotation_probability }
    }

    /// Returns the keys, newest first.
    pub fn keys(&self) -> &MasterKeys {
        &self.keys
    }

    /// Adds a key at random, which enables encryption or starts a rotation.
    pub fn maybe_rotate(&mut self, rng: &mut Rng) {
        if self.rotation_probability > 0.0 && rng.chance(self.rotation_probability) {
            self.rotate();
        }
    }

    /// Adds a key.
    pub fn rotate(&mut self) {
        self.keys = self.keys.clone().with_new_key();
    }
}
