//! Scheduler failover tests with three scheduler members and a store, each in its own process. The
//! leader is killed repeatedly. Client requests may be delayed, but must not fail.
//!
//! Each member has its own loopback address. On 127.0.0.1, another test could take a member's port
//! while the member is down.
#![cfg(all(feature = "cli", target_os = "linux"))]

use std::{thread, time::Duration};

use client::{Client, Options, RawClient, TxnClient, shell::http};
use eventually::eventually;
use tokio::sync::watch;

use crate::processes::{Running, TINYKV, block_on};

const MEMBERS: usize = 3;

/// Returns a loopback address that no other test uses. The address is derived from the process ID
/// and ends in the octet `host`.
pub(crate) fn unique_loopback_host(host: usize) -> String {
    let [.., high, low] = std::process::id().to_be_bytes();
    format!("127.{}.{low}.{host}", high | 128)
}

struct TestCluster {
    root: tempfile::TempDir,
    addresses: Vec<String>,
    /// The member processes. `None` marks a member that was killed.
    members: Vec<Option<Running>>,
}

impl TestCluster {
    /// Creates a cluster without starting any process. The members get consecutive loopback
    /// addresses, starting at the octet `host`.
    fn new(host: usize) -> TestCluster {
        let root = tempfile::tempdir().unwrap();
        let addresses =
            (host..host + MEMBERS).map(|host| format!("{}:2379", unique_loopback_host(host)));
        TestCluster { root, addresses: addresses.collect(), members: Vec::new() }
    }

    /// Starts the initial members of a new cluster. The members start concurrently, because no
    /// member becomes ready until a majority is running.
    fn start() -> TestCluster {
        let mut cluster = TestCluster::new(1);
        cluster.members = thread::scope(|scope| {
            let spawn_member = |member| {
                let cluster = &cluster;
                scope.spawn(move || cluster.run_member(member))
            };
            let handles: Vec<_> = (0..MEMBERS).map(spawn_member).collect();
            handles.into_iter().map(|member| Some(member.join().unwrap())).collect()
        });
        cluster
    }

    fn run(&self, name: &str, args: &[&str]) -> Running {
        let dir = self.root.path().join(name);
        std::fs::create_dir_all(&dir).unwrap();
        let args = ["start", "--data", "data", "--config", "storage.api=v2"].iter().chain(args);
        Running::start(TINYKV, &dir, &Vec::from_iter(args.copied())).0
    }

    fn run_member(&self, member: usize) -> Running {
        self.run_with(member, &["--initial-cluster", &self.addresses.join(",")])
    }

    fn run_with(&self, member: usize, others: &[&str]) -> Running {
        let role_flags = ["--roles", "scheduler", "--scheduler-addr", &self.addresses[member]];
        self.run(&format!("scheduler-{member}"), &[&role_flags, others].concat())
    }

    fn run_store(&self, endpoints: &str) -> Running {
        let ephemeral_ports = ["--addr", "127.0.0.1:0", "--status-addr", "127.0.0.1:0"];
        // The store discovers new scheduler members when it sends heartbeats, so use a short
        // heartbeat interval.
        let fast_heartbeats = ["--config", "raftstore.pd-store-heartbeat-tick-interval=1s"];
        let args = ["--roles", "store", "-e", endpoints]
            .into_iter()
            .chain(ephemeral_ports)
            .chain(fast_heartbeats);
        self.run("store", &Vec::from_iter(args))
    }

    /// Returns the time of the store's last heartbeat, in nanoseconds since the Unix epoch.
    async fn last_heartbeat(&self) -> u64 {
        let stores = http::get(&self.addresses[0], "/pd/api/v1/stores", Duration::from_secs(60));
        let stores: serde_json::Value = serde_json::from_str(&stores.await.unwrap().body).unwrap();
        stores["stores"][0]["store"]["last_heartbeat"].as_u64().unwrap()
    }

    /// Fetches the member list from `member`. Returns `None` if that member is not running.
    async fn member_list(&self, member: usize) -> Option<serde_json::Value> {
        self.members[member].as_ref()?;
        let timeout = Duration::from_secs(60);
        let response = http::get(&self.addresses[member], "/pd/api/v1/members", timeout).await;
        Some(serde_json::from_str(&response.unwrap().body).unwrap())
    }

    /// Waits until all running members agree on the membership and on a running leader, and returns
    /// the leader's index.
    async fn leader(&self) -> usize {
        let member_lists = async || {
            let mut lists = Vec::new();
            for member in 0..MEMBERS {
                lists.extend(self.member_list(member).await);
            }
            lists
        };

        let agree = |lists: &Vec<_>| self.agreed_leader(lists).is_some();
        let lists = eventually("the members agree on a leader", member_lists, agree).await;
        self.agreed_leader(&lists).unwrap()
    }

