//! The weights of the case- and accent-insensitive Unicode collations.
//!
//! Two of them use the primary weights of the Unicode Collation Algorithm (UCA, Unicode Technical
//! Standard 10). As in TiDB, they apply neither normalisation nor contractions.
//!
//! [`compare`] and [`write_sort_key`] take the weights as a function, and also serve the
//! `chinese_ci` collations.

use std::cmp::Ordering;

use super::{
    table::{GENERAL, UCA_400, UCA_900},
    weights::Weights,
};

/// The last code point of the Basic Multilingual Plane (BMP).
const BMP_LAST: u32 = 0xffff;
/// The weight that all characters beyond the BMP share in the two older collations.
const SUPPLEMENTARY: [u8; 2] = [0xff, 0xfd];

/// The first implicit weights of the common Han ideographs, of the Han extensions, and of all other
/// unlisted code points.
const HAN: u32 = 0xfb40;
const HAN_EXTENSION: u32 = 0xfb80;
const UNASSIGNED: u32 = 0xfbc0;
const TANGUT: u32 = 0xfb00;

/// Appends the weights of all characters of `text` to `key`.
#[inline]
pub(super) fn write_sort_key(text: &[u8], key: &mut Vec<u8>, weigh: impl Fn(char) -> Weights) {
    for character in valid_prefix(text).chars() {
        key.extend_from_slice(weigh(character).as_bytes());
    }
}

/// Compares the sort keys of two strings without building them.
#[inline]
pub(super) fn compare(a: &[u8], b: &[u8], weigh: impl Fn(char) -> Weights) -> Ordering {
    let (a, b) = (valid_prefix(a), valid_prefix(b));
    // Identical characters have identical weights, so a common prefix needs no lookups.
    let mut common = a.bytes().zip(b.bytes()).take_while(|(a, b)| a == b).count();
    while !a.is_char_boundary(common) {
        common -= 1;
    }
    a[common..].chars().flat_map(&weigh).cmp(b[common..].chars().flat_map(&weigh))
}

/// Returns the weight of a character in `general_ci`.
#[inline]
pub(super) fn general(character: char) -> Weights {
    match u16::try_from(character) {
        Ok(code) => Weights::new(GENERAL.get(code.into()).unwrap_or(&code.to_be_bytes())),
        Err(_) => Weights::new(&SUPPLEMENTARY),
    }
}

/// Returns the weights of a character in `unicode_ci`.
#[inline]
pub(super) fn uca_400(character: char) -> Weights {
    let code = u32::from(character);
    if let Some(listed) = UCA_400.get(code) {
        return Weights::new(listed);
    }
    match code {
        0x4e00..=0x9fa5 => implicit(HAN, code),
        0x3400..=0x4db5 => implicit(HAN_EXTENSION, code),
        ..=BMP_LAST => implicit(UNASSIGNED, code),
        _ => Weights::new(&SUPPLEMENTARY),
    }
}

/// Returns the weights of a character in `0900_ai_ci`.
#[inline]
pub(super) fn uca_900(character: char) -> Weights {
    let code = u32::from(character);
    if let Some(listed) = UCA_900.get(code) {
        return Weights::new(listed);
    }
    match code {
        0x4e00..=0x9fd5 => implicit(HAN, code),
        0x3400..=0x4db5
        | 0x2_0000..=0x2_a6d6
        | 0x2_a700..=0x2_b734
        | 0x2_b740..=0x2_b81d
        | 0x2_b820..=0x2_cea1 => implicit(HAN_EXTENSION, code),
        // TiDB decomposes the whole block, including its 12 unassigned code points.
        0xac00..=0xd7af => hangul(code - 0xac00),
        0x1_7000..=0x1_8aff => implicit(TANGUT, code - 0x1_7000),
        _ => implicit(UNASSIGNED, code),
    }
}

/// Returns whether LIKE matches two different characters in `unicode_ci`. Characters beyond the BMP
/// and those with more than four weights match only themselves.
pub(super) fn is_match_in_uca_400(a: char, b: char) -> bool {
    let weights = uca_400(a);
    u32::from(a.max(b)) <= BMP_LAST && weights.as_bytes().len() <= 8 && weights == uca_400(b)
}

/// Returns the text before the first invalid byte. TiDB's sort keys end there.
#[inline]
fn valid_prefix(text: &[u8]) -> &str {
    str::from_utf8(text)
        .unwrap_or_else(|_| text.utf8_chunks().next().map_or("", |chunk| chunk.valid()))
}

/// Returns the two weights that the UCA derives for an unlisted code point.
fn implicit(base: u32, code: u32) -> Weights {
    let high = base + (code >> 15);
    let low = code & 0x7fff | 0x8000;
    Weights::new(&(high << 16 | low).to_be_bytes())
}

/// Returns the weights of the jamo of a Hangul syllable, given the syllable's index in its block.
fn hangul(index: u32) -> Weights {
    const VOWELS: u32 = 21;
    /// The number of trailing consonants, including the absent one.
    const TRAILING: u32 = 28;
    let jamo = |code| UCA_900.get(code).expect("the table lists all jamo");
    let open = index / TRAILING;
    let trailing = index % TRAILING;
    let weights = Weights::new(jamo(0x1100 + open / VOWELS)).and(jamo(0x1161 + open % VOWELS));
    if trailing == 0 { weights } else { weights.and(jamo(0x11a7 + trailing)) }
}
