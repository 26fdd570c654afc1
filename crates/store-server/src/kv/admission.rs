//! Drives the store's admission controller ([`store_control::admission`]).
//!
//! A waiter is a callback, which runs on the thread that has freed its place. A thread of the read
//! pool can thus submit the next read itself, without a detour through that read's connection.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use engine::Pacer;
use prometheus_client::{collector::Collector, encoding::DescriptorEncoder};
use raftstore::{PeerView, shell::Views};
use rpc::{admission::memory_quota::Connection, monitoring::metrics};
use runtime::{Clock, wait::Wait};
use storage::{Error, Storage};
use store_control::{
    Activity,
    admission::{
        Client, Controller, Grant, Kind, Lane, Limits, Load, Now, Rejection, Statistics, TICK, Work,
    },
};
use tokio::sync::{Notify, oneshot};
use types::{
    PeerId, RegionId,
    health::{Problem, ProblemKind},
    sync::{Mutex, MutexGuard},
};

/// The cost of one step of a background job, which handles a batch of keys.
const BACKGROUND_STEP_COST: u64 = 32;

/// From this size on, the duration of an fsync depends on the disk's bandwidth.
const LARGE_FSYNC_BYTES: u64 = 32 << 10;

tokio::task_local! {
    /// The request that is being polled. Reads deep inside a handler queue on its behalf.
    pub(crate) static WORK: Work;
}

/// Receives the request's ticket or its rejection.
type Waiter = Box<dyn FnOnce(Result<Ticket, Rejection>) + Send>;

/// The admission control of a store. Clones share the controller.
#[derive(Clone)]
pub(crate) struct Admission(Arc<Shared>);

struct Shared {
    clock: Arc<dyn Clock>,
    /// The largest window of disk reads.
    disk_threads: u64,
    state: Mutex<State>,
    activated: Notify,
    /// Whether the controller gets ticks. Otherwise short reads need not take its lock.
    is_ticking: AtomicBool,
    /// The regions of the store, once it has opened.
    views: OnceLock<Arc<Views>>,
    activity: Activity,
}

struct State {
    controller: Controller<Waiter>,
    /// Whether a thread is calling the waiters of each lane. A cancelled waiter drops its ticket at
    /// once, which would otherwise recurse through the whole queue.
    is_dispatching: [bool; Lane::ALL.len()],
}

/// The permission to run a request. Dropping it admits the next one.
#[derive(Debug)]
pub(crate) struct Ticket {
    admission: Admission,
    grant: Option<Grant>,
    /// The time at which the request started to wait for Raft.
    proposed_at: Option<Duration>,
}

impl Admission {
    pub(crate) fn new(limits: Limits, disk_threads: u64, clock: Arc<dyn Clock>) -> Admission {
        let state =
            State { controller: Controller::new(limits), is_dispatching: Default::default() };
        Admission(Arc::new(Shared {
            clock,
            disk_threads,
            state: Mutex::new(state),
            activated: Notify::new(),
            is_ticking: false.into(),
            views: OnceLock::new(),
            activity: Activity::default(),
        }))
    }

    pub(crate) fn activity(&self) -> &Activity {
        &self.0.activity
    }

    /// Creates the admission control of a small store.
    #[cfg(test)]
    pub(crate) fn for_test(clock: Arc<dyn Clock>) -> Admission {
        let limits = Limits { write_queue_bytes: 1 << 30, read_queue_len: 100, read_threads: 2 };
        Admission::new(limits, 32, clock)
    }

    /// Describes work of the current connection, or of the store itself, that starts now.
    pub(crate) fn work(&self, kind: Kind) -> Work {
        Work::new(
            Client::new(Connection::current_client(), None, ""),
            kind,
            self.0.clock.monotonic(),
        )
    }

    /// Returns whether the store has been under load recently.
    pub(crate) fn is_active(&self) -> bool {
        self.0.is_ticking.load(Ordering::Relaxed)
    }

