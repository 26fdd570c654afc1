//! Key rewriting for a restore, and the diff between a backup and the cluster.
//!
//! A restore keeps no checkpoint. It derives the remaining work by comparing the cluster with the
//! backup, so it can be killed and rerun at any point. A restore that changes nothing confirms that
//! the cluster matches the backup.

use std::cmp::Ordering;

use client::ExpiringPair;
use types::{Bytes, KeyMode, KeyRange, key::prefix_end};

use crate::{Chunk, KeySet, Manifest, chunk::is_expired};

/// A rewrite rule that selects keys by prefix and replaces that prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// The prefix of the keys to restore.
    pub from: Bytes,
    /// The prefix that replaces `from` in the cluster.
    pub to: Bytes,
}

impl Target {
    /// Returns the rule that restores all keys unchanged.
    pub fn all() -> Target {
        Target::default()
    }

    /// Returns the range of backup keys that the rule selects.
    pub fn source(&self) -> KeyRange {
        KeyRange::prefix(&self.from)
    }

    /// Rewrites a backup key to its key in the cluster. Returns `None` if the rule does not select
    /// the key.
    pub fn key(&self, key: &Bytes) -> Option<Bytes> {
        if self.from == self.to {
            key.starts_with(&self.from).then(|| key.clone())
        } else {
            Some([&self.to[..], key.strip_prefix(&self.from[..])?].concat().into())
        }
    }

    /// Rewrites a backup range to its range in the cluster. `range` must be within
    /// [`source`](Target::source).
    pub fn range(&self, range: &KeyRange) -> KeyRange {
        let bound = |bound: &Bytes| self.key(bound).filter(|_| !bound.is_empty());
        KeyRange {
            start: bound(&range.start).unwrap_or_else(|| self.to.clone()),
            end: bound(&range.end).unwrap_or_else(|| prefix_end(&self.to).into()),
        }
    }
}

/// A unit of restore work: a key range and the chunk that holds its pairs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// The transactional data or raw column family that the range belongs to.
    pub(crate) key_set: KeySet,
    /// The key range in the backup, before rewriting.
    pub(crate) range: KeyRange,
    /// The chunk for the range, or `None` if the range was empty.
    pub(crate) chunk: Option<Chunk>,
}

/// Returns one step for each chunk and each empty section, sorted by key set and key.
pub(crate) fn steps(manifest: &Manifest) -> Vec<Step> {
    let mut steps = Vec::new();
    for section in &manifest.sections {
        let mut add = |range: KeyRange, chunk: Option<&Chunk>| {
            if !range.is_empty() {
                steps.push(Step { key_set: section.key_set, range, chunk: chunk.cloned() });
            }
        };

        let starts = section.chunks.iter().skip(1).map(|chunk| &chunk.start);
        let ends = starts.chain([&section.range.end]);
        let mut start = section.range.start.clone();
        if section.chunks.is_empty() {
            add(section.range.clone(), None);
        }
        for (chunk, end) in section.chunks.iter().zip(ends) {
            add(KeyRange { start, end: end.clone() }, Some(chunk));
            start = end.clone();
        }
    }
    steps
}

/// Returns the steps of `key_set` that overlap `range`, clipped to `range`. `steps` must be sorted.
pub(crate) fn within(steps: &[Step], key_set: KeySet, range: &KeyRange) -> Vec<Step> {
    let ends_before = |step: &Step| !step.range.end.is_empty() && step.range.end <= range.start;
    let first = steps.partition_point(|step| {
        step.key_set < key_set || (step.key_set == key_set && ends_before(step))
    });
    let clipped = steps[first..]
        .iter()
        .map(|step| Step { range: step.range.intersect(range), ..step.clone() });
    clipped.take_while(|step| step.key_set == key_set && !step.range.is_empty()).collect()
}

