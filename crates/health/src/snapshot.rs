//! Gathers the scheduler's view of the cluster, and probes which nodes are reachable from this
//! machine.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use client::{
    Client, ClusterState, FeatureLevels, MemberInfo, RegionInfo, StoreInfo, StoreState, StoreStats,
    admin::{AdminClient, AdminError},
};
use futures_util::future::LocalBoxFuture;
use runtime::{Clock as _, real::RealClock};
use serde_json::Value;
use types::{
    ApiMode, KeyRange, ReplicaOverrides, ReplicaSegment, StoreId, TimeStamp,
    health::DISCONNECT_TIME, parse,
};

use crate::{
    Backups, Faults, ImpairedStores, RegionSummary, ReportedProblem, Summarizer,
    api::ReplicaCount,
    certificates::Reports,
    gc::{Advice, GcProblem, GcState},
    machines::Machines,
};

/// The number of regions to fetch from the scheduler per request.
const REGIONS_PAGE: usize = 1024;

/// A store that uses less disk space than this holds too few old versions to warn about.
pub const NEARLY_EMPTY_BYTES: u64 = 8 << 20;

/// The time limit for finding transactional data, so that an unavailable region does not delay the
/// report.
const TXN_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long to wait for a cluster to settle. It covers an election and a store's next report.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const SETTLE_INTERVAL: Duration = Duration::from_millis(250);

/// A snapshot of the cluster's state, as input for the health evaluation.
#[derive(Clone, Debug)]
pub struct ClusterSnapshot {
    /// The cluster ID.
    pub cluster_id: u64,
    /// The API mode and the key mode.
    pub state: ClusterState,
    /// The scheduler members.
    pub members: Vec<MemberInfo>,
    /// The scheduler members that this machine cannot reach, with the reason.
    pub unreachable_members: BTreeMap<u64, String>,
    /// Whether the scheduler returned a timestamp. Transactions block while the TSO is unavailable.
    pub tso_available: bool,
    /// The current time according to the TSO. The scheduler uses the same clock to timestamp
    /// heartbeats. Falls back to the local clock if the TSO is unavailable.
    pub now_ms: u64,
    /// The configured number of replicas per region.
    pub replicas: usize,
    /// The key ranges in which placement rules change that number.
    pub replica_overrides: ReplicaOverrides,
    /// The feature levels, or `None` if the request for them failed.
    pub levels: Option<FeatureLevels>,
    /// The stores, each with the statistics from its last heartbeat.
    pub stores: Vec<(StoreInfo, StoreStats)>,
    /// The stores that this machine cannot reach, with the reason.
    pub unreachable_stores: BTreeMap<StoreId, String>,
    /// The stores whose decommission is blocked, with the reason that the scheduler reports.
    pub removal_blockers: Vec<(StoreId, String)>,
    /// The non-loopback addresses that accept plaintext connections.
    pub plaintext_ports: Vec<String>,
    /// The regions that were listed, in key order. Must be complete if there is no `summary`.
    pub regions: Vec<RegionInfo>,
    /// The summary of all regions.
    pub summary: Option<RegionSummary>,
    /// The scheduler's `schedule.max-store-down-time` setting, or `None` if the request for it
    /// failed.
    pub max_store_down_time: Option<Duration>,
    /// The state of garbage collection, or the error message if the request for it failed.
    pub gc: Result<GcState, String>,
    /// Whether the cluster has transactional data and is not nearly empty. Checked only if nothing
    /// collects garbage.
    pub has_much_txn_data: bool,
    /// The certificates that the nodes use.
    pub tls: Reports,
    /// The faults of running nodes.
    pub faults: Faults,
    /// The progress of continuous backups and of a standby.
    pub backups: Backups,
    /// The routes that could not be read. The fields that depend on them have default values.
    pub unread_routes: Vec<UnreadRoute>,
}

/// A route of the scheduler's HTTP API that could not be read.
#[derive(Clone, Debug)]
pub struct UnreadRoute {
    /// What the route describes, such as "the faults of the nodes".
    pub subject: &'static str,
    /// Why the request failed.
    pub reason: String,
    /// Whether this client's role does not allow the request.
    pub is_denied: bool,
}