    /// See [`Controller::activate`].
    pub(crate) fn activate(&self) {
        let now = self.0.clock.monotonic();
        self.activating(&mut self.0.state.lock(), |controller| controller.activate(now));
    }

    /// See [`Controller::is_congested`].
    pub(super) fn is_congested(&self) -> bool {
        self.0.state.lock().controller.is_congested()
    }

    /// See [`Controller::is_recovering`].
    pub(crate) fn is_recovering(&self) -> bool {
        self.0.state.lock().controller.is_recovering()
    }

    /// See [`Controller::observe`].
    pub(crate) fn observe(&self, work: &mut Work) {
        if self.is_active() {
            self.0.state.lock().controller.observe(work);
        }
    }

    /// Waits until a write may start.
    pub(crate) async fn admit_write(&self, work: &Work) -> Result<Ticket, Error> {
        if self.is_paced(work) {
            drop(self.admit(Lane::Follower, work).await?);
        }
        self.admit(Lane::Write, work).await
    }

    /// Returns whether the write reaches the follower that has a queue of its own.
    fn is_paced(&self, work: &Work) -> bool {
        if !self.is_active() {
            return false;
        }
        let Some(store) = self.0.state.lock().controller.paced_store() else { return false };
        let has_replica = |view: &PeerView| view.region.peer_on(store).is_some();
        let views = self.0.views.get();
        views.and_then(|views| views.inspect(RegionId(work.region), has_replica)) == Some(true)
    }

    async fn admit(&self, lane: Lane, work: &Work) -> Result<Ticket, Error> {
        if let Some(ticket) = self.try_admit(&mut self.0.state.lock(), lane, work) {
            return Ok(ticket);
        }

        // If the request has been cancelled, the failed send drops its ticket.
        let (sender, receiver) = oneshot::channel();
        self.submit(lane, *work, Box::new(|ticket| drop(sender.send(ticket))));
        Ok(Wait::Admission.on(receiver).await.unwrap_or(Err(Rejection::BackOff))?)
    }

    /// Waits for the turn of a background job's next step. Returns at once unless writes are queued.
    pub(crate) async fn yield_to_clients(&self) {
        let work = Work { cost: BACKGROUND_STEP_COST, ..self.work(Kind::Background) };
        if let Err(error) = self.admit_write(&work).await {
            tracing::debug!(%error, "background job continues without its turn");
        }
    }

    /// Calls `waiter` when `work` is admitted or rejected, possibly on another thread.
    pub(super) fn submit(&self, lane: Lane, work: Work, waiter: Waiter) {
        let mut state = self.0.state.lock();
        if let Some(ticket) = self.try_admit(&mut state, lane, &work) {
            drop(state);
            return waiter(Ok(ticket));
        }

        let queued = state.controller.enqueue(self.now(), lane, work, waiter);
        self.dispatch(state, lane);
        if let Err((waiter, rejection)) = queued {
            waiter(Err(rejection));
        }
    }

    /// See [`Controller::charge`].
    pub(super) fn charge(&self, lane: Lane, work: &Work, time: Duration) {
        self.0.state.lock().controller.charge(self.0.clock.monotonic(), lane, work, time);
    }

    /// See [`Controller::check_wait`].
    pub(super) fn check_wait(&self, lane: Lane, work: &Work) -> Result<(), Error> {
        let check = |controller: &mut Controller<_>| controller.check_wait(self.now(), lane, work);
        self.activating(&mut self.0.state.lock(), check).map_err(Error::from)
    }

    /// See [`Controller::check_redirect`].
    pub(super) fn check_redirect(&self, work: &Work, leader: PeerId) -> Result<(), Error> {
        Ok(self.0.state.lock().controller.check_redirect(self.now(), work, leader)?)
    }

    /// Describes the overload of the store, if it has lasted for several seconds.
    pub(crate) fn overload(&self) -> Option<Problem> {
        let controller = &self.0.state.lock().controller;
        let mut problem = Problem::new(ProblemKind::Overloaded);
        problem.clients = controller.overload(self.0.clock.monotonic())?;
        problem.bottleneck = controller.bottleneck().map(|it| it.name().to_owned());
        Some(problem)
    }

