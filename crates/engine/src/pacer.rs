//! Keeps the disk's queue short, so that a client's read or an fsync never waits behind much I/O.
//! See docs/internals/decisions/0022-disk-reads.md.
//!
//! Each read or write of an SST takes slots while it is in flight. Requests and background work
//! have separate sets of slots, so neither can starve the other. The size of each set follows the
//! disk's latency (`depth.rs`). Background work tolerates less latency, and so yields to requests.
//! Snapshots have a third set, which never falls below a share of the I/O in flight. A saturated
//! store could otherwise not send away the data that saturates it.

mod depth;

use std::{
    collections::VecDeque,
    fmt,
    sync::Arc,
    thread::{self, Thread},
    time::Duration,
};

use runtime::{
    Clock,
    blocking::{self, Priority},
};
use types::{Histogram, sync::Mutex};

use self::depth::Depth;

/// A slot covers one random read, or this many bytes of a longer read or write.
pub(crate) const SLOT_BYTES: u64 = 64 << 10;

/// The maximum size of a readahead, and of a write.
pub(crate) const CHUNK_BYTES_MAX: u64 = 8 * SLOT_BYTES;

/// A faster operation has probably not reached the disk, and says nothing about its queue.
const DISK_LATENCY_MIN: Duration = Duration::from_micros(100);

/// An operation starts without a free slot after this long, so that one hung file cannot stop all I/O.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The store counts as short of page cache for this long after a request has read from disk.
const SHORTAGE: Duration = Duration::from_secs(10);

/// Moves get at least one slot per this many of other work, and repairs per that many. A slot of a
/// snapshot usually transfers more than that of a request, so their shares of the time are larger.
const SLOTS_PER_MOVE: u64 = 6;
const SLOTS_PER_REPAIR: u64 = 3;

/// Requests fill a small disk with a few slots, so one more would be a large share. Background work
/// then pauses, and takes one slot per this many.
const SLOTS_PER_BACKGROUND: u64 = 32;

/// The snapshots keep the slots of a repair for this long after its last operation.
const REPAIR_PERIOD: Duration = Duration::from_secs(1);

/// The reason for a read or a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// A client waits for it.
    Request,
    /// A flush. It goes before other background work, because writers soon wait for it.
    Flush,
    /// A compaction.
    Compaction,
    /// A backup, GC or a check.
    Background,
    /// A snapshot.
    Move,
    /// A snapshot of a region that has no redundancy left. It goes before other snapshots.
    Repair,
    /// The scrub, which must not be served from a cache.
    Scrub,
}

impl Class {
    /// Returns the class that applies on the current thread.
    pub(crate) fn effective(self) -> Class {
        match (self, blocking::priority()) {
            (Class::Request | Class::Background, Priority::Background) => Class::Background,
            (Class::Request | Class::Background, Priority::Move) => Class::Move,
            (Class::Request | Class::Background, Priority::Repair) => Class::Repair,
            _ => self,
        }
    }
}

/// The disk I/O of requests, or of background work, since the engine was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IoStatistics {
    /// The latency of each read, in microseconds.
    pub read_micros: Histogram<24>,
    /// The size of all reads.
    pub read_bytes: u64,
    /// The time that reads and writes have waited for a slot.
    pub paced: Duration,
    /// The current number of slots.
    pub depth: u64,
}

/// Paces the I/O of the engines on one disk.
pub struct Pacer {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

struct State {
    requests: Queue,
    background: Queue,
    snapshots: Queue,
    /// The number of engines that flush, or whose compactions are in debt. A pause would delay
    /// their writers.
    backlogs: u64,
    repair_until: Duration,
    shortage_until: Duration,
    /// Whether the last operation took as long as a disk does.
    is_slow: bool,
}

struct Queue {
    depth: Depth,
    /// The slots that are guaranteed, whatever the latency.
    floor: u64,
    /// No operation that may pause starts before this time.
    pause_until: Duration,
    in_flight: u64,
    waiting: VecDeque<Thread>,
    statistics: IoStatistics,
}

/// The permission for one operation. Dropping it reports the operation's latency.
pub(crate) struct Slots<'a> {
    pacer: &'a Pacer,
    class: Class,
    pub(crate) count: u64,
    start: Duration,
    /// Whether the operation started on a nearly idle disk.
    was_unloaded: bool,
    reads: u64,
    read_bytes: u64,
}

