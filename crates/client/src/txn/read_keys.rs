//! The keys that a pessimistic transaction has read from its snapshot.
//!
//! A pessimistic lock accepts every version that was committed before it. If the transaction has read
//! an older version, its write would erase the newer one. The lock request of such a key therefore
//! compares the two (`lock.rs`).

use types::{
    Bytes, KeyRange,
    key::{RangeSet, successor},
    limits,
};

use super::{command::Command, read_set::READ_OVERHEAD_BYTES};
use crate::request::{Direction, Pair};

/// The keys whose value or absence the transaction has seen.
#[derive(Debug, Default)]
pub(super) struct ReadKeys {
    ranges: RangeSet,
    bytes: usize,
}

impl ReadKeys {
    /// Records that the get, batch get or scan `command` returned `pairs`.
    pub(super) fn record(&mut self, command: &Command, pairs: &[Pair]) {
        match command {
            Command::Get { key, .. } => self.add_key(key),
            Command::BatchGet { keys, .. } => {
                for key in keys {
                    self.add_key(key);
                }
            }
            Command::Scan { range, limit, direction, .. } => match (pairs.last(), direction) {
                _ if pairs.len() < *limit => self.add(&range.start, &range.end),
                (Some(last), Direction::Forward) => self.add(&range.start, &successor(&last.key)),
                (Some(last), Direction::Reverse) => self.add(&last.key, &range.end),
                (None, _) => {}
            },
            _ => {}
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.ranges.contains(key)
    }

    fn add_key(&mut self, key: &Bytes) {
        if !self.contains(key) {
            self.add(key, &successor(key));
        }
    }

    fn add(&mut self, start: &[u8], end: &[u8]) {
        self.bytes = self.bytes.saturating_add(start.len() + end.len() + READ_OVERHEAD_BYTES);

        // A full set counts every key as read, which can only add conflicts. The bounds are copied,
        // because they may share their buffer with a large response.
        self.ranges.add(if self.bytes > limits::CLIENT_READ_SET_BYTES_MAX {
            KeyRange::all()
        } else {
            KeyRange::new(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end))
        });
    }
}
