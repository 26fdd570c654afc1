//! Tests client transactions against an embedded cluster whose regions split during the test.

mod counters;
mod expiry;

use std::time::Duration;

use client::{
    Error, Pair, TxnClient,
    error::Kind,
    txn::{CommitMode, Locking},
};
use testkit::bank::{ACCOUNTS, TOTAL, Transfer, create_accounts, total};
use testkit::eventually;
use tinykv::{ApiMode, Cluster};
use types::KeyRange;

use crate::embedded::Patient;

const MODES: [CommitMode; 3] = [CommitMode::TwoPhase, CommitMode::Async, CommitMode::OnePhase];

/// Starts a cluster whose regions split after a few keys.
async fn cluster(api: ApiMode) -> Cluster {
    let builder = Cluster::builder().api(api).configure(|config| {
        config.raftstore.split_region_check_tick_interval = Duration::from_millis(100);
        config.coprocessor.region_max_keys = 10;
        config.coprocessor.region_split_keys = 7;
    });
    builder.start().await.unwrap()
}

async fn txns(api: ApiMode) -> (Cluster, TxnClient) {
    let cluster = cluster(api).await;
    let client = cluster.patient_client().await;
    (cluster, client.txn())
}

fn text(pairs: &[Pair]) -> String {
    let pair = |pair: &Pair| {
        format!("{}={}", String::from_utf8_lossy(&pair.key), String::from_utf8_lossy(&pair.value))
    };
    pairs.iter().map(pair).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn transactions_read_snapshots_and_commit_atomically() {
    for api in [ApiMode::V1, ApiMode::V2] {
        for mode in MODES {
            let (_cluster, txns) = txns(api).await;
            let txns = txns.with_commit_mode(mode);
            let mut first = txns.begin().await.unwrap();
            for (key, value) in [("a", "1"), ("b", "2"), ("c", "3")] {
                first.put(key, value).await.unwrap();
            }
            let all = KeyRange::all();
            let earlier = txns.begin().await.unwrap();
            let committed_at = first.commit().await.unwrap().unwrap();
            assert_eq!(earlier.scan(all.clone(), 10).await.unwrap(), []);
            let mut second = txns.begin().await.unwrap();
            assert!(committed_at <= second.start_ts());
            second.delete("b").await.unwrap();
            second.insert("d", "4").await.unwrap();
            assert_eq!(second.get("a").await.unwrap(), Some("1".into()));
            assert_eq!(text(&second.scan(all.clone(), 10).await.unwrap()), "a=1 c=3 d=4");
            assert_eq!(text(&second.scan_reverse(all.clone(), 2).await.unwrap()), "d=4 c=3");
            assert_eq!(text(&second.batch_get(["d", "b", "a"]).await.unwrap()), "d=4 a=1");
            second.rollback();

            let mut third = txns.begin().await.unwrap();
            third.insert("a", "5").await.unwrap();
            assert_eq!(third.commit().await, Err(Error::KeyExists { key: "a".into() }));
            let empty_txn = txns.begin().await.unwrap();
            assert_eq!(empty_txn.commit().await, Ok(None));
            txns.idle().await;
            let snapshot = txns.snapshot(committed_at);
            assert_eq!(text(&snapshot.scan(all, 10).await.unwrap()), "a=1 b=2 c=3");
            assert_eq!(snapshot.get("d").await.unwrap(), None);
            assert_eq!(text(&snapshot.batch_get(["c", "a"]).await.unwrap()), "c=3 a=1");
        }
    }
}

#[tokio::test]
async fn optimistic_conflict_fails_and_pessimistic_reads_latest() {
    let (_cluster, txns) = txns(ApiMode::V1).await;
    let mut loser = txns.begin().await.unwrap();
    let mut winner = txns.begin().await.unwrap();
    let mut pessimistic = txns.begin_pessimistic().await.unwrap();
    let mut outdated = txns.begin_pessimistic().await.unwrap();
    loser.put("a", "lost").await.unwrap();
    winner.put("a", "won").await.unwrap();
    winner.commit().await.unwrap();
    let error = loser.commit().await.unwrap_err();
    assert!(matches!(error, Error::WriteConflict { .. }), "{error}");
    assert_eq!(error.kind(), Kind::Conflict);

    assert_eq!(
        outdated.get("a").await.unwrap(),
        None,
        "a plain read should not see a commit after the start timestamp"
    );
    assert_eq!(outdated.get_for_update("a").await.unwrap_err().kind(), Kind::Conflict);
    assert_eq!(pessimistic.get_for_update("a").await.unwrap(), Some("won".into()));
    let mut second = txns.begin_pessimistic().await.unwrap();
    let locking = tokio::spawn(async move {
        let value = second.get_for_update("a").await;
        (second, value)
    });
    pessimistic.put("a", "first").await.unwrap();
    pessimistic.lock_keys(["b"]).await.unwrap();
    assert_eq!(pessimistic.insert("a", "x").await, Err(Error::KeyExists { key: "a".into() }));
    pessimistic.commit().await.unwrap().unwrap();
    let (second, value) = locking.await.unwrap();
    assert_eq!(value.unwrap(), Some("first".into()));
    second.rollback();
}

/// Returns the next pseudorandom number from a linear congruential generator.
fn next_random(state: &mut u64) -> usize {
    *state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
    (*state >> 33) as usize
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_transfers_preserve_total_balance() {
    let (cluster, txns) = txns(ApiMode::V1).await;
    create_accounts(&txns).await;

    // Run transfers until the initial region has split, so that the concurrent workload below spans
    // several regions.
    let client = cluster.patient_client().await;
    let mut random = 99;
    let transfer_and_count_regions = async || {
        let source = next_random(&mut random) % 20;
        let target = 20 + next_random(&mut random) % 20;
        let locking = Locking::Optimistic;
        Transfer { source, target, money: 1, locking, balance_min: 0 }.run(&txns).await.unwrap();
        client.regions(KeyRange::all(), 3).await.unwrap().len()
    };
    eventually("there are three regions", transfer_and_count_regions, |count| *count >= 3).await;

    let mut clients = tokio::task::JoinSet::new();
    for worker in 0..6 {
        let locking = if worker % 2 == 0 { Locking::Optimistic } else { Locking::Pessimistic };
        let txns = txns.clone().with_commit_mode(MODES[worker % 3]);
        clients.spawn(async move {
            let mut random = worker as u64;
            let mut moved = 0;
            let mut conflicts = 0;
            while moved < 25 {
                let source = next_random(&mut random) % ACCOUNTS;
                let target = (source + 1 + next_random(&mut random) % (ACCOUNTS - 1)) % ACCOUNTS;
                let money = (next_random(&mut random) % 30) as i64;
                let transfer = Transfer { source, target, money, locking, balance_min: 0 };
                match transfer.run(&txns).await {
                    Ok(()) => moved += 1,
                    Err(error) if error.kind() == Kind::Conflict => conflicts += 1,
                    Err(error) => panic!("{error}"),
                }
                assert!(conflicts < 1000);
            }
        });
    }

    let readers = txns.clone();
    let sums = tokio::spawn(async move {
        for _ in 0..20 {
            let snapshot = readers.snapshot(readers.timestamp().await.unwrap());
            let pairs = snapshot.scan(KeyRange::all(), 2 * ACCOUNTS).await.unwrap();
            assert_eq!(pairs.len(), ACCOUNTS);
            assert_eq!(total(&pairs), TOTAL, "at {}", snapshot.version());
        }
    });

    while let Some(result) = clients.join_next().await {
        result.unwrap();
    }
    sums.await.unwrap();
    txns.idle().await;
    let txn = txns.begin().await.unwrap();
    let pairs = txn.scan(KeyRange::all(), 2 * ACCOUNTS).await.unwrap();
    assert_eq!(total(&pairs), TOTAL);
}