impl Pacer {
    /// Creates the pacer of an idle disk.
    pub fn new(clock: Arc<dyn Clock>) -> Pacer {
        let queue = |depth| Queue {
            depth,
            floor: 0,
            pause_until: Duration::ZERO,
            in_flight: 0,
            waiting: VecDeque::new(),
            statistics: IoStatistics::default(),
        };
        let state = State {
            requests: queue(Depth::REQUESTS),
            background: queue(Depth::BACKGROUND),
            snapshots: queue(Depth::BACKGROUND),
            backlogs: 0,
            repair_until: Duration::ZERO,
            shortage_until: Duration::ZERO,
            is_slow: false,
        };
        Pacer { clock, state: Mutex::new(state) }
    }

    /// Returns the statistics of requests, and those of background work and snapshots.
    pub fn statistics(&self) -> [IoStatistics; 2] {
        let state = self.state.lock();
        [&state.requests, &state.background]
            .map(|queue| IoStatistics { depth: queue.depth.slots(), ..queue.statistics })
    }

    /// Returns how many bytes the disk transfers at once without delaying other I/O much.
    pub fn burst_bytes(&self) -> u64 {
        self.state.lock().background.depth.slots() * SLOT_BYTES
    }

    /// Waits for one slot, and takes up to `wanted` if they are free.
    pub(crate) fn acquire(&self, class: Class, wanted: u64) -> Slots<'_> {
        let arrival = self.clock.monotonic();
        let current = thread::current();
        let mut state = self.state.lock();
        state.guarantee_share(class, arrival);
        let position = match class {
            Class::Flush | Class::Repair => 0,
            // Writers depend on the compaction, so it takes turns with all threads of a backup.
            Class::Compaction if state.backlogs > 0 => 1,
            _ => usize::MAX,
        };
        let waiting = &mut state.queue(class).waiting;
        waiting.insert(position.min(waiting.len()), current.clone());

        let mut now = arrival;
        while now < arrival + WAIT_MAX && !state.queue(class).is_turn_of(&current) {
            drop(state);
            thread::park_timeout(arrival + WAIT_MAX - now);
            now = self.clock.monotonic();
            state = self.state.lock();
        }

        let has_few_requests = state.requests.depth.is_unloaded(state.requests.in_flight + 1);
        let may_pause = state.may_pause(class) || state.yields_to_writers(class);
        let pause_until = if may_pause { state.queue(class).pause_until } else { now };
        let pause = pause_until.saturating_sub(now);
        state.statistics(class).paced += now - arrival + pause;

        let queue = state.queue(class);
        let count = wanted.min(queue.free_slots()).max(1);
        queue.in_flight += count;
        let position = queue.waiting.iter().position(|thread| thread.id() == current.id());
        queue.waiting.remove(position.expect("a waiting thread should be in its queue"));
        if queue.free_slots() > 0 {
            queue.wake_first();
        }

        let was_unloaded = has_few_requests && queue.depth.is_unloaded(queue.in_flight);
        drop(state);

        if !pause.is_zero() {
            #[expect(clippy::disallowed_methods, reason = "no event ends the pause")]
            thread::sleep(pause);
            now = self.clock.monotonic();
        }
        Slots { pacer: self, class, count, start: now, was_unloaded, reads: 0, read_bytes: 0 }
    }

    /// Records that the writers of an engine have begun or ceased to depend on the progress of
    /// background work, which does not pause meanwhile.
    pub(crate) fn change_backlog(&self, has_backlog: bool) {
        let backlogs = &mut self.state.lock().backlogs;
        let changed = backlogs.checked_add_signed(if has_backlog { 1 } else { -1 });
        *backlogs = changed.expect("a backlog should begin before it ends");
    }

    /// Returns whether a snapshot is using the disk.
    pub(crate) fn is_moving(&self) -> bool {
        let snapshots = &self.state.lock().snapshots;
        snapshots.in_flight > 0 || !snapshots.waiting.is_empty()
    }

    /// Returns whether recent reads have reached the disk, judging by their latency.
    pub(crate) fn is_slow(&self) -> bool {
        self.state.lock().is_slow
    }

    /// Returns whether requests have recently missed the page cache.
    pub(crate) fn is_short_of_memory(&self) -> bool {
        self.clock.monotonic() < self.state.lock().shortage_until
    }
}

