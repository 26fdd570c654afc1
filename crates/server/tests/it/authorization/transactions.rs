//! Tests of how restricted callers can affect other clients' transactions, and of what those
//! callers can learn about the transactions.

use Step::{Async, Committed, Locked, Nothing, Prewritten};
use proto::{
    deadlock::{WaitForEntriesRequest, deadlock_client::DeadlockClient},
    kvrpcpb::{
        BatchGetRequest, CheckSecondaryLocksRequest, CheckTxnStatusRequest, CleanupRequest,
        CommitRequest, Context, GetRequest, MvccGetByKeyRequest, MvccInfo, PessimisticLockRequest,
        PessimisticRollbackRequest, PrewriteRequest, ResolveLockRequest, ScanLockRequest,
        ScanRequest, TxnHeartBeatRequest, TxnInfo,
    },
    tikvpb::{batch_commands_request::request::Cmd as Command, tikv_client::TikvClient},
};
use testkit::wire::{self, Via};
use types::Bytes;

use super::rig::{MINUTE, Rig, call, lock, prewrite};
use crate::common::Deadline;

/// Lock TTLs in milliseconds. Test transactions start ten minutes in the past, so a lock with the
/// first TTL is still live and a lock with the second has expired.
const LIVE: u64 = 3_600_000;
const EXPIRED: u64 = 1_000;

/// A transaction's progress on one key. The numbers are lock TTLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    Locked(u64),
    Prewritten(u64),
    /// Prewritten with async commit.
    Async(u64),
    Committed,
}

/// A transaction started by a client with the `write` role.
#[derive(Debug)]
struct Txn {
    start_ts: u64,
    primary: Bytes,
    secondary: Bytes,
}

/// Starts a transaction on two new keys, the primary and the secondary. `prefixes` holds the prefix
/// of each key, and `steps` holds the state that each key is left in.
async fn start_txn(rig: &Rig, prefixes: [&str; 2], steps: [Step; 2]) -> Txn {
    let start_ts = rig.now().await - 10 * MINUTE;
    let [primary, secondary] = prefixes.map(|prefix| rig.key(&format!("{prefix}{start_ts}")));

    for (key, step) in [&primary, &secondary].into_iter().zip(steps) {
        let request = match step {
            Nothing => continue,
            Locked(ttl) => {
                let request = lock(key, &primary, start_ts, ttl);
                assert_eq!(call!(rig, "write", key, PessimisticLock(request)).errors, []);
                continue;
            }
            Prewritten(ttl) => prewrite(key, &primary, start_ts, ttl),
            Committed => prewrite(key, &primary, start_ts, EXPIRED),
            Async(ttl) => PrewriteRequest {
                use_async_commit: true,
                secondaries: if key == &primary { vec![secondary.clone()] } else { Vec::new() },
                ..prewrite(key, &primary, start_ts, ttl)
            },
        };
        assert_eq!(call!(rig, "write", key, Prewrite(request)).errors, []);
        if step == Committed {
            let request = commit(key, start_ts, rig.now().await);
            assert_eq!(call!(rig, "write", key, Commit(request)).error, None);
        }
    }

    Txn { start_ts, primary, secondary }
}

fn commit(key: &Bytes, start_version: u64, commit_version: u64) -> CommitRequest {
    wire::commit(None, start_version, commit_version, vec![key.clone()])
}

fn get(key: &Bytes, version: u64) -> GetRequest {
    wire::get(None, key.clone(), version)
}

async fn records(rig: &Rig, txn: &Txn) -> [MvccInfo; 2] {
    [rig.records(&txn.primary).await, rig.records(&txn.secondary).await]
}

