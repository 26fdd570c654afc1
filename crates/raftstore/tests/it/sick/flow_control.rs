//! Stores whose applier or engine cannot keep up.

use raftstore::store::Input;
use types::RegionError;

use super::*;
use crate::common::{for_each_seed, must_get};

fn assert_backlog_is_bounded(cluster: &Cluster) {
    let bytes = cluster.nodes[&THIRD].store.health().apply_backlog_bytes;
    assert!(bytes < 2 * APPLY_BYTES_MAX as u64, "{bytes} bytes wait for the applier");
    assert!(log(cluster, THIRD).live_bytes < LOG_BYTES_MAX + (16 << 10));
}

#[test]
fn stalled_follower_uses_bounded_memory_and_disk_also_during_replay() {
    for_each_seed(|seed| {
        let mut cluster = cluster(seed);
        cluster.stalled.insert(THIRD);
        overwrite(&mut cluster, 80);
        assert_backlog_is_bounded(&cluster);
        assert!(cluster.nodes[&THIRD].store.health().is_backlogged);

        cluster.crash(THIRD);
        cluster.start(THIRD);
        ticks(&mut cluster, 20);
        assert_backlog_is_bounded(&cluster);

        cluster.stalled.clear();
        converge(&mut cluster);
        assert!(!cluster.nodes[&THIRD].store.health().is_backlogged);
    });
}

#[test]
fn reset_replica_is_repaired_although_its_log_is_full() {
    for_each_seed(|seed| {
        let mut cluster = cluster(seed);
        cluster.stalled.insert(THIRD);
        overwrite(&mut cluster, 80);
        assert!(cluster.nodes[&THIRD].store.health().is_backlogged);

        cluster.crash(THIRD);
        assert_eq!(cluster.recover_log(THIRD), KEYS.len());
        cluster.start(THIRD);
        cluster.stalled.clear();

        converge(&mut cluster);
        ticks(&mut cluster, 10);
        assert!(!cluster.nodes[&THIRD].store.health().is_backlogged);
    });
}

#[test]
fn log_is_bounded_while_the_engine_cannot_sync() {
    let mut cluster = cluster(1);
    cluster.engine_sync_paused.insert(THIRD);
    overwrite(&mut cluster, 80);
    assert_backlog_is_bounded(&cluster);

    cluster.engine_sync_paused.clear();
    converge(&mut cluster);
}

#[test]
fn writers_are_rejected_after_a_long_stall_while_reads_continue() {
    let mut cluster = cluster(1);
    cluster.stalled.extend(ALL);
    let mut count_rejected = |puts: usize| {
        let is_busy = |outcome: &Option<Outcome>| {
            matches!(outcome, Some(Outcome::Error(RegionError::ServerIsBusy { .. })))
        };
        (0..puts).map(|_| try_put(&mut cluster, "a")).filter(is_busy).count()
    };
    assert_eq!(count_rejected(50), 0);
    count_rejected(2);
    assert_eq!(count_rejected(80), 80);

    assert_eq!(must_get(&mut cluster, "x").unwrap(), "old");
    assert_eq!(leaders_on(&cluster, LEADER), KEYS.len());
    cluster.stalled.clear();
    must_put(&mut cluster, "a", "resumed");
}

/// Sets the limit and the disk speed that the engine of `store` reports.
fn set_rate(cluster: &mut Cluster, store: StoreId, limit: Option<u64>, disk_speed: Option<u64>) {
    let mut rate = engine::WriteRate::default();
    rate.limit = limit;
    rate.disk_speed = disk_speed;
    cluster.input(store, Input::WriteRate(rate));
}

/// Writes to all regions for a while, and returns the write limit of each store in kB/s.
fn write_limits(cluster: &mut Cluster) -> [Option<u64>; 3] {
    for _ in 0..40 {
        overwrite(cluster, 1);
        ticks(cluster, 1);
    }
    let limit = |store| cluster.nodes[&store].store.health().write_limit;
    ALL.map(|store| limit(store).map(|limit| (limit + 500) / 1000))
}

