//! Admission control, which decides when a request starts and when it is rejected. See
//! docs/concepts/overload.md, and docs/internals/decisions/0021-admission-control.md for the reasons.
//!
//! Each [`Lane`] runs a limited amount of work at a time (`window.rs`), and writes also keep to a
//! rate. Further requests wait in a
//! fair queue (`fair_queue.rs`), until they start or reach their time limit. The request alone
//! determines the form of its rejection (`work.rs`), whatever the state of the lane (`state.rs`).
//!
//! The driver calls [`Controller::observe`] and [`Controller::try_admit`] for each request, and
//! [`Controller::enqueue`] if the request must wait.
//! It drains [`Controller::next`] after every enqueue, release and tick.

mod fair_queue;
mod neighbours;
mod queue;
mod redirects;
mod rejected;
mod report;
mod state;
#[cfg(test)]
mod tests;
mod window;
mod work;

use std::{net::IpAddr, time::Duration};

use raftstore::store::WriteLimits;
use runtime::RateLimiter;
pub use scheduler::Now;
use types::{PeerId, StoreId, marks::mutant};
pub use window::{Grant, Load};
pub use work::{COST_BYTES, Caller, Client, Kind, Lane, Priority, Rejection, Work};

use self::{
    neighbours::Neighbours, queue::Queue, redirects::Redirects, rejected::Rejected, report::Report,
    state::State, window::Window, work::COST_TIME,
};

/// The interval between the ticks of an active controller.
pub const TICK: Duration = Duration::from_millis(50);

/// Writers can save the credit of this much time.
const CREDIT_SAVINGS_MAX: Duration = Duration::from_millis(500);

/// A request that has waited for this long shows congestion.
pub const LONG_WAIT: Duration = Duration::from_millis(100);

/// A request that has waited for this long shows a standing queue.
const STANDING_WAIT: Duration = Duration::from_millis(250);

/// The interval at which the controller forgets idle clients.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);

/// The resources of a store.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The memory for waiting writes.
    pub write_queue_bytes: u64,
    /// The number of reads that may wait in each read lane.
    pub read_queue_len: u64,
    /// The number of threads in the read pool.
    pub read_threads: u64,
}

/// The resource for which requests wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bottleneck {
    /// The threads of the write path, the read pool or the network.
    Cpu,
    /// The reads that the disk serves in parallel.
    DiskReads,
    /// The write limit, or the fsyncs of the Raft log. Either may be a follower's.
    DiskWrites,
}

impl Bottleneck {
    /// Returns the stable name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Bottleneck::Cpu => "cpu",
            Bottleneck::DiskReads => "disk_reads",
            Bottleneck::DiskWrites => "disk_writes",
        }
    }
}

/// The counters of a lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The cost that may be in flight.
    pub window: u64,
    /// The number of waiting requests.
    pub waiting: u64,
    /// The number of rejected requests since the start.
    pub rejected: u64,
}

/// The admission controller of a store. `T` is the driver's handle for a waiting request.
#[derive(Debug)]
pub struct Controller<T> {
    lanes: [LaneControl<T>; Lane::ALL.len()],
    neighbours: Neighbours,
    redirects: Redirects,
    rejected: Rejected,
    report: Report,
    /// The cause of the last long wait.
    bottleneck: Option<Bottleneck>,
    /// The store whose limit [`Lane::Follower`] applies.
    paced_store: Option<StoreId>,
    next_cleanup: Duration,
}

#[derive(Debug)]
struct LaneControl<T> {
    state: State,
    window: Window,
    /// The lane's write limit. It is refilled once per tick, so the waiting writes share an fsync.
    credit: RateLimiter,
    queue: Queue<T>,
    rejected: u64,
}

impl<T> LaneControl<T> {
    fn set_limit(&mut self, now: Duration, limit: Option<u64>) {
        // A new limit starts with the credit of one tick.
        if self.credit.rate().is_none() {
            self.credit.refill(now.saturating_sub(TICK));
        }
        self.credit.set_rate(limit.map_or(0, |limit| limit.max(1)));
        self.credit.refill(now);
        if limit.is_some() {
            self.state.on_load(now);
        }
    }
}

