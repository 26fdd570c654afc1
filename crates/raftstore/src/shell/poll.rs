//! The poll thread, which owns the store. It drains the inbox, steps the store and performs the
//! store's outputs.

use std::{
    collections::{BTreeMap, VecDeque},
    panic::{self, AssertUnwindSafe},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    task::Waker,
    time::Duration,
};

use runtime::{Clock, blocking, task::CpuTimes};
use types::{PeerId, RegionError, RegionId, limits};

use super::{
    Commits, DiskSpaceFn, Events, Transport, Views, Waiter,
    apply::{self, ApplyDelay, ApplyWorker, Work},
    busy::BusyMeter,
    group_commit::GroupCommit,
    inbox::{Inbox, InboxItem},
    jobs::{Job, JobQueues},
    log::LogWriter,
    ticker::{Due, Ticker},
    traffic::{Actions, Monitor},
    views::TickTimes,
    waiters::{PendingRequest, Waiters},
};
use crate::{
    apply::StateMachine,
    error::{Error, Result},
    message::StoreMessage,
    snapshot::{Descriptor, Snapshots},
    store::{DiskSpace, Input, Output, RequestKind, Response, Store, Token},
};

/// The maximum number of inbox items per loop iteration. Larger batches only add latency.
const ITEMS_PER_ITERATION: usize = 4096;

/// The maximum number of pending requests at which the poll thread still fsyncs inline. With more
/// requests, it is faster to hand the fsync to the log thread, so that the poll thread can accept
/// requests in the meantime.
const INLINE_WAITERS: usize = 4;

/// The maximum number of bytes that the poll thread fsyncs inline. A larger fsync would delay ticks
/// and let leases expire.
const INLINE_BYTES: u64 = 256 << 10;

/// The capacity that the buffer of outputs keeps between loop iterations.
const RETAINED_OUTPUTS: usize = 1024;

/// The store and the resources that the poll thread uses to drive it.
pub(super) struct Poll<M: StateMachine, W> {
    pub(super) store: Store<M::Response>,
    pub(super) inbox: Arc<Inbox<M::Response, W>>,
    pub(super) views: Arc<Views>,
    pub(super) traffic: Monitor,
    pub(super) busy: BusyMeter,
    pub(super) log: Arc<LogWriter>,
    pub(super) apply: Arc<ApplyWorker<M>>,
    pub(super) jobs: JobQueues,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) events: Arc<dyn Events>,
    pub(super) commits: Arc<dyn Commits>,
    pub(super) snapshots: Snapshots,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) disk_space: DiskSpaceFn,
    pub(super) cpu_times: fn() -> Option<CpuTimes>,
    /// An empty buffer for the store's outputs.
    pub(super) outputs: Vec<Output<M::Response>>,
    pub(super) state: PollState<W>,
}

/// The poll thread's mutable state.
pub(super) struct PollState<W> {
    waiters: Waiters<W>,
    ticks: TickTimes,
    ticker: Ticker,
    /// Whether the log thread may still be using the log writer.
    log_busy: bool,
    /// Whether the log has grown, shrunk or become idle since the last maintenance request.
    log_changed: bool,
    /// The disk space level last delivered to the store.
    disk_space: DiskSpace,
    /// The number of work items outstanding on the apply thread.
    applying: usize,
    /// The messages to send at the end of this loop iteration.
    outbox: Vec<StoreMessage>,
    wakers: Vec<Waker>,
    /// Cancels the outgoing snapshots, by region and recipient.
    cancel_flags: BTreeMap<(RegionId, PeerId), Weak<AtomicBool>>,
    work: Vec<Work>,
    apply_delay: ApplyDelay,
    group_commit: GroupCommit,
    /// The last write of this loop iteration.
    last_write: Option<Token>,
    must_sync: bool,
    /// The numbers of the follower reads that passed the timestamp check and have not been reported
    /// to the store yet.
    cleared_reads: Vec<u64>,
}

