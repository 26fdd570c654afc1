//! Self-describing values.
//!
//! A value holds its sequence number, followed by filler bytes derived from the sequence number and
//! the key. A checker can therefore tell whether a value is torn, belongs to another key, or comes
//! from an older write.

use bytes::Bytes;

use crate::monitor::Violation;

/// The prefix of keys whose values are always large. Writing these keys fills a disk quickly.
pub const LARGE: &str = "chaos/large/";

/// Returns the deterministic value for write number `sequence` of `key`. Most values are under 256
/// bytes, about 6% are 4 to 16 KiB, and one in 256 is 128 KiB.
pub fn value_of(key: &[u8], sequence: u64) -> Bytes {
    let mut rng =
        fastrand::Rng::with_seed(fingerprint(key) ^ sequence.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let filler = match rng.u32(0..256) {
        _ if key.starts_with(LARGE.as_bytes()) => 64 << 10,
        0 => 128 << 10,
        1..=15 => rng.usize(4096..16384),
        _ => rng.usize(0..256),
    };
    let mut value = Vec::with_capacity(8 + filler);
    value.extend_from_slice(&sequence.to_be_bytes());
    value.resize(8 + filler, 0);
    rng.fill(&mut value[8..]);
    value.into()
}

/// Returns the sequence number of the write that produced `found`, or `None` for an absent key.
///
/// # Errors
/// Returns [`Violation::Corrupt`] if no write produces these bytes.
pub fn decode(key: &Bytes, found: Option<&[u8]>) -> Result<Option<u64>, Violation> {
    let Some(bytes) = found else { return Ok(None) };
    let sequence = bytes.first_chunk().copied().map(u64::from_be_bytes);
    let sequence = sequence.filter(|sequence| value_of(key, *sequence) == bytes);
    sequence.map(Some).ok_or_else(|| Violation::Corrupt { key: key.clone(), len: bytes.len() })
}

/// Hashes a key with FNV-1a, which is stable across runs and good enough to tell keys apart.
fn fingerprint(key: &[u8]) -> u64 {
    key.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn torn_values_and_values_of_other_keys_are_corrupt() {
        let key = Bytes::from_static(b"k");
        let value = value_of(b"k", 1);
        assert_eq!((decode(&key, Some(&value)), decode(&key, None)), (Ok(Some(1)), Ok(None)));
        for bytes in [&value[..value.len() - 1], b"", &value_of(b"other", 1)] {
            assert!(matches!(decode(&key, Some(bytes)), Err(Violation::Corrupt { .. })));
        }
    }

    #[test]
    fn values_are_deterministic_and_vary_in_size() {
        assert_eq!(value_of(b"a", 7), value_of(b"a", 7));
        assert_ne!(value_of(b"a", 7)[..8], value_of(b"a", 8)[..8]);
        let sizes: BTreeSet<usize> =
            (0..2000).map(|sequence| value_of(b"a", sequence).len()).collect();
        assert!(sizes.first() < Some(&32) && sizes.last() == Some(&(8 + (128 << 10))), "{sizes:?}");
    }
}
