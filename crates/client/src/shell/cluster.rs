//! What the scheduler knows: members, stores, regions. For `tinykv status` and the like; requests do not need it.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::join_all;
use proto::{internal, metapb, pdpb};
use types::{Bytes, Code, FeatureLevel, KeyRange, Peer, Region, StoreId};

use super::{Client, dial, wire};
use crate::{Error, KeyLayout, Result, request::Question, request::Route};

/// How often a scheduler looks again whether regions are split before it answers: less than a second in all.
const SPLIT_LOOKS: u64 = 3;

/// How long a change of the scheduler's members may wait for another one, or for the leader to hand over.
const MEMBERS_CHANGE_MAX: Duration = Duration::from_secs(10);

/// A member of the scheduler.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberInfo {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: u64,
    /// Where clients reach it: URLs.
    pub client_urls: Vec<String>,
    /// Whether it leads.
    pub is_leader: bool,
}

/// What an operator has decided about a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreState {
    /// It serves.
    Up,
    /// It gives its regions away.
    Offline,
    /// It is gone for good.
    Tombstone,
}

/// A store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreInfo {
    /// Its id.
    pub id: StoreId,
    /// Where clients reach it, `host:port`.
    pub address: String,
    /// Where its HTTP server is, `host:port`; may be empty.
    pub status_address: String,
    /// The version of TiKV whose interfaces it has.
    pub version: String,
    /// What an operator has decided.
    pub state: StoreState,
    /// When the scheduler last heard of it, by the scheduler's clock, in milliseconds since 1970; 0 is never.
    pub last_heartbeat_ms: u64,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
}

/// What a store reported of itself with its last heartbeat; all zero before the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Bytes of its disk.
    pub capacity: u64,
    /// Bytes that are free.
    pub available: u64,
    /// Bytes that its data take.
    pub used: u64,
    /// Bytes of memory that it may take; 0 is not known.
    pub memory_total: u64,
    /// Bytes of memory that it takes.
    pub memory_used: u64,
    /// Whether it has too much to do.
    pub is_busy: bool,
}

/// A region as the scheduler sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegionInfo {
    /// The region.
    pub region: Region,
    /// The store of its leader, if it has one.
    pub leader: Option<StoreId>,
    /// Peers that do not answer their leader.
    pub down: Vec<Peer>,
    /// Peers that lag behind.
    pub pending: Vec<Peer>,
}

/// The feature level of a cluster ([`types::level`]), and who knows what.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FeatureLevels {
    /// The cluster's.
    pub cluster: FeatureLevel,
    /// The newest one that the scheduler knows.
    pub newest: FeatureLevel,
    /// Of each store the newest one that it knows.
    pub stores: Vec<StoreLevel>,
}

/// The newest feature level that a store knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreLevel {
    /// Which store.
    pub id: StoreId,
    /// Where it is.
    pub address: String,
    /// The level.
    pub knows: FeatureLevel,
}

impl Client {
    /// The cluster's feature level.
    ///
    /// # Errors
    /// The scheduler is unreachable, has no store yet, or is older than levels.
    pub async fn feature_levels(&self) -> Result<FeatureLevels> {
        let request = internal::GetFeatureLevelsRequest::default();
        Ok(feature_levels(self.inner.scheduler.get_feature_levels(request).await?))
    }

    /// Raises the cluster's feature level, for good; without a level to the newest one that the scheduler knows.
    ///
    /// # Errors
    /// As [`Client::feature_levels`]; some stores don't know the level.
    pub async fn raise_feature_level(&self, level: Option<FeatureLevel>) -> Result<FeatureLevels> {
        let level = level.map_or(0, |level| level.0);
        let request = internal::RaiseFeatureLevelRequest { cluster_id: 0, level };
        Ok(feature_levels(self.inner.scheduler.raise_feature_level(request).await?))
    }

