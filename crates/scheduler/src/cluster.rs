//! The regions and the cluster-wide modes, which all components read.
//!
//! Each region is reported by its leader, and heartbeats can be reordered. A region heartbeat is
//! therefore rejected if a cached region in the same key range has a newer epoch.

mod history;
mod level;
mod region_multiset;
mod region_tree;
mod split;
mod traffic;

use std::{collections::BTreeSet, time::Duration};

use types::{
    ApiMode, Bytes, ClusterId, FeatureLevel, KeyMode, KeyRange, PeerId, Region, RegionEpoch,
    RegionId, StoreId, key, marks::mutant,
};

use crate::{Error, Record, Result, Store, stores::Stores};
pub(crate) use history::History;
pub use level::Levels;
pub use region_tree::{RegionInfo, StoreRegions};
pub(crate) use region_tree::{RegionTree, StoreRole, is_joint};
pub use split::SplitIds;
pub use traffic::{Direction, HotRegion, Rate, Traffic};
pub(crate) use traffic::{HOT, Heat, Meters, WARM};

/// Cluster-wide settings that clients can read and change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterConfig {
    /// The desired number of replicas per region (PD's `max-replicas`).
    pub max_peer_count: u32,
}

impl Default for ClusterConfig {
    fn default() -> ClusterConfig {
        ClusterConfig { max_peer_count: 3 }
    }
}

/// The scheduler's metadata about the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cluster {
    /// Whether the first store has bootstrapped the cluster.
    pub(crate) bootstrapped: bool,
    pub(crate) api_mode: ApiMode,
    /// Whether a store has requested API mode v1 and is about to join. This flag is not persisted.
    /// Losing it is harmless, because the store's API mode is checked again when the store joins.
    pub(crate) is_v1_reserved: bool,
    /// The cluster's feature level, which determines the formats that nodes may write.
    pub(crate) level: FeatureLevel,
    /// The feature level at which the cluster was created, if it was recorded. tinykv 0.5.0 needs it
    /// after a rollback, and otherwise only the migration reads it.
    pub(crate) initial_level: Option<FeatureLevel>,
    pub(crate) config: ClusterConfig,
    /// The key mode (raw or transactional) pinned by the first write.
    pub(crate) key_mode: Option<KeyMode>,
    pub(crate) regions: RegionTree,
    pub(crate) meters: Meters,
    pub(crate) history: History,
    /// The time of the first tick after startup. Not persisted.
    pub(crate) started_at: Option<Duration>,
}

/// The most significant change in a region heartbeat. Variants are ordered by increasing
/// significance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RegionUpdate {
    Unchanged,
    /// Only sizes, traffic, or pending and down peers changed. These are not persisted, since every
    /// heartbeat repeats them.
    Statistics,
    /// The leader changed. This is persisted so that clients can be routed immediately after a
    /// restart.
    Leader,
    /// The key range, epoch or peers changed.
    Region,
}

impl Cluster {
    pub(crate) fn check_bootstrapped(&self) -> Result<()> {
        if self.bootstrapped { Ok(()) } else { Err(Error::NotBootstrapped) }
    }

    /// Validates a bootstrap request. `regions` may be empty, in which case the store reports them
    /// in heartbeats.
    pub(crate) fn check_bootstrap(&self, store: &Store, regions: &[Region]) -> Result<()> {
        if self.bootstrapped {
            return Err(Error::AlreadyBootstrapped);
        }
        check_store_id(store)?;

        let mut ids = BTreeSet::new();
        let mut peers = BTreeSet::new();
        let mut previous_end: Option<Bytes> = None;
        for region in regions {
            check_region(region)?;
            let [peer] = region.peers[..] else {
                return Err(Error::invalid(format!(
                    "cannot bootstrap: region {} must have exactly one peer",
                    region.id
                )));
            };
            if peer.store_id != store.id {
                return Err(Error::invalid(format!(
                    "cannot bootstrap: the peer of region {} is not on store {}",
                    region.id, store.id
                )));
            }
            if !ids.insert(region.id) || !peers.insert(peer.id) {
                return Err(Error::invalid(format!(
                    "cannot bootstrap: region {} has a duplicate region id or peer id",
                    region.id
                )));
            }

            let is_contiguous = match &previous_end {
                None => region.range.start.is_empty(),
                Some(end) => !end.is_empty() && region.range.start == end,
            };
            if !is_contiguous {
                return Err(Error::invalid(format!(
                    "cannot bootstrap: region {} leaves a gap or overlaps the previous region",
                    region.id
                )));
            }
            previous_end = Some(region.range.end.clone());
        }

        match previous_end {
            Some(end) if !end.is_empty() => Err(Error::invalid(format!(
                "cannot bootstrap: the regions of store {} do not cover the end of the key range",
                store.id
            ))),
            _ => Ok(()),
        }
    }

