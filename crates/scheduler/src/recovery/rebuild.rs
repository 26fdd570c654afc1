//! Rebuilds a scheduler whose data directory was lost, using the metadata on the stores.
//!
//! Each store knows the cluster ID, its own ID, and the peers of its regions. For each region, the
//! newest epoch wins. If two regions overlap, one of them predates a split, and the region with the
//! higher epoch version wins. IDs resume far above the highest ID that any store has seen.
//! Timestamps resume above any timestamp that a scheduler with a correct clock could have
//! allocated.

use std::collections::{BTreeMap, BTreeSet};

use types::{
    ApiMode, ClusterId, FeatureLevel, KeyRange, Region, ReplicaContents, Seen, StoreId, TimeStamp,
    limits,
};

use super::{Survivor, gaps};
use crate::{ClusterConfig, Now, Record, Scheduler, Store, StoreState};

/// The reason why a scheduler cannot be rebuilt from the stores' reports.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RebuildError {
    /// The list of stores is empty.
    #[error("no stores were queried")]
    NoStores,
    /// The stores belong to different clusters.
    #[error("store {} belongs to cluster {}, but store {} belongs to cluster {}", one.0, one.1, other.0, other.1)]
    SeveralClusters {
        /// The first store and its cluster ID.
        one: (StoreId, ClusterId),
        /// A store with a different cluster ID.
        other: (StoreId, ClusterId),
    },
    /// Two stores have the same ID, so one of them runs on a copy of the other's data directory.
    #[error("two of the queried stores have store id {store}: one is a copy")]
    DuplicateStore {
        /// The duplicate store ID.
        store: StoreId,
    },
    /// None of the stores has a region, so the cluster's data must be on other stores.
    #[error("none of the queried stores has any regions")]
    NoRegions,
    /// The cluster's feature level is too high for this binary.
    #[error("the cluster is at feature level {0}, which needs a newer version of tinykv")]
    LevelTooHigh(FeatureLevel),
}

/// Cluster metadata reconstructed from the stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rebuilt {
    /// The cluster ID.
    pub cluster_id: ClusterId,
    /// The cluster's API mode.
    pub api_mode: ApiMode,
    /// The highest feature level that a store has recorded, but at least the oldest supported one.
    pub level: FeatureLevel,
    /// The queried stores, ordered by ID.
    pub stores: Vec<Store>,
    /// The stores that hold peers of the reconstructed regions but were not queried.
    pub missing: Vec<StoreId>,
    /// The regions in key order.
    pub regions: Vec<Region>,
    /// The key ranges that no region on the queried stores covers.
    pub gaps: Vec<KeyRange>,
    /// The combined high-water marks of the queried stores.
    pub seen: Seen,
}

/// Reconstructs the cluster metadata from the stores' reports.
///
/// # Errors
/// Returns an error if the reports conflict, or contain no stores or no regions.
pub fn rebuild(survivors: &[Survivor]) -> Result<Rebuilt, RebuildError> {
    let first = &survivors.first().ok_or(RebuildError::NoStores)?.inventory;

    let mut stores = BTreeMap::new();
    let mut seen = Seen::default();
    let mut level = FeatureLevel::OLDEST;
    for Survivor { store, inventory } in survivors {
        if inventory.cluster_id != first.cluster_id {
            let store_and_cluster =
                |inventory: &types::Inventory| (inventory.store_id, inventory.cluster_id);
            return Err(RebuildError::SeveralClusters {
                one: store_and_cluster(first),
                other: store_and_cluster(inventory),
            });
        }

        let id = inventory.store_id;
        let store = Store { id, state: StoreState::Up, ..store.clone() };
        if stores.insert(id, store).is_some() {
            return Err(RebuildError::DuplicateStore { store: id });
        }
        seen = seen.and(inventory.seen);
        level = level.max(inventory.level);
    }
    if level > FeatureLevel::NEWEST {
        return Err(RebuildError::LevelTooHigh(level));
    }

    let regions = newest_regions(survivors);
    if regions.is_empty() {
        return Err(RebuildError::NoRegions);
    }
    let mut referenced = BTreeSet::new();
    referenced.extend(regions.iter().flat_map(|region| &region.peers).map(|peer| peer.store_id));
    seen.id = seen.id.max(highest_id(survivors));

    Ok(Rebuilt {
        cluster_id: first.cluster_id,
        api_mode: first.api_mode,
        level,
        missing: referenced.into_iter().filter(|id| !stores.contains_key(id)).collect(),
        stores: stores.into_values().collect(),
        gaps: gaps(regions.iter().map(|region| &region.range)),
        regions,
        seen,
    })
}

impl Rebuilt {
    /// Returns the physical time in milliseconds at which timestamps resume. This time is above all
    /// timestamps that the stores have seen. It is also above any timestamp that the lost scheduler
    /// could have allocated or reserved, provided that its clock agreed with `now`.
    pub fn time_ms(&self, now: Now) -> u64 {
        let seen = self.seen.timestamp.max(self.seen.timestamp_bound);
        let ahead = u64::try_from(limits::TSO_AHEAD_MAX.as_millis()).unwrap_or(u64::MAX);
        (seen.physical_ms() + 1).max(now.wall_ms.saturating_add(ahead))
    }

