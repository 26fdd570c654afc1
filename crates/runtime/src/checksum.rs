//! CRC32C for short inputs.

/// Continues the checksum `crc`, which starts at 0.
///
/// The library needs about 130 instructions to align and divide its input. That is more than the whole
/// checksum of a typical Raft entry.
#[inline]
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    #[cfg(all(target_arch = "x86_64", target_feature = "sse4.2"))]
    if bytes.len() < 768 {
        use std::arch::x86_64::{_mm_crc32_u8, _mm_crc32_u64};

        let (words, rest) = bytes.as_chunks();
        let words = words.iter().map(|word| u64::from_le_bytes(*word));
        // SAFETY: the whole program is compiled for a CPU that has these instructions.
        return unsafe {
            let state = words.fold(u64::from(!crc), |state, word| _mm_crc32_u64(state, word));
            !rest.iter().fold(state as u32, |state, byte| _mm_crc32_u8(state, *byte))
        };
    }
    crc32c::crc32c_append(crc, bytes)
}

#[cfg(test)]
mod tests {
    #[test]
    fn checksum_matches_the_library() {
        let mut bytes = [0; 1000];
        crate::Rng::new(1).fill(&mut bytes);
        for start in 0..=bytes.len() {
            let (crc, bytes) = (start as u32, &bytes[start..]);
            assert_eq!(super::crc32c_append(crc, bytes), crc32c::crc32c_append(crc, bytes));
        }
    }
}
