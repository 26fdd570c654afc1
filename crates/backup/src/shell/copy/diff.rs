//! Compares the source's and the target's pairs in one key range.

use client::ExpiringPair;
use types::Bytes;

/// Expiry times this close are equal. The protocol has only relative TTLs in whole seconds, so each
/// of the four requests between two compared times adds up to a second, plus its latency.
const EXPIRY_TOLERANCE_MS: u64 = 10_000;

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

/// Compares two lists of pairs that are sorted by key.
pub(super) fn diff(source: &[ExpiringPair], target: &[ExpiringPair], now_ms: u64) -> Diff {
    let is_expiring = |pair: &ExpiringPair| expiry(pair) <= now_ms + EXPIRY_TOLERANCE_MS;
    let mut diff = Diff::default();

    for pair in source {
        match find(target, &pair.key) {
            Some(found) if found.value != pair.value => diff.add_conflict(&pair.key),
            Some(found) if expiry(found).abs_diff(expiry(pair)) <= EXPIRY_TOLERANCE_MS => continue,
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
            let Diff { puts, deletes, different, conflict } = diff(&source, &target, 100_000);
            let found =
                [puts.len(), deletes.len(), different.len(), usize::from(conflict.is_some())];
            assert_eq!(found, expected, "{source:?} and {target:?}");
        }
    }
}
