//! Tests for unsafe recovery of regions that have permanently lost their quorum.

use raftstore::{
    store::RequestKind,
    testing::{Cluster, Outcome},
};
use types::{KeyRange, Peer, PeerRole, Region, RegionEpoch, RegionError, RegionId, StoreId};

use crate::common::{config, converge, member, must_change_region, must_get, must_put, ticks};

const SURVIVOR: StoreId = StoreId(1);

/// Returns the target region for a force leader request, with the peer on `store` as its only
/// voter.
fn recovered_region(region: &Region, store: StoreId) -> Region {
    let RegionEpoch { conf_ver, version } = region.epoch;
    let survivor_peer = Peer { role: PeerRole::Voter, ..*region.peer_on(store).unwrap() };
    let epoch = RegionEpoch { conf_ver: conf_ver + 1000, version: version + 1 };
    Region { epoch, peers: vec![survivor_peer], ..region.clone() }
}

/// Sends force leader requests to the surviving store until its peer is the leader and only member
/// of each of its regions.
fn recover(cluster: &mut Cluster) {
    cluster.run_until(400, "all regions are recovered", |cluster| {
        let regions: Vec<Region> = cluster.nodes[&SURVIVOR].store.regions().cloned().collect();
        for region in regions.iter().filter(|region| region.peers.len() > 1) {
            let target = recovered_region(region, SURVIVOR);
            cluster.request(SURVIVOR, region, RequestKind::ForceLeader { region: target });
        }

        let is_leader = |region: &Region| {
            let status = cluster.nodes[&SURVIVOR].store.raft_status(region.id);
            status.is_some_and(|status| status.role == raft::RoleKind::Leader)
        };
        let ranges = regions.iter().map(|region| &region.range);
        ranges.clone().any(|range| range.start.is_empty())
            && ranges.clone().any(|range| range.end.is_empty())
            && regions.iter().all(|region| region.peers.len() == 1 && is_leader(region))
    });
}

fn keys() -> Vec<String> {
    (0..40).map(|number| format!("k{number:02}")).collect()
}

/// Builds a cluster whose three-replica region has lost two replicas. The surviving replica has all
/// entries in its log, but has not applied most of them. The unapplied entries include a split and
/// a conf change.
fn lost_majority(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(seed, 4, 3, config());
    let keys = keys();
    for key in &keys[..10] {
        must_put(&mut cluster, key, "v");
    }
    converge(&mut cluster);

    cluster.run_until(400, "the leader is on another store", |cluster| {
        let Some((leader, region)) = cluster.leader_of(b"k") else { return false };
        if leader != SURVIVOR {
            return true;
        }
        let to = region.peer_on(StoreId(2)).unwrap().id;
        cluster.request(SURVIVOR, &region, RequestKind::TransferLeader { to });
        false
    });

    cluster.stalled.insert(SURVIVOR);
    for key in &keys[10..20] {
        must_put(&mut cluster, key, "v");
    }
    must_change_region(&mut cluster, "k00", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "k20")],
    });

    // The parent keeps its ID and its log, so these writes follow the split in the same log with a
    // new epoch version.
    for key in &keys[..20] {
        must_put(&mut cluster, key, "w");
    }
    must_change_region(&mut cluster, "k00", |_, _| RequestKind::ConfChange {
        changes: vec![(Some(PeerRole::Learner), member(44, 4, PeerRole::Learner))],
    });
    ticks(&mut cluster, 3);

    for lost in [2, 3, 4] {
        cluster.crash(StoreId(lost));
    }
    cluster.stalled.clear();

    let survivor = &cluster.nodes[&SURVIVOR].store;
    let region_count = survivor.regions().count();
    let log = survivor.raft_status(RegionId(1)).unwrap();
    assert!(region_count == 1 && log.applied + 30 < log.last_index, "{}", cluster.describe());
    cluster
}

fn assert_nothing_is_lost(cluster: &mut Cluster, context: &str) {
    for key in &keys()[..20] {
        assert_eq!(must_get(cluster, key).as_deref(), Some("w"), "{key} {context}");
    }
}

