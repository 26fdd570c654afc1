//! Tests of the transaction state machines against the mock cluster, whose stores run the real
//! transaction commands.

mod counters;
mod expiry;
mod lost_updates;
mod ranges;
mod serializable;

use std::{collections::BTreeMap, time::Duration};

use proptest::{collection::vec, prelude::*, test_runner::RngSeed};
use types::{Bytes, Code, KeyRange, TimeStamp, limits};

use super::{
    command::{CheckStatus, Reply},
    lock,
    mock_store::Running,
    *,
};
use crate::{
    Error, KeyLayout,
    call::mock_cluster::{Fault, MockCluster},
    error::Kind,
    request::{Direction, Pair, StoreError, VersionedPair},
};

const TIMEOUT: Duration = Duration::from_secs(10);
const MODES: [CommitMode; 3] = [CommitMode::TwoPhase, CommitMode::Async, CommitMode::OnePhase];
const KEYS: [&str; 3] = ["a", "m", "z"];

fn begin(cluster: &mut MockCluster, locking: Locking, mode: CommitMode) -> Transaction {
    Transaction::new(cluster.next_timestamp(), locking, mode, cluster.now)
}

/// Returns a transaction that sets all of `KEYS` to `value`.
fn txn_setting_all_keys(
    cluster: &mut MockCluster,
    mode: CommitMode,
    value: &'static str,
) -> Transaction {
    let mut txn = begin(cluster, Locking::Optimistic, mode);
    for key in KEYS {
        txn.put(key.into(), value.into());
    }
    txn
}

fn commit(
    cluster: &mut MockCluster,
    txn: &Transaction,
) -> Option<Result<Option<TimeStamp>, Error>> {
    let finished = cluster.drive(Commit::new(txn.commit_plan(), TIMEOUT, 3))?;
    if let Some(cleanup) = finished.then {
        let _ = cluster.command(cleanup, TIMEOUT);
    }
    Some(finished.result)
}

fn must_commit(cluster: &mut MockCluster, txn: &Transaction) -> TimeStamp {
    commit(cluster, txn).unwrap().unwrap().unwrap()
}

fn begin_serializable(cluster: &mut MockCluster) -> Transaction {
    Transaction::serializable(cluster.next_timestamp(), CommitMode::OnePhase, cluster.now)
}

fn validated_commit(txn: &Transaction) -> Commit {
    Commit::new(txn.commit_plan(), TIMEOUT, 3).validating(txn.read_set())
}

fn finish(cluster: &mut MockCluster, commit: Running<Commit>) -> Result<Option<TimeStamp>, Error> {
    let finished = cluster.resume(commit).unwrap();
    if let Some(cleanup) = finished.then {
        cluster.command(cleanup, TIMEOUT).unwrap();
    }
    finished.result
}

fn commit_serializable(
    cluster: &mut MockCluster,
    txn: &Transaction,
) -> Result<Option<TimeStamp>, Error> {
    finish(cluster, Running::new(validated_commit(txn)))
}

/// Commits a write under snapshot isolation. `None` deletes the key.
fn write(cluster: &mut MockCluster, key: &'static str, value: Option<&'static str>) {
    let mut txn = begin(cluster, Locking::Optimistic, CommitMode::OnePhase);
    match value {
        Some(value) => txn.put(key.into(), value.into()),
        None => txn.delete(key.into()),
    }
    must_commit(cluster, &txn);
}

/// Runs a read command.
fn run(cluster: &mut MockCluster, command: &Command) -> Vec<VersionedPair> {
    cluster.drive(Read::new(command.clone(), TIMEOUT, 5)).unwrap().unwrap()
}

fn read_with(cluster: &mut MockCluster, txn: &Transaction, key: &'static str, detail: Detail) {
    let Lookup::Ask(command) = txn.get(&key.into()) else { panic!("{key} is buffered") };
    txn.reads().record(&command, &run(cluster, &command), detail);
}

/// Returns the current pair of `key`.
fn stored(cluster: &mut MockCluster, key: &'static str) -> Option<VersionedPair> {
    let at = read::at(cluster.next_timestamp());
    run(cluster, &Command::Get { key: key.into(), at }).pop()
}

fn count(cluster: &mut MockCluster, txn: &Transaction, range: &KeyRange) -> u64 {
    let (command, written) = txn.count(range);
    let count = cluster.drive(Counting::new(command, TIMEOUT, 5)).unwrap().unwrap();
    let written = written.map(|command| run(cluster, &command)).unwrap_or_default();
    txn.on_counted(range, count, &written)
}

fn add(
    cluster: &mut MockCluster,
    txn: &mut Transaction,
    key: &'static str,
    delta: i64,
) -> Result<i64, Error> {
    if let Some(plan) = txn.add_plan(&key.into()) {
        run_lock(cluster, txn, plan)?;
    }
    txn.add(key.into(), delta, None)
}

/// Returns a transaction that puts this many keys between "a" and "m".
fn large_txn(cluster: &mut MockCluster, keys: usize) -> Transaction {
    let mut txn = begin(cluster, Locking::Optimistic, CommitMode::OnePhase);
    for number in 0..keys {
        txn.put(format!("k{number:04}").into(), "new".into());
    }
    txn
}

fn plain(pairs: Vec<VersionedPair>) -> Vec<Pair> {
    pairs.into_iter().map(Pair::from).collect()
}

fn scan_at(cluster: &mut MockCluster, version: TimeStamp) -> Vec<(String, String)> {
    let scan = Command::Scan {
        range: KeyRange::all(),
        limit: 1000,
        keys_only: false,
        direction: Direction::Forward,
        at: read::at(version),
    };
    let pairs = cluster.drive(Read::new(scan, TIMEOUT, 5)).unwrap().unwrap();
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).unwrap();
    pairs.iter().map(|pair| (text(&pair.key), text(&pair.value))).collect()
}

fn scan(cluster: &mut MockCluster) -> Vec<(String, String)> {
    let version = cluster.next_timestamp();
    scan_at(cluster, version)
}

fn all_keys_with(value: &str) -> Vec<(String, String)> {
    KEYS.map(|key| (key.to_owned(), value.to_owned())).to_vec()
}

