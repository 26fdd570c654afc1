//! What we believe of the cluster: its stores, its regions, its settings. And whom we believe.
//!
//! A store speaks for itself; the leader of a region speaks for the region. Reports overtake each other, so a region's
//! report counts only if its epoch is not older than what is known about the same keys.
//!
//! This file only judges. What is accepted becomes a record, and the record changes the state (`scheduler.rs`). What
//! is to be done about it is decided elsewhere (`checker/`, `balance/`), from a [`Picture`].

mod bag;
mod health;
mod location;
mod picture;
mod region_tree;
mod store;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::{
    Bytes, FeatureLevel, Incarnation, KeyMode, KeyRange, PeerId, Region, RegionEpoch, RegionId,
    StoreId, TimeStamp, key, marks::mutant,
};

pub(crate) use health::{Health, Liveness, is_pending};
pub(crate) use picture::{Load, Picture};
pub(crate) use region_tree::{Part, RegionTree, is_joint};
pub use region_tree::{RegionInfo, StoreRegions};
pub use store::{Store, StoreFilter, StoreInfo, StoreState, StoreStats};

use crate::{Error, Now, Result, ScheduleConfig};

/// Settings of the whole cluster that clients may read and change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// How many peers a region should have.
    pub max_peer_count: u32,
}

impl Default for ClusterConfig {
    fn default() -> ClusterConfig {
        ClusterConfig { max_peer_count: 3 }
    }
}

/// What we believe of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cluster {
    /// Whether the first store has joined.
    pub(crate) bootstrapped: bool,
    /// A store has asked for API mode v1 and is about to join. Not recorded: older binaries could not read such a record, and
    /// the store's mode is checked again when it joins.
    pub(crate) is_v1_reserved: bool,
    /// What its programs may write.
    pub(crate) level: FeatureLevel,
    pub(crate) config: ClusterConfig,
    /// What kind of data the first write made it hold.
    pub(crate) key_mode: Option<KeyMode>,
    pub(crate) stores: BTreeMap<StoreId, KnownStore>,
    /// Stores that are gone for good and of which nothing but the id is kept. Ids are never used again.
    pub(crate) forgotten: BTreeSet<StoreId>,
    pub(crate) regions: RegionTree,
    /// When this scheduler was told the time first. Not recorded.
    pub(crate) began: Option<Duration>,
}

/// A store, without what the regions say about it.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownStore {
    pub(crate) store: Store,
    pub(crate) stats: Option<StoreStats>,
    pub(crate) last_heartbeat: Option<Now>,
    /// Up to where it has said to know all commits, since this scheduler was started; zero: it has not.
    pub(crate) resolved_ts: TimeStamp,
    /// From when on its silence counts: its last heartbeat, or when this scheduler first knew it.
    pub(crate) heard: Option<Duration>,
    /// The newest feature level that it has said to know since this scheduler was started.
    pub(crate) knows: FeatureLevel,
    /// That of its newest data. `None`: it has never said any.
    pub(crate) incarnation: Option<Incarnation>,
    /// It has hung up since its last heartbeat ([`Scheduler::store_hung_up`](crate::Scheduler::store_hung_up)).
    pub(crate) has_hung_up: bool,
}

/// What an address in a store's registration is worth.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    /// The store answers there, so nobody else does.
    Proven,
    /// It says so.
    Unproven,
}

/// What is new in a region's report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum News {
    Nothing,
    /// Sizes, flows, pending and down peers: the next report brings them again.
    Statistics,
    /// Its leader, which clients want to know at once after a restart.
    Leader,
    /// Its range, epoch or peers.
    Region,
}

impl Cluster {
    pub(crate) fn check_bootstrapped(&self) -> Result<()> {
        if self.bootstrapped { Ok(()) } else { Err(Error::NotBootstrapped) }
    }

