//! Tests the hashes of replica consistency checks.

use storage::ReplicaHasher;
use types::{ApiMode, Code, KeyRange, key::RangeSet};

use crate::support::{Store, bytes};

/// Writes `pairs` to a new store, and checks it while other writes are in flight.
fn pin(pairs: &[(&str, &str, &str)], excluded: RangeSet) -> ReplicaHasher {
    let store = Store::new(ApiMode::V1);
    let ctx = store.context(b"");
    let check = store.storage.register_check(&ctx, 7).unwrap();

    store.block_syncs();
    for (cf, key, value) in pairs {
        drop(store.storage.raw_put(&ctx, cf, bytes(key), bytes(value), 0));
    }
    store.release_and_wait(store.storage.propose_check(&ctx, 7)).unwrap();
    store.put("later", "v");
    store.release_and_wait(check.applied(excluded))
}

fn finish(mut hasher: ReplicaHasher, step_bytes: u64) -> (u64, u64) {
    loop {
        if let Some(hash) = hasher.step(step_bytes).unwrap() {
            return (hasher.keys, hash);
        }
    }
}

#[test]
fn hash_covers_exactly_the_writes_before_the_entry() {
    let hash = |pairs: &[_], step_bytes| finish(pin(pairs, RangeSet::default()), step_bytes);
    let [a, b, c] = [("", "a", "1"), ("", "b", "2"), ("write", "c", "3")];
    let expected = hash(&[a, b, c], u64::MAX);
    assert_eq!(expected.0, 3);
    assert_eq!(hash(&[c, b, a], 1), expected);

    for other in [("write", "c", "4"), ("write", "c3", ""), ("lock", "c", "3")] {
        assert_ne!(hash(&[a, b, other], 1), expected, "{other:?}");
    }

    let mut excluded = RangeSet::default();
    excluded.add(KeyRange::new("aa", "b"));
    assert_eq!(finish(pin(&[a, ("", "ab", "x"), b, c], excluded), 1), expected);
}

#[test]
fn checks_are_bounded_and_end_when_dropped() {
    let store = Store::new(ApiMode::V1);
    let ctx = store.context(b"");
    let register = |id| store.storage.register_check(&ctx, id);

    let checks: Vec<_> = (0..100).map_while(|id| register(id).ok()).collect();
    assert_eq!(register(100).unwrap_err().code(), Code::ServerIsBusy);
    drop(checks);
    store.release_and_wait(store.storage.propose_check(&ctx, 0)).unwrap();
    register(0).unwrap();
}
