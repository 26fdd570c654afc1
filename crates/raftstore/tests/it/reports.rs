//! Tests for region heartbeats, region sizes and size-based splits.

use crate::common::{config, converge, member, must_change_region, must_put, ticks};
use raftstore::{
    RegionReport, StoreConfig,
    split_check::SplitLimits,
    store::{Input, RequestKind},
    testing::{Cluster, Outcome, command},
};
use types::{Cf, KeyRange, Modify, PeerRole, RegionId, StoreId};

fn last_report(cluster: &Cluster) -> &RegionReport {
    &cluster.reports[&RegionId(1)]
}

/// Returns the size and the key count in the first region's last heartbeat.
fn reported_size(cluster: &Cluster) -> (u64, u64) {
    let report = cluster.reports.get(&RegionId(1));
    report.map_or((0, 0), |report| (report.approximate_size, report.approximate_keys))
}

#[test]
fn leader_reports_on_election_and_periodically() {
    let mut cluster = Cluster::new(1, 3, 3, StoreConfig { report_ticks: 50, ..config() });
    must_put(&mut cluster, "a", "1");
    cluster.run_until(200, "the size is reported", |cluster| reported_size(cluster) == (2, 1));
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let report = last_report(&cluster);
    assert_eq!((&report.region, report.leader.store_id), (&region, leader));
    assert_eq!((report.pending_peers.len(), report.down_peers.len()), (0, 0));
    let before = cluster.reported;
    ticks(&mut cluster, 50);
    assert_eq!(cluster.reported, before + 1);

    // A new leader sends a heartbeat without waiting for the interval.
    let to = *region.peers.iter().find(|peer| peer.store_id != leader).unwrap();
    cluster.request(leader, &region, RequestKind::TransferLeader { to: to.id });
    let term = last_report(&cluster).term;
    cluster.run_until(20, "the new leader sends a heartbeat", |cluster| {
        last_report(cluster).leader == to
    });
    assert!(term < last_report(&cluster).term);
}

#[test]
fn full_report_is_spread_over_several_ticks() {
    let mut cluster = Cluster::new(1, 1, 1, StoreConfig { report_ticks: 100_000, ..config() });
    let keys: Vec<String> = (1..800).map(|number| format!("k{number:03}")).collect();
    for keys in keys.chunks(50) {
        must_change_region(&mut cluster, &keys[0], |cluster, region| RequestKind::Split {
            children: keys.iter().map(|key| cluster.split_child(region, key)).collect(),
        });
    }
    ticks(&mut cluster, 100);

    cluster.reports.clear();
    cluster.input(StoreId(1), Input::ReportAll);
    ticks(&mut cluster, 1);
    assert!((256..800).contains(&cluster.reports.len()), "{}", cluster.reports.len());
    ticks(&mut cluster, 3);
    assert_eq!(cluster.reports.len(), 800);
}

#[test]
fn pending_and_down_peers_are_reported_immediately() {
    let config = StoreConfig { down_ticks: 30, report_ticks: 100_000, ..config() };
    let mut cluster = Cluster::new(2, 4, 3, config);
    must_put(&mut cluster, "a", "1");
    // A learner on an unreachable store is reported as pending, and later as down.
    cluster.isolated.insert(StoreId(4));
    let learner = member(44, 4, PeerRole::Learner);
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(Some(PeerRole::Learner), learner)],
    });
    cluster.run_until(3, "the learner is reported as pending", |cluster| {
        last_report(cluster).pending_peers == [learner]
    });
    assert_eq!(last_report(&cluster).region.peers.len(), 4);
    cluster.run_until(40, "the learner is reported as down", |cluster| {
        last_report(cluster).down_peers.iter().any(|(peer, ticks)| *peer == learner && *ticks >= 30)
    });
    cluster.isolated.clear();
    cluster.run_until(50, "the learner catches up", |cluster| {
        last_report(cluster).pending_peers.is_empty() && last_report(cluster).down_peers.is_empty()
    });

    // A follower that needs compacted entries is reported as pending.
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let lagging = *region
        .peers
        .iter()
        .find(|peer| peer.store_id != leader && peer.role == PeerRole::Voter)
        .unwrap();
    cluster.isolated.insert(lagging.store_id);
    for number in 0..100 {
        must_put(&mut cluster, &format!("k{number:03}"), "v");
    }
    cluster.run_until(100, "the follower is reported as pending", |cluster| {
        last_report(cluster).pending_peers == [lagging]
    });
    cluster.isolated.clear();
    cluster.run_until(100, "the follower catches up", |cluster| {
        last_report(cluster).pending_peers.is_empty()
    });
    converge(&mut cluster);
}

/// Returns a configuration with the given split threshold and target region size, in bytes.
fn split_config(max_bytes: u64, split_bytes: u64) -> StoreConfig {
    let split = SplitLimits { max_bytes, split_bytes, ..SplitLimits::default() };
    StoreConfig { split, split_check_ticks: 10, ..config() }
}

#[test]
fn growing_region_splits_repeatedly() {
    let mut cluster = Cluster::new(3, 3, 3, split_config(300, 200));
    cluster.splits = true;
    for number in 0..100 {
        must_put(&mut cluster, &format!("k{number:03}"), "123456");
    }
    ticks(&mut cluster, 60);
    converge(&mut cluster);

    let regions: Vec<_> =
        cluster.nodes[&StoreId(1)].store.regions().map(|region| region.range.clone()).collect();
    assert!(regions.len() >= 5 && regions.len() <= 8, "{regions:?}");

    let reported: u64 =
        cluster.reports.values().map(|report| report.region.range.start.len() as u64).sum();
    assert!(reported > 0, "split children should send heartbeats");
    assert_eq!(cluster.reports.len(), regions.len());
    let children: usize = cluster.reported_splits.iter().map(|regions| regions.len() - 1).sum();
    assert_eq!(children, regions.len() - 1);

    // Wait for the next periodic heartbeats, which carry the region sizes.
    ticks(&mut cluster, 650);
    let size: u64 = cluster.reports.values().map(|report| report.approximate_size).sum();
    let keys: u64 = cluster.reports.values().map(|report| report.approximate_keys).sum();
    assert_eq!((size, keys), (1000, 100));
}

