//! Clients compete for a lease on real processes, while nodes are killed and one machine's clock is
//! two hours ahead. A watcher keeps a copy of all keys.
//!
//! Each holder writes until its commit fails, and never renews. Its last commits therefore race with
//! the deadline, and with the next holder.
#![cfg(feature = "cli")]

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use client::{Client, Error, Kind, TxnClient, VersionedPair, WatchEvent, WatchOptions, WatchStart};
use testkit::{
    cluster::{Cluster, ClusterLaunch, NodeId},
    eventually, patient,
};
use types::{Bytes, KeyMode, KeyRange, TimeStamp, sync::Mutex};

use crate::processes::TINYKV;

const LEASE: &str = "lease";
const LEASE_TTL: Duration = Duration::from_millis(300);

/// A key that would expire if the wrong clock had any say.
const LASTING: &str = "lasting";

/// The number of holders that must commit between two kills.
const HOLDERS_PER_ROUND: usize = 3;

/// What the clients have seen.
#[derive(Debug, Default)]
struct Log {
    /// The lease under which each acknowledged write was made, by commit timestamp.
    writes: Vec<(TimeStamp, VersionedPair)>,
    /// The watcher's latest checkpoint, and the number of the lease's expiries that it has seen.
    checkpoint: TimeStamp,
    expiries: usize,
}

impl Log {
    fn holders(&self) -> usize {
        let mut versions: Vec<_> = self.writes.iter().map(|(_, lease)| lease.version).collect();
        versions.sort_unstable();
        versions.dedup();
        versions.len()
    }
}

/// Takes the lease if it is free, and writes once if `owner` holds it.
async fn step(txns: &TxnClient, owner: &str, log: &Mutex<Log>) -> client::Result<()> {
    // Snapshot isolation validates nothing, so only the deadline can stop a late write.
    let mut txn = txns.begin_optimistic().await?;
    match txn.get_versioned(LEASE).await? {
        None => txn.put_with_ttl(LEASE, owner, LEASE_TTL).await?,
        Some(lease) if lease.value == owner => {
            txn.put(format!("work/{owner}"), lease.version.to_string()).await?;
            tokio::time::sleep(LEASE_TTL / 8).await;
            let commit_ts = txn.commit().await?.unwrap();
            log.lock().writes.push((commit_ts, lease));
            return Ok(());
        }
        Some(_) => tokio::time::sleep(LEASE_TTL / 30).await,
    }
    txn.commit().await.map(drop)
}

async fn compete(txns: TxnClient, owner: &str, log: Arc<Mutex<Log>>) {
    loop {
        match step(&txns, owner, &log).await {
            Ok(()) | Err(Error::Undetermined { .. }) => {}
            Err(error) => assert_eq!(error.kind(), Kind::Conflict, "{error}"),
        }
    }
}

/// Keeps a copy of all keys, and compares it with the snapshot at each checkpoint.
async fn follow(client: Client, log: Arc<Mutex<Log>>) {
    let mut options = WatchOptions::range(KeyRange::all());
    options.key_mode = Some(KeyMode::Txn);
    options.start = WatchStart::Snapshot;
    let mut watch = client.watch(options).await.unwrap();

    let mut copy = BTreeMap::<Bytes, Bytes>::new();
    while let Some(event) = watch.next().await.unwrap() {
        match event {
            WatchEvent::Put { key, value, .. } => drop(copy.insert(key, value)),
            WatchEvent::Delete { key, .. } => {
                assert!(key == LEASE && copy.remove(&key).is_some(), "{key:?} was deleted");
                log.lock().expiries += 1;
            }
            WatchEvent::Reset(range) => copy.retain(|key, _| !range.contains(key)),
            WatchEvent::Checkpoint(token) => {
                let ts = token.timestamp();
                let pairs = client.txn().snapshot(ts).scan(KeyRange::all(), 100).await.unwrap();
                let snapshot = pairs.into_iter().map(|pair| (pair.key, pair.value)).collect();
                assert_eq!(copy, snapshot, "at {ts}");
                log.lock().checkpoint = ts;
            }
            other => panic!("unexpected event {other:?}"),
        }
    }
}

/// Kills each node in turn. The first scheduler and the first store return with the wrong clock, and
/// can take over when the others are killed.
async fn kill_nodes(cluster: &mut Cluster, log: &Mutex<Log>) {
    for node in cluster.node_ids() {
        cluster.kill(&[node]).unwrap();
        let goal = log.lock().holders() + HOLDERS_PER_ROUND;
        let holders = async || log.lock().holders();
        eventually("the lease has changed hands", holders, |count| *count >= goal).await;
        cluster.start_and_wait(&[node]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_has_one_holder_despite_kills_and_a_wrong_clock() {
    let dir = tempfile::tempdir().unwrap();
    let launch = ClusterLaunch::new(Path::new(TINYKV), dir.path(), &[]);
    let mut cluster = Cluster::new(ClusterLaunch { schedulers: 3, stores: 3, ..launch }).unwrap();
    cluster.ignore_disk_usage();
    cluster.start_and_wait(&cluster.node_ids()).await.unwrap();
    chaos::wrong_clock::install(&mut cluster, &[NodeId::Scheduler(1), NodeId::Store(1)]).unwrap();

    let client = patient::connect(cluster.endpoints().split(',')).await;
    crate::embedded::wait_for_promotions(&client).await;
    client.txn().put_with_ttl(LASTING, "yes", Duration::from_hours(1)).await.unwrap();

    let log = Arc::new(Mutex::new(Log::default()));
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(follow(client.clone(), Arc::clone(&log)));
    for owner in ["ada", "alan", "grace"] {
        tasks.spawn(compete(client.txn(), owner, Arc::clone(&log)));
    }

    let run = async {
        kill_nodes(&mut cluster, &log).await;
        let end = client.timestamp().await.unwrap();
        let checkpoint = async || log.lock().checkpoint;
        eventually("the watcher has caught up", checkpoint, |ts| *ts > end).await;
    };
    tokio::select! {
        () = run => {}
        ended = tasks.join_next() => panic!("a client has stopped: {ended:?}"),
    }
    tasks.shutdown().await;
    assert!(client.txn().get(LASTING).await.unwrap().is_some());

    let mut log = log.lock();
    log.writes.sort_unstable_by_key(|(commit_ts, _)| *commit_ts);
    for (commit_ts, lease) in &log.writes {
        assert!(!lease.deadline.unwrap().has_passed(*commit_ts), "{lease:?} at {commit_ts}");
    }
    for [(_, earlier), (_, later)] in log.writes.array_windows() {
        let has_ended = earlier.deadline.unwrap().has_passed(later.version);
        assert!(earlier == later || has_ended, "{earlier:?} overlaps {later:?}");
    }
    assert!(log.expiries >= 6 * HOLDERS_PER_ROUND - 1, "{} expiries", log.expiries);
}