    /// The members of the scheduler.
    ///
    /// # Errors
    /// None of them answers.
    pub async fn members(&self) -> Result<Vec<MemberInfo>> {
        let request = pdpb::GetMembersRequest::default();
        let answer = self.inner.scheduler.get_members(request).await?;
        let leader = answer.leader.map(|leader| leader.member_id);
        Ok(answer
            .members
            .into_iter()
            .map(|member| MemberInfo {
                is_leader: leader == Some(member.member_id),
                name: member.name,
                id: member.member_id,
                client_urls: member.client_urls,
            })
            .collect())
    }

    /// The ids of those members that have no vote yet: they take nobody's place when that is lost.
    ///
    /// # Errors
    /// None of them answers.
    pub async fn learning_members(&self) -> Result<Vec<u64>> {
        match self.inner.scheduler.introduce().await {
            Ok(answer) => Ok(answer.learners),
            // It knows no members but itself.
            Err(Error::Scheduler { code: Code::Unsupported, .. }) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Sends a member of the scheduler away, for good. If it leads, another one does first.
    ///
    /// # Errors
    /// None of them answers; there is no such member; the others could not go on without it.
    pub async fn remove_member(&self, id: u64) -> Result<()> {
        while_members_change(|| self.inner.scheduler.remove_member(id)).await
    }

    /// Has a member of the scheduler lead: this one, or any other than now.
    ///
    /// # Errors
    /// None of them answers; that member can't lead.
    pub async fn transfer_leader(&self, to: Option<u64>) -> Result<()> {
        while_members_change(|| self.inner.scheduler.transfer_leader(to.unwrap_or(0))).await
    }

    /// The stores that are not gone for good, by id.
    ///
    /// # Errors
    /// The scheduler is unreachable or has no store yet.
    pub async fn stores(&self) -> Result<Vec<StoreInfo>> {
        Ok(self.all_stores().await?.into_iter().map(store).collect())
    }

    /// The program of each store with its version or commit, as the store reports them; may be empty.
    ///
    /// # Errors
    /// The scheduler is unreachable or has no store yet.
    pub async fn store_programs(&self) -> Result<BTreeMap<StoreId, String>> {
        let stores = self.all_stores().await?;
        Ok(stores.into_iter().map(|store| (StoreId(store.id), store.git_hash)).collect())
    }

    async fn all_stores(&self) -> Result<Vec<metapb::Store>> {
        let request = pdpb::GetAllStoresRequest { header: None, exclude_tombstone_stores: true };
        let mut stores = self.inner.scheduler.get_all_stores(request).await?.stores;
        stores.retain(|store| store.state() != metapb::StoreState::Tombstone);
        stores.sort_by_key(|store| store.id);
        Ok(stores)
    }

    /// Asks all stores at once whether they are there, and says of those that do not answer why not.
    pub async fn unreached(&self, stores: &[StoreInfo]) -> BTreeMap<StoreId, String> {
        let dialled =
            stores.iter().map(async |store| Some((store.id, self.refusal(&store.address).await?)));
        join_all(dialled).await.into_iter().flatten().collect()
    }

    /// The same for members of the scheduler, by their ids.
    pub async fn unreached_members(&self, members: &[MemberInfo]) -> BTreeMap<u64, String> {
        if let [_] = members {
            // It has just said so itself, whatever address it has for others.
            return BTreeMap::new();
        }
        let dialled = members.iter().map(async |member| {
            let url = member.client_urls.first()?;
            Some((member.id, self.refusal(url).await?))
        });
        join_all(dialled).await.into_iter().flatten().collect()
    }

    /// Why nobody answers at `address`; `None` if somebody does. The system takes connections for a program that stands still,
    /// so the program is asked something.
    async fn refusal(&self, address: &str) -> Option<String> {
        let scheduler = &self.inner.scheduler;
        let within = scheduler.timeout();
        let way = match dial::Way::to(address, within, scheduler.security()) {
            Ok(way) => way,
            Err(error) => return Some(error.to_string()),
        };
        let mut why = match way.connect().await {
            Ok(channel) => dial::greet(channel, within).await.err()?,
            Err(error) => dial::innermost(&error),
        };
        why.truncate(why.find(" (os error").unwrap_or(why.len()));
        Some(wire::coded(&why).1)
    }

    /// What a store last reported of itself.
    ///
    /// # Errors
    /// The scheduler is unreachable or does not know the store.
    pub async fn store_stats(&self, store: StoreId) -> Result<StoreStats> {
        let request = pdpb::GetStoreRequest { header: None, store_id: store.0 };
        let answer = self.inner.scheduler.get_store(request).await?;
        let stats = answer.stats.unwrap_or_default();
        Ok(StoreStats {
            capacity: stats.capacity,
            available: stats.available,
            used: stats.used_size,
            memory_total: stats.total_memory,
            memory_used: stats.used_memory,
            is_busy: stats.is_busy,
        })
    }

    /// Asks that regions begin at `keys` (stored keys), and waits a moment for it. Returns how much of it is done, in
    /// percent: the rest goes on, and who waits for it asks again.
    ///
    /// # Errors
    /// The scheduler is unreachable or has no store yet.
    pub async fn split_regions(&self, keys: &[Bytes]) -> Result<u64> {
        let request = pdpb::SplitRegionsRequest {
            header: None,
            split_keys: keys.to_vec(),
            retry_limit: SPLIT_LOOKS,
        };
        let answer = self.inner.scheduler.split_regions(request).await?;
        Ok(answer.finished_percentage)
    }

    /// Up to `limit` regions that have a key in common with `range` (stored keys), in order.
    ///
    /// # Errors
    /// The scheduler is unreachable or has no store yet.
    pub async fn regions(&self, range: KeyRange, limit: usize) -> Result<Vec<RegionInfo>> {
        let request = pdpb::ScanRegionsRequest {
            header: None,
            start_key: range.start,
            limit: i32::try_from(limit).unwrap_or(i32::MAX),
            end_key: range.end,
        };
        let answer = self.inner.scheduler.scan_regions(request).await?;
        if answer.regions.is_empty() {
            // An older server fills only the two other lists.
            let leaders = answer.leaders.into_iter().map(Some).chain(std::iter::repeat(None));
            let pair = |(region, leader): (metapb::Region, Option<metapb::Peer>)| RegionInfo {
                region: wire::region(region),
                leader: wire::leader(leader.as_ref()),
                down: Vec::new(),
                pending: Vec::new(),
            };
            return Ok(answer.region_metas.into_iter().zip(leaders).map(pair).collect());
        }
        Ok(answer.regions.into_iter().map(region).collect())
    }

    /// The region of a user key of that layout; `None` if the scheduler knows none.
    ///
    /// # Errors
    /// The scheduler is unreachable or has no store yet.
    pub async fn region_of(
        &self,
        layout: KeyLayout,
        key: impl Into<Bytes>,
    ) -> Result<Option<RegionInfo>> {
        let key = layout.region_key(&layout.request_key(key.into()));
        Ok(match self.inner.scheduler.route(Question::RegionOf(key)).await? {
            Route::Region { region, leader } => {
                Some(RegionInfo { region, leader, down: Vec::new(), pending: Vec::new() })
            }
            Route::NoRegion | Route::Store { .. } | Route::NoStore(_) => None,
        })
    }

    /// How many replicas a region should have.
    ///
    /// # Errors
    /// The scheduler is unreachable or has no store yet.
    pub async fn max_peer_count(&self) -> Result<usize> {
        let request = pdpb::GetClusterConfigRequest::default();
        let answer = self.inner.scheduler.get_cluster_config(request).await?;
        Ok(answer.cluster.map_or(1, |cluster| cluster.max_peer_count.max(1) as usize))
    }
}

/// Asks for a change of the scheduler's members until no other change is in its way, within [`MEMBERS_CHANGE_MAX`].
async fn while_members_change<F>(ask: impl Fn() -> F) -> Result<()>
where
    F: Future<Output = Result<internal::MemberDone>>,
{
    let began = tokio::time::Instant::now();
    loop {
        match ask().await {
            Err(Error::Scheduler { code: Code::ServerIsBusy, .. })
                if began.elapsed() < MEMBERS_CHANGE_MAX =>
            {
                tokio::time::sleep(MEMBERS_CHANGE_MAX / 50).await;
            }
            answer => return answer.map(drop),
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
