//! Samples a store's disk and drives its health monitor, like the server's health thread.

use std::time::Duration;

use raftstore::store::{DiskSpace, Input};
use store_control::{Change, Condition, HealthMonitor, Sample};

use super::{ProcessContext, StepResult, StoreProcess, disk_delay};
use crate::{
    counts::{count, count_by},
    store::sickness::SPACE_LIMITS,
};

/// The interval between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The monitor, and what the store core has been told.
pub(in crate::store) struct Health {
    pub(in crate::store) monitor: HealthMonitor,
    sampled_at: Duration,
    /// The start and the latency of the disk probe in flight.
    disk_probe: Option<(Duration, Duration)>,
    disk_space: DiskSpace,
    avoids_leaders: bool,
}

impl Health {
    pub(super) fn new(now: Duration, tick: Duration) -> Health {
        Health {
            monitor: HealthMonitor::new(now, tick),
            sampled_at: now,
            disk_probe: None,
            disk_space: DiskSpace::Sufficient,
            avoids_leaders: false,
        }
    }
}

impl StoreProcess {
    pub(super) fn check_health(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        self.check_space(context)?;
        if let Some(volume) = &self.volume {
            self.input(Input::WriteRate(volume.rate(context.now())), context)?;
        }

        let now = Duration::from_micros(self.clock_reading);
        if now >= self.health.sampled_at + SAMPLE_INTERVAL {
            self.health.sampled_at = now;
            let sample = self.sample(now, context);
            for change in self.health.monitor.observe(now, sample) {
                context.line(|| format!("health: {change:?}"));
                match change {
                    Change::Rebuilt(replicas) => count_by("replicas_rebuilt", replicas),
                    Change::Started(Condition::Evicted) => count("evictions"),
                    _ => {}
                }
            }
            self.input(Input::FsyncLatency(self.health.monitor.report().disk_latency), context)?;
            self.input(Input::EvictionOff(self.health.monitor.is_eviction_off()), context)?;
        }

        let avoids_leaders = self.health.monitor.avoids_leaders();
        if avoids_leaders != self.health.avoids_leaders {
            self.health.avoids_leaders = avoids_leaders;
            self.input(Input::AvoidLeaders(avoids_leaders), context)?;
        }
        Ok(())
    }

    /// Tells the store and the engine how much disk space is left.
    fn check_space(&mut self, context: &mut ProcessContext<'_>) -> StepResult {
        let engine = context.disk.engine();
        let level = match context.disk.free_space() {
            Some(free) => SPACE_LIMITS.level(free, engine.headroom(), self.health.disk_space),
            None => DiskSpace::Sufficient,
        };
        if level != DiskSpace::Sufficient {
            engine.reclaim_space();
        }
        if level != self.health.disk_space {
            self.health.disk_space = level;
            self.input(Input::DiskSpace(level), context)?;
        }
        Ok(())
    }

    fn sample(&mut self, now: Duration, context: &mut ProcessContext<'_>) -> Sample {
        let needs_probe = self.activity.needs_disk_probe(self.health.monitor.report().disk_latency);
        let mut new_probe =
            || needs_probe.then(|| (now, Duration::from_micros(disk_delay(context))));
        let probe = self.health.disk_probe.or_else(&mut new_probe);
        let finished = probe.filter(|&(started_at, latency)| now >= started_at + latency);
        let in_flight = probe.filter(|_| finished.is_none());
        self.health.disk_probe = if finished.is_some() { new_probe() } else { in_flight };
        let is_engine_slow = context.disk.condition.engine_delay > 0 && self.is_applying;

        let mut sample = Sample {
            disk_space: self.health.disk_space,
            fsync_latency: finished.map(|(_, latency)| latency),
            fsync_age: in_flight.map_or(Duration::ZERO, |(start, _)| now.saturating_sub(start)),
            is_engine_stalled: is_engine_slow || context.disk.is_engine_waiting_for_space(),
            is_forwarded: context.disk.condition.relay_delay > 0,
            raftstore: self.store.health(),
            ..Sample::default()
        };
        if let Some(volume) = &mut self.volume {
            (sample.fsync_latency, sample.fsync_age) = volume.sample_fsyncs(context.now());
            sample.is_engine_stalled = volume.room() == 0;
        }
        sample
    }
}
