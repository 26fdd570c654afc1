//! Tests ID and TSO recovery, in which a restarted scheduler waits for the stores' high-water marks
//! before it allocates. Stale backups, clock jumps and store power failures are covered by the
//! simulator (`sim store`).

use std::time::Duration;

use scheduler::{Error, Now, RegionInfo, Response, Result, Scheduler, Store, StoreState};
use types::{
    ApiMode, ClusterId, KeyMode, KeyRange, Peer, PeerId, PeerRole, Region, RegionEpoch, RegionId,
    Seen, StoreId, TimeStamp, limits,
};

const SECOND: Duration = Duration::from_secs(1);
const HOUR_MS: u64 = 3_600_000;

fn store(id: u64) -> Store {
    Store { id: StoreId(id), address: format!("host:{id}"), ..Store::default() }
}

fn region(id: u64, peer: u64) -> Region {
    Region {
        id: RegionId(id),
        range: KeyRange::all(),
        epoch: RegionEpoch::FIRST,
        peers: vec![Peer { id: PeerId(peer), store_id: StoreId(1), role: PeerRole::Voter }],
    }
}

/// Returns a scheduler that has just restarted and is in ID and TSO recovery. Its cluster has the
/// given number of stores.
fn restarted(stores: u64) -> (Scheduler, Now) {
    let mut scheduler = Scheduler::new(ClusterId(7), ApiMode::V1);
    let _ = scheduler.alloc_id(10).unwrap();
    let _ = scheduler.bootstrap(store(1), vec![region(1, 10)], ApiMode::V1).unwrap();
    for id in 2..=stores {
        let _ = scheduler.put_store(store(id)).unwrap();
    }
    let records = scheduler.snapshot();
    let position = scheduler.position();
    let mut scheduler = Scheduler::recover(records, position).unwrap();
    let now = Now { monotonic: SECOND, wall_ms: 100 * HOUR_MS };
    scheduler.start_id_tso_recovery(now);
    (scheduler, now)
}

fn send_seen(scheduler: &mut Scheduler, now: Now, store: u64, seen: Seen) {
    let _ = scheduler.report_seen(now, StoreId(store), seen).unwrap();
}

fn next_id(scheduler: &mut Scheduler) -> Option<u64> {
    match scheduler.alloc_id(1) {
        Ok(Response { value, .. }) => Some(value.first),
        Err(Error::Recovering { .. }) => None,
        Err(other) => panic!("{other}"),
    }
}

#[test]
fn only_allocation_waits_for_all_stores_to_report() {
    let (mut scheduler, now) = restarted(3);
    for id in [1, 2] {
        send_seen(&mut scheduler, now, id, Seen { id: 500, ..Seen::default() });
        assert_eq!(next_id(&mut scheduler), None);
        assert!(matches!(scheduler.tso(now, 1), Err(Error::Recovering { .. })));
        assert!(matches!(
            scheduler.ask_batch_split(&region(1, 10), 1),
            Err(Error::Recovering { .. })
        ));
        assert_eq!(scheduler.get_region(b"k").unwrap().value.unwrap().region, region(1, 10));
    }

    send_seen(&mut scheduler, now, 3, Seen::default());
    assert_eq!(
        next_id(&mut scheduler),
        Some(1001),
        "a current log should resume right after its id window"
    );
    assert_eq!(scheduler.tso(now, 1).unwrap().value.physical_ms(), now.wall_ms);
    assert_eq!(scheduler.take_recovery_outcome(), None);
}

#[test]
fn recovery_times_out_on_unreachable_stores() {
    let (mut scheduler, now) = restarted(3);
    send_seen(&mut scheduler, now, 1, Seen { id: 500, ..Seen::default() });
    let later = |seconds| Now { monotonic: now.monotonic + seconds * SECOND, ..now };
    scheduler.tick(later(9));
    assert_eq!(next_id(&mut scheduler), None);
    scheduler.tick(later(10));
    assert_eq!(
        next_id(&mut scheduler),
        Some(1_001_001),
        "ids should skip ahead from the end of the logged window"
    );
    let outcome = scheduler.take_recovery_outcome().unwrap();
    assert_eq!((outcome.was_behind, outcome.unreported), (false, vec![StoreId(2), StoreId(3)]));
    assert_eq!(scheduler.settings().get(scheduler::GC_LIFE_TIME), None);
    // A store reports a higher ID after recovery has finished.
    send_seen(&mut scheduler, later(60), 3, Seen { id: 7_000_000, ..Seen::default() });
    assert_eq!(next_id(&mut scheduler), Some(8_000_000));
    assert!(scheduler.take_recovery_outcome().unwrap().was_behind);
    assert_eq!(scheduler.settings()[scheduler::GC_LIFE_TIME], "0s");
}

