//! Models the flushes and compactions of an LSM tree, and reports them to the engine's real meter.
//!
//! The simulated engines hold a few KiB, so their jobs take no time. This model has only the sizes of a
//! production tree whose keys are overwritten at random. Its sizes are in real bytes.

use std::time::Duration;

use engine::{
    ColumnFamily, Options, WriteRate,
    rate::{Chunk, Debt, Load, Meter, ordinary_runs, sweep_threshold},
};

/// A small write buffer, so that the debt settles within a run.
const BUFFER_BYTES: u64 = 8 << 20;
const SST_BYTES: u64 = BUFFER_BYTES;

/// The size of the bottom run. Overwrites do not change it.
const BOTTOM_BYTES: u64 = 32 * BUFFER_BYTES;

/// The upper runs of transactional values. With so many, the sweep is the only compaction.
const RUNS_MAX: usize = 48;

/// The engine is quiet after this time without a large flush or a debt.
const QUIET_AFTER: Duration = Duration::from_secs(10);

/// The disk bytes per written byte, at a debt of 1. The log and a flush each write it once. The sweep
/// reads and writes 2.54 bytes for it.
pub(super) const AMPLIFICATION: f64 = 2.0 + 2.0 * 2.54;

/// A kind of background work. Each has one thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::store) enum Job {
    Flush,
    Sweep,
}

/// The write buffer and the runs of one store.
#[derive(Debug)]
pub(in crate::store) struct Tree {
    options: Options,
    meter: Meter,
    /// The writes that no flush has taken yet.
    buffered_bytes: u64,
    upper_bytes: u64,
    flush: Option<Progress>,
    sweep: Option<Progress>,
    /// The number of started and of finished flushes.
    flushes: (u64, u64),
    /// The number of the flush that a sync waits for.
    synced_by: Option<u64>,
    busy_until: Duration,
}

/// A flush, or one step of the sweep.
#[derive(Debug)]
struct Progress {
    started_at: Duration,
    /// The bytes that the job adds to the upper runs, or removes from them.
    moved_bytes: u64,
    remaining_bytes: u64,
    chunk: Chunk,
}

impl Tree {
    /// Creates the tree of a store that has had no writes for a long time.
    pub(super) fn idle() -> Tree {
        let options =
            Options { memtable_bytes: BUFFER_BYTES, sst_bytes: SST_BYTES, ..Options::default() };
        Tree {
            meter: Meter::new(&options),
            options,
            buffered_bytes: 0,
            upper_bytes: 0,
            flush: None,
            sweep: None,
            flushes: (0, 0),
            synced_by: None,
            busy_until: Duration::ZERO,
        }
    }

    /// Creates the tree of a store that has used up its burst, and whose debt is about 1. Its buffer is
    /// filled to the fraction `fill`.
    pub(super) fn loaded(now: Duration, fill: f64) -> Tree {
        let mut tree = Tree::idle();
        tree.buffered_bytes = (BUFFER_BYTES as f64 * fill) as u64;
        tree.upper_bytes = BOTTOM_BYTES / 3 - tree.buffered_bytes;
        tree.busy_until = now + QUIET_AFTER;
        tree.meter.start_flush(now, 0, BOTTOM_BYTES, Load::Busy);
        tree.meter.finish_flush(now);
        tree.measure_debt(now);
        tree
    }

    pub(in crate::store) fn rate(&self, now: Duration) -> WriteRate {
        let mut rate = self.meter.rate(now, self.load(now));
        rate.limit_to_buffer(|| self.room() as usize);
        rate
    }

    /// Returns the bytes that the buffer accepts before it blocks the applier.
    pub(in crate::store) fn room(&self) -> u64 {
        let buffers = if self.flush.is_some() { 1 } else { 2 };
        (buffers * BUFFER_BYTES).saturating_sub(self.buffered_bytes)
    }

    pub(in crate::store) fn write(&mut self, bytes: u64) {
        self.buffered_bytes += bytes;
    }

