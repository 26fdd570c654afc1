//! The patrol, which runs the checkers on all regions in key order, one batch per tick.

use types::{Bytes, RegionId, limits};

use super::{
    Coordinator, checker,
    operator::Class,
    queue::{Queue, Urgency},
    report::{Census, PlacementReport},
};

/// The number of regions in a list that may fail to start before a tick gives up on that list.
const FAILED_STARTS_MAX: usize = 16;

/// The progress of the patrol. It is not persisted.
#[derive(Debug, Default)]
pub(super) struct Patrol {
    /// The key at which the next batch starts.
    cursor: Bytes,
    repairs: Queue,
    /// The regions whose leader should return to a preferred store.
    leaders: Queue,
    /// The findings of the running round, and those of the last complete round.
    census: Census,
    pub(super) report: Option<PlacementReport>,
}

/// The outcome of an attempt to start a repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    Started,
    TargetBusy,
    Obsolete,
}

impl Coordinator<'_> {
    /// Returns the number of regions that a scan checks per tick.
    pub(super) fn patrol_batch_size(&self) -> usize {
        (self.cluster.regions.len() / limits::PATROL_STEPS)
            .clamp(limits::PATROL_REGIONS, limits::PATROL_REGIONS_MAX)
    }

    /// Checks the next batch of regions, and starts the most urgent repairs.
    pub(super) fn patrol(&mut self) {
        let mut patrol = std::mem::take(&mut self.state.patrol);
        let ready = self.step(|this| this.check_batch(&mut patrol));
        self.step(|this| this.start_repairs(&mut patrol.repairs, ready));
        self.step(|this| this.return_leaders(&mut patrol.leaders));
        self.state.patrol = patrol;
    }

    /// Queues the repairs of the next batch. Returns those whose target store is ready.
    fn check_batch(&self, patrol: &mut Patrol) -> Vec<(Urgency, RegionId)> {
        let view = self.view();
        let start = std::mem::take(&mut patrol.cursor);
        let mut ready = Vec::new();

        for (scanned, (region, reported_at)) in view.regions.starting_at(&start).enumerate() {
            if scanned == self.patrol_batch_size() || view.budget.is_spent() {
                patrol.cursor = region.region.range.start.clone();
                return ready;
            }

            let id = region.region.id;
            let fit = view.fit(region);
            patrol.census.add_exposure(&view, region, fit.policy);
            if !view.is_schedulable_with_heartbeat(region, reported_at) {
                continue;
            }
            if view.has_operator(id) {
                patrol.census.add_defect(&view, region, &fit, None);
                continue;
            }

            // After the loss of a zone, choosing a target for every region would slow down the
            // search for the most exposed ones. A queued repair is planned when it starts.
            let has_enough_plans = !ready.is_empty() && view.budget.is_half_spent();
            if has_enough_plans && fit.policy.is_plain && !fit.has_all_voters() {
                patrol.repairs.push(Urgency::of(&view, region, None), id);
                continue;
            }

            let repair = checker::plan_repair(&view, region, &fit);
            patrol.census.add_defect(&view, region, &fit, repair.as_ref());
            if let Some(plan) = repair {
                let urgency = Urgency::of(&view, region, Some(&plan));
                patrol.repairs.push(urgency, id);
                ready.extend(
                    checker::can_start(&view, region, &fit, &plan).then_some((urgency, id)),
                );
            }
            if let Some(plan) = checker::leader::plan_return(&view, region, &fit) {
                patrol.leaders.push(Urgency::of(&view, region, Some(&plan)), id);
            }
        }

        patrol.report = Some(std::mem::take(&mut patrol.census).finish());
        ready
    }

    /// Fills the free repair slots from the front of the queue. If the front waits for busy stores,
    /// the `ready` repairs use the other stores.
    fn start_repairs(&mut self, queue: &mut Queue, mut ready: Vec<(Urgency, RegionId)>) {
        let mut waiting = Vec::new();
        let mut has_started = false;
        for _ in 0..self.patrol_batch_size() {
            // A front that starts nothing leaves half of the budget to the others.
            let is_stuck = !has_started && self.state.batch.budget.is_half_spent();
            if is_stuck || waiting.len() == FAILED_STARTS_MAX || !self.may_schedule(Class::Repair) {
                break;
            }
            let Some((urgency, id)) = queue.pop() else { return queue.extend(waiting) };
            match self.start_repair(id) {
                Attempt::Started => has_started = true,
                Attempt::TargetBusy => waiting.push((urgency, id)),
                Attempt::Obsolete => {}
            }
        }

        ready.retain(|repair| !waiting.contains(repair));
        ready.sort_unstable();
        queue.extend(waiting);

        let mut failed = 0;
        for (_, id) in ready {
            if failed == FAILED_STARTS_MAX || !self.may_schedule(Class::Repair) {
                break;
            }
            failed += usize::from(self.start_repair(id) == Attempt::TargetBusy);
        }
    }

    /// Fills the free slots for evictions with transfers to preferred stores.
    fn return_leaders(&mut self, queue: &mut Queue) {
        for _ in 0..self.patrol_batch_size() {
            if !self.may_schedule(Class::Evict) {
                return;
            }
            let Some((_, id)) = queue.pop() else { return };

            let view = self.view();
            let region = view.regions.get(id).filter(|region| view.is_schedulable(region));
            if let Some(plan) =
                region.and_then(|it| checker::leader::plan_return(&view, it, &view.fit(it)))
            {
                self.start_operator(&plan);
            }
        }
    }

    /// Plans a repair again, because other operators have changed the store loads, and starts it.
    fn start_repair(&mut self, id: RegionId) -> Attempt {
        let view = self.view();
        let region =
            view.regions.get(id).filter(|it| !view.has_operator(id) && view.is_schedulable(it));
        let Some(region) = region else { return Attempt::Obsolete };
        let fit = view.fit(region);
        let Some(plan) = checker::plan_repair(&view, region, &fit) else {
            return Attempt::Obsolete;
        };

        if !checker::can_start(&view, region, &fit, &plan) {
            Attempt::TargetBusy
        } else if self.start_operator(&plan) {
            Attempt::Started
        } else {
            Attempt::Obsolete
        }
    }
}
