//! Watches a store's health, and publishes it in heartbeats, the log and metrics.
//!
//! Sampling does no I/O and does not wait for the Raft thread, so a store can report its own hung
//! disk. The probes of the disk and of the scheduler run concurrently with the sampling.

mod log;
mod metrics;
mod probes;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use engine::Engine;
use raftstore::store::DiskSpace;
use rpc::{
    net::{connections::CONNECTIONS, listen},
    process::Process,
    timer,
};
use runtime::{LogLimiter, file_guard::FileGuard};
use storage::Storage;
use store_control::{HealthMonitor, Sample};
use transport::{Counter, Counters};
use types::{
    HealthReport, Histogram,
    health::{Eviction, Problem, ProblemKind},
    sync::Mutex,
};

use self::{log::HealthLog, probes::Attempt};
use super::disk::Disk;
use crate::{
    kv::admission::Admission,
    scheduler_client::{SchedulerClient, heartbeats::Heartbeats},
    workers::key_rotation::KeyState,
};

/// The interval between samples, and between probes.
const INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a failed probe of the scheduler. Requests fail until a probe succeeds.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The health of a store. Clones share the state.
#[derive(Clone, Debug)]
pub(super) struct Health {
    monitor: Arc<Mutex<HealthMonitor>>,
    timestamp: Arc<Attempt>,
    read: Arc<Attempt>,
    /// `None` if the store is not encrypted.
    keys: Option<KeyState>,
    admission: Admission,
    files: Arc<FileGuard>,
    /// Set by the lock cleanup. Unlike the resolved timestamp, it also sees pessimistic locks.
    pub(super) has_old_locks: Arc<AtomicBool>,
}

impl Health {
    pub(super) fn new(
        process: &Process,
        raft_tick: Duration,
        keys: Option<KeyState>,
        admission: Admission,
    ) -> Health {
        let monitor =
            Arc::new(Mutex::new(HealthMonitor::new(process.clock.monotonic(), raft_tick)));
        Health {
            monitor,
            timestamp: Arc::default(),
            read: Arc::default(),
            keys,
            admission,
            files: process.files.clone(),
            has_old_locks: Arc::default(),
        }
    }

    pub(super) fn report(&self) -> HealthReport {
        let mut report = self.monitor.lock().report().clone();
        if let Some(keys) = &self.keys {
            keys.add_to(&mut report);
        }
        if CONNECTIONS.statistics().is_near_limit() {
            report
                .problems
                .get_or_insert_default()
                .push(Problem::new(ProblemKind::ConnectionLimit));
        }
        if self.files.lacks_files() {
            report.problems.get_or_insert_default().push(Problem::new(ProblemKind::MissingFiles));
        }
        if self.has_old_locks.load(Ordering::Relaxed) {
            let problems = report.problems.get_or_insert_default();
            if problems.iter().all(|problem| problem.kind != ProblemKind::OldLocks) {
                problems.push(Problem::new(ProblemKind::OldLocks));
            }
        }
        if let Some(problem) = self.admission.overload() {
            report.problems.get_or_insert_default().push(problem);
        }
        report
    }

    pub(super) fn on_store_opened(&self, storage: &Storage) {
        self.monitor.lock().on_store_opened(storage.raft().health());
    }

    pub(super) fn set_eviction(&self, eviction: Eviction) {
        self.monitor.lock().set_eviction(eviction);
    }
}

/// The task that keeps a store's [`Health`] up to date.
pub(super) struct HealthWatcher {
    pub(super) health: Health,
    pub(super) storage: Storage,
    pub(super) engine: Arc<dyn Engine>,
    pub(super) disk: Option<Arc<Disk>>,
    pub(super) scheduler: SchedulerClient,
    pub(super) heartbeats: Heartbeats,
    pub(super) transport: Arc<Counters>,
    pub(super) process: Process,
}

impl HealthWatcher {
    /// Runs until the process drains.
    pub(super) async fn run(self) {
        let pacer = self.engine.pacer().map(Arc::as_ref);
        let watch = async {
            tokio::select! {
                () = self.keep_sampling() => {}
                () = self.health.admission.keep_ticking(&self.storage, pacer) => {}
                () = self.keep_fetching_timestamps() => {}
                () = self.keep_probing_scheduler() => {}
                () = self.keep_reporting_activity() => {}
                () = listen::until_draining(self.process.phase()) => {}
            }
            // Shutdown waits for the workers, which may be waiting for disk space.
            self.engine.stop_waiting();
        };
        tokio::join!(watch, self.maintain_disk(), self.keep_reading());
    }

