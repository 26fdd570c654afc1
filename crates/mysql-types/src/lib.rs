//! MySQL's value types and collations, in the formats that TiDB stores.
#![forbid(unsafe_code)]

pub mod collation;