/// Returns a cluster in which all of `KEYS` are set to "old", and whose client has cached all
/// regions.
fn seeded_cluster(layout: KeyLayout, bounds: &[&'static str]) -> MockCluster {
    let mut cluster = MockCluster::new(layout, bounds);
    let txn = txn_setting_all_keys(&mut cluster, CommitMode::OnePhase, "old");
    must_commit(&mut cluster, &txn);
    assert_eq!(scan(&mut cluster), all_keys_with("old"));
    cluster.log.clear();
    cluster
}

/// Clears all faults and advances the clock far enough for all locks to expire.
fn recover(cluster: &mut MockCluster) {
    cluster.is_crashed = false;
    cluster.default_fault = Fault::None;
    cluster.faults.clear();
    cluster.now += Duration::from_secs(7200);
}

/// Returns the transaction's commit timestamp according to its primary key, or `None` if it was
/// rolled back. All locks must already be resolved.
fn commit_outcome(cluster: &mut MockCluster, txn: &Transaction) -> Option<TimeStamp> {
    let check = CheckStatus {
        primary: txn.commit_plan().primary?,
        lock_ts: txn.start_ts(),
        caller_ts: TimeStamp::ZERO,
        current_ts: TimeStamp::MAX,
        rollback_if_unknown: true,
        force_two_phases: false,
        met_pessimistic: false,
    };
    let response = cluster.command(Command::CheckStatus(check), TIMEOUT).unwrap();
    match response.reply {
        Reply::Status { ttl_ms: 0, commit_ts, .. } => {
            (commit_ts != TimeStamp::ZERO).then_some(commit_ts)
        }
        other => panic!("expected a final transaction status, got {other:?}"),
    }
}

#[test]
fn each_commit_mode_sends_minimal_requests() {
    let layout = KeyLayout::TxnV1;
    let requests = |mode, bounds: &[&'static str]| {
        let mut cluster = seeded_cluster(layout, bounds);
        let txn = txn_setting_all_keys(&mut cluster, mode, "new");
        let at = must_commit(&mut cluster, &txn);
        let log = std::mem::take(&mut cluster.log);
        assert_eq!(scan_at(&mut cluster, TimeStamp(at.0 - 1)), all_keys_with("old"));
        assert_eq!(scan_at(&mut cluster, at), all_keys_with("new"));
        assert_eq!(commit_outcome(&mut cluster, &txn), Some(at));
        assert!(cluster.txn_store.locks().is_empty());
        log.join("\n")
    };

    insta::assert_snapshot!(requests(CommitMode::OnePhase, &[]), @"prewrite of 3 keys to region 1 on 1: ok");
    insta::assert_snapshot!(requests(CommitMode::Async, &["m"]), @r"
    prewrite of 1 keys to region 1 on 1: ok
    prewrite of 2 keys to region 2 on 1: ok
    commit a to region 1 on 1: ok
    commit of 2 keys to region 2 on 1: ok
    ");

    // 1PC falls back to async commit when the keys span two regions.
    assert_eq!(requests(CommitMode::OnePhase, &["m"]), requests(CommitMode::Async, &["m"]));

    insta::assert_snapshot!(requests(CommitMode::TwoPhase, &["m"]), @r"
    prewrite of 1 keys to region 1 on 1: ok
    prewrite of 2 keys to region 2 on 1: ok
    commit a to region 1 on 1: ok
    commit of 2 keys to region 2 on 1: ok
    ");
}

#[test]
fn one_phase_commit_is_not_limited_by_the_size_of_an_async_commit() {
    let most = limits::CLIENT_ONE_PHASE_KEYS_MAX;
    for (keys, is_one_request) in [(most, true), (most + 1, false)] {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
        let txn = large_txn(&mut cluster, keys);
        must_commit(&mut cluster, &txn);
        assert_eq!(cluster.log.len() == 1, is_one_request);
    }
}

#[test]
fn large_one_phase_commit_never_falls_back_to_async_commit() {
    // The primary lock would list no other key, so a resolver would commit the first region alone.
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["k0150"]);
    let txn = large_txn(&mut cluster, 300);
    cluster.faults = [Fault::None, Fault::Crash(false)].into();
    assert!(commit(&mut cluster, &txn).is_none());
    assert_eq!(cluster.txn_store.locks().len(), 150);

    recover(&mut cluster);
    assert_eq!(scan(&mut cluster), all_keys_with("old"));
}

#[test]
fn collected_history_is_not_a_conflict() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
    let mut txn = begin(&mut cluster, Locking::Pessimistic, CommitMode::OnePhase);
    let safe_point = cluster.next_timestamp();
    cluster.txn_store.gc(Vec::new(), safe_point);

    let get = Command::Get { key: "a".into(), at: read::at(txn.start_ts()) };
    let read = cluster.drive(Read::new(get, TIMEOUT, 5)).unwrap();
    for error in [read.unwrap_err(), lock_keys(&mut cluster, &mut txn, &["a"]).unwrap_err()] {
        assert_eq!((error.code(), error.kind()), (Code::BelowSafePoint, Kind::Refused));
    }
}

/// Injects `fault` at each request of a commit in turn. Checks that the commit is atomic, and that
/// the reported result matches the real outcome. If `is_persistent` is set, all later requests fail
/// too. Returns the number of runs that reached the fault.
fn inject_at_every_request(fault: &Fault, is_persistent: bool) -> usize {
    let mut faults_hit = 0;
    for layout in [KeyLayout::TxnV1, KeyLayout::TxnV2 { keyspace: 0 }] {
        for bounds in [&[][..], &["m"], &["b", "n"]] {
            for mode in MODES {
                for fall_back in [&[][..], &[true], &[false, true]] {
                    for at in 0..8 {
                        let mut cluster = seeded_cluster(layout, bounds);
                        cluster.txn_store.fall_back = fall_back.iter().copied().collect();
                        let txn = txn_setting_all_keys(&mut cluster, mode, "new");
                        cluster.faults = vec![Fault::None; at].into();
                        cluster.faults.push_back(fault.clone());
                        if is_persistent {
                            cluster.default_fault = fault.clone();
                        }

                        let result = commit(&mut cluster, &txn);
                        let case = format!("{layout:?} {bounds:?} {mode:?} {fall_back:?} {at}");
                        let case = format!("{case}: {result:?}\n{}", cluster.log.join("\n"));
                        faults_hit += usize::from(cluster.faults.is_empty());

                        recover(&mut cluster);
                        let found = scan(&mut cluster);
                        assert!(cluster.txn_store.locks().is_empty(), "{case}");
                        let outcome = commit_outcome(&mut cluster, &txn);
                        let expected = all_keys_with(if outcome.is_some() { "new" } else { "old" });
                        assert_eq!(found, expected, "{case}");
                        assert_eq!(scan(&mut cluster), expected, "{case}");

                        match result {
                            // The client crashed (`None`), or could not determine the outcome.
                            None => {}
                            Some(Err(error)) if error.kind() == Kind::Undetermined => {
                                assert!(is_persistent, "{case}");
                            }
                            Some(Err(_)) => {
                                assert!(is_persistent, "{case}");
                                assert_eq!(outcome, None, "{case}");
                            }
                            Some(Ok(ts)) => assert_eq!(outcome, ts, "{case}"),
                        }
                    }
                }
            }
        }
    }
    faults_hit
}

#[test]
fn commit_is_atomic_under_client_crash() {
    assert!(inject_at_every_request(&Fault::Crash(false), false) > 100);
    assert!(inject_at_every_request(&Fault::Crash(true), false) > 100);
}

#[test]
fn commit_survives_lost_request_or_response() {
    assert!(inject_at_every_request(&Fault::ResponseLost, false) > 100);
    assert!(inject_at_every_request(&Fault::RequestLost, false) > 100);
    assert!(inject_at_every_request(&Fault::Late, false) > 100);
}

#[test]
fn commit_survives_region_split() {
    assert!(inject_at_every_request(&Fault::Split("m"), false) > 100);
    assert!(inject_at_every_request(&Fault::Split("c"), false) > 100);
}

#[test]
fn commit_result_is_accurate_under_store_outage() {
    assert!(inject_at_every_request(&Fault::ResponseLost, true) > 100);
    assert!(inject_at_every_request(&Fault::RequestLost, true) > 100);
    assert!(inject_at_every_request(&Fault::NotSent, true) > 100);
}

#[test]
fn commit_with_all_responses_lost_is_undetermined() {
    for mode in MODES {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
        let txn = txn_setting_all_keys(&mut cluster, mode, "new");
        // In 2PC, let both prewrites succeed so that the primary's commit is the first lost
        // response.
        cluster.faults = vec![Fault::None; if mode == CommitMode::TwoPhase { 2 } else { 0 }].into();
        cluster.default_fault = Fault::ResponseLost;
        let error = commit(&mut cluster, &txn).unwrap().unwrap_err();
        assert_eq!(error.kind(), Kind::Undetermined, "{mode:?}: {error}");
    }
}

#[test]
fn permanent_rejection_is_definite_unless_response_was_lost() {
    for code in
        [Code::RoleMissing, Code::KeyModeConflict, Code::ApiVersionMismatch, Code::BelowSafePoint]
    {
        let message = "permission denied".to_owned();
        let rejected = Error::Refused { code, message: message.clone() };
        for mode in MODES {
            let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
            let txn = txn_setting_all_keys(&mut cluster, mode, "new");
            cluster.default_fault =
                Fault::Store(StoreError::Refused { code, message: message.clone() });
            assert_eq!(commit(&mut cluster, &txn), Some(Err(rejected.clone())), "{mode:?}");
        }

        // If an earlier response was lost, that attempt may have succeeded.
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        let txn = txn_setting_all_keys(&mut cluster, CommitMode::OnePhase, "new");
        cluster.faults = [Fault::ResponseLost].into();
        cluster.default_fault = Fault::Store(StoreError::Refused { code, message });
        let error = commit(&mut cluster, &txn).unwrap().unwrap_err();
        assert_eq!(error.kind(), Kind::Undetermined, "{error}");
    }
}

#[test]
fn commit_below_gc_safe_point_is_undetermined() {
    for mode in MODES {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        let txn = txn_setting_all_keys(&mut cluster, mode, "new");
        let mut writer = Running::new(Commit::new(txn.commit_plan(), TIMEOUT, 3));

        // The request that commits the transaction is executed, but all responses from then on are
        // lost.
        cluster.faults = vec![Fault::None; usize::from(mode == CommitMode::TwoPhase)].into();
        cluster.faults.push_back(Fault::ResponseLost);
        cluster.default_fault = Fault::ResponseLost;
        while !cluster.faults.is_empty() {
            assert!(cluster.step(&mut writer).is_none(), "{mode:?}");
        }

        recover(&mut cluster);
        assert_eq!(scan(&mut cluster), all_keys_with("new"), "{mode:?}");

        let newer = txn_setting_all_keys(&mut cluster, CommitMode::OnePhase, "newer");
        must_commit(&mut cluster, &newer);
        let safe_point = cluster.next_timestamp();
        cluster.txn_store.gc(KEYS.map(Bytes::from).to_vec(), safe_point);

        let finished = cluster.resume(writer).unwrap();
        let error = finished.result.unwrap_err();
        assert_eq!(error.kind(), Kind::Undetermined, "{mode:?}: {error}");
        assert_eq!(scan(&mut cluster), all_keys_with("newer"));
    }
}

#[test]
fn write_conflict_fails_and_leaves_no_locks() {
    for mode in MODES {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
        let first = txn_setting_all_keys(&mut cluster, mode, "first");
        let second = txn_setting_all_keys(&mut cluster, mode, "second");
        let at = must_commit(&mut cluster, &second);
        let error = commit(&mut cluster, &first).unwrap().unwrap_err();
        let key = "a".into();
        let start_ts = first.start_ts();
        assert_eq!(error, Error::WriteConflict { start_ts, conflict_commit_ts: at, key });
        assert_eq!(error.kind(), Kind::Conflict);
        assert!(cluster.txn_store.locks().is_empty());
        assert_eq!(scan(&mut cluster), all_keys_with("second"));
    }
}

#[test]
fn older_txn_aborts_immediately_on_newer_lock() {
    for mode in MODES {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
        let first = txn_setting_all_keys(&mut cluster, mode, "first");
        let second = txn_setting_all_keys(&mut cluster, mode, "second");

        // The second transaction's client crashes after prewriting one region. Once the first
        // transaction prewrites too, each transaction holds locks that the other needs.
        cluster.faults = [Fault::None, Fault::Crash(false)].into();
        assert!(commit(&mut cluster, &second).is_none());
        cluster.is_crashed = false;
        let started_at = cluster.now;
        let locks = cluster.txn_store.locks().len();
        assert!(locks > 0, "{mode:?}");

        let error = commit(&mut cluster, &first).unwrap().unwrap_err();
        assert_eq!(error.kind(), Kind::Conflict, "{mode:?}: {error}");
        assert!(cluster.now - started_at < Duration::from_millis(100), "{mode:?}: {error}");
        assert_eq!(
            cluster.txn_store.locks().len(),
            locks,
            "{mode:?}: only the second transaction's locks must remain"
        );

        recover(&mut cluster);
        assert_eq!(scan(&mut cluster), all_keys_with("old"));
    }
}

#[test]
fn yielding_txn_gets_conflict_despite_lock_on_primary() {
    /// Prewrites `key` in a transaction whose client crashes before committing.
    fn abandon_lock(cluster: &mut MockCluster, mode: CommitMode, key: &'static str) {
        let mut txn = begin(cluster, Locking::Optimistic, mode);
        txn.put(key.into(), "locked".into());
        cluster.txn_store.fall_back = [true].into();
        cluster.faults = [Fault::None, Fault::Crash(false)].into();
        assert!(commit(cluster, &txn).is_none(), "{mode:?}");
        cluster.is_crashed = false;
    }

    for mode in MODES {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        abandon_lock(&mut cluster, mode, "a");
        let txn = txn_setting_all_keys(&mut cluster, mode, "new");
        abandon_lock(&mut cluster, mode, "z");
        assert_eq!(txn.commit_plan().primary, Some("a".into()));

        let error = commit(&mut cluster, &txn).unwrap().unwrap_err();
        assert_eq!(error.kind(), Kind::Conflict, "{mode:?}: {error}");
        assert_eq!(
            cluster.txn_store.locks().len(),
            2,
            "{mode:?}: only the other transactions' locks must remain"
        );

        recover(&mut cluster);
        assert_eq!(scan(&mut cluster), all_keys_with("old"));
    }
}

/// The keys `m` and `n` share a region, and `b` is in another one.
#[test]
fn failed_insert_rolls_back_only_other_requests() {
    for mode in MODES {
        for (keys, rolled_back) in [(&["m", "n"][..], None), (&["b", "m", "n"], Some("b"))] {
            let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
            let mut txn = begin(&mut cluster, Locking::Optimistic, mode);
            for key in keys {
                txn.insert((*key).into(), "1".into()).unwrap();
            }

            let finished = cluster.drive(Commit::new(txn.commit_plan(), TIMEOUT, 3)).unwrap();
            assert_eq!(finished.result, Err(Error::KeyExists { key: "m".into() }));
            let start_ts = txn.commit_plan().start_ts;
            let rollback =
                rolled_back.map(|key| Command::Rollback { keys: vec![key.into()], start_ts });
            assert_eq!(finished.then, rollback, "{mode:?}");
        }
    }
}

#[test]
fn insert_checks_existence_even_after_delete() {
    for mode in MODES {
        for deletes in [false, true] {
            let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
            let mut txn = begin(&mut cluster, Locking::Optimistic, mode);
            txn.insert("b".into(), "1".into()).unwrap();
            txn.insert("m".into(), "1".into()).unwrap();
            if deletes {
                txn.delete("m".into());
            }
            let error = commit(&mut cluster, &txn).unwrap().unwrap_err();
            assert_eq!(error, Error::KeyExists { key: "m".into() }, "{mode:?}");
            assert_eq!(scan(&mut cluster), all_keys_with("old"));
            assert!(cluster.txn_store.locks().is_empty());

            let mut txn = begin(&mut cluster, Locking::Optimistic, mode);
            txn.insert("n".into(), "1".into()).unwrap();
            txn.delete("n".into());
            assert_eq!(
                commit(&mut cluster, &txn),
                Some(Ok(None)),
                "the transaction must write nothing"
            );
            txn.insert("b".into(), "1".into()).unwrap();
            assert!(txn.insert("b".into(), "1".into()).is_err());
            must_commit(&mut cluster, &txn);
            assert_eq!(scan(&mut cluster).len(), 4);
        }
    }
}

#[test]
fn reader_pushes_min_commit_ts_of_live_txn() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
    let txn = txn_setting_all_keys(&mut cluster, CommitMode::TwoPhase, "new");
    let mut writer = Running::new(Commit::new(txn.commit_plan(), TIMEOUT, 3));
    assert!(cluster.step(&mut writer).is_none());
    assert_eq!(cluster.txn_store.locks().len(), 3);

    let started = cluster.now;
    let version = cluster.next_timestamp();
    assert_eq!(scan_at(&mut cluster, version), all_keys_with("old"));
    assert!(
        cluster.now - started < Duration::from_millis(100),
        "the reader must not wait for the lock"
    );

    let finished = cluster.resume(writer).unwrap();
    assert!(version < finished.result.unwrap().unwrap());
    assert_eq!(scan_at(&mut cluster, version), all_keys_with("old"));
    assert_eq!(scan(&mut cluster), all_keys_with("new"));
}