impl<W> PollState<W> {
    pub(super) fn new(
        now: Duration,
        tick: Duration,
        group_commit_delay_max: Duration,
    ) -> PollState<W> {
        PollState {
            waiters: Waiters::default(),
            ticks: TickTimes::new(now),
            ticker: Ticker::new(now, tick),
            log_busy: false,
            log_changed: false,
            disk_space: DiskSpace::default(),
            applying: 0,
            outbox: Vec::new(),
            wakers: Vec::new(),
            cancel_flags: BTreeMap::new(),
            work: Vec::new(),
            apply_delay: ApplyDelay::default(),
            group_commit: GroupCommit::new(group_commit_delay_max),
            last_write: None,
            must_sync: false,
            cleared_reads: Vec::new(),
        }
    }
}

impl<M: StateMachine, W: Waiter<M::Response>> Poll<M, W> {
    /// Performs the store's initial outputs, so that the peers' views are published before startup
    /// completes.
    pub(super) fn start(&mut self) -> Result<()> {
        self.store.record_region_events();
        *self.views.health.write() = self.store.health();
        self.process_outputs()
    }

    /// Runs the poll thread. A panic stops the store like any fatal error, because the other
    /// threads and pending requests would otherwise wait forever.
    pub(super) fn run(mut self) {
        let polled = panic::catch_unwind(AssertUnwindSafe(|| blocking::forbid(|| self.poll())));
        if let Err(error) = polled.unwrap_or_else(|_| Err(Error::panicked())) {
            self.inbox.fail(error);
        }
        self.shut_down();
    }

    /// Runs the event loop until the inbox is closed or the store fails.
    fn poll(&mut self) -> Result<()> {
        let mut incoming = VecDeque::new();
        loop {
            self.wait_for_input(&mut incoming);
            if self.inbox.failure().is_some() || (incoming.is_empty() && self.inbox.is_closed()) {
                self.reject(incoming);
                return Ok(());
            }
            self.iterate(&mut incoming)?;
        }
    }

    /// Runs one loop iteration, which empties `incoming`.
    pub(super) fn iterate(
        &mut self,
        incoming: &mut VecDeque<InboxItem<M::Response, W>>,
    ) -> Result<()> {
        // Deliver ticks before messages, so that the store never overestimates a lease.
        let start = self.clock.monotonic();
        self.tick_if_due(start)?;

        // A tick has outputs even if the inbox was empty.
        self.process_items(incoming)?;
        while !incoming.is_empty() {
            self.process_items(incoming)?;
        }
        self.busy.on_iteration(self.clock.monotonic() - start);
        Ok(())
    }

    /// Takes the inbox's items, waiting at most until a tick, a batch or deferred work is due.
    fn wait_for_input(&self, incoming: &mut VecDeque<InboxItem<M::Response, W>>) {
        let now = self.clock.monotonic();
        let (batch_size, batch_delay) =
            self.state.group_commit.wait(now).unwrap_or((1, Duration::MAX));
        let apply_delay =
            self.state.apply_delay.deadline().map_or(Duration::MAX, |at| at.saturating_sub(now));

        let timeout = self.state.ticker.time_to_next_tick(now).min(batch_delay).min(apply_delay);
        self.inbox.take(incoming, timeout, batch_size);
    }

    /// Steps the store with the first items of `incoming`, and performs its outputs.
    fn process_items(&mut self, incoming: &mut VecDeque<InboxItem<M::Response, W>>) -> Result<()> {
        let mut count = 0;
        while count < ITEMS_PER_ITERATION
            && let Some(item) = incoming.pop_front()
        {
            count += if let InboxItem::Messages(messages) = &item { messages.len() } else { 1 };
            self.step(item)?;
        }

        if let Some(last) = self.state.last_write.take() {
            let pending = self.state.waiters.len();
            self.state.group_commit.on_round(self.clock.monotonic(), last, pending);
        }
        self.process_outputs()
    }

