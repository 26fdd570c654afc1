//! Admission control, which decides when a request starts and when it is rejected. See
//! docs/internals/decisions/0021-admission-control.md.
//!
//! Each [`Lane`] runs a limited amount of work at a time (`window.rs`). Further requests wait in a
//! fair queue (`fair_queue.rs`). If that queue persists, the controller sheds the requests that have
//! waited too long (`work.rs`), and records who caused the load (`shedding.rs`). Clients with
//! short deadlines need more care (`impatience.rs` and `misrouting.rs`).
//!
//! The driver calls [`Controller::observe`] and [`Controller::try_admit`] for each request, and
//! [`Controller::enqueue`] if the request must wait.
//! It drains [`Controller::next`] after every enqueue, release and tick.

mod fair_queue;
mod impatience;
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
    impatience::{BACKOFF, Impatience},
    misrouting::Misrouting,
    neighbours::Neighbours,
    queue::Queue,
    shedding::{Rejection, Shedding},
    window::Window,
};

/// The interval between the ticks of an active controller.
pub const TICK: Duration = Duration::from_millis(50);

/// A queue that empties within this time is a burst, and loses no request.
pub const BURST_MAX: Duration = Duration::from_millis(500);

/// How long a store counts as recovering after it has shed load.
const RECOVERY: Duration = Duration::from_secs(60);