    async fn keep_sampling(&self) {
        let mut ticks = timer::ticks(INTERVAL);
        let mut log = HealthLog::new(self.storage.ident().store_id);
        let mut fsyncs = Histogram::default();
        let mut read_bytes = 0;
        let mut was_busy = false;
        let mut was_eviction_off = false;
        let mut latency = Duration::ZERO;
        let mut problems = self.health.report().problems;

        loop {
            ticks.tick().await;
            let now = self.process.clock.monotonic();
            let sample = self.sample(now, &mut fsyncs);

            if sample.raftstore.write_limit.is_some() {
                self.health.admission.activate();
            }

            // Optional work would take the CPU time that ends an overload, or the clients' disk reads.
            let is_recovering = self.health.admission.is_recovering();
            let total = self.engine.pacer().map_or(0, |pacer| pacer.statistics()[0].read_bytes);
            let is_reading = std::mem::replace(&mut read_bytes, total) < total;
            let is_busy = is_recovering || is_reading;
            if std::mem::replace(&mut was_busy, is_busy) != is_busy {
                self.storage.raft().throttle_scans(is_busy);
            }
            if is_recovering && sample.disk_space == DiskSpace::Sufficient {
                self.engine.postpone_compactions();
            }

            let changes = self.health.monitor.lock().observe(now, sample);
            let report = self.health.report();
            self.storage.set_fsync_latency(report.disk_latency);
            log.record_overload(now, &report);

            // An idle store's Raft thread need not wake up for a value that it knows.
            let is_eviction_off = self.health.monitor.lock().is_eviction_off();
            if std::mem::replace(&mut was_eviction_off, is_eviction_off) != is_eviction_off {
                self.storage.raft().set_eviction_off(is_eviction_off);
            }
            if std::mem::replace(&mut latency, report.disk_latency) != report.disk_latency {
                self.storage.raft().set_fsync_latency(report.disk_latency);
            }

            if changes.is_empty() && report.problems == problems {
                continue;
            }
            problems.clone_from(&report.problems);

            self.storage.raft().avoid_leaders(self.health.monitor.lock().avoids_leaders());
            self.heartbeats.report_store();
            for change in changes {
                log.record(now, change, &report);
            }
        }
    }

    /// `fsyncs` holds the Raft log's fsync latencies as of the previous sample.
    fn sample(&self, now: Duration, fsyncs: &mut Histogram<24>) -> Sample {
        let mut sample = Sample {
            is_engine_stalled: self.engine.would_block(1),
            is_forwarded: self.scheduler.is_forwarded(),
            timestamp_wait: self.health.timestamp.age(),
            read_wait: self.health.read.age(),
            raftstore: self.storage.raft().health(),
            ..Sample::default()
        };
        let Some(disk) = &self.disk else { return sample };

        let previous = std::mem::replace(fsyncs, self.storage.statistics().sync_micros);
        let count = fsyncs.buckets.iter().sum::<u64>() - previous.buckets.iter().sum::<u64>();
        let mean = (fsyncs.sum - previous.sum).checked_div(count).map(Duration::from_micros);

        sample.disk_space = disk.level();
        sample.fsync_latency = mean.or(disk.take_probe_latency());
        sample.fsync_age = self.storage.raft().log_sync_age().max(disk.probe_age(now));
        sample
    }

    async fn keep_probing_scheduler(&self) {
        loop {
            if self.scheduler.probe_leader().await {
                self.health.monitor.lock().on_scheduler_response(self.process.clock.monotonic());
                tokio::time::sleep(INTERVAL).await;
            } else {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn keep_reporting_activity(&self) {
        // A store in memory has no disk to spare.
        if self.disk.is_none() {
            return std::future::pending().await;
        }

        let activity = self.health.admission.activity();
        let mut ticks = timer::ticks(INTERVAL);
        loop {
            ticks.tick().await;
            let state = self.scheduler.report_activity(activity.take_has_clients());
            let state = tokio::time::timeout(2 * INTERVAL, state).await;
            let is_idle = state.ok().and_then(Result::ok).map(|state| state.is_idle);
            activity.on_response(&self.storage, is_idle);
        }
    }

    /// Adjusts the reserve, and probes the disk while the Raft log is idle. Finishes its I/O before
    /// it returns, because the directory is unlocked afterwards.
    async fn maintain_disk(&self) {
        let Some(disk) = &self.disk else { return };
        let mut ticks = timer::ticks(INTERVAL);
        let mut warnings = LogLimiter::new(1, Duration::from_secs(60));
        let mut last_syncs = 0;
        let mut lacked_files = false;

        loop {
            // A store without peers cannot transfer its leaders, so it leaves an idle disk alone.
            let syncs = self.storage.statistics().syncs;
            let may_probe = syncs == last_syncs && self.transport.get(Counter::Received) > 0;
            last_syncs = syncs;

            let latency = self.health.report().disk_latency;
            let must_probe =
                may_probe && self.health.admission.activity().needs_disk_probe(latency);

            // The log may be lost, so the engine saves what it has applied.
            let lacks_files = self.process.files.lacks_files();
            let must_flush = !std::mem::replace(&mut lacked_files, lacks_files) && lacks_files;
            disk.set_log_waiting(self.storage.is_log_waiting_for_space());

            let disk = Arc::clone(disk);
            let engine = Arc::clone(&self.engine);
            let clock = self.process.clock.clone();
            let job = tokio::task::spawn_blocking(move || {
                if must_flush
                    && engine.has_space_to_flush()
                    && let Err(error) = engine.sync()
                {
                    tracing::error!(%error, "failed to flush the engine");
                }
                disk.adjust_reserve(&*engine)?;
                if must_probe { disk.probe(&*clock) } else { Ok(()) }
            });
            if let Err(error) = job.await.unwrap_or_else(|error| Err(error.into()))
                && let Some(suppressed) = warnings.admit(self.process.clock.monotonic())
            {
                tracing::warn!(%error, suppressed, "failed to write the reserve file");
            }

            tokio::select! {
                _ = ticks.tick() => {}
                () = listen::until_draining(self.process.phase()) => return,
            }
        }
    }
}
