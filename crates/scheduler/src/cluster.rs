//! The scheduler's metadata about stores, regions and cluster settings, and the validation of
//! updates to this metadata.
//!
//! Each store reports its own metadata, and each region is reported by its leader. Heartbeats can
//! be reordered. A region heartbeat is therefore rejected if a cached region in the same key range
//! has a newer epoch.
//!
//! This file only validates. Accepted updates become records, which `scheduler.rs` applies to the
//! state. Scheduling decisions are made in `checker/` and `balance/`, based on a [`ClusterView`].

mod history;
mod level;
mod region_multiset;
mod region_tree;
mod split;
mod traffic;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use types::{
    Bytes, FeatureLevel, Incarnation, KeyMode, KeyRange, PeerId, Region, RegionEpoch, RegionId,
    StoreId, TimeStamp, key, marks::mutant,
};

use crate::{
    Error, Now, Result, ScheduleConfig, SplitThresholds, Store, StoreInfo, StoreState, StoreStats,
    rules::RegionLabels,
    stores::{EvictionProgress, Evictions, Health, Symptoms, TokenPoll},
};
pub(crate) use history::History;
pub use level::Levels;
pub use region_tree::{RegionInfo, StoreRegions};
pub(crate) use region_tree::{RegionTree, StoreRole, is_joint};
pub use split::SplitIds;
pub use traffic::{Direction, HotRegion, Rate, Traffic};
pub(crate) use traffic::{HOT, Heat, Meters};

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
    /// Whether a store has requested API mode v1 and is about to join. This flag is not persisted,
    /// because older binaries could not decode a record for it. Losing the flag is harmless,
    /// because the store's API mode is checked again when the store joins.
    pub(crate) is_v1_reserved: bool,
    /// The cluster's feature level, which determines the formats that nodes may write.
    pub(crate) level: FeatureLevel,
    /// The feature level at which the cluster was created, if it was recorded.
    pub(crate) initial_level: Option<FeatureLevel>,
    pub(crate) config: ClusterConfig,
    /// The key mode (raw or transactional) pinned by the first write.
    pub(crate) key_mode: Option<KeyMode>,
    pub(crate) stores: BTreeMap<StoreId, KnownStore>,
    /// The IDs of purged tombstone stores. They are kept so that no store can register with them
    /// again.
    pub(crate) purged: BTreeSet<StoreId>,
    pub(crate) evictions: Evictions,
    pub(crate) regions: RegionTree,
    pub(crate) meters: Meters,
    pub(crate) history: History,
    pub(crate) labels: RegionLabels,
    /// The time of the first tick after startup. Not persisted.
    pub(crate) started_at: Option<Duration>,
}

/// A registered store's metadata and heartbeat state. The store's region counts are kept in the
/// region tree.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownStore {
    pub(crate) store: Store,
    pub(crate) stats: Option<StoreStats>,
    pub(crate) last_heartbeat: Option<Now>,
    /// The last resolved timestamp that the store reported since the scheduler started, or zero if
    /// none.
    pub(crate) resolved_ts: TimeStamp,
    /// The time from which liveness timeouts are measured. This is the time of the last heartbeat
    /// or, before the first heartbeat, the time when this scheduler first saw the store.
    pub(crate) last_seen: Option<Duration>,
    /// The highest supported feature level that the store reported since the scheduler started.
    pub(crate) supported_level: FeatureLevel,
    /// The split thresholds that the store reported since the scheduler started.
    pub(crate) split_thresholds: Option<SplitThresholds>,
    /// The latest incarnation of the store's data directory, or `None` if the store has never
    /// reported an incarnation.
    pub(crate) incarnation: Option<Incarnation>,
    /// Whether the store's region heartbeat stream has closed since the last store heartbeat (see
    /// [`Scheduler::store_stream_closed`](crate::Scheduler::store_stream_closed)).
    pub(crate) is_stream_closed: bool,
    pub(crate) symptoms: Symptoms,
    pub(crate) eviction: EvictionProgress,
    /// The total weight of the store's regions when it last reported its free space.
    pub(crate) weight_at_heartbeat: i64,
    /// When the store last reported so little free space that replicas had to leave.
    pub(crate) short_of_space_at: Option<Duration>,
    /// Since when the store has been at its limit of pending peers.
    pub(crate) pending_since: Option<Duration>,
    /// The store's last poll for the fencing token of a standby.
    pub(crate) token_poll: Option<TokenPoll>,
}