    /// Whether `store` and `regions` can be the first. No regions: the store will report them.
    pub(crate) fn check_bootstrap(&self, store: &Store, regions: &[Region]) -> Result<()> {
        if self.bootstrapped {
            return Err(Error::AlreadyBootstrapped);
        }
        check_store_id(store)?;
        let mut ids = BTreeSet::new();
        let mut peers = BTreeSet::new();
        let mut end_so_far: Option<Bytes> = None;
        for region in regions {
            check_region(region)?;
            let [peer] = region.peers[..] else {
                return Err(Error::invalid(format!(
                    "region {} must have one peer at first",
                    region.id
                )));
            };
            if peer.store_id != store.id {
                return Err(Error::invalid(format!(
                    "region {} is not on store {}",
                    region.id, store.id
                )));
            }
            if !ids.insert(region.id) || !peers.insert(peer.id) {
                return Err(Error::invalid(format!(
                    "region {} or its peer has the id of another",
                    region.id
                )));
            }
            let begins_there = match &end_so_far {
                None => region.range.start.is_empty(),
                Some(end) => !end.is_empty() && region.range.start == end,
            };
            if !begins_there {
                return Err(Error::invalid(format!(
                    "region {} does not begin where the one before ends",
                    region.id
                )));
            }
            end_so_far = Some(region.range.end.clone());
        }
        match end_so_far {
            Some(end) if !end.is_empty() => {
                Err(Error::invalid("the regions do not reach the end of the keys"))
            }
            _ => Ok(()),
        }
    }

    /// What changes when `store` registers: itself, and a store that it takes the place of. Nothing changes if all of
    /// that is known.
    pub(crate) fn check_put_store(
        &self,
        store: Store,
        health: &Health<'_>,
        claim: Claim,
    ) -> Result<Vec<Store>> {
        self.check_bootstrapped()?;
        check_store_id(&store)?;
        let known = self.stores.get(&store.id).map(|known| &known.store);
        if health.state(store.id) == Some(StoreState::Tombstone) {
            return Err(Error::StoreTombstone { id: store.id });
        }
        let (mut changed, mut was_only_away) = (Vec::new(), false);
        let others =
            self.stores.values().map(|known| &known.store).filter(|other| other.id != store.id);
        for other in others.filter(|other| other.state != StoreState::Tombstone) {
            // Stores may swap addresses, so the previous holder may come back elsewhere, even if it holds no region.
            let has_moved = known.is_some_and(|known| known.address != store.address);
            if other.address != store.address || (has_moved && claim == Claim::Proven) {
                continue;
            }
            // A machine that lost its disk comes back with a new id.
            let holds_nothing = self.regions.of_store(other.id).regions == 0;
            let is_empty = holds_nothing && health.is_silent(other.id);
            was_only_away |= claim == Claim::Proven && holds_nothing && store.id < other.id;
            let state = match claim {
                // Of what was there nothing is missing.
                _ if is_empty => StoreState::Tombstone,
                // A store that has only moved says nothing about the one that was there: that may come back elsewhere.
                Claim::Proven if known.is_some() => continue,
                // Its replicas need not be waited for any longer.
                Claim::Proven => StoreState::Offline,
                Claim::Unproven => {
                    return Err(Error::AddressTaken { address: store.address, owner: other.id });
                }
            };
            if other.state != state {
                changed.push(Store { state, ..other.clone() });
            }
        }
        // A store that starts again says "up", and does not know that somebody is sending it away. That is over if it was for a
        // newcomer at its address who has got nothing since: the machine was started without its disk, and has it again.
        let state = match known {
            Some(known) if !was_only_away => known.state,
            _ => store.state,
        };
        let store = Store { state, ..store };
        if known != Some(&store) {
            changed.push(store);
        }
        Ok(changed)
    }

    /// How stores and peers are at `now`.
    pub(crate) fn health<'a>(&'a self, config: &'a ScheduleConfig, now: Duration) -> Health<'a> {
        let began = self.began.unwrap_or(now);
        Health { stores: &self.stores, forgotten: &self.forgotten, began, config, now }
    }

