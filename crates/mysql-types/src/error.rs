//! Failures, and results that lost digits.

/// The result of decoding or converting a value.
pub type Result<T> = std::result::Result<T, Error>;

/// A value that cannot be decoded or converted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The input is not an encoding of the type.
    #[error("corrupt {type_name} value: {reason}")]
    Corrupt {
        /// The SQL name of the type.
        type_name: &'static str,
        /// The check that failed.
        reason: &'static str,
    },
    /// The value is outside the domain of the operation.
    #[error("incorrect {type_name} value: '{value}'")]
    Incorrect {
        /// The SQL name of the type.
        type_name: &'static str,
        /// The value as text.
        value: String,
    },
    /// A field in the text of a time is not a number.
    #[error("incorrect datetime value: '{text}'")]
    UnparsableTime {
        /// The text of the time.
        text: String,
    },
    /// The text of a time has a zone suffix but no seconds. The message is TiDB's, which passes a
    /// type name in place of a format string.
    #[error("datetime%!(EXTRA string={0})")]
    ZoneWithoutSeconds(String),
    /// No time zone has this name or offset.
    #[error("unknown or incorrect time zone: '{0}'")]
    UnknownTimeZone(String),
}

/// A result, and whether it had to be altered to fit its type.
///
/// Every variant holds a usable value, because SQL can demote both conditions to warnings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Outcome<T> {
    /// The result has all the digits that the operation promises.
    Exact(T),
    /// The result lost fractional digits, or the input had trailing garbage.
    Truncated(T),
    /// The result is out of range. The value is the nearest bound.
    Overflow(T),
}

impl Error {
    pub(crate) fn corrupt(type_name: &'static str, reason: &'static str) -> Self {
        Self::Corrupt { type_name, reason }
    }

    /// Quotes at most 128 characters of `value`, as MySQL's messages do.
    pub(crate) fn incorrect(type_name: &'static str, value: impl ToString) -> Self {
        Self::Incorrect { type_name, value: value.to_string().chars().take(128).collect() }
    }
}

impl<T> Outcome<T> {
    /// Returns the value, whether or not it was altered.
    #[inline]
    pub fn value(self) -> T {
        match self {
            Self::Exact(value) | Self::Truncated(value) | Self::Overflow(value) => value,
        }
    }

    /// Returns the value unless it was truncated or overflowed.
    #[inline]
    pub fn exact(self) -> Option<T> {
        match self {
            Self::Exact(value) => Some(value),
            Self::Truncated(_) | Self::Overflow(_) => None,
        }
    }

    /// Returns the value unless it overflowed.
    #[inline]
    pub fn in_range(self) -> Option<T> {
        match self {
            Self::Exact(value) | Self::Truncated(value) => Some(value),
            Self::Overflow(_) => None,
        }
    }

    /// Converts the value and keeps the condition.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Outcome<U> {
        match self {
            Self::Exact(value) => Outcome::Exact(convert(value)),
            Self::Truncated(value) => Outcome::Truncated(convert(value)),
            Self::Overflow(value) => Outcome::Overflow(convert(value)),
        }
    }

    /// Records a truncation in another step of the operation. Overflow takes precedence.
    pub(crate) fn truncated_if(self, is_truncated: bool) -> Self {
        match self {
            Self::Exact(value) if is_truncated => Self::Truncated(value),
            other => other,
        }
    }
}