    /// Delivers the ticks that are due. If any were skipped, the store drops its leases.
    fn tick_if_due(&mut self, now: Duration) -> Result<()> {
        let Due { ticks, has_missed_ticks } = self.state.ticker.take(now);
        if ticks == 0 {
            return Ok(());
        }

        // Read the traffic first, so that the heartbeats of these ticks include it.
        self.traffic.set_limits(self.store.load_limits());
        if let Some(Actions { reports, splits }) = self.traffic.read_if_due(now.as_secs()) {
            self.store.step(Input::Report(reports))?;
            for split in splits {
                self.events.ask_load_split(split);
            }
        }

        for region_id in self.snapshots.take_progress() {
            self.store.step(Input::SnapshotProgress(region_id))?;
        }
        self.store.step(Input::WriteRate(self.store.cx.engine.write_rate()))?;
        for _ in 0..ticks {
            self.state.ticks.record_tick(now);
            self.store.step(Input::Tick)?;
        }
        if has_missed_ticks {
            self.store.step(Input::TicksMissed)?;
        }

        // Reading the CPU times takes system calls, which only a store under load makes.
        let mut cpu = None;
        self.state.group_commit.tick(|| (self.cpu_times)().inspect(|it| cpu = Some(*it)));
        self.busy.tick(now, cpu);
        *self.views.health.write() = self.store.health();

        let disk_space = (self.disk_space)();
        if disk_space != self.state.disk_space {
            self.state.disk_space = disk_space;
            self.store.step(Input::DiskSpace(disk_space))?;
        }

        if self.state.log_changed && !self.state.log_busy {
            self.state.log_changed = false;
            self.state.log_busy = true;
            self.log.request_maintenance();
        }
        Ok(())
    }

    fn step(&mut self, item: InboxItem<M::Response, W>) -> Result<()> {
        match item {
            InboxItem::Request(pending) => {
                let request = self.state.waiters.admit(pending);
                if matches!(request.kind, RequestKind::Write { .. }) {
                    self.state.last_write = Some(request.token);
                }
                self.store.step(Input::Request(request))
            }
            InboxItem::Messages(messages) => {
                messages.into_iter().try_for_each(|message| self.store.receive(message))
            }
            InboxItem::Input(input) => self.store.step(input),
            InboxItem::Applied { applied, count } => {
                self.state.applying -= count;
                self.step_applied(applied)
            }
            InboxItem::JobDone(task) => {
                self.state.work.push(Work::Task(*task));
                Ok(())
            }
            InboxItem::SnapshotOffer(descriptor, reply) => {
                // The transfer may have been aborted in the meantime.
                let _ = reply.send(self.store.check_snapshot(&descriptor));
                Ok(())
            }
            InboxItem::LogIdle => {
                self.state.log_busy = false;
                Ok(())
            }
        }
    }

    /// Counts the applied writes as traffic, and passes the applier's results to the store.
    fn step_applied(&mut self, input: Input<M::Response>) -> Result<()> {
        if let Input::Applied(results) = &input {
            for applied in results {
                self.views.on_applied(applied.region_id, applied.state.index);
                self.views.count_applied(applied.region_id, &applied.written);
            }
        }
        self.store.step(input)
    }

    /// Performs the store's outputs until the store has to wait for new input.
    fn process_outputs(&mut self) -> Result<()> {
        loop {
            self.perform_ready()?;
            self.flush();
            for event in self.store.take_region_events() {
                self.events.region_changed(event);
            }

            // Each step below can feed the store a result, which may produce more outputs.
            if !self.state.cleared_reads.is_empty() {
                for number in std::mem::take(&mut self.state.cleared_reads) {
                    self.store.step(Input::ReadCleared(number))?;
                }
                continue;
            }

            // Apply a small batch inline if the store is idle, to save a thread handoff.
            let is_inbox_empty = self.inbox.is_empty();
            if self.is_apply_due() {
                let work = std::mem::take(&mut self.state.work);
                let is_idle = is_inbox_empty && self.state.applying == 0;
                if is_idle && apply::can_apply_inline::<M>(&work, &*self.store.cx.engine) {
                    let applied = self.apply.apply(work)?;
                    self.step_applied(Input::Applied(applied))?;
                    continue;
                }
                self.state.applying += work.len();
                self.apply.submit(work);
            }

            // Fsync the log: on the log thread under load or on a slow disk, and inline otherwise.
            if !self.state.must_sync {
                return Ok(());
            }
            self.state.must_sync = false;
            self.state.log_changed = true;
            let is_heavy = self.store.cx.log.unsynced_bytes() > INLINE_BYTES
                || self.state.waiters.len() > INLINE_WAITERS;
            if self.state.log_busy || !is_inbox_empty || is_heavy || self.log.is_slow() {
                self.state.log_busy = true;
                self.log.request_sync();
                return Ok(());
            }
            let ticket = self.log.sync()?;
            self.store.step(Input::LogSynced(ticket))?;
        }
    }

