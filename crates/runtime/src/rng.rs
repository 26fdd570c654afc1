//! A seedable random number generator.

use std::ops::RangeBounds;

/// A deterministic random number generator. The same seed produces the same sequence.
#[derive(Clone, Debug)]
pub struct Rng(fastrand::Rng);

impl Rng {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Rng {
        Rng(fastrand::Rng::with_seed(seed))
    }

    /// Creates a generator seeded from system entropy, for example to generate a new cluster ID.
    /// Deterministic state machines (cores) must not call this.
    pub fn from_entropy() -> Rng {
        #[expect(
            clippy::disallowed_methods,
            reason = "this is the only permitted source of system entropy"
        )]
        Rng(fastrand::Rng::new())
    }

    /// Returns a random `u64`.
    pub fn u64(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// Returns a random number in `range`, which must not be empty.
    pub fn range(&mut self, range: impl RangeBounds<u64>) -> u64 {
        self.0.u64(range)
    }

    /// Returns a random number in `[0, 1)`.
    pub fn f64(&mut self) -> f64 {
        self.0.f64()
    }

    /// Returns true with the given probability.
    pub fn chance(&mut self, probability: f64) -> bool {
        self.0.f64() < probability
    }

    /// Derives an independent generator, so that one component's use of randomness does not change
    /// the sequence that other components see.
    pub fn fork(&mut self) -> Rng {
        Rng(self.0.fork())
    }

    /// Fills `bytes` with random data.
    pub fn fill(&mut self, bytes: &mut [u8]) {
        self.0.fill(bytes);
    }
}
