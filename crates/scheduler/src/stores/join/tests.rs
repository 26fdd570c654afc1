//! Store registration tests, covering restarts, copied data directories and replaced disks. They
//! use no network.

use std::time::Duration;

use types::{ApiMode, ClusterId, KeyRange, Peer, PeerId, PeerRole, RegionEpoch, RegionId};

use super::*;
use crate::{ClusterConfig, LogPosition, Now, RegionInfo, Scheduler, StoreStats};

const PREVIOUS: FeatureLevel = FeatureLevel(FeatureLevel::NEWEST.0 - 1);

fn store(id: u64, address: &str) -> Store {
    Store { id: StoreId(id), address: address.to_owned(), ..Store::default() }
}

fn peer(id: u64, store: u64) -> Peer {
    Peer { id: PeerId(id), store_id: StoreId(store), role: PeerRole::Voter }
}

fn region(peers: Vec<Peer>) -> Region {
    let epoch = RegionEpoch { conf_ver: peers.len() as u64, version: 1 };
    Region { id: RegionId(10), range: KeyRange::all(), epoch, peers }
}

/// Returns a join request from an up-to-date store that is reachable at its address.
fn join_request(id: u64, address: &str, registration: Option<&RegistrationState>) -> JoinRequest {
    JoinRequest {
        store: store(id, address),
        first_regions: Vec::new(),
        supported_level: FeatureLevel::NEWEST,
        registration: registration.cloned(),
        probe: ProbeResult { responder: Responder::SameProcess, is_duplicate: false },
    }
}

fn join(scheduler: &mut Scheduler, request: JoinRequest) -> Result<JoinOutcome> {
    scheduler.join(request, ClusterConfig::default()).map(|response| response.value)
}

/// Simulates a store restart. Proposes a new incarnation, and confirms that incarnation if the
/// registration succeeds.
fn start(
    scheduler: &mut Scheduler,
    id: u64,
    address: &str,
    data: &mut RegistrationState,
) -> Result<JoinOutcome> {
    data.level = scheduler.level();
    data.propose(unique_number());
    let joined = join(scheduler, join_request(id, address, Some(data)));
    if joined.is_ok() {
        data.confirm();
    }
    joined
}

/// Returns a unique incarnation number.
fn unique_number() -> u64 {
    static LAST: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
    LAST.fetch_add(1, std::sync::atomic::Ordering::Relaxed) + 1
}

/// Returns a bootstrapped cluster whose first store has address `a`.
fn cluster() -> Scheduler {
    let mut scheduler = Scheduler::new(ClusterId(7), ApiMode::V1);
    let first_regions = vec![region(vec![peer(11, 1)])];
    let first = JoinRequest { first_regions, ..join_request(1, "a", None) };
    assert_eq!(join(&mut scheduler, first).unwrap(), JoinOutcome::Registered);
    scheduler
}

/// Returns the scheduler state as recovered after a restart.
fn restarted(scheduler: &Scheduler) -> Scheduler {
    Scheduler::recover(scheduler.snapshot(), scheduler.position()).unwrap()
}

/// Returns a cluster whose level is one below the newest, as after a rolling upgrade.
fn unfinalized() -> Scheduler {
    let records = [
        Record::Created { cluster_id: ClusterId(7), api_mode: ApiMode::V1 },
        Record::Bootstrapped,
        Record::LevelRaised(PREVIOUS),
        Record::StorePut(store(1, "a")),
    ];
    Scheduler::recover(records, LogPosition(4)).unwrap()
}

fn state(scheduler: &Scheduler, id: u64) -> StoreState {
    scheduler.get_store(StoreId(id)).unwrap().value.store.state
}

#[test]
fn new_cluster_uses_first_stores_feature_level() {
    let scheduler = cluster();
    assert_eq!(scheduler.level(), FeatureLevel::NEWEST);
    assert_eq!(restarted(&scheduler).level(), FeatureLevel::NEWEST);
    assert_eq!(scheduler.region_count().unwrap().value, 1);
}