    pub(crate) fn statistics(&self, lane: Lane) -> Statistics {
        self.0.state.lock().controller.statistics(lane)
    }

    /// Ticks the controller while it is active. Never returns.
    pub(crate) async fn keep_ticking(&self, storage: &Storage, pacer: Option<&Pacer>) {
        self.0.views.get_or_init(|| Arc::clone(storage.raft().views()));
        loop {
            self.0.activated.notified().await;
            self.0.is_ticking.store(true, Ordering::Relaxed);
            let mut meter = LoadMeter::new(storage, self.0.clock.monotonic());
            let mut announced = false;

            while self.0.state.lock().controller.is_active() {
                let now = self.0.clock.monotonic();
                let mut load = meter.measure(storage, now);
                let depth = pacer.map_or(u64::MAX, |pacer| pacer.statistics()[0].depth);
                load.disk_depth = Some(depth.min(self.0.disk_threads));
                load.burst_bytes = pacer
                    .filter(|_| meter.fsync_bytes >= LARGE_FSYNC_BYTES)
                    .map(Pacer::burst_bytes);

                self.0.state.lock().controller.tick(now, load);
                for lane in Lane::ALL {
                    self.dispatch(self.0.state.lock(), lane);
                }

                let has_light_clients = self.0.state.lock().controller.has_light_clients(now);
                if has_light_clients != announced {
                    announced = has_light_clients;
                    storage.raft().announce_light_clients(has_light_clients);
                }
                tokio::time::sleep(TICK).await;
            }
            self.0.is_ticking.store(false, Ordering::Relaxed);
        }
    }

    fn try_admit(&self, state: &mut State, lane: Lane, work: &Work) -> Option<Ticket> {
        let grant = self.activating(state, |controller| controller.try_admit(lane, work));
        grant.map(|grant| self.ticket(grant))
    }

    /// Makes a call that may activate the controller, and then starts its ticks.
    fn activating<T>(
        &self,
        state: &mut State,
        call: impl FnOnce(&mut Controller<Waiter>) -> T,
    ) -> T {
        let was_active = state.controller.is_active();
        let result = call(&mut state.controller);
        if state.controller.is_active() && !was_active {
            self.0.activated.notify_one();
        }
        result
    }

    /// Calls the waiters of `lane` that are admitted or rejected, without holding the lock.
    fn dispatch<'a>(&'a self, mut state: MutexGuard<'a, State>, lane: Lane) {
        if state.is_dispatching[lane as usize] || state.controller.statistics(lane).waiting == 0 {
            return;
        }

        let now = self.now();
        state.is_dispatching[lane as usize] = true;
        while let Some((waiter, grant)) = state.controller.next(now, lane) {
            drop(state);
            waiter(grant.map(|grant| self.ticket(grant)));
            state = self.0.state.lock();
        }
        state.is_dispatching[lane as usize] = false;
    }

    fn ticket(&self, grant: Grant) -> Ticket {
        Ticket { admission: self.clone(), grant: Some(grant), proposed_at: None }
    }

    fn now(&self) -> Now {
        Now { monotonic: self.0.clock.monotonic(), wall_ms: self.0.clock.wall_ms() }
    }
}

impl Ticket {
    /// Records why the request has to wait.
    pub(super) fn on_wait(&mut self, wait: Wait) {
        match wait {
            // The lock's holder may need this place to commit.
            Wait::Lock => self.release(),
            Wait::Raft if self.proposed_at.is_none() => {
                self.proposed_at = Some(self.admission.0.clock.monotonic());
            }
            _ => {}
        }
    }

    fn release(&mut self) {
        let Some(grant) = self.grant.take() else { return };
        let lane = grant.lane();
        let latency = self.proposed_at.map(|at| self.admission.0.clock.monotonic() - at);

        let mut state = self.admission.0.state.lock();
        state.controller.release(grant, latency);
        self.admission.dispatch(state, lane);
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.release();
    }
}

