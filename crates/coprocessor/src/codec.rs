//! The key-value encoding of tables and indexes, byte-compatible with TiDB and TinySQL.
//!
//! | Key → value | Meaning |
//! |---|---|
//! | `t` table `_r` handle → row | a table record ([`key::record_key`], [`row`]) |
//! | `t` table `_i` index datums \[handle\] → `0` | an index entry ([`key::index_key`]) |
//! | `t` table `_i` index datums → handle | a unique index entry without NULL values |
//!
//! A handle is an integer, or the datums of a clustered primary key. TiDB adds more to the value of
//! an index entry (see [`index`]).
//!
//! A [`Datum`](datum::Datum) is a single value prefixed by a flag byte that identifies its
//! encoding. Response rows are also sequences of datums.
//!
//! The decoders treat their input as untrusted. Any input yields a value or an error, and every
//! length is checked against the remaining input before use.

pub mod datum;
pub mod index;
pub mod key;
pub mod row;

/// The error returned for malformed keys, datums and rows.
pub type DecodeError = types::codec::DecodeError;

/// Converts the error from decoding a decimal, a time, a JSON document or a vector.
pub(crate) fn value_error(error: mysql_types::Error) -> DecodeError {
    match error {
        mysql_types::Error::Corrupt { type_name, .. }
        | mysql_types::Error::Incorrect { type_name, .. } => DecodeError::Invalid(type_name),
        mysql_types::Error::UnparsableTime { .. } => DecodeError::Invalid("DATETIME"),
        mysql_types::Error::UnknownTimeZone(_) | mysql_types::Error::ZoneWithoutSeconds(_) => {
            DecodeError::Invalid("time zone")
        }
    }
}