#[test]
fn store_of_an_old_release_is_rejected_with_the_remedy() {
    let old = Store { git_hash: "tinykv-0.4.0".into(), ..store(1, "a") };
    // The initial release names no binary, and registers through PD's API.
    let unnamed = Store { version: "8.5.0".into(), ..store(1, "a") };

    let mut empty = Scheduler::new(ClusterId(7), ApiMode::V1);
    let request = JoinRequest { store: old, ..join_request(1, "a", None) };
    for rejected in [
        join(&mut empty, request.clone()).unwrap_err(),
        join(&mut cluster(), request).unwrap_err(),
        empty.bootstrap(unnamed.clone(), Vec::new(), ApiMode::V1).unwrap_err(),
        cluster().put_store(unnamed).unwrap_err(),
    ] {
        assert!(rejected.to_string().contains("stop all nodes"), "{rejected}");
        assert_eq!(rejected.code(), types::Code::NewerFormat);
    }
    assert_eq!(empty.take_outbox(), []);
}

#[test]
fn store_of_another_program_cannot_register_beside_those_of_tinykv() {
    let mut scheduler = cluster();
    let previous = Store { git_hash: "tinykv-0.5.0".into(), ..store(2, "b") };
    join(&mut scheduler, JoinRequest { store: previous, ..join_request(2, "b", None) }).unwrap();

    let rejected = scheduler.put_store(store(3, "c")).unwrap_err();
    assert!(rejected.to_string().contains("does not run tinykv"), "{rejected}");
}

#[test]
fn raising_level_requires_support_from_all_stores() {
    let mut scheduler = unfinalized();
    let older = JoinRequest { supported_level: PREVIOUS, ..join_request(2, "b", None) };
    join(&mut scheduler, older.clone()).unwrap();
    join(&mut scheduler, join_request(1, "a", None)).unwrap();
    let newest = FeatureLevel::NEWEST;
    let rejected = scheduler.raise_level(newest).unwrap_err();
    assert_eq!(
        rejected.to_string(),
        format!("feature level {newest} is not yet supported by store 2 (b)")
    );
    assert!(scheduler.raise_level(FeatureLevel(newest.0 + 1)).is_err());

    join(&mut scheduler, join_request(2, "b", None)).unwrap();
    // Supported levels are not persisted, so the stores must report them again after a restart.
    let mut scheduler = restarted(&scheduler);
    assert!(scheduler.raise_level(newest).is_err());
    for id in [1, 2] {
        let _ = scheduler.renew_registration(StoreId(id), newest, None).unwrap();
    }
    for _ in 0..2 {
        let _ = scheduler.raise_level(newest).unwrap();
        assert_eq!(scheduler.level(), newest);
    }
    assert!(scheduler.renew_registration(StoreId(2), PREVIOUS, None).is_err());
    let too_old = join(&mut scheduler, older).unwrap_err();
    assert!(matches!(too_old, Error::StoreTooOld { .. }), "{too_old}");
    assert_eq!(too_old.code(), types::Code::NewerFormat);
}

#[test]
fn copied_store_is_rejected_and_original_continues() {
    let mut scheduler = cluster();
    let mut original = RegistrationState::default();
    start(&mut scheduler, 2, "b", &mut original).unwrap();
    let mut copy = original.clone();
    start(&mut scheduler, 2, "b", &mut original).unwrap();

    for _ in 0..3 {
        let rejected = start(&mut scheduler, 2, "c", &mut copy).unwrap_err();
        assert!(matches!(rejected, Error::OutdatedData { id: StoreId(2) }), "{rejected}");
    }

    // A fresh copy has the latest incarnation, but is rejected because the original is running.
    let mut copy = join_request(2, "c", Some(&original));
    copy.probe.is_duplicate = true;
    let rejected = join(&mut scheduler, copy).unwrap_err();
    assert_eq!(
        rejected.to_string(),
        "store 2 is already running at b: this process was started on a copy of its data"
    );
    assert_eq!(scheduler.get_store(StoreId(2)).unwrap().value.store.address, "b");

    let mut scheduler = restarted(&scheduler);
    start(&mut scheduler, 2, "b", &mut original).unwrap();
}

