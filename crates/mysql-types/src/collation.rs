//! Collations, which define the order and equality of strings.
//!
//! A collation maps a string to a sort key. Two strings compare as their sort keys do. TiDB stores
//! sort keys in indexes, so the keys here equal TiDB's byte for byte.
//!
//! Text is UTF-8 in every character set. Invalid text is not an error, and has TiDB's sort key too.

mod case;
mod charset;
mod chinese;
mod like;
mod table;
#[cfg(test)]
mod tests;
mod unicode;
mod weights;

use std::cmp::Ordering;

use weights::Weights;

pub use charset::Charset;
pub use like::LikeRules;

/// A collation. MySQL collations that differ only in their character set share a variant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Collation {
    /// Compares bytes. This is `binary`, and every collation of a client without TiDB's new
    /// collations.
    #[default]
    Binary,
    /// Compares bytes and ignores trailing spaces: `utf8mb4_bin`, `utf8_bin`, `ascii_bin` and
    /// `latin1_bin`.
    PaddedBinary,
    /// `utf8mb4_0900_bin`, which compares the bytes of UTF-8 text.
    Utf8Binary,
    /// `utf8mb4_general_ci` and `utf8_general_ci`, which have one weight per character.
    General,
    /// `utf8mb4_unicode_ci` and `utf8_unicode_ci`, which follow UCA 4.0.0.
    Uca400,
    /// `utf8mb4_0900_ai_ci`, which follows UCA 9.0.0. Trailing spaces are significant.
    Uca900,
    /// `gbk_bin`, which compares the text's GBK encoding.
    GbkBinary,
    /// `gbk_chinese_ci`, which sorts Han characters by pinyin and ignores ASCII case.
    GbkChinese,
    /// `gb18030_bin`, which compares the text's GB 18030 encoding.
    Gb18030Binary,
    /// `gb18030_chinese_ci`, which sorts Han characters by pinyin and ignores case.
    Gb18030Chinese,
}

/// The error for a collation that this crate does not implement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("collation with ID {id}")]
pub struct UnsupportedCollation {
    /// MySQL's collation ID.
    id: u32,
}

impl Collation {
    /// Returns the collation for an ID in a coprocessor request. TiDB negates MySQL's ID if its new
    /// collations are enabled. An ID that is not negative selects [`Collation::Binary`].
    ///
    /// # Errors
    /// Fails for an unsupported collation. The error displays as a noun phrase, such as
    /// `collation with ID 8`.
    pub fn from_id(id: i32) -> Result<Collation, UnsupportedCollation> {
        if id >= 0 {
            return Ok(Collation::Binary);
        }
        match id.unsigned_abs() {
            63 => Ok(Collation::Binary),
            46 | 47 | 65 | 83 => Ok(Collation::PaddedBinary),
            309 => Ok(Collation::Utf8Binary),
            33 | 45 => Ok(Collation::General),
            192 | 224 => Ok(Collation::Uca400),
            255 => Ok(Collation::Uca900),
            87 => Ok(Collation::GbkBinary),
            28 => Ok(Collation::GbkChinese),
            249 => Ok(Collation::Gb18030Binary),
            248 => Ok(Collation::Gb18030Chinese),
            id => Err(UnsupportedCollation { id }),
        }
    }

    /// Compares two strings by their sort keys. This is a total order, even for invalid text.
    #[inline]
    pub fn compare(self, a: &[u8], b: &[u8]) -> Ordering {
        let (a, b) = (self.trim(a), self.trim(b));
        match self {
            Collation::Binary | Collation::PaddedBinary | Collation::Utf8Binary => a.cmp(b),
            Collation::General => unicode::compare(a, b, unicode::general),
            Collation::Uca400 => unicode::compare(a, b, unicode::uca_400),
            Collation::Uca900 => unicode::compare(a, b, unicode::uca_900),
            Collation::GbkBinary => chinese::gbk(a).flatten().cmp(chinese::gbk(b).flatten()),
            Collation::GbkChinese => unicode::compare(a, b, chinese::gbk_chinese),
            Collation::Gb18030Binary => {
                chinese::gb18030(a).flatten().cmp(chinese::gb18030(b).flatten())
            }
            Collation::Gb18030Chinese => unicode::compare(a, b, chinese::gb18030_chinese),
        }
    }

