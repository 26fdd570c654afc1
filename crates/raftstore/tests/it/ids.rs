//! Tests for duplicate IDs, which a scheduler can allocate after losing its state.

use crate::common::{config, converge, member, must_change_region, must_get, must_put, ticks};
use raftstore::{
    SplitChild,
    store::RequestKind,
    testing::{Cluster, Outcome},
};
use types::{Bytes, PeerRole, Region, RegionError, StoreId};

/// Splits the cluster's region at `m` and returns the right-hand region.
fn two_regions(cluster: &mut Cluster) -> Region {
    for key in ["a", "g", "m", "z"] {
        must_put(cluster, key, "1");
    }
    let regions = must_change_region(cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m")],
    });
    regions[1].clone()
}

/// Returns a split child that starts at `start` and reuses the region ID and peer IDs of `region`.
fn colliding_child(region: &Region, start: &str) -> SplitChild {
    SplitChild {
        start: Bytes::copy_from_slice(start.as_bytes()),
        region_id: region.id,
        peer_ids: region.peers.iter().map(|peer| peer.id).collect(),
    }
}

#[test]
fn leader_rejects_split_with_known_region_id() {
    let mut cluster = Cluster::new(31, 3, 3, config());
    let second = two_regions(&mut cluster);
    let (leader, first) = cluster.leader_of(b"a").unwrap();
    let children = vec![cluster.split_child(&first, "d"), colliding_child(&second, "g")];
    let token = cluster.request(leader, &first, RequestKind::Split { children });
    let Outcome::Error(RegionError::Invalid { reason, .. }) = &cluster.outcomes[&token] else {
        panic!("{:?}", cluster.outcomes[&token]);
    };
    assert!(reason.contains("is already in use"), "{reason}");
    // The rejection does not block later splits or writes.
    must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "g")],
    });
    must_put(&mut cluster, "g", "2");
    converge(&mut cluster);
}

#[test]
fn region_survives_split_that_reuses_its_id() {
    let mut cluster = Cluster::new(32, 4, 3, config());
    let second = two_regions(&mut cluster);
    // Move the first region's leader to store 4. That store does not know the second region's ID.
    let fourth = StoreId(4);
    for _ in 0..2 {
        must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
            changes: vec![(Some(PeerRole::Voter), member(44, 4, PeerRole::Voter))],
        });
        converge(&mut cluster);
    }
    cluster.run_until(300, "store 4 is the leader", |cluster| {
        let Some((leader, region)) = cluster.leader_of(b"a") else { return false };
        let to = region.peer_on(fourth).unwrap().id;
        if leader != fourth {
            cluster.request(leader, &region, RequestKind::TransferLeader { to });
        }
        leader == fourth
    });
    let (_, first) = cluster.leader_of(b"a").unwrap();
    let removed = first.peers[0];
    must_change_region(&mut cluster, "a", |_, _| RequestKind::ConfChange {
        changes: vec![(None, removed)],
    });

    must_change_region(&mut cluster, "a", |_, _| RequestKind::Split {
        children: vec![colliding_child(&second, "g")],
    });
    must_put(&mut cluster, "b", "2");
    ticks(&mut cluster, 200);
    let assert_region_kept = |cluster: &mut Cluster| {
        assert_eq!(must_get(cluster, "z").as_deref(), Some("1"));
        let has_region = |id: u64| {
            let mut regions = cluster.nodes[&StoreId(id)].store.regions();
            regions.any(|region| region.id == second.id && region.range == second.range)
        };
        assert!((1..=3).all(has_region), "each store should keep the original region");
    };
    assert_region_kept(&mut cluster);
    for id in 1..=4 {
        cluster.crash(StoreId(id));
        cluster.start(StoreId(id));
    }
    ticks(&mut cluster, 200);
    assert_region_kept(&mut cluster);
}