#[test]
fn resolver_does_not_commit_txn_after_2pc_fallback() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
    cluster.txn_store.fall_back = [false, true].into();
    let txn = txn_setting_all_keys(&mut cluster, CommitMode::Async, "new");
    let mut writer = Running::new(Commit::new(txn.commit_plan(), TIMEOUT, 3));
    for _ in 0..2 {
        assert!(cluster.step(&mut writer).is_none());
    }
    assert_eq!(cluster.txn_store.locks().len(), 3);
    cluster.now += Duration::from_secs(5);
    assert_eq!(scan(&mut cluster), all_keys_with("old"));
    let finished = cluster.resume(writer).unwrap();
    assert_eq!(finished.result.unwrap_err().kind(), Kind::Conflict);
    assert_eq!(commit_outcome(&mut cluster, &txn), None);
}

#[test]
fn transaction_reads_its_own_writes() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
    let mut txn = begin(&mut cluster, Locking::Optimistic, CommitMode::OnePhase);
    txn.put("b".into(), "mine".into());
    txn.put("m".into(), "mine".into());
    txn.delete("a".into());

    let mut found = |range: KeyRange, limit, direction| {
        let command = txn.scan(&range, limit, direction, false);
        let pairs = cluster.drive(Read::new(command, TIMEOUT, 5)).unwrap().unwrap();
        let pairs = txn.merge_scan(pairs, &range, limit, direction, false);
        let text =
            |pair: VersionedPair| format!("{}={}", key_text(&pair.key), key_text(&pair.value));
        pairs.into_iter().map(text).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(found(KeyRange::all(), 9, Direction::Forward), "b=mine m=mine z=old");
    assert_eq!(found(KeyRange::all(), 1, Direction::Forward), "b=mine");
    assert_eq!(found(KeyRange::all(), 2, Direction::Reverse), "z=old m=mine");
    assert_eq!(found(KeyRange::new("a", "m"), 9, Direction::Reverse), "b=mine");

    assert_eq!(txn.get(&"a".into()), Lookup::Known(None));
    assert!(matches!(txn.get(&"z".into()), Lookup::Ask(_)));
    let (known, remaining_read) = txn.batch_get(&["z".into(), "b".into(), "a".into()]);
    assert_eq!(plain(known), [Pair::new("b", "mine")]);
    assert!(matches!(remaining_read, Some(Command::BatchGet { keys, .. }) if keys == ["z"]));
}

