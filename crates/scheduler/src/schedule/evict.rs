//! Moves leaders off the stores that an administrator has evicted.
//!
//! A store that is evicted automatically sheds its leaders by itself, because it knows sooner which
//! followers can take over. The scheduler only sends it no leaders (`stores/eviction.rs`).

use types::{RegionId, StoreId, marks::mutant};

use super::{
    Coordinator,
    operator::{Cause, Class, Plan, Priority},
    view::ClusterView,
};
use crate::{Change, Step, cluster::StoreRole};

/// The number of leaders that are checked per evicted store and tick.
const LEADERS_PER_TICK: usize = 64;

impl Coordinator<'_> {
    /// Starts leader transfers away from the manually evicted stores.
    pub(super) fn transfer_evicted_leaders(&mut self) {
        let stores: Vec<StoreId> = self.health().evictions.manual.iter().copied().collect();
        if stores.is_empty() || mutant!("evicted_store_keeps_its_leaders") {
            return;
        }

        // Rotate through the leaders, so that those that cannot move do not hold up the others.
        // More than four stores, such as a whole zone, share the work of four.
        let count = (4 * LEADERS_PER_TICK).div_ceil(stores.len().max(4));
        let cursor = self.state.next_eviction_batch(count);
        let view = self.view();
        let mut movable = Vec::new();
        for store in stores {
            let led = view.regions.on_store(store, StoreRole::Leader);
            let (before, after) = led.split_at(cursor % led.len().max(1));
            let batch = after.iter().chain(before).take(count).copied();
            movable.extend(batch.filter(|&region| plan_transfer(&view, region).is_some()));
        }

        // Plan again, because each transfer changes which store has the fewest leaders.
        for region in movable {
            if !self.may_schedule(Class::Evict) {
                break;
            }
            if let Some(plan) = plan_transfer(&self.view(), region) {
                self.start_operator(&plan);
            }
        }
    }

    /// Reviews the steps of a new operator. If they take the last leader from a store that is fit to
    /// lead, that store has no leaders to get back after it misses a few heartbeats.
    pub(super) fn review_transfers(&mut self, plan: &Plan, steps: &[Step]) {
        // Returning stores must not undo an administrator's choice of a leader.
        if plan.cause == Cause::Admin && matches!(plan.change, Change::TransferLeader { .. }) {
            self.stores.cancel_returns();
        }

        for step in steps {
            if let Step::TransferLeader { from, .. } = *step
                && !self.health().is_unfit_to_lead(from)
                && self.view().load(from).leaders == 1
            {
                self.stores.forget_leaders(from);
            }
        }
    }
}

/// Plans to transfer a region's leader, if another store is fit to lead it.
fn plan_transfer(view: &ClusterView<'_>, id: RegionId) -> Option<Plan> {
    let region = view.regions.get(id)?;
    let priority = Priority::High;
    if region.is_joint() || !view.is_schedulable(region) || !view.operators.can_start(id, priority)
    {
        return None;
    }

    // A new leader would send the snapshot again.
    if view.operators.get(id).is_some_and(|it| it.is_sending(region, &view.health)) {
        return None;
    }

    let to = view.best_leader(region, region.leader?.store_id)?;
    let change = Change::TransferLeader { to };
    let plan = Plan { region: id, desc: "evict-leader", cause: Cause::Evict, priority, change };
    view.filter_leader_target(to).is_none().then_some(plan)
}
