//! Parsers for user input: durations, sizes, addresses and byte strings. Flags, files, environment
//! variables and the HTTP API share these parsers, so they all accept the same syntax.
//!
//! The error messages are written for end users.

pub mod address;
pub mod bytes;
pub mod duration;
pub mod size;

pub use address::{Address, AddressError};
pub use duration::duration;
pub use size::ByteSize;
