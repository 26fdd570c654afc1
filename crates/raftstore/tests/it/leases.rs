//! Tests of the leases of hibernated leaders, in virtual time.
//!
//! A stale read needs an election and a write within the overlap, so it rarely reveals a lease that
//! is slightly too long. This checker inspects the voters instead, in every millisecond.

use std::{cell::RefCell, rc::Rc};

use raft::{MessageBody as RaftBody, ReadMode, RoleKind};
use raftstore::{
    StoreConfig, StoreMessage,
    message::MessageBody,
    store::{Input, RequestKind},
    testing::{Cluster, Outcome, TICK},
};
use runtime::Rng;
use types::{PeerRole, Region, StoreId, marks::set_mutant};

use crate::common::{must_change_region, must_put, set_role};

fn config() -> StoreConfig {
    let mut config = StoreConfig::new(StoreId(0));
    config.core.read_mode = ReadMode::Lease { ticks: 7, drift_percent: 0 };
    config
}

/// A hibernated region with three voters and a learner. A second region keeps the pings going.
struct Scenario {
    cluster: Cluster,
    region: Region,
    leader: StoreId,
    followers: [StoreId; 2],
    messages: Rc<RefCell<Vec<StoreMessage>>>,
    violations: u64,
}

impl Scenario {
    fn new(seed: u64) -> Scenario {
        // A leader that misses its followers must stay hibernated, or it would hide the faults.
        let config = StoreConfig { hibernate_ticks: 1, down_ticks: 1_000, ..config() };
        let mut cluster = Cluster::new(seed, 4, 4, config);
        let messages = Rc::new(RefCell::new(Vec::new()));
        let recorded = messages.clone();
        cluster.add_filter(move |message, _| {
            recorded.borrow_mut().push(message.clone());
            false
        });

        must_put(&mut cluster, "a", "1");
        let (leader, _) = cluster.leader_of(b"a").unwrap();
        let [learner, followers @ ..] = [0, 1, 2].map(|n| StoreId((leader.0 + n) % 4 + 1));
        set_role(&mut cluster, "a", learner, Some(PeerRole::Learner));
        let mut regions = must_change_region(&mut cluster, "a", |cluster, region| {
            RequestKind::Split { children: vec![cluster.split_child(region, "m")] }
        });

        let region = regions.remove(0);
        let mut scenario = Scenario { cluster, region, leader, followers, messages, violations: 0 };
        scenario.run(30);
        assert!(scenario.has_lease(), "{}", scenario.cluster.describe());
        scenario
    }

    fn has_lease(&self) -> bool {
        self.cluster.nodes[&self.leader].has_lease(self.region.id)
    }

    fn run(&mut self, ticks: u64) {
        for _ in 0..ticks * TICK {
            self.cluster.advance_millisecond();
            self.check();
        }
    }

    /// Counts the leases that coexist with a later leader, or with a quorum that could elect one.
    fn check(&mut self) {
        let nodes = &self.cluster.nodes;
        let id = self.region.id;
        for (store, node) in nodes {
            let Some(status) = node.store.raft_status(id) else { continue };
            let serves_reads =
                node.has_lease(id) || (status.has_lease && !self.cluster.paused.contains(store));
            if !serves_reads {
                continue;
            }

            let mut others = nodes.values().filter_map(|other| other.store.raft_status(id));
            let is_replaced = others.any(|it| it.role == RoleKind::Leader && it.term > status.term);
            let may_vote = |store| nodes.get(&store).is_some_and(|node| node.store.may_vote(id));
            let is_replaceable = node.views[&id].region.has_quorum(|peer| may_vote(peer.store_id));
            self.violations += u64::from(is_replaced || is_replaceable);
        }
    }

    fn drop_region_messages(&mut self) {
        let id = self.region.id;
        self.cluster.add_filter(move |message, _| message.region_id == id);
    }

    /// Delivers all earlier messages of one kind again.
    fn replay(&mut self, is_wanted: fn(&StoreMessage) -> bool) {
        for message in self.messages.take().into_iter().filter(is_wanted) {
            self.cluster.input(message.to.store_id, Input::Message(Box::new(message)));
            self.check();
        }
    }

    fn wake_followers_unnoticed(&mut self) {
        self.drop_region_messages();
        for follower in self.followers {
            self.cluster.get(follower, &self.region, "a", true);
        }
        self.run(20);
    }

    fn lose_withdrawals(&mut self) {
        self.cluster.add_filter(|message, _| {
            matches!(&message.body, MessageBody::Renew(ping) if !ping.pledges.is_empty())
        });
        self.wake_followers_unnoticed();
    }

    fn repeat_old_pings(&mut self) {
        self.wake_followers_unnoticed();
        self.replay(is_ping);
    }

    fn cut_leader_from_voters_one_way(&mut self) {
        let Scenario { leader, followers, .. } = *self;
        self.drop_region_messages();
        self.cluster.add_filter(move |message, _| {
            message.from.store_id == leader && followers.contains(&message.to.store_id)
        });
        self.run(20);
    }

