//! Admission control, which decides when a request starts and when it is rejected. See
//! docs/internals/decisions/0021-admission-control.md.
//!
//! Each [`Lane`] runs a limited amount of work at a time (`window.rs`). Further requests wait in a
//! fair queue (`fair_queue.rs`). If that queue persists, the controller sheds the requests that have
//! waited too long (`work.rs`), and records who caused the load (`shedding.rs`).
//!
//! The driver calls [`Controller::observe`] and [`Controller::try_admit`] for each request, and
//! [`Controller::enqueue`] if the request must wait.
//! It drains [`Controller::next`] after every enqueue, release and tick.

mod fair_queue;
mod misrouting;
mod mutants;
mod neighbours;
mod queue;
mod shedding;
#[cfg(test)]
mod tests;
mod window;
mod work;

use std::{net::IpAddr, time::Duration};

pub use mutants::MUTANTS;
pub use scheduler::Now;
use types::marks::mutant;
pub use window::{Grant, Load};
pub use work::{COST_BYTES, COST_TIME, Client, Kind, Lane, Priority, Work};

use self::{
    misrouting::Misrouting, neighbours::Neighbours, queue::Queue, shedding::Shedding,
    window::Window,
};

/// The interval between the ticks of an active controller.
pub const TICK: Duration = Duration::from_millis(50);

/// A queue that empties within this time is a burst, and loses no request.
pub const BURST_MAX: Duration = Duration::from_millis(500);

/// The interval at which the controller forgets idle clients, and checks whether it needs ticks.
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

/// The state and the counters of a lane.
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
    lanes: [LaneState<T>; Lane::ALL.len()],
    shedding: Shedding,
    neighbours: Neighbours,
    misrouting: Misrouting,
    is_active: bool,
    /// Whether a lane has been under load since the last cleanup.
    was_loaded: bool,
    next_cleanup: Duration,
}

#[derive(Debug)]
struct LaneState<T> {
    window: Window,
    queue: Queue<T>,
    rejected: u64,
}

impl<T> Controller<T> {
    /// Creates the controller of an idle store.
    pub fn new(limits: Limits) -> Controller<T> {
        let lanes = Lane::ALL.map(|lane| {
            let (window, capacity) = match lane {
                Lane::Write => (window::INITIAL, limits.write_queue_bytes / COST_BYTES),
                Lane::Read => (limits.read_threads, limits.read_queue_len),
                Lane::LongRead => (1, limits.read_queue_len),
            };
            let window = Window::new(lane, window);
            LaneState { window, queue: Queue::new(lane, capacity), rejected: 0 }
        });

        Controller {
            lanes,
            shedding: Shedding::default(),
            neighbours: Neighbours::default(),
            misrouting: Misrouting::default(),
            is_active: false,
            was_loaded: false,
            next_cleanup: Duration::ZERO,
        }
    }

    /// Counts a request, so that light clients are noticed. That includes reads without a lane.
    pub fn observe(&mut self, work: &Work) {
        if self.is_active {
            self.neighbours.count(work);
            if !work.is_retry {
                self.misrouting.on_attempt();
            }
        }
    }

    /// Returns whether the store serves light clients beside heavy ones.
    pub fn has_light_clients(&self, now: Duration) -> bool {
        self.is_active && self.neighbours.are_present(now)
    }

    /// Admits `work` if it does not have to wait.
    pub fn try_admit(&mut self, lane: Lane, work: &Work) -> Option<Grant> {
        let LaneState { window, queue, .. } = &mut self.lanes[lane as usize];
        let is_busy = window.is_full() || !queue.is_empty();
        if is_busy || window.is_loaded() {
            self.is_active = true;
            self.was_loaded = true;
        }

        let may_start = !is_busy || (window.has_reserve() && self.neighbours.is_light(work));
        (may_start || mutant!("admission_is_off")).then(|| window.grant(work))
    }

    /// Queues `work`, for which [`Controller::try_admit`] has failed.
    ///
    /// # Errors
    /// Returns `waiter` if its client's part of the queue is full. The request is then rejected.
    pub fn enqueue(&mut self, now: Now, lane: Lane, work: Work, waiter: T) -> Result<(), T> {
        let work = self.reclassify(work);
        self.shedding.on_demand(now.monotonic, &work.client, work.cost);
        let LaneState { window, queue, .. } = &mut self.lanes[lane as usize];
        let queued = queue.push(now, work, window.turnover(), waiter);
        queued.inspect_err(|_| self.on_rejected(now, lane, &work))
    }

    /// Returns the next request that stops waiting. It is rejected unless it has a grant.
    pub fn next(&mut self, now: Now, lane: Lane) -> Option<(T, Option<Grant>)> {
        let LaneState { window, queue, .. } = &mut self.lanes[lane as usize];
        if let Some((work, waiter)) = queue.pop_late(now.monotonic) {
            self.on_rejected(now, lane, &work);
            return Some((waiter, None));
        }

        // Background work fills the window, but clients must not wait for it.
        let may_overtake = queue.has_foreground() && !window.is_full_of_foreground();
        if window.is_full() && !may_overtake {
            return None;
        }

        let (work, waiter) = queue.pop()?;
        Some((waiter, Some(window.grant(&work))))
    }