impl State {
    fn queue(&mut self, class: Class) -> &mut Queue {
        match class {
            Class::Request => &mut self.requests,
            Class::Move | Class::Repair => &mut self.snapshots,
            _ => &mut self.background,
        }
    }

    fn statistics(&mut self, class: Class) -> &mut IoStatistics {
        let queue = if class == Class::Request { &mut self.requests } else { &mut self.background };
        &mut queue.statistics
    }

    /// Adapts the slots of snapshots to the other I/O, before an operation of `class`.
    fn guarantee_share(&mut self, class: Class, now: Duration) {
        if class == Class::Repair {
            self.repair_until = now + REPAIR_PERIOD;
        }
        let others = self.requests.in_flight + self.background.in_flight;
        self.snapshots.floor = if now < self.repair_until {
            others.div_ceil(SLOTS_PER_REPAIR).max(2)
        } else {
            others.div_ceil(SLOTS_PER_MOVE)
        };
    }

    /// Returns whether an operation may wait, to spare requests or the budget of a volume with time
    /// slices. A move does not wait if requests spend that budget anyway.
    fn may_pause(&self, class: Class) -> bool {
        match class {
            Class::Request | Class::Repair => false,
            Class::Move => self.backlogs == 0 && self.requests.waiting.is_empty(),
            _ => self.backlogs == 0,
        }
    }

    /// Returns whether an operation pauses for the compactions that writers depend on. Several
    /// snapshots would otherwise leave one compaction thread only a quarter of the disk.
    fn yields_to_writers(&self, class: Class) -> bool {
        class == Class::Move && self.backlogs > 0
    }
}

impl Queue {
    fn free_slots(&self) -> u64 {
        self.depth.slots().max(self.floor).saturating_sub(self.in_flight)
    }

    /// Returns how long background work should pause for this queue, after an operation of `latency`.
    /// The pause shrinks to nothing as this queue empties.
    fn yield_time(&self, latency: Duration) -> Duration {
        let slots = self.depth.slots();
        let fill = self.in_flight.min(slots) as f64 / slots as f64;
        let factor = SLOTS_PER_BACKGROUND.saturating_sub(slots) as f64 / slots as f64;
        latency.mul_f64(fill * factor).min(WAIT_MAX / 4)
    }

    fn is_turn_of(&self, thread: &Thread) -> bool {
        self.free_slots() > 0 && self.waiting[0].id() == thread.id()
    }

    fn wake_first(&self) {
        if let Some(first) = self.waiting.front() {
            first.unpark();
        }
    }
}

impl Slots<'_> {
    pub(crate) fn count_read(&mut self, bytes: u64) {
        self.reads += 1;
        self.read_bytes += bytes;
    }
}

impl Drop for Slots<'_> {
    fn drop(&mut self) {
        let now = self.pacer.clock.monotonic();
        let latency = now.saturating_sub(self.start);
        let is_slow = latency >= DISK_LATENCY_MIN;

        let mut state = self.pacer.state.lock();
        state.is_slow = is_slow;
        if is_slow && self.class == Class::Request {
            state.shortage_until = now + SHORTAGE;
        }

        let statistics = state.statistics(self.class);
        statistics.read_bytes += self.read_bytes;
        for _ in 0..self.reads {
            statistics.read_micros.add(latency.as_micros() as u64);
        }

        if is_slow && state.may_pause(self.class) {
            let is_move = self.class == Class::Move;
            let for_requests =
                if is_move { Duration::ZERO } else { state.requests.yield_time(latency) };
            let queue = state.queue(self.class);
            queue.pause_until =
                now + queue.depth.avoid_stalls(self.count, latency).max(for_requests);
        } else if is_slow && state.yields_to_writers(self.class) {
            state.snapshots.pause_until = now + latency.min(WAIT_MAX) / 2;
        }

        let queue = state.queue(self.class);
        assert!(queue.in_flight >= self.count, "an operation returns more slots than it took");
        queue.in_flight -= self.count;
        if is_slow {
            queue.depth.observe(self.count, latency, self.was_unloaded);
        }
        queue.wake_first();
    }
}

