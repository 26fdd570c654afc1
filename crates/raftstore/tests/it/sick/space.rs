//! The store-wide log limit, and stores that are low on space.

use raftstore::{
    message::MessageBody,
    store::{DiskSpace, Input},
    testing::command,
};
use types::{Bytes, Cf, Modify, RegionError};

use super::*;
use crate::common::{for_each_seed, must_get};

fn set_space(cluster: &mut Cluster, stores: &[StoreId], space: DiskSpace) {
    for store in stores {
        cluster.input(*store, Input::DiskSpace(space));
    }
    ticks(cluster, 1);
}

fn must_delete(cluster: &mut Cluster, key: &'static str) {
    let (leader, region) = cluster.leader_of(key.as_bytes()).unwrap();
    let key = Bytes::from(key);
    let command = command(&[Modify::Delete { cf: Cf::Default, key: key.clone() }]);
    let write = RequestKind::Write {
        first: key.clone(),
        last: key,
        command,
        term: None,
        unlogged_locks: Vec::new(),
        is_urgent: true,
    };
    let token = cluster.request(leader, &region, write);
    assert!(matches!(outcome(cluster, token), Some(Outcome::Written(_))));
}

#[track_caller]
fn assert_disk_full(cluster: &mut Cluster) {
    let outcome = try_put(cluster, "a");
    assert!(matches!(outcome, Some(Outcome::Error(RegionError::DiskFull { .. }))), "{outcome:?}");
}

#[test]
fn log_stays_within_its_limit_while_a_store_is_down() {
    for_each_seed(|seed| {
        let mut cluster = cluster(seed);
        cluster.crash(THIRD);
        for _ in 0..100 {
            overwrite(&mut cluster, 1);
            for store in [LEADER, SECOND] {
                assert!(log(&cluster, store).live_bytes <= LOG_BYTES_MAX);
                assert!(log(&cluster, store).disk_bytes <= 2 * LOG_BYTES_MAX);
            }
        }

        cluster.start(THIRD);
        converge(&mut cluster);
    });
}

#[test]
fn follower_that_is_low_on_space_gets_no_data_until_it_has_room() {
    for_each_seed(|seed| {
        let mut cluster = cluster(seed);
        ticks(&mut cluster, 40);
        set_space(&mut cluster, &[THIRD], DiskSpace::Low);
        let before = log(&cluster, THIRD).appended_bytes;
        overwrite(&mut cluster, 5);
        move_leader(&mut cluster, "a", SECOND);
        overwrite(&mut cluster, 5);
        assert_eq!(log(&cluster, THIRD).appended_bytes, before);

        set_space(&mut cluster, &[THIRD], DiskSpace::Sufficient);
        converge(&mut cluster);
    });
}

#[test]
fn deletes_reach_a_follower_that_is_low_on_space() {
    let mut cluster = cluster(1);
    overwrite(&mut cluster, 1);
    set_space(&mut cluster, &[THIRD], DiskSpace::Low);

    // This region is not suspended, so the delete arrives as an entry.
    must_delete(&mut cluster, "a");
    ticks(&mut cluster, 4);
    assert_eq!(cluster.value(THIRD, Cf::Default, "a"), None);

    must_put(&mut cluster, "h", "suspends replication");
    must_delete(&mut cluster, "h");
    ticks(&mut cluster, 4);
    assert!(cluster.value(THIRD, Cf::Default, "h").is_some());
    converge(&mut cluster);
}

#[test]
fn full_leader_asks_for_a_retry_while_its_followers_have_room() {
    let mut cluster = cluster(1);
    cluster.input(LEADER, Input::DiskSpace(DiskSpace::Low));
    let outcome = try_put(&mut cluster, "a");
    assert!(matches!(outcome, Some(Outcome::Error(RegionError::ServerIsBusy { .. }))));

    ticks(&mut cluster, 30);
    assert!(matches!(try_put(&mut cluster, "a"), Some(Outcome::Written(_))));
}

#[test]
fn region_without_a_quorum_with_room_accepts_only_deletes() {
    let mut cluster = cluster(1);
    set_space(&mut cluster, &[THIRD], DiskSpace::Low);
    overwrite(&mut cluster, 1);
    set_space(&mut cluster, &[SECOND], DiskSpace::Low);
    assert_disk_full(&mut cluster);
    must_delete(&mut cluster, "h");

    // The suspended follower is also needed when the healthy one is down.
    set_space(&mut cluster, &[SECOND], DiskSpace::Sufficient);
    overwrite(&mut cluster, 1);
    cluster.crash(SECOND);
    ticks(&mut cluster, 10);
    assert_disk_full(&mut cluster);
    must_delete(&mut cluster, "p");
}

#[test]
fn full_cluster_elects_leaders_and_serves_reads() {
    let mut cluster = cluster(1);
    set_space(&mut cluster, &ALL, DiskSpace::None);
    cluster.crash(LEADER);
    assert_eq!(must_get(&mut cluster, "a").unwrap(), "old");
}

#[test]
fn full_follower_drops_the_entries_of_an_unaware_leader() {
    for_each_seed(|seed| {
        let mut cluster = cluster(seed);
        cluster.add_filter(|message, _| matches!(message.body, MessageBody::Status(_)));
        set_space(&mut cluster, &[THIRD], DiskSpace::None);
        let before = log(&cluster, THIRD).appended_bytes;
        overwrite(&mut cluster, 5);
        assert!(log(&cluster, THIRD).appended_bytes < before + 4096);

        set_space(&mut cluster, &[THIRD], DiskSpace::Sufficient);
        converge(&mut cluster);
    });
}

#[test]
fn status_expires_if_the_recovery_message_is_lost() {
    let mut cluster = cluster(1);
    set_space(&mut cluster, &[THIRD], DiskSpace::Low);
    overwrite(&mut cluster, 1);
    cluster.crash(THIRD);
    cluster.start(THIRD);
    converge(&mut cluster);
}

#[test]
fn writes_resume_when_the_leader_is_low_on_space() {
    let mut cluster = cluster(1);
    set_space(&mut cluster, &[LEADER], DiskSpace::Low);
    overwrite(&mut cluster, 1);
    assert_eq!(leaders_on(&cluster, LEADER), 0);
}

#[test]
fn follower_that_waits_for_a_snapshot_does_not_replace_a_full_one() {
    let mut cluster = cluster(1);
    cluster.crash(SECOND);
    overwrite(&mut cluster, 50);
    cluster.fail_snapshots = true;
    cluster.start(SECOND);
    set_space(&mut cluster, &[THIRD], DiskSpace::Low);
    ticks(&mut cluster, 20);

    assert_disk_full(&mut cluster);
    must_delete(&mut cluster, "a");
}

#[test]
fn follower_that_is_far_behind_stays_suspended_when_another_store_fills() {
    let mut cluster = cluster(1);
    ticks(&mut cluster, 40);
    set_space(&mut cluster, &[THIRD], DiskSpace::Low);
    overwrite(&mut cluster, 50);
    set_space(&mut cluster, &[SECOND], DiskSpace::Low);
    must_delete(&mut cluster, "a");

    ticks(&mut cluster, 20);
    assert_eq!(cluster.value(THIRD, Cf::Default, "x").unwrap(), "old");
}
