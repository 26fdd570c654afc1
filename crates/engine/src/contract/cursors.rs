//! Contract tests for iterators, using both fixed examples and a reference model.

use std::collections::BTreeMap;

use runtime::Rng;
use types::KeyRange;

use super::{Subject, pair, put};
use crate::{ColumnFamily, Engine, Error, Iter, KEY_BYTES_MAX, WriteBatch};

use std::sync::Arc;

const CF: ColumnFamily = ColumnFamily::Write;

/// Opens an engine with `keys` in [`CF`], and flushes half of the keys to SSTs. Also writes an
/// unrelated key to the two adjacent column families, to catch an iterator that strays out of its
/// own column family.
fn with_keys(subject: &dyn Subject, keys: &[&str]) -> Arc<dyn Engine> {
    let engine = subject.open();
    for (i, key) in keys.iter().enumerate() {
        if i % 2 == 0 {
            put(&*engine, CF, key.as_bytes(), key.as_bytes());
        }
    }
    put(&*engine, ColumnFamily::Lock, b"a0", b"");
    put(&*engine, ColumnFamily::Meta, b"a0", b"");
    engine.flush().unwrap();
    for (i, key) in keys.iter().enumerate() {
        if i % 2 == 1 {
            put(&*engine, CF, key.as_bytes(), key.as_bytes());
        }
    }
    engine
}

fn cursor(engine: &dyn Engine, start: &'static str, end: &'static str) -> Box<dyn Iter> {
    engine.snapshot().unwrap().iter(CF, &KeyRange::new(start, end)).unwrap()
}

/// Returns the iterator's current key, or "-" if the iterator is invalid. `moved` is the result of
/// the last seek or step.
fn position_of(iter: &dyn Iter, moved: bool) -> String {
    assert_eq!(moved, iter.valid());
    if moved { String::from_utf8(pair(iter).0).unwrap() } else { "-".to_owned() }
}

/// Calls `iter.$verb(..)` and returns the resulting position as a string (see [`position_of`]).
macro_rules! go {
    ($iter:ident . $verb:ident ( $($key:expr)? )) => {{
        let moved = $iter.$verb($($key.as_bytes())?).unwrap();
        position_of(&*$iter, moved)
    }};
}

/// Checks full forward and reverse scans.
pub fn iterator_scans_in_both_directions(subject: &dyn Subject) {
    let engine = with_keys(subject, &["a", "b", "c", "d", "e"]);
    let mut iter = cursor(&*engine, "", "");
    assert!(!iter.valid(), "a new iterator must be invalid until the first seek");
    assert_eq!(go!(iter.seek_to_first()), "a");
    let forward: Vec<String> = (0..5).map(|_| go!(iter.next())).collect();
    assert_eq!(forward, ["b", "c", "d", "e", "-"]);
    assert_eq!(go!(iter.seek_to_last()), "e");
    let backward: Vec<String> = (0..5).map(|_| go!(iter.prev())).collect();
    assert_eq!(backward, ["d", "c", "b", "a", "-"]);
}

/// Checks that an iterator can change direction at any key, including right after a seek.
pub fn iterator_changes_direction_at_any_key(subject: &dyn Subject) {
    let engine = with_keys(subject, &["a", "b", "c", "d", "e"]);
    let mut iter = cursor(&*engine, "", "");
    assert_eq!(go!(iter.seek("b")), "b");
    assert_eq!(go!(iter.prev()), "a");
    assert_eq!(go!(iter.next()), "b");
    assert_eq!(go!(iter.next()), "c");
    assert_eq!(go!(iter.prev()), "b");
    assert_eq!(go!(iter.prev()), "a");
    assert_eq!(go!(iter.next()), "b");
    assert_eq!(go!(iter.seek_for_prev("cc")), "c");
    assert_eq!(go!(iter.next()), "d");
    assert_eq!(go!(iter.next()), "e");
    assert_eq!(go!(iter.prev()), "d");
}

/// Checks that the start bound is inclusive and the end bound is exclusive, whether or not the
/// bounds are existing keys.
pub fn iterator_respects_range_bounds(subject: &dyn Subject) {
    let engine = with_keys(subject, &["a", "b", "c", "d", "e"]);
    for (start, end, expected) in
        [("b", "d", "bc"), ("aa", "cc", "bc"), ("b", "", "bcde"), ("", "c", "ab"), ("e", "f", "e")]
    {
        let mut iter = cursor(&*engine, start, end);
        let mut out = String::new();
        let mut more = iter.seek_to_first().unwrap();
        while more {
            out.push_str(&position_of(&*iter, true));
            more = iter.next().unwrap();
        }
        assert_eq!(out, expected, "{start}..{end}");

        let mut more = iter.seek_to_last().unwrap();
        while more {
            assert_eq!(
                out.pop().map(String::from),
                Some(position_of(&*iter, true)),
                "{start}..{end} backward"
            );
            more = iter.prev().unwrap();
        }
        assert_eq!(out, "");
    }
}