fn key_text(bytes: &Bytes) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

/// Acquires pessimistic locks on `keys` and reads their values.
fn lock_keys(
    cluster: &mut MockCluster,
    txn: &mut Transaction,
    keys: &[&'static str],
) -> Result<(), Error> {
    let keys = keys.iter().map(|key| Bytes::from(*key));
    let Some(plan) = txn.lock_plan(keys, lock::LockIntent::Values) else { return Ok(()) };
    run_lock(cluster, txn, plan)
}

fn run_lock(
    cluster: &mut MockCluster,
    txn: &mut Transaction,
    plan: lock::Plan,
) -> Result<(), Error> {
    let finished = cluster.drive(Lock::new(plan.clone(), TIMEOUT, 9)).unwrap();
    if let Some(cleanup) = finished.then {
        let _ = cluster.command(cleanup, TIMEOUT);
    }
    txn.on_locked(plan, finished.result?);
    Ok(())
}

/// Checks that the store's lock wait is shorter than the request timeout. The assertion is in the
/// mock cluster.
#[test]
fn lock_wait_is_capped_by_request_timeout() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
    cluster.options.attempt = Duration::from_millis(100);
    let mut txn = begin(&mut cluster, Locking::Pessimistic, CommitMode::TwoPhase);
    lock_keys(&mut cluster, &mut txn, &["a", "z"]).unwrap();
}

