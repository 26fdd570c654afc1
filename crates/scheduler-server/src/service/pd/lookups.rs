//! Region lookups, served by the leader or, if the client allows it, by a follower.
//!
//! A follower knows only committed state and may lack recent updates. If a follower's result is
//! incomplete, the follower returns an error that makes the client retry on the leader.

use std::sync::Arc;

use proto::pdpb;
use scheduler::{Error, RegionInfo, Response, Scheduler};
use tonic::{Status, metadata::MetadataMap};
use types::KeyRange;

use super::{PdService, messages::batch_scan_regions, status};

/// The number of regions that a scan reads before it releases the scheduler's lock.
const PAGE_REGIONS: usize = 4096;

/// The request header that a client sets to allow a scheduler follower to serve the request.
pub(crate) const ALLOW_FOLLOWER: &str = "pd-allow-follower-handle";

/// The result of a region lookup.
pub(super) trait Lookup: Default + Send + 'static {
    /// Returns true if the lookup found regions, and the leader of every region is known. A
    /// scheduler follower returns only complete results to clients.
    fn is_complete(&self) -> bool;
}

impl Lookup for Option<Arc<RegionInfo>> {
    fn is_complete(&self) -> bool {
        self.as_ref().is_some_and(|info| info.leader.is_some())
    }
}

impl Lookup for Vec<Arc<RegionInfo>> {
    fn is_complete(&self) -> bool {
        !self.is_empty() && self.iter().all(|info| info.leader.is_some())
    }
}

impl Lookup for pdpb::QueryRegionResponse {
    fn is_complete(&self) -> bool {
        let mut ids = self.key_id_map.iter().chain(&self.prev_key_id_map);
        ids.all(|id| *id != 0)
            && !self.regions_by_id.is_empty()
            && self.regions_by_id.values().all(|region| region.leader.is_some())
    }
}

type LookupResult<T> = Result<(Option<pdpb::ResponseHeader>, T), Status>;

impl PdService {
    /// Runs the region lookup `find`. A scheduler follower serves the lookup only if the request's
    /// `metadata` contains the [`ALLOW_FOLLOWER`] header.
    pub(super) async fn find<T: Lookup>(
        &self,
        metadata: &MetadataMap,
        find: impl Fn(&Scheduler) -> Result<Response<T>, Error> + Send + 'static,
    ) -> LookupResult<T> {
        if metadata.contains_key(ALLOW_FOLLOWER) {
            self.find_locally(find).await
        } else {
            self.split_result(self.scheduler.run(move |scheduler, _| find(scheduler)).await)
        }
    }

    /// Returns up to `limit` regions that overlap `ranges`, or all of them if `limit` is 0.
    pub(super) async fn scan(
        &self,
        metadata: &MetadataMap,
        mut ranges: Vec<KeyRange>,
        limit: usize,
    ) -> LookupResult<Vec<Arc<RegionInfo>>> {
        let limit = if limit == 0 { usize::MAX } else { limit };
        // Only ordered ranges, which clients send, can resume from a key.
        let is_ordered =
            ranges.is_sorted_by(|left, right| !left.end.is_empty() && left.end <= right.start);
        let mut regions: Vec<Arc<RegionInfo>> = Vec::new();
        loop {
            let count = if is_ordered { PAGE_REGIONS.min(limit - regions.len()) } else { limit };
            let rest = ranges.clone();
            let find = move |scheduler: &Scheduler| batch_scan_regions(scheduler, &rest, count);
            let (header, page) = self.find(metadata, find).await?;
            if header.as_ref().is_some_and(|header| header.error.is_some()) {
                return Ok((header, page));
            }

            // A merge since the last page may have replaced its last regions.
            if let Some(first) = page.first() {
                let start = &first.region.range.start;
                regions.truncate(regions.partition_point(|info| info.region.range.end <= *start));
            }
            let next =
                page.get(count - 1).map(|last| last.region.range.end.clone()).unwrap_or_default();
            regions.extend(page);

            ranges.retain(|range| range.end.is_empty() || range.end > next);
            if next.is_empty() || ranges.is_empty() || regions.len() == limit {
                return Ok((header, regions));
            }
            ranges[0].start = next.max(ranges[0].start.clone());
            tokio::task::yield_now().await;
        }
    }

    /// Looks up regions in this member's local state, even if this member is a follower.
    pub(super) async fn find_locally<T: Lookup>(
        &self,
        find: impl Fn(&Scheduler) -> Result<Response<T>, Error> + Send + 'static,
    ) -> LookupResult<T> {
        if self.scheduler.check_leader().is_ok() {
            return self
                .split_result(self.scheduler.run(move |scheduler, _| find(scheduler)).await);
        }
        let known = self.scheduler.inspect(|member| find(member.state())).map_err(status)?;
        Ok(match known {
            Ok(Response { value, .. }) if value.is_complete() => (self.header(), value),
            _ => {
                let message = "region not found in cache";
                (self.error_header(pdpb::ErrorType::RegionNotFound, message), T::default())
            }
        })
    }
}
