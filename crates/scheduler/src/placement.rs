//! The scheduling loop, equivalent to PD's coordinator.
//!
//! Every [`PATROL_INTERVAL`](limits::PATROL_INTERVAL), a tick updates the running operators, checks
//! the next batch of regions in key order, runs the balancers, and turns empty offline stores into
//! tombstones. The work per tick is bounded, and each decision is a function of the current cluster
//! view.
//!
//! After a restart, scheduling waits until most regions have sent a heartbeat, because the log
//! contains their peers but not their health or size.

use std::time::Duration;

use runtime::Rng;
use types::{Bytes, PeerId, RegionId, StoreId, limits, marks::mutant};

use crate::{
    Answer, Error, LogPosition, OperatorInfo, Order, Record, Result, ScheduleConfig, Scheduler,
    Status, Store, StoreState,
    balance::{balance_leader, balance_region},
    checker,
    cluster::{Health, KnownStore, Picture},
    operator::{Cause, Change, Class, Draft, Operator, Operators, Plan, Priority, build},
};

/// How often to check whether offline stores are empty and can become tombstones.
const BURY_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of operators that each balancer creates per tick.
const MOVES_PER_TICK: usize = 4;

/// In-memory scheduling state that is kept between ticks. It is not persisted.
#[derive(Debug)]
pub(crate) struct Placement {
    config: ScheduleConfig,
    rng: Rng,
    pub(crate) operators: Operators,
    /// The time of the last tick, which is also used as the arrival time of region heartbeats.
    now: Duration,
    /// Whether enough regions have sent a heartbeat for scheduling to start.
    is_prepared: bool,
    next_patrol: Duration,
    next_bury: Duration,
    /// The key at which the next patrol resumes.
    cursor: Bytes,
    leader_pace: Pace,
    region_pace: Pace,
}

/// The interval between balancer runs, which grows exponentially while the balancer finds nothing
/// to move.
#[derive(Clone, Copy, Debug, Default)]
struct Pace {
    interval: Duration,
    next: Duration,
}

impl Pace {
    const LONGEST: Duration = Duration::from_secs(5);

    fn tried(&mut self, now: Duration, has_found: bool) {
        self.interval = match has_found {
            true => Duration::ZERO,
            false => (self.interval.max(limits::PATROL_INTERVAL) * 13 / 10).min(Pace::LONGEST),
        };
        self.next = now + self.interval;
    }
}

impl Placement {
    pub(crate) fn new(rng: Rng) -> Placement {
        Placement {
            config: ScheduleConfig::default(),
            rng,
            operators: Operators::default(),
            now: Duration::ZERO,
            is_prepared: false,
            next_patrol: Duration::ZERO,
            next_bury: Duration::ZERO,
            cursor: Bytes::new(),
            leader_pace: Pace::default(),
            region_pace: Pace::default(),
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.now
    }

    /// Makes the next patrol check for empty offline stores.
    pub(crate) fn look_for_empty_stores(&mut self) {
        self.next_bury = self.now;
    }
}

impl Scheduler {
    /// Replaces the scheduling configuration.
    pub fn set_schedule_config(&mut self, config: ScheduleConfig) {
        self.placement.config = config;
    }

    /// Returns the scheduling configuration.
    pub fn schedule_config(&self) -> &ScheduleConfig {
        &self.placement.config
    }

    /// Sets the random number generator used to break ties. The default one is seeded with the
    /// cluster id.
    pub fn set_rng(&mut self, rng: Rng) {
        self.placement.rng = rng;
    }

    /// Takes the operator steps to push to region leaders without waiting for a heartbeat. The
    /// caller must call this after each [`tick`](Scheduler::tick) and send each step to the
    /// leader's store. Delivery may fail, since unfinished steps are sent again.
    pub fn take_orders(&mut self) -> Answer<Vec<Order>> {
        let outbox = self.placement.operators.take_orders();
        Answer { value: outbox.orders.into_values().collect(), after: outbox.after }
    }

    /// Returns the region's running operator, or one that finished within
    /// [`OPERATOR_RECORD_TTL`](limits::OPERATOR_RECORD_TTL).
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `OperatorNotFound` if there is no such
    /// operator.
    pub fn operator(&self, region: RegionId) -> Result<Answer<OperatorInfo>> {
        self.cluster.check_bootstrapped()?;
        let info = self.placement.operators.info(region);
        let value = info.ok_or(Error::OperatorNotFound { region })?;
        Ok(Answer { value, after: LogPosition::default() })
    }