#[test]
fn invalid_key_fails_a_commit_before_any_lock() {
    let long = Bytes::from(vec![b'a'; limits::KEY_BYTES_MAX + 1]);
    for (key, code) in [(Bytes::new(), Code::InvalidRequest), (long, Code::KeyTooLarge)] {
        for mode in MODES {
            let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
            let mut txn = begin(&mut cluster, Locking::Optimistic, mode);
            txn.put(key.clone(), "new".into());
            txn.put("z".into(), "new".into());

            let finished = cluster.drive(Commit::new(txn.commit_plan(), TIMEOUT, 3)).unwrap();
            assert_eq!(finished.result.unwrap_err().code(), code);
            assert!(cluster.txn_store.locks().is_empty());
        }
    }
}

#[test]
fn timeout_names_the_lock_unless_a_node_has_used_up_the_time() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
    let mut holder = begin(&mut cluster, Locking::Pessimistic, CommitMode::TwoPhase);
    lock_keys(&mut cluster, &mut holder, &["a"]).unwrap();
    let waiter = begin(&mut cluster, Locking::Pessimistic, CommitMode::TwoPhase);

    for (met_at_ms, code) in [(9_990, Code::KeyLocked), (1_000, Code::Timeout)] {
        let plan = waiter.lock_plan([Bytes::from("a")], lock::LockIntent::Nothing).unwrap();
        let mut locker = Lock::new(plan, TIMEOUT, 9);
        locker.step(Duration::ZERO, Input::Start);
        let output = locker.step(Duration::ZERO, Input::Timestamp(Ok(cluster.next_timestamp())));
        let Output::Run { command, .. } = output else { panic!("{output:?}") };
        let response = cluster.command(command, TIMEOUT);
        locker.step(Duration::from_millis(met_at_ms), Input::Ran(response));

        // The timestamp for the lock's resolution does not arrive before the deadline.
        let error = Error::Timeout { operation: "timestamp".into(), after: TIMEOUT, cause: None };
        let output = locker.step(TIMEOUT, Input::Timestamp(Err(error)));
        let Output::Done(finished) = output else { panic!("{output:?}") };
        assert_eq!(finished.result.unwrap_err().code(), code);
    }
}

#[test]
fn pessimistic_lock_reads_latest_value_and_blocks_writers() {
    for mode in MODES {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
        let mut first = begin(&mut cluster, Locking::Pessimistic, mode);
        let newer = txn_setting_all_keys(&mut cluster, CommitMode::OnePhase, "newer");
        must_commit(&mut cluster, &newer);
        lock_keys(&mut cluster, &mut first, &["a", "z"]).unwrap();
        assert_eq!(first.locked_value(&"a".into()), Some(Some("newer".into())));
        assert_eq!(first.locked_value(&"m".into()), None);

        // A second transaction waits for the lock and times out.
        let mut second = begin(&mut cluster, Locking::Pessimistic, mode);
        let error = lock_keys(&mut cluster, &mut second, &["a"]).unwrap_err();
        assert_eq!(error.code(), Code::KeyLocked, "{error}");
        assert!(matches!(error, Error::Timeout { .. }));

        first.put("a".into(), "first".into());
        let at = must_commit(&mut cluster, &first);
        assert_eq!(commit_outcome(&mut cluster, &first), Some(at));
        lock_keys(&mut cluster, &mut second, &["a"]).unwrap();
        assert_eq!(second.locked_value(&"a".into()), Some(Some("first".into())));
        let command = second.rollback().unwrap();
        cluster.command(command, TIMEOUT).unwrap();
        assert!(cluster.txn_store.locks().is_empty());
        assert_eq!(scan(&mut cluster)[0].1, "first");
    }
}

