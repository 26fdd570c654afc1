//! What the scheduler knows of a cluster, and which stores answer here.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use client::{
    Client, ClusterState, FeatureLevels, MemberInfo, RegionInfo, StoreInfo, StoreState, StoreStats,
};
use runtime::{Clock as _, real::RealClock};
use types::{Bytes, KeyRange, StoreId, TimeStamp, typed};

use super::{
    super::{
        CliError, Global,
        barriers::{self, Barrier},
        pd::{self, Method},
    },
    Reports,
};

/// Regions of one question to the scheduler.
const REGIONS_PAGE: usize = 1024;

/// A store is silent after three heartbeats of 10 s that did not come.
const SILENT_AFTER_MS: u64 = 30_000;

/// What is known of a cluster at a moment.
#[derive(Clone, Debug)]
pub(in super::super) struct Facts {
    pub(in super::super) cluster_id: u64,
    pub(in super::super) state: ClusterState,
    pub(in super::super) members: Vec<MemberInfo>,
    /// The ids of the scheduler members that do not vote.
    pub(in super::super) learners: Vec<u64>,
    /// Members of the scheduler that do not answer this machine, and why not.
    pub(in super::super) away: BTreeMap<u64, String>,
    /// Whether there are timestamps. Without them transactions wait.
    pub(in super::super) gives_timestamps: bool,
    /// The time of timestamps, by which heartbeats are stamped; of this machine, if there are none.
    pub(in super::super) now_ms: u64,
    /// How many replicas a region should have.
    pub(in super::super) replicas: usize,
    /// `None` if the scheduler is older than levels.
    pub(in super::super) levels: Option<FeatureLevels>,
    pub(in super::super) stores: Vec<(StoreInfo, StoreStats)>,
    /// The program that each store runs.
    pub(in super::super) programs: BTreeMap<StoreId, String>,
    /// Stores that do not answer this machine, and why not.
    pub(in super::super) unreached: BTreeMap<StoreId, String>,
    /// What keeps stores that were sent away from leaving, in the scheduler's words.
    pub(in super::super) obstacles: Vec<(StoreId, String)>,
    /// Ports on a network that take plain text.
    pub(in super::super) open: Vec<String>,
    /// All regions, in the order of their keys.
    pub(in super::super) regions: Vec<RegionInfo>,
    /// The scheduler's `schedule.max-store-down-time`. `None` if it could not be read.
    pub(in super::super) down_after: Option<Duration>,
    /// The GC barriers, or why they could not be listed.
    pub(in super::super) barriers: Result<Vec<Barrier>, String>,
    pub(in super::super) tls: Reports,
}

impl Facts {
    /// Asks the scheduler for everything, and every store whether it is there.
    pub(in super::super) async fn ask(global: &Global, client: &Client) -> Result<Facts, CliError> {
        let state = client.cluster_state().await?;
        let members = client.members().await?;
        let learners = client.learning_members().await?;
        let away = client.unreached_members(&members).await;
        // A scheduler that was restarted may be waiting for stores that are away.
        let timestamp = client.timestamp().await.ok();
        let now_ms = timestamp.map_or_else(|| RealClock::new().wall_ms(), TimeStamp::physical_ms);
        let replicas = client.max_peer_count().await?;
        let infos = client.stores().await?;
        let mut unreached = client.unreached(&infos).await;
        unreached.extend(replaced(&infos));
        // A single scheduler may advertise an address that this machine cannot dial, so it is asked at the endpoint.
        let schedulers = members.iter().filter(|member| !away.contains_key(&member.id));
        let schedulers = schedulers.filter_map(|member| {
            let urls =
                if members.len() == 1 { global.endpoints() } else { member.client_urls.clone() };
            Some((format!("scheduler {}", member.id), urls.into_iter().next()?))
        });
        let reached = infos.iter().filter(|store| {
            store.state != StoreState::Tombstone && !unreached.contains_key(&store.id)
        });
        let reached = reached.map(|store| (format!("store {}", store.id), store.address.clone()));
        let (open, tls, down_after, barriers) = tokio::join!(
            client.open_doors(&members, &infos),
            tls_reports(client, reached.chain(schedulers).collect()),
            max_store_down_time(global),
            barriers::list(global, now_ms),
        );
        let (mut stores, mut obstacles) = (Vec::new(), Vec::new());
        for store in infos {
            if store.state == StoreState::Offline {
                obstacles.extend(obstacle(global, store.id).await.map(|why| (store.id, why)));
            }
            let stats = client.store_stats(store.id).await?;
            stores.push((store, stats));
        }
        Ok(Facts {
            cluster_id: client.cluster_id().0,
            state,
            members,
            learners,
            away,
            gives_timestamps: timestamp.is_some(),
            now_ms,
            replicas,
            levels: client.feature_levels().await.ok(),
            stores,
            programs: client.store_programs().await?,
            unreached,
            obstacles,
            open,
            regions: all_regions(client).await?,
            down_after,
            barriers: barriers.map_err(|error| error.to_string()),
            tls,
        })
    }

