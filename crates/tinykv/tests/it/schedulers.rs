//! Scheduler failover tests with three scheduler members and a store, each in its own process. The
//! leader is killed repeatedly, and clients must see only a pause.
//!
//! Each member has its own loopback address. On 127.0.0.1, another test could take a member's port
//! while the member is down.
#![cfg(all(feature = "cli", target_os = "linux"))]

use std::{thread, time::Duration};

use client::{Client, Options, RawClient, TxnClient, shell::http};
use tokio::sync::watch;

use crate::processes::{Running, TINYKV, block_on};

const MEMBERS: usize = 3;

/// Returns a loopback address that is derived from the process ID and `host`, so that no other test
/// uses it.
pub(crate) fn own_host(host: usize) -> String {
    let [.., high, low] = std::process::id().to_be_bytes();
    format!("127.{}.{low}.{host}", high | 128)
}

struct Site {
    root: tempfile::TempDir,
    addresses: Vec<String>,
    /// The member processes. `None` marks a member that was killed.
    members: Vec<Option<Running>>,
}

impl Site {
    /// Assigns the members consecutive loopback addresses, starting at `host`. Starts no process.
    fn new(host: usize) -> Site {
        let root = tempfile::tempdir().unwrap();
        let addresses = (host..host + MEMBERS).map(|host| format!("{}:2379", own_host(host)));
        Site { root, addresses: addresses.collect(), members: Vec::new() }
    }

    /// Starts the initial members of a new cluster. They start concurrently, because none becomes
    /// ready until a majority is running.
    fn start() -> Site {
        let mut site = Site::new(1);
        site.members = thread::scope(|scope| {
            let begin = |member| {
                let site = &site;
                scope.spawn(move || site.run_member(member))
            };
            let begun: Vec<_> = (0..MEMBERS).map(begin).collect();
            begun.into_iter().map(|member| Some(member.join().unwrap())).collect()
        });
        site
    }

    fn run(&self, name: &str, args: &[&str]) -> Running {
        let folder = self.root.path().join(name);
        std::fs::create_dir_all(&folder).unwrap();
        let args = ["start", "--data", "data", "--config", "storage.api=v2"].iter().chain(args);
        Running::start(TINYKV, &folder, &Vec::from_iter(args.copied())).0
    }

    fn run_member(&self, member: usize) -> Running {
        self.run_with(member, &["--initial-cluster", &self.addresses.join(",")])
    }

    fn run_with(&self, member: usize, others: &[&str]) -> Running {
        let own = ["--roles", "scheduler", "--scheduler-addr", &self.addresses[member]];
        self.run(&format!("scheduler-{member}"), &[&own, others].concat())
    }

    fn run_store(&self, endpoints: &str) -> Running {
        let free = ["--addr", "127.0.0.1:0", "--status-addr", "127.0.0.1:0"];
        // The store discovers new members when it sends heartbeats, so send them often.
        let often = ["--config", "raftstore.pd-store-heartbeat-tick-interval=1s"];
        let args = ["--roles", "store", "-e", endpoints].into_iter().chain(free).chain(often);
        self.run("store", &Vec::from_iter(args))
    }

    /// Returns the time of the store's last heartbeat, in nanoseconds since the Unix epoch.
    async fn last_heartbeat(&self) -> u64 {
        let stores = http::get(&self.addresses[0], "/pd/api/v1/stores", Duration::from_secs(60));
        let stores: serde_json::Value = serde_json::from_str(&stores.await.unwrap().body).unwrap();
        stores["stores"][0]["store"]["last_heartbeat"].as_u64().unwrap()
    }

    /// Fetches the member list from `member`. Returns `None` if that member is not running.
    async fn ask(&self, member: usize) -> Option<serde_json::Value> {
        self.members[member].as_ref()?;
        let patience = Duration::from_secs(60);
        let answer = http::get(&self.addresses[member], "/pd/api/v1/members", patience).await;
        Some(serde_json::from_str(&answer.unwrap().body).unwrap())
    }

    /// Waits until all running members agree on the membership and on a running leader, and returns
    /// the leader's index.
    async fn leader(&self) -> usize {
        loop {
            let mut said = Vec::new();
            for member in 0..MEMBERS {
                said.extend(self.ask(member).await);
            }
            let url = said[0]["leader"]["client_urls"][0].as_str().unwrap_or_default();
            let leader =
                self.addresses.iter().position(|address| url == format!("http://{address}"));
            let agree = said.iter().all(|answer| *answer == said[0]);
            if let Some(leader) = leader.filter(|&leader| agree && self.members[leader].is_some())
                && said[0]["members"].as_array().unwrap().len() == MEMBERS
            {
                return leader;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Increments a counter under both a transactional and a raw key, and checks both values and the
/// timestamp order in each round. Runs until the `progress` receiver is dropped.
pub(crate) async fn count(raw: RawClient, txns: TxnClient, progress: watch::Sender<u64>) {
    let mut latest = txns.timestamp().await.unwrap();
    let mut committed = latest;
    for number in 1.. {
        let (before, now) = ((number - 1).to_string(), number.to_string());
        let mut txn = txns.begin().await.unwrap();
        // A commit timestamp may equal the next timestamp from the TSO, so allow equality here.
        assert!(latest < txn.start_ts() && committed <= txn.start_ts(), "timestamps should never go backwards");
        latest = txn.start_ts();
        if 1 < number {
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

#[test]
fn transactions_go_on_whichever_scheduler_is_killed() {
    let mut site = Site::start();
    let _store = site.run_store(&site.addresses.join(","));
    block_on(async {
        let client = Client::connect(&site.addresses, Options::default()).await.unwrap();
        let (progress, mut counted) = watch::channel(0);
        let load = tokio::spawn(count(client.raw(), client.txn(), progress));
        while !client.learning_members().await.unwrap().is_empty() {}
        for _ in 0..MEMBERS {
            let leader = site.leader().await;
            site.members[leader] = None;
            let before = *counted.borrow_and_update();
            counted.wait_for(|&now| before + 20 < now).await.expect("the load task should keep running without a failed request");
            assert_ne!(site.leader().await, leader);
            site.members[leader] = Some(site.run_member(leader));
        }
        drop(counted);
        load.await.unwrap();
    });
}

/// Clients and stores that are configured with one scheduler address must discover the members that
/// join later.
#[test]
fn the_first_scheduler_can_be_lost_once_others_have_joined() {
    let mut site = Site::new(1 + MEMBERS);
    let first = site.addresses[0].clone();
    site.members.push(Some(site.run_with(0, &[])));
    let _store = site.run_store(&first);
    block_on(async {
        let client = Client::connect([&first], Options::default()).await.unwrap();
        let (progress, mut counted) = watch::channel(0);
        let load = tokio::spawn(count(client.raw(), client.txn(), progress));
        counted.wait_for(|&now| 0 < now).await.expect("the load task should keep running without a failed request");
        for member in 1..MEMBERS {
            site.members.push(Some(site.run_with(member, &["--join", &first])));
        }
        assert_eq!(site.leader().await, 0);
        while !client.learning_members().await.unwrap().is_empty() {}
        // Member lists are refreshed after five seconds. Wait eight, so that the client and the
        // store know the new members.
        let joined = site.last_heartbeat().await;
        while site.last_heartbeat().await < joined + 8_000_000_000 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        site.members[0] = None;
        let before = *counted.borrow_and_update();
        counted.wait_for(|&now| before + 20 < now).await.expect("the load task should keep running without a failed request");
        drop(counted);
        load.await.unwrap();
    });
}
