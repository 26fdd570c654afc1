//! The state of the scheduling loop: its operators, its timers and the cursors of its scans.
//!
//! The methods here read the cluster, but never change it or write to the log.

use std::time::Duration;

use runtime::Rng;
use types::{Bytes, RegionId, StoreId, limits};

use super::{
    budget::OPERATOR_COST,
    operator::{Class, Operator, Operators},
    patrol::Patrol,
    scatter,
    view::Batch,
};
use crate::{
    DispatchedStep, LogPosition, PlacementReport, Response, ScheduleConfig, StoreState,
    cluster::Cluster,
    events::Recorder,
    stores::{KnownStore, StoreContext, Stores},
};

/// How often to check for offline stores that are empty and can be *buried*, which is PD's term for
/// turning a store into a tombstone.
const BURY_INTERVAL: Duration = Duration::from_secs(10);

/// In-memory scheduling state that is kept between ticks. It is not persisted.
#[derive(Debug)]
pub(crate) struct Schedule {
    config: ScheduleConfig,
    rng: Rng,
    operators: Operators,
    pub(super) batch: Batch,
    /// The index at which the search of each [`Balancer`] resumes.
    pub(super) balancer_cursors: [usize; Balancer::ALL.len()],
    /// The time of the last tick. It also serves as the arrival time of region heartbeats.
    now: Duration,
    /// Whether enough regions have sent a heartbeat for scheduling to start.
    is_prepared: bool,
    next_patrol: Duration,
    next_bury: Duration,
    pub(super) patrol: Patrol,
    /// The key at which the scan for regions to merge resumes.
    merge_cursor: Bytes,
    /// The position at which the scan of the evicted stores' leaders resumes.
    eviction_cursor: usize,
    scatter_groups: scatter::Groups,
    /// The backoff of each [`Balancer`].
    backoffs: [Backoff; Balancer::ALL.len()],
}

/// A source of operators that even out the load.
#[derive(Clone, Copy, Debug)]
pub(super) enum Balancer {
    Hot,
    Leader,
    Region,
}

impl Balancer {
    /// The balancers, in the order in which a tick runs them.
    pub(super) const ALL: [Balancer; 3] = [Balancer::Hot, Balancer::Leader, Balancer::Region];

    /// Returns the number of operators that the balancer may start in one tick. A transfer ends
    /// within a tick or two, but a move that copies data holds its slot for hundreds of ticks.
    pub(super) fn moves_per_tick(self, config: &ScheduleConfig) -> usize {
        match self {
            Balancer::Hot => config.hot_region_schedule_limit.saturating_mul(4),
            Balancer::Leader => config.leader_schedule_limit,
            Balancer::Region => (config.region_schedule_limit / 512).max(4),
        }
    }

    /// Returns the class whose concurrency limit applies to the balancer's operators.
    pub(super) fn class(self) -> Class {
        match self {
            Balancer::Hot => Class::Hot,
            Balancer::Leader => Class::MoveLeaders,
            Balancer::Region => Class::MovePeers,
        }
    }
}

/// The backoff between runs of a balancer. The interval grows exponentially while the balancer
/// finds nothing to move.
#[derive(Clone, Copy, Debug, Default)]
struct Backoff {
    interval: Duration,
    next: Duration,
}

impl Backoff {
    const MAX_INTERVAL: Duration = Duration::from_secs(5);

    fn record_attempt(&mut self, now: Duration, found_move: bool) {
        self.interval = if found_move {
            Duration::ZERO
        } else {
            (self.interval.max(limits::PATROL_INTERVAL) * 13 / 10).min(Backoff::MAX_INTERVAL)
        };
        self.next = now + self.interval;
    }
}

impl Schedule {
    pub(crate) fn new(rng: Rng) -> Schedule {
        Schedule {
            config: ScheduleConfig::default(),
            rng,
            operators: Operators::default(),
            batch: Batch::default(),
            balancer_cursors: Default::default(),
            now: Duration::ZERO,
            is_prepared: false,
            next_patrol: Duration::ZERO,
            next_bury: Duration::ZERO,
            patrol: Patrol::default(),
            merge_cursor: Bytes::new(),
            eviction_cursor: 0,
            scatter_groups: scatter::Groups::default(),
            backoffs: Default::default(),
        }
    }