#[test]
fn leaders_share_the_rate_of_their_slowest_follower() {
    let mut cluster = cluster(1);
    assert_eq!(write_limits(&mut cluster), [None; 3]);

    // The idle stores report no speed, and are no reason to ignore the busy one.
    set_rate(&mut cluster, THIRD, Some(8000), Some(1000));
    assert_eq!(write_limits(&mut cluster), [Some(8), None, Some(8)]);

    move_leader(&mut cluster, "a", SECOND);
    move_leader(&mut cluster, "h", SECOND);
    let halves = write_limits(&mut cluster);
    assert!(halves.iter().all(|limit| matches!(limit, Some(4 | 5))), "{halves:?}");

    set_rate(&mut cluster, THIRD, None, Some(1000));
    assert_eq!(write_limits(&mut cluster), [None; 3]);
}

#[test]
fn follower_catches_up_at_the_write_limit_unless_the_quorum_needs_it() {
    let mut config = StoreConfig::new(StoreId(0));
    config.core.max_message_bytes = 4 << 10;
    let log = raft_log::Options { cache_bytes: 0, ..Default::default() };
    let mut cluster = Cluster::with_log_options(1, 3, 3, config, log);
    must_put(&mut cluster, "a", "old");
    move_leader(&mut cluster, "a", LEADER);
    cluster.crash(THIRD);
    overwrite(&mut cluster, 50);

    set_rate(&mut cluster, LEADER, Some(8000), None);
    cluster.start(THIRD);
    ticks(&mut cluster, 60);
    let received = super::log(&cluster, THIRD).live_bytes;
    assert!((30_000..120_000).contains(&received), "{received} bytes have arrived in 6 s");

    set_rate(&mut cluster, LEADER, Some(1), None);
    cluster.crash(SECOND);
    must_put(&mut cluster, "a", "new");
}

#[test]
fn gc_backlog_limits_only_a_busy_store() {
    let mut cluster = cluster(1);
    let mut rate = engine::WriteRate::default();
    rate.capacity = Some(8000);

    for (debt, is_busy, limit) in [(400, false, None), (400, true, Some(2)), (90, true, None)] {
        rate.is_busy = is_busy;
        cluster.input(LEADER, Input::WriteRate(rate));
        cluster.input(LEADER, Input::GcDebt(debt));
        assert_eq!(write_limits(&mut cluster), [limit, None, None]);
    }
}

/// Gives `THIRD` a disk that has a tenth of the others' speed, and asks for 1 kB/s. The slowest
/// acceptable disk could follow 6 kB/s.
fn slow_down_third(cluster: &mut Cluster) {
    set_rate(cluster, LEADER, None, Some(10_000));
    set_rate(cluster, SECOND, None, Some(10_000));
    set_rate(cluster, THIRD, Some(1000), Some(1000));
}

#[test]
fn slow_follower_is_reported_and_paces_its_leader_down_to_the_floor() {
    let mut cluster = cluster(1);
    slow_down_third(&mut cluster);
    assert_eq!(write_limits(&mut cluster)[0], Some(6));

    ticks(&mut cluster, 100);
    let health = ALL.map(|store| cluster.nodes[&store].store.health());
    assert_eq!(health.each_ref().map(|health| health.is_disk_slow), [false, false, true]);
    assert_eq!(health[2].disk_speed_percent, Some(10));
}

#[test]
fn follower_has_no_floor_if_the_quorum_needs_it_or_eviction_is_off() {
    let mut cluster = cluster(1);
    slow_down_third(&mut cluster);
    cluster.input(THIRD, Input::EvictionOff(true));
    assert_eq!(write_limits(&mut cluster)[0], Some(1));

    cluster.input(THIRD, Input::EvictionOff(false));
    assert_eq!(write_limits(&mut cluster)[0], Some(6));

    cluster.crash(SECOND);
    for _ in 0..150 {
        overwrite(&mut cluster, 1);
        ticks(&mut cluster, 1);
    }
    assert_eq!(cluster.nodes[&LEADER].store.health().write_limit, Some(1000));
}

#[test]
fn needed_follower_with_a_backlog_asks_for_a_rate_that_it_can_follow() {
    let mut cluster = cluster(1);
    set_rate(&mut cluster, THIRD, Some(1), Some(10_000));
    cluster.crash(SECOND);
    cluster.stalled.insert(THIRD);
    for _ in 0..25 {
        overwrite(&mut cluster, 1);
        ticks(&mut cluster, 1);
    }
    assert_eq!(cluster.nodes[&LEADER].store.health().write_limit, Some(6000));
}
