//! Reads on replicas that are catching up, are distant, or share a stalled applier.

use raftstore::{message::MessageBody, store::Input, testing::TICK};
use types::{Bytes, PeerRole, RegionError};

use super::*;
use crate::common::set_role;

/// Starts a follower read of "a" on the third store.
fn start_read(cluster: &mut Cluster) -> Token {
    let (_, region) = cluster.leader_of(b"a").unwrap();
    cluster.get(THIRD, &region, "a", true)
}

/// Returns the value that a follower read gets within `ticks_max`, or `None` if it is redirected.
fn read_within(cluster: &mut Cluster, ticks_max: u32) -> Option<Bytes> {
    let token = start_read(cluster);
    cluster.run_until(ticks_max, "the read ends", |cluster| cluster.outcomes.contains_key(&token));
    match &cluster.outcomes[&token] {
        Outcome::Read(Some(value)) => Some(value.clone()),
        Outcome::Error(RegionError::NotLeader { leader: Some(_), .. }) => None,
        other => panic!("unexpected outcome: {other:?}"),
    }
}

#[test]
fn lagging_replica_redirects_reads_until_it_has_caught_up() {
    for (is_learner, lacks_entries) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let mut cluster = cluster(1);
        if is_learner {
            set_role(&mut cluster, "a", THIRD, Some(PeerRole::Learner));
        }
        cluster.stalled.insert(THIRD);
        cluster.add_filter(move |sent, _| {
            let MessageBody::Raft { message, .. } = &sent.body else { return false };
            let is_append = matches!(message.body, raft::MessageBody::Append { .. });
            lacks_entries && is_append && sent.to.store_id == THIRD
        });
        must_put(&mut cluster, "a", "new");
        assert_eq!(read_within(&mut cluster, 10), None);
        assert_eq!(read_within(&mut cluster, 1), None);

        cluster.stalled.clear();
        cluster.clear_filters();
        converge(&mut cluster);
        assert_eq!(read_within(&mut cluster, 1).unwrap(), "new");
    }
}

#[test]
fn replica_redirects_reads_while_it_awaits_and_installs_a_snapshot() {
    let mut cluster = cluster(1);
    cluster.crash(THIRD);
    overwrite(&mut cluster, 80);
    cluster.slow_receivers.insert(THIRD);
    cluster.range_jobs_paused.insert(THIRD);
    cluster.start(THIRD);
    ticks(&mut cluster, 20);
    assert_eq!(read_within(&mut cluster, 1), None);

    cluster.end_slow_snapshots();
    ticks(&mut cluster, 5);
    assert_eq!(read_within(&mut cluster, 1), None);

    cluster.range_jobs_paused.clear();
    converge(&mut cluster);
    assert!(read_within(&mut cluster, 1).is_some());
}

#[test]
fn distant_replica_serves_reads_although_it_avoids_leaders() {
    let mut cluster = cluster(1);
    cluster.input(THIRD, Input::AvoidLeaders(true));
    cluster.delays = TICK..=TICK;
    cluster.advance_millisecond();

    let token = start_read(&mut cluster);
    for _ in 0..8 * TICK {
        cluster.advance_millisecond();
    }
    assert_eq!(cluster.outcomes[&token], Outcome::Read(Some("old".into())));
}

#[test]
fn new_leader_with_a_stalled_applier_waits_only_for_writes_of_the_region() {
    let mut cluster = cluster(1);
    cluster.stalled.extend([SECOND, THIRD]);
    must_put(&mut cluster, "x", "new");

    let [idle, written] = ["a", "x"].map(|key| {
        move_leader(&mut cluster, key, SECOND);
        let (_, region) = cluster.leader_of(key.as_bytes()).unwrap();
        cluster.get(SECOND, &region, key, false)
    });
    ticks(&mut cluster, 3);
    assert_eq!(cluster.outcomes[&idle], Outcome::Read(Some("old".into())));
    assert_eq!(read_within(&mut cluster, 1).unwrap(), "old");
    assert!(!cluster.outcomes.contains_key(&written));

    cluster.stalled.clear();
    assert_eq!(outcome(&mut cluster, written), Some(Outcome::Read(Some("new".into()))));
}

#[test]
fn slow_disk_of_a_lagging_replica_hardly_delays_its_redirect() {
    let mut cluster = cluster(1);
    cluster.stalled.insert(THIRD);
    cluster.log_sync_paused.insert(THIRD);
    must_put(&mut cluster, "a", "new");
    ticks(&mut cluster, 30);
    cluster.log_sync_paused.clear();
    ticks(&mut cluster, 1);
    assert_eq!(read_within(&mut cluster, 25), None);
}