    /// Returns all running operators, ordered by region id.
    pub fn operators(&self) -> Answer<Vec<OperatorInfo>> {
        let running = self.placement.operators.running();
        let value = running.filter_map(|operator| self.placement.operators.info(operator.region));
        Answer { value: value.collect(), after: LogPosition::default() }
    }

    /// Adds an admin operator for a region, replacing any lower-priority operator that is running
    /// on it.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `KeyTooLarge` if a split key is too large.
    /// Returns `Invalid` if the region does not exist, the change does not apply to it, or it
    /// already has an operator of equal or higher priority.
    pub fn add_operator(&mut self, region: RegionId, change: Change) -> Result<Answer<()>> {
        self.cluster.check_bootstrapped()?;
        if self.cluster.regions.get(region).is_none() {
            return Err(Error::invalid(format!("region {region} not found")));
        }
        if let Change::Split { keys } = &change {
            self.check_split_keys(keys)?;
        }
        let desc = match &change {
            Change::Add { .. } => "admin-add-peer",
            Change::Promote { .. } => "admin-promote-learner",
            Change::Remove { .. } => "admin-remove-peer",
            Change::Replace { .. } => "admin-move-peer",
            Change::TransferLeader { .. } => "admin-transfer-leader",
            Change::LeaveJoint => "admin-leave-joint-state",
            Change::Split { .. } => "admin-split-region",
        };
        let (cause, priority) = (Cause::Admin, Priority::High);
        let plan = Plan { region, desc, cause, priority, change };
        if !self.placement.operators.may_begin(region, priority) {
            return Err(Error::invalid(format!(
                "cannot add operator {desc}: region {region} already has an operator of equal or higher priority"
            )));
        }
        if !self.carry_out(&plan) {
            return Err(Error::invalid(format!("cannot add operator {desc}: the change cannot be applied to region {region}")));
        }
        // The first step is checked immediately, so the operator may already be cancelled, for
        // example because the target store does not exist.
        match self.placement.operators.info(region).map(|info| info.status) {
            Some(Status::Canceled(why)) => Err(Error::invalid(format!("operator for region {region} was cancelled: {why}"))),
            _ => Ok(Answer { value: (), after: LogPosition::default() }),
        }
    }

    /// Cancels the region's running operator. Finished steps are not rolled back. The checkers
    /// clean up any intermediate state.
    ///
    /// # Errors
    /// Returns `NotBootstrapped` before bootstrap, and `OperatorNotFound` if the region has no
    /// running operator.
    pub fn cancel_operator(&mut self, region: RegionId) -> Result<Answer<()>> {
        self.cluster.check_bootstrapped()?;
        match self.placement.operators.cancel(region, self.placement.now) {
            true => Ok(Answer { value: (), after: LogPosition::default() }),
            false => Err(Error::OperatorNotFound { region }),
        }
    }

    pub(crate) fn health(&self) -> Health<'_> {
        self.cluster.health(&self.placement.config, self.placement.now)
    }

