//! Tests how the scheduler treats slow, full, corrupt and cut-off stores over time.

use std::time::Duration;

use scheduler::{
    Change, Fault, RegionInfo, StoreStats,
    testing::{self, Decision},
};
use types::{
    DiskLevel, HealthReport, KeyRange, PeerRole, Region, RegionEpoch, RegionId, StoreId,
    health::network::Latency,
};

use super::{
    harness::Harness,
    notation::{format_operator, parse_peers},
};

const MIB: u64 = 1 << 20;
pub(super) const REGION_BYTES: u64 = 80 * MIB;

/// Creates a cluster with large, fast disks, and one region for each list of peers.
pub(super) fn cluster(stores: u64, regions: &[&str]) -> Harness {
    let mut cluster = Harness::new();
    for id in 1..=stores {
        cluster.put_store(id).unwrap();
        cluster.set_disk(id, 100_000, 90_000);
        cluster.stats(id).health.network = Some(Latency::from_millis(0, 0));
    }

    for (id, peers) in (1..).zip(regions) {
        let (peers, leader) = parse_peers(id, peers).unwrap();
        let range = KeyRange::new(format!("{id:03}"), format!("{:03}", id + 1));
        let region = Region { id: RegionId(id), range, epoch: RegionEpoch::FIRST, peers };
        cluster.report(RegionInfo {
            region,
            leader,
            approximate_size: REGION_BYTES,
            ..Default::default()
        });
    }
    cluster.advance_time(0);
    cluster
}

/// Creates three stores that lead four regions each.
fn three_stores() -> Harness {
    cluster(3, &["1* 2 3", "1 2* 3", "1 2 3*"].repeat(4))
}

/// Creates four stores that hold nine replicas and three leaders each.
fn four_stores() -> Harness {
    cluster(4, &["1* 2 3", "2* 3 4", "3* 4 1", "4* 1 2"].repeat(3))
}

impl Harness {
    pub(super) fn stats(&mut self, store: u64) -> &mut StoreStats {
        &mut self.stores.get_mut(&store).unwrap().stats
    }

    fn set_slow(&mut self, store: u64, is_slow: bool) {
        self.stats(store).health.is_disk_slow = is_slow;
    }

    pub(super) fn set_disk(&mut self, store: u64, capacity_mib: u64, available_mib: u64) {
        self.stats(store).capacity = capacity_mib * MIB;
        self.stats(store).available = available_mib * MIB;
        self.store_heartbeat(store);
    }

    fn corrupt(&mut self, store: u64, region: u64) {
        self.stats(store).health.corrupt_regions.push(RegionId(region));
        self.stats(store).health.corrupt_count += 1;
        self.store_heartbeat(store);
    }

    /// Runs the cluster. Leaders execute all steps, evicted stores shed their leaders, and replica
    /// moves change the stores' free space. Returns whether any step was sent.
    pub(super) fn pass(&mut self, seconds: u64) -> bool {
        let mut was_active = false;
        for _ in 0..seconds {
            let before: Vec<_> = self.stores.keys().map(|&id| (id, self.replicas(id))).collect();
            self.run_for(Duration::from_secs(1));
            was_active |= !self.steps.is_empty();
            self.execute_all_steps();
            self.shed_leaders();

            for (id, replicas) in before {
                let total = self.stats(id).available + replicas * REGION_BYTES;
                self.stats(id).available = total - self.replicas(id) * REGION_BYTES;
            }
        }
        was_active
    }

    /// Moves the leaders of automatically evicted stores to the voters with the fewest leaders.
    fn shed_leaders(&mut self) {
        for info in self.regions.clone().into_values() {
            let faults = info.leader.map(|it| self.faults(it.store_id.0)).unwrap_or_default();
            if !faults.contains(&Fault::Evicted) && !faults.contains(&Fault::Distant) {
                continue;
            }
            let voters = info.region.peers.iter().filter(|peer| peer.role == PeerRole::Voter);
            let fit = voters.filter(|peer| !self.scheduler.is_evicted(peer.store_id));
            if let Some(&leader) = fit.min_by_key(|peer| self.leaders(peer.store_id.0)) {
                self.report(RegionInfo { leader: Some(leader), term: info.term + 1, ..info });
            }
        }
    }

