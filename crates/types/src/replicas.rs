//! The key ranges in which placement rules change the number of replicas, and the ranks of the
//! rule groups that `tinykv placement` creates.

use std::sync::Arc;

use crate::{Bytes, KeyRange};

/// The prefix of the IDs of the rule groups that `tinykv placement` owns.
pub const GROUP_PREFIX: &str = "tinykv:";

/// Returns the index of such a group, which places the keys in `range`. They share a user prefix of
/// `prefix_len` bytes.
///
/// A higher index wins. PD's default rule has 0. TiDB gives its global and meta ranges, which contain
/// whole keyspaces, 20 and 21. It gives tables and partitions 40 and 80.
pub fn group_index(range: &KeyRange, prefix_len: usize) -> i64 {
    match prefix_len {
        _ if *range == KeyRange::all() => 1,
        0 => 30,
        _ => 1000 + prefix_len as i64,
    }
}

/// Corrects the `index` of a stored group. Release 0.2.0 gave keyspaces the index 2.
pub fn upgrade_group_index(id: &str, index: i64, range: &KeyRange) -> i64 {
    if id.starts_with(GROUP_PREFIX) && index == 2 { group_index(range, 0) } else { index }
}

/// A range in which the number of replicas is constant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSegment {
    /// The first key, encoded like a region boundary. The segment ends where the next one starts.
    pub start: Bytes,
    /// The number of replicas that placement rules ask for.
    pub replicas: usize,
}

/// The effect of all placement rules, as segments in key order. Keys before the first segment have
/// the cluster's `max-replicas`. Clones share the segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaOverrides(pub Arc<[ReplicaSegment]>);

impl ReplicaOverrides {
    /// Returns the number of replicas that a region needs. If the region spans several segments,
    /// the highest number applies.
    pub fn replicas(&self, range: &KeyRange, default: usize) -> usize {
        let (before, after) = self.split_at(&range.start);
        let first = before.last().map_or(default, |segment| segment.replicas);
        let inside = after.iter().take_while(|segment| range.contains(&segment.start));
        inside.map(|segment| segment.replicas).fold(first, usize::max)
    }

    /// Returns the starts of the segments that begin inside `range`, after its first key.
    pub fn boundaries(&self, range: &KeyRange) -> impl Iterator<Item = &Bytes> {
        let starts = self.split_at(&range.start).1.iter().map(|segment| &segment.start);
        starts.take_while(|start| range.contains(start))
    }

    /// Returns whether a segment starts at `key`.
    pub fn is_boundary(&self, key: &[u8]) -> bool {
        self.split_at(key).0.last().is_some_and(|segment| segment.start == key)
    }

    /// Returns the segments that start at or before `key`, and the others.
    fn split_at(&self, key: &[u8]) -> (&[ReplicaSegment], &[ReplicaSegment]) {
        self.0.split_at(self.0.partition_point(|segment| segment.start <= key))
    }
}
