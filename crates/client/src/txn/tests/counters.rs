//! Tests of `add`, and of the commit of an optimistic transaction that holds a counter's lock.

use super::{expiry::write_expiring, *};

fn value(cluster: &mut MockCluster, key: &'static str) -> String {
    key_text(&stored(cluster, key).unwrap().value)
}

#[test]
fn overlapping_writers_of_a_counter_all_commit() {
    for (mode, bounds) in MODES.into_iter().flat_map(|mode| [(mode, &[][..]), (mode, &["m"])]) {
        let mut cluster = seeded_cluster(KeyLayout::TxnV2 { keyspace: 7 }, bounds);
        let txns = [Locking::Optimistic, Locking::Pessimistic, Locking::Optimistic]
            .map(|locking| begin(&mut cluster, locking, mode));

        for (sum, mut txn) in (1..).zip(txns) {
            txn.make_serializable();
            read_with(&mut cluster, &txn, "a", Detail::Values);
            assert_eq!(add(&mut cluster, &mut txn, "c", 1), Ok(sum));
            if txn.locking() == Locking::Optimistic {
                txn.insert(format!("order/{sum}").into(), "new".into()).unwrap();
            }
            commit_serializable(&mut cluster, &txn).unwrap();
        }
        assert_eq!(value(&mut cluster, "c"), "3");
        assert!(cluster.txn_store.locks().is_empty());
    }
}

#[test]
fn other_keys_keep_their_optimistic_checks() {
    type Change = fn(&mut Transaction);
    fn insert_and_delete(txn: &mut Transaction, key: &'static str) {
        txn.insert(key.into(), "mine".into()).unwrap();
        txn.delete(key.into());
    }
    let cases: [(Change, Option<Code>); 5] = [
        (|txn| txn.put("m".into(), "mine".into()), Some(Code::WriteConflict)),
        (|txn| txn.lock_at_commit(["m".into()]), Some(Code::WriteConflict)),
        (|txn| txn.insert("z".into(), "mine".into()).unwrap(), Some(Code::KeyExists)),
        (|txn| insert_and_delete(txn, "z"), Some(Code::KeyExists)),
        (|txn| insert_and_delete(txn, "y"), None),
    ];

    for (mode, (change, expected)) in MODES.into_iter().flat_map(|mode| cases.map(|it| (mode, it)))
    {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
        let mut txn = begin(&mut cluster, Locking::Optimistic, mode);
        write(&mut cluster, "m", Some("new"));
        add(&mut cluster, &mut txn, "c", 1).unwrap();
        change(&mut txn);

        assert_eq!(commit(&mut cluster, &txn).unwrap().err().map(|it| it.code()), expected);
        assert_eq!(stored(&mut cluster, "c").is_some(), expected.is_none());
        assert!(cluster.txn_store.locks().is_empty());
    }
}

#[test]
fn earlier_read_of_a_changed_counter_conflicts() {
    type Ask = fn(&mut MockCluster, &mut Transaction);
    let reads: [Ask; 3] = [
        |cluster, txn| read_with(cluster, txn, "c", Detail::Values),
        |_, txn| txn.lock_at_commit(["c".into()]),
        |cluster, txn| {
            let command = txn.scan(&KeyRange::all(), 9, Direction::Forward, false);
            txn.on_read(&command, &run(cluster, &command));
        },
    ];
    for (read, is_changed) in reads.into_iter().flat_map(|read| [(read, false), (read, true)]) {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        let mut txn = begin(&mut cluster, Locking::Optimistic, CommitMode::OnePhase);
        read(&mut cluster, &mut txn);
        if is_changed {
            write(&mut cluster, "c", Some("5"));
        }

        let sum = add(&mut cluster, &mut txn, "c", 1).map_err(|error| error.code());
        assert_eq!(sum, if is_changed { Err(Code::WriteConflict) } else { Ok(1) });
    }
}

#[test]
fn add_sees_buffered_writes_and_keeps_the_deadline() {
    let minute = Duration::from_secs(60);
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
    let mut txn = begin(&mut cluster, Locking::Optimistic, CommitMode::OnePhase);
    txn.put("a".into(), "40".into());
    txn.delete("m".into());
    assert_eq!(txn.add("a".into(), 2, Some(minute)), Ok(42));
    assert_eq!(txn.add("m".into(), -1, Some(minute)), Ok(-1));
    assert_eq!(txn.add("m".into(), -1, None), Ok(-2));
    must_commit(&mut cluster, &txn);
    assert_eq!(stored(&mut cluster, "a").unwrap().deadline, None);
    let deadline = stored(&mut cluster, "m").unwrap().deadline.unwrap();

    cluster.now += minute / 2;
    let mut txn = begin(&mut cluster, Locking::Optimistic, CommitMode::OnePhase);
    assert_eq!(add(&mut cluster, &mut txn, "m", 5), Ok(3));
    must_commit(&mut cluster, &txn);
    assert_eq!(stored(&mut cluster, "m").unwrap().deadline, Some(deadline));

    let mut txn = begin(&mut cluster, Locking::Optimistic, CommitMode::OnePhase);
    assert_eq!(add(&mut cluster, &mut txn, "m", 1), Ok(4));
    cluster.now += minute;
    assert_eq!(commit(&mut cluster, &txn).unwrap().unwrap_err().code(), Code::DeadlinePassed);
}