    pub(super) fn replicas(&self, store: u64) -> u64 {
        self.scheduler.get_store(StoreId(store)).unwrap().value.regions.regions
    }

    pub(super) fn leaders(&self, store: u64) -> u64 {
        self.scheduler.get_store(StoreId(store)).unwrap().value.regions.leaders
    }

    fn faults(&self, store: u64) -> Vec<Fault> {
        self.scheduler.store_faults(StoreId(store))
    }

    fn repair(&mut self, region: u64) -> String {
        let operator = self.decide(Decision::Replicas(RegionId(region)));
        format_operator(operator.as_ref())
    }

    fn rejection(&mut self, region: u64, change: Change) -> String {
        self.scheduler.add_operator(RegionId(region), change).unwrap_err().to_string()
    }
}

#[test]
fn sick_store_loses_its_leaders_and_gets_them_back() {
    let check = |fault, make_sick: fn(&mut HealthReport)| {
        let mut cluster = three_stores();
        let healthy = cluster.stats(2).health.clone();
        make_sick(&mut cluster.stats(2).health);
        cluster.pass(31);
        assert_eq!(cluster.faults(2), [fault, Fault::Evicted]);
        assert_eq!(cluster.leaders(2), 0, "{fault:?}");
        assert!(!cluster.pass(120), "{fault:?}");

        cluster.stats(2).health = healthy;
        cluster.pass(50);
        assert_eq!(cluster.faults(2), []);
        assert_eq!([1, 2, 3].map(|store| cluster.leaders(store)), [4; 3], "{fault:?}");
    };

    check(Fault::DiskSlow, |health| health.is_disk_slow = true);
    check(Fault::DiskHung, |health| health.fsync_age = Duration::from_secs(9));
    check(Fault::Backlogged, |health| health.is_backlogged = true);
    check(Fault::Backlogged, |health| health.engine_stall = Duration::from_secs(9));
    check(Fault::SchedulerLink, |health| health.is_forwarded = true);
    check(Fault::NetworkSlow, |health| health.network = Some(Latency::from_millis(400, 0)));
    check(Fault::StoreLink, |health| health.unreachable_stores = vec![StoreId(1), StoreId(3)]);
}

#[test]
fn scheduler_judges_no_disk_and_ignores_spikes() {
    let mut cluster = three_stores();
    cluster.stats(2).health.disk_latency = Duration::from_millis(900);
    cluster.stats(2).health.disk_speed_percent = Some(10);
    for is_backlogged in [true, false, true, false] {
        cluster.stats(2).health.is_backlogged = is_backlogged;
        assert!(!cluster.pass(20));
        assert_eq!(cluster.faults(2), []);
    }
}

#[test]
fn scheduler_transfers_leaders_only_for_a_manual_eviction() {
    let mut cluster = three_stores();
    cluster.set_slow(2, true);
    cluster.run_for(Duration::from_secs(60));
    assert!(cluster.scheduler.eviction(StoreId(2)).is_evicted && cluster.steps.is_empty());

    let _ = cluster.scheduler.evict_leaders(StoreId(2)).unwrap();
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(cluster.steps.len(), 4);
}

#[test]
fn sites_that_are_all_far_apart_are_not_sick() {
    let mut cluster = three_stores();
    for latencies in [[300, 300, 300], [100, 400, 100], [0, 100, 0]] {
        for (store, ms) in (1..).zip(latencies) {
            cluster.stats(store).health.network = Some(Latency::from_millis(ms, 0));
        }
        assert!(!cluster.pass(60));
        assert_eq!(cluster.faults(2), []);
    }
}

#[test]
fn distant_store_gets_replicas_but_no_leaders_and_blocks_no_eviction() {
    let mut cluster = three_stores();
    cluster.stats(3).health.network = Some(Latency::from_millis(300, 300));
    cluster.pass(60);
    assert_eq!(cluster.faults(3), [Fault::Distant]);

    let mut info = cluster.regions[&1].clone();
    info.region.peers.pop();
    info.region.epoch.conf_ver += 1;
    cluster.report(info);
    cluster.set_slow(1, true);
    cluster.pass(60);
    assert_eq!((cluster.leaders(2), cluster.replicas(3)), (12, 12));
}

