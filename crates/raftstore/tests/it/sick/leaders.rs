//! Stores that avoid leaders.

use raftstore::store::Input;

use super::*;
use crate::common::for_each_seed;

#[test]
fn store_that_avoids_leaders_sheds_them_and_campaigns_last() {
    for_each_seed(|seed| {
        let mut cluster = cluster(seed);
        cluster.input(LEADER, Input::AvoidLeaders(true));
        ticks(&mut cluster, 80);
        assert_eq!(leaders_on(&cluster, SECOND), KEYS.len());

        overwrite(&mut cluster, 1);
        cluster.crash(SECOND);
        cluster.run_until(40, "the healthy store leads", |cluster| {
            assert_eq!(leaders_on(cluster, LEADER), 0);
            leaders_on(cluster, THIRD) == KEYS.len()
        });
    });
}

#[test]
fn no_leader_moves_if_all_stores_avoid_leaders_a_few_seconds_apart() {
    let mut cluster = cluster(1);
    for (avoids, order) in [(true, ALL), (false, [THIRD, SECOND, LEADER])] {
        for store in order {
            cluster.input(store, Input::AvoidLeaders(avoids));
            ticks(&mut cluster, 20);
        }
        ticks(&mut cluster, 100);
        assert_eq!(leaders_on(&cluster, LEADER), KEYS.len());
    }
}

#[test]
fn leader_with_a_stalled_applier_is_replaced() {
    let mut cluster = cluster(1);
    cluster.stalled.insert(LEADER);
    assert_eq!(try_put(&mut cluster, "a"), None);
    ticks(&mut cluster, 100);
    assert_eq!(leaders_on(&cluster, LEADER), 0);
    overwrite(&mut cluster, 1);
}

#[test]
fn light_clients_are_announced_to_other_stores_and_move_no_leader() {
    let mut cluster = cluster(1);
    for has_any in [true, false] {
        cluster.input(LEADER, Input::LightClients(has_any));
        ticks(&mut cluster, 100);

        let heard = ALL.map(|store| cluster.nodes[&store].store.health().others_have_light_clients);
        assert_eq!(heard, [false, has_any, has_any]);
        assert_eq!(leaders_on(&cluster, LEADER), KEYS.len());
    }
}
