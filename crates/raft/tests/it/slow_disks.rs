//! Groups whose fsyncs take longer than the election timeout.

use raft::{ConfState, Config, ReadMode, testing::Group};

/// A group on disks that fsync continuously, out of phase with each other.
struct SlowGroup {
    group: Group,
    disks: Vec<Disk>,
    now: u64,
}

struct Disk {
    fsync_ticks: u64,
    /// The numbers of Readies that the running fsync and the next one cover.
    syncing: usize,
    queued: usize,
}

impl SlowGroup {
    fn new(fsync_ticks: &[u64]) -> SlowGroup {
        let read_mode = ReadMode::Lease { ticks: 7, drift_percent: 10 };
        let conf = ConfState::of_voters(1..=fsync_ticks.len() as u64);
        let group = Group::new(&conf, |id| Config { read_mode, ..Config::new(id) });
        let disk = |&fsync_ticks| Disk { fsync_ticks, syncing: 0, queued: 0 };
        SlowGroup { group, disks: fsync_ticks.iter().map(disk).collect(), now: 0 }
    }

    /// Advances time by one tick, in which the leader receives a write.
    fn tick(&mut self) {
        self.now += 1;
        for (id, disk) in (1..).zip(&mut self.disks) {
            let Some(node) = &mut self.group.machine(id).node else { continue };
            node.tick();
            let _ = node.propose("write".into());
            if (self.now + 11 * id).is_multiple_of(disk.fsync_ticks) {
                for _ in 0..disk.syncing {
                    self.group.persist_one(id);
                }
                disk.syncing = std::mem::take(&mut disk.queued);
            }
        }

        loop {
            for (id, disk) in (1..).zip(&mut self.disks) {
                disk.queued += std::iter::from_fn(|| self.group.take_ready(id)).count();
                self.group.apply(id);
            }
            if self.group.deliver(&[]) == 0 {
                return;
            }
        }
    }

    /// Allows 45 s for an election, and returns a leader that then keeps its lease and commits.
    fn stable_leader(&mut self) -> u64 {
        for _ in 0..450 {
            self.tick();
        }

        let leader = self.group.leader().expect("a leader should be elected");
        let applied = self.group.machine(leader).applied;
        for _ in 0..200 {
            self.tick();
            assert!(self.group.node(leader).status().has_lease, "tick {}", self.now);
        }
        assert!(self.group.machine(leader).applied > applied + 100);
        leader
    }
}

#[test]
fn slow_quorum_elects_keeps_and_replaces_a_leader() {
    for disks in [&[5; 3][..], &[10; 3], &[30; 3], &[30; 5], &[1, 30, 30], &[1, 1, 30, 30, 30]] {
        println!("fsync ticks: {disks:?}");
        let mut slow = SlowGroup::new(disks);
        let leader = slow.stable_leader();
        slow.group.crash(leader);
        slow.stable_leader();
    }
}

#[test]
fn leader_moves_on_request_or_for_faster_followers() {
    let mut slow = SlowGroup::new(&[30; 3]);
    let leader = slow.stable_leader();
    let target = leader % 3 + 1;
    slow.group.node(leader).transfer_leader(target).unwrap();
    assert_eq!(slow.stable_leader(), target);

    for (id, disk) in (1..).zip(&mut slow.disks) {
        disk.fsync_ticks = if id == target { 30 } else { 1 };
    }
    assert_ne!(slow.stable_leader(), target);
}

#[test]
fn crashed_transferee_blocks_writes_for_one_election_timeout() {
    let mut slow = SlowGroup::new(&[30; 3]);
    let leader = slow.stable_leader();
    let target = leader % 3 + 1;
    slow.group.node(leader).transfer_leader(target).unwrap();
    let is_blocked = (0..100).any(|_| {
        slow.tick();
        slow.group.node(leader).propose("write".into()).is_err()
    });
    assert!(is_blocked);

    slow.group.crash(target);
    for _ in 0..Config::new(leader).election_ticks {
        slow.tick();
    }
    slow.group.node(leader).propose("write".into()).unwrap();
}

#[test]
fn slow_followers_do_not_excuse_a_stalled_leader_for_long() {
    let mut slow = SlowGroup::new(&[30; 3]);
    let leader = slow.stable_leader();
    slow.disks[leader as usize - 1].fsync_ticks = u64::MAX;
    for _ in 0..80 {
        slow.tick();
    }
    assert_ne!(slow.group.leader(), Some(leader));
}

#[test]
fn follower_outage_before_hibernation_does_not_excuse_a_stalled_leader() {
    let mut slow = SlowGroup::new(&[1; 3]);
    let leader = slow.stable_leader();
    let follower = leader % 3 + 1;
    slow.group.crash(follower);
    slow.disks[follower as usize - 1] = Disk { fsync_ticks: 1, syncing: 0, queued: 0 };
    for _ in 0..50 {
        slow.tick();
    }

    // The follower catches up, and the leader gets no tick before its next write.
    let group = &mut slow.group;
    group.start(follower);
    group.node(leader).propose("write".into()).unwrap();
    for _ in 0..Config::new(leader).heartbeat_ticks {
        group.node(leader).tick();
    }
    group.stabilize(&[]);
    assert_eq!(group.node(follower).last_index(), group.node(leader).last_index());

    group.machine(leader).is_stalled = true;
    group.node(leader).propose("write".into()).unwrap();
    for _ in 0..3 * Config::new(leader).election_ticks {
        group.stabilize(&[]);
        group.node(leader).tick();
    }
    assert_eq!(group.leader(), None);
}