#[test]
fn leaders_return_after_a_restart_or_a_short_eviction() {
    let leaders_after = |event: fn(&mut Harness)| {
        let mut cluster = cluster(3, &["1* 2 3", "1 2* 3"].repeat(3));
        assert!(!cluster.pass(60));
        event(&mut cluster);
        cluster.pass(120);
        cluster.leaders(3)
    };
    fn restart(cluster: &mut Harness) {
        cluster.stats(3).start_time = (cluster.clock().wall_ms / 1000) as u32;
        cluster.store_heartbeat(3);
    }
    fn restart_with_scheduler(cluster: &mut Harness) {
        restart(cluster);
        cluster.restart();
    }
    fn evict(cluster: &mut Harness) {
        let _ = cluster.scheduler.evict_leaders(StoreId(3)).unwrap();
        assert!(cluster.scheduler.allow_leaders(StoreId(3)).value);
    }

    assert_eq!([restart, restart_with_scheduler, evict].map(leaders_after), [2; 3]);
    assert_eq!(leaders_after(Harness::restart), 0);
}

#[test]
fn nothing_is_evicted_or_moved_while_most_stores_are_slow() {
    let mut cluster = four_stores();
    cluster.set_slow(1, true);
    cluster.pass(40);
    cluster.set_slow(2, true);
    cluster.set_slow(3, true);

    assert!(!cluster.pass(900));
    assert_eq!([1, 2, 3].map(|store| cluster.faults(store)), [[Fault::DiskSlow]; 3]);
}

#[test]
fn slow_store_keeps_its_leaders_and_replicas_if_eviction_is_off() {
    let mut cluster = four_stores();
    let mut config = cluster.scheduler.schedule_config().clone();
    config.enable_evict_slow_store = false;
    cluster.scheduler.set_schedule_config(config);
    cluster.set_slow(4, true);

    assert!(!cluster.pass(900));
    assert_eq!((cluster.faults(4), cluster.leaders(4)), (vec![Fault::DiskSlow], 3));
    assert!(cluster.scheduler.eviction(StoreId(4)).is_off);
}

#[test]
fn disk_that_stays_slow_loses_its_replicas_for_the_longest_probation() {
    let mut cluster = four_stores();
    cluster.set_slow(4, true);
    assert!(!cluster.pass(500));
    cluster.set_slow(4, false);
    cluster.pass(40);
    cluster.set_slow(4, true);
    cluster.pass(590);
    cluster.set_slow(4, false);
    cluster.pass(60);
    assert_eq!(cluster.replicas(4), 9, "a recovery restarts the wait, and a lapse pauses moves");

    // The probation after a relapse is two minutes, so this lapse has restarted nothing.
    cluster.set_slow(4, true);
    cluster.pass(30);
    assert_eq!(cluster.replicas(4), 0);

    cluster.set_slow(4, false);
    cluster.restart();
    cluster.pass(1790);
    assert_eq!((cluster.faults(4), cluster.replicas(4)), (vec![Fault::Evicted], 0));
    cluster.pass(90);
    assert!(cluster.replicas(4) >= 8);
}

#[test]
fn distant_store_is_not_refilled_soon_either() {
    let mut cluster = four_stores();
    cluster.stats(4).health.network = Some(Latency::from_millis(300, 300));
    cluster.set_slow(4, true);
    cluster.pass(630);
    cluster.set_slow(4, false);
    cluster.pass(1700);
    assert_eq!(cluster.replicas(4), 0);

    cluster.pass(200);
    assert!(cluster.faults(4) == [Fault::Distant] && cluster.replicas(4) >= 8);
}

#[test]
fn slow_disk_keeps_its_replicas_and_its_short_probation_without_a_target() {
    let check = |mut cluster: Harness| {
        cluster.set_slow(3, true);
        assert!(!cluster.pass(900));
        assert!(cluster.scheduler.is_settled() && cluster.scheduler.rebalancing().is_none());

        cluster.set_slow(3, false);
        cluster.pass(50);
        assert_eq!(cluster.faults(3), []);
    };
    check(three_stores());

    let mut nearly_full = cluster(4, &["1* 2 3"]);
    nearly_full.set_disk(4, 100_000, 19_000);
    check(nearly_full);

    let mut also_slow = cluster(4, &["1* 2 3"]);
    also_slow.set_slow(4, true);
    check(also_slow);
}

