//! Tests the bulk writer that imports, restores, copies, standbys and `tinykv delete` share.
#![cfg(feature = "cli")]

use std::{collections::BTreeMap, time::Duration};

use client::{
    BulkChange, BulkWrite, Deadline, Direction, Existing, TxnClient, VersionedPair, WatchEvent,
    WatchOptions, WatchStart, txn::CommitMode,
};
use runtime::Rng;
use testkit::{WithDeadline as _, eventually};
use tinykv::{ApiMode, Bytes, Cluster, Key, KeyMode, KeyRange};

use crate::{backup_restore::requests, embedded::Patient as _};

fn key(n: usize) -> Bytes {
    format!("bulk/{n:05}").into()
}

fn put(n: usize, value: impl Into<Bytes>) -> BulkChange {
    BulkChange { key: key(n), value: Some(value.into()), deadline: None }
}

async fn stored(txns: &TxnClient) -> Vec<VersionedPair> {
    let snapshot = txns.snapshot(txns.timestamp().await.unwrap());
    let range = KeyRange::prefix("bulk/");
    snapshot.scan_versioned(range, usize::MAX, Direction::Forward, false).await.unwrap()
}

/// Resumes `bulk` after every error, as the tools do. Returns the number of written changes.
async fn finish(mut bulk: BulkWrite, txns: &TxnClient) -> u64 {
    async { while bulk.run(txns).await.is_err() {} }.with_deadline().await;
    bulk.written()
}

#[tokio::test]
async fn unsorted_changes_commit_in_one_phase_per_region_and_reach_a_watch() {
    for api in [ApiMode::V1, ApiMode::V2] {
        let cluster = Cluster::builder().api(api).start().await.unwrap();
        for n in [100, 2500] {
            cluster.patient_faults().split(Key::txn(key(n))).await.unwrap();
        }
        let client = cluster.patient_client().await;
        let txns = client.txn();
        let two_phases = txns.clone().with_commit_mode(CommitMode::TwoPhase);
        let now = two_phases.put(key(0), "replaced by an expired put").await.unwrap();
        let commits = requests(&cluster, "kv_commit").await;

        let mut options = WatchOptions::prefix("bulk/");
        options.key_mode = Some(KeyMode::Txn);
        options.start = WatchStart::Snapshot;
        let mut watch = client.watch(options).await.unwrap();
        while !matches!(watch.next().await.unwrap().unwrap(), WatchEvent::Checkpoint(_)) {}

        let later = Deadline::after(now, Duration::from_secs(3600)).ok();
        let change = |n| match n {
            0 => BulkChange { deadline: Deadline::at_unix_ms(1 << 40).ok(), ..put(n, "expired") },
            _ if n % 7 == 0 => BulkChange { deadline: later, ..put(n, vec![b'v'; 300]) },
            _ => put(n, n.to_string()),
        };
        let mut changes = Vec::from_iter((0..3000).map(change));
        let rng = &mut Rng::new(1);
        changes.sort_by_cached_key(|_| rng.u64());
        assert_eq!(finish(BulkWrite::new(changes, Existing::Overwrite), &txns).await, 3000);

        // The middle region needs two batches.
        assert_eq!(requests(&cluster, "kv_commit").await, commits);
        let pairs = stored(&txns).await;
        assert_eq!(pairs.chunk_by(|a, b| a.version == b.version).count(), 4);
        let found = pairs.iter().cloned().map(|pair| BulkChange {
            key: pair.key,
            value: Some(pair.value),
            deadline: pair.deadline,
        });
        assert!(found.eq((1..3000).map(change)));

        let mut watched = BTreeMap::new();
        while watched.len() < 3000 {
            match watch.next().with_deadline().await.unwrap().unwrap() {
                WatchEvent::Put { key, commit_ts, .. } => watched.insert(key, commit_ts),
                WatchEvent::Delete { key, .. } => watched.insert(key, None),
                _ => None,
            };
        }
        assert_eq!(watched[&key(0)], None);
        assert!(pairs.iter().all(|pair| watched[&pair.key] == Some(pair.version)));
    }
}

