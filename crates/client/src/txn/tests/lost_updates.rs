//! Tests that a pessimistic transaction cannot overwrite a value that it has not seen.

use super::*;
use crate::txn::lock::LockIntent;

fn read(cluster: &mut MockCluster, txn: &Transaction, command: Command) {
    let pairs = cluster.drive(Read::new(command.clone(), TIMEOUT, 1)).unwrap().unwrap();
    txn.on_read(&command, &pairs);
}

fn get(cluster: &mut MockCluster, txn: &Transaction, key: &'static str) {
    if let Lookup::Ask(command) = txn.get(&key.into()) {
        read(cluster, txn, command);
    }
}

/// Locks `keys`. Returns the key that has caused a write conflict, if any.
fn conflict(
    cluster: &mut MockCluster,
    txn: &mut Transaction,
    keys: &[&'static str],
    intent: LockIntent,
) -> Option<Bytes> {
    let plan = txn.lock_plan(keys.iter().map(|&key| key.into()), intent)?;
    let finished = cluster.drive(Lock::new(plan.clone(), TIMEOUT, 2)).unwrap();
    if let Some(cleanup) = finished.then {
        cluster.command(cleanup, TIMEOUT).unwrap();
    }
    match finished.result {
        Ok(locked) => txn.on_locked(plan, locked),
        Err(Error::WriteConflict { key, .. }) => return Some(key),
        Err(error) => panic!("{error}"),
    }
    None
}

/// Returns a pessimistic transaction. After its start, "m" is changed, "n" created and "z" deleted.
fn outdated_txn() -> (MockCluster, Transaction) {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["n"]);
    let txn = begin(&mut cluster, Locking::Pessimistic, CommitMode::OnePhase);

    let mut other = begin(&mut cluster, Locking::Optimistic, CommitMode::TwoPhase);
    other.put("m".into(), "new".into());
    other.put("n".into(), "new".into());
    other.delete("z".into());
    must_commit(&mut cluster, &other);
    (cluster, txn)
}

#[test]
fn locking_a_key_that_was_read_and_has_changed_conflicts() {
    for (keys, intent) in [
        (&["m"][..], LockIntent::Nothing),
        (&["m"], LockIntent::Values),
        (&["n"], LockIntent::Nothing),
        (&["z"], LockIntent::Nothing),
        (&["z"], LockIntent::Absence),
        (&["z", "a", "m"], LockIntent::Nothing),
    ] {
        let (mut cluster, mut txn) = outdated_txn();
        get(&mut cluster, &txn, keys[0]);
        assert_eq!(conflict(&mut cluster, &mut txn, keys, intent), Some(keys[0].into()));
        assert!(cluster.txn_store.locks().is_empty(), "the locks should be released");
    }
}

#[test]
fn read_after_the_lock_conflicts_at_the_write() {
    let (mut cluster, mut txn) = outdated_txn();
    assert_eq!(conflict(&mut cluster, &mut txn, &["m"], LockIntent::Nothing), None);
    get(&mut cluster, &txn, "m");
    assert_eq!(conflict(&mut cluster, &mut txn, &["m"], LockIntent::Nothing), Some("m".into()));
}

#[test]
fn scan_counts_as_a_read_up_to_its_last_key() {
    for (direction, limit, changed) in [
        (Direction::Forward, 1, &[][..]),
        (Direction::Forward, 2, &["m"]),
        (Direction::Forward, 9, &["m", "n", "z"]),
        (Direction::Reverse, 1, &["z"]),
    ] {
        let (mut cluster, mut txn) = outdated_txn();
        read(&mut cluster, &txn, txn.scan(&KeyRange::all(), limit, direction, false));
        for key in ["a", "m", "n", "z"] {
            let found = conflict(&mut cluster, &mut txn, &[key], LockIntent::Nothing);
            assert_eq!(found.is_some(), changed.contains(&key), "{direction:?} {limit} {key}");
        }
    }
}

#[test]
fn blind_writes_and_unchanged_reads_commit() {
    let (mut cluster, mut txn) = outdated_txn();
    get(&mut cluster, &txn, "a");
    assert_eq!(conflict(&mut cluster, &mut txn, &KEYS, LockIntent::Nothing), None);
    assert!(txn.lock_plan(["a".into()], LockIntent::Nothing).is_none(), "one comparison is enough");
    for key in KEYS {
        txn.put(key.into(), "mine".into());
    }

    // The scan returns the transaction's own writes.
    read(&mut cluster, &txn, txn.scan(&KeyRange::all(), 9, Direction::Forward, false));
    assert_eq!(conflict(&mut cluster, &mut txn, &KEYS, LockIntent::Nothing), None);
    must_commit(&mut cluster, &txn);
}