#[test]
fn superseded_store_cannot_renew_registration() {
    let mut scheduler = cluster();
    let mut original = RegistrationState::default();
    start(&mut scheduler, 2, "b", &mut original).unwrap();
    let mut copy = original.clone();
    start(&mut scheduler, 2, "c", &mut copy).unwrap();
    let renewed = scheduler.renew_registration(StoreId(2), FeatureLevel::NEWEST, Some(original));
    assert!(matches!(renewed, Err(Error::OutdatedData { .. })));
    let _ = scheduler.renew_registration(StoreId(2), FeatureLevel::NEWEST, Some(copy)).unwrap();
}

#[test]
fn restored_scheduler_adopts_level_and_incarnation_from_stores() {
    let mut scheduler = unfinalized();
    let older_backup = restarted(&scheduler);
    join(&mut scheduler, join_request(1, "a", None)).unwrap();
    let _ = scheduler.raise_level(FeatureLevel::NEWEST).unwrap();
    let mut data = RegistrationState::default();
    start(&mut scheduler, 1, "a", &mut data).unwrap();
    let newer_backup = restarted(&scheduler);

    for _ in 0..3 {
        start(&mut scheduler, 1, "a", &mut data).unwrap();
    }

    for mut restored in [older_backup, newer_backup] {
        let _ = restored
            .renew_registration(StoreId(1), FeatureLevel::NEWEST, Some(data.clone()))
            .unwrap();
        assert_eq!(restored.level(), FeatureLevel::NEWEST);
        let known = restored.view().health.stores[&StoreId(1)].incarnation;
        assert_eq!(known, data.newest());
    }
}

#[test]
fn unreachable_store_can_only_rejoin_at_known_address() {
    let mut scheduler = cluster();
    let unreachable_request = |id, address| {
        let probe = ProbeResult {
            responder: Responder::Unreachable("refused".to_owned()),
            is_duplicate: false,
        };
        JoinRequest { probe, ..join_request(id, address, None) }
    };
    let rejected = join(&mut scheduler, unreachable_request(2, "b")).unwrap_err();
    assert_eq!(rejected.to_string(), "scheduler cannot reach store 2 at b: refused");
    assert_eq!(rejected.code(), types::Code::StoreNotReached);
    join(&mut scheduler, unreachable_request(1, "a")).unwrap();
    join(&mut scheduler, unreachable_request(1, "c")).unwrap_err();

    let probe = ProbeResult { responder: Responder::Other(StoreId(1)), is_duplicate: false };
    let at_used_address = JoinRequest { probe, ..join_request(2, "a", None) };
    let rejected = join(&mut scheduler, at_used_address).unwrap_err();
    assert!(rejected.to_string().ends_with("store 1 is listening on that address"), "{rejected}");

    let mut empty = Scheduler::new(ClusterId(7), ApiMode::V1);
    join(&mut empty, unreachable_request(1, "a")).unwrap_err();
    assert!(!empty.is_bootstrapped().value);
}

#[test]
fn bootstrap_race_loser_must_discard_its_regions() {
    let mut scheduler = cluster();
    let mut second = join_request(2, "b", None);
    second.first_regions = vec![region(vec![peer(21, 2)])];
    assert_eq!(join(&mut scheduler, second).unwrap(), JoinOutcome::MustDiscardRegions);
    assert!(
        scheduler.get_store(StoreId(2)).is_err(),
        "the store should not be registered until it discards its regions"
    );
    join(&mut scheduler, join_request(2, "b", None)).unwrap();
}

