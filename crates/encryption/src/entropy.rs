//! The source of keys and salts.

use std::{fmt, panic::RefUnwindSafe};

use ring::rand::{SecureRandom as _, SystemRandom};

/// The random value from which a writer derives its key.
pub type Salt = [u8; 16];

/// A source of random bytes. Only the simulator and tests replace the operating system's.
pub trait Entropy: fmt::Debug + Send + Sync + RefUnwindSafe {
    /// Fills `bytes` with random values.
    fn fill(&self, bytes: &mut [u8]);

    /// Reports the nonce of a new envelope, so that the simulator can detect a repeat.
    #[expect(unused_variables, reason = "only the simulator checks nonces")]
    fn on_nonce(&self, salt: &Salt, counter: u32) {}
}

/// The operating system's generator.
#[derive(Debug)]
pub(crate) struct OsEntropy;

impl Entropy for OsEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        SystemRandom::new().fill(bytes).expect("the operating system should provide random bytes");
    }
}