    /// Returns the inputs for judging stores at the time of the last tick.
    pub(crate) fn store_context<'a>(&'a self, cluster: &'a Cluster) -> StoreContext<'a> {
        StoreContext { cluster, config: &self.config, now: self.now }
    }

    /// Returns the findings of the last complete patrol.
    pub(crate) fn report(&self) -> Option<&PlacementReport> {
        self.patrol.report.as_ref()
    }

    #[cfg(feature = "testing")]
    pub(crate) fn largest_step(&self) -> usize {
        self.batch.budget.peak
    }

    #[cfg(feature = "testing")]
    pub(crate) fn observe_steps(&mut self, observer: fn()) {
        self.batch.budget.observer = Some(observer);
    }

    pub(crate) fn now(&self) -> Duration {
        self.now
    }

    /// Makes the next patrol check for empty offline stores.
    pub(crate) fn request_bury_check(&mut self) {
        self.next_bury = self.now;
    }

    pub(crate) fn operators(&self) -> &Operators {
        &self.operators
    }

    pub(crate) fn recorder(&mut self) -> &mut Recorder {
        &mut self.operators.recorder
    }

    /// Ends all operators, because the scheduler was deposed. Returns the recorded events.
    pub(crate) fn abandon(self) -> Recorder {
        self.operators.abandon(self.now)
    }

    /// Drops the queued leader transfers to a store that must not lead any more.
    pub(crate) fn withdraw_transfers_to(&mut self, store: StoreId) {
        self.operators.withdraw_transfers_to(store);
    }

    pub(super) fn merge_cursor(&self) -> &Bytes {
        &self.merge_cursor
    }

    /// Makes the next scan for merges start at `key`, or else at the first region.
    pub(super) fn resume_merges_at(&mut self, key: Option<Bytes>) {
        self.merge_cursor = key.unwrap_or_default();
    }

    /// Returns the position of the next `count` leaders to check on each evicted store.
    pub(super) fn next_eviction_batch(&mut self, count: usize) -> usize {
        let first = self.eviction_cursor;
        self.eviction_cursor = first.wrapping_add(count);
        first
    }

    /// Returns where the earlier regions of a scatter group were placed.
    pub(super) fn scatter_group(&mut self, name: &str) -> &mut scatter::Group {
        self.scatter_groups.get(name, self.now)
    }

    pub(crate) fn config(&self) -> &ScheduleConfig {
        &self.config
    }

    pub(crate) fn set_config(&mut self, config: ScheduleConfig) {
        self.config = config;
    }

    pub(super) fn rng(&self) -> &Rng {
        &self.rng
    }

    pub(crate) fn set_rng(&mut self, rng: Rng) {
        self.rng = rng;
    }

    pub(crate) fn set_now(&mut self, now: Duration) {
        self.now = now;
    }

    pub(super) fn start_operators(
        &mut self,
        operators: Vec<Operator>,
        cluster: &Cluster,
        stores: &Stores,
    ) {
        let health = stores.health(StoreContext { cluster, config: &self.config, now: self.now });
        let ids: Vec<RegionId> = operators.iter().map(|operator| operator.region).collect();

        // The influence of a replaced operator cannot be subtracted.
        if let Some(loads) = &mut self.batch.loads
            && ids.iter().any(|&id| self.operators.get(id).is_some())
        {
            loads.take();
        }
        self.operators.start(operators, &cluster.regions, &health, self.now);
        for operator in ids.into_iter().filter_map(|id| self.operators.get(id)) {
            self.batch.budget.charge(OPERATOR_COST);
            self.batch.add(operator, cluster);
        }
    }

    pub(super) fn tick_operators(&mut self, cluster: &Cluster, stores: &Stores) {
        let health = stores.health(StoreContext { cluster, config: &self.config, now: self.now });
        self.operators.on_tick(&cluster.regions, &health, self.now);
        if std::mem::take(&mut self.operators.has_freed_slot) {
            self.backoffs = Default::default();
        }
    }

