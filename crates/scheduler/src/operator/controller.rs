//! The operator controller. It runs at most one operator per region, lets a higher-priority
//! operator replace a running operator, and resends steps.
//!
//! Heartbeats and steps can be lost, so a step is resent until a heartbeat shows its effect. An
//! operator that runs for too long times out, and the checkers repair any intermediate state.

use std::{collections::BTreeMap, time::Duration};

use types::{
    RegionId,
    limits::{OPERATOR_RECORD_TTL, OPERATOR_STEPS_WAITING_MAX},
    marks::{mutant, sometimes},
};

use super::{Cause, DispatchedStep, Operator, OperatorInfo, Progress};
use crate::{
    LogPosition, ScheduleConfig,
    cluster::{Health, RegionInfo, RegionTree},
};

/// How often a step is resent to a region leader that has not sent a heartbeat.
const PUSH_INTERVAL: Duration = Duration::from_secs(2);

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
    outbox: Outbox,
}

impl Operators {
    /// Returns the region's running operator.
    pub(crate) fn get(&self, region: RegionId) -> Option<&Operator> {
        self.running.get(&region)
    }

    /// Returns all running operators.
    pub(crate) fn running(&self) -> impl Iterator<Item = &Operator> {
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
        };
        self.running.values().filter(|operator| operator.class() == class).count() < limit
    }

    /// Returns whether an operator with this priority can start, i.e. the region has no operator of
    /// equal or higher priority.
    pub(crate) fn can_start(&self, region: RegionId, priority: super::Priority) -> bool {
        mutant!("several_operators_for_a_region")
            || self.get(region).is_none_or(|running| running.priority < priority)
    }

    /// Starts an operator and queues its first step. Any operator that is already running on the
    /// region is replaced.
    pub(crate) fn start(
        &mut self,
        operator: Operator,
        region: &RegionInfo,
        health: &Health<'_>,
        now: Duration,
    ) {
        if self.running.contains_key(&operator.region) {
            sometimes!("an operator replaces a lower-priority one");
            self.finish(operator.region, Status::Replaced, now);
        }
        self.running.insert(operator.region, operator);
        if let Some((step, after)) = self.on_heartbeat(region, health, now) {
            self.push(step, after);
        }
    }

    /// Cancels the region's running operator. Returns whether an operator was running.
    pub(crate) fn cancel(&mut self, region: RegionId, now: Duration) -> bool {
        let is_running = self.running.contains_key(&region);
        if is_running {
            self.finish(region, Status::Canceled("requested by an administrator"), now);
        }
        is_running
    }

    /// Advances the region's operator after a heartbeat. If a step is due, returns the step
    /// together with a log position. The step must not be sent until the log is durable up to that
    /// position.
    pub(crate) fn on_heartbeat(
        &mut self,
        region: &RegionInfo,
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
            Progress::Finished(status) => {
                self.finish(region.region.id, status, now);
                return None;
            }
        };
        operator.next_push = now + PUSH_INTERVAL;
        let step = DispatchedStep {
            region: region.region.id,
            epoch: region.region.epoch,
            leader,
            instruction,
        };
        Some((step, operator.depends_on))
    }

    /// Times out overdue operators, resends unfinished steps, and drops old operator results.
    pub(crate) fn on_tick(&mut self, regions: &RegionTree, health: &Health<'_>, now: Duration) {
        self.finished.retain(|_, (_, end)| now.saturating_sub(*end) < OPERATOR_RECORD_TTL);
        let is_due = |operator: &&Operator| {
            operator.next_push <= now
                || operator.is_timed_out(now)
                || regions.get(operator.region).is_none()
        };
        let due = self.running.values().filter(is_due);
        let due: Vec<RegionId> = due.map(|operator| operator.region).collect();
        for id in due {
            let operator = self.running.get_mut(&id).expect("a due operator should be running");
            operator.next_push = now + PUSH_INTERVAL;
            let is_timed_out = operator.is_timed_out(now);
            let Some(region) = regions.get(id) else {
                self.finish(id, Status::Canceled("the region no longer exists"), now);
                continue;
            };
            if is_timed_out {
                sometimes!("an operator times out");
                self.finish(id, Status::Timeout, now);
            } else if let Some((step, after)) = self.on_heartbeat(region, health, now) {
                self.push(step, after);
            }
        }
    }

    /// Takes all queued operator steps, leaving the outbox empty. The caller sends each step to its
    /// region leader once the log is durable up to `Outbox::after`.
    pub(crate) fn take_steps(&mut self) -> Outbox {
        std::mem::take(&mut self.outbox)
    }

    fn push(&mut self, step: DispatchedStep, after: LogPosition) {
        let steps = &mut self.outbox.steps;
        if steps.len() < OPERATOR_STEPS_WAITING_MAX || steps.contains_key(&step.region) {
            steps.insert(step.region, step);
            self.outbox.after = self.outbox.after.max(after);
        }
    }

    fn finish(&mut self, region: RegionId, status: Status, now: Duration) {
        let operator = self.running.remove(&region).expect("only a running operator can end");
        self.outbox.steps.remove(&region);
        self.finished.insert(region, (operator.info(status), now));
    }
}

impl Operator {
    fn class(&self) -> Class {
        match self.cause {
            Cause::Admin => Class::Admin,
            Cause::Replica => Class::Repair,
            Cause::Balance if self.moves_peers() => Class::MovePeers,
            Cause::Balance => Class::MoveLeaders,
        }
    }

    fn is_timed_out(&self, now: Duration) -> bool {
        self.timeout() < now.saturating_sub(self.started)
    }
}
