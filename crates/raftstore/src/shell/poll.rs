//! The poll thread, which owns the store. It drains the inbox, steps the store and performs the
//! store's outputs.

use std::{
    collections::VecDeque,
    panic::{self, AssertUnwindSafe},
    sync::{Arc, mpsc},
    task::Waker,
    time::Duration,
};

use runtime::Clock;
use types::{RegionError, limits};

use super::{
    Commits, Events, LookAtDisk, Transport, Views, Waiter,
    apply::{self, ApplyWorker, Work},
    inbox::{self, Inbox, Mail},
    jobs::Job,
    log::LogWriter,
    pace::{Due, Pace},
    views::TickTimes,
    waiters::{Waiters, Wanted},
};
use crate::{
    apply::Machine,
    error::{Error, Result},
    message::{MessageBody, StoreMessage},
    snapshot::{Descriptor, Snapshots},
    store::{DiskRoom, Input, Output, Response, Store, Token},
};

/// The maximum number of inbox items per loop iteration. Larger batches only add latency.
const MAIL_PER_TURN: usize = 4096;

/// The maximum number of pending requests for an inline fsync. With more, it pays to wake the log
/// thread, so that the poll thread can accept requests during the fsync.
const INLINE_WAITERS: usize = 4;

/// The maximum bytes for an inline fsync. A larger one would delay ticks and let leases expire.
const INLINE_BYTES: usize = 256 << 10;

/// The store and the resources that the poll thread uses to drive it.
pub(super) struct Poll<M: Machine, W> {
    pub(super) store: Store<M::Answer>,
    pub(super) inbox: Arc<Inbox<M::Answer, W>>,
    pub(super) views: Arc<Views>,
    pub(super) log: Arc<LogWriter>,
    pub(super) apply: Arc<ApplyWorker<M>>,
    pub(super) jobs: mpsc::Sender<Job>,
    pub(super) syncs: mpsc::Sender<Job>,
    pub(super) transport: Arc<dyn Transport>,
    pub(super) events: Arc<dyn Events>,
    pub(super) commits: Arc<dyn Commits>,
    pub(super) snapshots: Snapshots,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) disk_room: LookAtDisk,
    pub(super) state: PollState<W>,
}

/// The poll thread's mutable state.
pub(super) struct PollState<W> {
    waiters: Waiters<W>,
    ticks: TickTimes,
    pace: Pace,
    /// Whether the log thread may still be using the log writer.
    log_busy: bool,
    /// Whether the log has grown since the last maintenance request.
    log_grew: bool,
    /// The disk space level last delivered to the store.
    disk_room: DiskRoom,
    /// The number of work items outstanding on the apply thread.
    applying: usize,
    /// The messages to send at the end of this loop iteration.
    letters: Vec<StoreMessage>,
    wakers: Vec<Waker>,
    work: Vec<Work>,
    must_sync: bool,
    /// The bytes received for the log since the last fsync.
    log_bytes: usize,
    /// Follower reads that passed the timestamp check and must be released to the store.
    noted: Vec<u64>,
}

impl<W> PollState<W> {
    pub(super) fn new(now: Duration, tick: Duration) -> PollState<W> {
        PollState {
            waiters: Waiters::default(),
            ticks: TickTimes::new(now),
            pace: Pace::new(now, tick),
            log_busy: false,
            log_grew: false,
            disk_room: DiskRoom::default(),
            applying: 0,
            letters: Vec::new(),
            wakers: Vec::new(),
            work: Vec::new(),
            must_sync: false,
            log_bytes: 0,
            noted: Vec::new(),
        }
    }
}

impl<M: Machine, W: Waiter<M::Answer>> Poll<M, W> {
    /// Performs the store's initial outputs, so that its views are published before startup
    /// returns.
    pub(super) fn begin(&mut self) -> Result<()> {
        self.settle()
    }

    /// Runs the poll thread. A panic stops the store like any fatal error, because the other
    /// threads and pending requests would otherwise wait forever.
    pub(super) fn run(mut self) {
        let polled = panic::catch_unwind(AssertUnwindSafe(|| self.poll()));
        if let Err(error) = polled.unwrap_or_else(|_| Err(Error::bug())) {
            self.inbox.fail(error);
        }
        self.end();
    }

