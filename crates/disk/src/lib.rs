//! The parts of local storage that the engine, the Raft log and the scheduler share.
//!
//! - [`data_dir`] locks a data directory, and records its owner and format version.
//! - [`Error`] describes a failure of any file in that directory.
//! - [`Poison`] stops a writer after its first failure.
//! - [`sync_mark`] tells a corrupt end of a log from a torn write.
#![forbid(unsafe_code)]

pub mod data_dir;
mod error;
mod format;
mod poison;
pub mod sync_mark;

pub use error::{Error, Result, is_disk_full};
pub use format::{KEY_BYTES_MAX, Kind};
pub use poison::Poison;
