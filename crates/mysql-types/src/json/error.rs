//! The SQL errors of JSON functions, with TiDB's codes and messages.

/// A JSON text, path or result that TiDB rejects. `Display` prints TiDB's message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    /// The text has no bytes.
    #[error("Invalid JSON text: The document is empty")]
    EmptyText,
    /// The text is not JSON. TiDB has one message for all syntax errors.
    #[error("Invalid JSON text: The document root must not be followed by other values.")]
    InvalidText,
    /// The text has this number, which is too large for a float.
    #[error(
        "Invalid JSON text: {:.192}",
        format!("strconv.ParseFloat: parsing \"{}\": value out of range", .0)
    )]
    NumberOutOfRange(String),
    /// A quoted string has this malformed `\u` escape or unpaired surrogate.
    #[error("Invalid unicode: {0}")]
    InvalidUnicode(String),
    /// A backslash escapes the closing quote of a string.
    #[error("Missing a closing quotation mark in string")]
    UnclosedString,
    /// The path has a syntax error after this many characters.
    #[error("Invalid JSON path expression. The error is around character position {0}.")]
    InvalidPath(usize),
    /// The function needs a path that selects at most one value.
    #[error(
        "In this situation, path expressions may not contain the * and ** tokens or an array range."
    )]
    AmbiguousPath,
    /// The function cannot operate on the whole document.
    #[error("The path expression '$' is not allowed in this context.")]
    RootPath,
    /// Too many containers enclose a value.
    #[error("The JSON document exceeds the maximum depth.")]
    TooDeep,
    /// An object key is SQL's NULL.
    #[error("JSON documents may not contain NULL member names.")]
    NullKey,
    /// The length of an object key does not fit in two bytes.
    #[error("TiDB does not yet support JSON objects with the key length >= 65536")]
    KeyTooLong,
    /// The size of a container does not fit in four bytes.
    #[error("The JSON value is too big to be stored in a JSON column.")]
    TooLarge,
}

impl JsonError {
    /// Returns the MySQL error code.
    pub fn code(&self) -> i32 {
        match self {
            Self::InvalidUnicode(_) | Self::UnclosedString => 1105,
            Self::EmptyText | Self::InvalidText | Self::NumberOutOfRange(_) => 3140,
            Self::InvalidPath(_) => 3143,
            Self::AmbiguousPath => 3149,
            Self::TooLarge => 3150,
            Self::RootPath => 3153,
            Self::TooDeep => 3157,
            Self::NullKey => 3158,
            Self::KeyTooLong => 8129,
        }
    }
}
