//! Tests of counts and range deletions.

use super::{expiry::write_expiring, *};

fn delete_all(cluster: &mut MockCluster, txn: &mut Transaction) {
    let range = KeyRange::all();
    let stored = run(cluster, &txn.scan(&range, usize::MAX, Direction::Forward, true));
    let keys: Vec<Bytes> = stored.iter().map(|pair| pair.key.clone()).collect();
    if txn.locking() == Locking::Pessimistic {
        let plan = txn.lock_plan(keys.clone(), lock::LockIntent::Nothing).unwrap();
        run_lock(cluster, txn, plan).unwrap();
    }
    txn.on_range_deleted(&range, stored, keys);
}

#[test]
fn count_spans_regions_resolves_locks_and_sees_own_writes() {
    for layout in [KeyLayout::TxnV1, KeyLayout::TxnV2 { keyspace: 7 }] {
        let mut cluster = seeded_cluster(layout, &["c", "n"]);
        leave_locks(&mut cluster, vec!["b".into(), "m".into(), "y".into()]);
        recover(&mut cluster);

        let mut txn = begin(&mut cluster, Locking::Optimistic, CommitMode::OnePhase);
        assert_eq!(count(&mut cluster, &txn, &KeyRange::all()), 3);
        assert_eq!(count(&mut cluster, &txn, &KeyRange::new("b", "z")), 1);
        assert_eq!(count(&mut cluster, &txn, &KeyRange::new("z", "b")), 0);

        for key in ["a", "b", "c"] {
            txn.put(key.into(), "new".into());
        }
        txn.delete("m".into());
        txn.delete("n".into());
        txn.lock_at_commit(["y".into(), "z".into()]);
        assert_eq!(count(&mut cluster, &txn, &KeyRange::all()), 4);
    }
}

#[test]
fn count_conflicts_only_if_the_number_changes() {
    for (key, value, conflicts) in
        [("m", Some("new"), false), ("m", None, true), ("n", Some(""), true)]
    {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
        let mut txn = begin_serializable(&mut cluster);
        txn.put("b".into(), "mine".into());
        assert_eq!(count(&mut cluster, &txn, &KeyRange::all()), 4);
        write(&mut cluster, key, value);

        let error = commit_serializable(&mut cluster, &txn).err();
        assert_eq!(error.map(|it| it.code()), conflicts.then_some(Code::WriteConflict), "{key}");
    }
}

#[test]
fn count_conflicts_if_a_locked_key_replaces_another() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
    let mut txn = begin_serializable(&mut cluster);
    write(&mut cluster, "c", Some("1"));
    write(&mut cluster, "m", None);

    assert_eq!(add(&mut cluster, &mut txn, "c", 1), Ok(2));
    assert_eq!(count(&mut cluster, &txn, &KeyRange::all()), 4);
    assert_eq!(commit_serializable(&mut cluster, &txn).unwrap_err().code(), Code::WriteConflict);
}

#[test]
fn range_deletion_ignores_expiry_but_not_a_new_key() {
    for locking in [Locking::Optimistic, Locking::Pessimistic] {
        for has_new_key in [false, true] {
            let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
            write_expiring(&mut cluster, "m", Expiry::After(Duration::from_secs(1)));
            let mut txn = begin(&mut cluster, locking, CommitMode::OnePhase);
            txn.make_serializable();
            delete_all(&mut cluster, &mut txn);

            cluster.now += Duration::from_secs(2);
            if has_new_key {
                write(&mut cluster, "n", Some("new"));
            }
            let error = commit_serializable(&mut cluster, &txn).err();
            assert_eq!(error.map(|it| it.code()), has_new_key.then_some(Code::WriteConflict));
            assert_eq!(scan(&mut cluster).len(), if has_new_key { 3 } else { 0 });
        }
    }
}

#[test]
fn locked_range_deletion_notices_a_replaced_key() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
    let mut txn = begin(&mut cluster, Locking::Pessimistic, CommitMode::OnePhase);
    txn.make_serializable();
    write(&mut cluster, "m", None);
    write(&mut cluster, "n", Some("new"));

    delete_all(&mut cluster, &mut txn);
    assert_eq!(commit_serializable(&mut cluster, &txn).unwrap_err().code(), Code::WriteConflict);
}
