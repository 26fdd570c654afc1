//! Tests for unsafe recovery of regions that have permanently lost their quorum.

use raftstore::{
    store::RequestKind,
    testing::{Cluster, Fate},
};
use types::{KeyRange, Peer, PeerRole, Region, RegionEpoch, RegionError, RegionId, StoreId};

use crate::common::{config, converge, member, must, must_get, must_put, ticks};

const HEIR: StoreId = StoreId(1);

/// Returns the target region for a force leader request, with the peer on `store` as its only
/// voter.
fn alone(region: &Region, store: StoreId) -> Region {
    let RegionEpoch { conf_ver, version } = region.epoch;
    let own = Peer { role: PeerRole::Voter, ..*region.peer_on(store).unwrap() };
    let epoch = RegionEpoch { conf_ver: conf_ver + 1000, version: version + 1 };
    Region { epoch, peers: vec![own], ..region.clone() }
}

/// Sends force leader requests to the surviving store until it is the leader and only member of all
/// its regions.
fn revive(cluster: &mut Cluster) {
    cluster.until(400, "all regions are recovered", |cluster| {
        let regions: Vec<Region> = cluster.nodes[&HEIR].store.regions().cloned().collect();
        for region in regions.iter().filter(|region| region.peers.len() > 1) {
            let wanted = alone(region, HEIR);
            cluster.request(HEIR, region, RequestKind::GoOnAlone { region: wanted });
        }
        let leads = |region: &Region| {
            let status = cluster.nodes[&HEIR].store.raft_status(region.id);
            status.is_some_and(|status| status.role == raft::RoleKind::Leader)
        };
        let covers = regions.iter().map(|region| &region.range);
        covers.clone().any(|range| range.start.is_empty())
            && covers.clone().any(|range| range.end.is_empty())
            && regions.iter().all(|region| region.peers.len() == 1 && leads(region))
    });
}

fn keys() -> Vec<String> {
    (0..40).map(|number| format!("k{number:02}")).collect()
}

/// Builds a cluster whose three-replica region has lost two replicas. The survivor has all entries
/// in its log, but has not applied most of them. The unapplied entries include a split and a conf
/// change.
fn lost_majority(seed: u64) -> Cluster {
    let mut cluster = Cluster::new(seed, 4, 3, config());
    let keys = keys();
    for key in &keys[..10] {
        must_put(&mut cluster, key, "v");
    }
    converge(&mut cluster);
    cluster.until(400, "the leader is on another store", |cluster| {
        let Some((leader, region)) = cluster.leader_of(b"k") else { return false };
        if leader != HEIR {
            return true;
        }
        let to = region.peer_on(StoreId(2)).unwrap().id;
        cluster.request(HEIR, &region, RequestKind::TransferLeader { to });
        false
    });
    cluster.stalled.insert(HEIR);
    for key in &keys[10..20] {
        must_put(&mut cluster, key, "v");
    }
    must(&mut cluster, "k00", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "k20")],
    });
    // The parent keeps its ID and its log, so these writes follow the split in the same log with a
    // new epoch version.
    for key in &keys[..20] {
        must_put(&mut cluster, key, "w");
    }
    must(&mut cluster, "k00", |_, _| RequestKind::ChangeMembers {
        changes: vec![(Some(PeerRole::Learner), member(44, 4, PeerRole::Learner))],
    });
    ticks(&mut cluster, 3);
    for lost in [2, 3, 4] {
        cluster.crash(StoreId(lost));
    }
    cluster.stalled.clear();
    let heir = &cluster.nodes[&HEIR].store;
    let (known, log) = (heir.regions().count(), heir.raft_status(RegionId(1)).unwrap());
    assert!(known == 1 && log.applied + 30 < log.last_index, "{}", cluster.describe());
    cluster
}

fn assert_nothing_is_lost(cluster: &mut Cluster, what: &str) {
    for key in &keys()[..20] {
        assert_eq!(must_get(cluster, key).as_deref(), Some("w"), "{key} {what}");
    }
}

