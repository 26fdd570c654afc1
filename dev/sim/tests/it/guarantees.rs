//! Runs drills for each row of the fault tables in docs/concepts/guarantees.md. The liveness mode
//! checks what clients see, and this file checks for how long.

use sim::{
    runner::{EngineKind, Mode, Scope, Scope::*, Settings, Sickness, Sickness::*, Simulation},
    store::Stores,
    swarm::SECOND,
};

/// What a row promises, with durations in seconds. "About" allows a quarter more.
#[derive(Clone, Copy, Debug)]
enum Promise {
    /// Every region serves a write and a read within this time.
    Pause(u64),
    /// The leaders have moved, or the replicas have been replaced, within this time.
    Reaction(u64),
    /// No leader moves.
    StableLeaders,
    /// Some requests fail, and the health verdict says so.
    Outage,
}
use Promise::*;

/// The time that the clients need to find the new leaders, and to visit every region.
const CLIENT_MS: u64 = 1_000;

/// Overload is no lasting fault. The server's tests in `overload.rs` check the recovery from it.
const OVERLOAD_ROW: &str = "A store is [overloaded]";

const ROWS: &[(&str, Sickness, Scope, Promise)] = &[
    ("A store receives SIGTERM", Stopped, Minority, Pause(0)),
    ("A store crashes or is isolated", Isolated, Minority, Pause(2)),
    // A drill declares a store down after 30 s instead of 30 minutes.
    ("A store stays down", Down, Minority, Reaction(40)),
    ("A store's disk is nearly or completely full", Full, Minority, Pause(2)),
    ("A store's disk is slow", SlowDisk, Minority, Reaction(30)),
    ("A store's Raft log fsyncs hang", HungDisk, Minority, Pause(4)),
    ("A store's engine stalls", SlowEngine, Minority, Reaction(10)),
    ("An SST block with user data is corrupt", Corrupt, Minority, Pause(2)),
    // The tests of each file format check that the corruption is fatal.
    ("A Raft log, manifest or metadata block is corrupt", Down, Minority, Pause(2)),
    ("The network of a store or the scheduler leader", SlowNetwork, Minority, Reaction(45)),
    ("The network of a store or the scheduler leader", SlowNetwork, SchedulerLeader, Reaction(45)),
    ("The link between two stores breaks", CutLink, Minority, Pause(10)),
    ("A store cannot reach the scheduler leader", Relayed, Minority, Pause(0)),
    ("A store cannot reach any scheduler", CutScheduler, Minority, Reaction(25)),
    ("The scheduler leader fails", Down, SchedulerLeader, Pause(3)),
    ("A region loses its majority", Down, Majority, Outage),
    ("Every scheduler's disk is full", Full, All, Pause(0)),
    ("No majority of a region has free space", Full, Majority, Outage),
    ("All disks are slow", SlowDisk, All, StableLeaders),
    ("Every replica of a region is corrupt", Corrupt, All, Outage),
];

#[test]
fn every_row_has_a_drill() {
    let page = include_str!("../../../../docs/concepts/guarantees.md");
    let tables = page.split("\n\n").filter(|block| block.starts_with("| Fault |"));
    let rows = tables.flat_map(|table| table.lines().skip(2));
    let faults: Vec<_> = rows.map(|row| row.split('|').nth(1).unwrap().trim()).collect();
    assert!(!faults.is_empty());
    for fault in faults {
        let mut drills = ROWS.iter().map(|row| row.0).chain([OVERLOAD_ROW]);
        assert!(drills.any(|row| fault.starts_with(row)), "no drill for {fault:?}");
    }
}

#[test]
fn overload_only_delays_patient_callers() {
    let settings = Settings {
        engine: Some(EngineKind::Memory),
        mode: Some(Mode::Safety),
        ..Settings::with_chaos(10 * SECOND)
    };

    let has_both_rejections = (1..=40).any(|seed| {
        let run = Stores::run(seed, settings);
        assert_eq!(run.violation, None, "{OVERLOAD_ROW}: seed {seed}");
        ["admission_resends", "admission_failures"].iter().all(|it| run.counts.contains_key(it))
    });
    assert!(has_both_rejections, "no seed has overloaded a store");
}

#[test]
fn every_row_holds_at_three_strengths() {
    for &(row, sickness, scope, promise) in ROWS {
        // A crash has no strength, so the size of the cluster varies too.
        for (seed, strength, stores) in [(1, 0, 5), (2, 50, 4), (3, 100, 3)] {
            let settings = Settings {
                machines: Some(stores),
                engine: Some(EngineKind::Memory),
                sickness: Some(sickness),
                scope: Some(scope),
                drill: Some(strength),
                ..Stores::DEFAULT_SETTINGS
            };
            let run = Stores::run(seed, settings);
            assert_eq!(run.violation, None, "{row}: seed {seed}, {settings:?}");

            let is_kept = match promise {
                Pause(seconds) => run.counts["sick_pause_ms"] <= seconds * 1_000 + CLIENT_MS,
                Reaction(seconds) => run.counts["sick_reaction_ms"] <= seconds * 1_000,
                StableLeaders => run.counts["sick_elections"] == 0,
                Outage => run.counts["outages_reported"] > 0,
            };
            assert!(is_kept, "{row}: no {promise:?} in {run:?} with {settings:?}");
        }
    }
}

#[test]
fn distant_sites_stay_healthy() {
    for (round_trip_ms, strength) in [(30, 0), (100, 53), (300, 100)] {
        let settings = Settings {
            machines: Some(3),
            engine: Some(EngineKind::Memory),
            sickness: Some(SlowNetwork),
            scope: Some(All),
            drill: Some(strength),
            ..Stores::DEFAULT_SETTINGS
        };
        assert_eq!(Stores::run(1, settings).violation, None, "{round_trip_ms} ms");
    }
}