/// Checks that an iterator finds nothing in an empty range. Covers ranges that hold no keys, ranges
/// whose start equals their end, and ranges whose start is after their end.
pub fn empty_range_yields_no_keys(subject: &dyn Subject) {
    let engine = with_keys(subject, &["a", "b", "c"]);
    for (start, end) in [("aa", "ab"), ("b", "b"), ("c", "a"), ("d", ""), ("d", "z")] {
        let mut iter = cursor(&*engine, start, end);
        assert_eq!(go!(iter.seek_to_first()), "-");
        assert_eq!(go!(iter.seek_to_last()), "-");
        for key in ["", "a", "b", "c", "d", "z"] {
            assert_eq!(go!(iter.seek(key)), "-");
            assert_eq!(go!(iter.seek_for_prev(key)), "-");
        }
    }
}

/// Checks that an iterator becomes invalid past either end, and that a seek makes it valid again.
pub fn seek_revalidates_exhausted_iterator(subject: &dyn Subject) {
    let engine = with_keys(subject, &["a", "b"]);
    let mut iter = cursor(&*engine, "", "");
    assert_eq!(go!(iter.seek_to_last()), "b");
    assert_eq!(go!(iter.next()), "-");
    assert_eq!(go!(iter.seek("a")), "a");
    assert_eq!(go!(iter.prev()), "-");
    assert_eq!(go!(iter.seek_for_prev("z")), "b");
    assert_eq!(go!(iter.next()), "-");
    assert_eq!(go!(iter.seek_to_first()), "a");
    assert_eq!(go!(iter.seek("c")), "-");
    assert_eq!(go!(iter.seek_for_prev("A")), "-");
    assert_eq!(go!(iter.seek_to_last()), "b");
}

/// Checks that seek keys outside the range are clamped to its bounds.
pub fn seeks_are_clamped_to_range(subject: &dyn Subject) {
    let engine = with_keys(subject, &["a", "b", "c", "d", "e"]);
    let mut iter = cursor(&*engine, "b", "d");
    assert_eq!(go!(iter.seek("")), "b");
    assert_eq!(go!(iter.seek("a")), "b");
    assert_eq!(go!(iter.seek("d")), "-");
    assert_eq!(go!(iter.seek("z")), "-");
    assert_eq!(go!(iter.seek_for_prev("z")), "c");
    assert_eq!(go!(iter.seek_for_prev("d")), "c");
    assert_eq!(go!(iter.seek_for_prev("a")), "-");
    assert_eq!(go!(iter.seek_for_prev("")), "-");
    assert_eq!(go!(iter.seek_for_prev("b")), "b");
}

/// Checks that seek keys and bounds longer than the maximum key length are ordered correctly
/// relative to stored keys.
pub fn oversized_seek_keys_are_ordered_correctly(subject: &dyn Subject) {
    let engine = with_keys(subject, &["a", "b", "c"]);
    let long = |first: char| format!("{first}{}", "x".repeat(KEY_BYTES_MAX + 10));
    let mut longest = long('b').into_bytes();
    longest.truncate(KEY_BYTES_MAX);
    put(&*engine, CF, &longest, b"");

    let snapshot = engine.snapshot().unwrap();
    let mut iter = snapshot.iter(CF, &KeyRange::all()).unwrap();
    assert_eq!(go!(iter.seek(long('b'))), "c");
    assert_eq!(go!(iter.seek(long('a'))), "b");
    assert!(iter.seek_for_prev(long('b').as_bytes()).unwrap());
    assert_eq!(iter.key(), longest);

    let mut iter = snapshot.iter(CF, &KeyRange::new(long('a'), long('b'))).unwrap();
    assert_eq!(go!(iter.seek_to_first()), "b");
    assert!(iter.next().unwrap());
    assert_eq!(iter.key(), longest);
    assert_eq!(go!(iter.next()), "-");
    assert!(iter.seek_to_last().unwrap());
    assert_eq!(iter.key(), longest);
    assert_eq!(engine.snapshot().unwrap().get(CF, long('b').as_bytes()).unwrap(), None);
}

