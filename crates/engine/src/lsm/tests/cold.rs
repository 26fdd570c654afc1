//! Tests reads of data that is not in memory.

use runtime::blocking::{self, in_memory};

use super::*;
use crate::prefetch;

const KEYS: u64 = 2_000;

/// Returns an engine with empty caches, which treats the page cache as a disk.
fn cold() -> Fixture {
    let mut fixture =
        Fixture::new(&Options { nowait_reads: false, sst_bytes: 1 << 20, ..options() });
    fixture.put(0..KEYS);

    let mut batch = WriteBatch::new();
    batch.put(ColumnFamily::Meta, key(1), key(2));
    fixture.lsm.write(batch).unwrap();
    fixture.reopen()
}

fn disk_reads(fixture: &Fixture) -> [u64; 2] {
    fixture.lsm.pacer().unwrap().statistics().map(|io| io.read_micros.buckets.iter().sum())
}

#[test]
fn read_in_memory_misses_until_its_blocks_are_cached() {
    let fixture = cold();
    let snapshot = fixture.lsm.snapshot().unwrap();
    let get = || snapshot.get(CF, &key(7));
    let seek = || snapshot.iter(CF, &KeyRange::all())?.seek_to_last();

    assert!(matches!(in_memory(get), Err(Error::NotInMemory)));
    assert!(matches!(in_memory(seek), Err(Error::NotInMemory)));
    assert_eq!(in_memory(|| snapshot.get(ColumnFamily::Meta, &key(1))).unwrap(), Some(key(2)));
    assert_eq!(disk_reads(&fixture)[0], 0);
    assert_eq!(snapshot.corrupt_ranges(CF), []);

    let expected = fixture.model.get(&key(7));
    assert_eq!(get().unwrap().as_ref(), expected);
    assert_eq!(in_memory(get).unwrap().as_ref(), expected);
}

#[test]
#[should_panic(expected = "disk")]
fn blocking_read_on_a_network_thread_panics() {
    let fixture = cold();
    let snapshot = fixture.lsm.snapshot().unwrap();
    drop(blocking::forbid(|| snapshot.get(CF, &key(7))));
}

#[test]
fn prefetch_takes_one_round_for_each_level_of_blocks() {
    let fixture = cold();
    let snapshot = fixture.lsm.snapshot().unwrap();
    let keys: Vec<Bytes> = (0..KEYS).step_by(20).map(key).collect();

    let mut lookups = 0;
    prefetch(&keys, |key| {
        lookups += 1;
        snapshot.get(CF, key)
    });
    assert!(lookups <= 6 * keys.len(), "{lookups} lookups");

    for key in &keys {
        assert_eq!(in_memory(|| snapshot.get(CF, key)).unwrap().as_ref(), fixture.model.get(key));
    }
}

#[test]
fn scans_read_ahead_in_both_directions() {
    for is_forward in [true, false] {
        let fixture = cold();
        let mut iter = fixture.lsm.snapshot().unwrap().iter(CF, &KeyRange::all()).unwrap();
        let mut is_valid = if is_forward { iter.seek_to_first() } else { iter.seek_to_last() };
        let mut found = BTreeMap::new();
        while is_valid.unwrap() {
            found.insert(iter.key_bytes(), iter.value_bytes());
            is_valid = if is_forward { iter.next() } else { iter.prev() };
        }

        assert!(found == fixture.model);
        let [reads, _] = disk_reads(&fixture);
        assert!((1..50).contains(&reads), "{reads} reads for 400 blocks");
    }
}

#[test]
fn background_reads_use_their_own_slots() {
    let fixture = cold();
    let snapshot = fixture.lsm.snapshot().unwrap();
    let [_, before] = disk_reads(&fixture);
    assert_eq!(blocking::in_background(|| pairs(&*snapshot, CF)).len(), KEYS as usize);

    let [requests, background] = disk_reads(&fixture);
    assert!(requests == 0 && background > before, "{requests} and {background}");
}
