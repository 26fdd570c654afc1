//! Queries and admin operations for scheduler members, stores and regions. Tools such as
//! `tinykv status` use these methods. Reads and writes do not.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{future::BoxFuture, future::join_all};
use proto::{
    internal, metapb,
    pdpb::{self, pd_client::PdClient},
};
use types::{Bytes, Code, FeatureLevel, KeyRange, Peer, Region, RegionId, StoreId};

use super::{Client, dial, scheduler::check, wire};
use crate::{Error, KeyLayout, Result, request::Route, request::RouteQuery};

/// How many times the scheduler checks for split completion before it responds. The checks take
/// less than a second in total.
const SPLIT_RETRY_LIMIT: u64 = 3;

/// How long to retry a scheduler membership change while another change or a leader transfer is in
/// progress.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for a leader transfer before requesting it again. The leader abandons a transfer
/// within two election timeouts. An earlier request could reach the transferee and depose it.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The time between two checks for the result of a leader transfer.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A scheduler member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberInfo {
    /// The member's name.
    pub name: String,
    /// The member ID.
    pub id: u64,
    /// The URLs that the member advertises to clients.
    pub client_urls: Vec<String>,
    /// Whether the member is the scheduler leader.
    pub is_leader: bool,
    /// Whether the member is still a learner. A learner does not vote, so it adds no fault tolerance.
    pub is_learner: bool,
}

/// The administrative state of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreState {
    /// The store is in service.
    #[default]
    Up,
    /// The store is being decommissioned, and its regions are being moved to other stores.
    Offline,
    /// The store has been permanently removed.
    Tombstone,
}

/// The metadata of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreInfo {
    /// The store ID.
    pub id: StoreId,
    /// The address that the store advertises to clients, as `host:port`.
    pub address: String,
    /// The address of the store's HTTP status server, as `host:port`. May be empty.
    pub status_address: String,
    /// The TiKV version that the store is compatible with.
    pub version: String,
    /// The name and the version or commit of the store's binary. May be empty.
    pub binary: String,
    /// The store's administrative state.
    pub state: StoreState,
    /// The time of the last heartbeat according to the scheduler's clock, in milliseconds since the
    /// Unix epoch. 0 if the store has not sent a heartbeat yet.
    pub last_heartbeat_ms: u64,
    /// The store's labels, by key.
    pub labels: BTreeMap<String, String>,
}

/// The statistics from a store's last heartbeat. All values are zero before the first heartbeat.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreStats {
    /// The disk capacity in bytes.
    pub capacity: u64,
    /// The free disk space in bytes.
    pub available: u64,
    /// The disk space used by the store's data, in bytes.
    pub used: u64,
    /// The memory limit in bytes, or 0 if unknown.
    pub memory_total: u64,
    /// The memory usage in bytes.
    pub memory_used: u64,
    /// Whether the store is overloaded.
    pub is_busy: bool,
}

/// The scheduler's view of a region.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegionInfo {
    /// The region metadata.
    pub region: Region,
    /// The leader's store, or `None` if no leader is known.
    pub leader: Option<StoreId>,
    /// Peers that are not responding to the leader.
    pub down: Vec<Peer>,
    /// Peers that are lagging behind the leader's log.
    pub pending: Vec<Peer>,
}

/// The cluster's feature level (see [`types::level`]), and the levels that its nodes support.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FeatureLevels {
    /// The cluster's current feature level.
    pub cluster: FeatureLevel,
    /// The highest feature level that the scheduler supports.
    pub newest: FeatureLevel,
    /// The highest feature level that each store supports.
    pub stores: Vec<StoreLevel>,
}

/// The highest feature level that a store supports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreLevel {
    /// The store ID.
    pub id: StoreId,
    /// The store's address.
    pub address: String,
    /// The highest feature level that the store supports.
    pub knows: FeatureLevel,
}

impl RegionInfo {
    /// Describes a region that has no down or pending peers.
    pub fn new(region: Region, leader: Option<StoreId>) -> RegionInfo {
        RegionInfo { region, leader, down: Vec::new(), pending: Vec::new() }
    }
}

impl Client {
    /// Returns the cluster's feature level and the levels that its nodes support.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or the cluster is not bootstrapped.
    pub async fn feature_levels(&self) -> Result<FeatureLevels> {
        let request = internal::GetFeatureLevelsRequest::default();
        Ok(feature_levels(self.inner.scheduler.get_feature_levels(request).await?))
    }

