//! Direct access to a scheduler member's state, for test clusters. Network faults and roles do not
//! apply to these calls.

use scheduler::{Change, Result, StoreFilter, StoreState};
use types::{Bytes, KeyMode, KeyRange, Region, StoreId};

use super::SchedulerNode;

/// What one member knows about the scheduler group.
#[derive(Clone, Debug)]
pub struct MemberView {
    /// Whether the member believes that it is the leader, and is serving requests.
    pub is_serving: bool,
    /// The member ID of the leader, if known.
    pub leader: Option<u64>,
    /// The IDs of the members that vote.
    pub voters: Vec<u64>,
    /// The IDs of the members that do not vote yet.
    pub learners: Vec<u64>,
}

/// What a scheduler member knows about the regions.
#[derive(Clone, Debug)]
pub struct RegionsView {
    /// All regions in key order, each with the number of voters that the scheduler gives it. That
    /// number is 1 if replica scheduling is disabled, and at most the number of stores.
    pub regions: Vec<(Region, usize)>,
}

impl SchedulerNode {
    /// Returns this member's view of the scheduler group.
    pub fn member_view(&self) -> Result<MemberView> {
        self.scheduler.inspect(|member| {
            let voters = member.confirmed_voters();
            let members = member.state().members().keys().copied();
            let learners = members.filter(|id| !voters.contains(id)).collect();
            MemberView {
                is_serving: member.is_serving(),
                leader: member.leader(),
                voters,
                learners,
            }
        })
    }

    /// Returns this member's view of the regions.
    pub fn regions_view(&self) -> Result<RegionsView> {
        self.scheduler.inspect(|member| {
            let state = member.state();
            let stores = state.all_stores(StoreFilter::All)?.value;
            let stores = stores.iter().filter(|info| info.store.state == StoreState::Up).count();
            let limit =
                if state.schedule_config().replica_schedule_limit == 0 { 1 } else { stores };
            let regions = state.scan_regions(&KeyRange::all(), 0)?.value;
            let regions = regions
                .iter()
                .map(|info| (info.region.clone(), state.desired_replicas(info).min(limit)));
            Ok(RegionsView { regions: regions.collect() })
        })?
    }

    /// Returns the region that contains `region_key` and the store that leads the region, as this
    /// member would report them to a client.
    pub fn route(&self, region_key: &[u8]) -> Option<(Region, Option<StoreId>)> {
        let found = self.scheduler.inspect(|member| member.state().get_region(region_key));
        let info = found.ok()?.ok()?.value?;
        Some((info.region.clone(), info.leader.map(|leader| leader.store_id)))
    }

    /// Returns the key mode of an API v1 cluster, or `None` before the first write. A split at a
    /// raw key also decides the mode.
    pub fn key_mode(&self) -> Option<KeyMode> {
        let mode = self.scheduler.inspect(|member| {
            let state = member.state();
            let pinned = state.key_mode().ok()?.value;
            pinned.or_else(|| state.has_raw_bounds().then_some(KeyMode::Raw))
        });
        mode.ok()?
    }

    /// Returns the ID of the keyspace `name`, or `None` if this member knows no such keyspace.
    pub fn keyspace_id(&self, name: &str) -> Option<u32> {
        let found = self.scheduler.inspect(|member| member.state().keyspace(name));
        Some(found.ok()?.ok()?.value.id)
    }

    /// Starts an operator that splits `region` at `region_key`. Fails if this member is not the
    /// leader, if the key is invalid or if another operator holds the region.
    pub fn request_split(
        &self,
        region: &Region,
        region_key: Bytes,
    ) -> impl Future<Output = Result<()>> + use<> {
        let id = region.id;
        let change = Change::Split { keys: vec![region_key] };
        self.scheduler.submit(move |scheduler, _| scheduler.add_operator(id, change))
    }

    /// Starts transferring the scheduler leadership from this member to the member `to`.
    pub fn request_leader_transfer(&self, to: u64) -> Result<()> {
        self.scheduler.transfer_leader(Some(to))
    }
}
