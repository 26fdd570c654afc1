//! Runs the backup and restore commands under a bank transfer workload, and sends SIGKILL to the
//! command or to a store at random times.
//!
//! Set `BACKUP_KILLS=100` to run more kills than the default of 10.
#![cfg(feature = "cli")]

mod point_in_time;

use std::{
    path::Path,
    process::{Command, Output},
    sync::Arc,
    time::Duration,
};

use backup::{LocalStorage, Progress, Repository, verify};
use client::{Client, Pair, TxnClient};
use runtime::Rng;
use testkit::eventually;
use testkit::{
    bank::{ACCOUNTS, TOTAL, Transfer, account, create_accounts, total},
    cluster::{Cluster, ClusterLaunch},
    command::command,
    patient,
};
use types::{KeyRange, TimeStamp};

use crate::processes::TINYKV;

const WORKERS: usize = 4;

/// Settings that split regions after a few keys.
const SETTINGS: [&str; 3] = [
    "coprocessor.region-max-keys=10",
    "coprocessor.region-split-keys=7",
    "raftstore.split-region-check-tick-interval=100ms",
];

/// Starts one scheduler and `stores` stores, which each hold a replica of every region.
async fn start_cluster(dir: &Path, stores: usize) -> (Cluster, Client) {
    let mut launch = ClusterLaunch::new(Path::new(TINYKV), dir, &SETTINGS);
    launch.stores = stores;
    launch.settings.push(format!("replication.max-replicas={stores}"));
    let mut cluster = Cluster::new(launch).unwrap();
    for node_id in cluster.node_ids() {
        cluster.start_and_wait(&[node_id]).await.unwrap();
    }

    let client = patient::connect([cluster.endpoints()]).await;
    (cluster, client)
}

/// Kills a random store with SIGKILL and restarts it.
async fn kill_store(cluster: &mut Cluster, rng: &mut Rng) {
    let stores = cluster.stores();
    let store = stores[rng.range(0..stores.len() as u64) as usize];
    cluster.kill(&[store]).unwrap();
    cluster.start_and_wait(&[store]).await.unwrap();
}

fn tinykv(cluster: &Cluster, args: &[&str]) -> Command {
    let mut command = command(TINYKV, cluster.dir());
    command.args(args).args(["-e", &cluster.endpoints()]);
    command
}

/// Kills commands and stores at random times, and counts the kills.
struct Killer {
    rng: Rng,
    /// The maximum delay between the start of a command and the kill. The limit adapts to how long
    /// the commands take.
    max_delay: Duration,
    command_kills: usize,
    store_kills: usize,
}

impl Killer {
    fn kills(&self) -> usize {
        self.command_kills + self.store_kills
    }

    /// Runs a command against `cluster`. If the command is still running after a random delay,
    /// kills either the command or a store.
    async fn run_with_kill(&mut self, cluster: &mut Cluster, args: &[&str]) {
        let mut child = tinykv(cluster, args).spawn().unwrap();
        let max_delay = u64::try_from(self.max_delay.as_micros()).unwrap();
        tokio::time::sleep(Duration::from_micros(self.rng.range(0..max_delay))).await;

        if child.try_wait().unwrap().is_some() {
            self.max_delay = self.max_delay * 3 / 4;
        } else {
            self.max_delay = self.max_delay * 4 / 3;
            // Switch between killing the command and killing a store every two kills. Backups and
            // restores alternate, so each of them is hit by both kinds of kill.
            if self.kills() % 4 < 2 {
                child.kill().unwrap();
                self.command_kills += usize::from(child.wait().unwrap().code().is_none());
                return;
            }
            kill_store(cluster, &mut self.rng).await;
            self.store_kills += 1;
        }
        assert_success(args, &child.wait_with_output().unwrap());
    }
}

#[track_caller]
fn assert_success(args: &[&str], output: &Output) {
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

/// Creates the accounts, and starts the tasks that transfer money between them.
async fn start_bank(client: &Client) -> Vec<tokio::task::JoinHandle<()>> {
    create_accounts(&client.txn()).await;
    (0..WORKERS).map(|worker| tokio::spawn(run_transfers(client.txn(), worker))).collect()
}

/// Transfers money between accounts in different regions, until the task is aborted.
async fn run_transfers(txns: TxnClient, worker: usize) {
    for round in 0..usize::MAX {
        let transfer = Transfer::to_opposite(worker + WORKERS * (round % 5));
        // Ignore errors. While a store is down, some transfers fail and others have an undetermined
        // outcome.
        let _: Result<_, client::Error> = transfer.run(&txns).await;
    }
}

/// Waits until the balances differ from `before`.
async fn wait_for_transfer(client: &Client, before: &[Pair]) {
    let balances = async || scan_at(client, client.timestamp().await.unwrap()).await;
    eventually("a transfer commits", balances, |balances| balances[..] != *before).await;
}

async fn scan_at(client: &Client, at: TimeStamp) -> Vec<Pair> {
    client.txn().snapshot(at).scan(KeyRange::all(), 1000).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_and_restore_stay_consistent_across_kills() {
    let kills = std::env::var("BACKUP_KILLS").map_or(10, |kills| kills.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let (mut from, client) = start_cluster(&dir.path().join("from"), 3).await;
    let (mut to, restored) = start_cluster(&dir.path().join("to"), 1).await;
    let workers = start_bank(&client).await;

    let location = dir.path().join("backups");
    let path = location.to_str().unwrap();
    let repository = LocalStorage::new(&location);
    let repository = Repository::new(Arc::new(repository));
    let backup = ["backup", path];
    let restore = ["restore", path, "--overwrite", "--yes"];
    let rng = Rng::from_entropy();
    let max_delay = Duration::from_millis(500);
    let mut killer = Killer { rng, max_delay, command_kills: 0, store_kills: 0 };
    let mut snapshots = Vec::new();

    while killer.kills() < kills {
        killer.run_with_kill(&mut from, &backup).await;
        // Every listed backup must be intact, regardless of what was interrupted.
        let names = repository.names().await.unwrap();
        let verified = verify(&repository, &names, &Progress::default()).await.unwrap();
        assert_eq!(verified.corrupt, []);
        assert_success(&backup, &tinykv(&from, &backup).output().unwrap());

        // Delete all accounts and add an extra key, so that the restore has to write every account
        // and delete the extra key.
        let mut txn = restored.txn().begin().await.unwrap();
        for number in 0..ACCOUNTS {
            txn.delete(account(number)).await.unwrap();
        }
        txn.put("later", "and in no backup").await.unwrap();
        txn.commit().await.unwrap();

        killer.run_with_kill(&mut to, &restore).await;
        assert_success(&restore, &tinykv(&to, &restore).output().unwrap());
        let name = repository.find(None).await.unwrap();
        let at = repository.manifest(&name).await.unwrap().header.backup_ts;
        let pairs = scan_at(&restored, restored.timestamp().await.unwrap()).await;
        assert_eq!(pairs, scan_at(&client, at).await, "{name}");
        assert_eq!(pairs.len(), ACCOUNTS);
        assert_eq!(total(&pairs), TOTAL, "{name}");

        // A store's failover can stall all transfers for longer than a round takes.
        wait_for_transfer(&client, &pairs).await;
        snapshots.push(pairs);
    }

    for worker in &workers {
        worker.abort();
    }
    println!("killed {} commands and {} stores", killer.command_kills, killer.store_kills);
    let count = snapshots.len();
    snapshots.dedup();
    assert_eq!(
        snapshots.len(),
        count,
        "consecutive backups should differ, because transfers ran throughout"
    );
}