    /// Raises the cluster's feature level to `level`, or to the highest level that the scheduler
    /// supports if `level` is `None`. Raising the level cannot be undone.
    ///
    /// # Errors
    /// Returns the errors of [`Client::feature_levels`], or an error if a store does not support
    /// the level.
    pub async fn raise_feature_level(&self, level: Option<FeatureLevel>) -> Result<FeatureLevels> {
        let level = level.map_or(0, |level| level.0);
        let request = internal::RaiseFeatureLevelRequest { cluster_id: 0, level };
        Ok(feature_levels(self.inner.scheduler.raise_feature_level(request).await?))
    }

    /// Returns the scheduler members.
    ///
    /// # Errors
    /// Returns an error if no member responds.
    pub async fn members(&self) -> Result<Vec<MemberInfo>> {
        let response = self.pd_members().await?;
        // PD's protocol does not say which members are learners.
        let learners = if self.is_tikv() {
            Vec::new()
        } else {
            self.inner.scheduler.describe_members().await?.learners
        };

        let leader = response.leader.map(|leader| leader.member_id);
        let member = |member: pdpb::Member| MemberInfo {
            is_leader: leader == Some(member.member_id),
            is_learner: learners.contains(&member.member_id),
            name: member.name,
            id: member.member_id,
            client_urls: member.client_urls,
        };
        Ok(response.members.into_iter().map(member).collect())
    }

    async fn pd_members(&self) -> Result<pdpb::GetMembersResponse> {
        self.inner.scheduler.get_members(pdpb::GetMembersRequest::default()).await
    }

    /// Permanently removes a scheduler member. If that member is the leader, leadership is
    /// transferred first.
    ///
    /// # Errors
    /// Returns an error if no member responds, if the member does not exist, or if the remaining
    /// members would lack a quorum.
    pub async fn remove_member(&self, id: u64) -> Result<()> {
        self.require_tinykv()?;
        let is_listed = |members: Vec<MemberInfo>| members.iter().any(|member| member.id == id);
        let was_member = is_listed(self.members().await?);
        let result = retry_member_change(|| self.inner.scheduler.remove_member(id)).await;

        // If the response to the removal was lost, the retry no longer finds the member.
        if was_member && result.is_err() && self.members().await.is_ok_and(|it| !is_listed(it)) {
            return Ok(());
        }
        result
    }

    /// Transfers scheduler leadership to member `to`, or to any other member if `to` is `None`.
    /// Returns once that member is the leader.
    ///
    /// # Errors
    /// Returns an error if no member responds, or if the transferee cannot become leader.
    pub async fn transfer_leader(&self, to: Option<u64>) -> Result<()> {
        self.require_tinykv()?;
        let to = to.filter(|&id| id != 0);
        let started = tokio::time::Instant::now();
        let mut next_request = Duration::ZERO;
        let mut old_leader = None;

        loop {
            let leader = self.pd_members().await?.leader.map(|leader| leader.member_id);
            if let (Some(old), Some(leader)) = (old_leader, leader)
                && to.map_or(leader != old, |to| leader == to)
            {
                return Ok(());
            }

            // The leader only starts a transfer. The transferee may be down or lose the election.
            let elapsed = started.elapsed();
            if elapsed >= next_request.max(MEMBER_CHANGE_TIMEOUT) {
                let operation = "scheduler leader transfer".to_owned();
                let after = Duration::from_secs(elapsed.as_secs());
                return Err(Error::Timeout { operation, after, cause: None });
            }
            if elapsed >= next_request && leader.is_some() {
                old_leader = old_leader.or(leader);
                retry_member_change(|| self.inner.scheduler.transfer_leader(to.unwrap_or(0)))
                    .await?;
                next_request = started.elapsed() + TRANSFER_RETRY_INTERVAL;
            }
            tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
        }
    }

    /// Returns all stores except tombstones, sorted by ID.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or the cluster is not bootstrapped.
    pub async fn stores(&self) -> Result<Vec<StoreInfo>> {
        let request = pdpb::GetAllStoresRequest { header: None, exclude_tombstone_stores: true };
        let mut stores = self.inner.scheduler.get_all_stores(request).await?.stores;
        stores.retain(|store| store.state() != metapb::StoreState::Tombstone);
        stores.sort_unstable_by_key(|store| store.id);
        Ok(stores.into_iter().map(store).collect())
    }

    /// Health-checks `stores` concurrently, and returns the unreachable ones with the reason for
    /// each.
    pub async fn unreachable_stores(&self, stores: &[StoreInfo]) -> BTreeMap<StoreId, String> {
        let probes =
            stores.iter().map(async |store| Some((store.id, self.probe(&store.address).await?)));
        let mut unreachable = BTreeMap::new();
        for (id, reason) in join_all(probes).await.into_iter().flatten() {
            unreachable.insert(id, reason);
        }
        unreachable
    }