#[test]
fn moves_off_slow_disks_start_with_two_slow_voters_and_report_their_progress() {
    let mut cluster = cluster(5, &["1* 2 4", "2* 3 4", "3* 1 5", "1* 2 5", "3* 4 5"]);
    let mut config = cluster.scheduler.schedule_config().clone();
    config.replica_schedule_limit = 1;
    cluster.scheduler.set_schedule_config(config);
    cluster.set_slow(4, true);
    cluster.set_slow(5, true);
    cluster.run_for(Duration::from_secs(615));

    assert_eq!(Vec::from_iter(cluster.steps.keys().copied()), [5]);
    assert!(!cluster.scheduler.is_settled());
    assert!(cluster.scheduler.rebalancing().unwrap().total.bytes_left >= REGION_BYTES);
}

#[test]
fn loaded_stores_stay_targets_beside_an_idle_one() {
    let mut cluster = cluster(4, &["1* 2 3"]);
    for store in 1..=3 {
        cluster.stats(store).health.engine_stall = Duration::from_secs(9);
    }
    cluster.pass(60);

    assert_eq!(cluster.faults(1), [Fault::Backlogged]);
    assert_eq!(testing::filter_reasons(&cluster.scheduler, StoreId(1)), [None; 3]);
}

#[test]
fn store_with_corruption_receives_only_repairs_that_have_no_other_target() {
    let mut cluster = cluster(4, &["1* 2"]);
    cluster.corrupt(3, 99);
    assert!(cluster.repair(1).contains("add learner new@4"));

    cluster.stats(4).receiving_snapshots = 9;
    cluster.store_heartbeat(4);
    assert_eq!(cluster.repair(1), "none");

    let _ = cluster.scheduler.remove_store(StoreId(4)).unwrap();
    assert!(cluster.repair(1).contains("add learner new@3"));
}

#[test]
fn store_that_is_slow_only_as_a_leader_is_retried_ever_more_rarely() {
    let mut cluster = three_stores();
    let mut evictions = 0;
    for _ in 0..180 {
        let had_leaders = cluster.leaders(2) > 0;
        cluster.set_slow(2, had_leaders);
        cluster.pass(10);
        evictions += u32::from(had_leaders && cluster.leaders(2) == 0);
    }
    assert_eq!(evictions, 4);
}

#[test]
fn evictions_survive_a_failover() {
    let mut cluster = three_stores();
    cluster.set_slow(2, true);
    let _ = cluster.scheduler.evict_leaders(StoreId(3)).unwrap();
    cluster.pass(40);
    assert_eq!(cluster.leaders(1), 12);

    cluster.restart();
    assert!(!cluster.pass(400));

    cluster.set_slow(2, false);
    assert!(cluster.scheduler.allow_leaders(StoreId(3)).value);
    cluster.pass(60);
    assert_eq!([1, 2, 3].map(|store| cluster.leaders(store)), [4; 3]);
}

#[test]
fn store_gets_back_the_leaders_that_it_shed_while_cut_off() {
    let mut cluster = three_stores();
    cluster.stores.get_mut(&2).unwrap().is_disconnected = true;
    for id in [2, 5, 8, 11] {
        let info = cluster.regions[&id].clone();
        cluster.report(RegionInfo { leader: Some(info.region.peers[0]), ..info });
    }
    cluster.pass(60);

    cluster.stores.get_mut(&2).unwrap().is_disconnected = false;
    assert!(!cluster.pass(30));
    cluster.pass(30);
    assert_eq!(cluster.leaders(2), 4);
}

#[test]
fn unfit_store_leads_only_as_a_last_resort() {
    let mut cluster = cluster(4, &["1* 2 3"]);
    let _ = cluster.scheduler.evict_leaders(StoreId(2)).unwrap();
    cluster.stats(3).health.is_backlogged = true;
    cluster.store_heartbeat(3);
    for to in [2, 3].map(StoreId) {
        assert!(
            cluster.rejection(1, Change::TransferLeader { to }).contains("evicted, full or sick")
        );
    }

    let _ = cluster.scheduler.remove_store(StoreId(1)).unwrap();
    assert!(cluster.repair(1).contains("transfer leader from store 1 to store 4"));

    let _ = cluster.scheduler.evict_leaders(StoreId(4)).unwrap();
    cluster.pass(5);
    assert_eq!(cluster.replicas(1), 0);
}

