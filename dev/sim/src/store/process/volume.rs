//! Divides the bandwidth of a store's disk between its Raft log and the jobs of its [`Tree`].
//!
//! The disk runs one operation at a time, and the log takes turns with the background jobs. An fsync
//! submits all its bytes at once, but the engine's pacer keeps background operations short. The log
//! therefore gets most of an overloaded disk.

use std::time::Duration;

use engine::WriteRate;
use raft_log::Ticket;

use super::{Event, OrViolates, ProcessContext, StepResult, StoreProcess, disk_delay};
use crate::{
    store::saturation::{Job, SCALE, Tree},
    swarm::SECOND,
    world::Time,
};

/// The longest operation of the log, in real bytes.
const LOG_OPERATION_BYTES: u64 = 512 << 10;

/// A background operation takes this long, but has at least one of the pacer's slots.
const BACKGROUND_OPERATION_TIME: Time = 20_000;
const SLOT_BYTES: u64 = 64 << 10;

/// The properties of a disk with limited bandwidth.
#[derive(Clone, Copy, Debug)]
pub(in crate::store) struct VolumeSpeed {
    /// The real bytes per second, for reads and writes together.
    pub(in crate::store) bandwidth: u64,
    /// The additional latency of each fsync.
    pub(in crate::store) latency: Time,
    /// A further latency while background jobs keep the disk's queue full.
    pub(in crate::store) queue_delay: Time,
}

/// A disk with limited bandwidth, and the work that waits for it.
#[derive(Debug)]
pub(in crate::store) struct Volume {
    pub(in crate::store) speed: VolumeSpeed,
    tree: Tree,
    /// The ticket and the remaining bytes of the log's write.
    log_write: Option<(Ticket, u64)>,
    /// The job and the size of the operation in flight. The log has no job.
    operation: Option<(Option<Job>, u64)>,
    was_log_last: bool,
    /// The background jobs, in the order of their next turns.
    turns: [Job; 2],
    fsync_started_at: Option<Time>,
    /// The latencies of the fsyncs since the last health sample.
    latencies: Vec<Time>,
}

impl Volume {
    pub(in crate::store) fn new(speed: VolumeSpeed, tree: Tree) -> Volume {
        Volume {
            speed,
            tree,
            log_write: None,
            operation: None,
            was_log_last: false,
            turns: [Job::Flush, Job::Sweep],
            fsync_started_at: None,
            latencies: Vec::new(),
        }
    }

    /// Returns the engine's rates, in simulated bytes.
    pub(in crate::store) fn rate(&self, now: Time) -> WriteRate {
        let mut rate = self.tree.rate(Duration::from_micros(now));
        for bytes in [&mut rate.limit, &mut rate.capacity, &mut rate.disk_speed] {
            *bytes = bytes.map(|bytes| bytes.div_ceil(SCALE));
        }
        rate
    }

    /// Returns the simulated bytes that the write buffer accepts before it blocks the applier.
    pub(super) fn room(&self) -> u64 {
        self.tree.room().div_ceil(SCALE)
    }

    pub(super) fn on_applied(&mut self, bytes: u64, context: &mut ProcessContext<'_>) {
        self.tree.write(bytes * SCALE);
        self.start_operation(context);
    }

    /// Sends [`Event::EngineSync`] once a flush has covered the write buffer.
    pub(super) fn sync_engine(&mut self, context: &mut ProcessContext<'_>) {
        self.tree.request_sync();
        self.start_operation(context);
    }

    /// Sends [`Event::LogSync`] once the disk has written `bytes` of the log.
    pub(super) fn sync_log(
        &mut self,
        ticket: Ticket,
        bytes: u64,
        context: &mut ProcessContext<'_>,
    ) {
        self.log_write = Some((ticket, bytes * SCALE));
        self.fsync_started_at = Some(context.now());
        self.start_operation(context);
    }

    pub(super) fn on_log_synced(&mut self, now: Time) {
        self.latencies.extend(self.fsync_started_at.take().map(|started_at| now - started_at));
    }

    /// Returns the mean latency of the fsyncs since the last call, and the age of the one in flight.
    pub(super) fn sample_fsyncs(&mut self, now: Time) -> (Option<Duration>, Duration) {
        let count = self.latencies.len() as u64;
        let mean = self.latencies.drain(..).sum::<Time>().checked_div(count);
        let age = now - self.fsync_started_at.unwrap_or(now);
        (mean.map(Duration::from_micros), Duration::from_micros(age))
    }

    fn start_operation(&mut self, context: &mut ProcessContext<'_>) {
        self.tree.start_jobs(Duration::from_micros(context.now()));
        if self.operation.is_some() {
            return;
        }

        let bandwidth = self.speed.bandwidth;
        let bytes_max = (bandwidth * BACKGROUND_OPERATION_TIME / SECOND).max(SLOT_BYTES);
        let demand = |job| Some((Some(job), self.tree.demand(job)?.min(bytes_max)));
        let background = self.turns.into_iter().find_map(demand);
        let log = self.log_write.map(|(_, bytes)| (None, bytes.min(LOG_OPERATION_BYTES)));
        self.operation = if self.was_log_last { background.or(log) } else { log.or(background) };

        let Some((job, bytes)) = self.operation else { return };
        self.was_log_last = job.is_none();
        if job == Some(self.turns[0]) {
            self.turns.reverse();
        }
        context.after(bytes * SECOND / bandwidth, Event::DiskOperation.into());
    }

    fn on_log_written(&mut self, bytes: u64, context: &mut ProcessContext<'_>) {
        let (ticket, remaining) = self.log_write.take().expect("the log should be writing");
        if remaining > bytes {
            self.log_write = Some((ticket, remaining - bytes));
            return;
        }

        let is_saturated = self.turns.iter().any(|&job| self.tree.demand(job).is_some());
        let queue_delay = if is_saturated { self.speed.queue_delay } else { 0 };
        let delay = disk_delay(context) + self.speed.latency + queue_delay;
        context.after(delay, Event::LogSync(Some(ticket)).into());
    }
}

impl StoreProcess {
    pub(super) fn on_disk_operation(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        let volume = self.volume.as_mut().expect("only a volume should have operations");
        let (job, bytes) = volume.operation.take().expect("an operation should be in flight");
        let now = Duration::from_micros(context.now());
        match job {
            None => volume.on_log_written(bytes, context),
            Some(job) => {
                if volume.tree.advance(now, job, bytes) && job == Job::Flush {
                    context.disk.engine().flush().or_violates("engine flush succeeds")?;
                }
            }
        }

        if volume.tree.take_finished_sync() {
            context.after(0, Event::EngineSync.into());
        }
        volume.start_operation(context);
        Ok(())
    }
}