/// How long the window stays small after an impatient client had to wait.
const HURRY: Duration = Duration::from_secs(1);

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
    impatience: Impatience,
    /// The end of the recovery from the last rejection for lack of capacity.
    recovering_until: Duration,
    /// The store keeps a small window for impatient clients until this time.
    hurries_until: Duration,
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
            LaneState { window, queue: Queue::new(capacity), rejected: 0 }
        });

        Controller {
            lanes,
            shedding: Shedding::default(),
            neighbours: Neighbours::default(),
            misrouting: Misrouting::default(),
            impatience: Impatience::default(),
            recovering_until: Duration::ZERO,
            hurries_until: Duration::ZERO,
            is_active: false,
            was_loaded: false,
            next_cleanup: Duration::ZERO,
        }
    }

    /// Counts a request, so that light clients are noticed. That includes reads without a lane.
    pub fn observe(&mut self, work: &Work) {
        // Clients can lose their routes before any queue forms, because another node is the slowest.
        if work.is_retry && work.timeout.is_none() {
            self.is_active = true;
            self.was_loaded = true;
        }
        if !self.is_active {
            return;
        }

        self.neighbours.count(work);
        if work.timeout.is_none() {
            self.misrouting.on_request();
            self.detect_retry(work);
        }
    }

    /// Reports that another store has failed at the time `at`.
    pub fn on_failover(&mut self, at: Duration) {
        self.misrouting.on_failover(at);
    }

    /// Returns whether the store serves light clients beside heavy ones.
    pub fn has_light_clients(&self, now: Duration) -> bool {
        self.is_active && self.neighbours.are_present(now)
    }

    /// Admits `work` if it does not have to wait.
    pub fn try_admit(&mut self, lane: Lane, work: &Work) -> Option<Grant> {
        let work = &self.reclassify(*work);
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

        // Hurrying costs throughput, so it must end with the backlog.
        let may_abandon_locks =
            lane == Lane::Write && work.is_transactional() && self.is_impatient(&work);
        let LaneState { window, queue, .. } = &mut self.lanes[lane as usize];
        let is_shedding = queue.is_shedding(now.monotonic);
        let must_hurry = may_abandon_locks && is_shedding && queue.len() as u64 >= window.size();
        if must_hurry {
            self.hurries_until = now.monotonic + HURRY;
        }

        // A slow disk or a distant replica may free no slot within the usual limit.
        let shed_at = if must_hurry {
            Some(work.arrival + impatience::WAIT_MAX.max(window.turnover() / 3))
        } else {
            let shed_at = work.shed_at(lane, is_shedding);
            shed_at.map(|at| at.max(work.arrival + window.turnover()))
        };

        let queued = queue.push(now, work, shed_at, waiter);
        queued.inspect_err(|_| self.on_shed(now, lane, &work))
    }

    /// Returns the next request that stops waiting. It is rejected unless it has a grant.
    pub fn next(&mut self, now: Now, lane: Lane) -> Option<(T, Option<Grant>)> {
        let LaneState { window, queue, .. } = &mut self.lanes[lane as usize];
        if let Some((work, waiter)) = queue.pop_late(now.monotonic) {
            self.on_shed(now, lane, &work);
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
        self.detect_retry(work);
        let work = &self.reclassify(*work);
        let is_late = work.shed_at(lane, false).is_some_and(|at| now.monotonic >= at);
        if is_late {
            self.shedding.on_demand(now.monotonic, &work.client, work.cost);
            self.on_shed(now, lane, work);
        }
        is_late
    }

    /// Returns true if `work`, which needs a leader on another store, is rejected instead of
    /// redirected (`misrouting.rs`). That happens only after overload.
    pub fn shed_misrouted(&mut self, now: Now, lane: Lane, work: &Work) -> bool {
        let is_in_storm =
            work.timeout.is_none() && self.misrouting.on_misrouted(now.monotonic, work.is_retry);
        if !is_in_storm || now.monotonic >= self.recovering_until {
            return false;
        }

        self.impatience.on_routes_lost(now.monotonic, work.client.addr);
        let is_shed = work.kind == Kind::New;
        if is_shed {
            self.shedding.on_demand(now.monotonic, &work.client, work.cost);
            self.on_rejected(now, lane, work);
        }
        is_shed
    }

    /// Records that a rejected prewrite has ended its transaction.
    pub fn on_aborted(&mut self, prewrite: &Work, keys_hash: u64) {
        self.impatience.on_aborted(prewrite.start_ts, keys_hash);
    }

    /// Returns true if a rollback has the keys of a prewrite that this store has aborted. The rollback
    /// then needs no record, because [`Controller::may_retry`] blocks that prewrite.
    pub fn is_needless(&mut self, rollback: &Work, keys_hash: u64) -> bool {
        self.impatience.roll_back(rollback.start_ts, keys_hash)
    }

    /// Returns whether a retried prewrite may run. If so, its rollback will need a record.
    pub fn may_retry(&mut self, prewrite: &Work, keys_hash: u64) -> bool {
        self.impatience.revoke_abort(prewrite.start_ts, keys_hash)
    }

    /// Returns whether the client would give up during its backoff, so that a rejection should fail
    /// the operation at once. That never applies to a retry, whose first attempt may have succeeded.
    pub fn is_impatient(&self, work: &Work) -> bool {
        work.is_first_without_deadline() && self.impatience.contains(work.arrival, work.client.addr)
    }

    /// Returns whether the store has shed load or seen a storm within the last minute. Optional work
    /// should wait.
    pub fn is_recovering(&self, now: Duration) -> bool {
        let last_storm = self.misrouting.last_storm();
        now < self.recovering_until || last_storm.is_some_and(|at| now < at + RECOVERY)
    }

    /// Returns whether the controller needs a tick every [`TICK`].
    pub fn is_active(&self) -> bool {
        self.is_active
    }

    /// Adapts the window of writes to the store's load.
    pub fn tick(&mut self, now: Duration, mut load: Load) {
        self.misrouting.tick(now, self.lanes[Lane::Write as usize].queue.is_shedding(now));
        self.neighbours.tick(now);
        load.has_light_clients |= self.has_light_clients(now);
        self.lanes[Lane::Write as usize].window.adapt(now, load, now < self.hurries_until);
        if now < self.next_cleanup {
            return;
        }

        self.next_cleanup = now + CLEANUP_INTERVAL;
        let has_waiters = self.lanes.iter().any(|lane| !lane.queue.is_empty());
        let was_loaded = std::mem::take(&mut self.was_loaded);
        self.is_active = was_loaded || has_waiters || self.is_recovering(now);
        self.impatience.forget_before(now.saturating_sub(RECOVERY));
        if !self.is_active {
            self.lanes[Lane::Write as usize].window.reset();
            self.neighbours = Neighbours::default();
            self.misrouting = Misrouting::default();
            self.impatience = Impatience::default();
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

    /// Notices a client that is back after its backoff.
    fn detect_retry(&mut self, work: &Work) {
        // A raw operation is known only by its key, so a redirected one can resemble a rejected one.
        let is_identified =
            work.is_transactional() || (work.is_retry && !self.misrouting.has_redirects());
        if work.kind == Kind::New
            && is_identified
            && let Some(first) = self.shedding.first_rejection(work.operation)
            && work.arrival >= first.at + BACKOFF.start
        {
            self.impatience.on_retry(work.arrival, first.connection);
        }
    }

    /// Reclassifies a request by the store's recent rejections.
    fn reclassify(&self, work: Work) -> Work {
        match work.kind {
            Kind::New if work.is_retry => {
                let Some(first) = self.shedding.first_rejection(work.operation) else {
                    return work;
                };

                // After just one backoff, the client may be about to give up. The request keeps its
                // age, so it eventually overtakes all clients that do.
                let is_patient = work.timeout.is_some() || work.arrival >= first.at + BACKOFF.end;
                let kind = if is_patient { Kind::Patient } else { Kind::New };
                Work { kind, start_ts: first.origin, ..work }
            }
            // client-go rolls back every key of a failed transaction, and does not wait for that.
            Kind::Rollback
                if work.timeout.is_none()
                    && self.shedding.is_recent(work.arrival)
                    && !mutant!("admission_hurries_rollbacks") =>
            {
                Work { kind: Kind::Background, ..work }
            }
            _ => work,
        }
    }

    /// Records a rejection for lack of capacity. Only those allow rejecting a storm, or a client
    /// whose deadlines expire for other reasons would be rejected forever.
    fn on_shed(&mut self, now: Now, lane: Lane, work: &Work) {
        if work.kind != Kind::Background {
            self.is_active = true;
            self.recovering_until = now.monotonic + RECOVERY;
        }
        self.on_rejected(now, lane, work);
    }

    fn on_rejected(&mut self, now: Now, lane: Lane, work: &Work) {
        self.lanes[lane as usize].rejected += 1;
        if work.kind == Kind::Background {
            return;
        }

        let connection = work.client.addr;
        let rejection = Rejection { at: now.monotonic, connection, origin: work.origin(now) };
        let is_first = self.shedding.remember(work.operation, rejection);
        self.shedding.on_rejected(now.monotonic);

        // Only a transaction leaves locks if its client gives up. A read may retry on another store.
        let takes_locks = lane == Lane::Write && work.is_transactional();
        if is_first && takes_locks && work.is_first_without_deadline() {
            self.impatience.on_rejected(now.monotonic, connection);
        }
    }
}
