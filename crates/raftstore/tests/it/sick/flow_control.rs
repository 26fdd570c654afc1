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

#[test]
fn only_a_much_slower_disk_loses_its_leaders_and_limits_no_other_store() {
    let mut cluster = cluster(1);
    set_rate(&mut cluster, LEADER, Some(8000), Some(1000));
    for (speed, leaders) in [(4000, KEYS.len()), (6000, 0)] {
        set_rate(&mut cluster, SECOND, None, Some(speed));
        set_rate(&mut cluster, THIRD, None, Some(speed));
        ticks(&mut cluster, 100);
        assert_eq!(leaders_on(&cluster, LEADER), leaders);
    }
    assert_eq!(write_limits(&mut cluster)[1..], [None; 2]);
}

#[test]
fn leader_moves_only_to_a_replica_that_has_applied_its_log() {
    let mut cluster = cluster(1);
    cluster.stalled.insert(THIRD);
    overwrite(&mut cluster, 1);
    ticks(&mut cluster, 15);

    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let to = region.peer_on(THIRD).unwrap().id;
    let token = cluster.request(leader, &region, RequestKind::TransferLeader { to });
    let outcome = outcome(&mut cluster, token);
    assert!(
        matches!(outcome, Some(Outcome::Error(RegionError::ServerIsBusy { .. }))),
        "{outcome:?}"
    );

    cluster.stalled.clear();
    move_leader(&mut cluster, "a", THIRD);
}

#[test]
fn regions_hibernate_without_a_down_store_and_wake_when_it_returns() {
    for is_partition in [false, true] {
        let mut cluster = cluster(1);
        if is_partition {
            cluster.isolated.insert(THIRD);
        } else {
            cluster.crash(THIRD);
        }
        overwrite(&mut cluster, 1);
        must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
            children: vec![cluster.split_child(region, "c")],
        });

        ticks(&mut cluster, 100);
        for _ in 0..100 {
            ticks(&mut cluster, 1);
            for store in [LEADER, SECOND] {
                assert_eq!(cluster.nodes[&store].store.hibernated_count(), KEYS.len() + 1);
                assert_eq!(cluster.nodes[&store].store.health().unreachable_stores, [THIRD]);
            }
        }
        assert!(cluster.reports.values().all(|report| report.down_peers.len() == 1));

        cluster.isolated.clear();
        cluster.start(THIRD);
        converge(&mut cluster);
        ticks(&mut cluster, 10);
        assert!(cluster.reports.values().all(|report| report.down_peers.is_empty()));
    }
}