    /// Runs the event loop until the inbox is closed or the store fails.
    fn poll(&mut self) -> Result<()> {
        let mut mail = VecDeque::new();
        loop {
            let patience = self.state.pace.patience(self.clock.monotonic());
            self.inbox.take(&mut mail, patience);
            if self.inbox.failure().is_some() || (mail.is_empty() && self.inbox.is_closed()) {
                self.refuse(mail);
                return Ok(());
            }
            // Deliver ticks before messages, so that the store never overestimates a lease.
            self.tick_if_due()?;
            while !mail.is_empty() {
                let batch = mail.len().min(MAIL_PER_TURN);
                for mail in mail.drain(..batch) {
                    self.step(mail)?;
                }
                self.settle()?;
            }
            self.settle()?;
        }
    }

    /// Delivers the ticks that are due. If any were skipped, the store drops its leases.
    fn tick_if_due(&mut self) -> Result<()> {
        let now = self.clock.monotonic();
        let Due { ticks, is_time_lost } = self.state.pace.take(now);
        if ticks == 0 {
            return Ok(());
        }
        for _ in 0..ticks {
            self.state.ticks.begin(now);
            self.store.step(Input::Tick)?;
        }
        if is_time_lost {
            self.store.step(Input::TimeLost)?;
        }
        let room = (self.disk_room)();
        if room != self.state.disk_room {
            self.state.disk_room = room;
            self.store.step(Input::DiskRoom(room))?;
        }
        if self.state.log_grew && !self.state.log_busy {
            (self.state.log_grew, self.state.log_busy) = (false, true);
            self.log.ask_housekeeping();
        }
        Ok(())
    }

    fn step(&mut self, mail: Mail<M::Answer, W>) -> Result<()> {
        match mail {
            Mail::Request(wanted) => {
                self.state.log_bytes += inbox::cost(&wanted.kind);
                let request = self.state.waiters.admit(wanted);
                self.store.step(Input::Request(request))
            }
            Mail::Message(message) => {
                self.state.log_bytes += inbox::message_data(&message);
                self.store.step(Input::Message(message))
            }
            Mail::Done(input) => self.store.step(input),
            Mail::Applied { applied, pieces } => {
                self.state.applying -= pieces;
                self.store.step(applied)
            }
            Mail::LogIdle => {
                self.state.log_busy = false;
                Ok(())
            }
        }
    }

    /// Performs the store's outputs until the store has to wait for new input.
    fn settle(&mut self) -> Result<()> {
        loop {
            for output in self.store.turn()? {
                self.perform(output);
            }
            self.send();
            if !self.state.noted.is_empty() {
                for number in std::mem::take(&mut self.state.noted) {
                    self.store.step(Input::ReadNoted(number))?;
                }
                continue;
            }
            let is_calm = self.inbox.is_empty();
            if !self.state.work.is_empty() {
                let work = std::mem::take(&mut self.state.work);
                if is_calm && self.state.applying == 0 && apply::is_short(&work) {
                    let applied = self.apply.apply(work)?;
                    self.store.step(Input::Applied(applied))?;
                    continue;
                }
                self.state.applying += work.len();
                self.apply.ask(work);
            }
            if !self.state.must_sync {
                return Ok(());
            }
            (self.state.must_sync, self.state.log_grew) = (false, true);
            let is_much = INLINE_BYTES < std::mem::take(&mut self.state.log_bytes)
                || INLINE_WAITERS < self.state.waiters.len();
            if self.state.log_busy || !is_calm || is_much {
                self.state.log_busy = true;
                self.log.ask_sync();
                return Ok(());
            }
            let ticket = self.log.sync()?;
            self.store.step(Input::LogSynced(ticket))?;
        }
    }