#[test]
fn store_with_new_disk_replaces_old_store() {
    let mut scheduler = cluster();
    for (id, address) in [(2, "b"), (3, "c")] {
        join(&mut scheduler, join_request(id, address, None)).unwrap();
    }
    let mut now = Now::default();
    let mut report = RegionInfo {
        region: region(vec![peer(11, 1), peer(12, 2), peer(13, 3)]),
        leader: Some(peer(11, 1)),
        ..RegionInfo::default()
    };
    let heartbeat_and_tick = |scheduler: &mut Scheduler, now: Now, stores: &[u64]| {
        for &id in stores {
            let store_id = StoreId(id);
            let region_count = u32::from(id < 3);
            let capacity = 1 << 40;
            let available = 1 << 40;
            let stats =
                StoreStats { store_id, region_count, capacity, available, ..StoreStats::default() };
            let _ = scheduler.store_heartbeat(now, stats).unwrap();
        }
        scheduler.tick(now);
    };
    heartbeat_and_tick(&mut scheduler, now, &[1, 2, 3]);
    let _ = scheduler.region_heartbeat(report.clone()).unwrap();

    // Store 3 has just sent a heartbeat, but its machine comes back with a new disk as store 4.
    join(&mut scheduler, join_request(4, "c", None)).unwrap();
    assert_eq!((state(&scheduler, 3), state(&scheduler, 4)), (StoreState::Offline, StoreState::Up));
    for _ in 0..60 {
        now.monotonic += Duration::from_secs(1);
        heartbeat_and_tick(&mut scheduler, now, &[1, 2, 4]);
        let step = scheduler.region_heartbeat(report.clone()).unwrap().value;
        if let Some(step) = step {
            crate::testing::execute(&mut report, &step.instruction, false).unwrap();
        }
        let surviving = report.region.peers.iter().filter(|peer| peer.store_id != StoreId(3));
        assert!(surviving.count() >= 2, "the region should keep its quorum throughout");
    }
    let mut stores: Vec<u64> = report.region.peers.iter().map(|peer| peer.store_id.0).collect();
    stores.sort_unstable();
    assert_eq!(stores, [1, 2, 4]);
    assert_eq!(state(&scheduler, 3), StoreState::Tombstone);
}

#[test]
fn moving_to_empty_stores_address_does_not_remove_it() {
    let mut scheduler = cluster();
    join(&mut scheduler, join_request(2, "b", None)).unwrap();
    for seconds in [0, 3600] {
        scheduler.tick(Now { monotonic: Duration::from_secs(seconds), ..Now::default() });
    }
    join(&mut scheduler, join_request(1, "b", None)).unwrap();
    join(&mut scheduler, join_request(2, "a", None)).unwrap();
    assert_eq!([state(&scheduler, 1), state(&scheduler, 2)], [StoreState::Up; 2]);
}

/// Reports the only region, with its first peer as the leader.
fn report(scheduler: &mut Scheduler, peers: Vec<Peer>) {
    let info = RegionInfo { leader: Some(peers[0]), region: region(peers), ..Default::default() };
    let _ = scheduler.region_heartbeat(info).unwrap();
}

/// Returns a cluster whose region has voters on the stores at `a`, `b` and `c`.
fn replicated_cluster() -> Scheduler {
    let mut scheduler = cluster();
    for (id, address) in [(2, "b"), (3, "c")] {
        join(&mut scheduler, join_request(id, address, None)).unwrap();
    }
    report(&mut scheduler, vec![peer(11, 1), peer(12, 2), peer(13, 3)]);
    scheduler
}

#[track_caller]
fn assert_cannot_replace(scheduler: &mut Scheduler, id: u64, address: &str) {
    let before = scheduler.position();
    let rejected = start(scheduler, id, address, &mut RegistrationState::default()).unwrap_err();
    assert!(matches!(rejected, Error::LastReplica { .. }), "{rejected}");
    assert_eq!(scheduler.position(), before);
}