/// Derives the load of the write path from its cumulative statistics.
struct LoadMeter {
    last_time: Duration,
    last: storage::Statistics,
    apply_percent: u64,
    fsync: Duration,
    fsync_bytes: u64,
}

impl LoadMeter {
    fn new(storage: &Storage, now: Duration) -> LoadMeter {
        LoadMeter {
            last_time: now,
            last: storage.statistics(),
            apply_percent: 0,
            fsync: Duration::ZERO,
            fsync_bytes: 0,
        }
    }

    fn measure(&mut self, storage: &Storage, now: Duration) -> Load {
        let elapsed = now - std::mem::replace(&mut self.last_time, now);
        let before = std::mem::replace(&mut self.last, storage.statistics());
        let after = &self.last;

        let applying = Duration::from_micros(after.apply_micros.sum - before.apply_micros.sum);
        let percent = (100.0 * applying.div_duration_f64(elapsed.max(applying))) as u64;
        self.apply_percent = (3 * self.apply_percent + percent) / 4;

        let sync_micros = after.sync_micros.sum - before.sync_micros.sum;
        if let Some(micros) = sync_micros.checked_div(after.syncs - before.syncs) {
            self.fsync = (3 * self.fsync + Duration::from_micros(micros)) / 4;
            let bytes = (after.bytes - before.bytes) / (after.syncs - before.syncs);
            self.fsync_bytes = (3 * self.fsync_bytes + bytes) / 4;
        }

        let health = storage.raft().health();
        Load {
            busy_percent: storage.raft().busy_percent() + self.apply_percent,
            fsync: self.fsync,
            has_light_clients: health.others_have_light_clients,
            write_limits: health.write_limits,
            ..Load::default()
        }
    }
}

impl Collector for Admission {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let Statistics { window, waiting, .. } = self.statistics(Lane::Write);
        let waiting = waiting + self.statistics(Lane::Follower).waiting;
        let help = "Writes that wait for admission";
        metrics::gauge(&mut encoder, "tinykv_admission_waiting", help, None, waiting as f64)?;
        let help = "Small writes that may be in flight at once";
        metrics::gauge(&mut encoder, "tinykv_admission_window", help, None, window as f64)?;

        let rejected = Lane::ALL.iter().map(|lane| self.statistics(*lane).rejected).sum();
        let help = "Reads and writes that the store rejected because it was overloaded";
        metrics::counter(&mut encoder, "tinykv_admission_rejected", help, rejected)?;

        // The label has no port and no share, so that the series of an alert lasts.
        let heaviest = self.0.state.lock().controller.heaviest_host(self.0.clock.monotonic());
        let value = f64::from(heaviest.is_some());
        let labels = vec![("client", heaviest.map(|host| host.to_string()).unwrap_or_default())];
        let help = "1 while the store stays overloaded, with the host of its heaviest client";
        metrics::gauges(&mut encoder, "tinykv_admission_shedding", help, [(labels, value)])
    }
}

impl fmt::Debug for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Admission")
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use runtime::sim::SimClock;

    use super::*;

    #[test]
    fn lock_wait_passes_its_place_over_cancelled_waiters() {
        let admission = Admission::for_test(Arc::new(SimClock::new(Duration::ZERO)));
        let work = admission.work(Kind::New);
        let admit_or_cancel = |_| admission.admit_write(&work).now_or_never();
        let mut running: Vec<_> = (0..30_000).filter_map(admit_or_cancel).flatten().collect();

        let mut last = Box::pin(admission.admit_write(&work));
        running[0].on_wait(Wait::Raft);
        assert!((&mut last).now_or_never().is_none());

        running[0].on_wait(Wait::Lock);
        assert!(matches!(last.now_or_never(), Some(Ok(_))));
        assert_eq!(admission.statistics(Lane::Write).waiting, 0);
    }
}
