//! Compares the source's and the target's pairs in one key range.

use client::ExpiringPair;
use types::{Bytes, KeyMode};

/// Raw expiry times this close are equal. The protocol has only relative TTLs in whole seconds, so
/// each of the four requests between two compared times adds up to a second, plus its latency.
const RAW_TOLERANCE_MS: u64 = 10_000;

/// The differences in a key range, and the writes that remove them.
#[derive(Debug, Default)]
pub(super) struct Diff {
    pub(super) puts: Vec<ExpiringPair>,
    pub(super) deletes: Vec<Bytes>,
    /// The keys that differ. A key that is about to expire may be absent from either cluster.
    pub(super) different: Vec<Bytes>,
    /// One of these keys whose value in the target would be lost.
    pub(super) conflict: Option<Bytes>,
}

/// Compares two lists of pairs that are sorted by key. Deadlines of transactional keys are exact.
pub(super) fn diff(
    key_mode: KeyMode,
    source: &[ExpiringPair],
    target: &[ExpiringPair],
    now_ms: u64,
) -> Diff {
    let tolerance_ms = if key_mode == KeyMode::Raw { RAW_TOLERANCE_MS } else { 0 };
    let is_expiring = |pair: &ExpiringPair| expiry(pair) <= now_ms + tolerance_ms;
    let mut diff = Diff::default();

    for pair in source {
        match find(target, &pair.key) {
            Some(found) if found.value != pair.value => diff.add_conflict(&pair.key),
            Some(found) if expiry(found).abs_diff(expiry(pair)) <= tolerance_ms => continue,
            None if expiry(pair) <= now_ms => continue,
            None if is_expiring(pair) => {}
            _ => diff.different.push(pair.key.clone()),
        }
        diff.puts.push(pair.clone());
    }

    for extra in target.iter().filter(|pair| find(source, &pair.key).is_none()) {
        diff.deletes.push(extra.key.clone());
        if !is_expiring(extra) {
            diff.add_conflict(&extra.key);
        }
    }
    diff
}

impl Diff {
    fn add_conflict(&mut self, key: &Bytes) {
        self.different.push(key.clone());
        self.conflict.get_or_insert_with(|| key.clone());
    }
}

fn expiry(pair: &ExpiringPair) -> u64 {
    pair.expire_at_ms.unwrap_or(u64::MAX)
}

fn find<'a>(pairs: &'a [ExpiringPair], key: &Bytes) -> Option<&'a ExpiringPair> {
    pairs.binary_search_by(|pair| pair.key.cmp(key)).ok().map(|index| &pairs[index])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_expiry_times_are_compared() {
        let pair = |value: &'static str, expire_at_s: Option<u64>| {
            let expire_at_ms = expire_at_s.map(|seconds| seconds * 1000);
            vec![ExpiringPair { key: "k".into(), value: value.into(), expire_at_ms }]
        };
        // The expected numbers of puts, deletes, differences and conflicts at second 100.
        for (source, target, expected) in [
            (pair("a", None), pair("a", None), [0, 0, 0, 0]),
            (pair("a", None), pair("b", None), [1, 0, 1, 1]),
            (pair("", None), vec![], [1, 0, 1, 0]),
            (vec![], pair("a", None), [0, 1, 1, 1]),
            (pair("a", Some(500)), pair("a", Some(502)), [0, 0, 0, 0]),
            (pair("a", Some(500)), pair("a", Some(400)), [1, 0, 1, 0]),
            (pair("a", None), pair("a", Some(101)), [1, 0, 1, 0]),
            (pair("a", Some(99)), vec![], [0, 0, 0, 0]),
            (pair("a", Some(101)), vec![], [1, 0, 0, 0]),
            (vec![], pair("a", Some(101)), [0, 1, 0, 0]),
        ] {
            let Diff { puts, deletes, different, conflict } =
                diff(KeyMode::Raw, &source, &target, 100_000);
            let found =
                [puts.len(), deletes.len(), different.len(), usize::from(conflict.is_some())];
            assert_eq!(found, expected, "{source:?} and {target:?}");
        }
    }

    #[test]
    fn deadlines_have_no_tolerance() {
        let pair =
            |at| vec![ExpiringPair { key: "k".into(), value: "v".into(), expire_at_ms: Some(at) }];
        for (source, target, differences) in [
            (pair(500), pair(500), 0),
            (pair(500), pair(501), 1),
            (pair(101), vec![], 1),
            (pair(100), vec![], 0),
            (vec![], pair(101), 1),
            (vec![], pair(100), 0),
        ] {
            let found = diff(KeyMode::Txn, &source, &target, 100).different.len();
            assert_eq!(found, differences, "{source:?} and {target:?}");
        }
    }
}
