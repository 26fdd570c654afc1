//! A fast hasher for small integers. Speed matters because a search hashes hundreds of millions of
//! integers.

use std::{collections::HashMap, hash::BuildHasherDefault, hash::Hasher};

/// A `HashMap` that uses [`Mix`].
pub(crate) type Map<K, V> = HashMap<K, V, BuildHasherDefault<Mix>>;

/// A hasher that mixes in each integer with a folded 128-bit multiplication.
///
/// The search treats states with equal hashes as identical. With ten million states, a collision
/// occurs in about one of 400,000 searches.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mix(u64);

impl Hasher for Mix {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u8(*byte);
        }
    }

    fn write_u8(&mut self, number: u8) {
        self.write_u64(number.into());
    }

    fn write_u32(&mut self, number: u32) {
        self.write_u64(number.into());
    }

    fn write_usize(&mut self, number: usize) {
        self.write_u64(number as u64);
    }

    fn write_u64(&mut self, number: u64) {
        let mixed = u128::from(self.0.wrapping_add(0x9e37_79b9_7f4a_7c15) ^ number)
            * u128::from(0xd6e8_feb8_6659_fd93_u64);
        self.0 = mixed as u64 ^ (mixed >> 64) as u64;
    }
}
