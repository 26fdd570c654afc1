//! A data command, as the command line and the shell both parse it.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use client::{Direction, ScanOptions};
use types::{KeyRange, TimeStamp};

use crate::cli::output::parse_duration;

/// A parsed data command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) enum Op {
    /// Prints the value of a key.
    Get {
        /// The key to read.
        key: Bytes,
        /// Whether to omit the trailing newline.
        bare: bool,
        /// The snapshot to read, and whether to print the version.
        read: ReadArgs,
    },
    /// Sets the value of a key.
    Put {
        /// The key to write.
        key: Bytes,
        /// The value to write.
        value: Bytes,
        /// The TTL of the key, or `None` if it never expires.
        ttl: Option<Duration>,
    },
    /// Deletes a key.
    Delete {
        /// The key to delete.
        key: Bytes,
    },
    /// Deletes all keys in a range.
    DeleteRange {
        /// The key range to delete.
        range: KeyRange,
    },
    /// Prints the key-value pairs in a range.
    Scan {
        /// The key range to scan.
        range: KeyRange,
        /// The maximum number of pairs to print, or `None` for no limit.
        limit: Option<usize>,
        /// Whether to scan in ascending or descending key order.
        direction: Direction,
        /// Whether to omit the values.
        keys_only: bool,
        /// The snapshot to read, and whether to print the versions.
        read: ReadArgs,
    },
    /// Prints the number of keys in a range.
    Count {
        /// The key range to count.
        range: KeyRange,
        /// The timestamp of the snapshot, or `None` for the current data.
        at: Option<TimeStamp>,
    },
    /// Sets a key only if it has the expected value (compare-and-swap).
    Cas {
        /// The key to update.
        key: Bytes,
        /// The expected current value. `None` requires that the key does not exist.
        expected: Option<Bytes>,
        /// The new value.
        new: Bytes,
        /// The TTL of the new value, or `None` if it never expires.
        ttl: Option<Duration>,
    },
    /// Sets or deletes a key only if it has the expected version.
    WriteIfVersion {
        /// The key to update.
        key: Bytes,
        /// The expected current version.
        version: TimeStamp,
        /// The new value, or `None` to delete the key.
        new: Option<Bytes>,
        /// The TTL of the new value, or `None` if it never expires.
        ttl: Option<Duration>,
    },
    /// Adds to a decimal value, and prints the sum.
    Add {
        /// The key of the counter.
        key: Bytes,
        /// The number to add.
        delta: i64,
        /// The TTL of the key, if this command creates it.
        ttl: Option<Duration>,
    },
    /// Replaces the TTL of a key, and keeps its value.
    Expire {
        /// The key to update.
        key: Bytes,
        /// The new TTL, or `None` if the key never expires.
        ttl: Option<Duration>,
    },
    /// Prints the remaining TTL of a key.
    Ttl {
        /// The key to look up.
        key: Bytes,
    },
}

/// The options that `get` and `scan` share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub(in crate::cli) struct ReadArgs {
    /// Also print the version and the expiry time of each key.
    #[arg(long)]
    pub versions: bool,
    /// Read the data as of this timestamp, such as the version of an earlier write.
    #[arg(long, value_name = "TIMESTAMP", value_parser = parse_timestamp)]
    pub at: Option<TimeStamp>,
}

impl Op {
    pub(in crate::cli) fn is_write(&self) -> bool {
        !matches!(self, Op::Get { .. } | Op::Scan { .. } | Op::Count { .. } | Op::Ttl { .. })
    }

    /// Returns the timestamp that a read names, if any.
    pub(super) fn read_ts(&self) -> Option<TimeStamp> {
        match self {
            Op::Get { read, .. } | Op::Scan { read, .. } => read.at,
            Op::Count { at, .. } => *at,
            _ => None,
        }
    }
}

/// Parses a version or a read timestamp.
pub(in crate::cli) fn parse_timestamp(text: &str) -> Result<TimeStamp, String> {
    text.parse().ok().filter(|ts| *ts > 0).map(TimeStamp).ok_or_else(|| {
        format!("\"{text}\" is not a timestamp: use a version that `get --versions` has printed")
    })
}

/// Parses the number that `add` adds.
pub(in crate::cli) fn parse_delta(text: &str) -> Result<i64, String> {
    text.parse().map_err(|_| format!("\"{text}\" is not a signed 64-bit decimal integer"))
}

/// The new TTL of a key, or `None` to remove its TTL.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct NewTtl(pub Option<Duration>);

/// Parses a duration, or `never`.
pub(in crate::cli) fn parse_new_ttl(text: &str) -> Result<NewTtl, String> {
    if text == "never" {
        return Ok(NewTtl(None));
    }
    let ttl = parse_duration(text).map_err(|error| format!("{error}; `never` removes the TTL"))?;
    Ok(NewTtl(Some(ttl)))
}

/// Returns the client's options for the fields of [`Op::Scan`].
pub(super) fn scan_options(
    range: KeyRange,
    limit: Option<usize>,
    direction: Direction,
    keys_only: bool,
) -> ScanOptions {
    let mut options = ScanOptions::new(range);
    options.limit = limit.unwrap_or(usize::MAX);
    options.direction = direction;
    options.keys_only = keys_only;
    options
}