#[test]
fn store_on_probation_receives_repairs_that_have_no_other_target() {
    let mut cluster = cluster(3, &["1* 2"]);
    cluster.set_slow(3, true);
    cluster.advance_time(0);
    cluster.advance_time(15);
    assert!(!cluster.pass(60));

    cluster.set_slow(3, false);
    cluster.pass(25);
    assert_eq!(cluster.faults(3), [Fault::Evicted]);
    assert_eq!(cluster.replicas(3), 1);
}

#[test]
fn sick_stores_receive_no_replicas() {
    let mut cluster = cluster(5, &["1* 2"]);
    cluster.set_slow(3, true);
    cluster.stats(4).health.is_backlogged = true;
    cluster.stats(5).health.disk = DiskLevel::Low;
    cluster.advance_time(0);
    cluster.advance_time(15);
    assert!(!cluster.pass(60));
}

#[test]
fn corrupt_replica_is_removed_first_and_neither_leads_nor_merges() {
    let mut cluster = cluster(4, &["1* 2 3 4", "1* 2 3 4"]);
    cluster.corrupt(2, 1);
    for change in [
        Change::TransferLeader { to: StoreId(2) },
        Change::Merge { target: RegionId(2) },
        Change::Remove { store: StoreId(3) },
    ] {
        assert!(cluster.rejection(1, change).contains("corrupt"));
    }

    let _ = cluster.scheduler.remove_store(StoreId(4)).unwrap();
    assert!(cluster.repair(1).ends_with("remove peer 12@2"));

    for store in [1, 3, 4] {
        assert!(cluster.scheduler.regions_without_intact_replica().is_empty());
        cluster.corrupt(store, 1);
        assert_eq!(cluster.repair(1), "none");
    }
    assert_eq!(cluster.scheduler.regions_without_intact_replica(), [RegionId(1)].into());
    let blocker = cluster.scheduler.decommission_blocker(StoreId(4)).unwrap();
    assert!(blocker.contains("region 1 has no intact replica"), "{blocker}");
}

#[test]
fn disconnected_replica_is_kept_while_all_others_are_corrupt() {
    let mut cluster = cluster(3, &["1* 2 3", "1* 2 3l"]);
    cluster.scheduler.store_stream_closed(StoreId(3));
    for region in [1, 2] {
        cluster.corrupt(1, region);
        cluster.corrupt(2, region);
        let rejection = cluster.rejection(region, Change::Remove { store: StoreId(3) });
        assert!(rejection.contains("no intact voter"), "{rejection}");
    }
}

#[test]
fn waiting_removal_does_not_block_the_replacement_of_a_corrupt_voter() {
    let mut cluster = cluster(4, &["1* 2 3 4l"]);
    let removal = Change::Remove { store: StoreId(4) };
    cluster.corrupt(3, 1);
    cluster.stores.get_mut(&3).unwrap().is_disconnected = true;
    let _ = cluster.scheduler.add_operator(RegionId(1), removal).unwrap();
    assert!(!cluster.pass(5));

    let mut report = RegionInfo::clone(&cluster.regions[&1]);
    report.down_peers = vec![(*report.region.peer_on(StoreId(3)).unwrap(), 1800)];
    cluster.report(report);
    cluster.pass(30);
    assert_eq!([3, 4].map(|store| cluster.replicas(store)), [0, 1]);
}

#[test]
fn unreachable_peer_of_a_hibernated_region_is_replaced() {
    for is_store_down in [true, false] {
        // The region's heartbeats never report the peer as down.
        let mut cluster = cluster(4, &["1* 2 3"]);
        cluster.stats(1).health.unreachable_stores = vec![StoreId(3)];
        cluster.stores.get_mut(&3).unwrap().is_disconnected = is_store_down;
        assert!(!cluster.pass(1790));
        cluster.pass(30);
        assert_eq!([3, 4].map(|store| cluster.replicas(store)), [0, 1]);
    }
}