    /// Makes the balancers run at the next tick, because a store has joined or returned.
    pub(crate) fn on_new_store(&mut self) {
        self.backoffs = Default::default();
        self.operators.progress.expect_moves(self.now);
    }

    /// Returns whether the balancers have started. A region's size is unknown before its first
    /// heartbeat, so its stores would appear emptier than they are.
    pub(crate) fn is_balancing(&self, cluster: &Cluster) -> bool {
        let regions = &cluster.regions;
        self.is_prepared && (regions.reported() >= regions.len() || self.prepare_timed_out(cluster))
    }

    /// Cancels the region's running operator. Returns whether there was one.
    pub(crate) fn cancel_operator(&mut self, region: RegionId, reason: &'static str) -> bool {
        self.operators.cancel(region, reason, self.now)
    }

    /// Returns the operator step to send in a region's heartbeat response, together with a log
    /// position. The step must not be sent until the log is durable up to that position.
    pub(crate) fn dispatch_step(
        &mut self,
        region: RegionId,
        cluster: &Cluster,
        stores: &Stores,
    ) -> Option<(DispatchedStep, LogPosition)> {
        // Fast path: most regions have no operator.
        self.operators.get(region)?;
        let health = stores.health(StoreContext { cluster, config: &self.config, now: self.now });
        let regions = &cluster.regions;
        self.operators.on_heartbeat(regions.get(region)?, regions, &health, self.now)
    }

    /// Takes the steps that must be pushed to region leaders.
    pub(crate) fn take_steps(&mut self) -> Response<Vec<DispatchedStep>> {
        let outbox = self.operators.take_steps();
        Response { value: outbox.steps.into_values().collect(), after: outbox.after }
    }

    /// Returns whether a patrol is due, and if so schedules the next one.
    pub(crate) fn start_patrol(&mut self) -> bool {
        let is_due = self.now >= self.next_patrol;
        if is_due {
            self.next_patrol = self.now + limits::PATROL_INTERVAL;
        }
        is_due
    }

    /// Returns whether a check for empty offline stores is due, and if so schedules the next one.
    pub(super) fn start_bury_check(&mut self) -> bool {
        let is_due = self.now >= self.next_bury;
        if is_due {
            self.next_bury = self.now + BURY_INTERVAL;
        }
        is_due
    }

    pub(super) fn is_balancer_due(&self, balancer: Balancer) -> bool {
        self.now >= self.backoffs[balancer as usize].next
    }

    /// Schedules the next run of a balancer that has just started `moves` operators.
    pub(super) fn on_balancer_run(&mut self, balancer: Balancer, moves: usize) {
        self.backoffs[balancer as usize].record_attempt(self.now, moves > 0);
    }

    /// Returns whether `prepare_timeout` has elapsed since startup.
    pub(super) fn prepare_timed_out(&self, cluster: &Cluster) -> bool {
        let now = self.now;
        let since_start = now.saturating_sub(cluster.started_at.unwrap_or(now));
        since_start >= self.config.prepare_timeout
    }

    /// Returns whether scheduling can start. At least 80% of the regions must have sent a
    /// heartbeat, both overall and on each store that is up. After `prepare_timeout`, scheduling
    /// starts regardless.
    pub(super) fn is_prepared(&mut self, cluster: &Cluster, stores: &Stores) -> bool {
        if self.is_prepared {
            return true;
        }

        let regions = &cluster.regions;
        let is_enough = |reported: u64, total: u64| 5 * reported >= 4 * total;
        let store_is_prepared = |(id, known): (&StoreId, &KnownStore)| {
            known.store.state != StoreState::Up
                || is_enough(regions.reported_on_store(*id), regions.store_counts(*id).regions)
        };

        let is_prepared = self.prepare_timed_out(cluster)
            || (regions.reported() > 0
                && is_enough(regions.reported() as u64, regions.len() as u64)
                && stores.all().iter().all(store_is_prepared));
        self.is_prepared = is_prepared;
        self.operators.progress.expect_moves(self.now);
        is_prepared
    }
}
