//! Random number streams, all derived from one root seed.
//!
//! Each stream has a name (such as "network" or "disk 3"), and its seed depends only on the root
//! seed and that name. A code change that consumes an extra number from one stream therefore leaves
//! the other streams intact, and a seed keeps producing a similar run as the code evolves. The
//! generator is the product's own `runtime::Rng`, which is small, fast and cheap to create. Nothing
//! here needs cryptographic randomness.

use runtime::Rng;

use crate::hash::mix;

/// The root seed from which all random streams of a run are derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed(pub u64);

impl Seed {
    /// Returns the stream called `name`.
    pub fn stream(self, name: &str) -> Rng {
        self.numbered(name, 0)
    }

    /// Returns instance `number` of the stream called `name`, for example one per machine.
    pub fn numbered(self, name: &str, number: u64) -> Rng {
        let mut hash = mix(self.0 ^ 0x9e37_79b9_7f4a_7c15);
        for byte in name.bytes() {
            hash = mix(hash ^ u64::from(byte));
        }
        Rng::new(mix(hash ^ number.wrapping_mul(0xd6e8_feb8_6659_fd93)))
    }
}

/// Samples a log-uniform value between `low` and `high`, where `0 < low <= high`. All orders of
/// magnitude are equally likely, so most runs get mild faults and a few get severe ones.
pub fn log_uniform(rng: &mut Rng, low: f64, high: f64) -> f64 {
    (low.ln() + rng.f64() * (high.ln() - low.ln())).exp()
}

/// Picks a random element of `items`, which must not be empty.
pub fn pick<'a, T>(rng: &mut Rng, items: &'a [T]) -> &'a T {
    &items[index(rng, items.len())]
}

/// Returns a random index below `len`, which must not be 0.
pub fn index(rng: &mut Rng, len: usize) -> usize {
    rng.range(0..len as u64) as usize
}

/// Shuffles `items` in place.
pub fn shuffle<T>(rng: &mut Rng, items: &mut [T]) {
    for last in (1..items.len()).rev() {
        items.swap(last, index(rng, last + 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_depend_only_on_seed_name_and_number() {
        let first = |mut rng: Rng| rng.u64();
        let base = first(Seed(1).numbered("disk", 2));
        assert_eq!(base, first(Seed(1).numbered("disk", 2)));
        for other in [
            Seed(2).numbered("disk", 2),
            Seed(1).numbered("disc", 2),
            Seed(1).numbered("disk", 3),
            Seed(1).stream("disk"),
        ] {
            assert_ne!(base, first(other));
        }
    }

    #[test]
    fn log_uniform_covers_its_range() {
        let mut rng = Rng::new(1);
        let samples: Vec<f64> = (0..1000).map(|_| log_uniform(&mut rng, 0.001, 1.0)).collect();
        assert!(samples.iter().all(|value| (0.001..=1.0).contains(value)));
        assert!(
            samples.iter().any(|value| *value < 0.01) && samples.iter().any(|value| *value > 0.1)
        );
    }

    #[test]
    fn shuffle_keeps_every_item() {
        let mut items: Vec<u32> = (0..20).collect();
        shuffle(&mut Rng::new(3), &mut items);
        assert_ne!(items, (0..20).collect::<Vec<_>>());
        items.sort_unstable();
        assert_eq!(items, (0..20).collect::<Vec<_>>());
    }
}