    /// Ends a grant. `latency` is its duration, if the request was replicated.
    pub fn release(&mut self, grant: Grant, latency: Option<Duration>) {
        self.lanes[grant.lane() as usize].window.release(grant, latency);
    }

    /// Counts the time of a finished read towards its client's share.
    pub fn charge(&mut self, now: Duration, lane: Lane, work: &Work, time: Duration) {
        if self.is_active {
            let cost = (time.as_micros() / COST_TIME.as_micros()) as u64;
            self.shedding.on_demand(now, &work.client, cost);
            self.lanes[lane as usize].queue.charge(work, cost);
        }
    }

    /// Returns true if `work` is rejected, because it has waited too long for its connection's
    /// thread. Call this method only if that connection has had a backlog for [`BURST_MAX`].
    pub fn shed_if_late(&mut self, now: Now, lane: Lane, work: &Work) -> bool {
        let work = &self.reclassify(*work);
        let is_late = work.shed_at(lane, false).is_some_and(|at| now.monotonic >= at);
        if is_late {
            self.shedding.on_demand(now.monotonic, &work.client, work.cost);
            self.on_rejected(now, lane, work);
        }
        is_late
    }

    /// Returns true if `work`, which needs a leader on another store, is rejected instead of
    /// redirected (`misrouting.rs`). That happens only after overload, because it would delay a failover.
    pub fn shed_misrouted(&mut self, now: Now, lane: Lane, work: &Work) -> bool {
        let is_in_storm = !work.is_retry && self.misrouting.on_misrouted();
        let can_sleep = matches!(work.kind, Kind::New | Kind::Rollback) && work.timeout.is_none();

        let is_shed = is_in_storm && can_sleep && self.shedding.is_recent(now.monotonic);
        if is_shed {
            self.shedding.on_demand(now.monotonic, &work.client, work.cost);
            self.on_rejected(now, lane, work);
        }
        is_shed
    }

    /// Returns whether the controller needs a tick every [`TICK`].
    pub fn is_active(&self) -> bool {
        self.is_active
    }

    /// Adapts the window of writes to the store's load.
    pub fn tick(&mut self, now: Duration, mut load: Load) {
        self.misrouting.tick();
        self.neighbours.tick(now);
        load.has_light_clients |= self.has_light_clients(now);
        self.lanes[Lane::Write as usize].window.adapt(now, load);
        if now < self.next_cleanup {
            return;
        }

        self.next_cleanup = now + CLEANUP_INTERVAL;
        let has_waiters = self.lanes.iter().any(|lane| !lane.queue.is_empty());
        let was_loaded = std::mem::take(&mut self.was_loaded);
        self.is_active = was_loaded || has_waiters || self.shedding.is_recent(now);
        if !self.is_active {
            self.lanes[Lane::Write as usize].window.reset();
            self.neighbours = Neighbours::default();
        }
        for lane in &mut self.lanes {
            lane.queue.forget_idle_clients();
        }
    }

    /// Describes the heaviest clients if the store has been shedding load for several seconds.
    pub fn overload(&self, now: Duration) -> Option<Vec<String>> {
        self.shedding.is_sustained(now).then(|| self.shedding.heaviest_clients())
    }

    /// Returns the host of the first client in [`Controller::overload`].
    pub fn heaviest_host(&self, now: Duration) -> Option<IpAddr> {
        self.shedding.heaviest_host().filter(|_| self.shedding.is_sustained(now))
    }

    /// Returns the state and the counters of `lane`.
    pub fn statistics(&self, lane: Lane) -> Statistics {
        let LaneState { window, queue, rejected } = &self.lanes[lane as usize];
        Statistics { window: window.size(), waiting: queue.len() as u64, rejected: *rejected }
    }

    /// Reclassifies a request whose operation this store has rejected before.
    fn reclassify(&self, work: Work) -> Work {
        let Some(origin) = self.shedding.origin_of_rejected(work.operation) else { return work };
        match work.kind {
            // The client has slept, whereas other retries are immediate. The request keeps its age,
            // so it eventually overtakes all clients that give up.
            Kind::New if work.is_retry => Work { kind: Kind::Patient, start_ts: origin, ..work },
            // client-go rolls back every key of a failed transaction. Those rollbacks cost as much
            // as the rejected prewrites, and usually release nothing.
            Kind::Rollback if !mutant!("admission_hurries_rollbacks") => {
                Work { kind: Kind::Background, ..work }
            }
            _ => work,
        }
    }

    fn on_rejected(&mut self, now: Now, lane: Lane, work: &Work) {
        self.lanes[lane as usize].rejected += 1;
        self.shedding.remember(now.monotonic, work.operation, work.origin(now));
        if work.kind != Kind::Background {
            self.shedding.on_rejected(now.monotonic);
        }
    }
}
