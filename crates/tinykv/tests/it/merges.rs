//! Takes a backup and runs an unsafe recovery while the regions of real processes merge, under a
//! bank transfer workload. Also merges regions just before the scheduler fails.
#![cfg(feature = "cli")]

use std::{path::Path, sync::Arc, time::Duration};

use backup::{LocalStorage, Repository};
use chaos::direct::{Regions, TXN, region_key};
use client::{Client, Pair, RegionInfo, WatchEvent, WatchOptions, WatchStart, shell::http};
use serde_json::json;
use testkit::eventually;
use testkit::{
    bank::{ACCOUNTS, TOTAL, Transfer, account, create_accounts, total},
    cluster::{Addresses, Cluster, ClusterLaunch},
    network::Network,
    patient,
};
use types::{KeyMode, KeyRange, TimeStamp};

use crate::{embedded::Patient, processes::TINYKV};

/// The number of merges that the scheduler runs at a time. A low number spreads them over time.
const CONCURRENT_MERGES: usize = 3;

/// The timeout for all waits, which allows for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Settings that merge regions right after they were split, once merges are enabled.
const SETTINGS: [&str; 4] = [
    "storage.api=v2",
    "schedule.merge-schedule-limit=0",
    "schedule.split-merge-interval=100ms",
    "raftstore.split-region-check-tick-interval=100ms",
];

struct TestCluster {
    nodes: Cluster,
    _network: Network,
    client: Client,
    regions: Regions,
}

impl TestCluster {
    async fn start(dir: &Path, stores: usize) -> TestCluster {
        let mut launch = ClusterLaunch::new(Path::new(TINYKV), dir, &SETTINGS);
        launch.stores = stores;
        launch.addresses = Addresses::Proxied;
        launch.settings.push(format!("replication.max-replicas={stores}"));
        let mut nodes = Cluster::new(launch).unwrap();

        let network = Network::start(&nodes).await.unwrap();
        nodes.start_and_wait(&nodes.node_ids()).await.unwrap();
        let client = patient::connect([nodes.endpoints()]).await;
        let cluster = TestCluster { nodes, _network: network, client, regions: Regions::default() };

        let is_replicated = |info: &RegionInfo| {
            let peers = &info.region.peers;
            peers.len() == stores && peers.iter().all(|peer| peer.role == types::PeerRole::Voter)
        };
        let all_replicated = async || cluster.list_regions().await.iter().all(is_replicated);
        cluster.wait_until("all regions are replicated", all_replicated).await;
        cluster
    }

    async fn list_regions(&self) -> Vec<RegionInfo> {
        self.client.regions(KeyRange::all(), 1000).await.unwrap()
    }

    /// Returns the number of merges that have completed so far.
    async fn merges(&self) -> u64 {
        self.regions.set(self.list_regions().await.into_iter().map(|info| info.region).collect());
        self.regions.merges().total()
    }

    async fn set_merge_limit(&self, limit: usize) {
        let body = json!({ "merge-schedule-limit": limit }).to_string();
        let address = self.nodes.endpoints();
        let path = "/pd/api/v1/config/schedule";
        let response = http::post(&address, path, &body, TIMEOUT).await.unwrap();
        assert!(response.is_success(), "{}", response.body);
    }

    async fn is_merging(&self) -> bool {
        let operators = http::get(&self.nodes.endpoints(), "/pd/api/v1/operators", TIMEOUT).await;
        operators.unwrap().body.contains("merge-region")
    }

    /// Gives each account its own region, and lets the scheduler merge the regions again. Returns
    /// when some merges have completed and others are in flight.
    async fn start_merges(&self) {
        self.set_merge_limit(0).await;
        self.wait_until("no merge is in flight", async || !self.is_merging().await).await;
        let keys: Vec<_> = (1..ACCOUNTS).map(|number| region_key(TXN, &account(number))).collect();
        let is_split = async || self.client.split_regions(&keys).await.unwrap() == 100;
        self.wait_until("the regions have split", is_split).await;
        let before = self.merges().await;
        self.set_merge_limit(CONCURRENT_MERGES).await;
        let has_started = async || self.merges().await > before && self.is_merging().await;
        self.wait_until("regions merge", has_started).await;
    }

    /// Runs a command without blocking the proxies and the workload.
    fn tinykv(&self, args: &[&str]) -> Result<String, String> {
        let args = [args, &["--timeout", "60s"]].concat();
        tokio::task::block_in_place(|| self.nodes.run_cli(&args)).map_err(|error| error.to_string())
    }