    fn perform_ready(&mut self) -> Result<()> {
        let mut outputs = std::mem::take(&mut self.outputs);
        self.store.handle_ready_into(&mut outputs)?;

        // Messages and tasks are large, so growing their vectors would copy much.
        let count = |is_kind: fn(&&Output<_>) -> bool| outputs.iter().filter(is_kind).count();
        self.state.outbox.reserve(count(|output| matches!(output, Output::Send(_))));
        self.state.work.reserve(count(|output| matches!(output, Output::Apply(_))));
        for output in outputs.drain(..) {
            self.perform(output);
        }

        outputs.shrink_to(RETAINED_OUTPUTS);
        self.outputs = outputs;
        Ok(())
    }

    fn is_apply_due(&mut self) -> bool {
        let PollState { work, waiters, apply_delay, .. } = &mut self.state;
        !work.is_empty()
            && apply_delay.is_due(work.iter().map(Work::task), waiters.len(), &*self.clock)
    }

    fn perform(&mut self, output: Output<M::Response>) {
        match output {
            Output::Send(message) => match Descriptor::of(&message) {
                None => self.state.outbox.push(message),
                Some(descriptor) => self.send_snapshot(Box::new(message), &descriptor),
            },
            Output::SyncLog => self.state.must_sync = true,
            Output::MaintainLog => self.state.log_changed = true,
            Output::Apply(task) => self.state.work.push(Work::Task(task)),
            Output::Install { peer_id, descriptor } => {
                self.state.work.push(Work::Install { peer_id, descriptor });
            }
            Output::SyncEngine => self.jobs.submit(Job::SyncEngine),
            Output::FetchEntries(fetch) => self.jobs.submit(Job::FetchEntries(fetch)),
            Output::GenerateSnapshot { region_id } => {
                self.jobs.submit(Job::GenerateSnapshot { region_id });
            }
            Output::DeleteReceivedSnapshot { region_id, applied } => {
                self.jobs.submit(Job::DeleteReceivedSnapshot { region_id, applied });
            }
            Output::CancelSnapshot { region_id, to } => {
                if let Some(flag) =
                    self.state.cancel_flags.get(&(region_id, to)).and_then(Weak::upgrade)
                {
                    flag.store(true, Ordering::Relaxed);
                }
            }
            Output::DeleteGeneratedSnapshot { region_id, applied } => {
                self.jobs.submit(Job::DeleteGeneratedSnapshot { region_id, applied });
            }
            Output::Reply { token, result } => self.respond(token, result),
            Output::Read { token, term, .. } => {
                let waiter = self.state.waiters.take(token);
                self.wake(waiter.and_then(|waiter| waiter.allow_read(term)));
            }
            Output::View(view) => {
                let region_id = view.region.id;
                let lost_leadership = self.views.put(*view, &self.state.ticks);
                if lost_leadership {
                    self.traffic.forget(region_id);
                    self.events.leadership_lost(region_id);
                }
            }
            Output::Lease { region_id, lease } => {
                self.views.renew(region_id, lease, &self.state.ticks);
            }
            Output::LeaseDuration { ticks } => self.views.set_lease_ticks(ticks),
            Output::PledgesRenewed { ticks } => self.views.renew_pledges(&ticks, &self.state.ticks),
            Output::PeerStopped { region_id } => {
                self.traffic.forget(region_id);
                self.views.remove(region_id);
            }
            Output::Report(mut report) => {
                self.traffic.complete(&mut report);
                self.events.report(*report);
            }
            Output::FetchRegion { region_id, start_key } => {
                self.events.fetch_region(region_id, start_key)
            }
            Output::ScanLocks { since } => self.events.scan_locks(since),
            Output::Resolved { regions } => self.views.resolve(&regions),
            Output::ResolveFinished => self.views.on_resolve_finished(),
            Output::CheckReadTs { number, range, ts } => {
                if self.commits.check_read_ts(&range, ts) {
                    self.state.cleared_reads.push(number);
                }
            }
            Output::CheckSplit(job) => self.jobs.submit(Job::CheckSplit(job)),
            Output::AllocateId => self.events.allocate_id(),
            Output::ReportLogMark(mark) => self.events.report_log_mark(mark),
            Output::AskSplit { region, keys } => self.events.ask_split(region, keys),
            Output::ReportSplit { regions } => self.events.report_split(regions),
            Output::LeadersDrained { transferred, remaining } => {
                self.events.leaders_drained(transferred, remaining)
            }
        }
    }

