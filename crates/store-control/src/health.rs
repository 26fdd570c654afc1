//! Turns periodic samples of a store into its health report, and decides whether the store avoids
//! leaders because of the scheduler.

use std::{collections::VecDeque, time::Duration};

use raftstore::{StoreHealth, store::DiskSpace};
use types::health::network::RoundTrips;
use types::{
    DiskLevel, HealthReport,
    health::{
        DISK_WINDOW, Eviction, PROGRESS_TIMEOUT, Problem, ProblemKind, SLOW_FSYNC, STALL_THRESHOLD,
    },
};

/// The number of samples below which a single slow fsync could decide the median.
const LATENCY_SAMPLES_MIN: usize = 3;

/// A store is cut off after this time without a scheduler response. It covers several elections.
const CUT_OFF_AFTER: Duration = Duration::from_secs(15);

/// The state of a store at one point in time.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// The disk space level.
    pub disk_space: DiskSpace,
    /// The mean latency of the fsyncs that have finished since the previous sample.
    pub fsync_latency: Option<Duration>,
    /// The age of the oldest fsync in flight.
    pub fsync_age: Duration,
    /// Whether the engine delays or blocks writes.
    pub is_engine_stalled: bool,
    /// Whether another scheduler member forwards the store's requests to the leader.
    pub is_forwarded: bool,
    /// How long the prober has been trying to get a timestamp.
    pub timestamp_wait: Duration,
    /// How long the prober has been trying to read from the engine.
    pub read_wait: Duration,
    /// The raftstore's health.
    pub raftstore: StoreHealth,
}

/// A way in which a store can be unhealthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The disk is almost full.
    DiskLow,
    /// The disk is full.
    DiskFull,
    /// The disk is slow, relative to those of the other replicas.
    DiskSlow,
    /// An fsync does not return.
    DiskHung,
    /// The engine or the applier does not keep up.
    Stalled,
    /// The store rejects new entries because of its backlog.
    Backlogged,
    /// The store has corrupt replicas.
    Corrupt,
    /// Other stores do not respond.
    StoresUnreachable,
    /// The store reaches the scheduler leader only through another member.
    SchedulerForwarded,
    /// The store does not reach the scheduler leader.
    SchedulerUnreachable,
    /// The scheduler keeps leaders off the store.
    Evicted,
    /// The watchdog or the prober has found a problem.
    NoProgress,
}

impl Condition {
    /// All conditions, each with its name in logs and metrics.
    pub const ALL: [(Condition, &str); 12] = [
        (Condition::DiskLow, "disk_low"),
        (Condition::DiskFull, "disk_full"),
        (Condition::DiskSlow, "disk_slow"),
        (Condition::DiskHung, "disk_hung"),
        (Condition::Stalled, "stalled"),
        (Condition::Backlogged, "backlogged"),
        (Condition::Corrupt, "corrupt"),
        (Condition::StoresUnreachable, "stores_unreachable"),
        (Condition::SchedulerForwarded, "scheduler_forwarded"),
        (Condition::SchedulerUnreachable, "scheduler_unreachable"),
        (Condition::Evicted, "evicted"),
        (Condition::NoProgress, "no_progress"),
    ];
}

/// A change in a store's health, which the scheduler should learn of at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// A condition has started, or affects other regions or stores than before.
    Started(Condition),
    /// A condition has ended.
    Ended(Condition),
    /// This many corrupt replicas have been rebuilt.
    Rebuilt(u64),
}

/// Tracks the health of one store.
#[derive(Debug)]
pub struct HealthMonitor {
    raft_tick: Duration,
    report: HealthReport,
    conditions: Vec<Condition>,
    /// The time and the fsync latency of recent samples.
    latencies: VecDeque<(Duration, Duration)>,
    round_trips: RoundTrips,
    engine_stalled_since: Option<Duration>,
    last_sample: Duration,
    /// The raftstore's tick count, and the time of the first sample that showed it.
    last_tick: (u64, Duration),
    last_scheduler_response: Duration,
    eviction: Eviction,
}