/// Returns the values of a lock request whose keys are overwritten between two attempts.
fn values_locked_after_write_conflict() -> Vec<Pair> {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
    let txn = begin(&mut cluster, Locking::Pessimistic, CommitMode::TwoPhase);
    let plan = txn.lock_plan(["a", "z"].map(Bytes::from), lock::LockIntent::Values).unwrap();
    let mut locker = Running::new(Lock::new(plan, Duration::from_secs(86_400), 9));
    assert!(cluster.step(&mut locker).is_none());

    // "z" is written after the `for_update_ts`, so the first attempt locks and reads only "a".
    let mut writer = begin(&mut cluster, Locking::Optimistic, CommitMode::TwoPhase);
    writer.put("z".into(), "conflict".into());
    must_commit(&mut cluster, &writer);
    assert!(cluster.step(&mut locker).is_none());
    assert_eq!(cluster.txn_store.locks().len(), 1);

    // The lock on "a" expires, and another transaction overwrites the key.
    recover(&mut cluster);
    let writer = txn_setting_all_keys(&mut cluster, CommitMode::TwoPhase, "new");
    must_commit(&mut cluster, &writer);

    plain(cluster.resume(locker).unwrap().result.unwrap().pairs)
}

#[test]
fn lock_retry_discards_values_of_earlier_attempts() {
    let latest = [Pair::new("a", "new"), Pair::new("z", "new")];
    assert_eq!(values_locked_after_write_conflict(), latest);
}

#[test]
fn expired_pessimistic_locks_are_resolved() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
    let mut crashed = begin(&mut cluster, Locking::Pessimistic, CommitMode::OnePhase);
    lock_keys(&mut cluster, &mut crashed, &["a", "m"]).unwrap();
    // Pessimistic locks do not block readers.
    assert_eq!(scan(&mut cluster), all_keys_with("old"));
    cluster.now += Duration::from_secs(25);
    for key in ["m", "a"] {
        let mut next = begin(&mut cluster, Locking::Pessimistic, CommitMode::OnePhase);
        lock_keys(&mut cluster, &mut next, &[key]).unwrap();
        next.put(key.into(), "next".into());
        must_commit(&mut cluster, &next);
    }
    crashed.put("a".into(), "gone".into());
    let error = commit(&mut cluster, &crashed).unwrap().unwrap_err();
    assert_eq!(error.kind(), Kind::Conflict, "{error}");
    assert_eq!(scan(&mut cluster)[0].1, "next");
    assert!(cluster.txn_store.locks().is_empty());
}

#[test]
fn heartbeat_extends_locks_and_stops_after_commit() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
    let mut txn = begin(&mut cluster, Locking::Pessimistic, CommitMode::OnePhase);
    lock_keys(&mut cluster, &mut txn, &["a"]).unwrap();
    let mut heartbeat = Running::new(txn.heart_beat().unwrap());
    let until = cluster.now + Duration::from_secs(100);
    while cluster.now < until {
        assert!(cluster.step(&mut heartbeat).is_none());
    }
    let other = begin(&mut cluster, Locking::Pessimistic, CommitMode::OnePhase);
    let plan = other.lock_plan(["a".into()], lock::LockIntent::Nothing).unwrap();
    // No heartbeats are sent during this wait, so the wait must be shorter than the extended TTL.
    let waited = cluster.drive(Lock::new(plan, limits::CLIENT_LOCK_TTL_PROLONGED / 3, 9)).unwrap();
    assert_eq!(waited.result.unwrap_err().code(), Code::KeyLocked);
    txn.put("a".into(), "1".into());
    must_commit(&mut cluster, &txn);
    let result = (0..9).find_map(|_| cluster.step(&mut heartbeat));
    assert_eq!(result, Some(()));
}

#[test]
fn failed_lock_request_releases_only_new_locks() {
    let mut cluster = seeded_cluster(KeyLayout::TxnV1, &["m"]);
    let mut holder = begin(&mut cluster, Locking::Pessimistic, CommitMode::OnePhase);
    lock_keys(&mut cluster, &mut holder, &["z"]).unwrap();
    let mut other = begin(&mut cluster, Locking::Pessimistic, CommitMode::OnePhase);
    lock_keys(&mut cluster, &mut other, &["b"]).unwrap();
    assert!(lock_keys(&mut cluster, &mut other, &["a", "b", "z"]).is_err());
    let locks: Vec<Bytes> = cluster.txn_store.locks().into_iter().collect();
    assert_eq!(locks, ["b", "z"], "locks held before the failed request must remain");
    let plan = other.lock_plan(["a".into()], lock::LockIntent::Absence).unwrap();
    let finished = cluster.drive(Lock::new(plan, TIMEOUT, 9)).unwrap();
    assert_eq!(finished.result, Err(Error::KeyExists { key: "a".into() }));
}

/// A randomly generated client action or environment event.
#[derive(Clone, Debug)]
enum Action {
    /// Advances the client's current operation by one step. `Get`, `Put`, `Delete` and `Commit`
    /// start an operation if the client is idle, and act like `Step` if it is busy.
    Step,
    Get(usize),
    Put(usize),
    Delete(usize),
    Commit,
    /// The client crashes, and a new client replaces it.
    Crash,
    /// Advances the clock by this many milliseconds.
    Sleep(u64),
    /// Injects a fault.
    Fault(Fault),
    /// Sets whether the next prewrite falls back to 2PC.
    FallBack(bool),
}

const NAMES: [&str; 6] = ["a", "b", "m", "n", "y", "z"];

