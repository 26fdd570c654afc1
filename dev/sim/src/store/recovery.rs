//! Simulates an admin recovering from quorum loss after stores have failed permanently. The admin
//! declares the failed stores lost and then recovers their regions. The real implementation is in
//! `scheduler-server/recovery/quorum_loss.rs`.

use std::collections::BTreeSet;

use raftstore::store::RequestKind;
use scheduler::{
    StoreFilter,
    recovery::{EmptyRegion, ForceLeader, plan_regions},
};
use types::{Inventory, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId};

use super::{machine::ProcessContext, operators, world::World};

/// A quorum loss recovery in progress.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    survivors: BTreeSet<StoreId>,
    /// The key ranges that had no region at the previous check. A gap is only filled if two
    /// consecutive checks see it, because a region that is moving between stores can briefly look
    /// like a gap.
    previous_gaps: Vec<EmptyRegion>,
}

impl Recovery {
    /// Starts a recovery with the given surviving stores.
    pub(super) fn new(survivors: BTreeSet<StoreId>) -> Recovery {
        Recovery { survivors, previous_gaps: Vec::new() }
    }

    /// Performs the next recovery step. Returns true when the recovery is complete.
    pub(super) fn step(&mut self, world: &mut World) -> bool {
        let Some(core) = world.scheduler() else { return false };
        let known =
            core.all_stores(StoreFilter::ExceptTombstone).map_or(Vec::new(), |all| all.value);
        let known = known.into_iter().map(|info| info.store.id);
        let lost: Vec<StoreId> = known.filter(|store| !self.survivors.contains(store)).collect();
        let removed = core.removed_stores();
        if !lost.is_empty() {
            // The scheduler rejects this request until the stores have been disconnected for long
            // enough.
            world.call_scheduler(Box::new(move |core, _| {
                let _ = core.declare_stores_lost(&lost);
                None
            }));
            return false;
        }

        let known: Vec<Region> =
            world.scheduler_regions().iter().map(|known| known.region.clone()).collect();
        let Some(survivors) = self.inventories(world) else { return false };
        let plan = plan_regions(&removed, &survivors, &known);
        let is_complete = plan.is_complete();
        world.trace.line(world.now(), || format!("recovery plan: {plan:?}"));

        for ForceLeader { store, epoch, region, .. } in &plan.force_leaders {
            world.harness.checker.allow_force_leader(region.id);
            let kind = RequestKind::ForceLeader { region: region.clone() };
            world.send_admin_request(*store, (region.id, *epoch), kind);
        }

        // Fill a gap only if the previous plan had it too, and no region needs a forced leader.
        if plan.force_leaders.is_empty() {
            for empty in plan.empty.iter().filter(|empty| self.previous_gaps.contains(empty)) {
                Self::create_empty_region(world, empty.clone());
            }
        }

        self.previous_gaps = plan.empty;
        is_complete
    }

    /// Allocates IDs for an empty region, and asks its store to create it.
    fn create_empty_region(world: &mut World, empty: EmptyRegion) {
        let EmptyRegion { store, range, version } = empty;
        world.call_scheduler(Box::new(move |core, _| {
            let ids = core.alloc_id(2).ok()?;
            let id = PeerId(ids.value.last);
            let region = Region {
                id: RegionId(ids.value.first),
                range,
                epoch: RegionEpoch { conf_ver: 1, version },
                peers: vec![Peer { id, store_id: store, role: PeerRole::Voter }],
            };

            let respond = move |context: &mut ProcessContext<'_>| {
                context.harness.checker.on_ids(vec![ids.value.first, ids.value.last]);
                let target = (region.id, region.epoch);
                operators::send_admin_request(
                    store,
                    target,
                    RequestKind::CreateEmpty { region },
                    context,
                );
            };
            Some((ids.after, Box::new(respond)))
        }));
    }

    /// Returns the inventory of each surviving store, or `None` if any of them is unavailable.
    fn inventories(&self, world: &World) -> Option<Vec<Inventory>> {
        let inventory = |store: &StoreId| {
            world.store(world.harness.machine_of(*store)?)?.storage.inventory().ok()
        };
        self.survivors.iter().map(inventory).collect()
    }
}
