//! Tests that rollback records and old versions add no work, and that the pointers of rollback records
//! never hide a write.

use engine::{Meter, Snapshot};
use runtime::Rng;
use txn::{
    Concurrency, CursorOptions, Key, LastChange, Read, Reader, ScanOptions, TxnRecord, Write,
    WriteKind,
    commands::{
        BatchRollback, Command, Commit, Gc, Ingest, Mutation, MutationOp, PessimisticAction,
        PessimisticKey, PessimisticLock, Prewrite, ResolveLocks, RevertKeys,
    },
    flashback::Flashback,
    mvcc,
};
use types::{Bytes, KeyRange, TimeStamp};

use crate::support::{Store, bytes, list, mutation, prewrite, put, put_record, ts};

/// A timestamp above all histories.
const LATER: u64 = 1_000_000;

fn lock(start_ts: u64) -> PessimisticLock {
    PessimisticLock {
        keys: vec![PessimisticKey { key: bytes("k"), should_not_exist: false }],
        primary: bytes("k"),
        start_ts: ts(start_ts),
        for_update_ts: ts(start_ts),
        return_values: true,
        ..PessimisticLock::default()
    }
}

fn prewrite_locked(start_ts: u64, mutation: Mutation) -> Prewrite {
    let mutation = Mutation { pessimistic: PessimisticAction::DoPessimisticCheck, ..mutation };
    Prewrite { for_update_ts: ts(start_ts), ..prewrite(start_ts, vec![mutation]) }
}

fn commit(start_ts: u64, commit_ts: u64) -> Commit {
    let keys = list(["k"]);
    Commit { keys, start_ts: ts(start_ts), commit_ts: ts(commit_ts), missing_is_success: false }
}

fn rollback(start_ts: u64) -> BatchRollback {
    BatchRollback { keys: list(["k"]), start_ts: ts(start_ts) }
}

fn with_old_value() -> Store {
    let store = Store::new();
    store.put_write("k", 2, &put_record(1, "old"));
    store
}

/// Returns the number of write records that `work` visits.
fn cost<T>(store: &Store, work: impl FnOnce(&dyn Snapshot) -> T) -> u64 {
    let meter = Meter::bounded(u64::MAX, |_| true);
    work(&*meter.wrap(store.snapshot()));
    meter.versions()
}

/// Checks that reads find `value`, and that no operation on the key visits many records.
fn check_costs(store: &Store, value: Option<&str>) {
    let read = Read::at(ts(LATER));
    let all = KeyRange::all();
    let scan = |snapshot: &dyn Snapshot, reverse| {
        let options = ScanOptions { reverse, ..ScanOptions::limit(9) };
        let found = read.scan(snapshot, &all, &options).unwrap().pop();
        assert_eq!(found.map(|pair| pair.unwrap().value), value.map(bytes));
    };
    let prewrite = |op| prewrite(LATER, vec![mutation(op, "k", "v")]);
    let concurrency = Concurrency::default();

    let costs = [
        cost(store, |it| assert_eq!(read.get(it, &bytes("k")).unwrap(), value.map(bytes))),
        cost(store, |it| scan(it, false)),
        cost(store, |it| scan(it, true)),
        cost(store, |it| read.count(it, &all, &ScanOptions::limit(9), None).unwrap()),
        cost(store, |it| prewrite(MutationOp::Insert).run(it, &concurrency)),
        cost(store, |it| prewrite(MutationOp::Lock).run(it, &concurrency)),
        cost(store, |it| lock(LATER).run(it, &concurrency)),
        cost(store, |it| rollback(LATER).run(it, &concurrency)),
    ];
    assert!(costs.iter().all(|cost| *cost <= 24), "{costs:?}");
}

#[test]
fn costs_do_not_grow_with_rollback_and_lock_records() {
    let ends: [fn(&mut Store, u64); 4] = [
        |store, at| store.run(&rollback(at)).unwrap(),
        |store, at| {
            store.must_prewrite(&prewrite(at, vec![put("k", "lost")]));
            store.run(&rollback(at)).unwrap();
        },
        |store, at| {
            store.run(&lock(at)).unwrap();
            let txns = [(ts(at), TimeStamp::ZERO)].into();
            store.run(&ResolveLocks { keys: list(["k"]), txns }).unwrap();
        },
        |store, at| {
            store.must_prewrite(&prewrite(at, vec![mutation(MutationOp::Lock, "k", "")]));
            store.run(&rollback(at + 2)).unwrap();
            store.run(&commit(at, at + 1)).unwrap();
        },
    ];
    for kinds in [0..1, 1..2, 2..3, 3..4, 0..4] {
        for (mut store, value) in [(with_old_value(), Some("old")), (Store::new(), None)] {
            for (nth, end) in (1..200).zip(ends[kinds.clone()].iter().cycle()) {
                end(&mut store, 10 * nth);
            }
            check_costs(&store, value);
        }
    }
}

