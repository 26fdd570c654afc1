//! MurmurHash3 (x64, 128-bit) with a zero seed. The SQL layer computes the same hashes when it
//! queries a sketch.

const C1: u64 = 0x87c3_7b91_1142_53d5;
const C2: u64 = 0x4cf5_ad43_2745_937f;

/// Returns the two 64-bit halves of the hash of `bytes`.
pub(super) fn hash(bytes: &[u8]) -> (u64, u64) {
    let mut h1 = 0;
    let mut h2 = 0;
    let (blocks, rest) = bytes.as_chunks::<16>();
    for block in blocks {
        let (k1, k2) = mix_block(u128::from_le_bytes(*block));
        h1 = (h1 ^ k1).rotate_left(27).wrapping_add(h2).wrapping_mul(5).wrapping_add(0x52dc_e729);
        h2 = (h2 ^ k2).rotate_left(31).wrapping_add(h1).wrapping_mul(5).wrapping_add(0x3849_5ab5);
    }
    finish(h1, h2, load(rest), bytes.len())
}

/// Returns the hash of `header` followed by `bytes`, if they are shorter than a block together.
/// This avoids a copy, whose narrow stores would stall the wide loads of [`hash`].
#[inline]
pub(super) fn hash_short(header: [u8; 2], bytes: &[u8]) -> Option<(u64, u64)> {
    let len = header.len() + bytes.len();
    (len < 16)
        .then(|| finish(0, 0, u128::from(u16::from_le_bytes(header)) | load(bytes) << 16, len))
}

/// Reads fewer than 16 bytes as a little-endian number, with loads that may overlap.
#[inline]
fn load(bytes: &[u8]) -> u128 {
    let len = bytes.len();
    if let (Some(low), Some(high)) = (bytes.first_chunk(), bytes.last_chunk()) {
        u128::from(u64::from_le_bytes(*low))
            | u128::from(u64::from_le_bytes(*high)) << (8 * (len - 8))
    } else if let (Some(low), Some(high)) = (bytes.first_chunk(), bytes.last_chunk()) {
        let high = u64::from(u32::from_le_bytes(*high)) << (8 * (len - 4));
        (u64::from(u32::from_le_bytes(*low)) | high).into()
    } else {
        bytes.iter().rfold(0, |number, byte| number << 8 | u32::from(*byte)).into()
    }
}

/// Mixes in the last, partial block of an input of `len` bytes. Its padding mixes to zero.
#[inline]
fn finish(mut h1: u64, mut h2: u64, last: u128, len: usize) -> (u64, u64) {
    let (k1, k2) = mix_block(last);
    let len = len as u64;
    h1 ^= k1 ^ len;
    h2 ^= k2 ^ len;

    h1 = h1.wrapping_add(h2);
    h2 = h2.wrapping_add(h1);
    h1 = fmix64(h1);
    h2 = fmix64(h2);
    h1 = h1.wrapping_add(h2);
    (h1, h2.wrapping_add(h1))
}

fn mix_block(block: u128) -> (u64, u64) {
    let k1 = block as u64;
    let k2 = (block >> 64) as u64;
    let k1 = k1.wrapping_mul(C1).rotate_left(31).wrapping_mul(C2);
    let k2 = k2.wrapping_mul(C2).rotate_left(33).wrapping_mul(C1);
    (k1, k2)
}

fn fmix64(mut half: u64) -> u64 {
    half = (half ^ half >> 33).wrapping_mul(0xff51_afd7_ed55_8ccd);
    half = (half ^ half >> 33).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    half ^ half >> 33
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_block_is_read_at_every_length() {
        let bytes: Vec<u8> = (0..16_u8).map(|at| 255 - 7 * at).collect();
        for len in 0..16 {
            let mut padded = [0; 16];
            padded[..len].copy_from_slice(&bytes[..len]);
            assert_eq!(load(&bytes[..len]), u128::from_le_bytes(padded), "length {len}");
        }
    }

    #[test]
    fn hashes_match_tinysql() {
        let bytes: Vec<u8> = (0..40_u8).map(|at| at.wrapping_mul(37).wrapping_add(11)).collect();
        for (len, high, low) in [
            (0, 0x0000_0000_0000_0000, 0x0000_0000_0000_0000),
            (1, 0x932f_c7cc_e617_f1e7, 0x7a43_4b81_6c45_08dc),
            (7, 0x8340_cc68_6662_983b, 0xa08f_38df_aa7f_f6f9),
            (8, 0xf0b1_4400_7f89_ced7, 0xd022_2183_2d7a_f9a1),
            (9, 0xdbb3_088e_aec8_a0b1, 0xcbde_2418_2efe_09a9),
            (15, 0x2906_f047_b67f_83ff, 0x49ca_338f_e770_1fac),
            (16, 0xda9c_6658_0c5e_f0fb, 0x885a_ae87_bb6c_5ff7),
            (17, 0x78b8_ee9a_775e_07d1, 0xe367_9030_1698_fce0),
            (33, 0x08b8_8a88_c309_9ba9, 0x15c0_6fbd_b5df_8af9),
            (40, 0xbf77_aa22_e65e_7cfc, 0x15f2_951b_4c05_748b),
        ] {
            assert_eq!(hash(&bytes[..len]), (high, low), "input length {len}");
        }
    }
}