#[tokio::test]
async fn failed_write_resumes_without_repeating_its_committed_batches() {
    let cluster = Cluster::builder().start().await.unwrap();
    let txns = cluster.patient_client().await.txn();
    let mut holder = txns.begin_pessimistic().await.unwrap();
    holder.put(key(2100), "holder").await.unwrap();

    let hurried = txns.clone().with_timeout(Duration::from_secs(1));
    let mut bulk = BulkWrite::new((0..2200).map(|n| put(n, "bulk")).collect(), Existing::Overwrite);
    while bulk.written() == 0 {
        bulk.run(&hurried).await.unwrap_err();
    }
    assert_eq!((bulk.written(), bulk.remaining()), (2048, 152));

    // The split also makes the cached route stale.
    holder.commit().await.unwrap();
    txns.put(key(5), "later").await.unwrap();
    cluster.patient_faults().split(Key::txn(key(2150))).await.unwrap();
    assert_eq!(finish(bulk, &txns).await, 2200);

    let pairs = stored(&txns).await;
    let others = pairs.iter().filter(|pair| pair.value != "bulk").map(|pair| pair.key.clone());
    assert_eq!((pairs.len(), Vec::from_iter(others)), (2200, vec![key(5)]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writes_are_kept_or_replaced_as_requested() {
    let cluster = Cluster::builder().start().await.unwrap();
    let txns = cluster.patient_client().await.txn();
    let changes = |value: &'static str| (0..600).map(|n| put(n, value)).collect();

    let others = async {
        for n in (0..600).step_by(20) {
            txns.put(key(n), "other").await.unwrap();
        }
    };
    tokio::join!(others, finish(BulkWrite::new(changes("kept"), Existing::Keep), &txns));
    let expected = (0..600).map(|n| if n % 20 == 0 { "other" } else { "kept" });
    assert!(stored(&txns).await.into_iter().map(|pair| pair.value).eq(expected));

    let busy = async {
        loop {
            txns.put(key(300), "busy").await.unwrap();
        }
    };
    let mut bulk = BulkWrite::new(changes("new"), Existing::Overwrite);
    let writer = cluster.patient_client().await.txn();
    tokio::select! {
        () = busy => {}
        result = bulk.run(&writer) => result.unwrap(),
    }
    assert_eq!(bulk.written(), 600);
    assert!(stored(&txns).await.iter().all(|pair| pair.value == "new" || pair.key == key(300)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_survives_crashes_of_all_stores() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::builder().stores(3).data_dir(dir.path()).start().await.unwrap();
    cluster.wait_for_replication().await.unwrap();
    let txns = cluster.patient_client().await.txn();
    let faults = cluster.patient_faults();

    // The restarted stores replay compressed entries, and send them to each other.
    let crashes = async {
        let first = async || txns.get(key(0)).await;
        eventually("a batch commits", first, |value| matches!(value, Ok(Some(_)))).await.unwrap();
        faults.crash(cluster.leader_of(Key::txn(key(0))).await.unwrap()).await
    };
    let bulk = BulkWrite::new((0..7000).map(|n| put(n, "v")).collect(), Existing::Overwrite);
    let (crashed, written) = tokio::join!(crashes, finish(bulk, &txns));
    crashed.unwrap();
    assert_eq!(written, 7000);

    faults.recover().await.unwrap();
    for store in cluster.store_nodes() {
        faults.crash(store).await.unwrap();
    }
    faults.recover().await.unwrap();
    for store in cluster.store_nodes() {
        faults.transfer_leader(Key::txn(key(0)), store).await.unwrap();
        assert_eq!(txns.count(KeyRange::prefix("bulk/")).await, Ok(7000));
    }
}