    pub(crate) fn picture(&self) -> Picture<'_> {
        Picture::new(&self.cluster, &self.placement.operators, self.health())
    }

    /// Returns the operator step to send in a region's heartbeat response, and the log position
    /// that must be durable first.
    pub(crate) fn next_order(&mut self, region: RegionId) -> Option<(Order, LogPosition)> {
        let Placement { config, now, operators, .. } = &mut self.placement;
        // Fast path: most regions have no operator.
        operators.get(region)?;
        let health = self.cluster.health(config, *now);
        operators.on_report(self.cluster.regions.get(region)?, &health, *now)
    }

    /// Sets the current time for scheduling. Stores and regions that are already known at the first
    /// call are treated as last seen at that time.
    pub(crate) fn set_placement_time(&mut self, now: Duration) {
        self.placement.now = now;
        if self.cluster.began.is_none() {
            self.cluster.began = Some(now);
            self.cluster.regions.begin_time(now);
        }
        for known in self.cluster.stores.values_mut() {
            known.heard.get_or_insert(now);
        }
    }

    /// Runs one iteration of the scheduling loop, if one is due.
    pub(crate) fn tick_placement(&mut self, now: Duration) {
        self.set_placement_time(now);
        if !self.cluster.bootstrapped || now < self.placement.next_patrol {
            return;
        }
        self.placement.next_patrol = now + limits::PATROL_INTERVAL;
        {
            let Placement { config, operators, .. } = &mut self.placement;
            let health = self.cluster.health(config, now);
            operators.on_tick(&self.cluster.regions, &health, now);
        }
        if !self.is_prepared() {
            return;
        }
        self.patrol();
        self.balance();
        if self.placement.next_bury <= now {
            self.placement.next_bury = now + BURY_INTERVAL;
            self.bury_empty_stores();
        }
    }

    /// Returns whether `prepare_timeout` has elapsed since startup.
    fn has_waited(&self) -> bool {
        let now = self.placement.now;
        let since_start = now.saturating_sub(self.cluster.began.unwrap_or(now));
        self.placement.config.prepare_timeout <= since_start
    }

    /// Returns whether scheduling can start. This requires heartbeats from 80% of regions, both
    /// overall and on each store that is up, unless `prepare_timeout` has elapsed.
    fn is_prepared(&mut self) -> bool {
        if self.placement.is_prepared {
            return true;
        }
        let regions = &self.cluster.regions;
        let most = |reported: u64, all: u64| 4 * all <= 5 * reported;
        let has_most = |(id, known): (&StoreId, &KnownStore)| {
            known.store.state != StoreState::Up
                || most(regions.reported_of(*id), regions.of_store(*id).regions)
        };
        let is_prepared = self.has_waited()
            || (regions.reported() > 0
                && most(regions.reported() as u64, regions.len() as u64)
                && self.cluster.stores.iter().all(has_most));
        self.placement.is_prepared = is_prepared;
        is_prepared
    }

    /// Runs the checkers on the next batch of regions in key order.
    fn patrol(&mut self) {
        let mut plans = Vec::new();
        let mut next = None;
        let share = (self.cluster.regions.len() / limits::PATROL_STEPS)
            .clamp(limits::PATROL_REGIONS, limits::PATROL_REGIONS_MAX);
        {
            let picture = self.picture();
            let from = self.cluster.regions.starting_at(&self.placement.cursor);
            for (looked_at, (region, reported_at)) in from.enumerate() {
                if looked_at == share {
                    next = Some(region.region.range.start.clone());
                    break;
                }
                if !picture.has_operator(region.region.id)
                    && picture.is_workable_since(region, reported_at)
                {
                    plans.extend(checker::check_workable(&picture, region));
                }
            }
        }
        self.placement.cursor = next.unwrap_or_default();
        for planned in plans {
            if !self.has_room_for(Class::Repair) {
                break;
            }
            // Check again, because operators started earlier in this loop have changed the store
            // loads.
            let plan = {
                let region = self.cluster.regions.get(planned.region);
                region.and_then(|region| checker::check(&self.picture(), region))
            };
            if let Some(plan) = plan {
                self.carry_out(&plan);
            }
        }
    }

    fn balance(&mut self) {
        let (now, regions) = (self.placement.now, &self.cluster.regions);
        // A region's size is unknown until its first heartbeat, which makes its stores appear
        // emptier than they are.
        if regions.reported() < regions.len() && !self.has_waited() {
            return;
        }
        if self.placement.leader_pace.next <= now {
            let has_found = self.begin_moves(Class::MoveLeaders);
            self.placement.leader_pace.tried(now, has_found);
        }
        if self.placement.region_pace.next <= now {
            let has_found = self.begin_moves(Class::MovePeers);
            self.placement.region_pace.tried(now, has_found);
        }
    }

    /// Runs a balancer and starts operators for the moves it finds. Returns whether any operator
    /// was started.
    fn begin_moves(&mut self, class: Class) -> bool {
        let mut begun = 0;
        while begun < MOVES_PER_TICK && self.has_room_for(class) {
            let mut rng = self.placement.rng.clone();
            let plan = match class {
                Class::MoveLeaders => balance_leader(&self.picture(), &mut rng),
                Class::MovePeers => balance_region(&self.picture(), &mut rng),
                Class::Repair | Class::Admin => unreachable!("not a balancer operator class"),
            };
            self.placement.rng = rng;
            match plan {
                Some(plan) if self.carry_out(&plan) => begun += 1,
                _ => break,
            }
        }
        begun > 0
    }

    fn has_room_for(&self, class: Class) -> bool {
        self.placement.operators.has_room_for(class, &self.placement.config)
    }

    /// Builds an operator from a plan and starts it. Returns whether it was started.
    fn carry_out(&mut self, plan: &Plan) -> bool {
        let Some(region) = self.cluster.regions.get(plan.region).cloned() else { return false };
        if !self.placement.operators.may_begin(plan.region, plan.priority) {
            return false;
        }
        let (mut new, mut rests_on) = (PeerId(0), LogPosition::default());
        if plan.needs_id(&region) {
            let Ok(Answer { value, after }) = self.alloc_id(1) else { return false };
            (new, rests_on) = (PeerId(value.first), after);
        }
        if mutant!("ids_before_they_are_durable") {
            rests_on = LogPosition::default();
        }
        let Some(steps) = build(plan, &region, &self.picture(), new) else { return false };
        let now = self.placement.now;
        let draft = Draft { steps, rests_on };
        let operator = Operator::new(plan, draft, region.region.epoch, now);
        let Placement { config, operators, .. } = &mut self.placement;
        operators.begin(operator, &region, &self.cluster.health(config, now), now);
        true
    }

    /// Turns offline stores that have no peers left into tombstones.
    fn bury_empty_stores(&mut self) {
        let picture = self.picture();
        let leaving: Vec<Store> = self
            .cluster
            .stores
            .values()
            .filter(|known| known.store.state == StoreState::Offline)
            .filter(|known| is_empty(&picture, known) || mutant!("stores_are_buried_alive"))
            .map(|known| known.store.clone())
            .collect();
        // If the region tree has gaps, an offline store may hold a region that has not been
        // reported yet.
        if leaving.is_empty() || !self.cluster.regions.is_complete() {
            return;
        }
        for store in leaving {
            self.commit(Record::StorePut(Store { state: StoreState::Tombstone, ..store }));
        }
    }
}

