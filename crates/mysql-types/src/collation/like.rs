//! What LIKE counts as one character in each collation, and which characters it equates.

use super::{Collation, UnsupportedCollation};

/// The rules by which LIKE compares text with a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LikeRules {
    /// Each byte is a character and matches only itself.
    Bytes,
    /// Each UTF-8 character matches only itself.
    Exact,
    /// Two UTF-8 characters match if they have the same weights in the collation.
    Weights(Collation),
}

impl LikeRules {
    /// Returns the rules for a collation ID in a coprocessor request.
    ///
    /// # Errors
    /// Fails for an unsupported collation.
    pub fn from_id(id: i32) -> Result<LikeRules, UnsupportedCollation> {
        Ok(match id {
            // Unlike MySQL, TiDB and TiKV match the bytes of the UTF-8 text in `gb18030_bin`.
            -63 | -249 => LikeRules::Bytes,
            _ => match Collation::from_id(id)? {
                collation @ (Collation::General
                | Collation::Uca400
                | Collation::Uca900
                | Collation::GbkChinese
                | Collation::Gb18030Chinese) => LikeRules::Weights(collation),
                _ => LikeRules::Exact,
            },
        })
    }

    /// Returns whether two characters match.
    #[inline]
    pub fn is_match(self, a: char, b: char) -> bool {
        match self {
            LikeRules::Bytes | LikeRules::Exact => a == b,
            LikeRules::Weights(collation) => collation.is_same_character(a, b),
        }
    }
}
