//! Derives the rate at which the engine can accept writes, from the progress of its flushes and
//! compactions. See docs/internals/decisions/0024-write-rate.md.
//!
//! The *capacity* is the rate that compactions can follow for good. The *debt* is the work that they
//! owe, as a multiple of a target. The limit is the capacity divided by the debt. Writers at the
//! limit therefore hold the debt near 1, and an error in the capacity only shifts that level.
//!
//! The engine delays no write for this limit. The store applies it before Raft.
//!
//! The module is public for the simulator, which runs the meter on a model of the LSM tree.

use std::time::Duration;

use types::{KeyRange, health::DISK_WINDOW};

pub use super::planner::{Load, sweep_threshold};
use super::{
    planner::TIER_RUNS_MIN,
    runs::{self, Runs},
};
use crate::{ColumnFamily, Options, PerCf, Result, WriteRate};

/// Flushes and compactions report their progress in chunks of this size. Smaller jobs report none,
/// because they measure the latency of fsyncs instead of the bandwidth.
const CHUNK_BYTES: u64 = 256 << 10;

/// A flush has no speed before this age. A fast disk has finished it by then.
const FLUSH_GRACE: Duration = Duration::from_millis(250);

/// The last measurement describes an idle disk for this long.
const SPEED_EXPIRY: Duration = Duration::from_secs(120);

/// The speed of the disk forgets its measurements over this much idle time. A lightly loaded disk
/// runs for seconds per hour, so it would otherwise count as slow long after its repair.
const IDLE_WINDOW: Duration = Duration::from_secs(30);

/// A quiet engine accepts this many write buffers without a limit.
const BURST_BUFFERS: u64 = 10;

/// The target for the debt in space: a fraction (1/n) of the bottom run, or a few write buffers.
const SPACE_TARGET_DIVISOR: u64 = 8;
const SPACE_TARGET_BUFFERS: u64 = 3;

/// A smaller debt sets no limit.
const DEBT_MIN: f64 = 0.1;

/// The debt changes in jumps, so the limit follows its average over the compaction of this many SSTs.
const SMOOTHING_SSTS: u64 = 2;

/// How far that average may lag behind a rising debt. One flush raises the debt by less.
const SMOOTHING_LAG_MAX: f64 = 0.4;

/// While snapshots share the disk, the progress of compactions counts as this percentage. A long move
/// raises the debt by the same factor, which must stay below the debt at which flushes wait.
const MOVING_PERCENT: u64 = 175;

/// The work that the compactions of one column family owe.
#[derive(Clone, Copy, Debug, Default)]
pub struct Debt {
    /// The larger of the debts in space and in runs.
    level: f64,
    /// The bytes that compactions read per flushed byte, at a debt of 1.
    cost: f64,
    /// The size of the column family.
    bytes: u64,
}

impl Debt {
    /// `runs_max` is the number of upper runs above which a tier compaction starts.
    pub(super) fn of(runs: &Runs, runs_max: usize, options: &Options) -> Result<Debt> {
        let all = KeyRange::all();
        let lower = runs.bottom().size(&all)?.bytes;
        let upper = runs::size(runs.upper(), &all)?.bytes;
        Ok(Debt::new(lower, upper, runs.upper().len(), runs_max, options))
    }

    /// Returns the debt of `upper` bytes in `runs` runs, above a bottom run of `lower` bytes.
    pub fn new(lower: u64, upper: u64, runs: usize, runs_max: usize, options: &Options) -> Debt {
        let threshold = sweep_threshold(lower, Load::Busy, options);
        let target =
            (lower / SPACE_TARGET_DIVISOR).max(SPACE_TARGET_BUFFERS * options.memtable_bytes);
        let in_space = upper.saturating_sub(threshold) as f64 / target as f64;
        // A sweep gets cheaper as the excess grows, and the end of a burst must not stop writers.
        let in_space = in_space.min((1.0 + in_space) / 2.0);

        let ordinary = ordinary_runs(runs_max);
        let in_runs = 2.0 * runs.saturating_sub(ordinary) as f64 / ordinary as f64;

        // A sweep reaches each partition when it has twice the average share of the upper data.
        let per_cycle = 2.0 * (threshold + target) as f64;
        let sweep_cost = 1.0 + lower as f64 / per_cycle;

        // This approximates the rewrites that `tier_rewrites_grow_logarithmically` counts.
        let runs_max = runs_max as f64;
        let flushes = per_cycle / options.memtable_bytes as f64;
        let tier_cost = (2.0 * (flushes / runs_max).log(runs_max)).max(0.0);

        Debt { level: in_space.max(in_runs), cost: sweep_cost + tier_cost, bytes: lower + upper }
    }
}