    /// Health-checks scheduler `members` concurrently, and returns the IDs of the unreachable ones
    /// with the reason for each.
    pub async fn unreachable_members(&self, members: &[MemberInfo]) -> BTreeMap<u64, String> {
        if let [_] = members {
            // The only member has just served the member list, so that member is reachable even if
            // its advertised address is not.
            return BTreeMap::new();
        }
        let probes = members.iter().map(async |member| {
            let url = member.client_urls.first()?;
            Some((member.id, self.probe(url).await?))
        });
        let mut unreachable = BTreeMap::new();
        for (id, reason) in join_all(probes).await.into_iter().flatten() {
            unreachable.insert(id, reason);
        }
        unreachable
    }

    /// Returns why `address` is unreachable, or `None` if the server responds. Connecting is not
    /// enough, because the kernel accepts TCP connections even for a paused process. The probe
    /// therefore also sends a health check.
    fn probe<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let scheduler = &self.inner.scheduler;
            let timeout = scheduler.timeout();
            let dialer = match dial::Dialer::to(address, timeout, scheduler.security()) {
                Ok(dialer) => dialer,
                Err(error) => return Some(error.to_string()),
            };
            let mut reason = match dialer.connect().await {
                Ok(channel) => dial::health_check(channel, timeout).await.err()?,
                Err(error) => dial::innermost(&error),
            };
            reason.truncate(reason.find(" (os error").unwrap_or(reason.len()));
            Some(Code::split(&reason).1)
        })
    }

    /// Returns the statistics from a store's last heartbeat.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or the store does not exist.
    pub async fn store_stats(&self, store: StoreId) -> Result<StoreStats> {
        let request = pdpb::GetStoreRequest { header: None, store_id: store.0 };
        let response = self.inner.scheduler.get_store(request).await?;
        let stats = response.stats.unwrap_or_default();
        Ok(StoreStats {
            capacity: stats.capacity,
            available: stats.available,
            used: stats.used_size,
            memory_total: stats.total_memory,
            memory_used: stats.used_memory,
            is_busy: stats.is_busy,
        })
    }

    /// Requests region splits at `keys`, and waits briefly for the splits to finish. The keys must
    /// be region keys (see [`KeyLayout::region_key`]).
    ///
    /// Returns the percentage of splits that have finished. The remaining splits continue in the
    /// background. Call this method again to poll their progress.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or the cluster is not bootstrapped.
    pub async fn split_regions(&self, keys: &[Bytes]) -> Result<u64> {
        let mut weighted_percentage = 0;
        for batch in keys.chunks(types::limits::SPLIT_REGIONS_MAX as usize) {
            let request = pdpb::SplitRegionsRequest {
                header: None,
                split_keys: batch.to_vec(),
                retry_limit: SPLIT_RETRY_LIMIT,
            };
            let response = self.inner.scheduler.split_regions(request).await?;
            weighted_percentage += response.finished_percentage * batch.len() as u64;
        }
        Ok(weighted_percentage.checked_div(keys.len() as u64).unwrap_or(100))
    }

    /// Asks the scheduler to spread `regions` evenly across the stores, together with the regions
    /// that were recently scattered under the same `group` name. Returns the regions that cannot be
    /// moved at the moment. The others move in the background (see [`Client::is_scattering`]).
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or a region does not exist.
    pub async fn scatter_regions(
        &self,
        regions: &[RegionId],
        group: &str,
    ) -> Result<Vec<RegionId>> {
        if regions.is_empty() {
            return Ok(Vec::new());
        }
        let scheduler = &self.inner.scheduler;
        let call = scheduler.call_with_failover(|channel| {
            let request = pdpb::ScatterRegionRequest {
                header: scheduler.header(),
                group: group.to_owned(),
                regions_id: regions.iter().map(|region| region.0).collect(),
                retry_limit: SPLIT_RETRY_LIMIT,
                ..pdpb::ScatterRegionRequest::default()
            };
            async move { PdClient::new(channel).scatter_region(request).await }
        });
        let response = call.await?;
        check(response.header.as_ref())?;
        Ok(response.failed_regions_id.into_iter().map(RegionId).collect())
    }

    /// Returns whether the scheduler is still moving a region that was scattered.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable.
    pub async fn is_scattering(&self, region: RegionId) -> Result<bool> {
        let scheduler = &self.inner.scheduler;
        let call = scheduler.call_with_failover(|channel| {
            let request =
                pdpb::GetOperatorRequest { header: scheduler.header(), region_id: region.0 };
            async move { PdClient::new(channel).get_operator(request).await }
        });
        // If the region has no operator, the response has an error in its header and no `desc`.
        let operator = call.await?;
        Ok(operator.desc == "scatter-region" && operator.status() == pdpb::OperatorStatus::Running)
    }

    /// Returns up to `limit` regions that overlap `range`, in key order. `range` is given in region
    /// keys.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or the cluster is not bootstrapped.
    pub async fn regions(&self, range: KeyRange, limit: usize) -> Result<Vec<RegionInfo>> {
        let request = pdpb::ScanRegionsRequest {
            header: None,
            start_key: range.start,
            limit: i32::try_from(limit).unwrap_or(i32::MAX),
            end_key: range.end,
        };
        let response = self.inner.scheduler.scan_regions(request).await?;
        Ok(response.regions.into_iter().map(region).collect())
    }

    /// Returns the region that contains the user key `key` in `layout`, or `None` if the scheduler
    /// knows no region for that key.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or the cluster is not bootstrapped.
    pub async fn region_of(
        &self,
        layout: KeyLayout,
        key: impl Into<Bytes>,
    ) -> Result<Option<RegionInfo>> {
        let key = layout.region_key(&layout.request_key(key.into()));
        Ok(match self.inner.scheduler.route(RouteQuery::RegionOf(key)).await? {
            Route::Region { region, leader } => Some(RegionInfo::new(region, leader)),
            Route::NoRegion | Route::Store { .. } | Route::NoStore(_) => None,
        })
    }

    /// Returns the configured number of replicas per region.
    ///
    /// # Errors
    /// Returns an error if the scheduler is unreachable or the cluster is not bootstrapped.
    pub async fn max_peer_count(&self) -> Result<usize> {
        let request = pdpb::GetClusterConfigRequest::default();
        let response = self.inner.scheduler.get_cluster_config(request).await?;
        Ok(response.cluster.map_or(1, |cluster| cluster.max_peer_count.max(1) as usize))
    }
}