    /// Loses exactly as many pings after the restart as the previous process has sent.
    fn restart_followers(&mut self) {
        self.drop_region_messages();
        for follower in self.followers {
            let route = (follower, self.leader);
            let is_counted =
                move |it: &StoreMessage| is_ping(it) && (it.from.store_id, it.to.store_id) == route;
            let mut lost = 0..self.messages.borrow().iter().filter(|it| is_counted(it)).count();
            self.cluster.add_filter(move |message, _| is_counted(message) && lost.next().is_some());
            self.cluster.crash(follower);
            self.cluster.start(follower);
        }
        self.run(120);
    }

    fn wake_isolated_leader(&mut self) {
        self.cluster.isolated.insert(self.leader);
        self.run(20);
        self.resume(self.leader);
        self.cluster.put(self.leader, &self.region, "a", "2");
        self.run(5);
    }

    fn wake_paused_leader(&mut self) {
        self.cluster.paused.insert(self.leader);
        self.wake_isolated_leader();
    }

    fn resume(&mut self, store: StoreId) {
        if self.cluster.paused.remove(&store) {
            self.cluster.input(store, Input::TicksMissed);
        }
    }

    fn restart_with_timeout(&mut self, store: StoreId, election_ticks: u32) {
        self.cluster.config.set_timing(raftstore::TICK, election_ticks / 4, election_ticks);
        self.cluster.crash(store);
        self.cluster.start(store);
    }

    /// Restarts `stores` with another election timeout, and returns the leadership to `self.leader`.
    fn change_timeout(&mut self, stores: &[StoreId], election_ticks: u32) {
        for store in stores {
            self.restart_with_timeout(*store, election_ticks);
        }
        self.run(250);

        let (current, _) = self.cluster.leader_of(b"a").unwrap();
        let to = self.region.peer_on(self.leader).unwrap().id;
        self.cluster.request(current, &self.region, RequestKind::TransferLeader { to });
        self.run(30);
    }

    fn isolate_leader_with_longer_timeout(&mut self) {
        self.change_timeout(&[self.leader], 50);
        assert!(self.has_lease());
        self.cluster.isolated.insert(self.leader);
        self.run(60);
    }

    fn restart_followers_with_shorter_timeout(&mut self) {
        self.change_timeout(&[1, 2, 3, 4].map(StoreId), 50);
        self.cluster.isolated.insert(self.leader);

        // The second restart must still know the first process's promise.
        for election_ticks in [8, 3] {
            for follower in self.followers {
                self.restart_with_timeout(follower, election_ticks);
            }
            self.run(10);
        }
        assert!(self.has_lease(), "equal long timeouts should give a long lease");
        self.run(60);
    }

    fn delay_transfer(&mut self) {
        self.cluster.add_filter(|message, _| is_timeout_now(message));
        let to = self.region.peer_on(self.followers[0]).unwrap().id;
        self.cluster.request(self.leader, &self.region, RequestKind::TransferLeader { to });
        self.run(30);

        self.cluster.isolated.insert(self.leader);
        self.replay(is_timeout_now);
        self.run(10);
    }
}

fn is_ping(message: &StoreMessage) -> bool {
    matches!(message.body, MessageBody::Renew(_))
}

fn is_timeout_now(message: &StoreMessage) -> bool {
    matches!(&message.body, MessageBody::Raft { message, .. } if message.body == RaftBody::TimeoutNow)
}

#[test]
fn each_rule_is_necessary_and_sufficient() {
    let rules = [
        ("woken_follower_keeps_pledge", Scenario::wake_followers_unnoticed as fn(&mut Scenario)),
        ("woken_follower_forgets_pings", Scenario::wake_followers_unnoticed),
        ("lost_ping_keeps_pledges", Scenario::lose_withdrawals),
        ("late_ping_adds_pledges", Scenario::repeat_old_pings),
        ("lease_starts_when_ping_returns", Scenario::cut_leader_from_voters_one_way),
        ("learner_pledge_counts", Scenario::cut_leader_from_voters_one_way),
        ("restart_reuses_ping_numbers", Scenario::restart_followers),
        ("lease_does_not_age_in_hibernation", Scenario::wake_isolated_leader),
        ("paused_leader_resumes_lease", Scenario::wake_paused_leader),
        ("pledges_outlast_transfer", Scenario::delay_transfer),
        ("lease_ignores_shorter_promise", Scenario::isolate_leader_with_longer_timeout),
        ("restart_forgets_promise", Scenario::restart_followers_with_shorter_timeout),
    ];
    for (mutant, fault) in rules {
        let is_violated = |seed| {
            let mut scenario = Scenario::new(seed);
            fault(&mut scenario);
            scenario.violations > 0
        };
        set_mutant(Some(mutant));
        assert!((1..=5).any(is_violated), "{mutant} was not caught");
        set_mutant(None);
        assert!(!(1..=5).any(is_violated), "the fault for {mutant} breaks the lease");
    }
}

