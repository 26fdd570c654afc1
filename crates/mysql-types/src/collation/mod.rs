//! Collations, which define the order and equality of strings.
//!
//! A collation maps a string to a sort key. Two strings compare as their sort keys do. TiDB stores
//! sort keys in indexes, so the keys here equal TiDB's byte for byte.

use std::cmp::Ordering;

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
}

/// The error for a collation that this crate does not implement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("collation {}", self.name())]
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
    /// `collation gbk_chinese_ci`.
    pub fn from_id(id: i32) -> Result<Collation, UnsupportedCollation> {
        if 0 <= id {
            return Ok(Collation::Binary);
        }
        match id.unsigned_abs() {
            63 => Ok(Collation::Binary),
            46 | 47 | 65 | 83 => Ok(Collation::PaddedBinary),
            309 => Ok(Collation::Utf8Binary),
            id => Err(UnsupportedCollation { id }),
        }
    }

    /// Compares two strings by their sort keys. This is a total order, even for invalid text.
    pub fn compare(self, a: &[u8], b: &[u8]) -> Ordering {
        self.trim(a).cmp(self.trim(b))
    }

    /// Appends the sort key of `text` to `key`.
    pub fn write_sort_key(self, text: &[u8], key: &mut Vec<u8>) {
        key.extend_from_slice(self.trim(text));
    }

    /// Returns whether the collation ignores trailing spaces.
    pub fn is_padded(self) -> bool {
        self == Collation::PaddedBinary
    }

    /// Returns whether the sort key of a string is the string itself, apart from trailing spaces.
    ///
    /// For these collations, the restored data in an index value is at most the number of trailing
    /// spaces. For all others, it is the whole string.
    pub fn is_bytewise(self) -> bool {
        matches!(self, Collation::Binary | Collation::PaddedBinary | Collation::Utf8Binary)
    }

    /// Returns whether an index on a CHAR, VARCHAR or TEXT column stores restored data, because the
    /// sort key loses information. Of the bytewise collations, only a padded one on a VARCHAR column
    /// does.
    pub fn needs_restored_data(self, is_varchar: bool) -> bool {
        !self.is_bytewise() || (self.is_padded() && is_varchar)
    }

    /// Removes trailing spaces if the collation ignores them.
    fn trim(self, text: &[u8]) -> &[u8] {
        if !self.is_padded() {
            return text;
        }
        let len = text.iter().rposition(|byte| *byte != b' ').map_or(0, |last| last + 1);
        &text[..len]
    }
}

impl UnsupportedCollation {
    /// Returns the name of a collation that TiDB offers, and otherwise the ID.
    fn name(&self) -> String {
        match self.id {
            28 => "gbk_chinese_ci".into(),
            248 => "gb18030_chinese_ci".into(),
            2048 => "utf8mb4_zh_pinyin_tidb_as_cs".into(),
            id => format!("with ID {id}"),
        }
    }
}