impl<T> Controller<T> {
    /// Creates the controller of an idle store.
    pub fn new(limits: Limits) -> Controller<T> {
        let write_queue_len = limits.write_queue_bytes / COST_BYTES;
        let lanes = Lane::ALL.map(|lane| {
            let (window, capacity) = match lane {
                Lane::Write => (window::INITIAL, write_queue_len),
                Lane::Follower => (u32::MAX.into(), write_queue_len.div_ceil(2)),
                Lane::Read => (limits.read_threads, limits.read_queue_len),
                Lane::LongRead => (1, limits.read_queue_len),
                Lane::Disk => (window::INITIAL_DISK, limits.read_queue_len),
            };
            let window = Window::new(lane, window);
            LaneControl {
                state: State::Idle,
                window,
                credit: RateLimiter::new(0).with_burst(CREDIT_SAVINGS_MAX),
                queue: Queue::new(capacity),
                rejected: 0,
            }
        });

        Controller {
            lanes,
            neighbours: Neighbours::default(),
            redirects: Redirects::default(),
            rejected: Rejected::default(),
            report: Report::default(),
            bottleneck: None,
            paced_store: None,
            next_cleanup: Duration::ZERO,
        }
    }

    /// Counts a request, so that light clients are noticed. That includes reads without a lane.
    /// Reclassifies the request if it follows a rejected one.
    pub fn observe(&mut self, work: &mut Work) {
        if self.is_active() {
            self.classify(work);
            self.neighbours.count(work);
        }
    }

    /// Returns the store whose regions' writes must pass [`Lane::Follower`] first, if there is one.
    pub fn paced_store(&self) -> Option<StoreId> {
        self.paced_store
    }

    /// Admits `work` if it does not have to wait.
    pub fn try_admit(&mut self, lane: Lane, work: &Work) -> Option<Grant> {
        let LaneControl { state, window, credit, queue, .. } = &mut self.lanes[lane as usize];
        let has_room = window.has_room(work.kind != Kind::Background);
        let is_busy = !has_room || !has_credit(credit, work) || !queue.is_empty();
        if is_busy || window.is_loaded() {
            state.on_load(work.arrival);
        }

        // With room in the window, the queue only waits for credit.
        let skips_credit = has_room && work.is_finishing() && credit.rate().is_some();
        let is_light = || window.has_reserve() && self.neighbours.is_light(work);
        let may_start = !is_busy || skips_credit || is_light() || mutant!("admission_is_off");
        may_start.then(|| {
            credit.charge(work.bytes);
            window.grant(work)
        })
    }

    /// Queues `work`, for which [`Controller::try_admit`] has just failed.
    ///
    /// # Errors
    /// Rejects the request if its client's part of the queue is full.
    pub fn enqueue(
        &mut self,
        now: Now,
        lane: Lane,
        work: Work,
        waiter: T,
    ) -> Result<(), (T, Rejection)> {
        self.report.on_demand(now.monotonic, &work.client, work.cost);

        let LaneControl { state, window, credit, queue, .. } = &mut self.lanes[lane as usize];
        assert_ne!(*state, State::Idle, "an idle lane gets no ticks, so no request may wait there");
        let reject_at = work.reject_at(lane, state.is_shedding(), window.turnover());

        // Favourites make other writes late, which keeps the lane shedding. So the order by age
        // returns once the write limit lets the whole queue start in time.
        let rate = credit.rate().filter(|_| window.has_room(true));
        let wait = rate.map(|rate| Duration::from_millis(queue.bytes() * 1000 / rate));
        let is_in_time = wait.is_some_and(|wait| now.monotonic + wait < reject_at);
        let order = work.order(now, state.is_shedding() && !is_in_time);
        let Err(waiter) = queue.push(work, order, reject_at, waiter) else { return Ok(()) };

        // The request has not waited, so resending it at once would be a busy loop.
        match self.reject(now, lane, &work) {
            Rejection::Resend => Err((waiter, Rejection::BackOff)),
            rejection => Err((waiter, rejection)),
        }
    }

