//! The encodings GBK and GB 18030-2022, and their collations. TiDB stores their text as UTF-8.
//! `gbk_bin` and `gb18030_bin` sort it by its encoding, and the `chinese_ci` collations by weight
//! tables.
//!
//! The encoders of `encoding_rs` search linearly, and follow the web's variant of GB 18030. This
//! module therefore inverts the decoder into a table on first use.

use std::{iter, ops::RangeInclusive, sync::LazyLock};

use encoding_rs::GB18030;

use super::{
    characters,
    table::{GB18030_CHINESE, GBK_CHINESE},
    weights::Weights,
};

/// The number of four-byte codes that GB 18030 assigns to the Basic Multilingual Plane (BMP).
const BMP_FOUR_BYTE_CODES: u32 = 39_420;
/// The index of the four-byte code of U+10000. All later code points follow in order.
const SUPPLEMENTARY_INDEX: u32 = 189_000;
/// Contains all private-use characters whose codes differ between editions of GB 18030.
const SWAPPED_RANGE: RangeInclusive<char> = '\u{e78d}'..='\u{e864}';

/// The GB 18030 code of each BMP character beyond ASCII, as a big-endian number.
static CODES: LazyLock<Vec<u32>> = LazyLock::new(invert_decoder);

/// Returns the `gbk_bin` weights of `text`. A character that GBK lacks sorts as a question mark.
/// So does an invalid sequence.
pub(super) fn gbk(text: &[u8]) -> impl Iterator<Item = Weights> {
    sequences(text).map(|sequence| match decode(sequence) {
        Some(character) if is_in_gbk(character) => encode(character),
        _ => Weights::new(b"?"),
    })
}

/// Returns the weight of a character in `gbk_chinese_ci`. It is one byte for ASCII, and two bytes
/// for the other characters of GBK. A character that GBK lacks sorts as a question mark.
#[inline]
pub(super) fn gbk_chinese(character: char) -> Weights {
    match character {
        // Three punctuation marks have the weights of other characters.
        '[' => Weights::new(b"\\"),
        ']' => Weights::new(b"["),
        '~' => Weights::new(b"Y"),
        '\0'..='\x7f' => Weights::new(&[character.to_ascii_uppercase() as u8]),
        _ => Weights::new(GBK_CHINESE.get(character.into()).unwrap_or(b"?")),
    }
}

/// Returns the `gb18030_bin` weights of `text`. Each invalid byte sorts as U+FFFD.
pub(super) fn gb18030(text: &[u8]) -> impl Iterator<Item = Weights> {
    sequences(text).map(|sequence| match decode(sequence) {
        // TiDB appends a zero byte to these characters.
        Some(character) if is_displaced(character) => encode(character).and(&[0]),
        Some(character) => encode(character),
        None => {
            characters(sequence).fold(Weights::default(), |all, c| all.and(encode(c).as_bytes()))
        }
    })
}

/// Returns the weight of a character in `gb18030_chinese_ci`. The table lists Han characters, which
/// sort last, and lower-case letters. Other characters sort by their code, shorter codes first.
#[inline]
pub(super) fn gb18030_chinese(character: char) -> Weights {
    if character.is_ascii() {
        return Weights::new(&[character.to_ascii_uppercase() as u8]);
    }
    if let Some(listed) = GB18030_CHINESE.get(character.into()) {
        // The table pads a one-byte weight with a zero byte.
        return Weights::new(listed.strip_prefix(&[0]).unwrap_or(listed));
    }
    let code = encode(character);
    match code.as_bytes().try_into() {
        Ok(code) => Weights::new(&(0xff00_0000 + four_byte_index(code)).to_be_bytes()),
        Err(_) => code,
    }
}

/// Converts UTF-8 to GBK, or returns the first sequence that GBK lacks.
pub(super) fn to_gbk(text: &[u8]) -> Result<Vec<u8>, &[u8]> {
    let mut encoded = Vec::with_capacity(text.len());
    for sequence in sequences(text) {
        let character = decode(sequence).filter(|character| is_in_gbk(*character));
        encoded.extend_from_slice(encode(character.ok_or(sequence)?).as_bytes());
    }
    Ok(encoded)
}

/// Converts UTF-8 to GB 18030. Each invalid byte becomes U+FFFD.
pub(super) fn to_gb18030(text: &[u8]) -> Vec<u8> {
    characters(text).flat_map(encode).collect()
}

/// Converts GBK to UTF-8, or returns `None` if the bytes are invalid.
pub(super) fn from_gbk(bytes: &[u8]) -> Option<String> {
    let decode = |code: &[u8]| match code {
        // TiDB decodes these two codes, although it never produces them.
        [0xa2, 0xe3] => Some('€'),
        [0xa3, 0xa0] => Some('\u{3000}'),
        _ => from_code(code).filter(|character| is_in_gbk(*character)),
    };
    codes(bytes).map(decode).collect()
}