/// Returns one request of every kind that could resolve the transaction `start_ts` at `key`. The
/// requests misstate the current time and the transaction's outcome.
fn false_claims(key: &Bytes, start_ts: u64, now: u64) -> Vec<Command> {
    let keys = vec![key.clone()];
    let start_version = start_ts;
    let soon = now + MINUTE / 2;

    let mut commands = Vec::new();
    for commit_version in [0, now] {
        let resolve = wire::resolve_lock(None, start_version, commit_version);
        let txn_infos =
            vec![TxnInfo { txn: start_ts, status: commit_version, ..Default::default() }];
        commands.extend([
            Command::ResolveLock(ResolveLockRequest { keys: keys.clone(), ..resolve.clone() }),
            Command::ResolveLock(resolve),
            Command::ResolveLock(ResolveLockRequest { txn_infos, ..Default::default() }),
        ]);
    }

    let check = CheckTxnStatusRequest {
        primary_key: key.clone(),
        lock_ts: start_ts,
        current_ts: u64::MAX,
        rollback_if_not_exist: true,
        ..Default::default()
    };
    commands.extend([
        Command::CheckTxnStatus(check.clone()),
        Command::CheckTxnStatus(CheckTxnStatusRequest { verify_is_primary: true, ..check.clone() }),
        Command::CheckTxnStatus(CheckTxnStatusRequest { force_sync_commit: true, ..check.clone() }),
        Command::CheckTxnStatus(CheckTxnStatusRequest {
            resolving_pessimistic_lock: true,
            ..check.clone()
        }),
        Command::CheckTxnStatus(CheckTxnStatusRequest {
            caller_start_ts: soon,
            current_ts: soon,
            ..check
        }),
        Command::Cleanup(CleanupRequest { key: key.clone(), start_version, ..Default::default() }),
        Command::CheckSecondaryLocks(CheckSecondaryLocksRequest {
            keys: keys.clone(),
            start_version,
            ..Default::default()
        }),
        Command::Commit(commit(key, start_ts, now)),
        Command::BatchRollback(wire::rollback(None, start_version, keys.clone())),
        Command::TxnHeartBeat(TxnHeartBeatRequest {
            primary_lock: key.clone(),
            start_version,
            advise_lock_ttl: 2 * LIVE,
            ..Default::default()
        }),
        Command::Prewrite(PrewriteRequest {
            for_update_ts: now,
            pessimistic_actions: vec![1],
            ..prewrite(key, key, start_ts, 1)
        }),
        Command::PessimisticLock(PessimisticLockRequest {
            for_update_ts: now,
            ..lock(key, key, start_ts, 1)
        }),
    ]);

    let unlock =
        PessimisticRollbackRequest { start_version, for_update_ts: u64::MAX, ..Default::default() };
    commands
        .push(Command::PessimisticRollback(PessimisticRollbackRequest { keys, ..unlock.clone() }));
    commands.push(Command::PessimisticRollback(unlock));
    commands
}

/// Panics if `response` contains a key under `accounts/`.
fn assert_no_foreign_key(response: &impl std::fmt::Debug) {
    let text = format!("{response:?}");
    assert!(!text.contains("accounts/"), "{text}");
}