#[test]
fn leases_hold_under_random_faults() {
    for seed in 0..30 {
        let mut rng = Rng::new(seed);
        let mut scenario = Scenario::new(seed);
        for _ in 0..100 {
            let store = StoreId(rng.range(1..=4));
            let Scenario { cluster, region, .. } = &mut scenario;
            match rng.range(0..10) {
                0 => cluster.add_filter(move |it, _| it.to.store_id == store && !is_ping(it)),
                1 => {
                    cluster.add_filter(move |it, rng| it.from.store_id == store && rng.chance(0.7))
                }
                2 => cluster.delays = 1..=rng.range(1..10 * TICK),
                3 => scenario.restart_with_timeout(store, [3, 8, 8, 20][rng.range(0..4) as usize]),
                4 => drop(cluster.get(store, region, "a", true)),
                5 => drop(cluster.put(store, region, "a", "2")),
                6 => {
                    let to = region.peers[rng.range(0..4) as usize].id;
                    cluster.request(store, region, RequestKind::TransferLeader { to });
                }
                7 => drop(cluster.paused.insert(store)),
                _ => {
                    cluster.clear_filters();
                    cluster.delays = 1..=5;
                }
            }
            scenario.run(rng.range(0..12));
            scenario.resume(store);
        }
        assert_eq!(scenario.violations, 0, "seed {seed}");
    }
}

#[test]
fn lease_has_no_gap_across_writes_and_a_failed_follower() {
    let mut scenario = Scenario::new(1);
    for tick in 0..100 {
        if tick % 11 == 10 {
            scenario.cluster.put(scenario.leader, &scenario.region, "a", "2");
        }
        if tick == 60 {
            scenario.cluster.crash(scenario.followers[0]);
        }
        for _ in 0..TICK {
            scenario.cluster.advance_millisecond();
            assert!(scenario.has_lease(), "tick {tick}");
        }
    }
}

#[test]
fn expired_promise_does_not_delay_later_restarts() {
    let mut scenario = Scenario::new(1);
    let [follower, _] = scenario.followers;
    scenario.change_timeout(&[follower], 1_000);
    scenario.change_timeout(&[follower], 8);

    scenario.cluster.isolated.insert(follower);
    let unsynced = scenario.cluster.nodes[&follower].engine.unsynced();
    scenario.cluster.crash_keeping(follower, unsynced);
    scenario.cluster.start(follower);
    scenario.run(9);
    assert!(scenario.cluster.nodes[&follower].store.may_vote(scenario.region.id));
}

#[test]
fn leader_with_slow_heartbeats_keeps_followers_with_a_short_timeout() {
    let mut scenario = Scenario::new(1);
    let Scenario { leader, followers, .. } = scenario;
    scenario.cluster.config.hibernate_ticks = 0;
    scenario.change_timeout(&followers, 3);
    scenario.change_timeout(&[leader], 100);
    for tick in 0..100 {
        scenario.run(1);
        assert_eq!(scenario.cluster.leader_of(b"a").unwrap().0, leader, "tick {tick}");
    }
}

#[test]
fn messages_per_request_stay_low_with_ten_thousand_regions() {
    let mut cluster = Cluster::new(1, 3, 3, config());
    cluster.checks_invariants = false;
    let keys: Vec<String> = (0..10_000).map(|number| format!("k{number:04}")).collect();
    for chunk in keys.rchunks(200) {
        must_change_region(&mut cluster, "a", |cluster, region| RequestKind::Split {
            children: chunk.iter().map(|key| cluster.split_child(region, key)).collect(),
        });
    }
    for _ in 0..40 * TICK {
        cluster.advance_millisecond();
    }

    let views = cluster.nodes.values().flat_map(|node| node.views.values());
    let leaders: Vec<_> = views.filter(|view| view.is_leader()).cloned().collect();
    assert_eq!(leaders.len(), 10_001);

    // Twenty ticks are two seconds of real time. The count includes the hibernation afterwards.
    let mut messages_per_request = |per_second: u64, is_put: bool| {
        let before = cluster.sent;
        for _ in 0..20 * TICK {
            for _ in 0..per_second / (10 * TICK) {
                let view = &leaders[cluster.rng().range(0..10_001) as usize];
                let store = view.leader.unwrap().store_id;
                let key = format!("{}a", view.region.range.start.escape_ascii());
                if is_put {
                    cluster.put(store, &view.region, &key, "1");
                } else if !cluster.nodes[&store].has_lease(view.region.id) {
                    cluster.get(store, &view.region, &key, false);
                }
            }
            cluster.advance_millisecond();
        }
        for _ in 0..10 * TICK {
            cluster.advance_millisecond();
        }
        (cluster.sent - before) as f64 / (2 * per_second) as f64
    };

    for (per_second, is_put, limit) in
        [(500, true, 4.5), (10_000, true, 4.5), (50_000, false, 0.01)]
    {
        let messages = messages_per_request(per_second, is_put);
        println!("{per_second} requests per second: {messages} messages each");
        assert!(messages <= limit);
    }
    let written = cluster.outcomes.values().filter(|it| matches!(it, Outcome::Written(_)));
    assert_eq!(written.count(), 21_000);
}