#[test]
fn empty_store_replaces_the_only_voter_only_after_its_decommission() {
    let mut scheduler = restarted(&cluster());
    assert_cannot_replace(&mut scheduler, 3, "a");

    join(&mut scheduler, join_request(2, "b", None)).unwrap();
    report(&mut scheduler, vec![peer(11, 1), Peer { role: PeerRole::Learner, ..peer(12, 2) }]);
    assert_cannot_replace(&mut scheduler, 3, "a");

    let _ = scheduler.remove_store(StoreId(1)).unwrap();
    join(&mut scheduler, join_request(3, "a", None)).unwrap();

    // The disk turns up after all, and is protected again.
    join(&mut scheduler, join_request(1, "a", None)).unwrap();
    assert_cannot_replace(&mut scheduler, 3, "a");
}

#[test]
fn empty_stores_cannot_replace_all_replicas_in_turn() {
    let mut scheduler = replicated_cluster();
    join(&mut scheduler, join_request(4, "a", None)).unwrap();
    join(&mut scheduler, join_request(5, "b", None)).unwrap();
    assert_cannot_replace(&mut scheduler, 6, "c");
}

#[test]
fn restored_scheduler_accepts_a_replacement_that_it_has_forgotten() {
    let mut data = RegistrationState::default();
    start(&mut replicated_cluster(), 4, "a", &mut data).unwrap();
    start(&mut cluster(), 4, "a", &mut data).unwrap();
}

#[test]
fn latest_registration_owns_the_address() {
    let mut scheduler = replicated_cluster();
    join(&mut scheduler, join_request(4, "c", None)).unwrap();
    report(&mut scheduler, vec![peer(11, 1), peer(12, 2), peer(13, 3), peer(14, 4)]);

    for (running, stopped) in [(3, 4), (4, 3), (3, 4)] {
        join(&mut scheduler, join_request(running, "c", None)).unwrap();
        assert_eq!(state(&scheduler, running), StoreState::Up);
        assert_eq!(state(&scheduler, stopped), StoreState::Offline);
    }
}

#[test]
fn decommissioned_store_that_has_moved_displaces_no_store() {
    let mut scheduler = replicated_cluster();
    let _ = scheduler.remove_store(StoreId(2)).unwrap();
    for start_timestamp in [1, 2] {
        let mut request = join_request(2, "c", None);
        request.store.start_timestamp = start_timestamp;
        join(&mut scheduler, request).unwrap();
    }
    assert_eq!([state(&scheduler, 2), state(&scheduler, 3)], [StoreState::Offline, StoreState::Up]);
}

#[test]
fn displaced_store_returns_to_up_when_disk_is_restored() {
    let mut scheduler = replicated_cluster();
    join(&mut scheduler, join_request(4, "a", None)).unwrap();
    assert_eq!(state(&scheduler, 1), StoreState::Offline);
    join(&mut scheduler, join_request(1, "a", None)).unwrap();
    assert_eq!([state(&scheduler, 1), state(&scheduler, 4)], [StoreState::Up, StoreState::Offline]);

    // A store that an administrator decommissioned stays offline across restarts.
    let _ = scheduler.remove_store(StoreId(1)).unwrap();
    join(&mut scheduler, join_request(1, "d", None)).unwrap();
    assert_eq!(state(&scheduler, 1), StoreState::Offline);
}

#[test]
fn swapping_addresses_decommissions_neither_store() {
    let mut scheduler = cluster();
    join(&mut scheduler, join_request(2, "b", None)).unwrap();
    let report = region(vec![peer(11, 1), peer(12, 2)]);
    let report = RegionInfo { region: report, leader: Some(peer(11, 1)), ..RegionInfo::default() };
    let _ = scheduler.region_heartbeat(report).unwrap();
    join(&mut scheduler, join_request(2, "a", None)).unwrap();
    join(&mut scheduler, join_request(1, "b", None)).unwrap();
    assert_eq!((state(&scheduler, 1), state(&scheduler, 2)), (StoreState::Up, StoreState::Up));
    assert!(scheduler.position() > LogPosition(1));
}