    /// Returns the next request that stops waiting.
    pub fn next(&mut self, now: Now, lane: Lane) -> Option<(T, Result<Grant, Rejection>)> {
        let LaneControl { window, credit, queue, .. } = &mut self.lanes[lane as usize];
        if let Some((work, waiter)) = queue.pop_late(now.monotonic) {
            return Some((waiter, Err(self.reject(now, lane, &work))));
        }

        let has_foreground = queue.oldest_foreground().is_some();
        if !window.has_room(has_foreground) || !has_credit(credit, queue.peek()?) {
            return None;
        }

        let (work, waiter) = queue.pop()?;
        credit.charge(work.bytes);
        Some((waiter, Ok(window.grant(&work))))
    }

    /// Ends a grant. `latency` is its duration, if the request was replicated.
    pub fn release(&mut self, grant: Grant, latency: Option<Duration>) {
        self.lanes[grant.lane() as usize].window.release(grant, latency);
    }

    /// Counts the time of a finished read towards its client's share.
    pub fn charge(&mut self, now: Duration, lane: Lane, work: &Work, time: Duration) {
        if self.is_active() {
            let cost = (time.as_micros() / COST_TIME.as_micros()) as u64;
            self.report.on_demand(now, &work.client, cost);
            self.lanes[lane as usize].queue.charge(work, cost);
            if lane == Lane::Disk {
                // A batch of cold keys is one request, but its client is not a light one.
                self.neighbours.count(&Work { cost, kind: Kind::Patient, ..*work });
            }
        }
    }

    /// Checks the time limit of `work`, which has waited for its connection's thread.
    ///
    /// # Errors
    /// Rejects the request if it has reached the limit.
    pub fn check_wait(&mut self, now: Now, lane: Lane, work: &Work) -> Result<(), Rejection> {
        self.report.on_demand(now.monotonic, &work.client, work.cost);
        self.on_wait(now.monotonic, lane, work.arrival, Bottleneck::Cpu);
        if now.monotonic < work.reject_at(lane, false, Duration::ZERO) {
            return Ok(());
        }
        Err(self.reject(now, lane, work))
    }

    /// Checks `work`, which needs `leader` on another store.
    ///
    /// # Errors
    /// Rejects the request if a redirect would prolong an overload.
    pub fn check_redirect(
        &mut self,
        now: Now,
        work: &Work,
        leader: PeerId,
    ) -> Result<(), Rejection> {
        let may_loop = work.timeout.is_none() && work.kind != Kind::Finishing;
        if may_loop && self.is_congested() && self.redirects.must_back_off(now, work, leader) {
            return Err(Rejection::BackOff);
        }
        Ok(())
    }

    /// Advances the states, and adapts the windows to the store's load.
    pub fn tick(&mut self, now: Duration, mut load: Load) {
        self.neighbours.tick(now);
        load.has_light_clients |= self.has_light_clients(now);
        let writes = &mut self.lanes[Lane::Write as usize];
        writes.window.adapt(now, load, writes.state);
        let WriteLimits { all, follower } = load.write_limits;
        writes.set_limit(now, all);
        self.lanes[Lane::Follower as usize].set_limit(now, follower.map(|(_, limit)| limit));
        self.paced_store = follower.map(|(store, _)| store);
        if let Some(depth) = load.disk_depth {
            self.lanes[Lane::Disk as usize].window.resize(depth);
        }

        for lane in Lane::ALL {
            let LaneControl { state, window, queue, .. } = &mut self.lanes[lane as usize];
            state.tick(now, !queue.is_empty());
            queue.assert_invariants();

            // A single query keeps a dozen long reads waiting.
            if let Some(arrival) = queue.oldest_foreground().filter(|_| lane != Lane::LongRead) {
                let is_cpu_bound = !window.has_room(true) && load.is_busy();
                let bottleneck = match lane {
                    Lane::Write if !is_cpu_bound => Bottleneck::DiskWrites,
                    Lane::Follower => Bottleneck::DiskWrites,
                    Lane::Disk => Bottleneck::DiskReads,
                    Lane::Write | Lane::Read | Lane::LongRead => Bottleneck::Cpu,
                };
                self.on_wait(now, lane, arrival, bottleneck);
            }
        }

        if now >= self.next_cleanup {
            self.next_cleanup = now + CLEANUP_INTERVAL;
            self.redirects.forget_old(now);
            for lane in &mut self.lanes {
                lane.queue.forget_idle_clients();
            }
        }

        if !self.is_active() {
            self.lanes[Lane::Write as usize].window.reset();
            self.neighbours = Neighbours::default();
            self.rejected = Rejected::default();
            self.bottleneck = None;
        }
    }