#[test]
fn one_visit_passes_keys_with_a_short_history() {
    let store = Store::new();
    for key in 0..20 {
        for at in 0..key % 9 {
            store.put_write([key as u8], 2 * at + 2, &put_record(2 * at + 1, "old"));
        }
        store.put_write([key as u8], 100, &put_record(99, "new"));
        for at in 101..101 + key % 5 {
            store.put_write([key as u8], at, &Write::rollback(ts(at), false));
        }
    }

    let snapshot = store.snapshot();
    let options = CursorOptions::default();
    let mut cursor = Read::at(ts(LATER)).cursor(&*snapshot, &KeyRange::all(), options).unwrap();
    cursor.next().unwrap();
    assert_eq!(cursor.visit(true, |_, value| value == b"new").unwrap().0, 19);
}

#[test]
fn scans_agree_with_gets_after_histories_of_any_length() {
    for seed in 0..20 {
        let mut rng = Rng::new(seed);
        let store = Store::new();
        let keys = Vec::from_iter((0..40).map(|key| bytes([key])));
        for key in &keys {
            let change_chance = [0.0, 0.1, 0.5, 1.0][rng.range(0..4) as usize];
            for at in (1..=rng.range(0..50)).map(|nth| 2 * nth) {
                let write = match (rng.chance(change_chance), rng.chance(0.7)) {
                    (true, true) => put_record(at - 1, at.to_string()),
                    (true, false) => Write::new(WriteKind::Delete, ts(at - 1)),
                    (false, true) => Write::rollback(ts(at), false),
                    (false, false) => Write::new(WriteKind::Lock, ts(at - 1)),
                };
                store.put_write(key, at, &write);
            }
        }

        let snapshot = store.snapshot();
        for read in [rng.range(1..100), LATER].map(|at| Read::at(ts(at))) {
            let get = |key: &Bytes| Some((key.clone(), read.get(&*snapshot, key).unwrap()?));
            let expected = Vec::from_iter(keys.iter().filter_map(get));

            let options = ScanOptions::limit(keys.len());
            let found = read.scan(&*snapshot, &KeyRange::all(), &options).unwrap();
            let found = found.into_iter().map(Result::unwrap).map(|pair| (pair.key, pair.value));
            assert_eq!(Vec::from_iter(found), expected, "seed {seed}");

            let page = read.count(&*snapshot, &KeyRange::all(), &options, None).unwrap();
            assert_eq!(page.count, expected.len() as u64, "seed {seed}");
        }
    }
}

#[test]
fn rollbacks_under_a_lock_cost_nothing_after_it() {
    let roll_back_many = |store: &mut Store| {
        for at in 20..200 {
            store.run(&rollback(at)).unwrap();
        }
    };

    let mut store = with_old_value();
    store.run(&lock(10)).unwrap();
    roll_back_many(&mut store);
    check_costs(&store, Some("old"));

    // Release 0.5.0 commits without a look at the pointers, so there must be none.
    for (commit_ts, value) in [(Some(15), "new"), (Some(100), "new"), (None, "old")] {
        let mut store = with_old_value();
        store.must_prewrite(&prewrite(10, vec![put("k", "new")]));
        roll_back_many(&mut store);
        assert_eq!(store.write("k", 199).unwrap().last_change, LastChange::Unknown);

        match commit_ts {
            Some(commit_ts) => drop(store.run(&commit(10, commit_ts)).unwrap()),
            None => store.run(&rollback(10)).unwrap(),
        }
        check_costs(&store, Some(value));
    }
}

#[test]
fn next_rollback_skips_the_rollbacks_of_an_earlier_release() {
    let mut store = with_old_value();
    for at in 10..200 {
        store.put_write("k", at, &Write::rollback(ts(at), false));
    }
    store.run(&rollback(200)).unwrap();
    check_costs(&store, Some("old"));
}

#[test]
fn one_phase_commit_stays_above_a_resolved_lock() {
    let mut store = with_old_value();
    store.must_prewrite(&prewrite(20, vec![put("k", "lost")]));
    store.run(&ResolveLocks { keys: list(["k"]), txns: [(ts(20), ts(0))].into() }).unwrap();

    let unchecked =
        Prewrite { for_update_ts: ts(10), try_one_pc: true, ..prewrite(10, vec![put("k", "new")]) };
    assert!(store.must_prewrite(&unchecked).one_pc_commit_ts > ts(20));
    check_costs(&store, Some("new"));
}