/// Runs thousands of random seeks and steps, and compares each result with a `BTreeMap`. The data
/// is spread over SSTs and the memtable, and includes tombstones and overwritten values.
pub fn random_iterator_moves_match_model(subject: &dyn Subject) {
    let engine = subject.open();
    let mut rng = Rng::new(7);
    let mut model = BTreeMap::new();
    let random_key = |rng: &mut Rng| -> Vec<u8> {
        (0..rng.range(1..4)).map(|_| b"\x00\x01az\xff"[rng.range(0..5) as usize]).collect()
    };

    for round in 0..400_u32 {
        let key = random_key(&mut rng);
        if rng.chance(0.7) {
            put(&*engine, CF, &key, &round.to_be_bytes());
            model.insert(key, round.to_be_bytes().to_vec());
        } else {
            let mut batch = WriteBatch::new();
            batch.delete(CF, key.clone());
            engine.write(batch).unwrap();
            model.remove(&key);
        }
        if round == 150 || round == 300 {
            engine.flush().unwrap();
        }
    }

    let snapshot = engine.snapshot().unwrap();
    for seed in 0..150 {
        let mut rng = Rng::new(seed);
        let (start, end) = match rng.range(0..4) {
            0 => (vec![], vec![]),
            1 => (random_key(&mut rng), vec![]),
            2 => (vec![], random_key(&mut rng)),
            _ => (random_key(&mut rng), random_key(&mut rng)),
        };
        let range = KeyRange::new(start, end);
        let inside: Vec<_> = model.iter().filter(|(key, _)| range.contains(key)).collect();
        let mut iter = snapshot.iter(CF, &range).unwrap();
        let mut position: Option<usize> = None;

        for step in 0..60 {
            let key = random_key(&mut rng);
            let (verb, expected, moved) = match (rng.range(0..10), position) {
                (0..2, _) | (4..10, None) => {
                    ("seek", inside.iter().position(|(k, _)| **k >= key), iter.seek(&key).unwrap())
                }
                (2, _) => (
                    "seek_for_prev",
                    inside.iter().rposition(|(k, _)| **k <= key),
                    iter.seek_for_prev(&key).unwrap(),
                ),
                (3, _) if rng.chance(0.5) => {
                    ("first", (!inside.is_empty()).then_some(0), iter.seek_to_first().unwrap())
                }
                (3, _) => ("last", inside.len().checked_sub(1), iter.seek_to_last().unwrap()),
                (4..7, Some(i)) => {
                    ("next", Some(i + 1).filter(|i| *i < inside.len()), iter.next().unwrap())
                }
                (_, Some(i)) => ("prev", i.checked_sub(1), iter.prev().unwrap()),
                (_, None) => unreachable!("the first arm handles an invalid iterator"),
            };

            assert_eq!(moved, iter.valid());
            let found = moved.then(|| pair(&*iter));
            let expected_pair = expected.map(|i| (inside[i].0.clone(), inside[i].1.clone()));
            assert_eq!(
                found, expected_pair,
                "seed {seed}, step {step}: {verb} {key:?} in {range:?}"
            );
            position = expected;
        }
    }
}

/// Checks that a bounded iterator skips a short run of tombstones. For a long run, the iterator
/// must either skip the whole run or return `Interrupted`.
pub fn bounded_iterator_skips_tombstones_or_fails(subject: &dyn Subject) {
    for (removed, may_stop) in [(100_u32, false), (5000, true)] {
        let engine = subject.open();
        let key = |number: u32| number.to_be_bytes();
        for first in (0..=removed).step_by(1000) {
            let mut batch = WriteBatch::new();
            for n in (first..=removed).take(1000) {
                batch.put(CF, key(n).to_vec(), "value");
            }
            engine.write(batch).unwrap();
        }

        for first in (0..removed).step_by(1000) {
            let mut batch = WriteBatch::new();
            for n in (first..removed).take(1000) {
                batch.delete(CF, key(n).to_vec());
            }
            engine.write(batch).unwrap();
        }

        for _ in 0..2 {
            let mut iter = engine.snapshot().unwrap().iter_bounded(CF, &KeyRange::all()).unwrap();
            for from in [0, removed] {
                match iter.seek(&key(from)) {
                    Ok(moved) => assert!(moved && iter.key() == key(removed)),
                    Err(Error::Interrupted) => assert!(may_stop),
                    Err(error) => panic!("{error}"),
                }
            }
            engine.flush().unwrap();
        }
    }
}