    /// Returns the leader's index, if `lists` are equal and complete and the leader is running.
    fn agreed_leader(&self, lists: &[serde_json::Value]) -> Option<usize> {
        let first = &lists[0];
        let url = first["leader"]["client_urls"][0].as_str()?;
        let leader =
            self.addresses.iter().position(|address| url == format!("http://{address}"))?;

        let is_agreed = lists.iter().all(|list| list == first)
            && self.members[leader].is_some()
            && first["members"].as_array().unwrap().len() == MEMBERS;
        is_agreed.then_some(leader)
    }
}

/// Repeatedly increments a counter that is stored under a transactional key and under a raw key.
/// Each round checks the two stored values and the order of the timestamps. Runs until the
/// `progress` receiver is dropped.
pub(crate) async fn run_counter(raw: RawClient, txns: TxnClient, progress: watch::Sender<u64>) {
    let mut latest = txns.timestamp().await.unwrap();
    let mut committed = latest;
    for number in 1.. {
        let before = (number - 1).to_string();
        let now = number.to_string();
        let mut txn = txns.begin().await.unwrap();
        // A commit timestamp may equal the next timestamp from the TSO, so allow equality here.
        assert!(
            latest < txn.start_ts() && committed <= txn.start_ts(),
            "timestamps should never go backwards"
        );
        latest = txn.start_ts();

        if number > 1 {
            assert_eq!(txn.get("count").await.unwrap().unwrap(), before.as_bytes());
            assert_eq!(raw.get("count").await.unwrap().unwrap(), before.as_bytes());
        }

        txn.put("count", now.clone()).await.unwrap();
        committed = txn.commit().await.unwrap().unwrap();
        raw.put("count", now).await.unwrap();
        if progress.send(number).is_err() {
            return;
        }
    }
}

/// Waits until [`run_counter`] has finished more than 20 further rounds.
pub(crate) async fn wait_for_progress(progress: &mut watch::Receiver<u64>) {
    let before = *progress.borrow_and_update();
    progress
        .wait_for(|&now| now > before + 20)
        .await
        .expect("the load task should keep running without a failed request");
}

/// Waits until no scheduler member is a learner.
pub(crate) async fn wait_for_promotions(client: &Client) {
    let learners = async || client.learner_members().await.unwrap();
    eventually("all members are promoted", learners, Vec::is_empty).await;
}

#[test]
fn transactions_survive_scheduler_leader_kills() {
    let mut cluster = TestCluster::start();
    let _store = cluster.run_store(&cluster.addresses.join(","));
    block_on(async {
        let client = Client::connect(&cluster.addresses, Options::default()).await.unwrap();
        let (progress, mut progress_rx) = watch::channel(0);
        let load = tokio::spawn(run_counter(client.raw(), client.txn(), progress));
        wait_for_promotions(&client).await;

        for _ in 0..MEMBERS {
            let leader = cluster.leader().await;
            cluster.members[leader] = None;
            wait_for_progress(&mut progress_rx).await;
            assert_ne!(cluster.leader().await, leader);
            cluster.members[leader] = Some(cluster.run_member(leader));
        }

        drop(progress_rx);
        load.await.unwrap();
    });
}

/// Clients and stores that are configured with one scheduler address must discover the members that
/// join later.
#[test]
fn first_scheduler_can_fail_after_others_join() {
    let mut cluster = TestCluster::new(1 + MEMBERS);
    let first = cluster.addresses[0].clone();
    cluster.members.push(Some(cluster.run_with(0, &[])));
    let _store = cluster.run_store(&first);
    block_on(async {
        let client = Client::connect([&first], Options::default()).await.unwrap();
        let (progress, mut progress_rx) = watch::channel(0);
        let load = tokio::spawn(run_counter(client.raw(), client.txn(), progress));
        progress_rx
            .wait_for(|&now| now > 0)
            .await
            .expect("the load task should keep running without a failed request");

        for member in 1..MEMBERS {
            cluster.members.push(Some(cluster.run_with(member, &["--join", &first])));
        }
        assert_eq!(cluster.leader().await, 0);
        wait_for_promotions(&client).await;

        // Clients and stores refresh their member list after five seconds. Wait eight seconds, so
        // that the client and the store know the new members.
        let joined = cluster.last_heartbeat().await;
        let heartbeat = async || cluster.last_heartbeat().await;
        eventually("eight seconds have passed", heartbeat, |at| *at >= joined + 8_000_000_000)
            .await;

        cluster.members[0] = None;
        wait_for_progress(&mut progress_rx).await;
        drop(progress_rx);
        load.await.unwrap();
    });
}