impl UnreadRoute {
    fn new(subject: &'static str, error: &AdminError) -> UnreadRoute {
        let is_denied = matches!(error, AdminError::Rejected { status: 403, .. });
        // The message of a denial may quote the key prefix of the certificate.
        let reason = if is_denied { "permission denied".to_owned() } else { error.to_string() };
        UnreadRoute { subject, reason, is_denied }
    }
}

impl fmt::Display for UnreadRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot read {}: {}", self.subject, self.reason)
    }
}

impl ClusterSnapshot {
    /// Fetches the cluster's state from the scheduler, and probes every store and scheduler member.
    ///
    /// `endpoints` are the scheduler addresses that `client` connected to.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or the cluster is not bootstrapped.
    pub fn gather<'a>(
        client: &'a Client,
        endpoints: &'a [String],
    ) -> LocalBoxFuture<'a, client::Result<ClusterSnapshot>> {
        Box::pin(ClusterSnapshot::fetch(client, endpoints))
    }

    /// Like [`Self::gather`], but waits a few seconds for the evidence that is missing after a
    /// start, an election or a split.
    ///
    /// # Errors
    /// Returns the errors of [`Self::gather`].
    pub async fn gather_settled(
        client: &Client,
        endpoints: &[String],
    ) -> client::Result<ClusterSnapshot> {
        let start = tokio::time::Instant::now();
        let mut lagging = None;
        loop {
            let mut snapshot = ClusterSnapshot::gather(client, endpoints).await?;
            // A snapshot with missing reports does not show all regions that lag.
            if !snapshot.faults.problems.iter().any(ReportedProblem::follows_start)
                && let Some(summary) = &mut snapshot.summary
            {
                lagging = summary.keep_lasting_lag(lagging.as_ref());
            }
            if start.elapsed() >= SETTLE_TIMEOUT || !crate::evaluate::is_settling(&snapshot) {
                return Ok(snapshot);
            }
            tokio::time::sleep(SETTLE_INTERVAL.max(start.elapsed() / 4)).await;
        }
    }

    async fn fetch(client: &Client, endpoints: &[String]) -> client::Result<ClusterSnapshot> {
        let state = client.cluster_state().await?;
        let members = client.members().await?;
        let unreachable_members = client.unreachable_members(&members).await;

        // Continue without a timestamp if the request fails. After a restart, the scheduler may
        // withhold timestamps while it waits for stores that are down.
        let timestamp = client.txn().with_timeout(SETTLE_TIMEOUT).timestamp().await;
        let timestamp =
            timestamp.inspect_err(|error| tracing::debug!(%error, "cannot get a timestamp")).ok();
        let now_ms = timestamp.map_or_else(|| RealClock::new().wall_ms(), TimeStamp::physical_ms);
        let replicas = client.max_peer_count().await?;

        let infos = client.stores().await?;
        let mut unreachable_stores = client.unreachable_stores(&infos).await;
        unreachable_stores.extend(replaced_stores(&infos));

        // These requests add optional details, so their failures do not fail the snapshot.
        let mut reachable = reachable_stores(&infos, &unreachable_stores);
        reachable.extend(reachable_schedulers(&members, &unreachable_members, endpoints));
        let admin = client.admin();
        let (plaintext_ports, tls, down_after, replica_overrides, gc, faults, backups) = tokio::join!(
            client.plaintext_ports(&members, &infos),
            tls_reports(client, reachable),
            max_store_down_time(&admin),
            replica_overrides(&admin),
            admin.get("/pd/api/v1/gc/safepoint"),
            admin.get::<Faults>("/pd/api/v1/faults"),
            admin.get::<Backups>("/pd/api/v1/backups"),
        );

        let mut unread_routes = Vec::new();
        if let Err(error) = &gc {
            unread_routes.push(UnreadRoute::new("the state of GC", error));
        }
        let gc = gc.map(|report| GcState::new(report, now_ms)).map_err(|error| error.to_string());
        let faults = or_record(faults, "the faults of the nodes", &mut unread_routes);
        let backups = or_record(backups, "the progress of backups", &mut unread_routes);
        let down_after = or_record(down_after, "the scheduling settings", &mut unread_routes);
        let replica_overrides =
            or_record(replica_overrides, "the placement rules", &mut unread_routes);

        let mut stores = Vec::new();
        let mut removal_blockers = Vec::new();
        for store in infos {
            if store.state == StoreState::Offline
                && let Some(reason) = removal_blocker(&admin, store.id).await
            {
                removal_blockers.push((store.id, reason));
            }
            match client.store_stats(store.id).await {
                // The store has been decommissioned and forgotten since it was listed.
                Err(error) if error.code() == types::Code::InvalidRequest => {
                    tracing::debug!(store = store.id.0, %error, "omitting a forgotten store");
                    unreachable_stores.remove(&store.id);
                }
                stats => stores.push((store, stats?)),
            }
        }

        let has_much_txn_data = gc.as_ref().is_ok_and(GcState::has_no_collector)
            && stores.iter().any(|(_, stats)| stats.used > NEARLY_EMPTY_BYTES)
            && has_txn_data(client, state, timestamp).await;

        let mut snapshot = ClusterSnapshot {
            cluster_id: client.cluster_id().0,
            state,
            members,
            unreachable_members,
            tso_available: timestamp.is_some(),
            now_ms,
            replicas,
            replica_overrides: replica_overrides.unwrap_or_default(),
            levels: client.feature_levels().await.ok(),
            stores,
            unreachable_stores,
            removal_blockers,
            plaintext_ports,
            regions: Vec::new(),
            summary: None,
            max_store_down_time: down_after.flatten(),
            gc,
            has_much_txn_data,
            tls,
            faults: faults.unwrap_or_default(),
            backups: backups.unwrap_or_default(),
            unread_routes,
        };

        let summary = match admin.get(&ImpairedStores::of(&snapshot).summary_path()).await {
            Ok(summary) => summary,
            // A scheduler that is too busy for a summary must not be asked for every region.
            Err(AdminError::Failed(error)) if snapshot.unread_routes.is_empty() => {
                return Err(error);
            }
            // This client cannot use its HTTP API.
            Err(_) => {
                let mut summarizer = Summarizer::for_snapshot(&snapshot);
                visit_regions(client, KeyRange::all(), |info| summarizer.add(&info)).await?;
                summarizer.finish()
            }
        };
        snapshot.summary = Some(summary);
        Ok(snapshot)
    }

    pub(crate) fn region_summary(&self) -> Cow<'_, RegionSummary> {
        if let Some(summary) = &self.summary {
            return Cow::Borrowed(summary);
        }
        let mut summarizer = Summarizer::for_snapshot(self);
        for info in &self.regions {
            summarizer.add(info);
        }
        Cow::Owned(summarizer.finish())
    }

    pub(crate) fn machines(&self) -> Machines {
        let up = self.stores.iter().filter(|(store, _)| store.state == StoreState::Up);
        Machines::of(up.map(|(store, _)| (store.id, store.address.as_str())))
    }

    /// Returns the stores that are not tombstones.
    pub(crate) fn registered_stores(&self) -> BTreeSet<StoreId> {
        let stores = self.stores.iter().filter(|(store, _)| store.state != StoreState::Tombstone);
        stores.map(|(store, _)| store.id).collect()
    }

    /// Returns the reason why old MVCC versions accumulate, unless it makes the cluster unhealthy.
    pub fn gc_advice(&self) -> Option<Advice> {
        let advice = self.gc.as_ref().ok()?.advice(self.has_much_txn_data);
        advice.filter(|advice| advice.problem != GcProblem::AwaitingTidb)
    }

    /// Returns a store's label `zone`, or else its first location label, as `key=value`.
    pub fn zone_of(&self, store: &StoreInfo) -> Option<String> {
        let find = |name: &str| store.labels.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
        let first = self.faults.placement.location_labels.first();
        let (key, value) = find("zone").or_else(|| find(first?))?;
        Some(format!("{key}={value}"))
    }

    /// Returns the time since the store's last heartbeat. Returns `None` if the scheduler has no
    /// heartbeat from the store, e.g. because the store just joined.
    pub(crate) fn heartbeat_age_ms(&self, store: &StoreInfo) -> Option<u64> {
        (store.last_heartbeat_ms > 0).then(|| self.now_ms.saturating_sub(store.last_heartbeat_ms))
    }

    /// Returns whether the store's heartbeat is overdue.
    pub(crate) fn is_disconnected(&self, store: &StoreInfo) -> bool {
        self.heartbeat_age_ms(store).is_some_and(|age| Duration::from_millis(age) > DISCONNECT_TIME)
    }

    /// Returns the stores that are neither tombstones nor disconnected.
    pub(crate) fn connected_stores(&self) -> BTreeSet<StoreId> {
        let stores = self.stores.iter().map(|(store, _)| store);
        let is_connected = |store: &&StoreInfo| {
            store.state != StoreState::Tombstone && !self.is_disconnected(store)
        };
        stores.filter(is_connected).map(|store| store.id).collect()
    }

    /// Returns the stores that are not known to be lost.
    ///
    /// A store is lost if it is disconnected, or if another store has taken over its address. The
    /// scheduler forgets heartbeats when it restarts, so a store is also lost if it has no recorded
    /// heartbeat and is unreachable.
    pub(crate) fn surviving(&self) -> BTreeSet<StoreId> {
        let stores: Vec<StoreInfo> = self.stores.iter().map(|(store, _)| store.clone()).collect();
        let replaced = replaced_stores(&stores);
        let mut surviving = self.connected_stores();

        for store in &stores {
            let is_missing =
                store.last_heartbeat_ms == 0 && self.unreachable_stores.contains_key(&store.id);
            if is_missing || replaced.contains_key(&store.id) {
                surviving.remove(&store.id);
            }
        }
        surviving
    }

    /// Returns the stores that clients can use. A usable store sends heartbeats and is reachable
    /// from this machine.
    pub fn available_stores(&self) -> BTreeSet<StoreId> {
        let mut available_stores = self.connected_stores();
        available_stores.retain(|store| !self.unreachable_stores.contains_key(store));
        available_stores
    }
}

