//! Tests that moves run without pauses, that none is wasted, and that their progress is visible.

use std::time::Duration;

use scheduler::{RegionInfo, testing};
use types::{FeatureLevel, KeyRange, PeerId, RegionId, StoreId};

use super::{
    harness::Harness,
    sick_stores::{REGION_BYTES, cluster},
};

const SECOND: Duration = Duration::from_secs(1);

impl Harness {
    fn join(&mut self, store: u64) {
        self.put_store(store).unwrap();
        self.set_disk(store, 100_000, 90_000);
    }

    /// Returns the source and the target of each running move.
    fn moves(&self) -> Vec<(u64, u64)> {
        let stores = |steps: &[scheduler::Step]| match steps {
            [
                scheduler::Step::AddLearner { peer: new },
                ..,
                scheduler::Step::RemovePeer { peer },
            ] => Some((peer.store_id.0, new.store_id.0)),
            _ => None,
        };
        self.scheduler.operators().value.iter().filter_map(|it| stores(&it.steps)).collect()
    }

    /// Starts a move to the new store 4, whose learner then waits for its snapshot.
    fn start_move(&mut self) -> RegionInfo {
        self.join(4);
        self.run_for(SECOND);
        let (id, step) = self.steps.pop_first().unwrap();
        let mut info = self.regions[&id].clone();
        testing::execute(&mut info, &step.instruction, true).unwrap();
        self.report(info.clone());
        info
    }
}

#[test]
fn snapshot_count_limits_only_foreign_stores() {
    for is_tinykv in [false, true] {
        let mut cluster = cluster(4, &["1* 2 3"; 8]);
        if is_tinykv {
            let level = FeatureLevel::NEWEST;
            let _ = cluster.scheduler.renew_registration(StoreId(4), level, None).unwrap();
        }
        cluster.stats(4).receiving_snapshots = 10;
        cluster.store_heartbeat(4);

        cluster.run_for(SECOND);
        assert_eq!(!cluster.moves().is_empty(), is_tinykv);
    }
}

#[test]
fn data_of_a_replaced_store_moves_straight_to_the_new_one() {
    let mut cluster = cluster(4, &["1* 2 3", "2* 3 4", "3* 4 1", "4* 1 2"].repeat(10));
    cluster.join(5);
    let _ = cluster.scheduler.remove_store(StoreId(4)).unwrap();

    let mut moves = Vec::new();
    for _ in 0..60 {
        cluster.run_for(SECOND);
        moves.extend(cluster.moves());
        cluster.execute_all_steps();
    }
    assert_eq!(moves, [(4, 5); 30]);
    assert_eq!([4, 5].map(|store| cluster.replicas(store)), [0, 30]);
}

#[test]
fn move_survives_a_split() {
    let mut cluster = cluster(3, &["1* 2 3"; 3]);
    let mut left = cluster.start_move();
    let learner = left.pending_peers[0];

    // The snapshot arrives, and the region splits before the scheduler hears of it.
    left.pending_peers.clear();
    left.region.epoch.version += 1;
    let middle = [&left.region.range.start[..], b"m"].concat();
    let mut right = left.clone();
    right.region.id = RegionId(100);
    right.region.range = KeyRange::new(middle.clone(), left.region.range.end.clone());
    left.region.range.end = middle.into();
    for peer in right.region.peers.iter_mut().chain(&mut right.leader) {
        peer.id = PeerId(500 + peer.store_id.0);
    }
    cluster.report(left.clone());
    cluster.report(right);

    cluster.pass(2);
    let peer_on_new_store = |id| cluster.regions[&id].region.peer_on(StoreId(4)).map(|it| it.id);
    assert_eq!(peer_on_new_store(left.region.id.0), Some(learner.id));
    assert_eq!(peer_on_new_store(100), Some(PeerId(504)));
    assert_eq!(cluster.regions[&100].region.peers.len(), 3);
}