    /// Validates a region heartbeat, rejecting stale ones, and returns what it changes.
    pub(crate) fn check_region_heartbeat(
        &self,
        stores: &Stores,
        report: &RegionInfo,
    ) -> Result<RegionUpdate> {
        self.check_bootstrapped()?;
        let region = &report.region;
        check_region(region)?;
        if let Some(leader) = &report.leader {
            stores.check_reporting(self, leader.store_id)?;
        }

        let stale = |known: &Region| Error::StaleRegion {
            region: region.id,
            epoch: region.epoch,
            known_region: known.id,
            known_epoch: known.epoch,
        };
        let (known, reported_at) = self.regions.get_with_time(region.id).unzip();
        if let Some(known) = known
            && is_stale_epoch(region.epoch, known.region.epoch)
            && !mutant!("stale_heartbeat_is_accepted")
        {
            return Err(stale(&known.region));
        }

        // Reject a heartbeat that has the same epoch but comes from the leader of an earlier term.
        if let Some(known) = known
            && region.epoch == known.region.epoch
            && (1..known.term).contains(&report.term)
        {
            return Err(stale(&known.region));
        }

        // A region that is new or has a new range must not take keys from a newer region.
        if known.is_none_or(|known| known.region.range != region.range) {
            for other in self.regions.overlapping(&region.range) {
                if other.region.id != region.id
                    && is_superseded(region.epoch, other.region.epoch)
                    && !mutant!("stale_heartbeat_replaces_overlaps")
                {
                    return Err(stale(&other.region));
                }
            }
            if let Some(newer) = self.history.newer_than(region)
                && !mutant!("stale_heartbeat_replaces_overlaps")
            {
                return Err(stale(newer));
            }
        }

        Ok(match known {
            Some(known) if **known == *report && reported_at.flatten().is_some() => {
                RegionUpdate::Unchanged
            }
            Some(known) if known.region != *region => RegionUpdate::Region,
            Some(known) if known.leader != report.leader => RegionUpdate::Leader,
            Some(_) => RegionUpdate::Statistics,
            None => RegionUpdate::Region,
        })
    }

    /// Applies a record about regions or modes. Rejects one that a correct scheduler would never
    /// write.
    pub(crate) fn apply(&mut self, record: &Record) -> Result<(), String> {
        match record {
            Record::ApiModeChosen(_) if self.bootstrapped => {
                return Err("API mode changed after bootstrap".into());
            }
            Record::ApiModeChosen(mode) => self.api_mode = *mode,
            Record::Bootstrapped => self.bootstrapped = true,
            Record::RegionPut { region, .. } if region.range.is_empty() => {
                return Err(format!("region {} has an empty key range", region.id));
            }
            Record::RegionPut { region, leader } => {
                self.observe_evictions(region);
                let region = region.clone();
                let leader = *leader;
                let info = RegionInfo { region, leader, ..RegionInfo::default() };
                self.regions.put(info, None);
            }
            Record::ConfigPut(config) => self.config = *config,
            Record::LevelRaised(level) if *level <= self.level => {
                return Err("feature level did not increase".into());
            }
            Record::LevelRaised(level) => self.level = *level,
            Record::InitialLevel(level) => self.initial_level = Some(*level),
            Record::KeyModePinned(_) if self.key_mode.is_some() => {
                return Err("key mode was pinned twice".into());
            }
            Record::KeyModePinned(mode) => self.key_mode = Some(*mode),
            Record::KeyModeReleased => self.key_mode = None,
            _ => unreachable!("the record belongs to another component"),
        }
        Ok(())
    }

    /// Returns the records that reproduce the persistent state, except for the regions.
    pub(crate) fn snapshot(&self, cluster_id: ClusterId) -> Vec<Record> {
        let Cluster { bootstrapped, level, config, key_mode, .. } = self;
        let mut records = vec![Record::Created { cluster_id, api_mode: self.api_mode }];
        if *bootstrapped {
            records.push(Record::Bootstrapped);
        }
        if *level > FeatureLevel::default() {
            records.push(Record::LevelRaised(*level));
        }
        records.extend(self.initial_level.map(Record::InitialLevel));
        if *config != ClusterConfig::default() {
            records.push(Record::ConfigPut(*config));
        }
        records.extend(key_mode.map(Record::KeyModePinned));
        records
    }
}

/// Returns whether `epoch` is older than the `known` epoch of the same region.
pub(crate) fn is_stale_epoch(epoch: RegionEpoch, known: RegionEpoch) -> bool {
    epoch.version < known.version || epoch.conf_ver < known.conf_ver
}

/// Returns whether a region with `epoch` has lost its keys to an overlapping region with epoch
/// `other`.
///
/// Keys move between regions only through splits and merges. Both raise the version above the
/// versions of all regions involved. `conf_ver` only breaks ties, because it is meaningful only
/// within one region. For example, a merge target may have a lower `conf_ver` than the merge
/// source, and must still be accepted.
fn is_superseded(epoch: RegionEpoch, other: RegionEpoch) -> bool {
    (epoch.version, epoch.conf_ver) < (other.version, other.conf_ver)
}

pub(crate) fn check_store_id(store: &Store) -> Result<()> {
    if store.id.is_none() { Err(Error::invalid("invalid zero store id")) } else { Ok(()) }
}

fn check_region(region: &Region) -> Result<()> {
    let KeyRange { start, end } = &region.range;
    if region.id == RegionId(0) {
        return Err(Error::invalid("invalid zero region id"));
    }
    if region.range.is_empty() {
        let start = key::display(start);
        let end = key::display(end);
        return Err(Error::invalid(format!(
            "region {} has an empty key range [{start}, {end})",
            region.id
        )));
    }

    if region.peers.is_empty() {
        return Err(Error::invalid(format!("region {} has no peers", region.id)));
    }
    if region.peers.iter().any(|peer| peer.id == PeerId(0) || peer.store_id == StoreId(0)) {
        return Err(Error::invalid(format!(
            "region {} has a peer with a zero peer id or store id",
            region.id
        )));
    }
    Ok(())
}