/// Returns the name and address of each reachable store.
fn reachable_stores(
    stores: &[StoreInfo],
    unreachable: &BTreeMap<StoreId, String>,
) -> Vec<(String, String)> {
    stores
        .iter()
        .filter(|store| store.state != StoreState::Tombstone)
        .filter(|store| !unreachable.contains_key(&store.id))
        .map(|store| (format!("store {}", store.id), store.address.clone()))
        .collect()
}

/// Describes a scheduler member for a finding. Member IDs do not follow the order of the machines,
/// so the ID alone does not tell an operator where to look.
pub(crate) fn describe_member(members: &[MemberInfo], id: u64) -> String {
    let member = members.iter().find(|member| member.id == id);
    let Some((member, url)) = member.and_then(|member| Some((member, member.client_urls.first()?)))
    else {
        return format!("scheduler {id}");
    };
    let address = parse::address::host_port_with_tls(url).unwrap_or(url);
    format!("scheduler {id} ({} at {address})", member.name)
}

/// Returns the name and address of each reachable scheduler member.
fn reachable_schedulers(
    members: &[MemberInfo],
    unreachable: &BTreeMap<u64, String>,
    endpoints: &[String],
) -> Vec<(String, String)> {
    let mut nodes = Vec::new();
    for member in members.iter().filter(|member| !unreachable.contains_key(&member.id)) {
        // A single-member scheduler may advertise an address that this machine cannot reach, so use
        // the configured endpoint for that member.
        let urls = if members.len() == 1 { endpoints } else { &member.client_urls };
        if let Some(url) = urls.first() {
            nodes.push((format!("scheduler {}", member.id), url.clone()));
        }
    }
    nodes
}