    /// How long a store has not been heard of; `None` if it never was, because it has only just joined.
    pub(in super::super) fn silence_ms(&self, store: &StoreInfo) -> Option<u64> {
        (store.last_heartbeat_ms > 0).then(|| self.now_ms.saturating_sub(store.last_heartbeat_ms))
    }

    /// Whether a store should have been heard of.
    pub(in super::super) fn is_silent(&self, store: &StoreInfo) -> bool {
        self.silence_ms(store).is_some_and(|silence| SILENT_AFTER_MS <= silence)
    }

    /// The stores that are heard of by the scheduler.
    pub(in super::super) fn heard(&self) -> BTreeSet<StoreId> {
        let stores = self.stores.iter().map(|(store, _)| store);
        let is_heard =
            |store: &&StoreInfo| store.state != StoreState::Tombstone && !self.is_silent(store);
        stores.filter(is_heard).map(|store| store.id).collect()
    }

    /// The stores that are not known to be lost. A store is lost if it is silent, or if a new store has its address. A
    /// scheduler forgets heartbeats when it restarts, so a store is also lost if it has sent none and is unreachable.
    pub(in super::super) fn surviving(&self) -> BTreeSet<StoreId> {
        let stores: Vec<StoreInfo> = self.stores.iter().map(|(store, _)| store.clone()).collect();
        let replaced = replaced(&stores);
        let mut surviving = self.heard();
        for store in &stores {
            let is_missing = store.last_heartbeat_ms == 0 && self.unreached.contains_key(&store.id);
            if is_missing || replaced.contains_key(&store.id) {
                surviving.remove(&store.id);
            }
        }
        surviving
    }

    /// The stores that are there for clients: the scheduler hears of them, and they answer here.
    pub(in super::super) fn present(&self) -> BTreeSet<StoreId> {
        let mut present = self.heard();
        present.retain(|store| !self.unreached.contains_key(store));
        present
    }
}

/// The TLS reports of this command and of `nodes`, which are pairs of name and address.
async fn tls_reports(client: &Client, nodes: Vec<(String, String)>) -> Reports {
    let (names, addresses): (Vec<_>, Vec<_>) = nodes.into_iter().unzip();
    let reports = names.into_iter().zip(client.tls_reports(&addresses).await);
    let nodes = reports.filter_map(|(name, report)| Some((name, report?))).collect();
    Reports { own: client.security().report(), nodes }
}

async fn max_store_down_time(global: &Global) -> Option<Duration> {
    let settings = pd::ask(global, Method::Get, "config/schedule").await.ok()?;
    typed::duration(settings["max-store-down-time"].as_str()?).ok()
}

/// What keeps a store from leaving.
async fn obstacle(global: &Global, store: StoreId) -> Option<String> {
    match pd::ask(global, Method::Get, &format!("store/{store}")).await {
        Ok(shown) => shown["status"]["removal_obstacle"].as_str().map(str::to_owned),
        Err(error) => Some(format!("whether store {store} can leave is not known: {error}")),
    }
}

/// Stores at whose address a newer one answers: their machines have lost their disks.
fn replaced(stores: &[StoreInfo]) -> BTreeMap<StoreId, String> {
    let there = stores.iter().filter(|store| store.state != StoreState::Tombstone);
    let mut newest = BTreeMap::<&str, StoreId>::new();
    for store in there.clone() {
        let newest = newest.entry(&store.address).or_insert(store.id);
        *newest = store.id.max(*newest);
    }
    let newer = |store: &StoreInfo| newest.get(&*store.address).filter(|newer| store.id < **newer);
    there
        .filter_map(|store| Some((store.id, format!("store {} is there now", newer(store)?))))
        .collect()
}

/// All regions of the cluster, in the order of their keys.
async fn all_regions(client: &Client) -> Result<Vec<RegionInfo>, CliError> {
    let mut regions = Vec::new();
    let mut start = Bytes::new();
    loop {
        let page = client.regions(KeyRange { start, end: Bytes::new() }, REGIONS_PAGE).await?;
        let (Some(last), is_last) = (page.last(), page.len() < REGIONS_PAGE) else { break };
        start = last.region.range.end.clone();
        regions.extend(page);
        if is_last || start.is_empty() {
            break;
        }
    }
    Ok(regions)
}