    /// Polls until `condition` holds. Unlike [`eventually`], prints the nodes' logs on a timeout.
    async fn wait_until(&self, description: &str, condition: impl AsyncFn() -> bool) {
        let poll = async {
            while !condition().await {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        if tokio::time::timeout(TIMEOUT, poll).await.is_err() {
            panic!("timed out waiting until {description}\n{}", self.nodes.log_tails());
        }
    }

    /// Reads all accounts at `ts`, or at a new timestamp.
    async fn accounts(&self, ts: Option<TimeStamp>) -> Vec<Pair> {
        let ts = ts.unwrap_or(self.client.timestamp().await.unwrap());
        let pairs = self.client.txn().snapshot(ts).scan(KeyRange::all(), 1000).await.unwrap();
        assert_eq!(pairs.len(), ACCOUNTS);
        pairs
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_and_unsafe_recovery_succeed_while_regions_merge() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::start(&dir.path().join("source"), 3).await;
    create_accounts(&cluster.client.txn()).await;

    // A cancelled commit continues in the background, and could finish after the recovery. The
    // workload has its own runtime, so that the test can stop that commit too.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let endpoints = cluster.nodes.endpoints();
    let workload = runtime.spawn(async move {
        let txns = patient::connect([endpoints]).await.txn();
        for from in (0..ACCOUNTS / 2).cycle() {
            Transfer::to_opposite(from).run(&txns).await.unwrap();
        }
    });

    // Repeat the backup in the rare case that no merge completes while it runs.
    let location = dir.path().join("backups");
    let path = location.to_str().unwrap();
    let overlaps_merge = async || {
        cluster.start_merges().await;
        let before = cluster.merges().await;
        cluster.tinykv(&["backup", path]).unwrap();
        cluster.merges().await > before
    };
    cluster.wait_until("regions merge during a backup", overlaps_merge).await;
    let repository = Repository::new(Arc::new(LocalStorage::new(&location)));
    let name = repository.find(None).await.unwrap();
    let backup_ts = repository.manifest(&name).await.unwrap().header.backup_ts;
    let backed_up = cluster.accounts(Some(backup_ts)).await;
    assert_eq!(total(&backed_up), TOTAL);

    // Lose two stores while merges are in flight.
    let lost = &cluster.nodes.stores()[1..];
    let stores = cluster.client.stores().await.unwrap();
    let store_id = |node_id: &_| {
        let address = &cluster.nodes.node(*node_id).advertised;
        stores.iter().find(|store| store.address == *address).unwrap().id.to_string()
    };
    let lost_ids = Vec::from_iter(lost.iter().map(store_id)).join(",");
    cluster.start_merges().await;
    runtime.shutdown_background();
    cluster.nodes.kill(lost).unwrap();
    assert!(workload.await.unwrap_err().is_cancelled(), "no transfer should fail");

    // Check the backup while the scheduler waits for the lost stores' heartbeats.
    let restored = TestCluster::start(&dir.path().join("restored"), 1).await;
    restored.tinykv(&["restore", path]).unwrap();
    assert_eq!(restored.accounts(None).await, backed_up);
    drop(restored);

    let recover = ["recover", "regions", "--without-store", &lost_ids, "--yes"];
    let is_recovered = async || match cluster.tinykv(&recover) {
        Ok(_) => true,
        Err(error) => {
            assert!(error.contains("TK3021"), "{error}\n{}", cluster.nodes.log_tails());
            tokio::time::sleep(Duration::from_millis(500)).await;
            false
        }
    };
    cluster.wait_until("the regions are recovered", is_recovered).await;

    // The regions cover the key space without a gap, and every account accepts writes. The total
    // may have changed, because recovery can lose a part of the last transfers.
    let regions = cluster.list_regions().await;
    let starts = regions.iter().map(|info| &info.region.range.start[..]);
    let ends = regions.iter().map(|info| &info.region.range.end[..]);
    assert!(starts.chain([&b""[..]]).eq([&b""[..]].into_iter().chain(ends)), "{regions:?}");
    let recovered = cluster.accounts(None).await;
    for from in 0..ACCOUNTS {
        Transfer::to_opposite(from).run(&cluster.client.txn()).await.unwrap();
    }
    assert_eq!(cluster.accounts(None).await, recovered, "opposite transfers should cancel out");
    // Older versions are intact.
    assert_eq!(cluster.accounts(Some(backup_ts)).await, backed_up);

    // A watcher from before the recovery may hold a lost write.
    let mut options = WatchOptions::prefix("");
    options.key_mode = Some(KeyMode::Txn);
    options.start = WatchStart::After(backup_ts.into());
    let first = cluster.client.watch(options).await.unwrap().next().await.unwrap();
    assert_eq!(first, Some(WatchEvent::Reset(KeyRange::all())));
}

#[tokio::test]
async fn cached_route_of_a_merged_region_works_without_the_scheduler() {
    let cluster = tinykv::Cluster::builder().stores(3).start().await.unwrap();
    let raw = cluster.patient_client().await.raw();
    raw.put("a", "1").await.unwrap();
    cluster.patient_faults().wait_for_replication().await.unwrap();

    // The client learns the address of every store, and the route to the source.
    cluster.patient_faults().split("m").await.unwrap();
    for store in cluster.store_nodes() {
        cluster.patient_faults().transfer_leader("z", store).await.unwrap();
        raw.put("z", "1").await.unwrap();
    }

    let region_of =
        async |key: &'static str| cluster.patient_faults().region_of(key).await.unwrap().id;
    let target = region_of("a").await;
    let source = region_of("z").await;
    let body =
        json!({ "name": "merge-region", "source_region_id": source, "target_region_id": target });
    let endpoint = &cluster.endpoints()[0];
    let body = body.to_string();
    let merge = async || {
        // The scheduler rejects the request while another operator is running.
        http::post(endpoint, "/pd/api/v1/operators", &body, TIMEOUT).await.unwrap();
        region_of("z").await
    };
    eventually("the regions have merged", merge, |region| *region == target).await;

    cluster.patient_faults().crash(tinykv::Node::Scheduler(1)).await.unwrap();
    raw.put("z", "2").await.unwrap();
    assert_eq!(raw.get("z").await.unwrap(), Some("2".into()));
}
