//! The operator controller. It runs at most one operator per region, lets a higher-priority
//! operator replace a running operator, and resends steps.
//!
//! Heartbeats and steps can be lost, so a step is resent until a heartbeat shows its effect. An
//! operator that runs for too long times out, and the checkers repair any intermediate state.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use types::{
    KeyRange, RegionId, StoreId,
    limits::{OPERATOR_RECORD_TTL, OPERATOR_STEPS_WAITING_MAX},
    marks::{mutant, sometimes},
};

use super::{
    Cause, DispatchedStep, Instruction, Operator, OperatorInfo, Progress, RANGE_CHANGED, step::Step,
};
use crate::{
    LogPosition, RegionInfo, ScheduleConfig, cluster::RegionTree, events::Recorder,
    schedule::progress::Tracker, stores::Health,
};

/// How often a step is resent to a region leader that has not sent a heartbeat.
const PUSH_INTERVAL: Duration = Duration::from_secs(2);

/// How long a peer may still appear after its operator has failed. This covers a step in flight and
/// two heartbeats of the peer's store.
const LATE_PEER_DELAY: Duration = Duration::from_secs(30);

/// The maximum number of scatter operators, including queued ones. Every cluster view iterates over
/// them.
const SCATTERS_MAX: usize = 1024;

/// The maximum number of concurrent transfers away from evicted stores. A transfer usually ends
/// within one tick, so about 600 leaders move per second.
const EVICTIONS_MAX: usize = 64;

/// An interrupted move can be resumed for this long, which allows for a patrol of a million regions.
const RESUME_TIME: Duration = Duration::from_secs(2 * 60);
const INTERRUPTED_MAX: usize = 1024;

/// The status of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// The operator is still running.
    Running,
    /// All steps have finished.
    Success,
    /// The operator did not finish within its timeout.
    Timeout,
    /// The operator was cancelled for the given reason.
    Canceled(&'static str),
    /// A higher-priority operator replaced this one.
    Replaced,
}

/// A group of operators that share a concurrency limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// Admin operators have no limit.
    Admin,
    Repair,
    MovePeers,
    MoveLeaders,
    Merge,
    Hot,
    Evict,
    Scatter,
}

/// The operator steps that are queued for sending. They must not be sent until the log is durable
/// up to `after`.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    /// The queued step of each region. A newer step replaces an unsent step.
    pub(crate) steps: BTreeMap<RegionId, DispatchedStep>,
    pub(crate) after: LogPosition,
}

/// The running operators and the results of recently finished ones.
#[derive(Debug, Default)]
pub(crate) struct Operators {
    running: BTreeMap<RegionId, Operator>,
    /// The last finished operator of each region, with its end time.
    finished: BTreeMap<RegionId, (OperatorInfo, Duration)>,
    /// The keys of `finished`, ordered by end time.
    ends: BTreeSet<(Duration, RegionId)>,
    outbox: Outbox,
    /// The recent moves that a split or another operator has ended, oldest first.
    interrupted: VecDeque<Interrupted>,
    pub(crate) progress: Tracker,
    /// Whether a move has ended since the last tick, so that a balancer may start the next one.
    pub(crate) has_freed_slot: bool,
    /// Records all events, so that operator events and other events stay in order.
    pub(crate) recorder: Recorder,
}

#[derive(Debug)]
struct Interrupted {
    range: KeyRange,
    from: StoreId,
    to: StoreId,
    ended_at: Duration,
}

impl Operators {
    /// Returns the region's running operator.
    pub(crate) fn get(&self, region: RegionId) -> Option<&Operator> {
        self.running.get(&region)
    }

    /// Returns all running operators.
    pub(crate) fn running(&self) -> impl ExactSizeIterator<Item = &Operator> {
        self.running.values()
    }

    /// Returns a description of the region's running operator, or else of its last finished
    /// operator.
    pub(crate) fn info(&self, region: RegionId) -> Option<OperatorInfo> {
        let running = self.running.get(&region).map(|operator| operator.info(Status::Running));
        running.or_else(|| self.finished.get(&region).map(|(info, _)| info.clone()))
    }

