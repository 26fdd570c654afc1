//! Region heartbeats, splits and queries.

use std::sync::Arc;

use types::{Bytes, KeyRange, PeerId, Region, RegionId, StoreId};

use crate::{
    Direction, DispatchedStep, Error, HotRegion, Record, RegionInfo, Response, Result, Scheduler,
    SplitIds, Traffic, cluster::RegionUpdate,
};

impl Scheduler {
    /// Handles a region heartbeat and returns the operator step that the leader should execute
    /// next, if any. A heartbeat without a leader is accepted and clears the region's leader.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, `StaleRegion` if the heartbeat is outdated, and
    /// `Invalid` if it is malformed. Returns `StoreNotFound` or `StoreTombstone` if the leader's
    /// store is unknown or removed.
    pub fn region_heartbeat(
        &mut self,
        report: RegionInfo,
    ) -> Result<Response<Option<DispatchedStep>>> {
        if self.time.observe_region_ids(&report.region) {
            self.on_stale_log();
        }
        let change = self.cluster.check_region_heartbeat(&self.stores, &report)?;

        let id = report.region.id;
        if change == RegionUpdate::Region {
            self.cluster.observe_split(&report.region, self.schedule.now());
        }
        if change >= RegionUpdate::Leader {
            self.commit(Record::RegionPut { region: report.region.clone(), leader: report.leader });
        }

        // Statistics are kept only in memory.
        self.cluster.meters.on_region_heartbeat(&report, self.schedule.now());
        match change {
            RegionUpdate::Unchanged => self.cluster.regions.touch(id, self.schedule.now()),
            _ => self.cluster.regions.put(report, Some(self.schedule.now())),
        }

        // The response must wait for the log even if nothing changed, because the record of an
        // identical earlier heartbeat may not be durable yet.
        let ack_position = self.depends_on.regions;
        Ok(match self.schedule.dispatch_step(id, &self.cluster, &self.stores) {
            None => Response { value: None, after: ack_position },
            Some((step, after)) => Response { value: Some(step), after: ack_position.max(after) },
        })
    }

