//! Tests of timestamps and GC under clock changes. The simulator covers failovers and outages.

use std::time::Duration;

use scheduler::{ClockSource, Error, Now, Record, Scheduler, Store};
use types::{ApiMode, ClusterId, FeatureLevel, Seen, StoreId, TimeStamp};

const HOUR_MS: i64 = 3_600_000;

/// A scheduler and two stores, each on its own machine.
struct Cluster {
    core: Scheduler,
    elapsed_ms: u64,
    /// The error of each clock, starting with the scheduler's.
    errors_ms: [i64; 3],
}

impl Cluster {
    fn new() -> Cluster {
        let mut cluster = Cluster::without_timestamps();
        cluster.run(5);
        cluster
    }

    fn without_timestamps() -> Cluster {
        let store = |id| Store {
            id: StoreId(id),
            address: format!("s{id}:1"),
            git_hash: "tinykv-0.6.0".to_owned(),
            ..Store::default()
        };
        let records = [
            Record::Created { cluster_id: ClusterId(7), api_mode: ApiMode::V2 },
            Record::Bootstrapped,
            Record::LevelRaised(FeatureLevel::NEWEST),
            Record::StorePut(store(1)),
            Record::StorePut(store(2)),
            Record::StoreIncarnation { store: StoreId(1), counter: 1, number: 1 },
            Record::StoreIncarnation { store: StoreId(2), counter: 1, number: 2 },
            Record::KeyspaceGc { id: 1, state: Default::default() },
        ];
        let core = Scheduler::recover(records, Default::default()).unwrap();
        Cluster { core, elapsed_ms: 0, errors_ms: [0; 3] }
    }

    fn clock_ms(&self, machine: usize) -> u64 {
        self.elapsed_ms.saturating_add_signed(1000 * HOUR_MS + self.errors_ms[machine])
    }

    fn now(&self) -> Now {
        Now { monotonic: Duration::from_millis(self.elapsed_ms), wall_ms: self.clock_ms(0) }
    }

    fn ts(&mut self) -> TimeStamp {
        self.core.tso(self.now(), 1).unwrap().value
    }

    /// Returns how far a timestamp is ahead of the true time.
    fn error_ms(&mut self) -> i64 {
        (self.ts().physical_ms() - self.elapsed_ms).cast_signed() - 1000 * HOUR_MS
    }

    /// Returns how far the cluster time is ahead of the true time, and whether it is confirmed.
    fn time_error_ms(&mut self) -> (i64, bool) {
        let time = self.core.cluster_time(self.now());
        ((time.unix_ms - self.elapsed_ms).cast_signed() - 1000 * HOUR_MS, time.is_confirmed)
    }

    fn report_clocks(&mut self) {
        for id in [1, 2] {
            let source = ClockSource::Store(StoreId(id as u64));
            self.core.report_clock(self.now(), source, self.clock_ms(id));
        }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.elapsed_ms += 1000;
            self.report_clocks();
            self.core.tick(self.now());
            self.ts();
        }
    }

    fn reopen(&mut self) {
        self.core = Scheduler::recover(self.core.snapshot(), self.core.position()).unwrap();
    }

    /// Restarts all nodes, so that the stores know only a loose bound on their timestamps.
    fn restart(&mut self) {
        let timestamp_bound = TimeStamp::compose(self.ts().physical_ms() + 60_000, 0);
        self.reopen();
        self.core.start_id_tso_recovery(self.now());
        self.report_clocks();
        for id in [1, 2] {
            let seen = Seen { timestamp_bound, ..Seen::default() };
            let _ = self.core.report_seen(self.now(), StoreId(id), seen).unwrap();
        }
    }
}

#[test]
fn first_timestamp_waits_for_a_majority_of_the_clocks() {
    for (machine, error_ms) in [(0, HOUR_MS), (0, -HOUR_MS), (1, HOUR_MS), (1, -HOUR_MS)] {
        let mut cluster = Cluster::without_timestamps();
        cluster.errors_ms[machine] = error_ms;
        assert!(matches!(cluster.core.tso(cluster.now(), 1), Err(Error::Busy { .. })));

        let first = ClockSource::Store(StoreId(1));
        cluster.core.report_clock(cluster.now(), first, cluster.clock_ms(1));
        assert!(matches!(cluster.core.tso(cluster.now(), 1), Err(Error::Busy { .. })));

        cluster.report_clocks();
        assert_eq!(cluster.error_ms(), 0);
    }
}

#[test]
fn restarts_do_not_add_to_the_offset() {
    for error_ms in [0, -HOUR_MS] {
        let mut cluster = Cluster::new();
        cluster.errors_ms = [error_ms; 3];
        for _ in 0..20 {
            cluster.run(5);
            cluster.restart();
            assert!(cluster.error_ms() <= 3_100, "{error_ms}: {}", cluster.error_ms());
        }
    }
}