    fn respond(&mut self, token: Token, result: Result<Response<M::Response>, RegionError>) {
        self.state.group_commit.on_response(token, || self.clock.monotonic());
        let waiter = self.state.waiters.take(token);
        self.wake(waiter.and_then(|waiter| waiter.respond(result)));
    }

    fn wake(&mut self, waker: Option<Waker>) {
        if let Some(waker) = waker
            && !self.state.wakers.last().is_some_and(|last| last.will_wake(&waker))
        {
            self.state.wakers.push(waker);
        }
    }

    fn send_snapshot(&mut self, message: Box<StoreMessage>, descriptor: &Descriptor) {
        match self.snapshots.send(descriptor) {
            Ok(mut data) => {
                data.is_urgent = self.store.lacks_redundancy(message.region_id, message.to.id);
                let flags = &mut self.state.cancel_flags;
                flags.retain(|_, flag| flag.strong_count() > 0);
                flags.insert((message.region_id, message.to.id), data.cancel_flag());
                self.transport.send_snapshot(message, data);
            }
            Err(error) => {
                let region_id = message.region_id;
                self.events.snapshot_failed(region_id, &error);
                let failed = Input::SnapshotSent { region_id, to: message.to.id, arrived: false };
                self.inbox.push_unbounded(InboxItem::Input(failed));
            }
        }
    }

    /// Sends the buffered messages and wakes the tasks whose requests have completed. The views
    /// from this loop iteration are already published.
    fn flush(&mut self) {
        if !self.state.outbox.is_empty() {
            self.transport.send(std::mem::take(&mut self.state.outbox));
        }
        for waker in self.state.wakers.drain(..) {
            waker.wake();
        }
    }

    /// Rejects requests that never reached the store. They had no effect, so they are safe to
    /// retry.
    fn reject(&mut self, incoming: VecDeque<InboxItem<M::Response, W>>) {
        for item in incoming {
            if let InboxItem::Request(PendingRequest { waiter: Some(waiter), .. }) = item {
                let reason = "store has stopped".to_owned();
                let retry_after = limits::RETRY_STOPPED_AFTER;
                let error = RegionError::ServerIsBusy { reason, retry_after };
                self.wake(waiter.respond(Err(error)));
            }
        }
    }

    /// Stops the other threads and fails all pending requests. Requests that reached the store fail
    /// as `Undetermined`.
    fn shut_down(mut self) {
        self.inbox.close();
        for view in self.views.all() {
            self.views.remove(view.region.id);
        }

        let mut incoming = VecDeque::new();
        self.inbox.take(&mut incoming, Duration::ZERO, 1);
        self.reject(incoming);
        for waiter in self.state.waiters.take_all() {
            let reason = "the store stopped while the request was in flight".to_owned();
            self.wake(waiter.respond(Err(RegionError::Undetermined { reason })));
        }
        self.flush();

        self.store.cx.engine.stop_waiting();
        self.log.stop();
        self.apply.stop();
        if let Some(error) = self.inbox.failure() {
            self.events.stopped(error);
        }
    }
}