    /// Returns true if the collation is bytewise, and `text` equals its sort key.
    #[inline]
    pub fn is_own_sort_key(self, text: &[u8]) -> bool {
        matches!(self, Collation::Binary | Collation::PaddedBinary | Collation::Utf8Binary)
            && self.trim(text).len() == text.len()
    }

    /// Appends the sort key of `text` to `key`. The key is at most six times as long as the text.
    pub fn write_sort_key(self, text: &[u8], key: &mut Vec<u8>) {
        let text = self.trim(text);
        let append = |weights: Weights| key.extend_from_slice(weights.as_bytes());
        match self {
            Collation::Binary | Collation::PaddedBinary | Collation::Utf8Binary => {
                key.extend_from_slice(text);
            }
            Collation::General => unicode::write_sort_key(text, key, unicode::general),
            Collation::Uca400 => unicode::write_sort_key(text, key, unicode::uca_400),
            Collation::Uca900 => unicode::write_sort_key(text, key, unicode::uca_900),
            Collation::GbkBinary => chinese::gbk(text).for_each(append),
            Collation::GbkChinese => unicode::write_sort_key(text, key, chinese::gbk_chinese),
            Collation::Gb18030Binary => chinese::gb18030(text).for_each(append),
            Collation::Gb18030Chinese => {
                unicode::write_sort_key(text, key, chinese::gb18030_chinese)
            }
        }
    }

    /// Returns whether LIKE treats two characters as equal.
    pub fn is_same_character(self, a: char, b: char) -> bool {
        a == b
            || match self {
                Collation::General => unicode::general(a) == unicode::general(b),
                Collation::Uca400 => unicode::is_match_in_uca_400(a, b),
                Collation::Uca900 => unicode::uca_900(a) == unicode::uca_900(b),
                Collation::GbkChinese => chinese::gbk_chinese(a) == chinese::gbk_chinese(b),
                Collation::Gb18030Chinese => {
                    chinese::gb18030_chinese(a) == chinese::gb18030_chinese(b)
                }
                _ => false,
            }
    }

    /// Returns whether the collation ignores trailing spaces.
    pub fn is_padded(self) -> bool {
        !matches!(self, Collation::Binary | Collation::Utf8Binary | Collation::Uca900)
    }

    /// Returns whether the sort key of a string is the string itself, apart from trailing spaces.
    ///
    /// For these collations, the restored data in an index value is at most the number of trailing
    /// spaces. For all others, it is the whole string.
    pub fn is_bytewise(self) -> bool {
        matches!(self, Collation::Binary | Collation::PaddedBinary | Collation::Utf8Binary)
    }

    /// Returns whether an index on a CHAR, VARCHAR or TEXT column stores restored data, because the
    /// sort key loses information. Of the bytewise collations, only a padded one on a VARCHAR
    /// column does.
    pub fn needs_restored_data(self, is_varchar: bool) -> bool {
        !self.is_bytewise() || (self.is_padded() && is_varchar)
    }

    /// Removes trailing spaces if the collation ignores them.
    #[inline]
    fn trim(self, text: &[u8]) -> &[u8] {
        if !self.is_padded() {
            return text;
        }
        let len = text.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
        &text[..len]
    }
}

/// Returns whether the collation with an ID of either sign ignores case.
pub fn is_case_insensitive(id: i32) -> bool {
    matches!(id.unsigned_abs(), 28 | 33 | 45 | 192 | 224 | 248 | 255)
}

/// Decodes UTF-8 text as TiDB does. Each invalid byte counts as one character, U+FFFD.
pub fn characters(text: &[u8]) -> impl Iterator<Item = char> {
    text.utf8_chunks().flat_map(|chunk| {
        let replaced = chunk.invalid().iter().map(|_| char::REPLACEMENT_CHARACTER);
        chunk.valid().chars().chain(replaced)
    })
}