    /// Returns whether the class is below its concurrency limit.
    pub(crate) fn has_capacity_for(&self, class: Class, config: &ScheduleConfig) -> bool {
        let limit = match class {
            Class::Admin => return true,
            Class::Repair => config.replica_schedule_limit,
            Class::MovePeers => config.region_schedule_limit,
            Class::MoveLeaders => config.leader_schedule_limit,
            Class::Merge => config.merge_schedule_limit,
            // The balancer applies the limit to each store.
            Class::Hot => return config.hot_region_schedule_limit > 0,
            Class::Evict => EVICTIONS_MAX,
            Class::Scatter => SCATTERS_MAX,
        };

        // The two operators of a merge count as one.
        let counts = |operator: &&Operator| {
            operator.class() == class
                && operator.merged_regions().is_none_or(|(left, _)| left == operator.region)
        };
        self.running.values().filter(counts).count() < limit
    }

    /// Returns the time at which the region's last operator ended, if it was a merge that failed.
    pub(crate) fn merge_failed_at(&self, region: RegionId) -> Option<Duration> {
        let (info, end) = self.finished.get(&region)?;
        let is_merge = matches!(info.steps.last(), Some(Step::Merge { .. }));
        (is_merge && info.status != Status::Success).then_some(*end)
    }

    /// Returns whether an operator that was adding a peer to `store` has just failed. The region
    /// may have added that peer without reporting it yet.
    pub(crate) fn may_have_added_peer(&self, store: StoreId, now: Duration) -> bool {
        let recent = self.ends.range((now.saturating_sub(LATE_PEER_DELAY), RegionId(0))..);
        recent.map(|(_, region)| &self.finished[region]).any(|(info, end)| {
            let step = info.steps.get(info.finished_steps);
            let was_adding =
                matches!(step, Some(Step::AddLearner { peer }) if peer.store_id == store);
            was_adding && now.saturating_sub(*end) < LATE_PEER_DELAY
        })
    }

    /// Returns the sources of the interrupted moves of `range` to store `to`, latest first.
    pub(crate) fn interrupted_sources(
        &self,
        range: &KeyRange,
        to: StoreId,
    ) -> impl Iterator<Item = StoreId> {
        let moves = self.interrupted.iter().rev();
        moves.filter(move |it| it.to == to && it.range.overlaps(range)).map(|it| it.from)
    }

    /// Returns whether an operator with this priority can start, i.e. the region has no operator of
    /// equal or higher priority.
    pub(crate) fn can_start(&self, region: RegionId, priority: super::Priority) -> bool {
        mutant!("several_operators_for_a_region")
            || self.get(region).is_none_or(|running| running.priority < priority)
    }

    /// Starts one operator, or the two operators of a merge, and queues the first steps. Any
    /// operator that is already running on one of the regions is replaced.
    pub(crate) fn start(
        &mut self,
        operators: Vec<Operator>,
        regions: &RegionTree,
        health: &Health<'_>,
        now: Duration,
    ) {
        let ids: Vec<RegionId> = operators.iter().map(|operator| operator.region).collect();
        for &id in &ids {
            if self.running.contains_key(&id) {
                sometimes!("an operator replaces a lower-priority one");
                self.finish(id, Status::Replaced, now);
            }
        }

        for operator in operators.iter().filter(|operator| !operator.only_awaits_merge()) {
            self.recorder.record_operator(now, || operator.info(Status::Running));
        }
        self.running.extend(operators.into_iter().map(|operator| (operator.region, operator)));

        for region in ids.into_iter().filter_map(|id| regions.get(id)) {
            if let Some((step, after)) = self.on_heartbeat(region, regions, health, now) {
                self.push(step, after);
            }
        }
    }

    /// Cancels the region's running operator. Returns whether an operator was running.
    pub(crate) fn cancel(&mut self, region: RegionId, reason: &'static str, now: Duration) -> bool {
        let is_running = self.running.contains_key(&region);
        if is_running {
            self.finish(region, Status::Canceled(reason), now);
        }
        is_running
    }

    /// Drops the operators of a deposed leader. Returns the recorder, in which their cancellation
    /// is queued for the log.
    pub(crate) fn abandon(mut self, now: Duration) -> Recorder {
        let status = Status::Canceled("the scheduler lost leadership");
        for operator in self.running.values().filter(|operator| !operator.only_awaits_merge()) {
            self.recorder.queue_for_log(now, || operator.info(status));
        }
        self.recorder
    }