fn action() -> impl Strategy<Value = Action> {
    let key = 0..NAMES.len();
    prop_oneof![
        12 => Just(Action::Step),
        4 => key.clone().prop_map(Action::Get),
        5 => key.clone().prop_map(Action::Put),
        2 => key.prop_map(Action::Delete),
        3 => Just(Action::Commit),
        1 => Just(Action::Crash),
        1 => (0..4000_u64).prop_map(Action::Sleep),
        1 => any::<bool>().prop_map(Action::FallBack),
        1 => prop_oneof![
            Just(Fault::ResponseLost),
            Just(Fault::RequestLost),
            Just(Fault::Late),
            Just(Fault::NotSent),
            Just(Fault::Split("m")),
            Just(Fault::Split("y")),
        ]
        .prop_map(Action::Fault),
    ]
}

/// A client's current operation.
enum Operation {
    Idle,
    Reading(Bytes, Running<Read>),
    Locking(Action, lock::Plan, Running<Lock>),
    Committing(Box<Running<Commit>>),
}

struct Client {
    txn: Transaction,
    operation: Operation,
}

/// A transaction that attempted to commit.
struct Record {
    txn: Transaction,
    /// The commit result, or `None` if the client crashed first.
    reported: Option<Result<Option<TimeStamp>, Error>>,
}

#[derive(Default)]
struct History {
    records: Vec<Record>,
    /// The timestamp, key and result of each read.
    reads: Vec<(TimeStamp, Bytes, Option<Bytes>)>,
    values: usize,
}

/// Whether and how a client's transaction has ended.
enum TxnEnd {
    Active,
    Abandoned,
    Reported(Result<Option<TimeStamp>, Error>),
}

impl Client {
    fn new(cluster: &mut MockCluster, index: usize, number: usize) -> Client {
        let locking =
            if index.is_multiple_of(2) { Locking::Optimistic } else { Locking::Pessimistic };
        let txn = begin(cluster, locking, MODES[number % 3]);
        Client { txn, operation: Operation::Idle }
    }

    /// Starts `action` if the client is idle. If the client is busy, advances its current operation
    /// by one step instead.
    fn act(&mut self, cluster: &mut MockCluster, action: Action, history: &mut History) -> TxnEnd {
        match std::mem::replace(&mut self.operation, Operation::Idle) {
            Operation::Idle => self.start(action, history),
            Operation::Reading(key, mut running) => match cluster.step(&mut running) {
                None => self.operation = Operation::Reading(key, running),
                Some(result) => {
                    // A read may time out while waiting for a lock. A failed read is not recorded.
                    if let Ok(pairs) = result {
                        let value = pairs.into_iter().next().map(|pair| pair.value);
                        history.reads.push((self.txn.start_ts(), key, value));
                    }
                }
            },
            Operation::Locking(action, plan, mut running) => match cluster.step(&mut running) {
                None => self.operation = Operation::Locking(action, plan, running),
                Some(finished) => {
                    if let Some(cleanup) = finished.then {
                        let _ = cluster.command(cleanup, TIMEOUT);
                    }
                    let Ok(locked) = finished.result else { return TxnEnd::Abandoned };
                    self.txn.on_locked(plan, locked);
                    self.write(action, history);
                }
            },
            Operation::Committing(mut running) => match cluster.step(&mut running) {
                None => self.operation = Operation::Committing(running),
                Some(finished) => {
                    history.values += 1;
                    // Cleanup is optional, so skip it half of the time.
                    if let Some(cleanup) =
                        finished.then.filter(|_| history.values.is_multiple_of(2))
                    {
                        let _ = cluster.command(cleanup, TIMEOUT);
                    }
                    return TxnEnd::Reported(finished.result);
                }
            },
        }
        TxnEnd::Active
    }

    /// Starts the operation for `action`. A write that needs no lock finishes immediately.
    fn start(&mut self, action: Action, history: &mut History) {
        match action {
            Action::Get(key) => {
                let key = Bytes::from(NAMES[key]);
                if let Lookup::Ask(command) = self.txn.get(&key) {
                    let read = Read::new(command, TIMEOUT, 1);
                    self.operation = Operation::Reading(key, Running::new(read));
                }
            }
            Action::Put(key) | Action::Delete(key) => {
                let keys = [Bytes::from(NAMES[key])];
                match self.txn.locking() {
                    Locking::Optimistic => self.write(action, history),
                    Locking::Pessimistic => {
                        match self.txn.lock_plan(keys, lock::LockIntent::Values) {
                            None => self.write(action, history),
                            Some(plan) => {
                                let lock = Lock::new(plan.clone(), TIMEOUT, 2);
                                self.operation =
                                    Operation::Locking(action, plan, Running::new(lock));
                            }
                        }
                    }
                }
            }
            Action::Commit => {
                let commit = Commit::new(self.txn.commit_plan(), TIMEOUT, 3);
                self.operation = Operation::Committing(Box::new(Running::new(commit)));
            }
            _ => {}
        }
    }

    /// Records the transaction's outcome and replaces the client with a new one.
    fn replace(
        &mut self,
        cluster: &mut MockCluster,
        index: usize,
        end: TxnEnd,
        history: &mut History,
    ) {
        history.values += 1;
        let old = std::mem::replace(self, Client::new(cluster, index, history.values));
        let reported = match end {
            TxnEnd::Reported(result) => Some(result),
            TxnEnd::Abandoned | TxnEnd::Active
                if matches!(old.operation, Operation::Committing(_)) =>
            {
                None
            }
            TxnEnd::Abandoned | TxnEnd::Active => return,
        };
        history.records.push(Record { txn: old.txn, reported });
    }

    fn write(&mut self, action: Action, history: &mut History) {
        match action {
            Action::Put(key) => {
                history.values += 1;
                self.txn.put(NAMES[key].into(), format!("v{}", history.values).into());
            }
            Action::Delete(key) => self.txn.delete(NAMES[key].into()),
            _ => {}
        }
    }
}

/// Written keys and their values. `None` is a delete.
type Writes = Vec<(Bytes, Option<Bytes>)>;

/// Returns the writes of a transaction.
fn writes(txn: &Transaction) -> Writes {
    let written = |mutation: command::Mutation| match mutation.op {
        command::Op::Put | command::Op::Insert => Some((mutation.key, Some(mutation.value))),
        command::Op::Delete => Some((mutation.key, None)),
        command::Op::Lock | command::Op::CheckNotExists => None,
    };
    txn.commit_plan().mutations.into_iter().filter_map(written).collect()
}