    /// Builds the scheduler state. Stores that were not queried are registered by ID only. If such
    /// a store comes back, it registers its metadata again. If it does not come back, its replicas
    /// are eventually replaced.
    pub fn into_scheduler(self, now: Now, config: ClusterConfig) -> Scheduler {
        let end_ms = self.time_ms(now);
        let Rebuilt { cluster_id, api_mode, level, stores, missing, regions, seen, .. } = self;
        let mut scheduler = Scheduler::empty(cluster_id, api_mode);
        scheduler.commit(Record::Bootstrapped);
        // The stores do not know the cluster's origin, so it gets the defaults of the oldest one.
        scheduler.migrate();
        scheduler.advance_level(level);
        // The stores do not know the default key mode of DEFAULT either, but a backup may. Below this
        // level, the cluster comes from a release without that default.
        if level >= FeatureLevel::DEADLINES {
            scheduler.adopt_default_key_mode();
        }
        scheduler.skip_lost_revisions(now);
        scheduler.commit(crate::gc::keep_all_versions());
        if config != ClusterConfig::default() {
            scheduler.commit(Record::ConfigPut(config));
        }
        if let Some(mode) = seen.key_mode.filter(|_| api_mode == ApiMode::V1) {
            scheduler.commit(Record::KeyModePinned(mode));
        }

        let missing = missing.into_iter().map(|id| Store { id, ..Store::default() });
        for store in stores.into_iter().chain(missing) {
            scheduler.commit(Record::StorePut(store));
        }
        for region in regions {
            scheduler.commit(Record::RegionPut { region, leader: None });
        }

        let end = seen.id.saturating_add(1 + limits::IDS_SKIPPED);
        scheduler.commit(Record::IdWindow { end });
        scheduler.commit(Record::TsoWindow { end_ms });
        scheduler.record_history_gap_at(TimeStamp::compose(end_ms, 0));
        if seen.safe_point > TimeStamp::ZERO {
            scheduler.commit(Record::GcSafePoint(seen.safe_point));
        }
        scheduler
    }
}

/// Returns the newest non-overlapping regions across all stores, in key order.
fn newest_regions(survivors: &[Survivor]) -> Vec<Region> {
    let replicas = survivors.iter().flat_map(|survivor| &survivor.inventory.replicas);
    let mut regions: Vec<&Region> = replicas
        .filter(|found| found.holds != ReplicaContents::Nothing)
        .map(|found| &found.region)
        .collect();
    regions.sort_by_key(|region| (region.epoch.version, region.epoch.conf_ver));
    let mut tree = crate::cluster::RegionTree::default();
    for region in regions.into_iter().filter(|region| !region.range.is_empty()) {
        let info = crate::RegionInfo { region: region.clone(), ..Default::default() };
        tree.put(info, None);
    }
    tree.iter().map(|info| info.region.clone()).collect()
}

/// Returns the highest store, region or peer ID in the inventories.
fn highest_id(survivors: &[Survivor]) -> u64 {
    let mut highest = 0;
    for Survivor { inventory, .. } in survivors {
        highest = highest.max(inventory.store_id.0);
        for replica in &inventory.replicas {
            highest = highest.max(replica.region.id.0);
            for peer in &replica.region.peers {
                highest = highest.max(peer.id.0).max(peer.store_id.0);
            }
        }
    }
    highest
}

#[cfg(test)]
mod tests {
    use types::{Inventory, KeyMode, Peer, PeerId, PeerRole, RegionEpoch, RegionId, Replica};

    use super::*;

    const NOW: Now = Now { monotonic: std::time::Duration::ZERO, wall_ms: 1_000_000 };

    /// Returns a region with a voter on each of `stores`. A peer's ID is ten times the region ID
    /// plus the store ID.
    fn region(id: u64, (start, end): (&str, &str), epoch: (u64, u64), stores: &[u64]) -> Region {
        let peer = |store: &u64| Peer {
            id: PeerId(id * 10 + store),
            store_id: StoreId(*store),
            role: PeerRole::Voter,
        };
        Region {
            id: RegionId(id),
            range: KeyRange::new(start.to_owned(), end.to_owned()),
            epoch: RegionEpoch { conf_ver: epoch.0, version: epoch.1 },
            peers: stores.iter().map(peer).collect(),
        }
    }

    fn survivor(store: u64, regions: &[Region]) -> Survivor {
        let replica = |region: &Region| Replica {
            region: region.clone(),
            peer: region.peers[0].id,
            ..Replica::default()
        };
        let inventory = Inventory {
            cluster_id: ClusterId(7),
            store_id: StoreId(store),
            replicas: regions.iter().map(replica).collect(),
            ..Inventory::default()
        };
        let address = format!("10.0.0.{store}:20160");
        Survivor { store: Store { address, ..Store::default() }, inventory }
    }

