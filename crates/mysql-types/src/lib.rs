//! MySQL's value types and collations, in the formats that TiDB stores.
//!
//! | SQL type | Rust type | Stored form |
//! |---|---|---|
//! | DECIMAL | [`Decimal`] | Precision, scale and packed digits |
//! | DATE, DATETIME, TIMESTAMP | [`Time`] | A packed `u64`, in UTC for TIMESTAMP |
//! | TIME | [`Duration`] | Signed nanoseconds |
//! | JSON | [`Json`] | A type code and a binary document |
//! | VECTOR | [`Vector`] | A count and little-endian `f32` values |
//! | ENUM, SET, BIT | `u64` | A number, for [`enum_name`], [`set_name`] or [`bit_bytes`] |
//!
//! Types with a variable length share three functions. `encoded_len` measures the value at the
//! start of a buffer without checking its contents. `decode` validates that value and advances the
//! buffer past it. `encode` appends a value. None of them handles the flag byte of a datum, which
//! belongs to the row codec.
//!
//! Corrupt input returns an [`Error`] and never panics. Only [`TimeZone::from_request`] reads
//! files. The caller decides whether truncation or overflow is a warning or an error: see
//! [`Outcome`].
#![forbid(unsafe_code)]

pub mod collation;
mod decimal;
mod duration;
mod elements;
mod error;
mod field_type;
pub mod float;
mod json;
mod time;
mod time_zone;
mod vector;

pub use decimal::{Decimal, Rounding};
pub use duration::Duration;
pub use elements::{bit_bytes, enum_name, set_name};
pub use error::{Error, Outcome, Result};
pub use field_type::{FieldFlags, FieldType};
pub use json::*;
pub use time::{DateRules, Fsp, Time, TimeKind, TimeParts};
pub use time_zone::TimeZone;
pub use vector::Vector;