    /// Starts the ticks, because the store has a write limit. Even one client can exceed that.
    pub fn activate(&mut self, now: Duration) {
        self.lanes[Lane::Write as usize].state.on_load(now);
    }

    /// Returns whether the controller needs a tick every [`TICK`].
    pub fn is_active(&self) -> bool {
        self.lanes.iter().any(|lane| lane.state != State::Idle)
    }

    /// Returns whether requests have had long waits or rejections within the last minute.
    pub fn is_congested(&self) -> bool {
        self.lanes.iter().any(|lane| lane.state.is_congested())
    }

    /// Returns whether the store is shedding load, or is recovering from that.
    pub fn is_recovering(&self) -> bool {
        self.lanes.iter().any(|lane| lane.state.has_shed())
    }

    /// Returns whether the store serves light clients beside heavy ones.
    pub fn has_light_clients(&self, now: Duration) -> bool {
        self.neighbours.are_present(now)
    }

    /// Describes the heaviest clients if the store has been overloaded for several seconds.
    pub fn overload(&self, now: Duration) -> Option<Vec<String>> {
        self.report.is_sustained(now).then(|| self.report.heaviest_clients())
    }

    /// Returns the resource that caused the last long wait.
    pub fn bottleneck(&self) -> Option<Bottleneck> {
        self.bottleneck
    }

    /// Returns the host of the first client in [`Controller::overload`].
    pub fn heaviest_host(&self, now: Duration) -> Option<IpAddr> {
        self.report.heaviest_host().filter(|_| self.report.is_sustained(now))
    }

    /// Returns the counters of `lane`.
    pub fn statistics(&self, lane: Lane) -> Statistics {
        let LaneControl { window, queue, rejected, .. } = &self.lanes[lane as usize];
        Statistics { window: window.size(), waiting: queue.len() as u64, rejected: *rejected }
    }

    fn on_wait(&mut self, now: Duration, lane: Lane, arrival: Duration, bottleneck: Bottleneck) {
        if now >= arrival + LONG_WAIT {
            self.bottleneck = Some(bottleneck);
            self.lanes[lane as usize].state.on_long_wait(now);
        }
        if now >= arrival + STANDING_WAIT {
            self.report.on_overload(now);
        }
    }

    fn classify(&mut self, work: &mut Work) {
        // A retry keeps its age, so it eventually overtakes all others.
        if work.kind == Kind::New
            && work.is_retry
            && let Some(rejected) = self.rejected.take(work)
            && work.caller != Caller::FailFast
        {
            work.kind = Kind::Patient;
            work.start_ts = rejected.origin;
        }

        // client-go, which sends no timeout, rolls back every key of a failed transaction in the
        // background. The secondaries wait for the primary, but nothing waits for an unlocked secondary.
        if work.kind == Kind::Rollback && work.timeout.is_none() {
            let cancel = |lane: Lane| {
                let LaneControl { state, queue, .. } = &mut self.lanes[lane as usize];
                state.is_congested() && queue.cancel_prewrite(work)
            };
            work.is_secondary = [Lane::Write, Lane::Follower].into_iter().any(cancel)
                || self.rejected.take(work).is_some_and(|rejected| rejected.is_secondary);
            if work.is_secondary && !mutant!("admission_hurries_rollbacks") {
                work.kind = Kind::Background;
            }
        }
    }

    fn reject(&mut self, now: Now, lane: Lane, work: &Work) -> Rejection {
        let LaneControl { state, rejected, .. } = &mut self.lanes[lane as usize];
        *rejected += 1;
        if work.kind != Kind::Background {
            state.on_rejection(now.monotonic);
            self.report.on_overload(now.monotonic);
        }

        self.rejected.remember(now, work);
        work.rejection(lane)
    }
}

/// Returns whether the write limit lets `work` start. Finishing work never waits, because it
/// releases locks.
fn has_credit(credit: &RateLimiter, work: &Work) -> bool {
    work.is_finishing() || credit.covers(work.bytes)
}
