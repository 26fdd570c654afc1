//! Keeps the disk's queue short, so that a client's read or an fsync never waits behind much I/O.
//! See docs/internals/decisions/0022-disk-reads.md.
//!
//! Each read or write of an SST takes slots while it is in flight. Requests and background work
//! have separate sets of slots, so neither can starve the other. The size of each set follows the
//! disk's latency (`depth.rs`). Background work tolerates less latency, and so yields to requests.

mod depth;

use std::{
    collections::VecDeque,
    fmt,
    sync::Arc,
    thread::{self, Thread},
    time::Duration,
};

use runtime::{Clock, blocking};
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

/// The reason for a read or a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// A client waits for it.
    Request,
    /// A flush. It goes before other background work, because writers soon wait for it.
    Flush,
    /// A compaction.
    Compaction,
    /// A snapshot, a backup, GC or a check.
    Background,
    /// The scrub, which must not be served from a cache.
    Scrub,
}

impl Class {
    /// Returns the class that applies on the current thread.
    pub(crate) fn effective(self) -> Class {
        if self == Class::Request && blocking::is_background() { Class::Background } else { self }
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

/// Paces the disk I/O of one engine.
pub struct Pacer {
    clock: Arc<dyn Clock>,
    state: Mutex<State>,
}

struct State {
    requests: Queue,
    background: Queue,
    /// Background work starts no operation before this time.
    pause_until: Duration,
    /// Whether a flush is running or compactions are in debt. A pause would then delay writers.
    has_backlog: bool,
    shortage_until: Duration,
    /// Whether the last operation took as long as a disk does.
    is_slow: bool,
}

struct Queue {
    depth: Depth,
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
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Pacer {
        let queue = |depth| Queue {
            depth,
            in_flight: 0,
            waiting: VecDeque::new(),
            statistics: IoStatistics::default(),
        };
        let state = State {
            requests: queue(Depth::REQUESTS),
            background: queue(Depth::BACKGROUND),
            pause_until: Duration::ZERO,
            has_backlog: false,
            shortage_until: Duration::ZERO,
            is_slow: false,
        };
        Pacer { clock, state: Mutex::new(state) }
    }

    /// Returns the statistics of requests, and those of background work.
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
        let waiting = &mut state.queue(class).waiting;
        waiting.insert(if class == Class::Flush { 0 } else { waiting.len() }, current.clone());

        let mut now = arrival;
        while now < arrival + WAIT_MAX && !state.queue(class).is_turn_of(&current) {
            drop(state);
            thread::park_timeout(arrival + WAIT_MAX - now);
            now = self.clock.monotonic();
            state = self.state.lock();
        }

        let has_few_requests = state.requests.depth.is_unloaded(state.requests.in_flight + 1);
        let may_pause = class != Class::Request && !state.has_backlog;
        let pause = if may_pause { state.pause_until.saturating_sub(now) } else { Duration::ZERO };
        let queue = state.queue(class);
        let count = wanted.min(queue.free_slots()).max(1);
        queue.in_flight += count;
        queue.statistics.paced += now - arrival + pause;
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

    /// Sets whether writers depend on the progress of background work, which then never pauses.
    pub(crate) fn set_backlog(&self, has_backlog: bool) {
        self.state.lock().has_backlog = has_backlog;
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
        if class == Class::Request { &mut self.requests } else { &mut self.background }
    }
}

impl Queue {
    fn free_slots(&self) -> u64 {
        self.depth.slots().saturating_sub(self.in_flight)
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

        if is_slow && self.class != Class::Request && !state.has_backlog {
            state.pause_until = now + state.background.depth.avoid_stalls(self.count, latency);
        }

        let queue = state.queue(self.class);
        assert!(queue.in_flight >= self.count, "an operation returns more slots than it took");
        queue.in_flight -= self.count;
        if is_slow {
            queue.depth.observe(self.count, latency, self.was_unloaded);
        }
        queue.statistics.read_bytes += self.read_bytes;
        for _ in 0..self.reads {
            queue.statistics.read_micros.add(latency.as_micros() as u64);
        }
        queue.wake_first();
    }
}

impl fmt::Debug for Pacer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Pacer")
    }
}

#[cfg(test)]
mod tests {
    use eventually::eventually_blocking;
    use runtime::sim::SimClock;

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
}
