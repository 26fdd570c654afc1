//! The keys that a transaction has read from its snapshot.
//!
//! A pessimistic lock accepts every version that was committed before it. If the transaction has read
//! an older version, its write would erase the newer one. The lock request of such a key therefore
//! compares the two (`lock.rs`). Any transaction can take such a lock, because `add` does.

use types::{
    Bytes, KeyRange,
    key::{RangeSet, successor},
    limits,
};

use super::{command::Command, read_set::READ_OVERHEAD_BYTES, reads::Detail};
use crate::request::{Direction, VersionedPair};

/// The keys whose value or absence the transaction has seen.
#[derive(Debug, Default)]
pub(super) struct ReadKeys {
    values: RangeSet,
    versions: RangeSet,
    bytes: usize,
    /// The single keys that are not in the sets yet. Most transactions never take a pessimistic
    /// lock, and should not pay for an index.
    unindexed: Vec<(Bytes, Detail)>,
    unindexed_bytes: usize,
}

impl ReadKeys {
    /// Records that the get, batch get or scan `command` returned `pairs`.
    pub(super) fn record(&mut self, command: &Command, pairs: &[VersionedPair], detail: Detail) {
        match command {
            Command::Get { key, .. } => self.add_key(key, detail),
            Command::BatchGet { keys, .. } => {
                for key in keys {
                    self.add_key(key, detail);
                }
            }
            Command::Scan { range, limit, direction, .. } => match (pairs.last(), direction) {
                _ if pairs.len() < *limit => self.add(&range.start, &range.end, detail),
                (Some(last), Direction::Forward) => {
                    self.add(&range.start, &successor(&last.key), detail);
                }
                (Some(last), Direction::Reverse) => self.add(&last.key, &range.end, detail),
                (None, _) => {}
            },
            _ => {}
        }
    }

    /// Returns how much of `key` the transaction has seen, or `None` if it has not read the key.
    pub(super) fn detail_of(&mut self, key: &[u8]) -> Option<Detail> {
        self.index();
        self.find(key)
    }

    fn find(&self, key: &[u8]) -> Option<Detail> {
        if self.versions.contains(key) {
            return Some(Detail::Versions);
        }
        self.values.contains(key).then_some(Detail::Values)
    }

    fn add_key(&mut self, key: &Bytes, detail: Detail) {
        self.unindexed.push((key.clone(), detail));
        self.unindexed_bytes += key.len() + READ_OVERHEAD_BYTES;
        if self.unindexed_bytes > limits::CLIENT_READ_SET_BYTES_MAX {
            self.index();
        }
    }

    fn index(&mut self) {
        self.unindexed_bytes = 0;
        for (key, detail) in std::mem::take(&mut self.unindexed) {
            if self.find(&key) < Some(detail) {
                self.add(&key, &successor(&key), detail);
            }
        }
    }

    fn add(&mut self, start: &[u8], end: &[u8], detail: Detail) {
        self.bytes = self.bytes.saturating_add(start.len() + end.len() + READ_OVERHEAD_BYTES);
        let ranges = match detail {
            Detail::Values => &mut self.values,
            Detail::Versions => &mut self.versions,
        };

        // A full set counts every key as read, which can only add conflicts. The bounds are copied,
        // because they may share their buffer with a large response.
        ranges.add(if self.bytes > limits::CLIENT_READ_SET_BYTES_MAX {
            KeyRange::all()
        } else {
            KeyRange::new(Bytes::copy_from_slice(start), Bytes::copy_from_slice(end))
        });
    }
}
