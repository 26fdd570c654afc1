//! Key rewriting for a restore, and the diff between a backup and the cluster.
//!
//! A restore keeps no checkpoint. It derives the remaining work by comparing the cluster with the
//! backup, so it can be killed and rerun at any point. A restore that changes nothing confirms that
//! the cluster matches the backup.

use std::cmp::Ordering;

use client::{LastingPair, Pair};
use types::{Bytes, KeyRange, key::prefix_end};

use crate::{Manifest, Piece, Space};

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
        KeyRange { start: self.from.clone(), end: prefix_end(&self.from).into() }
    }

    /// Rewrites a backup key to its key in the cluster. Returns `None` if the rule does not select
    /// the key.
    pub fn key(&self, key: &Bytes) -> Option<Bytes> {
        match self.from == self.to {
            true => key.starts_with(&self.from).then(|| key.clone()),
            false => Some([&self.to[..], key.strip_prefix(&self.from[..])?].concat().into()),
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
    pub(crate) space: Space,
    /// The key range in the backup, before rewriting.
    pub(crate) range: KeyRange,
    /// The chunk for the range, or `None` if the range was empty.
    pub(crate) piece: Option<Piece>,
}

/// Returns one step for each chunk and each empty section, sorted by space and key.
pub(crate) fn steps(manifest: &Manifest) -> Vec<Step> {
    let mut steps = Vec::new();
    for section in &manifest.sections {
        let mut add = |range: KeyRange, piece: Option<&Piece>| {
            if !range.is_empty() {
                steps.push(Step { space: section.space, range, piece: piece.cloned() });
            }
        };
        let starts = section.pieces.iter().skip(1).map(|piece| &piece.start);
        let ends = starts.chain([&section.range.end]);
        let mut start = section.range.start.clone();
        if section.pieces.is_empty() {
            add(section.range.clone(), None);
        }
        for (piece, end) in section.pieces.iter().zip(ends) {
            add(KeyRange { start, end: end.clone() }, Some(piece));
            start = end.clone();
        }
    }
    steps
}

/// Returns the steps of `space` that overlap `range`, clipped to `range`. `steps` must be sorted.
pub(crate) fn within(steps: &[Step], space: Space, range: &KeyRange) -> Vec<Step> {
    let ends_before = |step: &Step| !step.range.end.is_empty() && step.range.end <= range.start;
    let first = steps
        .partition_point(|step| step.space < space || (step.space == space && ends_before(step)));
    let narrowed = steps[first..]
        .iter()
        .map(|step| Step { range: step.range.intersect(range), ..step.clone() });
    narrowed.take_while(|step| step.space == space && !step.range.is_empty()).collect()
}

/// The writes that make a range in the cluster match the backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    /// Pairs that are missing, have a different value, or have an expiry time.
    pub(crate) puts: Vec<LastingPair>,
    /// Keys that must be deleted from the cluster.
    pub(crate) deletes: Vec<Bytes>,
    /// The first key in the cluster that is not in the backup or has a different value.
    pub(crate) foreign: Option<Bytes>,
}

