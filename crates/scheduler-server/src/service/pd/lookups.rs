//! Region lookups, served by the leader or, if the client allows it, by a follower.
//!
//! A follower knows only committed state and may lack recent updates. If a follower's result is
//! incomplete, the follower returns an error that makes the client retry on the leader.

use std::sync::Arc;

use proto::pdpb;
use scheduler::{Error, RegionInfo, Response, Scheduler};
use tonic::{Status, metadata::MetadataMap};

use super::{PdService, status};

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