fn check_history(cluster: &mut MockCluster, history: History) {
    recover(cluster);
    let last = cluster.next_timestamp();
    let found = scan_at(cluster, last);

    // Locks that do not change a value do not block readers, so the scan leaves them in place.
    let mut commits: BTreeMap<TimeStamp, Writes> = BTreeMap::new();
    for Record { txn, reported } in history.records {
        let outcome = commit_outcome(cluster, &txn);
        match reported {
            None => {}
            Some(Ok(at)) => assert_eq!(at, outcome, "{txn:?}"),
            Some(Err(error)) => {
                assert!(error.kind() == Kind::Undetermined || outcome.is_none(), "{error} {txn:?}");
            }
        }

        if let Some(at) = outcome {
            for (commit_ts, others) in commits.range(TimeStamp(txn.start_ts().0 + 1)..at) {
                let touched = |key: &Bytes| others.iter().any(|(other, _)| other == key);
                // A pessimistic transaction may overwrite commits made before it acquired its
                // locks.
                assert!(
                    txn.locking() == Locking::Pessimistic
                        || !writes(&txn).iter().any(|(key, _)| touched(key)),
                    "{txn:?} has a write conflict with the commit at {commit_ts}"
                );
            }

            let other = commits.insert(at, writes(&txn));
            // Two transactions may share a commit timestamp only if their keys are disjoint.
            if let Some(other) = other {
                let own_writes = writes(&txn);
                assert!(
                    own_writes
                        .iter()
                        .all(|(key, _)| other.iter().all(|(other_key, _)| other_key != key))
                );
                commits.entry(at).and_modify(|writes| writes.extend(other));
            }
        }
    }

    let model = |version: TimeStamp| {
        let mut map: BTreeMap<Bytes, Bytes> = BTreeMap::new();
        for (_, writes) in commits.range(..=version) {
            for (key, value) in writes {
                match value {
                    Some(value) => map.insert(key.clone(), value.clone()),
                    None => map.remove(key),
                };
            }
        }
        map
    };

    for (version, key, value) in history.reads {
        assert_eq!(model(version).get(&key), value.as_ref(), "{} at {version}", key_text(&key));
    }

    let expected: Vec<(String, String)> =
        model(last).iter().map(|(key, value)| (key_text(key), key_text(value))).collect();
    assert_eq!(found, expected);
}

fn config() -> ProptestConfig {
    ProptestConfig {
        cases: std::env::var("CLIENT_HISTORIES").map_or(300, |cases| cases.parse().unwrap()),
        rng_seed: RngSeed::Fixed(0x0063_6c69_656e_7473),
        failure_persistence: None,
        ..ProptestConfig::default()
    }
}

proptest! {
    #![proptest_config(config())]

    /// Runs concurrent optimistic and pessimistic clients with crashes, lost responses and lock
    /// conflicts. Every read must match a model built from the committed transactions and their
    /// commit timestamps.
    #[test]
    fn reads_match_committed_history(actions in vec((0..4_usize, action()), 1..250)) {
        let mut cluster = MockCluster::new(KeyLayout::TxnV1, &["m"]);
        let mut history = History::default();
        let mut clients: Vec<Client> = (0..4).map(|index| Client::new(&mut cluster, index, index)).collect();
        for (index, action) in actions {
            let client = &mut clients[index];
            match action {
                Action::Sleep(ms) => cluster.now += Duration::from_millis(ms),
                Action::Fault(fault) => cluster.faults.push_back(fault),
                Action::FallBack(falls) => cluster.txn_store.fall_back.push_back(falls),
                Action::Crash => client.replace(&mut cluster, index, TxnEnd::Active, &mut history),
                action => match client.act(&mut cluster, action, &mut history) {
                    TxnEnd::Active => {}
                    end => client.replace(&mut cluster, index, end, &mut history),
                },
            }
        }
        for (index, client) in clients.iter_mut().enumerate() {
            client.replace(&mut cluster, index, TxnEnd::Active, &mut history);
        }
        check_history(&mut cluster, history);
    }
}

/// Prewrites `keys` in a new transaction that readers cannot bypass.
fn leave_locks(cluster: &mut MockCluster, keys: Vec<Bytes>) {
    let primary = keys[0].clone();
    let put = |key| command::Mutation {
        op: command::Op::Put,
        key,
        value: "new".into(),
        deadline: None,
        is_locked: false,
    };
    let prewrite = command::Prewrite {
        size: keys.len() as u64,
        mutations: keys.into_iter().map(put).collect(),
        primary,
        start_ts: cluster.next_timestamp(),
        for_update_ts: TimeStamp::ZERO,
        ttl_ms: 60_000,
        min_commit_ts: TimeStamp::ZERO,
        max_commit_ts: TimeStamp::ZERO,
        mode: CommitMode::TwoPhase,
        secondaries: Vec::new(),
        is_retry: false,
    };
    assert!(cluster.command(Command::Prewrite(prewrite), TIMEOUT).unwrap().errors.is_empty());
}

#[test]
fn short_scan_resolves_locks_in_batches_and_ignores_live_locks_past_its_limit() {
    for (direction, abandoned, live, first) in
        [(Direction::Forward, "b", "n", "a"), (Direction::Reverse, "n", "b", "z")]
    {
        let mut cluster = seeded_cluster(KeyLayout::TxnV1, &[]);
        leave_locks(&mut cluster, (0..600).map(|n| format!("{abandoned}{n:03}").into()).collect());
        recover(&mut cluster);
        leave_locks(&mut cluster, vec![live.into()]);
        cluster.log.clear();

        let at = read::at(cluster.next_timestamp());
        let scan =
            Command::Scan { range: KeyRange::all(), limit: 2, keys_only: false, direction, at };
        let pairs = cluster.drive(Read::new(scan, TIMEOUT, 5)).unwrap().unwrap();
        assert_eq!(plain(pairs), [Pair::new(first, "old"), Pair::new("m", "old")]);
        assert!(cluster.log.len() < 60, "{} requests", cluster.log.len());
        assert_eq!(cluster.txn_store.locks().len(), 1);
    }
}