    #[test]
    fn rebuild_picks_newest_regions_and_lists_missing_stores() {
        let old = region(2, ("", ""), (3, 1), &[1, 2, 3]);
        let left = region(2, ("", "m"), (3, 2), &[1, 2, 3]);
        let right = region(50, ("m", ""), (5, 2), &[1, 2, 4]);
        let rebuilt = rebuild(&[
            survivor(2, std::slice::from_ref(&old)),
            survivor(1, &[left.clone(), right.clone()]),
        ])
        .unwrap();
        assert_eq!(rebuilt.regions, [left, right]);
        assert_eq!(rebuilt.missing, [StoreId(3), StoreId(4)]);
        assert_eq!(rebuilt.gaps, []);
        assert_eq!(rebuilt.seen.id, 504);

        let only = rebuild(&[survivor(1, &[region(50, ("m", "p"), (5, 2), &[1])])]).unwrap();
        assert_eq!(only.gaps, [KeyRange::new("", "m"), KeyRange::new("p", "")]);
    }

    #[test]
    fn rebuild_rejects_conflicting_or_empty_reports() {
        let regions = [region(2, ("", ""), (1, 1), &[1])];
        let mut other = survivor(2, &regions);
        other.inventory.cluster_id = ClusterId(8);
        let error_message = |survivors: &[Survivor]| rebuild(survivors).unwrap_err().to_string();
        assert_eq!(
            error_message(&[survivor(1, &regions), other]),
            "store 1 belongs to cluster 7, but store 2 belongs to cluster 8"
        );
        assert!(
            error_message(&[survivor(1, &regions), survivor(1, &[])]).contains("one is a copy")
        );
        assert_eq!(rebuild(&[survivor(1, &[])]), Err(RebuildError::NoRegions));
        assert_eq!(rebuild(&[]), Err(RebuildError::NoStores));
    }

    #[test]
    fn default_keyspace_stays_raw_only_before_the_upgrade_is_finished() {
        for (level, mode) in [(FeatureLevel::OLDEST, None), (FeatureLevel::DEADLINES, Some("txn"))]
        {
            let mut one = survivor(1, &[region(2, ("", ""), (3, 1), &[1])]);
            one.inventory.api_mode = ApiMode::V2;
            one.inventory.level = level;

            let scheduler = rebuild(&[one]).unwrap().into_scheduler(NOW, ClusterConfig::default());
            let keyspace = scheduler.keyspace_by_id(0).unwrap().value;
            assert_eq!(keyspace.config.get("default_key_mode").map(String::as_str), mode);
        }
    }

    #[test]
    fn rebuilt_scheduler_resumes_above_seen_values_after_restart() {
        let mut one = survivor(1, &[region(2, ("", ""), (3, 1), &[1, 2])]);
        one.inventory.level = FeatureLevel(3);
        one.inventory.seen = Seen {
            id: 900,
            timestamp: TimeStamp::compose(5_000_000, 3),
            safe_point: TimeStamp(77),
            key_mode: Some(KeyMode::Txn),
            ..Seen::default()
        };

        let rebuilt = rebuild(&[one]).unwrap();
        let config = ClusterConfig { max_peer_count: 5 };
        let scheduler = rebuilt.into_scheduler(NOW, config);
        let records = scheduler.snapshot();
        let position = scheduler.position();
        let mut scheduler = Scheduler::recover(records, position).unwrap();

        assert_eq!(scheduler.cluster_id(), ClusterId(7));
        assert!(scheduler.is_bootstrapped().value);
        assert_eq!(scheduler.level(), FeatureLevel::OLDEST);
        assert!(!scheduler.keeps_locks_in_memory());
        assert!(scheduler.etcd_revision() >= 1_000_000_000, "lost revisions should be skipped");
        assert!(scheduler.alloc_id(1).unwrap().value.first > 900 + limits::IDS_SKIPPED);
        let intact_since = scheduler.intact_since(&KeyRange::all()).unwrap().value;
        assert!(intact_since > TimeStamp::compose(5_000_000, 3));
        assert!(scheduler.tso(NOW, 1).unwrap().value >= intact_since);
        assert_eq!(scheduler.gc_safe_point().unwrap().value, TimeStamp(77));
        assert_eq!(scheduler.settings()[crate::GC_LIFE_TIME], "0s", "GC should wait for a choice");
        assert_eq!(scheduler.key_mode().unwrap().value, Some(KeyMode::Txn));
        assert_eq!(scheduler.cluster_config().unwrap().value, config);
        let found = scheduler.get_region(b"k").unwrap().value.unwrap();
        assert_eq!(found.region.id, RegionId(2));
        // Store 2 was not queried, but it is registered by ID and can send heartbeats.
        let stats = crate::StoreStats { store_id: StoreId(2), ..Default::default() };
        assert!(scheduler.store_heartbeat(NOW, stats).is_ok());
    }
}