impl HealthMonitor {
    /// Creates the monitor of a store that has just registered with the scheduler.
    pub fn new(now: Duration, raft_tick: Duration) -> HealthMonitor {
        HealthMonitor {
            raft_tick,
            report: HealthReport::default(),
            conditions: Vec::new(),
            latencies: VecDeque::new(),
            round_trips: RoundTrips::default(),
            engine_stalled_since: None,
            last_sample: now,
            last_tick: (0, now),
            last_scheduler_response: now,
            eviction: Eviction::default(),
        }
    }

    /// Records the problems that the raftstore knows at startup. Call this method before the
    /// first heartbeat, which may precede the first sample.
    pub fn on_store_opened(&mut self, raftstore: StoreHealth) {
        self.report.problems = Some(raftstore.problems);
        self.report.corrupt_regions = raftstore.corrupt_regions;
        self.report.corrupt_count = raftstore.corrupt_count as u64;
    }

    /// Records a sample, and returns what has changed. Call this method about once a second.
    pub fn observe(&mut self, now: Duration, sample: Sample) -> Vec<Change> {
        // A paused process had no chance to tick or to reach the scheduler.
        if now > self.last_sample + STALL_THRESHOLD {
            self.last_tick.1 = now;
            self.last_scheduler_response = now;
        }
        self.last_sample = now;

        let previous = self.report.clone();
        self.update_report(now, sample);

        let mut changes = Vec::new();
        if self.report.rebuilt_replicas > previous.rebuilt_replicas {
            changes.push(Change::Rebuilt(self.report.rebuilt_replicas - previous.rebuilt_replicas));
        }

        let mut conditions = Vec::new();
        for (condition, _) in Condition::ALL {
            if self.evaluate(condition, now) {
                conditions.push(condition);
                if !self.has(condition) || self.has_new_subjects(condition, &previous) {
                    changes.push(Change::Started(condition));
                }
            } else if self.has(condition) {
                changes.push(Change::Ended(condition));
            }
        }
        self.conditions = conditions;
        changes
    }

    /// Records a response from the scheduler leader.
    pub fn on_scheduler_response(&mut self, now: Duration) {
        self.last_scheduler_response = now;
    }

    /// Records what the scheduler has said about this store's leaders.
    pub fn set_eviction(&mut self, eviction: Eviction) {
        self.eviction = eviction;
    }

    /// Returns [`Eviction::is_off`].
    pub fn is_eviction_off(&self) -> bool {
        self.eviction.is_off
    }

    /// Returns the health for the next store heartbeat.
    pub fn report(&self) -> &HealthReport {
        &self.report
    }

    /// Returns true if the store had `condition` at the last sample.
    pub fn has(&self, condition: Condition) -> bool {
        self.conditions.contains(&condition)
    }

    /// Returns true if other stores should lead this store's regions. Without the scheduler, a
    /// leader can neither split nor start async commits.
    pub fn avoids_leaders(&self) -> bool {
        self.eviction.is_evicted || self.has(Condition::SchedulerUnreachable)
    }

