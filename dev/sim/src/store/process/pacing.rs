//! Drives the poll thread's group commit and deferred applies in virtual time.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use raftstore::{
    shell::{ApplyDelay, GroupCommit, HeldWrites, Precedence},
    store::{Input, Request, RequestKind, Token},
};
use runtime::{Clock, task::CpuTimes};

use super::{Event, OrViolates, ProcessContext, StepResult, StoreProcess};
use crate::counts::count;

/// The state that decides when a store proposes and applies.
pub(super) struct Pacing {
    group_commit: GroupCommit,
    held: HeldWrites<Request>,
    apply_delay: ApplyDelay,
    /// The requests that the store has not responded to.
    pending: BTreeSet<Token>,
    cpu: CpuTimes,
}

impl Pacing {
    pub(super) fn new(interval_max: Duration) -> Pacing {
        Pacing {
            group_commit: GroupCommit::new(interval_max),
            held: HeldWrites::default(),
            apply_delay: ApplyDelay::default(),
            pending: BTreeSet::new(),
            cpu: CpuTimes::default(),
        }
    }

    /// Ages the load. The CPU is scarce in about half of the ticks.
    pub(super) fn tick(&mut self, context: &mut ProcessContext<'_>) {
        self.group_commit.tick(|| {
            self.cpu.running += Duration::from_millis(40);
            self.cpu.waiting += Duration::from_millis(context.rng.range(0..20));
            Some(self.cpu)
        });
    }

    pub(super) fn on_response(&mut self, token: Token, now: Duration) {
        self.pending.remove(&token);
        self.group_commit.on_response(token, || now);
    }
}

impl StoreProcess {
    /// Steps the store with the requests that need not wait any longer, as one round.
    pub(super) fn pace(
        &mut self,
        arrived: Option<Request>,
        context: &mut ProcessContext<'_>,
    ) -> StepResult {
        let now = self.clock.monotonic();
        let Pacing { group_commit, held, pending, .. } = &mut self.pacing;
        let (batch_size, delay) = group_commit.wait(now).unwrap_or((1, Duration::ZERO));

        let mut ready = VecDeque::new();
        held.set_batch_size(batch_size, &mut ready);
        if let Some(request) = arrived
            && !held.admit(Precedence::of(&request.kind), request, &mut ready)
        {
            count("writes_held");
            set_timer(delay, context);
        }

        pending.extend(ready.iter().map(|request| request.token));
        if let Some(last) = ready.iter().rfind(|it| matches!(it.kind, RequestKind::Write { .. })) {
            let concurrency = pending.len() + context.harness.options.background_requests;
            group_commit.on_round(now, last.token, concurrency);
        }
        for request in ready {
            self.store.step(Input::Request(request)).or_violates("store keeps running")?;
        }
        self.wake_applier(context);
        Ok(())
    }

    /// Returns whether the applier must start on its tasks now.
    pub(super) fn is_apply_due(&mut self, context: &mut ProcessContext<'_>) -> bool {
        let Pacing { apply_delay, pending, .. } = &mut self.pacing;
        let has_timer = apply_delay.deadline().is_some();
        let is_due = apply_delay.is_due(self.tasks.iter().map(Some), pending.len(), &*self.clock);
        if let Some(deadline) = apply_delay.deadline().filter(|_| !has_timer) {
            count("applies_deferred");
            set_timer(deadline - self.clock.monotonic(), context);
        }
        is_due
    }
}

fn set_timer(delay: Duration, context: &mut ProcessContext<'_>) {
    context.timer(delay.as_micros() as u64 + 1, Event::Pace.into());
}