/// The writes that make a range in the cluster match the backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    /// The backup's pairs to write. Each pair is missing from the cluster, has a different value
    /// there, or needs its expiry time restored.
    pub(crate) puts: Vec<ExpiringPair>,
    /// Keys that must be deleted from the cluster.
    pub(crate) deletes: Vec<Bytes>,
    /// The first key in the cluster that the backup lacks, or that differs from the backup.
    pub(crate) conflict: Option<Bytes>,
}

/// Diffs the pairs `expected` from the backup against the pairs `existing` in the cluster. Both
/// inputs must be sorted by key. A pair that has expired by `now_ms` is not written.
///
/// A transactional key has an exact deadline, which must match like its value. A raw scan returns
/// no expiry times, and stores round raw TTLs to whole seconds. A raw key with a TTL is therefore
/// always written, and it is no conflict if the cluster still has an expired one.
pub(crate) fn changes(
    key_mode: KeyMode,
    expected: Vec<ExpiringPair>,
    existing: &[ExpiringPair],
    now_ms: u64,
) -> Changes {
    let is_raw = key_mode == KeyMode::Raw;
    let mut changes = Changes::default();
    let mut existing = existing.iter().peekable();
    for pair in expected {
        let is_expired = is_expired(&pair, now_ms);
        let mut is_present = false;
        while let Some(found) = existing.next_if(|found| found.key <= pair.key) {
            match found.key.cmp(&pair.key) {
                Ordering::Less => {
                    changes.conflict.get_or_insert_with(|| found.key.clone());
                    changes.deletes.push(found.key.clone());
                }
                _ if is_raw && found.value == pair.value => {
                    is_present = pair.expire_at_ms.is_none()
                }
                _ if *found == pair && !is_expired => is_present = true,
                _ => {
                    changes.conflict.get_or_insert_with(|| found.key.clone());
                    // If the backup's pair has expired, no put will overwrite the cluster's value.
                    // Delete the key in that case.
                    if is_expired {
                        changes.deletes.push(found.key.clone());
                    }
                }
            }
        }

        if !is_expired && !is_present {
            changes.puts.push(pair);
        }
    }

    for found in existing {
        changes.conflict.get_or_insert_with(|| found.key.clone());
        changes.deletes.push(found.key.clone());
    }
    changes
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId, TimeStamp};

    use super::*;
    use crate::{ChunkId, Header, Section};

    fn expiring(key: &'static str, value: &'static str, expire_at_ms: Option<u64>) -> ExpiringPair {
        ExpiringPair { key: key.into(), value: value.into(), expire_at_ms }
    }

    #[test]
    fn rewrites_prefix_in_keys_and_ranges() {
        let target = Target { from: "a/".into(), to: "long/".into() };
        assert_eq!(target.source(), KeyRange::new("a/", "a0"));
        assert_eq!(target.key(&"a/1".into()), Some("long/1".into()));
        assert_eq!(target.key(&"b/1".into()), None);
        assert_eq!(target.range(&target.source()), KeyRange::new("long/", "long0"));
        assert_eq!(target.range(&KeyRange::new("a/1", "a/2")), KeyRange::new("long/1", "long/2"));
        assert_eq!(Target::all().range(&KeyRange::all()), KeyRange::all());
        assert_eq!(Target::all().range(&KeyRange::new("", "b")), KeyRange::new("", "b"));
        let add_prefix = Target { from: Bytes::new(), to: "old/".into() };
        assert_eq!(add_prefix.range(&KeyRange::all()), KeyRange::new("old/", "old0"));
        assert_eq!(add_prefix.range(&KeyRange::new("b", "")), KeyRange::new("old/b", "old0"));
        let strip_prefix = Target { from: "old/".into(), to: Bytes::new() };
        assert_eq!(strip_prefix.range(&strip_prefix.source()), KeyRange::all());
    }

    #[test]
    fn steps_cover_range_without_overlap() {
        let header = Header::new(ClusterId(1), ApiMode::V1, TimeStamp(1));
        let chunk = |start: &'static str| Chunk {
            id: ChunkId::of(start.as_bytes()),
            start: start.into(),
            pairs: 1,
            bytes: 1,
            has_deadlines: false,
        };
        let section = |start: &'static str, end: &'static str, chunks| Section {
            key_set: KeySet::Txn,
            range: KeyRange::new(start, end),
            read_at_ms: 0,
            chunks,
        };
        let sections =
            vec![section("", "f", vec![chunk(""), chunk("d")]), section("f", "", vec![])];
        let manifest = Manifest { sections, ..Manifest::new(header) };

        let steps = |start: &'static str, end: &'static str| -> Vec<(KeyRange, Option<Bytes>)> {
            let steps =
                within(&steps(&manifest), KeySet::Txn, &KeyRange::new(start, end)).into_iter();
            steps.map(|step| (step.range, step.chunk.map(|chunk| chunk.start))).collect()
        };
        let range = |start: &'static str, end: &'static str| KeyRange::new(start, end);

        let all = [
            (range("", "d"), Some("".into())),
            (range("d", "f"), Some("d".into())),
            (range("f", ""), None),
        ];
        assert_eq!(steps("", ""), all);
        assert_eq!(steps("e", "g"), [(range("e", "f"), Some("d".into())), (range("f", "g"), None)]);
    }

    #[test]
    fn diff_contains_only_differences() {
        let backup = || vec![expiring("b", "1", None), expiring("d", "2", None)];
        let existing = |pairs: &[(&'static str, &'static str)]| -> Vec<ExpiringPair> {
            pairs.iter().map(|&(key, value)| expiring(key, value, None)).collect()
        };
        let puts = backup();
        assert_eq!(changes(KeyMode::Txn, backup(), &[], 0), Changes { puts, ..Changes::default() });
        let all = existing(&[("b", "1"), ("d", "2")]);
        assert_eq!(changes(KeyMode::Txn, backup(), &all, 0), Changes::default());
        let others = existing(&[("a", "1"), ("b", "other"), ("c", "1"), ("d", "2"), ("e", "1")]);
        let expected = Changes {
            puts: backup()[..1].to_vec(),
            deletes: vec!["a".into(), "c".into(), "e".into()],
            conflict: Some("a".into()),
        };
        assert_eq!(changes(KeyMode::Txn, backup(), &others, 0), expected);
    }

    #[test]
    fn newer_value_of_expired_key_is_deleted() {
        let expected = vec![expiring("a", "1", Some(100))];
        let found = changes(KeyMode::Raw, expected, &[expiring("a", "2", None)], 100);
        assert_eq!((found.puts, found.deletes), (vec![], vec![Bytes::from("a")]));
    }

    #[test]
    fn expired_raw_pair_is_skipped_without_conflict() {
        let expected = vec![expiring("a", "1", Some(100)), expiring("b", "1", Some(200))];
        let existing = [expiring("a", "1", None), expiring("b", "1", None)];
        let puts = expected[1..].to_vec();
        let found = changes(KeyMode::Raw, expected, &existing, 100);
        assert_eq!(found, Changes { puts, ..Changes::default() });
    }

    #[test]
    fn deadlines_must_match_exactly() {
        let pair = |expire_at_ms| vec![expiring("a", "1", expire_at_ms)];
        // The expected numbers of puts, deletes and conflicts at the time 100.
        for (backup, cluster, expected) in [
            (pair(Some(101)), pair(Some(101)), [0, 0, 0]),
            (pair(Some(101)), vec![], [1, 0, 0]),
            (pair(Some(100)), vec![], [0, 0, 0]),
            (pair(Some(101)), pair(Some(102)), [1, 0, 1]),
            (pair(None), pair(Some(102)), [1, 0, 1]),
            (pair(Some(100)), pair(None), [0, 1, 1]),
            // A standby has the key until the follower deletes it.
            (pair(Some(100)), pair(Some(100)), [0, 1, 1]),
        ] {
            let Changes { puts, deletes, conflict } =
                changes(KeyMode::Txn, backup.clone(), &cluster, 100);
            let found = [puts.len(), deletes.len(), usize::from(conflict.is_some())];
            assert_eq!(found, expected, "{backup:?} and {cluster:?}");
        }
    }
}