/// Whether the address in a store's registration has been verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressClaim {
    /// The store responded to a probe at the address, so no other store is running there.
    Verified,
    /// The address has not been verified by a probe.
    Unverified,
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

    /// Validates a store registration and returns the stores to update. These are `store` itself
    /// and any other store that was registered at the same address and must change state. Returns
    /// no stores if nothing changes.
    pub(crate) fn check_put_store(
        &self,
        store: Store,
        health: &Health<'_>,
        claim: AddressClaim,
    ) -> Result<Vec<Store>> {
        self.check_bootstrapped()?;
        check_store_id(&store)?;
        let known = self.stores.get(&store.id).map(|known| &known.store);
        if health.state(store.id) == Some(StoreState::Tombstone) {
            return Err(Error::StoreTombstone { id: store.id });
        }

        let mut changed = Vec::new();
        let mut is_disk_restored = false;
        let others =
            self.stores.values().map(|known| &known.store).filter(|other| other.id != store.id);
        for other in others.filter(|other| other.state != StoreState::Tombstone) {
            // Two stores may be swapping addresses. If a known store has moved to this address, the
            // previous holder may come back at another address. Leave the previous holder
            // unchanged, even if it has no regions.
            let has_moved = known.is_some_and(|known| known.address != store.address);
            if other.address != store.address || (has_moved && claim == AddressClaim::Verified) {
                continue;
            }

            // The other store has the same address. This happens when a machine loses its disk and
            // comes back with a new store ID.
            let has_no_regions = self.regions.store_counts(other.id).regions == 0;
            let is_empty = has_no_regions && health.is_heartbeat_overdue(other.id);
            let is_stand_in = claim == AddressClaim::Verified
                && known.is_some_and(|known| self.is_stand_in_for(other, known));
            is_disk_restored |= is_stand_in;
            let state = match claim {
                // The previous holder has no data to lose, so remove it immediately.
                _ if is_empty => StoreState::Tombstone,
                // The registering store is already known, so its disk is not a replacement for the
                // previous holder's. The previous holder may come back at another address.
                AddressClaim::Verified if known.is_some() && !is_stand_in => continue,
                // The previous holder's disk was replaced. Move its replicas now instead of waiting
                // until it is declared down.
                AddressClaim::Verified => StoreState::Offline,
                AddressClaim::Unverified => {
                    return Err(Error::AddressTaken { address: store.address, owner: other.id });
                }
            };

            if other.state != state {
                changed.push(Store { state, ..other.clone() });
            }
        }

        // A restarting store always reports itself as up. Keep the recorded state instead, because
        // the store may be in the process of being decommissioned.
        //
        // There is one exception. If a machine was started without its disk, a newer, empty store
        // took over the address and this store was marked offline. The disk is now back, so this
        // store returns to the state that it reports.
        let state = match known {
            Some(known) if !is_disk_restored => known.state,
            _ => store.state,
        };
        let store = Store { state, ..store };
        if known != Some(&store) {
            changed.push(store);
        }
        Ok(changed)
    }

    /// Returns whether `other` has run in place of `store`, which is registered at the same address.
    fn is_stand_in_for(&self, other: &Store, store: &Store) -> bool {
        // If `store` has started later, it has moved here, and `other` is about to move elsewhere.
        let has_displaced = store.state == StoreState::Offline
            && other.state == StoreState::Up
            && other.start_timestamp >= store.start_timestamp;
        has_displaced || (other.id > store.id && self.regions.store_counts(other.id).regions == 0)
    }

    /// Returns the health of stores and peers at time `now`.
    pub(crate) fn health<'a>(&'a self, config: &'a ScheduleConfig, now: Duration) -> Health<'a> {
        let started_at = self.started_at.unwrap_or(now);
        let Cluster { stores, purged, evictions, .. } = self;
        Health { stores, purged, evictions, started_at, config, now }
    }

    /// Returns the store that sent a request, or an error if it is unknown or a tombstone.
    pub(crate) fn check_reporting_store(&mut self, id: StoreId) -> Result<&mut KnownStore> {
        self.check_bootstrapped()?;
        if self.purged.contains(&id) {
            return Err(Error::StoreTombstone { id });
        }
        let known = self.stores.get_mut(&id).ok_or(Error::StoreNotFound { id })?;
        if known.store.state == StoreState::Tombstone {
            return Err(Error::StoreTombstone { id });
        }
        Ok(known)
    }

    /// Validates a region heartbeat, rejecting stale ones, and returns what it changes.
    pub(crate) fn check_region_heartbeat(&mut self, report: &RegionInfo) -> Result<RegionUpdate> {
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

    pub(crate) fn store_info(&self, known: &KnownStore) -> StoreInfo {
        StoreInfo {
            store: known.store.clone(),
            stats: known.stats.clone(),
            last_heartbeat: known.last_heartbeat,
            resolved_ts: known.resolved_ts,
            is_stream_closed: known.is_stream_closed,
            regions: self.regions.store_counts(known.store.id),
            faults: Vec::new(),
        }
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

fn check_store_id(store: &Store) -> Result<()> {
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
