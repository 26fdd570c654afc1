//! Tests that commits stay below deadlines, and that reads of versions are protected.

use types::Deadline;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Commits `key` with the value "old" and `expiry`. Returns the stored pair.
pub(super) fn write_expiring(
    cluster: &mut MockCluster,
    key: &'static str,
    expiry: Expiry,
) -> VersionedPair {
    let mut txn = begin(cluster, Locking::Optimistic, CommitMode::OnePhase);
    txn.put_expiring(key.into(), "old".into(), expiry).unwrap();
    must_commit(cluster, &txn);
    stored(cluster, key).unwrap()
}

fn has_expired(result: &Result<Option<TimeStamp>, Error>, expected: &str) -> bool {
    matches!(result, Err(Error::DeadlinePassed { key, .. }) if key == expected)
}

#[test]
fn keys_with_one_ttl_share_a_deadline_despite_retries() {
    for mode in MODES {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
        leave_locks(&mut cluster, vec!["z".into()]);
        recover(&mut cluster);

        let mut txn = begin(&mut cluster, Locking::Optimistic, mode);
        for key in KEYS {
            txn.put_expiring(key.into(), "new".into(), Expiry::After(30 * SECOND)).unwrap();
        }
        cluster.now += 60 * SECOND;
        let expected = Deadline::after(cluster.next_timestamp(), 30 * SECOND).unwrap();
        cluster.faults = [Fault::ResponseLost].into();
        let version = must_commit(&mut cluster, &txn);

        for key in KEYS {
            let pair = stored(&mut cluster, key).unwrap();
            assert_eq!((pair.version, pair.deadline), (version, Some(expected)), "{mode:?}");
        }
        assert_eq!(scan_at(&mut cluster, expected.last_live_ts()), all_keys_with("new"));
        assert_eq!(scan_at(&mut cluster, expected.ts()), []);
    }
}

#[test]
fn every_kind_of_read_bounds_the_commit() {
    type Ask = fn(&mut MockCluster, &mut Transaction);
    let reads: [(Locking, Ask); 4] = [
        (Locking::Optimistic, |cluster, txn| read_with(cluster, txn, "m", Detail::Values)),
        (Locking::Optimistic, |cluster, txn| {
            let command = txn.scan(&KeyRange::all(), 9, Direction::Reverse, true);
            txn.on_read(&command, &run(cluster, &command));
        }),
        (Locking::Optimistic, |cluster, txn| {
            assert_eq!(count(cluster, txn, &KeyRange::new("m", "")), 2);
        }),
        (Locking::Pessimistic, |cluster, txn| lock_keys(cluster, txn, &["a", "m"]).unwrap()),
    ];

    for (mode, (locking, read)) in MODES.into_iter().flat_map(|mode| reads.map(|it| (mode, it))) {
        for is_late in [false, true] {
            let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
            write_expiring(&mut cluster, "m", Expiry::After(SECOND));
            let mut txn = begin(&mut cluster, locking, mode);
            read(&mut cluster, &mut txn);
            txn.put("a".into(), "new".into());
            cluster.now += SECOND * u32::from(is_late);

            let result = commit(&mut cluster, &txn).unwrap();
            assert!(if is_late { has_expired(&result, "m") } else { result.is_ok() }, "{result:?}");
            assert_eq!(scan(&mut cluster)[0].1, if is_late { "old" } else { "new" });
            assert!(cluster.txn_store.locks().is_empty());
        }
    }
}

#[test]
fn deadline_that_passes_during_the_commit_fails_it() {
    // The steps fetch the first timestamp, prewrite, and fetch the commit timestamp.
    let cases = [(CommitMode::OnePhase, 1), (CommitMode::Async, 1), (CommitMode::TwoPhase, 3)];
    for (mode, steps) in cases {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        let mut txn = begin(&mut cluster, Locking::Optimistic, mode);
        txn.put_expiring("a".into(), "new".into(), Expiry::After(SECOND)).unwrap();
        let mut writer = Running::new(Commit::new(txn.commit_plan(), TIMEOUT, 3));
        for _ in 0..steps {
            assert!(cluster.step(&mut writer).is_none());
        }

        // The reader raises the store's `max_ts`, or pushes the lock.
        cluster.now += 2 * SECOND;
        assert_eq!(scan(&mut cluster), all_keys_with("old"));

        let result = cluster.resume(writer).unwrap().result;
        assert!(has_expired(&result, "a"), "{mode:?}: {result:?}");
        assert_eq!(commit_outcome(&mut cluster, &txn), None);
    }
}