#[test]
fn timestamps_follow_only_a_lasting_majority() {
    let mut cluster = Cluster::new();
    cluster.errors_ms = [HOUR_MS, 0, 0];
    cluster.run(100);
    assert_eq!(cluster.error_ms(), 0);
    assert_eq!(cluster.core.clock_offsets_ms(cluster.now())[""], HOUR_MS);

    cluster.errors_ms = [0, HOUR_MS, HOUR_MS];
    cluster.run(2);
    assert!(!cluster.core.clock_offsets_ms(cluster.now()).contains_key(""), "may be a delay");
    cluster.run(8);
    assert_eq!(cluster.core.clock_offsets_ms(cluster.now())[""], -HOUR_MS);
    assert_eq!(cluster.core.timestamp_offset_ms(cluster.now()), Some(-HOUR_MS));
    cluster.run(20);
    assert_eq!(cluster.error_ms(), HOUR_MS);
}

#[test]
fn cluster_time_ignores_one_wrong_clock_and_restarts() {
    for (machine, error_ms) in [(0, HOUR_MS), (0, -HOUR_MS), (1, HOUR_MS), (1, -HOUR_MS)] {
        let mut cluster = Cluster::new();
        cluster.errors_ms[machine] = error_ms;
        assert_eq!(cluster.time_error_ms(), (0, true));
        cluster.run(100);
        assert_eq!(cluster.time_error_ms(), (0, true));

        cluster.restart();
        assert!(cluster.error_ms() > 1000, "timestamps should skip the rest of their window");
        assert_eq!(cluster.time_error_ms(), (0, true));
    }
}

#[test]
fn cluster_time_does_not_trust_timestamps_that_no_clock_supports() {
    let mut cluster = Cluster::new();
    cluster.errors_ms[0] = HOUR_MS;
    cluster.reopen();

    let (error_ms, is_confirmed) = cluster.time_error_ms();
    assert!(error_ms < -500_000 && !is_confirmed, "{error_ms}");
    cluster.report_clocks();
    assert_eq!(cluster.time_error_ms(), (0, true));
}

#[test]
fn cluster_time_is_unconfirmed_until_timestamps_follow_a_majority() {
    let mut cluster = Cluster::new();
    cluster.errors_ms = [HOUR_MS; 3];
    cluster.run(5);
    assert_eq!(cluster.time_error_ms(), (0, false));
    cluster.run(20);
    assert_eq!(cluster.time_error_ms(), (HOUR_MS, true));

    cluster.reopen();
    assert!(!cluster.time_error_ms().1, "no store has reported");
    cluster.report_clocks();
    assert_eq!(cluster.time_error_ms(), (HOUR_MS, true));
}

#[test]
fn step_of_an_idle_tso_survives_a_restart() {
    let mut cluster = Cluster::new();
    cluster.errors_ms = [HOUR_MS; 3];
    while cluster.core.time_steps().is_empty() && cluster.elapsed_ms < 60_000 {
        cluster.elapsed_ms += 1000;
        cluster.report_clocks();
        cluster.core.tick(cluster.now());
    }

    cluster.errors_ms = [0; 3];
    cluster.reopen();
    assert!(cluster.ts().physical_ms() >= cluster.core.time_steps()[0].end_ms);
}

#[test]
fn wrong_clocks_that_report_first_move_nothing() {
    let mut cluster = Cluster::new();
    let mut records = cluster.core.snapshot();
    for id in 3..=6 {
        let store = Store { id: StoreId(id), address: format!("s{id}:1"), ..Store::default() };
        records.push(Record::StorePut(store));
    }
    cluster.core = Scheduler::recover(records, cluster.core.position()).unwrap();

    cluster.errors_ms = [0, 70_000, 70_000];
    cluster.report_clocks();
    assert!(cluster.error_ms().abs() <= 3_000);
}

#[test]
fn long_outage_needs_a_majority_of_the_clocks() {
    let mut cluster = Cluster::new();
    cluster.errors_ms[0] = HOUR_MS;
    cluster.reopen();
    assert!(cluster.error_ms().abs() <= 3_000);
    assert_eq!(cluster.core.timestamp_offset_ms(cluster.now()), None);
}

#[test]
fn clock_steps_age_neither_versions_nor_barriers() {
    let mut cluster = Cluster::new();
    let version = cluster.ts();
    let _ = cluster.core.put_gc_barrier(cluster.now(), b"job", 3600, TimeStamp::MAX).unwrap();
    for step in 1..=40 {
        cluster.errors_ms = [step * HOUR_MS; 3];
        cluster.run(25);
        cluster.restart();
        cluster.run(5);
    }
    assert_eq!(cluster.core.time_steps().len(), 32);
    assert_eq!(cluster.core.gc_state(cluster.now()).unwrap().value.barriers.len(), 1);

    // The version is 1,200 seconds old.
    let now = cluster.now();
    let target = TimeStamp::compose(cluster.ts().physical_ms() - 1_205_000, 0);
    let core = &mut cluster.core;
    for safe_point in [
        core.update_gc_safe_point(now, target).unwrap().value,
        core.advance_txn_safe_point(now, target).unwrap().value.new,
        core.advance_keyspace_txn_safe_point(now, 1, target).unwrap().value.new,
    ] {
        assert!(safe_point < version && safe_point.physical_ms() > version.physical_ms() - 100_000);
    }
}