/// Collects the TLS reports of this command and of `nodes`, which are given as `(name, address)`
/// pairs.
async fn tls_reports(client: &Client, nodes: Vec<(String, String)>) -> Reports {
    let (names, addresses): (Vec<_>, Vec<_>) = nodes.into_iter().unzip();
    let reports = names.into_iter().zip(client.tls_reports(&addresses).await);
    let nodes = reports.filter_map(|(name, report)| Some((name, report?))).collect();
    Reports { local: client.security().report(), nodes }
}

/// Returns whether any transactional key was written before `now`. In API mode v1, the key mode
/// tells. In v2, the function looks for a key, and returns false if the search fails.
async fn has_txn_data(client: &Client, state: ClusterState, now: Option<TimeStamp>) -> bool {
    if state.api_mode != ApiMode::V2 {
        return !state.txn_ranges().is_empty();
    }

    let search = async {
        let client = client.with_full_keys();
        for mut range in state.txn_ranges() {
            while !range.is_empty() {
                let found = client.written_keys(range.clone(), TimeStamp::ZERO, now?).await.ok()?;
                if !found.keys.is_empty() {
                    return Some(());
                }
                range.start = found.range.end;
            }
        }
        None
    };
    matches!(tokio::time::timeout(TXN_PROBE_TIMEOUT, search).await, Ok(Some(())))
}