/// Sends every request in `false_claims`, as each of `callers`, to live transactions in every
/// state. Asserts that the transactions' MVCC records do not change.
async fn assert_live_transactions_unchanged(rig: Rig, callers: &[(&str, Via)]) {
    for prefixes in [["accounts/", "orders/"], ["orders/", "accounts/"]] {
        for steps in [
            // The secondary lock's TTL can expire in a live transaction, because heartbeats extend
            // only the primary lock.
            [Prewritten(LIVE), Prewritten(EXPIRED)],
            [Locked(LIVE), Locked(EXPIRED)],
            [Async(LIVE), Async(EXPIRED)],
            [Async(LIVE), Nothing],
            [Nothing, Prewritten(LIVE)],
        ] {
            let txn = start_txn(&rig, prefixes, steps).await;
            let before = records(&rig, &txn).await;
            let now = rig.now().await;

            for &(caller, via) in callers {
                for (key, step) in [&txn.primary, &txn.secondary].into_iter().zip(steps) {
                    // Skip keys in the writer's own prefix that the transaction has not locked yet.
                    // A writer can always make the transaction fail on those keys.
                    if caller == "orders" && step == Nothing && key.starts_with(&rig.key("orders/"))
                    {
                        continue;
                    }
                    for command in false_claims(key, txn.start_ts, now) {
                        let response = rig.send(caller, via, key, command).await;
                        if caller != "read" && key.starts_with(&rig.key("orders/")) {
                            assert_no_foreign_key(&response);
                        }
                    }
                }

                assert_eq!(
                    records(&rig, &txn).await,
                    before,
                    "{caller}, {via:?}, {prefixes:?}, {steps:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn reader_cannot_change_live_transaction() {
    let callers = [("read", Via::Unary), ("read", Via::Batch), ("read", Via::Course)];
    assert_live_transactions_unchanged(Rig::v1().await, &callers).await;
}

#[tokio::test]
async fn prefix_client_cannot_change_live_transaction_with_foreign_keys() {
    let callers = [("reports", Via::Batch), ("orders", Via::Unary), ("orders", Via::Batch)];
    assert_live_transactions_unchanged(Rig::v2_keyspace().await, &callers).await;
}

#[tokio::test]
async fn false_claims_cannot_change_dead_transaction_outcome() {
    let rig = Rig::v2_keyspace().await;
    for (steps, value) in [
        ([Committed, Prewritten(EXPIRED)], "new"),
        ([Async(EXPIRED), Async(EXPIRED)], "new"),
        ([Prewritten(EXPIRED), Prewritten(EXPIRED)], ""),
    ] {
        for caller in ["read", "orders"] {
            // Use a fresh transaction for each request, so that no earlier request has resolved the
            // transaction.
            for (nth, command) in false_claims(&Bytes::new(), 0, 0).into_iter().enumerate() {
                let is_for_readers = matches!(
                    command,
                    Command::ResolveLock(_)
                        | Command::CheckTxnStatus(_)
                        | Command::Cleanup(_)
                        | Command::CheckSecondaryLocks(_)
                );
                if is_for_readers != (caller == "read") {
                    continue;
                }

                let txn = start_txn(&rig, ["accounts/", "orders/"], steps).await;
                let target =
                    if nth % 2 == 0 && caller == "read" { &txn.primary } else { &txn.secondary };
                let command = false_claims(target, txn.start_ts, rig.now().await).remove(nth);
                let _ = rig.send(caller, Via::Unary, target, command.clone()).await;

                for key in [&txn.primary, &txn.secondary] {
                    assert_eq!(
                        resolving_get(&rig, "read", key).await,
                        value,
                        "{caller}, {steps:?}, {command:?}"
                    );
                }
            }
        }
    }
}

/// Reads `key`. If a dead transaction's lock blocks the read, resolves the lock with the same
/// requests as client-go.
async fn resolving_get(rig: &Rig, caller: &str, key: &Bytes) -> Bytes {
    let now = rig.now().await;
    let found = call!(rig, caller, key, Get(get(key, now)));
    let Some(error) = found.error else { return found.value };

    let lock_info = error.locked.unwrap();
    let mut check = CheckTxnStatusRequest {
        primary_key: lock_info.primary_lock.clone(),
        lock_ts: lock_info.lock_version,
        caller_start_ts: now,
        current_ts: now,
        verify_is_primary: true,
        ..Default::default()
    };
    let mut status = call!(rig, caller, &lock_info.primary_lock, CheckTxnStatus(check.clone()));
    if status.error.as_ref().is_some_and(|error| error.txn_not_found.is_some()) {
        check.rollback_if_not_exist = true;
        status = call!(rig, caller, &lock_info.primary_lock, CheckTxnStatus(check));
    }
    assert_eq!((&status.error, status.lock_ttl), (&None, 0));

    if lock_info.primary_lock != key {
        let start_version = lock_info.lock_version;
        let commit_version = status.commit_version;
        let resolve = wire::resolve_lock(None, start_version, commit_version);
        assert_eq!(call!(rig, caller, key, ResolveLock(resolve)).error, None);
    }

    let found = call!(rig, caller, key, Get(get(key, rig.now().await)));
    assert_eq!(found.error, None);
    found.value
}

/// The key states of dead transactions. Each entry also has the value that both keys should have
/// after their locks are resolved.
const DEAD: [([Step; 2], Option<&str>); 6] = [
    ([Committed, Prewritten(EXPIRED)], Some("new")),
    ([Prewritten(EXPIRED), Prewritten(EXPIRED)], None),
    ([Nothing, Prewritten(EXPIRED)], None),
    ([Locked(EXPIRED), Prewritten(EXPIRED)], None),
    ([Async(EXPIRED), Async(EXPIRED)], Some("new")),
    // This transaction fell back from async commit to two-phase commit, and never committed its
    // primary.
    ([Async(EXPIRED), Prewritten(EXPIRED)], None),
];

#[tokio::test]
async fn restricted_clients_resolve_dead_transactions() {
    for (rig, callers) in
        [(Rig::v1().await, &["read", "orders"][..]), (Rig::v2().await, &["reports"])]
    {
        for &caller in callers {
            let client = rig.client(caller).await;
            let read = async |txn: &Txn| {
                let snapshot = client.txn().snapshot(client.timestamp().await.unwrap());
                snapshot.get(format!("orders/{}", txn.start_ts)).await.unwrap()
            };
            for (steps, value) in DEAD {
                let txn = start_txn(&rig, ["accounts/", "orders/"], steps).await;
                assert_eq!(read(&txn).await, value.map(Bytes::from), "{caller}, {steps:?}");
                assert_eq!(
                    resolving_get(&rig, "read", &txn.primary).await,
                    value.unwrap_or_default()
                );

                let txn = start_txn(&rig, ["accounts/", "orders/"], steps).await;
                assert_eq!(
                    resolving_get(&rig, caller, &txn.secondary).await,
                    value.unwrap_or_default()
                );
            }
            // The caller can access the primary key but not the secondary key. With async commit,
            // the secondary key determines the outcome.
            for (steps, value) in
                [([Async(EXPIRED); 2], Some("new")), ([Async(EXPIRED), Nothing], None)]
            {
                let txn = start_txn(&rig, ["orders/", "accounts/"], steps).await;
                assert_eq!(read(&txn).await, value.map(Bytes::from), "{caller}, {steps:?}");
                assert_eq!(
                    resolving_get(&rig, "read", &txn.secondary).await,
                    value.unwrap_or_default()
                );
            }
        }
    }
}

#[tokio::test]
async fn legacy_lock_resolution_works_for_restricted_clients() {
    let rig = Rig::v1().await;
    for caller in ["read", "reports"] {
        for (steps, value) in DEAD {
            // client-rust resolves locks with `Cleanup`. Also query the transaction by its real
            // primary key, which a caller may have guessed.
            let Txn { start_ts: start_version, primary, secondary } =
                start_txn(&rig, ["accounts/", "orders/"], steps).await;
            let lock_info = call!(rig, caller, &secondary, Get(get(&secondary, rig.now().await)));
            let key = lock_info.error.unwrap().locked.unwrap().primary_lock;
            let cleanup = CleanupRequest { key: key.clone(), start_version, ..Default::default() };
            let cleaned = call!(rig, caller, &key, Cleanup(cleanup));
            assert_eq!((cleaned.error, cleaned.commit_version != 0), (None, value.is_some()));

            let check = CheckTxnStatusRequest {
                primary_key: primary.clone(),
                lock_ts: start_version,
                ..Default::default()
            };
            let status = call!(rig, caller, &primary, CheckTxnStatus(check));
            assert_eq!((status.error, status.commit_version), (None, cleaned.commit_version));
        }
    }

    let txn = start_txn(&rig, ["accounts/", "orders/"], [Async(EXPIRED), Nothing]).await;
    let check = CheckSecondaryLocksRequest {
        keys: vec![txn.secondary.clone()],
        start_version: txn.start_ts,
        context: None,
    };
    assert_eq!(call!(rig, "read", &txn.secondary, CheckSecondaryLocks(check)), Default::default());
    assert_eq!(rig.records(&txn.primary).await.lock, None);
}

#[tokio::test]
async fn prefix_client_never_sees_foreign_keys() {
    let rig = Rig::v2_keyspace().await;
    for prefixes in [["accounts/", "orders/"], ["orders/", "accounts/"]] {
        let txn = start_txn(&rig, prefixes, [Async(LIVE); 2]).await;
        let key = rig.key(&format!("orders/{}", txn.start_ts));
        let version = rig.now().await;
        let start_key = rig.key("orders/");
        let end_key = rig.key("orders0");
        for via in [Via::Unary, Via::Batch] {
            for command in [
                Command::Get(get(&key, version)),
                Command::BatchGet(BatchGetRequest {
                    keys: vec![key.clone()],
                    version,
                    ..Default::default()
                }),
                Command::Scan(ScanRequest {
                    start_key: start_key.clone(),
                    end_key: end_key.clone(),
                    version,
                    limit: 9,
                    ..Default::default()
                }),
                Command::ScanLock(ScanLockRequest {
                    start_key: start_key.clone(),
                    end_key: end_key.clone(),
                    max_version: version,
                    ..Default::default()
                }),
                Command::Prewrite(prewrite(&key, &key, version, LIVE)),
                Command::PessimisticLock(PessimisticLockRequest {
                    wait_timeout: -1,
                    ..lock(&key, &key, version, LIVE)
                }),
            ] {
                let response = rig.send("orders", via, &key, command).await.unwrap();
                assert!(format!("{response:?}").contains("LockInfo"), "{response:?}");
                assert_no_foreign_key(&response);
            }
        }
        let (context, address) = rig.route(&key).await;
        let mut store = TikvClient::new(rig.channel("reports", &address));
        let request = MvccGetByKeyRequest { context: Some(context), key: key.clone() };
        assert_no_foreign_key(&store.mvcc_get_by_key(request).await.unwrap());

        // Checking the primary key named in the lock reports a live transaction. Sending false
        // claims to that key changes nothing.
        let before = records(&rig, &txn).await;
        let lock_info =
            call!(rig, "reports", &key, Get(get(&key, version))).error.unwrap().locked.unwrap();
        let check = CheckTxnStatusRequest {
            primary_key: lock_info.primary_lock.clone(),
            lock_ts: txn.start_ts,
            ..Default::default()
        };
        let status = call!(rig, "reports", &lock_info.primary_lock, CheckTxnStatus(check));
        assert_eq!(status.lock_ttl, LIVE);
        assert_no_foreign_key(&status);
        for command in false_claims(&lock_info.primary_lock, txn.start_ts, version) {
            assert_no_foreign_key(
                &rig.send("orders", Via::Unary, &lock_info.primary_lock, command).await,
            );
        }
        assert_eq!(records(&rig, &txn).await, before);
    }

    // The caller may not query a transaction that has no lock within the caller's prefix.
    let txn = start_txn(&rig, ["accounts/", "accounts/2/"], [Committed, Prewritten(EXPIRED)]).await;
    let check = CheckTxnStatusRequest {
        primary_key: txn.primary.clone(),
        lock_ts: txn.start_ts,
        ..Default::default()
    };
    let status = call!(rig, "reports", &txn.primary, CheckTxnStatus(check));
    assert!(status.commit_version == 0 && status.error.unwrap().abort.contains("TK2013"));
}

#[tokio::test]
async fn prefix_writer_finishes_transactions_within_its_prefix() {
    let rig = Rig::v2().await;
    let client = rig.client("orders").await;
    // Another client creates the locks, so the store has no record that this caller owns them. The
    // same situation arises after a leader change.
    let txn = start_txn(&rig, ["orders/", "orders/2/"], [Prewritten(LIVE); 2]).await;
    let request = commit(&txn.primary, txn.start_ts, rig.now().await);
    assert_eq!(call!(rig, "orders", &txn.primary, Commit(request)).error, None);

    // The writer can also resolve the pessimistic lock of a dead transaction that has keys outside
    // the prefix.
    let dead = start_txn(&rig, ["accounts/", "orders/"], [Locked(EXPIRED); 2]).await;
    let mut txn = client.txn().begin_pessimistic().await.unwrap();
    txn.put(format!("orders/{}", dead.start_ts), "x").await.unwrap();
    txn.put("orders/other", "x").await.unwrap();
    txn.commit().await.unwrap();
}

#[tokio::test]
async fn restricted_future_read_does_not_delay_commits() {
    let rig = Rig::v1().await;
    let key = rig.key("orders/1");

    for (caller, via) in [("read", Via::Course), ("reports", Via::Batch), ("orders", Via::Unary)] {
        let version = rig.now().await + MINUTE / 2;
        let start_key = rig.key("orders/");
        let end_key = rig.key("orders0");
        for command in [
            Command::Get(get(&key, version)),
            Command::BatchGet(BatchGetRequest {
                keys: vec![key.clone()],
                version,
                ..Default::default()
            }),
            Command::ScanLock(ScanLockRequest {
                start_key,
                end_key,
                max_version: version,
                ..Default::default()
            }),
            Command::PessimisticLock(lock(&key, &key, version, 1)),
            Command::BatchRollback(wire::rollback(None, version, vec![key.clone()])),
        ] {
            let _ = rig.send(caller, via, &key, command).await;
        }
    }

    let request =
        PrewriteRequest { try_one_pc: true, ..prewrite(&key, &key, rig.now().await, LIVE) };
    let commit_ts = call!(rig, "write", &key, Prewrite(request)).one_pc_commit_ts;
    assert!(commit_ts > 0 && commit_ts <= rig.now().await);
}

/// The deadlock detector runs on the store that leads `accounts/`. The other store therefore
/// reports a wait on an `orders/` key to the detector over the network.
#[tokio::test]
async fn wait_chain_includes_remote_tags_and_hides_foreign_keys() {
    let rig = Rig::v1().await;
    let mut detector = DeadlockClient::new(rig.channel("peer", &rig.route(b"").await.1));
    for caller in ["write", "orders"] {
        let first = rig.now().await;
        let second = rig.now().await;
        let a = rig.key(&format!("orders/{first}"));
        let b = rig.key(&format!("accounts/{first}"));
        assert_eq!(call!(rig, "write", &a, PessimisticLock(lock(&a, &a, first, LIVE))).errors, []);
        assert_eq!(call!(rig, "write", &b, PessimisticLock(lock(&b, &b, second, LIVE))).errors, []);

        let tagged = |tag: &'static str, request| PessimisticLockRequest {
            context: Some(Context { resource_group_tag: tag.into(), ..Context::default() }),
            ..request
        };
        let first_waiter = async {
            loop {
                call!(
                    rig,
                    "write",
                    &b,
                    PessimisticLock(tagged("first", lock(&b, &a, first, LIVE)))
                );
            }
        };
        let close_cycle = async {
            let deadline = Deadline::new("the deadlock is detected");
            loop {
                deadline.check();
                let edges = detector.get_wait_for_entries(WaitForEntriesRequest {}).await.unwrap();
                if edges.into_inner().entries.iter().any(|edge| edge.txn == first) {
                    let request = tagged("second", lock(&a, &a, second, LIVE));
                    if let Some(deadlock) =
                        call!(rig, caller, &a, PessimisticLock(request)).errors.remove(0).deadlock
                    {
                        return deadlock;
                    }
                }
            }
        };

        let deadlock = tokio::select! {
            deadlock = close_cycle => deadlock,
            () = first_waiter => unreachable!(),
        };

        let tags: Vec<_> = deadlock
            .wait_chain
            .iter()
            .map(|wait| (wait.txn, &wait.resource_group_tag[..]))
            .collect();
        if caller == "write" {
            assert_eq!(tags, [(first, &b"first"[..]), (second, b"second")]);
        } else {
            assert_eq!(tags, [(first, &b""[..]), (second, b"second")]);
            assert_no_foreign_key(&deadlock);
        }
    }
}