#[test]
fn resumed_move_waits_for_a_snapshot_that_is_arriving() {
    let mut cluster = cluster(3, &["1* 2 3"; 3]);
    let mut info = cluster.start_move();
    let learner = info.pending_peers[0];
    cluster.stats(4).receiving_snapshots = 1;

    // The new version cancels the first operator.
    info.region.epoch.version += 1;
    cluster.report(info.clone());
    cluster.pass(11 * 60);
    assert_eq!(cluster.regions[&info.region.id.0].region.peer_on(StoreId(4)), Some(&learner));
}

#[test]
fn move_survives_an_eviction() {
    let mut cluster = cluster(3, &["1* 2 3"; 3]);
    let RegionInfo { region, pending_peers, .. } = cluster.start_move();
    cluster.stats(4).receiving_snapshots = 1;
    cluster.store_heartbeat(4);

    // The snapshot gets some time, and then the new leader continues the move.
    let _ = cluster.scheduler.evict_leaders(StoreId(1)).unwrap();
    cluster.pass(10);
    assert_eq!(cluster.regions[&region.id.0].leader.unwrap().store_id, StoreId(1));
    cluster.pass(30);
    assert_eq!(cluster.leaders(1), 0);

    cluster
        .report(RegionInfo { pending_peers: Vec::new(), ..cluster.regions[&region.id.0].clone() });
    cluster.pass(2);
    let moved = &cluster.regions[&region.id.0].region;
    assert_eq!(moved.peer_on(StoreId(4)).map(|peer| peer.id), Some(pending_peers[0].id));
    assert_eq!(moved.peers.len(), 3);
}

#[test]
fn progress_counts_down_to_a_settled_cluster() {
    let mut cluster = cluster(3, &["1* 2 3", "1 2* 3", "1 2 3*"].repeat(20));
    cluster.pass(11);
    assert!(cluster.scheduler.is_settled());
    cluster.join(4);
    assert!(!cluster.scheduler.is_settled());

    cluster.run_for(SECOND);
    let total = cluster.scheduler.rebalancing().unwrap().total;
    assert_eq!((total.bytes_left, total.time_left()), (45 * REGION_BYTES, None));

    cluster.execute_all_steps();
    cluster.run_for(SECOND);
    let total = cluster.scheduler.rebalancing().unwrap().total;
    assert_eq!([total.bytes_moved, total.bytes_left], [8, 37].map(|n| n * REGION_BYTES));
    assert!(total.time_left().is_some_and(|time| (5..15).contains(&time.as_secs())), "{total:?}");

    cluster.pass(30);
    assert!(cluster.scheduler.is_settled() && cluster.scheduler.rebalancing().is_none());
    assert!(cluster.replicas(4) >= 44);
}

#[test]
fn removal_needs_stores_and_space_for_all_that_leave() {
    let mut cluster = cluster(6, &["1* 2 3", "4* 5 6"].repeat(10));
    for store in 1..=6 {
        cluster.stats(store).used = 10 * REGION_BYTES;
        cluster.set_disk(store, 2000, 900);
    }
    let check = |cluster: &Harness, ids: &[u64]| {
        let ids: Vec<StoreId> = ids.iter().copied().map(StoreId).collect();
        cluster.scheduler.check_removals(&ids).map_err(|error| error.to_string())
    };

    // Each store holds 800 MiB, and has room for 500 MiB more.
    assert_eq!(check(&cluster, &[5, 6]), Ok(()));
    assert!(check(&cluster, &[4, 5, 6]).unwrap_err().contains("disk space for 1500 MiB"));
    assert!(check(&cluster, &[3, 4, 5, 6]).unwrap_err().contains("store 3"));

    // Stores on one disk all report its free space.
    for store in [1, 2] {
        cluster.stats(store).health.stores_on_disk = 2;
        cluster.store_heartbeat(store);
    }
    assert!(check(&cluster, &[5, 6]).is_err());
}