// Engine options contain a pacer, and a panic while an engine opens leaves its counts intact.
impl std::panic::RefUnwindSafe for Pacer {}

impl fmt::Debug for Pacer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pacer")
    }
}

#[cfg(test)]
mod tests {
    use runtime::sim::SimClock;
    use testkit::eventually_blocking;

    use super::*;

    #[test]
    fn background_work_yields_to_requests_and_to_flushes() {
        let pacer = Pacer::new(Arc::new(SimClock::new(Duration::ZERO)));
        let backup = pacer.acquire(Class::Background, u64::MAX);
        assert_eq!(backup.count, Depth::BACKGROUND.slots());
        assert_eq!(pacer.acquire(Class::Request, 50).count, 50);

        let order = Mutex::new(Vec::new());
        thread::scope(|scope| {
            for (count, class) in (1..).zip([Class::Scrub, Class::Compaction, Class::Flush]) {
                let (pacer, order) = (&pacer, &order);
                scope.spawn(move || {
                    let _slots = pacer.acquire(class, u64::MAX);
                    order.lock().push(class);
                });
                let waiting = || pacer.state.lock().background.waiting.len();
                eventually_blocking("the operation waits", waiting, |waiting| *waiting == count);
            }

            assert_eq!(*order.lock(), []);
            drop(backup);
        });
        assert_eq!(*order.lock(), [Class::Flush, Class::Scrub, Class::Compaction]);
    }

    #[test]
    fn background_work_pauses_only_while_requests_fill_a_small_disk() {
        let ms = Duration::from_millis;
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let pacer = Pacer::new(clock.clone());
        let pause = || pacer.state.lock().requests.yield_time(ms(10));

        // The latency takes the depth of requests from its initial value to its minimum.
        for round in 0..10 {
            let _slots = pacer.acquire(Class::Request, u64::MAX);
            assert!(round > 0 || pause().is_zero(), "a deep disk has slots for all");
            clock.advance(ms(100));
        }
        assert_eq!(pause(), ms(0), "no request is in flight");

        let requests = pacer.acquire(Class::Request, u64::MAX);
        assert_eq!((requests.count, pause()), (4, ms(70)));
    }

    #[test]
    fn only_a_move_pauses_for_a_backlog() {
        let ms = Duration::from_millis;
        for (class, pause) in [(Class::Move, ms(5)), (Class::Repair, ms(0))] {
            let clock = Arc::new(SimClock::new(Duration::ZERO));
            let pacer = Pacer::new(clock.clone());
            pacer.change_backlog(true);

            let slots = pacer.acquire(class, 1);
            clock.advance(ms(10));
            drop(slots);
            assert_eq!(pacer.state.lock().snapshots.pause_until.saturating_sub(ms(10)), pause);
        }
    }

    #[test]
    fn snapshots_keep_a_share_of_a_saturated_disk() {
        let clock = Arc::new(SimClock::new(Duration::ZERO));
        let pacer = Pacer::new(clock.clone());
        let _requests = pacer.acquire(Class::Request, 47);
        let _compaction = pacer.acquire(Class::Compaction, 1);

        // The latency of the busy disk takes the depth to its minimum.
        for _ in 0..100 {
            let _slots = pacer.acquire(Class::Move, 1);
            clock.advance(Duration::from_millis(10));
        }
        assert_eq!(pacer.state.lock().snapshots.depth.slots(), 1);

        assert_eq!(pacer.acquire(Class::Move, u64::MAX).count, 8);
        assert_eq!(pacer.acquire(Class::Repair, u64::MAX).count, 16);
    }
}