/// Requests a scheduler membership change, retrying for up to [`MEMBER_CHANGE_TIMEOUT`] while
/// another change is in progress.
async fn retry_member_change<F>(request: impl Fn() -> F) -> Result<()>
where
    F: Future<Output = Result<internal::MemberDone>>,
{
    let started = tokio::time::Instant::now();
    loop {
        match request().await {
            Err(Error::Scheduler { code: Code::ServerIsBusy, .. })
                if started.elapsed() < MEMBER_CHANGE_TIMEOUT =>
            {
                tokio::time::sleep(MEMBER_CHANGE_TIMEOUT / 50).await;
            }
            response => return response.map(drop),
        }
    }
}

fn feature_levels(levels: internal::FeatureLevels) -> FeatureLevels {
    let store = |store: internal::StoreLevel| StoreLevel {
        id: StoreId(store.store_id),
        address: store.address,
        knows: FeatureLevel::from_wire(store.knows_level),
    };
    FeatureLevels {
        cluster: FeatureLevel::from_wire(levels.cluster),
        newest: FeatureLevel::from_wire(levels.newest),
        stores: levels.stores.into_iter().map(store).collect(),
    }
}

fn store(store: metapb::Store) -> StoreInfo {
    const NANOS_PER_MILLI: u64 = 1_000_000;
    StoreInfo {
        id: StoreId(store.id),
        state: match store.state() {
            metapb::StoreState::Up => StoreState::Up,
            metapb::StoreState::Offline => StoreState::Offline,
            metapb::StoreState::Tombstone => StoreState::Tombstone,
        },
        address: store.address,
        status_address: store.status_address,
        version: store.version,
        binary: store.git_hash,
        last_heartbeat_ms: u64::try_from(store.last_heartbeat).unwrap_or(0) / NANOS_PER_MILLI,
        labels: store.labels.into_iter().map(|label| (label.key, label.value)).collect(),
    }
}

fn region(info: pdpb::Region) -> RegionInfo {
    RegionInfo {
        region: wire::region(info.region.unwrap_or_default()),
        leader: wire::leader(info.leader.as_ref()),
        down: info
            .down_peers
            .iter()
            .filter_map(|down| down.peer.as_ref())
            .map(wire::peer)
            .collect(),
        pending: info.pending_peers.iter().map(wire::peer).collect(),
    }
}