    fn update_report(&mut self, now: Duration, sample: Sample) {
        self.report.problems = Some(self.find_problems(now, &sample));
        self.report.disk_latency = self.update_latency(now, &sample);
        self.engine_stalled_since =
            sample.is_engine_stalled.then(|| self.engine_stalled_since.unwrap_or(now));

        for &(store, ticks) in &sample.raftstore.round_trip_ticks {
            let ticks = u32::try_from(ticks).unwrap_or(u32::MAX);
            self.round_trips.record(now, store.0, self.raft_tick.saturating_mul(ticks));
        }
        self.report.network = self.round_trips.latency(now);

        let report = &mut self.report;
        report.disk = match sample.disk_space {
            DiskSpace::Sufficient => DiskLevel::Sufficient,
            DiskSpace::Low => DiskLevel::Low,
            DiskSpace::None => DiskLevel::Full,
        };
        report.fsync_age = sample.fsync_age;
        report.engine_stall = now.saturating_sub(self.engine_stalled_since.unwrap_or(now));
        report.is_forwarded = sample.is_forwarded;

        let raftstore = sample.raftstore;
        let stalled_ticks = u32::try_from(raftstore.apply_stalled_ticks).unwrap_or(u32::MAX);
        report.apply_stall = self.raft_tick.saturating_mul(stalled_ticks);
        report.corrupt_regions = raftstore.corrupt_regions;
        report.corrupt_count = raftstore.corrupt_count as u64;
        report.rebuilt_replicas = raftstore.rebuilt_replicas;
        report.unreachable_stores = raftstore.unreachable_stores;
        report.log_bytes = raftstore.log_bytes;
        report.apply_backlog_bytes = raftstore.apply_backlog_bytes;
        report.is_backlogged = raftstore.is_backlogged;
        report.limits_writes = raftstore.limits_writes;
        report.is_disk_slow = raftstore.is_disk_slow;
        report.disk_speed_percent = raftstore.disk_speed_percent;
    }

    /// Returns the raftstore's problems, and those that the raftstore cannot see itself.
    fn find_problems(&mut self, now: Duration, sample: &Sample) -> Vec<Problem> {
        if sample.raftstore.ticks != self.last_tick.0 {
            self.last_tick = (sample.raftstore.ticks, now);
        }

        let mut problems = sample.raftstore.problems.clone();
        for (kind, wait) in [
            (ProblemKind::StalledRaftThread, now.saturating_sub(self.last_tick.1 + self.raft_tick)),
            (ProblemKind::TimestampProbe, sample.timestamp_wait),
            (ProblemKind::ReadProbe, sample.read_wait),
        ] {
            if wait >= PROGRESS_TIMEOUT {
                problems.push(Problem::new(kind));
            }
        }
        problems
    }

    /// Adds a sample to the window, and returns the disk latency.
    fn update_latency(&mut self, now: Duration, sample: &Sample) -> Duration {
        // A very slow disk finishes no fsync between two samples.
        let in_flight = (sample.fsync_age >= SLOW_FSYNC).then_some(sample.fsync_age);
        self.latencies.extend(sample.fsync_latency.or(in_flight).map(|latency| (now, latency)));
        self.latencies.retain(|(at, _)| *at + DISK_WINDOW > now);

        if sample.fsync_age >= STALL_THRESHOLD {
            return sample.fsync_age;
        }
        if self.latencies.len() < LATENCY_SAMPLES_MIN {
            return Duration::ZERO;
        }
        let mut sorted: Vec<_> = self.latencies.iter().map(|(_, latency)| *latency).collect();
        sorted.sort_unstable();
        sorted[(sorted.len() - 1) / 2]
    }

    fn evaluate(&self, condition: Condition, now: Duration) -> bool {
        let report = &self.report;
        match condition {
            Condition::DiskLow => report.disk == DiskLevel::Low,
            Condition::DiskFull => report.disk == DiskLevel::Full,
            Condition::DiskSlow => report.is_disk_slow,
            Condition::DiskHung => report.is_disk_hung(),
            Condition::Stalled => report.is_stalled(),
            Condition::Backlogged => report.is_backlogged,
            Condition::Corrupt => report.corrupt_count > 0,
            Condition::StoresUnreachable => !report.unreachable_stores.is_empty(),
            Condition::SchedulerForwarded => report.is_forwarded,
            Condition::SchedulerUnreachable => now >= self.last_scheduler_response + CUT_OFF_AFTER,
            Condition::Evicted => self.eviction.is_evicted,
            Condition::NoProgress => {
                let mut kinds = report.problems.iter().flatten().map(|problem| problem.kind);
                kinds.any(|kind| kind != ProblemKind::Starting && !kind.is_note())
            }
        }
    }