#[test]
fn force_leader_keeps_unapplied_entries_and_rereplicates() {
    let mut cluster = lost_majority(1);
    recover(&mut cluster);
    assert_nothing_is_lost(&mut cluster, "");
    assert_eq!(
        cluster.nodes[&SURVIVOR].store.regions().count(),
        2,
        "the unapplied split should take effect"
    );
    must_put(&mut cluster, "k30", "new");

    cluster.start(StoreId(4));
    for key in ["k00", "k30"] {
        for role in [PeerRole::Learner, PeerRole::Voter] {
            let id = cluster.new_id();
            must_change_region(&mut cluster, key, |_, region| {
                let peer_id = region.peer_on(StoreId(4)).map_or(id, |peer| peer.id.0);
                let changes = vec![(Some(role), member(peer_id, 4, role))];
                RequestKind::ConfChange { changes }
            });
        }
    }
    converge(&mut cluster);
    assert_eq!(must_get(&mut cluster, "k30").as_deref(), Some("new"));
}

#[test]
fn crash_at_any_recovery_step_loses_nothing() {
    for steps in 0..24 {
        let mut cluster = lost_majority(100 + steps);
        // Wait for the surviving peer to notice that it has no leader.
        ticks(&mut cluster, 60);

        let regions: Vec<Region> = cluster.nodes[&SURVIVOR].store.regions().cloned().collect();
        for region in &regions {
            let target = recovered_region(region, SURVIVOR);
            cluster.request(SURVIVOR, region, RequestKind::ForceLeader { region: target });
        }
        for _ in 0..steps {
            cluster.work(SURVIVOR);
        }
        cluster.crash(SURVIVOR);
        cluster.start(SURVIVOR);

        recover(&mut cluster);
        assert_nothing_is_lost(&mut cluster, &format!("after {steps} steps"));

        must_put(&mut cluster, "k30", "new");
        cluster.crash(SURVIVOR);
        cluster.start(SURVIVOR);
        assert_eq!(must_get(&mut cluster, "k30").as_deref(), Some("new"));
    }
}

#[test]
fn returning_peers_are_destroyed_after_recovery() {
    let mut cluster = lost_majority(3);
    recover(&mut cluster);
    must_put(&mut cluster, "k05", "new");
    // The two old peers form a quorum of the old configuration, and can elect a leader before they
    // learn of the recovery.
    cluster.start(StoreId(2));
    cluster.start(StoreId(3));
    cluster.run_until(600, "the old peers are destroyed", |cluster| {
        [2, 3].iter().all(|id| cluster.nodes[&StoreId(*id)].store.regions().count() == 0)
    });
    assert_eq!(must_get(&mut cluster, "k05").as_deref(), Some("new"));
}

#[test]
fn force_leader_is_rejected_while_region_has_leader() {
    let mut cluster = Cluster::new(4, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    converge(&mut cluster);
    let (_, region) = cluster.leader_of(b"a").unwrap();
    for store in [1, 2, 3].map(StoreId) {
        let target = recovered_region(&region, store);
        let token = cluster.request(store, &region, RequestKind::ForceLeader { region: target });
        let outcome = &cluster.outcomes[&token];
        assert!(matches!(outcome, Outcome::Error(RegionError::ServerIsBusy { .. })), "{outcome:?}");
    }
    converge(&mut cluster);
    assert_eq!(cluster.leader_of(b"a").unwrap().1, region);
}

#[test]
fn empty_region_is_created_only_in_unowned_range() {
    let mut cluster = Cluster::new(5, 2, 1, config());
    must_put(&mut cluster, "a", "1");
    let new = |id, store, range| Region {
        id: RegionId(id),
        range,
        epoch: RegionEpoch { conf_ver: 1, version: 9 },
        peers: vec![member(id + 1, store, PeerRole::Voter)],
    };
    let overlapping = new(50, 1, KeyRange::new("m", ""));
    let token = cluster.request(
        SURVIVOR,
        &overlapping,
        RequestKind::CreateEmpty { region: overlapping.clone() },
    );
    assert!(matches!(cluster.outcomes[&token], Outcome::Error(RegionError::Invalid { .. })));

    cluster.crash(SURVIVOR);
    let region = new(60, 2, KeyRange::all());
    for _ in 0..2 {
        let kind = RequestKind::CreateEmpty { region: region.clone() };
        cluster.request(StoreId(2), &region, kind);
    }
    must_put(&mut cluster, "b", "2");
    assert_eq!(must_get(&mut cluster, "a"), None);
    cluster.crash(StoreId(2));
    cluster.start(StoreId(2));
    assert_eq!(must_get(&mut cluster, "b").as_deref(), Some("2"));
}
