//! Limits the work in flight, so that the excess waits where the controller can order it.
//!
//! By Little's law, a window of `throughput × latency` gives that latency. The window of writes
//! follows this product while the store's threads are busy. Otherwise writes wait for disks or the
//! network, which more concurrency does not slow down, and the window grows.

use std::time::Duration;

use raftstore::store::WriteLimits;
use types::marks::mutant;

use super::{Kind, Lane, State, Work};

/// The window of writes after an idle period.
pub(super) const INITIAL: u64 = 128;

/// The window of disk reads until the driver reports the disk's depth.
pub(super) const INITIAL_DISK: u64 = 32;

/// The smallest window of writes. Fewer writes would share too few fsyncs and messages.
const MIN: u64 = 80;

/// The same limit after overload. Larger batches keep a flush from restarting the overload.
const RECOVERING_MIN: u64 = 144;

/// The same limit while light clients are present.
const LIGHT_MIN: u64 = 32;

/// How long admitted writes may wait for each other.
const DELAY_TARGET: Duration = Duration::from_millis(100);

/// The same target while light clients are present.
const LIGHT_DELAY_TARGET: Duration = Duration::from_millis(5);

/// The bytes in flight beside light clients, in units of [`Load::burst_bytes`]. They fill two write
/// groups, one in its fsync and one that waits. Each needs two bursts to keep the disk busy, because
/// an fsync that extends a file also waits for the file system's journal.
const LIGHT_BURSTS: u64 = 4;

/// The threads count as busy from this [`Load::busy_percent`]. They also wait for each other and
/// for followers, so a saturated store can stay well below 100.
const BUSY_PERCENT: u64 = 40;

/// A write with less than this in flight before it shows the latency of the idle store.
const UNLOADED: u64 = 8;

/// The period over which the throughput is averaged, unless writes take longer.
const THROUGHPUT_PERIOD: Duration = Duration::from_millis(300);

/// The shortest generation. A grant stops counting when the generation after its own ends, so that
/// a region without a quorum or a client that reads no responses cannot fill the window.
const GENERATION: Duration = Duration::from_secs(1);

/// The recent load of a store's write path and disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct Load {
    /// The time in which the Raft thread and the apply thread had work, summed over both.
    pub busy_percent: u64,
    /// The latency of the Raft log's fsyncs.
    pub fsync: Duration,
    /// Whether another store has light clients, whose writes this store replicates.
    pub has_light_clients: bool,
    /// The number of reads that the disk serves in parallel, if it is known.
    pub disk_depth: Option<u64>,
    /// The bytes that the disk writes without delaying other I/O, if the Raft log's writes are large.
    pub burst_bytes: Option<u64>,
    /// The rates at which the engines of the replicas can follow the store's writes.
    pub write_limits: WriteLimits,
}

impl Load {
    pub(super) fn is_busy(&self) -> bool {
        self.busy_percent >= BUSY_PERCENT
    }
}

/// A request's part of a window. The driver must release it.
#[derive(Debug)]
#[must_use]
pub struct Grant {
    lane: Lane,
    slots: u64,
    bytes: u64,
    generation: u64,
    is_background: bool,
    was_unloaded: bool,
}

impl Grant {
    /// Returns the lane that has admitted the request.
    pub fn lane(&self) -> Lane {
        self.lane
    }
}

#[derive(Debug)]
pub(super) struct Window {
    lane: Lane,
    size: u64,
    /// The slots in flight of the current generation, and of the previous one.
    in_flight: [u64; 2],
    /// The part of `in_flight` that background writes take.
    background: [u64; 2],
    /// The bytes in flight of the same two generations, of foreground and of background writes.
    bytes: [[u64; 2]; 2],
    /// The limit on those bytes, which one write of any size may exceed.
    bytes_max: u64,
    generation: u64,
    generation_end: Duration,
    /// The time of the last tick, or `None` after an idle period.
    last_tick: Option<Duration>,
    /// The most slots in flight since the last tick.
    peak: u64,
    /// The slots released since the last tick.
    released: u64,
    /// The moving average of the released slots per second.
    throughput: f64,
    /// A low percentile of the latency without load.
    base_latency: Duration,
    /// The target latency at the last tick.
    turnover: Duration,
}

impl Window {
    pub(super) fn new(lane: Lane, size: u64) -> Window {
        assert!(size > 0, "an empty window admits nothing");
        Window {
            lane,
            size,
            in_flight: [0; 2],
            background: [0; 2],
            bytes: [[0; 2]; 2],
            bytes_max: u64::MAX,
            generation: 0,
            generation_end: Duration::ZERO,
            last_tick: None,
            peak: 0,
            released: 0,
            throughput: 0.0,
            base_latency: Duration::ZERO,
            turnover: Duration::ZERO,
        }
    }

    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns the time in which a full window should free each of its slots once.
    pub(super) fn turnover(&self) -> Duration {
        self.turnover
    }