    /// Advances the region's operator after a heartbeat. If a step is due, returns the step
    /// together with a log position. The step must not be sent until the log is durable up to that
    /// position.
    pub(crate) fn on_heartbeat(
        &mut self,
        region: &RegionInfo,
        regions: &RegionTree,
        health: &Health<'_>,
        now: Duration,
    ) -> Option<(DispatchedStep, LogPosition)> {
        let operator = self.running.get_mut(&region.region.id)?;
        // Drop any queued step, since it was based on an older heartbeat.
        self.outbox.steps.remove(&region.region.id);

        let leader = region.leader?;
        let instruction = match operator.advance(region, health) {
            Progress::Dispatch(instruction) => instruction,
            Progress::Wait => return None,
            Progress::ReadyToMerge => self.merge_instruction(region, regions, health, now)?,
            Progress::Finished(status) => {
                self.finish(region.region.id, status, now);
                return None;
            }
        };

        let operator = self.running.get_mut(&region.region.id)?;
        operator.next_push = now + PUSH_INTERVAL;
        let step = DispatchedStep {
            region: region.region.id,
            epoch: region.region.epoch,
            leader,
            instruction,
        };
        Some((step, operator.depends_on))
    }

    /// Returns the instruction for a region that is ready to be merged. There is one only for the
    /// left region, and only once the right region is ready too.
    fn merge_instruction(
        &mut self,
        region: &RegionInfo,
        regions: &RegionTree,
        health: &Health<'_>,
        now: Duration,
    ) -> Option<Instruction> {
        let (left, right) = self.running.get(&region.region.id)?.merged_regions()?;
        if region.region.id == right {
            // Do not wait for a heartbeat of the left region, which may be hibernated.
            self.running.get_mut(&left)?.next_push = now;
            return None;
        }

        let source = regions.get(right)?;
        match self.running.get_mut(&right)?.advance(source, health) {
            Progress::ReadyToMerge => Some(Instruction::Merge { source: source.region.clone() }),
            Progress::Dispatch(_) | Progress::Wait => None,
            Progress::Finished(status) => {
                self.finish(right, status, now);
                None
            }
        }
    }

    /// Times out overdue operators, resends unfinished steps, and drops old operator results.
    pub(crate) fn on_tick(&mut self, regions: &RegionTree, health: &Health<'_>, now: Duration) {
        while let Some(&(end, region)) = self.ends.first()
            && now.saturating_sub(end) >= OPERATOR_RECORD_TTL
        {
            self.ends.pop_first();
            self.finished.remove(&region);
        }
        self.interrupted.retain(|interrupted| now < interrupted.ended_at + RESUME_TIME);
        self.progress.tick(self.running.values(), now);
        self.dequeue(health.config, now);

        let is_due = |operator: &&Operator| {
            now >= operator.next_push
                || self.is_timed_out(operator, now)
                || regions.get(operator.region).is_none()
        };
        let due = self.running.values().filter(is_due);
        let due: Vec<RegionId> = due.map(|operator| operator.region).collect();

        for id in due {
            // The operator may have ended together with the other operator of its merge.
            let Some(operator) = self.running.get_mut(&id) else { continue };
            operator.next_push = now + PUSH_INTERVAL;
            if regions.get(id).is_some_and(|region| operator.is_receiving(region, health)) {
                operator.progressed_at = now;
            }

            let is_timed_out = self.is_timed_out(&self.running[&id], now);
            let Some(region) = regions.get(id) else {
                self.finish(id, Status::Canceled("the region no longer exists"), now);
                continue;
            };

            if is_timed_out {
                sometimes!("an operator times out");
                self.finish(id, Status::Timeout, now);
            } else if let Some((step, after)) = self.on_heartbeat(region, regions, health, now) {
                self.push(step, after);
            }
        }
    }

    /// Takes all queued operator steps, leaving the outbox empty. The caller sends each step to its
    /// region leader once the log is durable up to `Outbox::after`.
    pub(crate) fn take_steps(&mut self) -> Outbox {
        std::mem::take(&mut self.outbox)
    }

    /// Drops the queued leader transfers to `store`. Their operators decide again at the next push.
    pub(crate) fn withdraw_transfers_to(&mut self, store: StoreId) {
        self.outbox.steps.retain(|_, step| {
            !matches!(step.instruction, Instruction::TransferLeader { to } if to.store_id == store)
        });
    }