    fn has_new_subjects(&self, condition: Condition, previous: &HealthReport) -> bool {
        match condition {
            Condition::Corrupt => self.report.corrupt_regions != previous.corrupt_regions,
            Condition::StoresUnreachable => {
                self.report.unreachable_stores != previous.unreachable_stores
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use types::RegionId;

    use super::{Change::*, Condition::*, *};

    /// Takes one sample per second for a minute. Returns the changes with their seconds.
    fn changes(fill: impl Fn(u64, &mut Sample)) -> Vec<(u64, Change)> {
        let mut monitor = HealthMonitor::new(Duration::ZERO, Duration::from_millis(100));
        let mut changes = Vec::new();
        for second in 0..60 {
            let now = Duration::from_secs(second);
            let mut sample = Sample::default();
            sample.raftstore.ticks = second;
            fill(second, &mut sample);
            monitor.on_scheduler_response(now);
            changes.extend(monitor.observe(now, sample).into_iter().map(|change| (second, change)));
        }
        changes
    }

    #[test]
    fn disk_latency_ignores_spikes() {
        let mut monitor = HealthMonitor::new(Duration::ZERO, Duration::from_millis(100));
        let mut slow_seconds = Vec::new();
        for second in 0..60 {
            let fsync_latency = Some(Duration::from_millis(match second {
                0 | 7 | 8 => 900,
                20..30 => 250,
                _ => 2,
            }));
            let sample = Sample { fsync_latency, ..Sample::default() };
            monitor.observe(Duration::from_secs(second), sample);
            slow_seconds.extend((monitor.report().disk_latency >= SLOW_FSYNC).then_some(second));
        }
        assert_eq!(slow_seconds, (25..34).collect::<Vec<_>>());
    }

    #[test]
    fn hung_fsync_is_reported_before_it_returns() {
        let changes = changes(|second, sample| sample.fsync_age = Duration::from_secs(second));
        assert_eq!(changes, [(5, Started(DiskHung))]);
    }

    #[test]
    fn stopped_raft_thread_and_failing_probes_are_reported() {
        let changes = changes(|second, sample| match second {
            0..20 => sample.raftstore.ticks = 0,
            20..40 => sample.timestamp_wait = Duration::from_secs(second - 20),
            _ => sample.read_wait = Duration::from_secs(second - 40),
        });
        let [start, end] = [Started(NoProgress), Ended(NoProgress)];
        assert_eq!(changes, [(11, start), (20, end), (30, start), (40, end), (50, start)]);
    }

    #[test]
    fn only_a_lasting_stall_is_reported() {
        let changes =
            changes(|second, sample| sample.is_engine_stalled = matches!(second, 1..=4 | 6..20));
        assert_eq!(changes, [(11, Started(Stalled)), (20, Ended(Stalled))]);
    }

    #[test]
    fn each_corrupt_and_rebuilt_replica_is_reported() {
        let changes = changes(|second, sample| {
            if second < 4 {
                sample.raftstore.corrupt_regions = vec![RegionId(second / 2)];
                sample.raftstore.corrupt_count = 1;
            } else {
                sample.raftstore.rebuilt_replicas = 2;
            }
        });
        assert_eq!(
            changes,
            [(0, Started(Corrupt)), (2, Started(Corrupt)), (4, Rebuilt(2)), (4, Ended(Corrupt))]
        );
    }

    #[test]
    fn store_avoids_leaders_while_cut_off_or_evicted() {
        let mut monitor = HealthMonitor::new(Duration::ZERO, Duration::from_millis(100));
        // The first 100 seconds are a pause of the process.
        for second in 100..120 {
            monitor.observe(Duration::from_secs(second), Sample::default());
            assert_eq!(monitor.avoids_leaders(), second >= 115);
        }

        let now = Duration::from_secs(120);
        monitor.on_scheduler_response(now);
        assert_eq!(monitor.observe(now, Sample::default()), [Ended(SchedulerUnreachable)]);
        assert!(!monitor.avoids_leaders());
        monitor.set_eviction(Eviction { is_evicted: true, is_off: false });
        assert!(monitor.avoids_leaders());
    }
}
