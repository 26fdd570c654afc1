//! A data command, as the command line and the shell both parse it.

use std::time::Duration;

use bytes::Bytes;
use client::{Direction, ScanOptions};
use types::KeyRange;

/// A parsed data command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::cli) enum Op {
    /// Prints the value of a key.
    Get {
        /// The key to read.
        key: Bytes,
        /// Whether to omit the trailing newline.
        bare: bool,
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
    /// Prints the remaining TTL of a key.
    Ttl {
        /// The key to look up.
        key: Bytes,
    },
}

impl Op {
    pub(in crate::cli) fn is_write(&self) -> bool {
        !matches!(self, Op::Get { .. } | Op::Scan { .. } | Op::Ttl { .. })
    }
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
