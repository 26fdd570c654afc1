//! Stores whose applier or engine cannot keep up.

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
fn writers_are_rejected_gradually_while_reads_continue() {
    let mut cluster = cluster(1);
    cluster.stalled.extend(ALL);
    let mut count_rejected = |puts: usize| {
        let is_busy = |outcome: &Option<Outcome>| {
            matches!(outcome, Some(Outcome::Error(RegionError::ServerIsBusy { .. })))
        };
        (0..puts).map(|_| try_put(&mut cluster, "a")).filter(is_busy).count()
    };
    assert_eq!(count_rejected(20), 0);
    assert!((5..28).contains(&count_rejected(32)));
    assert_eq!(count_rejected(80), 80);

    assert_eq!(must_get(&mut cluster, "x").unwrap(), "old");
    assert_eq!(leaders_on(&cluster, LEADER), KEYS.len());
    cluster.stalled.clear();
    must_put(&mut cluster, "a", "resumed");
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