#[test]
fn all_that_the_last_replica_has_in_its_log_lives_on_and_is_replicated_again() {
    let mut cluster = lost_majority(1);
    revive(&mut cluster);
    assert_nothing_is_lost(&mut cluster, "");
    assert_eq!(cluster.nodes[&HEIR].store.regions().count(), 2, "the unapplied split should take effect");
    must_put(&mut cluster, "k30", "new");

    cluster.start(StoreId(4));
    for key in ["k00", "k30"] {
        for role in [PeerRole::Learner, PeerRole::Voter] {
            let id = cluster.new_id();
            must(&mut cluster, key, |_, region| {
                let known = region.peer_on(StoreId(4)).map_or(id, |peer| peer.id.0);
                let changes = vec![(Some(role), member(known, 4, role))];
                RequestKind::ChangeMembers { changes }
            });
        }
    }
    converge(&mut cluster);
    assert_eq!(must_get(&mut cluster, "k30").as_deref(), Some("new"));
}

#[test]
fn a_crash_at_any_step_loses_nothing() {
    for steps in 0..24 {
        let mut cluster = lost_majority(100 + steps);
        // Wait for the peer to notice that its leader is lost.
        ticks(&mut cluster, 60);
        let regions: Vec<Region> = cluster.nodes[&HEIR].store.regions().cloned().collect();
        for region in &regions {
            let wanted = alone(region, HEIR);
            cluster.request(HEIR, region, RequestKind::GoOnAlone { region: wanted });
        }
        for _ in 0..steps {
            cluster.work(HEIR);
        }
        cluster.crash(HEIR);
        cluster.start(HEIR);
        revive(&mut cluster);
        assert_nothing_is_lost(&mut cluster, &format!("after {steps} steps"));
        must_put(&mut cluster, "k30", "new");
        cluster.crash(HEIR);
        cluster.start(HEIR);
        assert_eq!(must_get(&mut cluster, "k30").as_deref(), Some("new"));
    }
}

#[test]
fn who_comes_back_from_the_dead_is_told_that_it_is_gone() {
    let mut cluster = lost_majority(3);
    revive(&mut cluster);
    must_put(&mut cluster, "k05", "new");
    // The two old peers form a quorum of the old configuration, and can elect a leader before they
    // learn of the recovery.
    cluster.start(StoreId(2));
    cluster.start(StoreId(3));
    cluster.until(600, "the old peers are destroyed", |cluster| {
        [2, 3].iter().all(|id| cluster.nodes[&StoreId(*id)].store.regions().count() == 0)
    });
    assert_eq!(must_get(&mut cluster, "k05").as_deref(), Some("new"));
}

#[test]
fn a_region_that_is_led_is_left_as_it_is() {
    let mut cluster = Cluster::new(4, 3, 3, config());
    must_put(&mut cluster, "a", "1");
    converge(&mut cluster);
    let (_, region) = cluster.leader_of(b"a").unwrap();
    for store in [1, 2, 3].map(StoreId) {
        let wanted = alone(&region, store);
        let token = cluster.request(store, &region, RequestKind::GoOnAlone { region: wanted });
        let fate = &cluster.fates[&token];
        assert!(matches!(fate, Fate::Error(RegionError::ServerIsBusy { .. })), "{fate:?}");
    }
    converge(&mut cluster);
    assert_eq!(cluster.leader_of(b"a").unwrap().1, region);
}

#[test]
fn a_region_that_nobody_has_begins_empty_where_no_other_has_its_keys() {
    let mut cluster = Cluster::new(5, 2, 1, config());
    must_put(&mut cluster, "a", "1");
    let new = |id, store, range| Region {
        id: RegionId(id),
        range,
        epoch: RegionEpoch { conf_ver: 1, version: 9 },
        peers: vec![member(id + 1, store, PeerRole::Voter)],
    };
    let taken = new(50, 1, KeyRange::new("m", ""));
    let token = cluster.request(HEIR, &taken, RequestKind::BeginEmpty { region: taken.clone() });
    assert!(matches!(cluster.fates[&token], Fate::Error(RegionError::Invalid { .. })));

    cluster.crash(HEIR);
    let region = new(60, 2, KeyRange::all());
    for _ in 0..2 {
        let kind = RequestKind::BeginEmpty { region: region.clone() };
        cluster.request(StoreId(2), &region, kind);
    }
    must_put(&mut cluster, "b", "2");
    assert_eq!(must_get(&mut cluster, "a"), None);
    cluster.crash(StoreId(2));
    cluster.start(StoreId(2));
    assert_eq!(must_get(&mut cluster, "b").as_deref(), Some("2"));
}
