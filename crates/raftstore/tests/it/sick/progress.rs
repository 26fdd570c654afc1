//! A store reports the replicas, probes and resolved timestamps that make no progress.

use raftstore::{StoreConfig, message::MessageBody, testing::Cluster};
use types::{
    KeyRange, StoreId, TimeStamp,
    health::ProblemKind::{self, *},
};

use super::{ALL, LEADER, SECOND, THIRD, move_leader};
use crate::common::{must_put, ticks};

fn idle_cluster(probe_ticks: u64, resolve_ticks: u64) -> Cluster {
    let config = StoreConfig { probe_ticks, resolve_ticks, ..StoreConfig::new(StoreId(0)) };
    let mut cluster = Cluster::new(1, 3, 3, config);
    must_put(&mut cluster, "a", "1");
    move_leader(&mut cluster, "a", LEADER);
    ticks(&mut cluster, 50);
    cluster
}

#[track_caller]
fn expect(cluster: &mut Cluster, within_ticks: u32, store: StoreId, kinds: &[ProblemKind]) {
    cluster.run_until(within_ticks, &format!("the problems are {kinds:?}"), |cluster| {
        cluster.nodes[&store].store.health().problems.iter().map(|it| &it.kind).eq(kinds)
    });
}

#[test]
fn prober_lets_regions_hibernate_and_finds_faults_without_clients() {
    let mut cluster = idle_cluster(100, 0);
    let mut awake_ticks = 0;
    for _ in 0..600 {
        for store in ALL {
            cluster.tick(store);
        }
        while cluster.deliver() || ALL.into_iter().any(|store| cluster.work(store)) {}
        awake_ticks += 1 - cluster.nodes[&LEADER].store.hibernated_count();
        assert_eq!(cluster.nodes[&LEADER].store.health().problems, []);
    }
    assert!((6..20).contains(&awake_ticks), "{awake_ticks}");

    cluster.stalled.extend(ALL);
    expect(&mut cluster, 750, LEADER, &[StalledProposals, RaftProbe]);
    cluster.stalled.clear();
    expect(&mut cluster, 30, LEADER, &[]);

    cluster.isolated.extend(ALL);
    expect(&mut cluster, 250, LEADER, &[Leaderless]);
}

#[test]
fn restarted_replica_is_reported_until_it_has_caught_up() {
    let mut cluster = idle_cluster(0, 0);
    cluster.crash(THIRD);
    must_put(&mut cluster, "a", "2");
    ticks(&mut cluster, 30);

    cluster.start(THIRD);
    assert_eq!(cluster.nodes[&THIRD].store.health().problems[0].kind, Starting);

    // The replica responds to heartbeats, but does not get the entry that it missed.
    cluster.add_filter(|sent, _| {
        let MessageBody::Raft { message, .. } = &sent.body else { return false };
        matches!(message.body, raft::MessageBody::Append { .. })
    });
    ticks(&mut cluster, 50);
    assert!(cluster.reports.values().any(|report| report.pending_peers.len() == 1));

    cluster.clear_filters();
    cluster.run_until(100, "no peer is pending", |cluster| {
        cluster.reports.values().all(|report| report.pending_peers.is_empty())
    });
    expect(&mut cluster, 50, THIRD, &[]);
}

#[test]
fn only_old_locks_are_reported() {
    let mut cluster = idle_cluster(0, 10);
    let locked = [(KeyRange::all(), TimeStamp::compose(1000, 0))];
    for (now_ms, kinds) in [(60_000, &[][..]), (62_000, &[OldLocks])] {
        let ts = TimeStamp::compose(now_ms, 0).0;
        cluster.run_until(30, "locks are scanned", |cluster| cluster.resolve(LEADER, ts, &locked));
        expect(&mut cluster, 1, LEADER, kinds);
    }
}

#[test]
fn stalled_resolved_ts_recovers_over_slow_links() {
    let mut cluster = idle_cluster(0, 10);
    expect(&mut cluster, 250, LEADER, &[StalledResolvedTs]);

    // A round trip takes four ticks.
    cluster.delays = 100..=100;
    for ts in 1..2000 {
        cluster.advance_millisecond();
        cluster.resolve(LEADER, ts, &[]);
    }
    assert_eq!(cluster.nodes[&LEADER].store.health().problems, []);
    assert!(cluster.nodes[&SECOND].resolved.values().any(|ts| ts.0 > 0));
}