/// Returns the number of upper runs that are no debt. Some arrive during each tier compaction.
pub fn ordinary_runs(runs_max: usize) -> usize {
    runs_max + TIER_RUNS_MIN
}

/// Returns the number of upper runs beyond a debt of 2, at which flushes wait. That bounds the cost
/// of a read if writers ignore the limit.
pub(super) fn excess_runs(runs: &Runs, runs_max: usize) -> usize {
    runs.upper().len().saturating_sub(2 * ordinary_runs(runs_max))
}

/// Adds up the progress of a job until it fills a chunk.
#[derive(Debug, Default)]
pub struct Chunk(u64);

impl Chunk {
    /// Adds progress, and returns the chunk once it is full.
    pub fn add(&mut self, bytes: u64) -> Option<u64> {
        self.0 += bytes;
        (self.0 >= CHUNK_BYTES).then(|| std::mem::take(&mut self.0))
    }
}

/// The average speed of some jobs, over about the last [`DISK_WINDOW`] of their running time.
#[derive(Clone, Copy, Debug, Default)]
struct Speed {
    /// The decaying sums of the progress, and of the time that it took.
    bytes: f64,
    seconds: f64,
    /// The end of the time that `seconds` covers.
    counted_until: Duration,
}

impl Speed {
    /// Records the progress of a job that started at `started_at`. Parallel jobs share the time.
    fn add(&mut self, now: Duration, started_at: Duration, bytes: u64) {
        let elapsed = now.saturating_sub(started_at.max(self.counted_until));
        self.counted_until = self.counted_until.max(now);

        let decay = (-elapsed.div_duration_f64(DISK_WINDOW)).exp();
        self.bytes = self.bytes * decay + bytes as f64;
        self.seconds = self.seconds * decay + elapsed.as_secs_f64();
    }

    /// Like [`Speed::add`], but the idle time before the job ages the earlier progress too.
    fn add_after_idle(&mut self, now: Duration, started_at: Duration, bytes: u64) {
        let idle = started_at.saturating_sub(self.counted_until);
        let decay = (-idle.div_duration_f64(IDLE_WINDOW)).exp();
        self.bytes *= decay;
        self.seconds *= decay;

        self.add(now, started_at, bytes);
    }

    /// Returns the bytes per second. Jobs that have been due since `due_at` count the time since
    /// their last progress, so that the speed falls if the disk hangs.
    fn get(&self, now: Duration, due_at: Option<Duration>) -> Option<f64> {
        let waited = now.saturating_sub(due_at.unwrap_or(now).max(self.counted_until));
        (self.seconds > 0.0).then(|| self.bytes / (self.seconds + waited.as_secs_f64()))
    }
}

/// A flush in progress.
#[derive(Clone, Copy, Debug)]
struct Flush {
    started_at: Duration,
    bytes: u64,
    written: u64,
}

/// The measurements of one engine. The caller supplies the time.
#[derive(Debug)]
pub struct Meter {
    debts: PerCf<Debt>,
    average_debt: f64,
    smoothing_bytes: u64,
    /// The time at which the current debt began.
    in_debt_since: Duration,
    /// The speed at which compactions read.
    compactions: Speed,
    /// The speed of flushes and compactions together.
    disk: Speed,
    /// The last time at which a compaction shared the disk with snapshots.
    moved_at: Option<Duration>,
    flush: Option<Flush>,
    /// The time at which the last large flush ended.
    large_flush_at: Option<Duration>,
    /// A smaller flush spends too much of its time in fsyncs to show the speed of the disk.
    large_flush_bytes: u64,
    burst_bytes: u64,
    /// The capacity of the write buffer that was flushed since the engine was last quiet.
    flushed_bytes: u64,
}

impl Meter {
    /// Creates the meter of a quiet engine.
    pub fn new(options: &Options) -> Meter {
        Meter {
            debts: PerCf::default(),
            average_debt: 0.0,
            smoothing_bytes: SMOOTHING_SSTS * options.sst_bytes,
            in_debt_since: Duration::ZERO,
            compactions: Speed::default(),
            disk: Speed::default(),
            moved_at: None,
            flush: None,
            large_flush_at: None,
            large_flush_bytes: options.memtable_bytes / 4,
            burst_bytes: BURST_BUFFERS * options.memtable_bytes,
            flushed_bytes: 0,
        }
    }

    /// Returns the current debt of the column family that owes most.
    pub fn debt(&self) -> f64 {
        self.debts.iter().map(|debt| debt.level).fold(0.0, f64::max)
    }

    pub(super) fn has_backlog(&self) -> bool {
        self.flush.is_some() || self.debt() > 0.0
    }

