//! Tests of serializable transactions.

use super::*;

const LAYOUTS: [KeyLayout; 2] = [KeyLayout::TxnV1, KeyLayout::TxnV2 { keyspace: 7 }];

fn run_read(cluster: &mut MockCluster, txn: &Transaction, command: Command) {
    txn.on_read(&command, &run(cluster, &command));
}

fn read_key(cluster: &mut MockCluster, txn: &Transaction, key: &'static str) {
    let Lookup::Ask(command) = txn.get(&key.into()) else { panic!("{key} is buffered") };
    run_read(cluster, txn, command);
}

/// Starts a commit and runs its prewrite.
fn prewrite(cluster: &mut MockCluster, txn: &Transaction) -> Running<Commit> {
    let mut commit = Running::new(validated_commit(txn));
    assert!(cluster.step(&mut commit).is_none());
    commit
}

#[test]
fn commit_fails_only_if_the_result_of_a_read_has_changed() {
    type Ask = fn(&Transaction) -> Command;
    let get_m: Ask = |txn| txn.batch_get(&["m".into()]).1.unwrap();
    let get_absent: Ask = |txn| txn.batch_get(&["a".into(), "n".into()]).1.unwrap();
    let all: Ask = |txn| txn.scan(&KeyRange::new("a", "zz"), 10, Direction::Forward, false);
    let keys: Ask = |txn| txn.scan(&KeyRange::new("a", "zz"), 10, Direction::Forward, true);
    let first: Ask = |txn| txn.scan(&KeyRange::new("a", "zz"), 1, Direction::Forward, false);
    let last: Ask = |txn| txn.scan(&KeyRange::new("a", "zz"), 1, Direction::Reverse, false);
    let empty: Ask = |txn| txn.scan(&KeyRange::new("n", "o"), 10, Direction::Forward, false);

    let cases = [
        (get_m, "m", Some("new"), Some("m")),
        (get_m, "m", None, Some("m")),
        (get_m, "m", Some("old"), None),
        (get_m, "z", Some("new"), None),
        (get_absent, "n", Some(""), Some("n")),
        (all, "n", Some("new"), Some("a")),
        (all, "z", None, Some("a")),
        (all, "zz", Some("new"), None),
        (keys, "m", Some("new"), None),
        (keys, "n", Some("new"), Some("a")),
        (first, "b", Some("new"), None),
        (last, "b", Some("new"), None),
        (last, "za", Some("new"), Some("a")),
        (empty, "n1", Some("new"), Some("n")),
    ];
    for layout in LAYOUTS {
        for (number, (ask, key, value, conflict)) in cases.into_iter().enumerate() {
            let mut cluster = seeded_cluster(layout, &["m"]);
            let mut txn = begin_serializable(&mut cluster);
            run_read(&mut cluster, &txn, ask(&txn));
            // The transaction's own lock is inside the scanned range, and at its start.
            txn.put("a".into(), "mine".into());
            write(&mut cluster, key, value);

            let changed = match commit_serializable(&mut cluster, &txn) {
                Ok(_) => None,
                Err(Error::WriteConflict { key, .. }) => Some(key),
                Err(error) => panic!("case {number}: {error}"),
            };
            assert_eq!(changed, conflict.map(Bytes::from), "case {number}");
            assert!(cluster.txn_store.locks().is_empty(), "case {number}");
            assert_eq!(scan(&mut cluster)[0].1, if changed.is_some() { "old" } else { "mine" });
        }
    }
}