#[test]
fn ingest_and_flashback_are_visible_below_rollbacks() {
    let mut store = with_old_value();
    for at in 50..60 {
        store.run(&rollback(at)).unwrap();
    }

    let pairs = vec![(bytes("k"), Some(bytes("ingested")))];
    let lock_key = store.run(&Ingest { pairs, commit_ts: ts(10), received_ts: ts(11) }).unwrap();
    store.concurrency.release(lock_key.as_slice());
    assert_eq!(store.must_get("k", 55), Some(bytes("ingested")));

    let flashback = Flashback { start_ts: ts(20), version: ts(5) };
    let revert = RevertKeys { flashback, keys: list(["k"]), commit_ts: ts(30), bytes_max: 1000 };
    store.run(&revert).unwrap();
    assert_eq!(store.must_get("k", 55), Some(bytes("old")));
    check_costs(&store, Some("old"));
}

/// One transaction at a time holds the lock, and commits as early as the store allows. Others roll back
/// at any timestamp, before and after each of its steps.
#[test]
fn no_pointer_skips_a_change() {
    for seed in 0..300 {
        let mut rng = Rng::new(seed);
        let mut store = Store::new();
        let roll_back_others = |store: &mut Store, rng: &mut Rng, start_ts: u64| {
            for _ in 0..rng.range(0..3) {
                store.run(&rollback(start_ts - 49 + 2 * rng.range(0..60))).unwrap();
            }
        };

        for start_ts in (1..10).map(|nth| 100 * nth) {
            let ops = [MutationOp::Put, MutationOp::Del, MutationOp::Lock];
            let change = mutation(ops[rng.range(0..3) as usize], "k", "v");
            let request = match rng.range(0..3) {
                0 => prewrite(start_ts, vec![change]),
                1 => Prewrite { skip_constraint_check: true, ..prewrite(start_ts, vec![change]) },
                _ => {
                    store.run(&lock(start_ts)).unwrap();
                    prewrite_locked(start_ts, change)
                }
            };

            roll_back_others(&mut store, &mut rng, start_ts);
            let is_prewritten = store.prewrite(&request).errors.is_empty();
            roll_back_others(&mut store, &mut rng, start_ts);
            if is_prewritten && rng.chance(0.8) {
                store.run(&commit(start_ts, start_ts + rng.range(1..40))).unwrap();
            } else {
                store.run(&rollback(start_ts)).unwrap();
            }

            let mut last_change = LastChange::None;
            let records = mvcc::records_of(&*store.snapshot(), &bytes("k")).unwrap();
            for (commit_ts, write) in records.writes.iter().rev() {
                if write.is_change() {
                    last_change = LastChange::At(*commit_ts);
                } else if write.last_change != LastChange::Unknown {
                    assert_eq!(write.last_change, last_change, "seed {seed} at {commit_ts}");
                }
            }
        }
    }
}

#[test]
fn old_transactions_do_not_read_all_later_versions() {
    let mut store = with_old_value();
    store.run(&rollback(5)).unwrap();
    store.put_write("k", 35, &put_record(6, "slow"));
    for at in (10..2000).step_by(10) {
        store.put_write("k", at, &put_record(at - 1, "hot"));
    }

    let find = |it: &dyn Snapshot, start_ts| {
        Reader::new(it).txn_record(&Key::new("k"), ts(start_ts)).unwrap()
    };
    let late_lock = PessimisticLock { for_update_ts: ts(LATER), ..lock(7) };
    let costs = [
        cost(&store, |it| assert_eq!(find(it, 1).commit_ts(), Some(ts(2)))),
        cost(&store, |it| assert!(find(it, 5).is_rollback())),
        cost(&store, |it| assert_eq!(find(it, 6).commit_ts(), Some(ts(35)))),
        cost(&store, |it| late_lock.run(it, &Concurrency::default()).unwrap()),
    ];
    assert!(costs.iter().all(|cost| *cost <= 24), "{costs:?}");

    let overlapped = Some(put_record(19, "hot"));
    assert_eq!(find(&*store.snapshot(), 20), TxnRecord::None { overlapped });
    assert!(store.run(&PessimisticLock { for_update_ts: ts(LATER), ..lock(5) }).is_err());
}

#[test]
fn gc_of_a_hot_key_reads_a_bounded_part_per_proposal() {
    let mut store = Store::new();
    for at in 1..10_000 {
        store.put_write("k", 2 * at, &put_record(2 * at - 1, "v"));
    }
    store.put_write("k", 20_000, &Write::new(WriteKind::Delete, ts(19_999)));

    let gc = Gc { keys: list(["k"]), safe_point: ts(LATER), limit: 2048 };
    assert!(cost(&store, |it| gc.run(it, &Concurrency::default()).unwrap()) < 5000);
    while !store.run(&gc).unwrap().is_empty() {
        assert_eq!(store.must_get("k", LATER), None);
    }
    assert!(store.all().is_empty());
}
