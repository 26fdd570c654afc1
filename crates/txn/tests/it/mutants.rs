//! Detects the mutants that need a rare order of requests, which the simulator does not reach.

use txn::commands::{BatchRollback, Commit, PessimisticKey, PessimisticLock, Prewrite};
use types::marks::set_mutant;

use crate::support::{Store, bytes, list, prewrite, put, ts};

#[test]
fn rollback_keeps_a_commit_at_the_same_timestamp() {
    assert_detects("txn_rollback_overwrites_commit", |store| {
        store.must_prewrite(&prewrite(10, vec![put("k", "v")]));
        commit(store, 10, 12);
        roll_back(store, 12);

        store.must_get("k", 20) == Some(bytes("v"))
    });
}

#[test]
fn commit_keeps_a_rollback_at_the_same_timestamp() {
    assert_detects("txn_commit_overwrites_rollback", |store| {
        store.must_prewrite(&Prewrite {
            use_async_commit: true,
            ..prewrite(10, vec![put("k", "v")])
        });
        roll_back(store, 12);
        commit(store, 10, 12);

        let late_prewrite = store.prewrite(&prewrite(12, vec![put("k", "w")]));
        !late_prewrite.errors.is_empty()
    });
}

#[test]
fn rolled_back_transaction_cannot_lock_again() {
    assert_detects("txn_lock_ignores_ended_txn", |store| {
        roll_back(store, 10);

        let late_lock = PessimisticLock {
            keys: vec![PessimisticKey { key: bytes("k"), should_not_exist: false }],
            primary: bytes("k"),
            start_ts: ts(10),
            for_update_ts: ts(11),
            ..PessimisticLock::default()
        };
        store.run(&late_lock).is_err()
    });
}

/// Asserts that `property` holds on an empty store, and that `mutant` breaks it.
fn assert_detects(mutant: &'static str, property: impl Fn(&mut Store) -> bool) {
    assert!(property(&mut Store::new()), "the property should hold without a mutant");

    set_mutant(Some(mutant));
    let holds = property(&mut Store::new());
    set_mutant(None);
    assert!(!holds, "the scenario should detect {mutant}");
}

fn commit(store: &mut Store, start_ts: u64, commit_ts: u64) {
    let commit = Commit {
        keys: list(["k"]),
        start_ts: ts(start_ts),
        commit_ts: ts(commit_ts),
        missing_is_success: false,
    };
    store.run(&commit).unwrap();
}

fn roll_back(store: &mut Store, start_ts: u64) {
    store.run(&BatchRollback { keys: list(["k"]), start_ts: ts(start_ts) }).unwrap();
}