/// Diffs the pairs `expected` from the backup against the pairs `existing` in the cluster. Both
/// must be sorted by key.
///
/// A pair that has expired by `now_ms` is not written. It is not a conflict if the cluster still
/// has that pair, because stores round TTLs to whole seconds.
pub(crate) fn changes(wanted: Vec<LastingPair>, there: &[Pair], now_ms: u64) -> Changes {
    let mut changes = Changes::default();
    let mut there = there.iter().peekable();
    for pair in wanted {
        let has_ended = pair.expire_at_ms.is_some_and(|at| at <= now_ms);
        let mut is_there = false;
        while let Some(found) = there.next_if(|found| found.key <= pair.key) {
            match found.key.cmp(&pair.key) {
                Ordering::Less => {
                    changes.foreign.get_or_insert_with(|| found.key.clone());
                    changes.deletes.push(found.key.clone());
                }
                _ if found.value == pair.value => is_there = true,
                _ => {
                    changes.foreign.get_or_insert_with(|| found.key.clone());
                    // The backup's pair has expired, so no put will overwrite the newer value.
                    // Delete it instead.
                    changes.deletes.extend(has_ended.then(|| found.key.clone()));
                }
            }
        }
        if !has_ended && (!is_there || pair.expire_at_ms.is_some()) {
            changes.puts.push(pair);
        }
    }
    for found in there {
        changes.foreign.get_or_insert_with(|| found.key.clone());
        changes.deletes.push(found.key.clone());
    }
    changes
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId, TimeStamp};

    use super::*;
    use crate::{Head, PieceId, Section};

    fn lasting(key: &'static str, value: &'static str, expire_at_ms: Option<u64>) -> LastingPair {
        LastingPair { key: key.into(), value: value.into(), expire_at_ms }
    }

    #[test]
    fn a_prefix_is_replaced_in_keys_and_ranges() {
        let target = Target { from: "a/".into(), to: "long/".into() };
        assert_eq!(target.source(), KeyRange::new("a/", "a0"));
        assert_eq!(target.key(&"a/1".into()), Some("long/1".into()));
        assert_eq!(target.key(&"b/1".into()), None);
        assert_eq!(target.range(&target.source()), KeyRange::new("long/", "long0"));
        assert_eq!(target.range(&KeyRange::new("a/1", "a/2")), KeyRange::new("long/1", "long/2"));
        assert_eq!(Target::all().range(&KeyRange::all()), KeyRange::all());
        assert_eq!(Target::all().range(&KeyRange::new("", "b")), KeyRange::new("", "b"));
        let below = Target { from: Bytes::new(), to: "old/".into() };
        assert_eq!(below.range(&KeyRange::all()), KeyRange::new("old/", "old0"));
        assert_eq!(below.range(&KeyRange::new("b", "")), KeyRange::new("old/b", "old0"));
        let above = Target { from: "old/".into(), to: Bytes::new() };
        assert_eq!(above.range(&above.source()), KeyRange::all());
    }

    #[test]
    fn steps_leave_no_key_out_and_name_none_twice() {
        let head = Head::new(ClusterId(1), ApiMode::V1, TimeStamp(1));
        let piece = |start: &'static str| Piece {
            id: PieceId::of(start.as_bytes()),
            start: start.into(),
            pairs: 1,
            bytes: 1,
        };
        let section = |start: &'static str, end: &'static str, pieces| Section {
            space: Space::Txn,
            range: KeyRange::new(start, end),
            read_at_ms: 0,
            pieces,
        };
        let sections =
            vec![section("", "f", vec![piece(""), piece("d")]), section("f", "", vec![])];
        let manifest = Manifest { sections, ..Manifest::new(head) };
        let steps = |start: &'static str, end: &'static str| -> Vec<(KeyRange, Option<Bytes>)> {
            let steps =
                within(&steps(&manifest), Space::Txn, &KeyRange::new(start, end)).into_iter();
            steps.map(|step| (step.range, step.piece.map(|piece| piece.start))).collect()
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
    fn only_what_differs_is_changed() {
        let wanted = || vec![lasting("b", "1", None), lasting("d", "2", None)];
        let there = |pairs: &[(&'static str, &'static str)]| -> Vec<Pair> {
            pairs.iter().map(|&(key, value)| Pair::new(key, value)).collect()
        };
        let puts = wanted();
        assert_eq!(changes(wanted(), &[], 0), Changes { puts, ..Changes::default() });
        let all = there(&[("b", "1"), ("d", "2")]);
        assert_eq!(changes(wanted(), &all, 0), Changes::default());
        let others = there(&[("a", "1"), ("b", "other"), ("c", "1"), ("d", "2"), ("e", "1")]);
        let expected = Changes {
            puts: wanted()[..1].to_vec(),
            deletes: vec!["a".into(), "c".into(), "e".into()],
            foreign: Some("a".into()),
        };
        assert_eq!(changes(wanted(), &others, 0), expected);
    }

    #[test]
    fn a_newer_value_of_an_expired_key_is_deleted() {
        let found = changes(vec![lasting("a", "1", Some(100))], &[Pair::new("a", "2")], 100);
        assert_eq!((found.puts, found.deletes), (vec![], vec![Bytes::from("a")]));
    }

    #[test]
    fn what_has_ended_is_neither_written_nor_minded() {
        let wanted = vec![lasting("a", "1", Some(100)), lasting("b", "1", Some(200))];
        let there = [Pair::new("a", "1"), Pair::new("b", "1")];
        let puts = wanted[1..].to_vec();
        assert_eq!(changes(wanted, &there, 100), Changes { puts, ..Changes::default() });
    }
}