#[test]
fn large_region_splits_at_multiple_keys() {
    let mut cluster = Cluster::new(4, 3, 3, split_config(300, 200));
    for number in 0..100 {
        must_put(&mut cluster, &format!("k{number:03}"), "123456");
    }

    cluster
        .run_until(30, "the leader requests a split", |cluster| !cluster.split_requests.is_empty());
    ticks(&mut cluster, 10);
    let request_count = cluster.split_requests.len();
    let (region, keys) = cluster.split_requests[request_count - 1].clone();
    assert_eq!((keys.len(), &keys[0][..]), (4, &b"k020"[..]));

    // The scheduler allocated no IDs, so the leader repeats the request.
    ticks(&mut cluster, 10);
    assert_eq!(cluster.split_requests[request_count], (region, keys));

    cluster.splits = true;
    cluster.run_until(30, "the region splits", |cluster| {
        cluster.nodes[&StoreId(1)].store.regions().count() == 5
    });
    assert_eq!(cluster.reported_splits.len(), 1);
}

#[test]
fn limited_store_splits_at_twice_the_size_or_once_the_limit_ends() {
    for (puts, splits_while_limited) in [(45, false), (100, true)] {
        let config = StoreConfig { scan_bytes_per_tick: 1, ..split_config(300, 200) };
        let mut cluster = Cluster::new(4, 1, 1, config);
        cluster.run_until(220, "the size is known", |cluster| {
            cluster.reports.get(&RegionId(1)).is_some_and(|report| report.approximate_size > 0)
        });

        let mut rate = engine::WriteRate::default();
        rate.limit = Some(1 << 20);
        cluster.input(StoreId(1), Input::WriteRate(rate));
        for number in 0..puts {
            must_put(&mut cluster, &format!("k{number:03}"), "123456");
        }
        ticks(&mut cluster, 30);
        assert_eq!(!cluster.split_requests.is_empty(), splits_while_limited);

        cluster.input(StoreId(1), Input::WriteRate(engine::WriteRate::default()));
        cluster.run_until(30, "a split is requested", |cluster| !cluster.split_requests.is_empty());
    }
}

#[test]
fn region_splits_in_half_on_request() {
    let mut cluster = Cluster::new(5, 3, 3, config());
    for number in 0..40 {
        must_put(&mut cluster, &format!("k{number:03}"), "123456");
    }
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    let follower = *cluster.nodes.keys().find(|id| **id != leader).unwrap();
    let token = cluster.request(follower, &region, RequestKind::SplitHalf);
    assert!(matches!(cluster.outcomes[&token], Outcome::Error(_)));
    let token = cluster.request(leader, &region, RequestKind::SplitHalf);
    assert_eq!(cluster.outcomes[&token], Outcome::Accepted);
    cluster
        .run_until(5, "the leader requests a split", |cluster| !cluster.split_requests.is_empty());
    assert_eq!(cluster.split_requests, [(region, vec!["k020".into()])]);
    ticks(&mut cluster, 120);
    assert_eq!(cluster.split_requests.len(), 1, "the split should be requested only once");
}

/// Periodic heartbeats and automatic splits are off, and the region hibernates between the steps.
#[test]
fn changed_size_is_reported_at_once() {
    let config =
        StoreConfig { split_check_ticks: 0, report_ticks: 100_000, ..split_config(50, 20) };
    let mut cluster = Cluster::new(6, 3, 3, config);
    let expect = |cluster: &mut Cluster, size| {
        cluster.run_until(220, "the size is reported", |cluster| reported_size(cluster) == size);
    };
    expect(&mut cluster, (1, 0));
    for number in 0..10 {
        must_put(&mut cluster, &format!("k{number:03}"), "123456");
    }
    expect(&mut cluster, (100, 10));
    let (leader, region) = cluster.leader_of(b"a").unwrap();
    for key in ["k000", "k001"] {
        cluster.write(leader, &region, &Modify::Delete { cf: Cf::Default, key: key.into() });
    }
    expect(&mut cluster, (80, 8));
    let range = KeyRange::new("k", "k006");
    let first = range.start.clone();
    let last = range.start.clone();
    let command = command(&[Modify::DeleteRange { cf: Cf::Default, range }]);
    let write = RequestKind::Write {
        first,
        last,
        command,
        term: None,
        unlogged_locks: Vec::new(),
        is_urgent: true,
    };
    cluster.request(leader, &region, write);
    expect(&mut cluster, (40, 4));

    let to = *region.peers.iter().find(|peer| peer.store_id != leader).unwrap();
    cluster.request(leader, &region, RequestKind::TransferLeader { to: to.id });
    cluster.run_until(40, "the new leader reports the size", |cluster| {
        last_report(cluster).leader == to && reported_size(cluster) == (40, 4)
    });

    let range = KeyRange::new("k", "l");
    let engine = &*cluster.nodes[&to.store_id].engine;
    engine::Engine::delete_range(engine, Cf::Default.into(), &range).unwrap();
    cluster.input(to.store_id, Input::RangeDestroyed(range));
    expect(&mut cluster, (1, 0));
    let reported = cluster.reported;
    ticks(&mut cluster, 300);
    assert_eq!((cluster.reported, cluster.split_requests.len()), (reported, 0));
}
