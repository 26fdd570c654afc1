//! Tests of stores that start from an earlier image of their volume.

use engine::Engine;
use raftstore::{
    message::MessageBody,
    store::{RequestKind, log_mark},
    testing::Cluster,
};
use types::{Region, RegionId};

use super::{INTACT, LAGGING, RESET, assert_no_leader_is_elected, await_repair, flushed_cluster};
use crate::common::{
    config, converge, for_each_seed, must_change_region, must_get, must_put, ticks,
};

fn is_reset(cluster: &Cluster) -> bool {
    cluster.nodes[&RESET].store.has_reset_peers()
}

/// Commits the key `new` without `LAGGING`, and restores an earlier image of `RESET`. Only `INTACT`
/// still runs, and it has witnessed the lost write.
fn roll_back_a_quorum_member(seed: u64) -> Cluster {
    let mut cluster = flushed_cluster(seed);
    cluster.crash(LAGGING);
    let image = cluster.copy_volume(RESET);
    must_put(&mut cluster, "new", "v");
    ticks(&mut cluster, 100);
    ticks(&mut cluster, 15);
    cluster.restore_volume(RESET, image);
    cluster
}

#[test]
fn recovered_volume_forms_no_quorum_with_a_lagging_store() {
    for_each_seed(|seed| {
        let mut cluster = roll_back_a_quorum_member(seed);
        cluster.crash(INTACT);
        assert_eq!(cluster.recover_log(RESET), 1);
        cluster.start(RESET);
        cluster.start(LAGGING);
        assert_no_leader_is_elected(&mut cluster);

        cluster.start(INTACT);
        await_repair(&mut cluster);
        assert_eq!(must_get(&mut cluster, "new").as_deref(), Some("v"));
    });
}

#[test]
fn restarted_witness_proves_the_rollback_before_any_election() {
    for_each_seed(|seed| {
        let mut cluster = roll_back_a_quorum_member(seed);
        cluster.nodes[&INTACT].engine.sync().unwrap();
        cluster.crash(INTACT);

        // The intact replica takes no part in the election.
        cluster.add_filter(|message, _| {
            message.region_id != RegionId(0)
                && [message.from.store_id, message.to.store_id].contains(&INTACT)
        });
        for store in [RESET, INTACT, LAGGING] {
            cluster.start(store);
        }
        assert_no_leader_is_elected(&mut cluster);

        // The reset is durable, and needs no witness any more.
        cluster.crash(INTACT);
        cluster.crash(RESET);
        cluster.start(RESET);
        assert_no_leader_is_elected(&mut cluster);

        cluster.clear_filters();
        cluster.start(INTACT);
        await_repair(&mut cluster);
        assert_eq!(must_get(&mut cluster, "new").as_deref(), Some("v"));

        // The old evidence causes no second reset.
        cluster.crash(RESET);
        cluster.start(RESET);
        for _ in 0..30 {
            ticks(&mut cluster, 1);
            assert!(!is_reset(&cluster));
        }
    });
}

#[test]
fn heartbeat_for_lost_entries_resets_the_store() {
    for_each_seed(|seed| {
        let mut cluster = flushed_cluster(seed);
        cluster.add_filter(|message, _| matches!(message.body, MessageBody::Echo(_)));
        cluster.crash(RESET);
        must_put(&mut cluster, "old", "w");
        cluster.start(RESET);
        converge(&mut cluster);

        let image = cluster.copy_volume(RESET);
        must_put(&mut cluster, "new", "v");
        converge(&mut cluster);
        cluster.restore_volume(RESET, image);
        cluster.start(RESET);
        must_put(&mut cluster, "later", "v");

        cluster.run_until(100, "the store is reset", |it| it.nodes[&RESET].store.lacks_id_bound());
        await_repair(&mut cluster);
        assert!(cluster.value(RESET, types::Cf::Default, "new").is_some());
    });
}

#[test]
fn power_loss_is_no_rollback() {
    for_each_seed(|seed| {
        let mut cluster = flushed_cluster(seed);
        let before = log_mark(&cluster.nodes[&RESET].log).unwrap();
        cluster.log_sync_paused.insert(RESET);
        let (leader, region) = cluster.leader_of(b"new").unwrap();
        cluster.put(leader, &region, "new", "v");
        ticks(&mut cluster, 25);
        assert!(log_mark(&cluster.nodes[&RESET].log).unwrap() > before);

        cluster.crash(RESET);
        cluster.log_sync_paused.clear();
        cluster.start(RESET);
        ticks(&mut cluster, 25);
        assert!(!cluster.nodes[&RESET].store.lacks_id_bound());
    });
}

#[test]
fn last_copy_survives_a_merge_that_its_store_has_forgotten() {
    let mut cluster = Cluster::new(1, 1, 1, config());
    let regions = must_change_region(&mut cluster, "m", |cluster, region| RequestKind::Split {
        children: vec![cluster.split_child(region, "m")],
    });
    must_put(&mut cluster, "x", "v");
    cluster.nodes[&RESET].engine.sync().unwrap();
    let image = cluster.copy_volume(RESET);
    let merge = |_: &mut Cluster, _: &Region| RequestKind::Merge { source: regions[1].clone() };
    must_change_region(&mut cluster, "a", merge);
    cluster.run_until(200, "the merge ends", |it| it.nodes[&RESET].store.regions().count() == 1);
    let merged = cluster.nodes[&RESET].store.regions().next().unwrap().clone();

    cluster.restore_volume(RESET, image);
    cluster.recover_log(RESET);
    cluster.start(RESET);
    cluster.region_fetched(RESET, merged);
    ticks(&mut cluster, 5);
    assert!(cluster.value(RESET, types::Cf::Default, "x").is_some());
}

#[test]
fn hibernated_followers_replace_a_leader_that_its_store_has_forgotten() {
    for_each_seed(|seed| {
        let mut cluster = flushed_cluster(seed);
        let image = cluster.copy_volume(RESET);
        must_change_region(&mut cluster, "m", |cluster, region| RequestKind::Split {
            children: vec![cluster.split_child(region, "m")],
        });
        cluster.run_until(200, "the store leads the new region", |cluster| {
            let Some((leader, region)) = cluster.leader_of(b"x") else { return false };
            if leader != RESET {
                let to = region.peer_on(RESET).unwrap().id;
                cluster.request(leader, &region, RequestKind::TransferLeader { to });
            }
            leader == RESET
        });
        cluster.run_until(200, "both regions hibernate", |cluster| {
            cluster.nodes.values().all(|node| node.store.hibernated_count() == 2)
        });

        // The store returns before the others miss its pings.
        cluster.restore_volume(RESET, image);
        cluster.recover_log(RESET);
        cluster.start(RESET);
        must_put(&mut cluster, "x", "v");
    });
}