#[test]
fn text_and_overflow_are_rejected() {
    let max = "9223372036854775807";
    for text in ["", "ten", "1.0", "+1", "01", "-0", " 1", "1\n", "9223372036854775808", max] {
        let mut txn = Transaction::serializable(TimeStamp(1), CommitMode::OnePhase, Duration::ZERO);
        txn.put("c".into(), text.into());
        assert_eq!(txn.add("c".into(), 1, None).unwrap_err().code(), Code::InvalidCounter);
        assert_eq!(txn.locked_value(&"c".into()), Some(Some(text.into())));
    }
}

#[test]
fn lock_of_a_failed_add_does_not_hide_a_conflict() {
    for is_written in [false, true] {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        let mut txn = begin(&mut cluster, Locking::Optimistic, CommitMode::OnePhase);
        write_expiring(&mut cluster, "m", Expiry::Never);
        assert_eq!(add(&mut cluster, &mut txn, "m", 1).unwrap_err().code(), Code::InvalidCounter);
        txn.put(if is_written { "m" } else { "a" }.into(), "mine".into());

        let error = commit(&mut cluster, &txn).unwrap().err();
        assert_eq!(error.map(|it| it.code()), is_written.then_some(Code::WriteConflict));
        assert!(cluster.txn_store.locks().is_empty());
    }
}

#[test]
fn lost_lock_blocks_briefly_and_loses_no_update() {
    for mode in MODES {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        let [mut stalled, mut next] =
            [(); 2].map(|()| begin(&mut cluster, Locking::Optimistic, mode));
        assert_eq!(add(&mut cluster, &mut stalled, "c", 1), Ok(1));

        let started = cluster.now;
        assert_eq!(add(&mut cluster, &mut next, "c", 10), Ok(10));
        assert!(cluster.now - started < limits::CLIENT_LOCK_TTL + Duration::from_millis(100));
        must_commit(&mut cluster, &next);

        assert_eq!(commit(&mut cluster, &stalled).unwrap().unwrap_err().kind(), Kind::Conflict);
        assert_eq!(value(&mut cluster, "c"), "10");
    }
}

#[test]
fn mixed_commit_yields_to_a_pessimistic_lock_until_it_expires() {
    for mode in MODES {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
        let mut holder = begin(&mut cluster, Locking::Pessimistic, mode);
        lock_keys(&mut cluster, &mut holder, &["z"]).unwrap();

        let attempt = |cluster: &mut MockCluster| {
            let mut txn = begin(cluster, Locking::Optimistic, mode);
            add(cluster, &mut txn, "c", 1).unwrap();
            txn.put("z".into(), "mine".into());
            commit(cluster, &txn).unwrap()
        };
        let error = attempt(&mut cluster).unwrap_err();
        assert!(error.is_conflict() && error.key().is_some_and(|key| key == "z"), "{error}");
        assert_eq!(cluster.txn_store.locks().len(), 1, "the holder should keep its lock");

        recover(&mut cluster);
        attempt(&mut cluster).unwrap();
        assert_eq!(value(&mut cluster, "c"), "1");
    }
}

#[test]
fn mixed_commit_aborts_no_live_transaction() {
    for holder_is_older in [true, false] {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        if holder_is_older {
            leave_locks(&mut cluster, vec!["z".into()]);
        }
        let mut txn = begin(&mut cluster, Locking::Optimistic, CommitMode::OnePhase);
        if !holder_is_older {
            leave_locks(&mut cluster, vec!["z".into()]);
        }
        add(&mut cluster, &mut txn, "c", 1).unwrap();
        txn.put("z".into(), "mine".into());

        let code = commit(&mut cluster, &txn).unwrap().unwrap_err().code();
        assert_eq!(code, if holder_is_older { Code::KeyLocked } else { Code::LockedByNewer });
        assert_eq!(Vec::from_iter(cluster.txn_store.locks()), ["z"]);
    }
}