#[test]
fn large_one_phase_commit_reports_its_timestamp_after_a_fallback() {
    for delay in [Duration::ZERO, 2 * SECOND] {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        write_expiring(&mut cluster, "z", Expiry::After(SECOND));
        let txn = large_txn(&mut cluster, 600);
        read_with(&mut cluster, &txn, "z", Detail::Values);

        // The 1PC succeeds unnoticed, and its retry needs two regions.
        cluster.faults = [Fault::ResponseLost, Fault::Split("k0300")].into();
        let mut writer = Running::new(Commit::new(txn.commit_plan(), TIMEOUT, 3));
        for _ in 0..2 {
            assert!(cluster.step(&mut writer).is_none());
        }
        cluster.now += delay;

        let version = stored(&mut cluster, "k0599").unwrap().version;
        assert_eq!(cluster.resume(writer).unwrap().result, Ok(Some(version)));
    }
}

#[test]
fn copied_deadline_does_not_bound_the_commit() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
    cluster.now += SECOND;
    let mut txn = begin(&mut cluster, Locking::Optimistic, CommitMode::OnePhase);
    let soon = Deadline::after(txn.start_ts(), SECOND).unwrap();
    let past = Deadline::at_unix_ms(1).unwrap();
    for (key, deadline) in [("a", past), ("m", soon), ("z", soon.suspend())] {
        txn.put_expiring(key.into(), "new".into(), Expiry::At(deadline)).unwrap();
    }
    assert_eq!(txn.get(&"a".into()), Lookup::Known(None));

    cluster.now += 2 * SECOND;
    must_commit(&mut cluster, &txn);
    assert_eq!(scan(&mut cluster), [("z".to_owned(), "new".to_owned())]);
}

#[test]
fn invalid_ttl_changes_nothing() {
    let mut txn = Transaction::serializable(TimeStamp(1), CommitMode::OnePhase, Duration::ZERO);
    for ttl in [Duration::ZERO, Duration::MAX] {
        let put = txn.put_expiring("a".into(), "1".into(), Expiry::After(ttl));
        let insert = txn.insert_expiring("a".into(), "1".into(), Expiry::After(ttl));
        for error in [put.unwrap_err(), insert.unwrap_err()] {
            assert_eq!(error.code(), Code::InvalidRequest);
        }
    }
    assert_eq!(txn.commit_plan().mutations, []);
}

#[test]
fn renewal_conflicts_only_with_a_read_of_the_version() {
    for detail in [Detail::Values, Detail::Versions] {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        let [mut getter, mut scanner] = [(); 2].map(|()| begin_serializable(&mut cluster));
        let mut locker = begin(&mut cluster, Locking::Pessimistic, CommitMode::OnePhase);
        for txn in [&getter, &locker] {
            read_with(&mut cluster, txn, "m", Detail::Values);
            read_with(&mut cluster, txn, "m", detail);
        }
        let command = scanner.scan(&KeyRange::new("m", ""), 9, Direction::Forward, false);
        scanner.reads().record(&command, &run(&mut cluster, &command), detail);
        getter.put("a".into(), "new".into());
        scanner.put("b".into(), "new".into());
        write_expiring(&mut cluster, "m", Expiry::After(60 * SECOND));

        let expected = (detail == Detail::Versions).then_some(Code::WriteConflict);
        for txn in [&getter, &scanner] {
            assert_eq!(commit_serializable(&mut cluster, txn).err().map(|it| it.code()), expected);
        }
        assert_eq!(
            lock_keys(&mut cluster, &mut locker, &["m"]).err().map(|it| it.code()),
            expected
        );
    }
}

#[test]
fn compared_key_bounds_the_commit_with_its_new_deadline() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
    let mut txn = begin(&mut cluster, Locking::Pessimistic, CommitMode::OnePhase);
    read_with(&mut cluster, &txn, "m", Detail::Values);
    write_expiring(&mut cluster, "m", Expiry::After(SECOND));

    let plan = txn.lock_plan(["m".into()], lock::LockIntent::Nothing).unwrap();
    run_lock(&mut cluster, &mut txn, plan).unwrap();
    txn.put("m".into(), "new".into());
    cluster.now += SECOND;
    assert!(has_expired(&commit(&mut cluster, &txn).unwrap(), "m"));
}