#[test]
fn low_space_store_gives_up_just_enough_replicas() {
    let mut cluster = cluster(4, &["1* 2 3", "2* 3 4", "3* 4 1", "4* 1 2"].repeat(6));
    for store in 1..=3 {
        cluster.set_disk(store, 2000, 1000);
    }
    // The floor is about 200 MiB, so two of the 18 replicas must leave.
    cluster.set_disk(4, 2000, 50);
    cluster.pass(120);
    assert_eq!(cluster.replicas(4), 16);
    assert!(!cluster.pass(1200));

    cluster.set_disk(4, 2000, 1000);
    cluster.pass(60);
    assert!(cluster.replicas(4) > 16);
}

#[test]
fn replicas_do_not_move_to_a_store_that_they_would_fill() {
    let mut cluster = cluster(4, &["1* 2 3"; 8]);
    cluster.set_disk(3, 700, 0);
    cluster.set_disk(4, 700, 250);
    cluster.pass(60);
    assert_eq!(cluster.replicas(4), 1);
    assert!(!cluster.pass(1200));
}

#[test]
fn new_stores_rescue_a_full_cluster_with_lagging_followers() {
    let mut cluster = cluster(6, &["1* 2 3"; 6]);
    for store in 1..=3 {
        cluster.set_disk(store, 700, 10);
    }
    for info in cluster.regions.clone().into_values() {
        cluster.report(RegionInfo { pending_peers: info.region.peers[1..].to_vec(), ..info });
    }

    // Every region is writable before the next store heartbeat.
    cluster.pass(9);
    for info in cluster.regions.values() {
        let moved = info.region.peers.iter().filter(|peer| peer.store_id.0 > 3).count();
        assert!(moved >= 2 && info.leader.unwrap().store_id.0 > 3, "{info:?}");
    }
}

#[test]
fn health_needs_recent_reports_of_progress() {
    use types::health::{Problem, ProblemKind::*};

    let mut cluster = cluster(3, &["1* 2 3", "2* 3"]);
    let kinds = |cluster: &Harness| -> Vec<_> {
        cluster.scheduler.problems(cluster.clock()).iter().map(|(_, it)| it.kind).collect()
    };
    assert_eq!(kinds(&cluster), [NoReport; 3]);

    // Store 1 has only a leftover replica of region 2.
    for store in 1..=3 {
        let problem = Problem::of(Leaderless, [RegionId(2)].into_iter());
        cluster.stats(store).health.problems = Some(Vec::from_iter(problem));
    }
    cluster.advance_time(1);
    assert_eq!(kinds(&cluster), [Leaderless; 2]);
    assert_eq!(cluster.scheduler.stalled_regions(cluster.clock()), [RegionId(2)].into());

    for store in 1..=3 {
        cluster.stats(store).health.problems = Some(Vec::new());
        cluster.stats(store).health.disk_latency = Duration::from_millis(700);
    }
    cluster.stores.get_mut(&3).unwrap().is_disconnected = true;
    cluster.advance_time(18);
    assert_eq!(kinds(&cluster), [SlowDisk, SlowDisk, NoReport]);
}

#[test]
fn slow_disk_explains_the_stalled_proposals_of_its_followers_only() {
    use types::health::{Problem, ProblemKind::StalledProposals};

    let mut cluster = cluster(3, &["1* 2 3"]);
    for store in 1..=3 {
        let problem = Problem::of(StalledProposals, [RegionId(1)].into_iter());
        cluster.stats(store).health.problems = Some(Vec::from_iter(problem));
        cluster.set_slow(store, store < 3);
    }
    cluster.advance_time(1);

    let stores = cluster.scheduler.problems(cluster.clock()).into_iter().map(|(store, _)| store);
    assert_eq!(Vec::from_iter(stores.flatten()), [StoreId(1), StoreId(3)]);
}

#[test]
fn store_without_leaders_takes_hot_writes() {
    let mut cluster = cluster(4, &["1* 2 3", "1 2* 3", "1 2 3*"]);
    let mut config = cluster.scheduler.schedule_config().clone();
    config.region_schedule_limit = 0;
    cluster.scheduler.set_schedule_config(config);
    let _ = cluster.scheduler.evict_leaders(StoreId(4)).unwrap();

    for info in cluster.regions.clone().into_values() {
        cluster.report(RegionInfo {
            queries_written: 5000,
            interval: Duration::from_secs(10),
            ..info
        });
    }
    cluster.pass(60);
    assert!(cluster.replicas(4) > 0);
    assert_eq!(cluster.leaders(4), 0);
}