    /// Clients never wait for background writes. Those fill the window only while they are alone.
    pub(super) fn has_room(&self, is_foreground: bool) -> bool {
        let background = self.background[0] + self.background[1];
        let foreground = self.in_flight() - background;
        let [foreground_bytes, background_bytes] = self.bytes.map(|[new, old]| new + old);
        if is_foreground {
            foreground < self.size && foreground_bytes < self.bytes_max
        } else {
            self.in_flight() < self.size
                && (foreground == 0 || background < self.size.div_ceil(4))
                && foreground_bytes + background_bytes < self.bytes_max
        }
    }

    /// Returns whether a light client's request may exceed the window. A read in the read pool may
    /// not, because its cost is not known yet.
    pub(super) fn has_reserve(&self) -> bool {
        match self.lane {
            Lane::Write | Lane::Follower => self.in_flight() < 2 * self.size + INITIAL,
            Lane::Disk => self.in_flight() < 2 * self.size,
            Lane::Read | Lane::LongRead => false,
        }
    }

    /// Returns whether the smallest window would be full.
    pub(super) fn is_loaded(&self) -> bool {
        self.in_flight() >= LIGHT_MIN
    }

    pub(super) fn grant(&mut self, work: &Work) -> Grant {
        let was_unloaded = self.in_flight() < UNLOADED;
        let is_background = self.lane == Lane::Write && work.kind == Kind::Background;
        let slots = work.slots();

        self.in_flight[0] += slots;
        if is_background {
            self.background[0] += slots;
        }
        self.bytes[usize::from(is_background)][0] += work.bytes;
        self.peak = self.peak.max(self.in_flight());

        let Window { lane, generation, .. } = *self;
        Grant { lane, slots, bytes: work.bytes, generation, is_background, was_unloaded }
    }

    pub(super) fn release(&mut self, grant: Grant, latency: Option<Duration>) {
        let age = (self.generation - grant.generation) as usize;
        if age < self.in_flight.len() {
            self.in_flight[age] -= grant.slots;
            self.bytes[usize::from(grant.is_background)][age] -= grant.bytes;
            if grant.is_background {
                self.background[age] -= grant.slots;
            }
        }
        self.released += grant.slots;

        // Small steps ignore outliers. A write under load only gives an upper bound.
        let Some(latency) = latency else { return };
        let base = self.base_latency;
        if base.is_zero() {
            self.base_latency = latency;
        } else if grant.was_unloaded || latency < base {
            self.base_latency = latency.clamp(base * 4 / 5, base * 17 / 16);
        }
    }

    /// Resizes the window at a tick.
    pub(super) fn adapt(&mut self, now: Duration, load: Load, state: State) {
        let in_flight = self.in_flight();
        let peak = std::mem::replace(&mut self.peak, in_flight);
        let released = std::mem::take(&mut self.released);
        let Some(last_tick) = self.last_tick.replace(now) else { return };

        let (delay, size_min) = if load.has_light_clients {
            (LIGHT_DELAY_TARGET, LIGHT_MIN)
        } else if matches!(state, State::Recovering { .. }) {
            (DELAY_TARGET, RECOVERING_MIN)
        } else {
            (DELAY_TARGET, MIN)
        };

        // A write waits for the fsync in flight, and then for its own.
        let mut latency = delay + self.base_latency.max(2 * load.fsync) * 5 / 4;
        if mutant!("admission_blames_distance") {
            latency = delay;
        }
        self.turnover = latency;

        let period = THROUGHPUT_PERIOD.max(latency).as_secs_f64();
        let elapsed = (now - last_tick).as_secs_f64();
        self.throughput = (self.throughput * period + released as f64) / (period + elapsed);

        let needed = (self.throughput * latency.as_secs_f64()) as u64;
        let size = if load.is_busy() {
            self.size * 3 / 4
        } else if peak >= self.size {
            self.size * 5 / 4
        } else {
            self.size
        };
        self.size = size.max(needed).max(size_min);

        // Large writes fill the disk rather than the threads, and lengthen every fsync. Their slots
        // say little about their size.
        let burst_bytes = load.burst_bytes.filter(|_| load.has_light_clients);
        self.bytes_max = burst_bytes.map_or(u64::MAX, |bytes| LIGHT_BURSTS * bytes.max(1));

        if now >= self.generation_end {
            self.generation += 1;
            self.generation_end = now + GENERATION.max(2 * latency);
            self.in_flight = [0, self.in_flight[0]];
            self.background = [0, self.background[0]];
            self.bytes = self.bytes.map(|[new, _]| [0, new]);
        }
    }

    pub(super) fn resize(&mut self, size: u64) {
        assert!(size > 0, "an empty window admits nothing");
        self.size = size;
    }

    /// Forgets the last period of load.
    pub(super) fn reset(&mut self) {
        self.size = INITIAL;
        self.bytes_max = u64::MAX;
        self.last_tick = None;
        self.throughput = 0.0;
    }

    fn in_flight(&self) -> u64 {
        self.in_flight[0] + self.in_flight[1]
    }
}