    /// Records the debt of a column family after a flush or a compaction.
    pub fn set_debt(&mut self, now: Duration, cf: ColumnFamily, debt: Debt) {
        if self.debt() == 0.0 {
            self.in_debt_since = now;
        }
        self.debts[cf as usize] = debt;
        self.average_debt = self.average_debt.max(self.debt() - SMOOTHING_LAG_MAX);
    }

    /// Drops a debt that no compaction can pay, for example because the disk is full.
    pub(super) fn forgive(&mut self, cf: ColumnFamily) {
        self.debts[cf as usize].level = 0.0;
    }

    /// Records that a compaction, which started at `started_at`, has read another chunk.
    pub fn on_compacted(
        &mut self,
        now: Duration,
        started_at: Duration,
        bytes: u64,
        is_moving: bool,
    ) {
        self.disk.add_after_idle(now, started_at, bytes);

        // A move borrows from compactions instead of slowing the writers, because the debt of a
        // region leaves with it.
        let bytes = if is_moving { bytes * MOVING_PERCENT / 100 } else { bytes };
        self.moved_at = is_moving.then_some(now).or(self.moved_at);
        self.compactions.add(now, started_at, bytes);

        let weight = (bytes as f64 / self.smoothing_bytes as f64).min(1.0);
        self.average_debt += (self.debt() - self.average_debt) * weight;
    }

    /// Records the start of a flush of `bytes` bytes, which took `buffered_bytes` of the write buffer.
    /// `load` is the load before that flush.
    pub fn start_flush(&mut self, now: Duration, bytes: u64, buffered_bytes: u64, load: Load) {
        if load == Load::Quiet && self.debt() == 0.0 {
            self.flushed_bytes = 0;
            self.average_debt = 0.0;
        }
        self.flushed_bytes += buffered_bytes;
        self.flush = Some(Flush { started_at: now, bytes, written: 0 });
    }

    /// Records that the flush has written another chunk.
    pub fn on_flushed(&mut self, now: Duration, bytes: u64) {
        let Some(flush) = &mut self.flush else { return };
        flush.written += bytes;
        if flush.bytes >= self.large_flush_bytes {
            self.disk.add_after_idle(now, flush.started_at, bytes);
        }
    }

    /// Records the end of the flush.
    pub fn finish_flush(&mut self, now: Duration) {
        let Some(Flush { started_at, written, .. }) = self.flush.take() else { return };
        if written >= self.large_flush_bytes.max(1) {
            // The last fsync is part of the flush.
            self.disk.add_after_idle(now, started_at, 0);
            self.large_flush_at = Some(now);
        }
    }

    /// Returns the current rates.
    pub fn rate(&self, now: Duration, load: Load) -> WriteRate {
        let in_debt_since = (self.debt() > 0.0).then_some(self.in_debt_since);
        let compaction_speed = self.compactions.get(now, in_debt_since);
        let largest = self.debts.iter().max_by_key(|debt| debt.bytes).expect("an engine has CFs");
        let cost = largest.cost.max(1.0);
        let capacity = compaction_speed.map(|speed| speed / cost);

        let debt = if load == Load::Busy { self.average_debt } else { 0.0 };
        let is_limited = debt >= DEBT_MIN && self.flushed_bytes >= self.burst_bytes;
        let limit = capacity.filter(|_| is_limited).map(|capacity| capacity / debt);

        // A flush that has not reported a chunk yet has written at most one.
        let flush =
            self.flush.filter(|it| it.bytes >= CHUNK_BYTES && now >= it.started_at + FLUSH_GRACE);
        let flush_time_left = flush.map(|Flush { started_at, bytes, written }| {
            let left = bytes.saturating_sub(written).max(CHUNK_BYTES);
            (now - started_at).mul_f64(left as f64 / written.max(CHUNK_BYTES) as f64)
        });

        let due_at = in_debt_since.into_iter().chain(flush.map(|it| it.started_at)).min();
        let is_recent = |at: Duration| now < at + SPEED_EXPIRY;
        let is_measured = due_at.is_some() || is_recent(self.disk.counted_until);
        let disk_speed = self.disk.get(now, due_at).filter(|_| is_measured);

        let round = |rate: f64| (rate as u64).max(1);
        WriteRate {
            limit: limit.map(round),
            capacity: capacity.map(round),
            disk_speed: disk_speed.map(round),
            work_percent: (100.0 * (1.0 + cost)) as u64,
            debt_percent: (100.0 * debt) as u64,
            is_busy: load == Load::Busy && self.large_flush_at.is_some_and(is_recent),
            flush_time_left,
            is_moving: self.moved_at.is_some_and(|at| now < at + DISK_WINDOW),
        }
    }
}