/// Returns a route's response, or records the failure.
fn or_record<T>(
    response: Result<T, AdminError>,
    subject: &'static str,
    unread: &mut Vec<UnreadRoute>,
) -> Option<T> {
    response.map_err(|error| unread.push(UnreadRoute::new(subject, &error))).ok()
}

async fn max_store_down_time(admin: &AdminClient) -> Result<Option<Duration>, AdminError> {
    let settings: Value = admin.get("/pd/api/v1/config/schedule").await?;
    Ok(settings["max-store-down-time"].as_str().and_then(|text| parse::duration(text).ok()))
}

async fn replica_overrides(admin: &AdminClient) -> Result<ReplicaOverrides, AdminError> {
    let counts: Vec<ReplicaCount> = admin.get("/pd/api/v1/config/rules/replicas").await?;

    let mut segments = Vec::new();
    for ReplicaCount { start_key, count } in counts {
        let start = hex::decode(&start_key).map_err(|_| client::Error::BadAnswer {
            who: "the scheduler".to_owned(),
            what: "the start key of a placement rule is not hexadecimal".to_owned(),
        })?;
        segments.push(ReplicaSegment { start: start.into(), replicas: count });
    }
    Ok(ReplicaOverrides(segments.into()))
}

/// Returns the reason why the store's decommission is blocked, or `None` if it is not blocked.
async fn removal_blocker(admin: &AdminClient, store: StoreId) -> Option<String> {
    match admin.get::<Value>(&format!("/pd/api/v1/store/{store}")).await {
        Ok(response) => response["status"]["removal_obstacle"].as_str().map(str::to_owned),
        Err(error) => Some(format!("cannot get the decommission status of store {store}: {error}")),
    }
}

/// Returns the stores whose address another store has taken over, each with a message that names
/// the new owner. A takeover happens when a machine starts with a different data directory.
pub fn replaced_stores(stores: &[StoreInfo]) -> BTreeMap<StoreId, String> {
    // The scheduler decommissions a replaced store, even before the owner's first heartbeat.
    let claim =
        |store: &StoreInfo| (store.state == StoreState::Up, store.last_heartbeat_ms, store.id);
    let registered = stores.iter().filter(|store| store.state != StoreState::Tombstone);
    let mut owners = BTreeMap::<&str, &StoreInfo>::new();
    for store in registered.clone() {
        let owner = owners.entry(&store.address).or_insert(store);
        if claim(store) > claim(owner) {
            *owner = store;
        }
    }

    let mut replaced = BTreeMap::new();
    for store in registered {
        let owner = owners[store.address.as_str()].id;
        if store.id != owner {
            replaced.insert(store.id, format!("store {owner} now uses this address"));
        }
    }
    replaced
}

/// Calls `visitor` for the regions that overlap `range`, in key order.
///
/// # Errors
/// Returns an error if the scheduler is unreachable or the cluster is not bootstrapped.
pub async fn visit_regions(
    client: &Client,
    mut range: KeyRange,
    mut visitor: impl FnMut(RegionInfo),
) -> client::Result<()> {
    loop {
        let page = client.regions(range.clone(), REGIONS_PAGE).await?;
        let is_last = page.len() < REGIONS_PAGE;
        for info in page {
            range.start = info.region.range.end.clone();
            visitor(info);
        }
        if is_last || range.start.is_empty() {
            return Ok(());
        }
    }
}
