//! Runs the backup and restore commands under a bank transfer workload, and sends SIGKILL to the
//! command or to a store at random times.
//!
//! Set `BACKUP_KILLS=100` to run more kills than the default of 10.
#![cfg(all(feature = "cli", target_os = "linux"))]

mod point_in_time;

use std::{
    path::{Path, PathBuf},
    process::{Command, Output},
    sync::Arc,
    time::Duration,
};

use backup::{LocalStorage, Progress, Repository, verify};
use chaos::process::Process;
use client::{Client, Options, Pair, TxnClient};
use runtime::Rng;
use types::{Bytes, KeyRange, TimeStamp};

use crate::{
    processes::{TINYKV, command},
    schedulers::unique_loopback_host,
};

const ACCOUNTS: usize = 40;
const INITIAL_BALANCE: i64 = 100;
const WORKERS: usize = 4;

/// The startup timeout, which allows for a heavily loaded machine.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Settings that split regions after a few keys.
const SETTINGS: [&str; 3] = [
    "coprocessor.region-max-keys=10",
    "coprocessor.region-split-keys=7",
    "raftstore.split-region-check-tick-interval=100ms",
];

/// A cluster of real processes: one scheduler, and stores that restart with the same address and
/// data directory.
struct TestCluster {
    dir: PathBuf,
    first_host: usize,
    _scheduler: Process,
    stores: Vec<Process>,
}

impl TestCluster {
    async fn start(dir: &Path, first_host: usize, stores: usize) -> TestCluster {
        let scheduler = TestCluster::run(dir, first_host, 0, stores).await;
        let mut cluster = TestCluster {
            dir: dir.to_owned(),
            first_host,
            _scheduler: scheduler,
            stores: Vec::new(),
        };
        for nth in 1..=stores {
            cluster.stores.push(TestCluster::run(dir, first_host, nth, stores).await);
        }
        cluster
    }

    /// Starts one process of the cluster. `nth` is 0 for the scheduler, or the number of a store,
    /// starting at 1.
    async fn run(dir: &Path, first_host: usize, nth: usize, stores: usize) -> Process {
        let [scheduler, host] = [first_host, first_host + nth].map(unique_loopback_host);
        let dir = dir.join(nth.to_string());
        std::fs::create_dir_all(&dir).unwrap();
        let scheduler = format!("{scheduler}:2379");
        let [addr, status] = [20160, 20180].map(|port| format!("{host}:{port}"));

        let mut process = command(TINYKV, &dir);
        process.args(["start", "--data", "data"]);
        match nth {
            0 => process.args(["--roles", "scheduler", "--scheduler-addr", &scheduler]),
            _ => process
                .args(["--roles", "store", "-e", &scheduler, "--addr", &addr])
                .args(["--status-addr", &status]),
        };
        process.args(["--config", &format!("replication.max-replicas={stores}")]);
        process.args(SETTINGS.iter().flat_map(|setting| ["--config", setting]));

        let ready_file = dir.join("ready.json");
        process.arg("--ready-file").arg(&ready_file);
        let mut process = Process::spawn(process, ready_file, dir.join("log")).unwrap();
        process.ready(START_TIMEOUT).await.unwrap();
        process
    }

    /// Kills a store with SIGKILL and restarts it.
    async fn kill_store(&mut self, at: usize) {
        self.stores.remove(at).kill().unwrap();
        let store =
            TestCluster::run(&self.dir, self.first_host, 1 + at, 1 + self.stores.len()).await;
        self.stores.insert(at, store);
    }

    fn endpoint(&self) -> String {
        format!("{}:2379", unique_loopback_host(self.first_host))
    }

    async fn client(&self) -> Client {
        Client::connect([self.endpoint()], Options::default()).await.unwrap()
    }

    fn tinykv(&self, args: &[&str]) -> Command {
        let mut command = command(TINYKV, &self.dir);
        command.args(args).args(["-e", &self.endpoint(), "--timeout", "60s"]);
        command
    }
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
    async fn run_with_kill(&mut self, cluster: &mut TestCluster, args: &[&str]) {
        let mut child = cluster.tinykv(args).spawn().unwrap();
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
            let store = self.rng.range(0..cluster.stores.len() as u64) as usize;
            cluster.kill_store(store).await;
            self.store_kills += 1;
        }
        assert_success(args, &child.wait_with_output().unwrap());
    }
}

#[track_caller]
fn assert_success(args: &[&str], output: &Output) {
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

fn account(number: usize) -> Bytes {
    format!("account-{number:03}").into()
}

fn amount(value: &Bytes) -> i64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

/// Creates the accounts, and starts the tasks that transfer money between them.
async fn start_bank(client: &Client) -> Vec<tokio::task::JoinHandle<()>> {
    let mut txn = client.txn().begin().await.unwrap();
    for number in 0..ACCOUNTS {
        txn.put(account(number), INITIAL_BALANCE.to_string()).await.unwrap();
    }
    txn.commit().await.unwrap();
    (0..WORKERS).map(|worker| tokio::spawn(run_transfers(client.txn(), worker))).collect()
}

/// Transfers money between accounts in different regions, until the task is aborted.
async fn run_transfers(txns: TxnClient, worker: usize) {
    for round in 0usize.. {
        let from = worker + WORKERS * (round % 5);
        let to = worker + 20 + WORKERS * (round % 5);
        let moved = async {
            let mut txn = txns.begin().await?;
            for (number, change) in [(from, -1), (to, 1)] {
                let balance = txn.get(account(number)).await?.expect("account should exist");
                txn.put(account(number), (amount(&balance) + change).to_string()).await?;
            }
            txn.commit().await
        };
        // Ignore errors. While a store is down, some transfers fail and others have an undetermined
        // outcome.
        let _: Result<_, client::Error> = moved.await;
    }
}

async fn scan_at(client: &Client, at: TimeStamp) -> Vec<Pair> {
    client.txn().snapshot(at).scan(KeyRange::all(), 1000).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_and_restore_stay_consistent_across_kills() {
    let kills = std::env::var("BACKUP_KILLS").map_or(10, |kills| kills.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let mut from = TestCluster::start(&dir.path().join("from"), 131, 3).await;
    let mut to = TestCluster::start(&dir.path().join("to"), 141, 1).await;
    let client = from.client().await;
    let restored = to.client().await;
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
        assert_success(&backup, &from.tinykv(&backup).output().unwrap());

        // Delete all accounts and add an extra key, so that the restore has to write every account
        // and delete the extra key.
        let mut txn = restored.txn().begin().await.unwrap();
        for number in 0..ACCOUNTS {
            txn.delete(account(number)).await.unwrap();
        }
        txn.put("later", "and in no backup").await.unwrap();
        txn.commit().await.unwrap();

        killer.run_with_kill(&mut to, &restore).await;
        assert_success(&restore, &to.tinykv(&restore).output().unwrap());
        let name = repository.find(None).await.unwrap();
        let at = repository.manifest(&name).await.unwrap().header.backup_ts;
        let pairs = scan_at(&restored, restored.timestamp().await.unwrap()).await;
        assert_eq!(pairs, scan_at(&client, at).await, "{name}");
        assert_eq!(pairs.len(), ACCOUNTS);
        let money: i64 = pairs.iter().map(|pair| amount(&pair.value)).sum();
        assert_eq!(money, INITIAL_BALANCE * ACCOUNTS as i64, "{name}");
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