impl WriteRate {
    /// Lowers the limit during a slow flush, so that the `remaining` bytes of the write buffer last
    /// until that flush ends. Half of them are a margin for late writers.
    pub fn limit_to_buffer(&mut self, remaining: impl FnOnce() -> usize) {
        if let Some(time_left) = self.flush_time_left {
            let limit = (remaining() as f64 / 2.0 / time_left.as_secs_f64()) as u64;
            self.limit = Some(self.limit.unwrap_or(u64::MAX).min(limit).max(1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CF: ColumnFamily = ColumnFamily::Default;
    const MIB: u64 = 1 << 20;

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Returns a meter whose compactions have read 20 MiB/s until second 100, at this debt.
    fn in_debt(level: f64, flushed_buffers: u64) -> Meter {
        let mut meter = Meter::new(&Options::default());
        for _ in 0..flushed_buffers {
            meter.start_flush(Duration::ZERO, 32 * MIB, 32 * MIB, Load::Busy);
            meter.on_flushed(Duration::ZERO, 32 * MIB);
            meter.finish_flush(seconds(1));
        }
        meter.set_debt(Duration::ZERO, CF, Debt { level, cost: 2.0, bytes: 1 });
        for second in 1..=100 {
            meter.on_compacted(seconds(second), Duration::ZERO, 20 * MIB, false);
        }
        meter
    }

    fn limit_mib(meter: &Meter, second: u64) -> Option<u64> {
        meter.rate(seconds(second), Load::Busy).limit.map(|limit| (limit + MIB / 2) / MIB)
    }

    #[test]
    fn limit_is_the_capacity_divided_by_the_debt() {
        let limits = [0.0, 0.5, 1.0, 2.0].map(|debt| limit_mib(&in_debt(debt, 10), 100));
        assert_eq!(limits, [None, Some(20), Some(10), Some(5)]);
    }

    #[test]
    fn quiet_engine_accepts_a_burst_of_ten_buffers() {
        assert_eq!(limit_mib(&in_debt(2.0, 9), 100), None);

        let mut meter = in_debt(2.0, 10);
        meter.forgive(CF);
        meter.start_flush(seconds(100), MIB, MIB, Load::Quiet);
        meter.set_debt(seconds(100), CF, Debt { level: 2.0, cost: 2.0, bytes: 1 });
        assert_eq!(limit_mib(&meter, 100), None);
    }

    #[test]
    fn hung_disk_loses_its_speed() {
        let mut meter = in_debt(1.0, 10);
        let speed_mib = |meter: &Meter, second| {
            meter.rate(seconds(second), Load::Busy).disk_speed.map(|it| (it + MIB / 2) / MIB)
        };
        assert_eq!((speed_mib(&meter, 100), speed_mib(&meter, 140)), (Some(20), Some(4)));
        assert_eq!(limit_mib(&meter, 140), Some(2));

        meter.start_flush(seconds(100), 32 * MIB, 32 * MIB, Load::Busy);
        meter.on_flushed(seconds(104), 8 * MIB);
        assert_eq!(meter.rate(seconds(104), Load::Busy).flush_time_left, Some(seconds(12)));
    }

    #[test]
    fn rare_flushes_show_the_speed_of_a_repaired_disk() {
        let mut meter = in_debt(1.0, 10);
        meter.forgive(CF);
        let mut flush_mib_per_second = |minute: u64, took: Duration| {
            let start = seconds(100 + 60 * minute);
            meter.start_flush(start, 32 * MIB, 32 * MIB, Load::Quiet);
            meter.on_flushed(start + took, 32 * MIB);
            meter.finish_flush(start + took);
            meter.rate(start + took, Load::Quiet).disk_speed.unwrap() / MIB
        };

        let slow = [1, 2, 3].map(|minute| flush_mib_per_second(minute, seconds(8)));
        assert_eq!(slow[2], 4);
        let repaired = [4, 5, 6].map(|minute| flush_mib_per_second(minute, seconds(1) / 10));
        assert!(repaired[2] > 250, "{repaired:?}");
    }

    #[test]
    fn flush_that_takes_the_disk_from_compactions_leaves_its_speed_unchanged() {
        let mut meter = in_debt(1.0, 10);
        meter.start_flush(seconds(100), 200 * MIB, 200 * MIB, Load::Busy);
        for second in 101..=110 {
            meter.on_flushed(seconds(second), 20 * MIB);
        }
        meter.finish_flush(seconds(110));

        let rate = meter.rate(seconds(110), Load::Busy);
        assert_eq!(rate.disk_speed.map(|it| (it + MIB / 2) / MIB), Some(20));
        assert_eq!(rate.capacity_at(30 * MIB), 10 * MIB);

        meter.forgive(CF);
        assert_eq!(meter.rate(seconds(110) + SPEED_EXPIRY, Load::Quiet).disk_speed, None);
    }
}