    /// Makes the next flush start early.
    pub(in crate::store) fn request_sync(&mut self) {
        self.synced_by = Some(self.flushes.0 + 1);
    }

    /// Returns true once, when the requested sync has finished.
    pub(in crate::store) fn take_finished_sync(&mut self) -> bool {
        self.synced_by.take_if(|flush| *flush <= self.flushes.1).is_some()
    }

    /// Starts the jobs that are due.
    pub(in crate::store) fn start_jobs(&mut self, now: Duration) {
        let start = |moved_bytes, remaining_bytes| {
            Some(Progress {
                started_at: now,
                moved_bytes,
                remaining_bytes,
                chunk: Chunk::default(),
            })
        };

        let is_synced = self.synced_by.is_some_and(|flush| flush > self.flushes.0);
        if self.flush.is_none() && (self.buffered_bytes >= BUFFER_BYTES || is_synced) {
            let bytes = std::mem::take(&mut self.buffered_bytes);
            self.meter.start_flush(now, bytes, bytes, self.load(now));
            if bytes >= BUFFER_BYTES / 2 {
                self.busy_until = now + QUIET_AFTER;
            }
            self.flushes.0 += 1;
            self.flush = start(bytes, bytes);
        }

        // The sweep reaches each SST when it has twice the average share of the upper data.
        let threshold = sweep_threshold(BOTTOM_BYTES, self.load(now), &self.options);
        if self.sweep.is_none() && self.upper_bytes > threshold {
            let bytes = 2 * self.upper_bytes / (BOTTOM_BYTES / SST_BYTES);
            self.sweep = start(bytes, SST_BYTES + bytes);
        }
    }

    /// Returns the disk bytes that `job` still needs, if it can use the disk now.
    pub(in crate::store) fn demand(&self, job: Job) -> Option<u64> {
        match job {
            Job::Flush if self.runs() > 2 * ordinary_runs(RUNS_MAX) => None,
            Job::Flush => Some(self.flush.as_ref()?.remaining_bytes),
            Job::Sweep => Some(2 * self.sweep.as_ref()?.remaining_bytes),
        }
    }

    /// Records that the disk has transferred `disk_bytes` for `job`. Returns true if that ends the job.
    pub(in crate::store) fn advance(&mut self, now: Duration, job: Job, disk_bytes: u64) -> bool {
        let (slot, bytes) = match job {
            Job::Flush => (&mut self.flush, disk_bytes),
            Job::Sweep => (&mut self.sweep, disk_bytes.div_ceil(2)),
        };
        let progress = slot.as_mut().expect("only a running job should use the disk");
        progress.remaining_bytes -= bytes;
        match (progress.chunk.add(bytes), job) {
            (Some(bytes), Job::Flush) => self.meter.on_flushed(now, bytes),
            (Some(bytes), Job::Sweep) => {
                self.meter.on_compacted(now, progress.started_at, bytes, false)
            }
            (None, _) => {}
        }

        let Some(finished) = slot.take_if(|it| it.remaining_bytes == 0) else { return false };
        match job {
            Job::Flush => {
                self.meter.finish_flush(now);
                self.flushes.1 += 1;
                self.upper_bytes += finished.moved_bytes;
            }
            Job::Sweep => self.upper_bytes -= finished.moved_bytes,
        }
        self.measure_debt(now);
        true
    }

    /// Returns the number of upper runs. A run lasts for one cycle of the sweep, and is half gone on average.
    fn runs(&self) -> usize {
        (2 * self.upper_bytes / BUFFER_BYTES) as usize
    }

    fn load(&self, now: Duration) -> Load {
        if now < self.busy_until || self.meter.debt() > 0.0 { Load::Busy } else { Load::Quiet }
    }

    fn measure_debt(&mut self, now: Duration) {
        let debt = Debt::new(BOTTOM_BYTES, self.upper_bytes, self.runs(), RUNS_MAX, &self.options);
        self.meter.set_debt(now, ColumnFamily::Default, debt);
    }
}