    fn perform(&mut self, output: Output<M::Answer>) {
        match output {
            Output::Send(message) => self.post(message),
            Output::SyncLog => self.state.must_sync = true,
            Output::Apply(task) => self.state.work.push(Work::Task(task)),
            Output::Install { peer_id, descriptor } => {
                self.state.work.push(Work::Install { peer_id, descriptor });
            }
            // A send error can be ignored, because the job threads outlive this one unless the
            // store has failed.
            Output::SyncEngine => drop(self.syncs.send(Job::SyncEngine)),
            Output::MakeSnapshot { region_id } => {
                drop(self.jobs.send(Job::MakeSnapshot { region_id }));
            }
            Output::ForgetSnapshot { region_id, applied } => {
                drop(self.jobs.send(Job::ForgetSnapshot { region_id, applied }));
            }
            Output::ForgetMade { region_id, applied } => {
                drop(self.jobs.send(Job::ForgetMade { region_id, applied }));
            }
            Output::Reply { token, result } => self.answer(token, result),
            Output::Read { token, term, .. } => {
                let waiter = self.state.waiters.take(token);
                self.wake(waiter.and_then(|waiter| waiter.may_read(term)));
            }
            Output::View(view) => {
                let region_id = view.region.id;
                if self.views.put(*view, &self.state.ticks) {
                    self.events.leads_no_more(region_id);
                }
            }
            Output::Lease { region_id, lease } => {
                self.views.renew(region_id, lease, &self.state.ticks);
            }
            Output::Gone { region_id } => self.views.remove(region_id),
            Output::Report(report) => self.events.report(*report),
            Output::AskRegion { region_id } => self.events.ask_region(region_id),
            Output::Resolve { since } => self.events.resolve(since),
            Output::Resolved { regions } => self.views.resolve(&regions),
            Output::ReadAt { number, range, ts } => {
                if self.commits.are_over(&range, ts) {
                    self.state.noted.push(number);
                }
            }
            Output::CheckSplit(job) => drop(self.jobs.send(Job::CheckSplit(job))),
            Output::AskSplit { region, keys } => self.events.ask_split(region, keys),
            Output::WasSplit { regions } => self.events.was_split(regions),
            Output::HandedOver { gone, stayed } => self.events.handed_over(gone, stayed),
        }
    }

    fn answer(&mut self, token: Token, result: Result<Response<M::Answer>, RegionError>) {
        let waiter = self.state.waiters.take(token);
        self.wake(waiter.and_then(|waiter| waiter.answer(result)));
    }

    fn wake(&mut self, waker: Option<Waker>) {
        if let Some(waker) = waker
            && !self.state.wakers.last().is_some_and(|last| last.will_wake(&waker))
        {
            self.state.wakers.push(waker);
        }
    }

    fn post(&mut self, message: Box<StoreMessage>) {
        if let MessageBody::Raft { message: raft, .. } = &message.body
            && let raft::MessageBody::Snapshot(snapshot) = &raft.body
        {
            // Decoding cannot fail, because this store encoded the descriptor.
            let Ok(descriptor) = Descriptor::decode(&snapshot.data) else { return };
            let file = self.snapshots.made(descriptor.region.id, descriptor.applied);
            self.transport.send_snapshot(message, descriptor, file);
            return;
        }
        self.state.letters.push(*message);
    }

    /// Sends the buffered messages and wakes the completed requests. The views from this loop
    /// iteration are already published.
    fn send(&mut self) {
        if !self.state.letters.is_empty() {
            let room = Vec::with_capacity(self.state.letters.len());
            self.transport.send(std::mem::replace(&mut self.state.letters, room));
        }
        for waker in self.state.wakers.drain(..) {
            waker.wake();
        }
    }

    /// Rejects requests that never reached the store. They had no effect, so they are safe to
    /// retry.
    fn refuse(&mut self, mail: VecDeque<Mail<M::Answer, W>>) {
        for mail in mail {
            if let Mail::Request(Wanted { waiter: Some(waiter), .. }) = mail {
                let reason = "remote store stopped".to_owned();
                let retry_after = limits::RETRY_STOPPED_AFTER;
                let error = RegionError::ServerIsBusy { reason, retry_after };
                self.wake(waiter.answer(Err(error)));
            }
        }
    }

    /// Stops the other threads and fails all pending requests. Requests that reached the store fail
    /// as `Undetermined`.
    fn end(mut self) {
        self.inbox.close();
        for region in self.views.all() {
            self.views.remove(region.region.id);
        }
        let mut mail = VecDeque::new();
        self.inbox.take(&mut mail, Duration::ZERO);
        self.refuse(mail);
        for waiter in self.state.waiters.take_all() {
            let reason = "the store stopped while the request was in flight".to_owned();
            self.wake(waiter.answer(Err(RegionError::Undetermined { reason })));
        }
        self.send();
        self.log.end();
        self.apply.end();
        if let Some(error) = self.inbox.failure() {
            self.events.stopped(error);
        }
    }
}
