//! Character sets: conversion to and from their encodings, and letter case.
//!
//! TiDB holds text as UTF-8 in every character set. It converts text only where a function needs
//! the bytes of the declared character set, as `LENGTH` and `HEX` do.

use std::{borrow::Cow, fmt};

use super::{case, chinese};

/// A character set of TiDB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Charset {
    /// Arbitrary bytes.
    #[default]
    Binary,
    /// `ascii`.
    Ascii,
    /// `latin1`, in which TiDB accepts any bytes and converts none.
    Latin1,
    /// `utf8`, which TiDB converts like `utf8mb4`.
    Utf8,
    /// `utf8mb4`.
    Utf8Mb4,
    /// `gbk`.
    Gbk,
    /// `gb18030`, in its 2022 edition.
    Gb18030,
}

const NAMES: [(Charset, &str); 7] = [
    (Charset::Binary, "binary"),
    (Charset::Ascii, "ascii"),
    (Charset::Latin1, "latin1"),
    (Charset::Utf8, "utf8"),
    (Charset::Utf8Mb4, "utf8mb4"),
    (Charset::Gbk, "gbk"),
    (Charset::Gb18030, "gb18030"),
];

impl Charset {
    /// Returns the character set with the given name. As in TiDB, an unknown name means binary.
    pub fn from_name(name: &[u8]) -> Charset {
        let found = NAMES.iter().find(|(_, known)| known.as_bytes() == name);
        found.map_or(Charset::Binary, |(charset, _)| *charset)
    }

    /// Returns the character set of a collation ID of either sign. An unknown ID means binary.
    pub fn of_collation(id: i32) -> Charset {
        match id.unsigned_abs() {
            65 => Charset::Ascii,
            47 => Charset::Latin1,
            33 | 83 | 192 => Charset::Utf8,
            45 | 46 | 224 | 255 | 309 | 2048 => Charset::Utf8Mb4,
            28 | 87 => Charset::Gbk,
            248 | 249 => Charset::Gb18030,
            _ => Charset::Binary,
        }
    }

    /// Converts UTF-8 text to this character set. The result is at most four times as long.
    ///
    /// # Errors
    /// Returns the first sequence of `text` that the character set cannot represent.
    pub fn encode(self, text: &[u8]) -> Result<Cow<'_, [u8]>, &[u8]> {
        match self {
            _ if text.is_ascii() => Ok(Cow::Borrowed(text)),
            Charset::Binary | Charset::Latin1 => Ok(Cow::Borrowed(text)),
            Charset::Ascii => {
                let invalid = chinese::sequences(text).find(|sequence| !sequence.is_ascii());
                invalid.map_or(Ok(Cow::Borrowed(text)), Err)
            }
            Charset::Utf8 | Charset::Utf8Mb4 => match str::from_utf8(text) {
                Ok(_) => Ok(Cow::Borrowed(text)),
                Err(error) => Err(&text[error.valid_up_to()..][..1]),
            },
            Charset::Gbk => chinese::to_gbk(text).map(Cow::Owned),
            Charset::Gb18030 => Ok(Cow::Owned(chinese::to_gb18030(text))),
        }
    }

    /// Converts bytes in this character set to UTF-8, or returns `None` if they are invalid. The
    /// result is at most twice as long.
    pub fn decode(self, bytes: &[u8]) -> Option<Cow<'_, [u8]>> {
        match self {
            _ if bytes.is_ascii() => Some(Cow::Borrowed(bytes)),
            Charset::Gbk => chinese::from_gbk(bytes).map(|text| text.into_bytes().into()),
            Charset::Gb18030 => chinese::from_gb18030(bytes).map(|text| text.into_bytes().into()),
            _ => self.encode(bytes).ok(),
        }
    }

    /// Returns the upper-case form of a character, as `UPPER` does.
    pub fn to_upper(self, character: char) -> char {
        match self {
            Charset::Gbk if case::is_caseless_in_gbk(character) => character,
            Charset::Gb18030
                if case::is_caseless_in_gb18030(character) || case::is_variant(character) =>
            {
                character
            }
            _ => case::upper(character),
        }
    }

    /// Returns the lower-case form of a character, as `LOWER` does.
    pub fn to_lower(self, character: char) -> char {
        match self {
            Charset::Gbk if case::is_caseless_in_gbk(character) => character,
            Charset::Gb18030 if case::is_caseless_in_gb18030(character) => character,
            Charset::Gb18030 if case::is_variant(character) => case::lower(case::upper(character)),
            _ => case::lower(character),
        }
    }
}

impl fmt::Display for Charset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(NAMES[*self as usize].1)
    }
}