    /// The store, if it may report anything.
    pub(crate) fn check_reporting_store(&mut self, id: StoreId) -> Result<&mut KnownStore> {
        self.check_bootstrapped()?;
        if self.forgotten.contains(&id) {
            return Err(Error::StoreTombstone { id });
        }
        let known = self.stores.get_mut(&id).ok_or(Error::StoreNotFound { id })?;
        if known.store.state == StoreState::Tombstone {
            return Err(Error::StoreTombstone { id });
        }
        Ok(known)
    }

    /// Whether to believe a region's report, and what is new in it.
    pub(crate) fn check_region_heartbeat(&mut self, report: &RegionInfo) -> Result<News> {
        self.check_bootstrapped()?;
        let region = &report.region;
        check_region(region)?;
        if let Some(leader) = &report.leader {
            self.check_reporting_store(leader.store_id)?;
        }
        let stale = |known: &Region| Error::StaleRegion {
            region: region.id,
            epoch: region.epoch,
            known_region: known.id,
            known: known.epoch,
        };
        let (known, reported_at) = self.regions.get_with_time(region.id).unzip();
        if let Some(known) = known
            && is_behind(region.epoch, known.region.epoch)
            && !mutant!("stale_reports_are_believed")
        {
            return Err(stale(&known.region));
        }
        // Nothing of the region has changed since, but another has led it.
        if let Some(known) = known
            && region.epoch == known.region.epoch
            && (1..known.term).contains(&report.term)
        {
            return Err(stale(&known.region));
        }
        if known.is_none_or(|known| known.region.range != region.range) {
            for other in
                self.regions.overlapping(&region.range).filter(|other| other.region.id != region.id)
            {
                if is_overtaken(region.epoch, other.region.epoch)
                    && !mutant!("stale_reports_replace_others")
                {
                    return Err(stale(&other.region));
                }
            }
        }
        Ok(match known {
            Some(known) if **known == *report && reported_at.flatten().is_some() => News::Nothing,
            Some(known) if known.region != *region => News::Region,
            Some(known) if known.leader != report.leader => News::Leader,
            Some(_) => News::Statistics,
            None => News::Region,
        })
    }

    pub(crate) fn store_info(&self, known: &KnownStore) -> StoreInfo {
        StoreInfo {
            store: known.store.clone(),
            stats: known.stats.clone(),
            last_heartbeat: known.last_heartbeat,
            resolved_ts: known.resolved_ts,
            has_hung_up: known.has_hung_up,
            regions: self.regions.of_store(known.store.id),
        }
    }
}

/// Whether the same region has been further already.
pub(crate) fn is_behind(epoch: RegionEpoch, known: RegionEpoch) -> bool {
    epoch.version < known.version || epoch.conf_ver < known.conf_ver
}

/// Whether another region has taken these keys since.
///
/// Keys change hands by splits and merges only, which raise the version above that of all who take part. Membership
/// counts within one region: after a merge the heir may have fewer changes behind it than the region that it swallowed,
/// and must be believed all the same.
fn is_overtaken(epoch: RegionEpoch, other: RegionEpoch) -> bool {
    (epoch.version, epoch.conf_ver) < (other.version, other.conf_ver)
}

fn check_store_id(store: &Store) -> Result<()> {
    if store.id.is_none() { Err(Error::invalid("invalid zero store id")) } else { Ok(()) }
}

fn check_region(region: &Region) -> Result<()> {
    let KeyRange { start, end } = &region.range;
    if region.id == RegionId(0) {
        return Err(Error::invalid("invalid zero region id"));
    }
    if region.range.is_empty() {
        let (start, end) = (key::display(start), key::display(end));
        return Err(Error::invalid(format!("region {} has no keys: [{start}, {end})", region.id)));
    }
    if region.peers.is_empty() {
        return Err(Error::invalid(format!("region {} has no peers", region.id)));
    }
    if region.peers.iter().any(|peer| peer.id == PeerId(0) || peer.store_id == StoreId(0)) {
        return Err(Error::invalid(format!("region {} has a peer with a zero id", region.id)));
    }
    Ok(())
}
