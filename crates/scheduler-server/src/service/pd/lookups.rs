//! Regions that clients look up: at the leader, or at a follower if the client allows that.
//!
//! A follower knows what is committed, and not what is new. What it does not find it does not deny: its answer says that
//! the leader has to be asked.

use std::sync::Arc;

use proto::pdpb;
use scheduler::{Answer, Error, RegionInfo, Scheduler};
use tonic::{Status, metadata::MetadataMap};

use super::{PdService, status};

/// The header by which a client allows a follower to answer.
pub(crate) const ALLOW_FOLLOWER: &str = "pd-allow-follower-handle";

/// What is found.
pub(super) trait Found: Default + Send + 'static {
    /// Whether a client can use it: it finds regions, and who leads them.
    fn is_whole(&self) -> bool;
}

impl Found for Option<Arc<RegionInfo>> {
    fn is_whole(&self) -> bool {
        self.as_ref().is_some_and(|info| info.leader.is_some())
    }
}

impl Found for Vec<Arc<RegionInfo>> {
    fn is_whole(&self) -> bool {
        !self.is_empty() && self.iter().all(|info| info.leader.is_some())
    }
}

impl Found for pdpb::QueryRegionResponse {
    fn is_whole(&self) -> bool {
        let mut ids = self.key_id_map.iter().chain(&self.prev_key_id_map);
        ids.all(|id| *id != 0)
            && !self.regions_by_id.is_empty()
            && self.regions_by_id.values().all(|region| region.leader.is_some())
    }
}

type FoundOrNot<T> = Result<(Option<pdpb::ResponseHeader>, T), Status>;

impl PdService {
    /// Finds regions for a client that has sent `metadata`.
    pub(super) async fn find<T: Found>(
        &self,
        metadata: &MetadataMap,
        find: impl Fn(&Scheduler) -> Result<Answer<T>, Error> + Send + 'static,
    ) -> FoundOrNot<T> {
        if metadata.contains_key(ALLOW_FOLLOWER) {
            self.find_here(find).await
        } else {
            self.split(self.scheduler.run(move |scheduler, _| find(scheduler)).await)
        }
    }

    /// Finds regions as far as this member knows them.
    pub(super) async fn find_here<T: Found>(
        &self,
        find: impl Fn(&Scheduler) -> Result<Answer<T>, Error> + Send + 'static,
    ) -> FoundOrNot<T> {
        if self.scheduler.check_leads().is_ok() {
            return self.split(self.scheduler.run(move |scheduler, _| find(scheduler)).await);
        }
        let known = self.scheduler.look(|member| find(member.state())).map_err(status)?;
        Ok(match known {
            Ok(Answer { value, .. }) if value.is_whole() => (self.header(), value),
            _ => {
                let message = "region not found in cache";
                (self.failed(pdpb::ErrorType::RegionNotFound, message), T::default())
            }
        })
    }
}