    /// Starts queued operators whose target stores have room. Scattering uses only half of each
    /// store's limit, which leaves the other half for repairs.
    fn dequeue(&mut self, config: &ScheduleConfig, now: Duration) {
        let mut adding: BTreeMap<StoreId, usize> = BTreeMap::new();
        let started = self.running.values().filter(|operator| !operator.is_queued);
        for store in started.flat_map(Operator::stores_to_fill) {
            *adding.entry(store).or_default() += 1;
        }

        let limit = config.store_add_limit.div_ceil(2);
        for operator in self.running.values_mut().filter(|operator| operator.is_queued) {
            if operator.stores_to_fill().all(|store| *adding.entry(store).or_default() < limit) {
                for store in operator.stores_to_fill() {
                    *adding.entry(store).or_default() += 1;
                }
                operator.is_queued = false;
                operator.started = now;
                operator.progressed_at = now;
                operator.next_push = now;
            }
        }
    }

    /// Returns whether an operator has stalled. A region that only waits to be merged gets
    /// as much time as the region that has to move.
    fn is_timed_out(&self, operator: &Operator, now: Duration) -> bool {
        let partner = operator.partner().and_then(|partner| self.running.get(&partner));
        let timeout = partner.map_or(Duration::ZERO, Operator::timeout).max(operator.timeout());
        let progressed_at = partner.map_or(Duration::ZERO, |it| it.progressed_at);
        now.saturating_sub(progressed_at.max(operator.progressed_at)) > timeout
    }

    fn push(&mut self, step: DispatchedStep, after: LogPosition) {
        let steps = &mut self.outbox.steps;
        if steps.len() < OPERATOR_STEPS_WAITING_MAX || steps.contains_key(&step.region) {
            steps.insert(step.region, step);
            self.outbox.after = self.outbox.after.max(after);
        }
    }

    /// Ends a region's operator. If that operator is part of a merge, ends the other one too.
    fn finish(&mut self, region: RegionId, status: Status, now: Duration) {
        let operator = self.running.remove(&region).expect("only a running operator can end");
        self.outbox.steps.remove(&region);
        if !operator.only_awaits_merge() {
            self.recorder.record_operator(now, || operator.info(status));
        }
        if let Some((_, end)) = self.finished.insert(region, (operator.info(status), now)) {
            self.ends.remove(&(end, region));
        }
        self.ends.insert((now, region));
        self.on_move_ended(&operator, status, now);

        if let Some(partner) = operator.partner().and_then(|id| self.running.get_mut(&id))
            && partner.partner() == Some(region)
            && !mutant!("merge_operator_outlives_its_pair")
        {
            if status == Status::Success {
                partner.finished_steps = partner.steps.len();
            }
            let partner = partner.region;
            self.finish(partner, status, now);
        }
    }

    fn on_move_ended(&mut self, operator: &Operator, status: Status, now: Duration) {
        let Some(to) = operator.target() else { return };
        if status == Status::Success {
            self.progress.on_moved(operator);
            self.has_freed_slot = true;
        }

        // Any other end means that the move cannot succeed, or that an administrator opposes it.
        self.interrupted.retain(|it| it.to != to || it.range != operator.range);
        if let (Status::Replaced | Status::Canceled(RANGE_CHANGED), Some(from)) =
            (status, operator.source())
            && self.interrupted.len() < INTERRUPTED_MAX
        {
            let range = operator.range.clone();
            self.interrupted.push_back(Interrupted { range, from, to, ended_at: now });
        }
    }
}

impl Operator {
    /// Returns whether this is the right region of a merge and has no other step. The events of the
    /// left region's operator then describe the whole merge.
    fn only_awaits_merge(&self) -> bool {
        matches!(self.steps[..], [Step::Merge { right, .. }] if right == self.region)
    }

    fn class(&self) -> Class {
        match self.cause {
            Cause::Admin => Class::Admin,
            Cause::Replica => Class::Repair,
            Cause::Merge => Class::Merge,
            Cause::Hot => Class::Hot,
            Cause::Evict => Class::Evict,
            Cause::Scatter => Class::Scatter,
            Cause::Balance if self.moves_peers() => Class::MovePeers,
            Cause::Balance => Class::MoveLeaders,
        }
    }
}