    /// Returns the region that contains `key`. The key must be encoded like region boundaries are.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn get_region(&self, key: &[u8]) -> Result<Response<Option<Arc<RegionInfo>>>> {
        self.region_response(self.cluster.regions.find(key).cloned())
    }

    /// Returns the region immediately before the one that contains `key`.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn get_prev_region(&self, key: &[u8]) -> Result<Response<Option<Arc<RegionInfo>>>> {
        self.region_response(self.cluster.regions.find_previous(key).cloned())
    }

    /// Returns the region with the given ID.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn get_region_by_id(&self, id: RegionId) -> Result<Response<Option<Arc<RegionInfo>>>> {
        self.region_response(self.cluster.regions.get(id).cloned())
    }

    /// Returns up to `limit` regions that overlap `range`, in key order. The first region may start
    /// before the range. A limit of 0 means no limit.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn scan_regions(
        &self,
        range: &KeyRange,
        limit: usize,
    ) -> Result<Response<Vec<Arc<RegionInfo>>>> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        let regions = if range.is_empty() {
            Vec::new()
        } else {
            self.cluster.regions.overlapping(range).take(limit).cloned().collect()
        };
        self.region_response(regions)
    }

    /// Returns the number of known regions.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` if the cluster is not bootstrapped.
    pub fn region_count(&self) -> Result<Response<usize>> {
        self.region_response(self.cluster.regions.len())
    }

    /// Allocates the IDs for one new region to be split off `region`.
    ///
    /// # Errors
    /// Returns the same errors as [`ask_batch_split`](Scheduler::ask_batch_split).
    pub fn ask_split(&mut self, region: &Region) -> Result<Response<SplitIds>> {
        let Response { mut value, after } = self.ask_batch_split(region, 1)?;
        Ok(Response {
            value: value.pop().expect("ids for exactly one region were requested"),
            after,
        })
    }

    /// Allocates the IDs for `count` new regions to be split off `region`. The region's leader may
    /// still decide not to split. Unused IDs are never reallocated.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `StaleRegion` if the scheduler has a newer
    /// epoch for the region. Returns `Invalid` if no known region has the same start key, or
    /// `count` is 0 or too large. Returns `Recovering` or `Exhausted` if ID allocation fails.
    pub fn ask_batch_split(
        &mut self,
        region: &Region,
        count: u32,
    ) -> Result<Response<Vec<SplitIds>>> {
        let ids = self.cluster.check_split(region, count)?;
        let Response { value: batch, after } = self.alloc_id(ids)?;
        let mut ids = batch.first..=batch.last;
        let mut id = || ids.next().expect("the id batch should cover all new regions and peers");
        let value = (0..count)
            .map(|_| SplitIds {
                region: RegionId(id()),
                peers: region.peers.iter().map(|_| PeerId(id())).collect(),
            })
            .collect();
        Ok(Response { value, after })
    }

    /// Checks that `keys` are valid region boundaries. The keys must be given in their stored
    /// encoding.
    ///
    /// # Errors
    /// Returns `KeyTooLarge` if a key exceeds the key size limit. Stores reject requests that
    /// contain an oversized key, so a scan could never continue into a region that starts at that
    /// key. Returns `Invalid` for a raw key in a cluster that uses encoded keys, because clients
    /// could not decode the boundary.
    pub fn check_split_keys<'a>(&self, keys: impl IntoIterator<Item = &'a Bytes>) -> Result<()> {
        self.cluster.check_split_keys(keys)
    }

    /// Returns whether any region starts at a key that is not a valid encoded transactional key.
    pub fn has_raw_bounds(&self) -> bool {
        self.cluster.has_raw_bounds()
    }

    /// Records that a region was split in two.
    ///
    /// # Errors
    /// Returns the same errors as [`report_batch_split`](Scheduler::report_batch_split).
    pub fn report_split(&mut self, left: Region, right: Region) -> Result<Response<()>> {
        self.report_batch_split(vec![left, right])
    }

    /// Records that a region was split into `regions`, given in key order. Newer cached regions are
    /// left unchanged. The response is held until the new regions are durable. Once a store has the
    /// response, it can safely tell clients to look the new regions up in the scheduler.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `Invalid` if `regions` is empty or not
    /// contiguous.
    pub fn report_batch_split(&mut self, regions: Vec<Region>) -> Result<Response<()>> {
        for info in self.cluster.split_parts(regions)? {
            match self.cluster.check_region_heartbeat(&self.stores, &info) {
                Ok(RegionUpdate::Region) => {
                    self.cluster.observe_split(&info.region, self.schedule.now());
                    let region = info.region.clone();
                    self.commit(Record::RegionPut { region, leader: info.leader });
                    // Cache the region without a heartbeat time, so that it is not scheduled until
                    // a heartbeat reports the health of its peers. `dispatch_step` ends any
                    // operator that was running on the region before the split.
                    let id = info.region.id;
                    self.cluster.regions.put(info, None);
                    let _ = self.schedule.dispatch_step(id, &self.cluster, &self.stores);
                }
                // A heartbeat from this region arrived before the split report. Keep the
                // heartbeat's data, because it is more complete.
                Ok(_) | Err(Error::StaleRegion { .. }) => {}
                Err(error) => return Err(error),
            }
        }

        Ok(Response { value: (), after: self.depends_on.regions })
    }

    /// Returns a region's current traffic. The rates of an idle or unknown region are zero.
    pub fn region_traffic(&self, region: RegionId) -> Traffic {
        self.cluster.meters.traffic(region)
    }

    /// Returns up to `limit` regions that have traffic, in order of ID from `first`. Idle regions
    /// cost nothing. Omits a region that a recent split has left empty, because its traffic belongs
    /// to the keys that it has lost. Each region comes with the range in which its traffic occurred.
    pub fn active_regions(
        &self,
        first: RegionId,
        limit: usize,
    ) -> Vec<(RegionId, KeyRange, Traffic)> {
        self.cluster.active_regions(self.schedule.now(), first, limit)
    }

    /// Returns a store's current traffic, based on the totals in its heartbeats.
    pub fn store_traffic(&self, store: StoreId) -> Traffic {
        self.cluster.store_traffic(store)
    }

    /// Returns the regions that are hot in the given direction, ordered by ID.
    pub fn hot_regions(&self, direction: Direction) -> Vec<HotRegion> {
        self.cluster.hot_regions(direction)
    }

    fn region_response<T>(&self, value: T) -> Result<Response<T>> {
        self.cluster.check_bootstrapped()?;
        Ok(Response { value, after: self.depends_on.bootstrap })
    }
}
