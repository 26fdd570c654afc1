//! Region splits: allocates IDs for the new regions, and records split reports before stores
//! redirect clients to the new regions.

use types::{ApiMode, Bytes, KeyMode, KeyRange, Peer, PeerId, Region, RegionId, key, limits};

use super::{RegionUpdate, is_stale_epoch};
use crate::{Error, Record, RegionInfo, Response, Result, Scheduler, key_mode::is_raw_bound};

/// The IDs allocated for one new region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitIds {
    /// The ID of the new region.
    pub region: RegionId,
    /// The IDs of the new region's peers, in the same order as the parent region's peers.
    pub peers: Vec<PeerId>,
}

impl Scheduler {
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
        self.cluster.check_bootstrapped()?;

        // Look the region up by start key, as PD does. After a split, the range may be cached under
        // a different region ID.
        let known = self.cluster.regions.find(&region.range.start);
        let Some(known) = known.filter(|known| known.region.range.start == region.range.start)
        else {
            let start = key::display(&region.range.start);
            return Err(Error::invalid(format!(
                "cannot split region {}: no known region starts at key {start}",
                region.id
            )));
        };
        if is_stale_epoch(region.epoch, known.region.epoch) {
            return Err(Error::StaleRegion {
                region: region.id,
                epoch: region.epoch,
                known_region: known.region.id,
                known_epoch: known.region.epoch,
            });
        }

        // Each new region needs one ID for itself and one for each peer.
        let peers = u32::try_from(region.peers.len()).unwrap_or(u32::MAX);
        let ids = peers.checked_add(1).and_then(|ids_per_region| ids_per_region.checked_mul(count));
        let is_valid_count = (1..=limits::SPLIT_REGIONS_MAX).contains(&count);
        let Some(ids) = ids.filter(|_| is_valid_count) else {
            return Err(Error::invalid(format!(
                "cannot split region {}: split count {count} must be between 1 and {}",
                region.id,
                limits::SPLIT_REGIONS_MAX
            )));
        };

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
        // Until the first write pins the key mode, a v1 cluster may use either raw or encoded keys.
        let is_encoded =
            self.api_mode() == ApiMode::V2 || self.cluster.key_mode == Some(KeyMode::Txn);
        let max = limits::KEY_BYTES_MAX;

        for key in keys {
            let size = if is_encoded {
                match key::decode_exact(key) {
                    Some(key) => key.len(),
                    None => return Err(Error::invalid(not_encoded_message(key))),
                }
            } else {
                key.len()
            };
            if size > max {
                return Err(Error::KeyTooLarge { size, max });
            }
        }
        Ok(())
    }

    /// Returns whether any region starts at a key that is not a valid encoded transactional key.
    pub fn has_raw_bounds(&self) -> bool {
        let mut starts = self.cluster.regions.iter().map(|info| &info.region.range.start);
        starts.any(|start| is_raw_bound(start))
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
        self.cluster.check_bootstrapped()?;
        let adjacent = |pair: &[Region]| {
            let KeyRange { start, .. } = &pair[1].range;
            !start.is_empty() && pair[0].range.end == start
        };
        if regions.is_empty() || !regions.windows(2).all(adjacent) {
            let ids: Vec<u64> = regions.iter().map(|region| region.id.0).collect();
            return Err(Error::invalid(format!(
                "invalid split report: regions {ids:?} do not form a contiguous key range"
            )));
        }

        // Until the new regions send heartbeats, assume that they share the parent's size equally
        // and that their leaders are on the same store as the parent's leader.
        let parent = self.cluster.regions.find(&regions[0].range.start).cloned();
        let share = |statistic: fn(&RegionInfo) -> u64| {
            parent.as_deref().map_or(0, statistic)
                / u64::try_from(regions.len()).unwrap_or(u64::MAX)
        };
        let approximate_size = share(|info| info.approximate_size);
        let approximate_keys = share(|info| info.approximate_keys);
        let leader_store =
            parent.as_ref().and_then(|info| info.leader).map(|leader| leader.store_id);

        for region in regions {
            let leader: Option<Peer> = match region.peers[..] {
                // A single peer must be the leader.
                [only] => Some(only),
                _ => leader_store.and_then(|store| region.peer_on(store).copied()),
            };
            let info = RegionInfo {
                region,
                leader,
                approximate_size,
                approximate_keys,
                ..RegionInfo::default()
            };

            match self.cluster.check_region_heartbeat(&info) {
                Ok(RegionUpdate::Region) => {
                    self.cluster.observe_split(&info.region, self.placement.now());
                    let region = info.region.clone();
                    self.commit(Record::RegionPut { region, leader });
                    // Cache the region without a heartbeat time, so that it is not scheduled until
                    // a heartbeat reports the health of its peers. `dispatch_step` ends any
                    // operator that was running on the region before the split.
                    let id = info.region.id;
                    self.cluster.regions.put(info, None);
                    let _ = self.placement.dispatch_step(id, &self.cluster);
                }
                // A heartbeat from this region arrived before the split report. Keep the
                // heartbeat's data, because it is more complete.
                Ok(_) | Err(Error::StaleRegion { .. }) => {}
                Err(error) => return Err(error),
            }
        }

        Ok(Response { value: (), after: self.depends_on.regions })
    }
}

fn not_encoded_message(key: &Bytes) -> String {
    format!(
        "split key {} is not in this cluster's key encoding; use `tinykv operators split`, which \
         accepts unencoded keys",
        key::display(key)
    )
}

#[cfg(test)]
mod tests {
    use types::ClusterId;

    use super::*;

    #[test]
    fn split_keys_must_be_encoded_and_within_size_limit() {
        let scheduler = Scheduler::new(ClusterId(7), ApiMode::V2);
        let check = |key: Bytes| scheduler.check_split_keys([&key]);
        let long = |len| key::encode(&vec![b'k'; len]);
        assert!(check(long(limits::KEY_BYTES_MAX)).is_ok());
        let rejected = check(long(limits::KEY_BYTES_MAX + 1)).unwrap_err();
        assert!(matches!(rejected, Error::KeyTooLarge { .. }), "{rejected}");
        let rejected = check("m".into()).unwrap_err();
        assert!(matches!(rejected, Error::Invalid { .. }), "{rejected}");
    }
}