#[test]
fn values_that_are_too_large_to_copy_are_validated() {
    let write_large = |cluster: &mut MockCluster, last_byte: u8| {
        let mut value = vec![0; 100_000];
        value.push(last_byte);
        let mut txn = begin(cluster, Locking::Optimistic, CommitMode::OnePhase);
        txn.put("m".into(), value.into());
        must_commit(cluster, &txn);
    };

    for (last_byte, must_conflict) in [(1, false), (2, true)] {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        write_large(&mut cluster, 1);
        let mut txn = begin_serializable(&mut cluster);
        read_key(&mut cluster, &txn, "m");
        txn.put("a".into(), "mine".into());
        write_large(&mut cluster, last_byte);

        match commit_serializable(&mut cluster, &txn) {
            Ok(_) => assert!(!must_conflict),
            Err(Error::WriteConflict { key, .. }) => assert!(must_conflict && key == "m"),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn only_reads_without_a_lock_need_validation() {
    let requests = |reads: &[&'static str], writes: &[&'static str]| {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        let mut txn = begin_serializable(&mut cluster);
        for key in reads {
            read_key(&mut cluster, &txn, key);
        }
        for key in writes {
            txn.put((*key).into(), "new".into());
        }

        cluster.log.clear();
        commit_serializable(&mut cluster, &txn).unwrap();
        cluster.log.len()
    };

    assert_eq!(requests(&KEYS, &[]), 0);
    assert_eq!(requests(&["a"], &["a", "m"]), 1, "1PC");
    assert_eq!(requests(&KEYS, &["a"]), 3, "a prewrite, a batch get and a commit");
}

/// Runs two commits that have each read the key which the other one has prewritten. Returns their
/// results and the time that they took.
fn crossed_commits() -> ([Result<Option<TimeStamp>, Error>; 2], Duration) {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
    let [older, newer] = [("a", "z"), ("z", "a")].map(|(read, written)| {
        let mut txn = begin_serializable(&mut cluster);
        read_key(&mut cluster, &txn, read);
        txn.put(written.into(), "new".into());
        txn
    });

    let started = cluster.now;
    let older = prewrite(&mut cluster, &older);
    let newer = prewrite(&mut cluster, &newer);
    let results = [finish(&mut cluster, older), finish(&mut cluster, newer)];
    (results, cluster.now - started)
}

#[test]
fn older_transaction_yields_instead_of_deadlocking() {
    let ([older, newer], waited) = crossed_commits();
    let error = older.unwrap_err();
    assert_eq!((error.kind(), error.code()), (Kind::Conflict, Code::LockedByNewer));
    assert!(newer.is_ok() && waited < limits::CLIENT_LOCK_TTL);
}

#[test]
fn existence_check_is_validated() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
    let mut txn = begin_serializable(&mut cluster);
    txn.insert("n".into(), "temporary".into()).unwrap();
    txn.delete("n".into());
    txn.put("a".into(), "new".into());

    let commit = prewrite(&mut cluster, &txn);
    write(&mut cluster, "n", Some("late"));
    assert_eq!(finish(&mut cluster, commit).unwrap_err().code(), Code::WriteConflict);
}

#[test]
fn validated_commit_is_atomic_under_faults() {
    let faults = [Fault::Crash(false), Fault::Crash(true), Fault::ResponseLost, Fault::Split("c")];
    for (fault, at) in faults.iter().flat_map(|fault| (0..6).map(move |at| (fault, at))) {
        for is_valid in [true, false] {
            let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
            let mut txn = begin_serializable(&mut cluster);
            read_key(&mut cluster, &txn, "m");
            txn.put("a".into(), "new".into());
            txn.put("z".into(), "new".into());
            if !is_valid {
                write(&mut cluster, "m", Some("changed"));
            }

            cluster.faults = vec![Fault::None; at].into();
            cluster.faults.push_back(fault.clone());
            let result = cluster.drive(validated_commit(&txn)).map(|finished| finished.result);
            recover(&mut cluster);

            let found = scan(&mut cluster);
            let case = format!("{fault:?} at request {at}: {result:?}");
            assert_eq!(found[0].1, found[2].1, "{case}");
            assert!(is_valid || found[0].1 == "old", "{case}");
            assert!(result.is_none_or(|result| result.is_ok() == is_valid), "{case}");
        }
    }
}

#[test]
fn transaction_with_too_many_reads_cannot_write() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
    let mut txn = begin_serializable(&mut cluster);
    for number in 0..limits::CLIENT_READ_SET_BYTES_MAX / 4096 {
        let key = format!("{number:4096}").into();
        txn.on_read(&Command::Get { key, at: read::at(txn.start_ts()) }, &[]);
    }
    assert_eq!(commit_serializable(&mut cluster, &txn), Ok(None));

    txn.put("a".into(), "new".into());
    let error = commit_serializable(&mut cluster, &txn).unwrap_err();
    assert_eq!(error.kind(), Kind::Refused, "{error}");
    assert_eq!(scan(&mut cluster), all_keys_with("old"));
}

#[test]
fn heartbeat_keeps_a_slow_validation_alive() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
    let mut txn = begin_serializable(&mut cluster);
    read_key(&mut cluster, &txn, "m");
    txn.put("a".into(), "new".into());

    // The first heartbeat precedes the prewrite.
    let mut heart_beat = Running::new(validated_commit(&txn).heart_beat().unwrap());
    for _ in 0..2 {
        assert!(cluster.step(&mut heart_beat).is_none());
    }
    let commit = prewrite(&mut cluster, &txn);
    let expiry = cluster.now + 2 * limits::CLIENT_LOCK_TTL;
    while cluster.now < expiry {
        assert!(cluster.step(&mut heart_beat).is_none());
    }

    // A reader can neither roll the transaction back nor push it.
    let get = Command::Get { key: "a".into(), at: read::at(cluster.next_timestamp()) };
    let blocked = cluster.drive(Read::new(get, Duration::from_millis(200), 5)).unwrap();
    assert_eq!(blocked.unwrap_err().code(), Code::KeyLocked);
    assert!(finish(&mut cluster, commit).is_ok());
}
