//! Region splits: allocates IDs for the new regions, and records split reports before stores
//! redirect clients to the new regions.

use types::{ApiMode, Bytes, KeyMode, KeyRange, Peer, PeerId, Region, RegionId, key, limits};

use super::{Cluster, is_stale_epoch};
use crate::{Error, RegionInfo, Result, key_mode::is_raw_bound};

/// The IDs allocated for one new region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitIds {
    /// The ID of the new region.
    pub region: RegionId,
    /// The IDs of the new region's peers, in the same order as the parent region's peers.
    pub peers: Vec<PeerId>,
}

impl Cluster {
    /// Validates a request for `count` new regions, and returns the number of IDs that they need.
    pub(crate) fn check_split(&self, region: &Region, count: u32) -> Result<u32> {
        self.check_bootstrapped()?;

        // Look the region up by start key, as PD does. After a split, the range may be cached under
        // a different region ID.
        let known = self.regions.find(&region.range.start);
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

        Ok(ids)
    }

    /// Checks that `keys` are valid region boundaries.
    pub(crate) fn check_split_keys<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a Bytes>,
    ) -> Result<()> {
        // Until the first write pins the key mode, a v1 cluster may use either raw or encoded keys.
        let is_encoded = self.api_mode == ApiMode::V2 || self.key_mode == Some(KeyMode::Txn);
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
    pub(crate) fn has_raw_bounds(&self) -> bool {
        let mut starts = self.regions.iter().map(|info| &info.region.range.start);
        starts.any(|start| is_raw_bound(start))
    }

    /// Validates a split report, and estimates the leader and the size of each part.
    pub(crate) fn split_parts(&self, regions: Vec<Region>) -> Result<Vec<RegionInfo>> {
        self.check_bootstrapped()?;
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
        let parent = self.regions.find(&regions[0].range.start).cloned();
        let share = |statistic: fn(&RegionInfo) -> u64| {
            parent.as_deref().map_or(0, statistic)
                / u64::try_from(regions.len()).unwrap_or(u64::MAX)
        };
        let approximate_size = share(|info| info.approximate_size);
        let approximate_keys = share(|info| info.approximate_keys);
        let leader_store =
            parent.as_ref().and_then(|info| info.leader).map(|leader| leader.store_id);

        let mut parts = Vec::new();
        for region in regions {
            let leader: Option<Peer> = match region.peers[..] {
                // A single peer must be the leader.
                [only] => Some(only),
                _ => leader_store.and_then(|store| region.peer_on(store).copied()),
            };
            parts.push(RegionInfo {
                region,
                leader,
                approximate_size,
                approximate_keys,
                ..RegionInfo::default()
            });
        }
        Ok(parts)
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
    use crate::Scheduler;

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