#[test]
fn only_a_stale_log_leaves_a_gap_in_the_history() {
    for timestamp in [TimeStamp::ZERO, TimeStamp::compose(99 * HOUR_MS, 0)] {
        let (mut scheduler, now) = restarted(1);
        send_seen(
            &mut scheduler,
            now,
            1,
            Seen { timestamp, timestamp_bound: timestamp, ..Seen::default() },
        );

        let intact_since = scheduler.intact_since(&KeyRange::all()).unwrap().value;
        assert_eq!(intact_since > timestamp, timestamp > TimeStamp::ZERO);
        assert!(scheduler.tso(now, 1).unwrap().value >= intact_since);
    }
}

#[test]
fn new_cluster_skips_recovery() {
    let mut scheduler = Scheduler::new(ClusterId(7), ApiMode::V1);
    scheduler.start_id_tso_recovery(Now::default());
    assert_eq!(next_id(&mut scheduler), Some(1));
}

/// PD's API has no report of high-water marks.
#[test]
fn ids_are_recovered_from_region_heartbeats() {
    let (mut scheduler, now) = restarted(1);
    let report = |id, peer, version| {
        let mut region = region(id, peer);
        region.epoch.version = version;
        RegionInfo { leader: region.peers.first().copied(), region, ..RegionInfo::default() }
    };
    let _ = scheduler.region_heartbeat(report(1, 4444, 5)).unwrap();
    assert_eq!(next_id(&mut scheduler), None);
    scheduler.tick(Now { monotonic: now.monotonic + limits::ID_RECOVERY_TIMEOUT, ..now });
    assert_eq!(next_id(&mut scheduler), Some(1_004_444));
    let _ = scheduler.region_heartbeat(report(6_000_000, 4444, 6)).unwrap();
    assert_eq!(
        next_id(&mut scheduler),
        Some(7_000_000),
        "a heartbeat after recovery should also advance the allocator"
    );
}

#[test]
fn safe_point_and_key_mode_are_recovered_from_stores() -> Result<()> {
    let (mut scheduler, now) = restarted(1);
    let safe_point = TimeStamp::compose(now.wall_ms - 5000, 0);
    let key_mode = Some(KeyMode::Txn);
    send_seen(&mut scheduler, now, 1, Seen { safe_point, key_mode, ..Seen::default() });
    assert_eq!(scheduler.gc_safe_point()?.value, safe_point);
    assert_eq!(scheduler.pin_key_mode(KeyMode::Raw)?.value, KeyMode::Txn);
    // A backup's service safe point below the recovered GC safe point is ignored.
    let requested = TimeStamp(safe_point.0 - 1);
    let smallest = scheduler.update_service_safe_point(now, b"backup", 60, requested)?.value;
    assert_eq!((&smallest.service[..], smallest.safe_point), (&b"gc_worker"[..], safe_point));
    Ok(())
}

#[test]
fn implausibly_high_values_are_rejected() {
    let (mut scheduler, now) = restarted(1);
    for seen in [
        Seen { id: u64::MAX, ..Seen::default() },
        Seen { timestamp_bound: TimeStamp::MAX, ..Seen::default() },
        Seen { safe_point: TimeStamp::MAX, ..Seen::default() },
    ] {
        let result = scheduler.report_seen(now, StoreId(1), seen);
        assert!(matches!(result, Err(Error::Invalid { .. })), "{result:?}");
    }
    assert_eq!(scheduler.gc_safe_point().unwrap().value, TimeStamp::ZERO);
}

#[test]
fn backup_restored_within_its_window_repeats_no_timestamp() {
    let (mut scheduler, now) = restarted(1);
    send_seen(&mut scheduler, now, 1, Seen::default());
    let _ = scheduler.tso(now, 1).unwrap();
    let copy = scheduler.snapshot();
    let position = scheduler.position();
    let start_copy = |timestamp_bound| {
        let mut scheduler = Scheduler::recover(copy.clone(), position).unwrap();
        scheduler.start_id_tso_recovery(now);
        send_seen(&mut scheduler, now, 1, Seen { timestamp_bound, ..Seen::default() });
        scheduler.tso(now, 1).unwrap().value
    };
    let last = start_copy(TimeStamp::ZERO);
    assert!(
        last < start_copy(last),
        "restoring the same backup twice should not repeat a timestamp"
    );
}

#[test]
fn recovery_does_not_wait_for_tombstone_stores() {
    let (mut scheduler, now) = restarted(1);
    let tombstone = Store { state: StoreState::Tombstone, ..store(2) };
    let _ = scheduler.put_store(tombstone).unwrap();
    send_seen(&mut scheduler, now, 1, Seen::default());
    assert!(next_id(&mut scheduler).is_some());
}