/// Returns whether a store has no peers and no operator is adding one. The store's own heartbeat
/// must also report zero regions, unless the store is disconnected.
fn is_empty(picture: &Picture<'_>, known: &KnownStore) -> bool {
    let id = known.store.id;
    let says_so = known.stats.as_ref().is_some_and(|stats| stats.region_count == 0);
    picture.regions.of_store(id).regions == 0
        && picture.load(id).adding == 0
        && (says_so || picture.health.is_silent(id))
}

#[cfg(test)]
mod tests {
    use types::{ApiMode, ClusterId, KeyRange, Peer, PeerRole, Region, RegionEpoch};

    use super::*;
    use crate::{Now, RegionInfo, StoreStats};

    #[test]
    fn what_one_of_many_regions_has_lost_is_noticed_soon() {
        const REGIONS: u64 = 20_000;
        let mut scheduler = Scheduler::new(ClusterId(1), ApiMode::V1);
        let store = |id| Store { id: StoreId(id), address: format!("{id}:1"), ..Store::default() };
        let _ = scheduler.bootstrap(store(1), Vec::new(), ApiMode::V1).unwrap();
        let now = |ms| Now { monotonic: Duration::from_millis(ms), wall_ms: 1_000_000 + ms };
        for id in 1..=3 {
            let _ = scheduler.put_store(store(id)).unwrap();
            let stats = StoreStats { store_id: StoreId(id), ..StoreStats::default() };
            let _ = scheduler.store_heartbeat(now(0), stats).unwrap();
        }
        let key = |number: u64| number.to_be_bytes().to_vec();
        for number in 1..=REGIONS {
            let peer = |id| Peer {
                id: PeerId(number * 3 + id),
                store_id: StoreId(id),
                role: PeerRole::Voter,
            };
            let replicas = if number == REGIONS { 2 } else { 3 };
            let region = Region {
                id: RegionId(number),
                range: KeyRange::new(key(number), key(number + 1)),
                epoch: RegionEpoch::FIRST,
                peers: (1..=replicas).map(peer).collect(),
            };
            let leader = region.peers.first().copied();
            let report = RegionInfo { region, leader, ..RegionInfo::default() };
            let _ = scheduler.region_heartbeat(report).unwrap();
        }
        let begun = (0..=8_200).step_by(100).find(|&ms| {
            scheduler.tick(now(ms));
            let begun = scheduler.operator(RegionId(REGIONS));
            begun.is_ok_and(|operator| operator.value.desc == "make-up-replica")
        });
        assert!(begun.is_some(), "the patrol should reach the last region within eight seconds");
    }
}