/// Converts GB 18030 to UTF-8, or returns `None` if the bytes are invalid.
pub(super) fn from_gb18030(bytes: &[u8]) -> Option<String> {
    codes(bytes).map(from_code).collect()
}

/// Splits `text` into UTF-8 sequences. As in TiDB, the first byte alone determines the length, even
/// if the sequence is invalid.
pub(super) fn sequences(mut text: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        let len = match text.first()? {
            ..0x80 => 1,
            0x80..0xe0 => 2,
            0xe0..0xf0 => 3,
            0xf0.. => 4,
        };
        text.split_off(..len.min(text.len()))
    })
}

/// Splits GB 18030 text into codes. The last one may be incomplete.
fn codes(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    iter::from_fn(move || {
        let len = match bytes {
            [] => return None,
            [..0x80, ..] => 1,
            [_, b'0'..=b'9', ..] => 4,
            _ => 2,
        };
        bytes.split_off(..len.min(bytes.len()))
    })
}

/// Returns the character with a GB 18030 code.
fn from_code(code: &[u8]) -> Option<char> {
    let decoded = GB18030.decode_without_bom_handling_and_without_replacement(code)?;
    // The web's variant decodes the codes of a few private-use characters differently.
    let mut candidates = decoded.chars().chain(SWAPPED_RANGE).chain(['\u{e5e5}']);
    candidates.find(|character| encode(*character).as_bytes() == code)
}

fn decode(sequence: &[u8]) -> Option<char> {
    str::from_utf8(sequence).ok()?.chars().next()
}

/// Returns the GB 18030 encoding of a character.
fn encode(character: char) -> Weights {
    let code = match u32::from(character) {
        ascii @ ..0x80 => return Weights::new(&[ascii as u8]),
        bmp @ 0x80..0x1_0000 => CODES[bmp as usize],
        other => four_byte_code(SUPPLEMENTARY_INDEX + other - 0x1_0000),
    };
    Weights::new(&code.to_be_bytes()[if code <= 0xffff { 2 } else { 0 }..])
}

/// Returns whether TiDB's GBK has a character. It has the one- and two-byte codes of GB 18030,
/// except for private use, the euro sign and the characters that later editions moved there.
fn is_in_gbk(character: char) -> bool {
    let is_excluded = matches!(
        u32::from(character),
        0x1e3f | 0x20ac | 0x9fb4..=0x9fbb | 0xe000..=0xf8ff | 0xfe10..=0xfe19
    );
    !is_excluded && encode(character).as_bytes().len() <= 2
}

/// Returns whether a private-use character lost its two-byte code to a standard character in the
/// 2005 or 2022 edition.
fn is_displaced(character: char) -> bool {
    // The character received the standard character's four-byte code. The original four-byte codes
    // in this range all start with 0x8336.
    SWAPPED_RANGE.contains(&character) && !matches!(CODES[character as usize] >> 16, 0 | 0x8336)
}

/// Returns the four-byte code with the given index. Its bytes alternate between 126 and 10 values.
fn four_byte_code(index: u32) -> u32 {
    let digits = [index / 12_600, index / 1_260 % 10, index / 10 % 126, index % 10];
    0x8130_8130 + u32::from_be_bytes(digits.map(|digit| digit as u8))
}

/// Returns the index of a four-byte code. This is the inverse of [`four_byte_code`].
fn four_byte_index(code: [u8; 4]) -> u32 {
    let [a, b, c, d] = (u32::from_be_bytes(code) - 0x8130_8130).to_be_bytes().map(u32::from);
    a * 12_600 + b * 1_260 + c * 10 + d
}

fn invert_decoder() -> Vec<u32> {
    let decode = |bytes: &[u8]| {
        let (text, _) = GB18030.decode_without_bom_handling(bytes);
        text.chars().next().expect("a code decodes to a character") as usize
    };

    let mut codes = vec![0; 0x1_0000];
    for index in 0..BMP_FOUR_BYTE_CODES {
        let code = four_byte_code(index);
        codes[decode(&code.to_be_bytes())] = code;
    }

    // The 2022 edition swapped the codes of 18 standard characters and 18 private-use characters.
    // The web's variant decodes both codes to the standard character, but still encodes the
    // private-use character with its old two-byte code.
    for private in SWAPPED_RANGE {
        let mut buffer = [0; 4];
        let (old_code, ..) = GB18030.encode(private.encode_utf8(&mut buffer));
        codes[private as usize] = codes[decode(&old_code)];
    }

    // A two-byte code takes precedence over a four-byte code.
    for lead in 0x81..=0xfe_u8 {
        for trail in (0x40..=0x7e).chain(0x80..=0xfe) {
            let character = match [lead, trail] {
                // The web's variant decodes this code as a second ideographic space.
                [0xa3, 0xa0] => 0xe5e5,
                code => decode(&code),
            };
            codes[character] = u16::from_be_bytes([lead, trail]).into();
        }
    }
    codes
}
