//! Simulates an admin recovering from quorum loss after stores have failed permanently. It gives up
//! the lost stores and then recovers their regions, like `scheduler-server/recovery/quorum_loss.rs`
//! does.

use std::collections::BTreeSet;

use raftstore::store::RequestKind;
use scheduler::{
    StoreFilter,
    recovery::{Alone, Empty, plan_regions},
};
use types::{Inventory, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId, StoreId};

use super::{machine::Hands, operators, world::World};

/// A quorum loss recovery in progress.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    left: BTreeSet<StoreId>,
    /// The key ranges that had no region at the previous check. A gap must be seen twice before it
    /// is filled, because its region may just be moving between stores.
    seen: Vec<Empty>,
}

impl Recovery {
    /// Starts a recovery with the given surviving stores.
    pub(super) fn with(left: BTreeSet<StoreId>) -> Recovery {
        Recovery { left, seen: Vec::new() }
    }

    /// Performs the next recovery step. Returns true when the recovery is complete.
    pub(super) fn step(&mut self, world: &mut World) -> bool {
        let Some(core) = world.scheduler() else { return false };
        let known =
            core.all_stores(StoreFilter::ExceptTombstone).map_or(Vec::new(), |all| all.value);
        let known = known.into_iter().map(|info| info.store.id);
        let lost: Vec<StoreId> = known.filter(|store| !self.left.contains(store)).collect();
        let gone = core.gone_stores();
        if !lost.is_empty() {
            // The scheduler rejects this until the stores have been disconnected for long enough.
            world.ask(Box::new(move |core, _| {
                let _ = core.give_up_stores(&lost);
                None
            }));
            return false;
        }
        let known: Vec<Region> =
            world.regions_known().iter().map(|known| known.region.clone()).collect();
        let Some(left) = self.inventories(world) else { return false };
        let plan = plan_regions(&gone, &left, &known);
        let is_over = plan.is_over();
        world.trace.line(world.now(), || format!("recovery plan: {plan:?}"));
        for Alone { store, epoch, region, .. } in &plan.alone {
            world.outside.judge.may_go_on_alone(region.id);
            let kind = RequestKind::GoOnAlone { region: region.clone() };
            world.order(*store, (region.id, *epoch), kind);
        }
        if plan.alone.is_empty() {
            for Empty { store, range, version } in
                plan.empty.iter().filter(|empty| self.seen.contains(empty)).cloned()
            {
                world.ask(Box::new(move |core, _| {
                    let ids = core.alloc_id(2).ok()?;
                    let id = PeerId(ids.value.last);
                    let region = Region {
                        id: RegionId(ids.value.first),
                        range,
                        epoch: RegionEpoch { conf_ver: 1, version },
                        peers: vec![Peer { id, store_id: store, role: PeerRole::Voter }],
                    };
                    let then = move |hands: &mut Hands<'_>| {
                        hands.outside.judge.hears_ids(vec![ids.value.first, ids.value.last]);
                        let named = (region.id, region.epoch);
                        operators::order(store, named, RequestKind::BeginEmpty { region }, hands);
                    };
                    Some((ids.after, Box::new(then)))
                }));
            }
        }
        self.seen = plan.empty;
        is_over
    }

    /// Returns the inventory of each surviving store, or `None` if any of them is unavailable.
    fn inventories(&self, world: &World) -> Option<Vec<Inventory>> {
        let inventory = |store: &StoreId| {
            world.store(world.outside.machine_of(*store)?)?.storage.inventory().ok()
        };
        self.left.iter().map(inventory).collect()
    }
}
