//! In-memory pessimistic locks across leader changes, splits and merges.

use std::sync::Arc;

use raftstore::{
    lock_table::{LockPool, LockTable},
    store::{DiskSpace, Input, RequestKind},
    testing::{Cluster, Outcome, command, put},
};
use types::{Bytes, Cf, Modify, Region, RegionError, StoreId};

use crate::common::{config, for_each_seed, must_change_region, must_put, ticks};

const FIRST: StoreId = StoreId(1);
const SECOND: StoreId = StoreId(2);

#[test]
fn locks_follow_a_leader_transfer() {
    for_each_seed(|seed| {
        let mut test = Test::new(seed);
        test.start_transfer("k", SECOND);
        test.assert_keeps_locks(|test| test.is_led_elsewhere());
    });
}

#[test]
fn locks_follow_the_leaders_of_a_stopping_or_sick_store() {
    for_each_seed(|seed| {
        for input in [
            Input::DrainLeaders { stopping: Vec::new() },
            Input::AvoidLeaders(true),
            Input::DiskSpace(DiskSpace::None),
        ] {
            let mut test = Test::new(seed);
            test.cluster.stalled.insert(FIRST);
            test.cluster.input(FIRST, input);
            test.assert_keeps_locks(|test| test.is_led_elsewhere());
        }
    });
}

#[test]
fn flush_does_not_wait_for_the_leaders_disk() {
    let mut test = Test::new(1);
    test.start_transfer("k", SECOND);

    // Without ticks there are no elections, and the first store neither fsyncs nor applies.
    while test.cluster.deliver() || test.cluster.work(SECOND) || test.cluster.work(StoreId(3)) {}
    assert!(test.cluster.nodes[&SECOND].views.values().all(|view| view.is_leader()));
    assert_eq!(test.stored("k"), Some("locked".into()));
}

#[test]
fn locks_outlive_the_removal_of_their_leader() {
    for_each_seed(|seed| {
        let mut test = Test::new(seed);
        let leader = *test.region("k").peer_on(FIRST).unwrap();
        test.request("k", RequestKind::ConfChange { changes: vec![(None, leader)] });
        test.assert_keeps_locks(|test| test.is_led_elsewhere());
    });
}

#[test]
fn locks_follow_a_split() {
    for_each_seed(|seed| {
        let mut test = Test::new(seed);
        let region = test.region("k");
        let children = vec![test.cluster.split_child(&region, "m")];
        test.request("k", RequestKind::Split { children });
        test.assert_keeps_locks(|test| test.cluster.nodes[&FIRST].store.regions().count() == 2);
    });
}

#[test]
fn locks_of_both_regions_follow_a_merge() {
    for_each_seed(|seed| {
        let mut test = Test::new(seed);
        must_change_region(&mut test.cluster, "k", |cluster, region| RequestKind::Split {
            children: vec![cluster.split_child(region, "m")],
        });
        test.lead("z", SECOND);
        test.request("k", RequestKind::Merge { source: test.region("z") });
        test.assert_keeps_locks(|test| test.cluster.nodes[&FIRST].store.regions().count() == 1);
    });
}

/// tikv#11883: a leader must accept locks again after a failed transfer.
#[test]
fn failed_transfer_reopens_the_table() {
    let mut test = Test::new(1);
    test.cluster.isolated.insert(SECOND);
    test.start_transfer("k", SECOND);
    assert!(!test.try_lock("other"));

    ticks(&mut test.cluster, 20);
    assert!(test.try_lock("other"));

    // The flushed lock is now in the log, so it cannot change in memory.
    let table = test.table("k").unwrap();
    assert!(table.get(b"k").is_some() && !table.try_release(&[unlock("k")]) && !test.try_lock("k"));
}

/// The review of tikv#11577 describes this race and the next one.
#[test]
fn flush_does_not_overwrite_a_proposed_prewrite() {
    for_each_seed(|seed| {
        let mut test = Test::new(seed);
        let prewrite = test.prepare(vec![lock("k", "prewritten")]);
        test.request("k", prewrite);
        test.start_transfer("k", SECOND);

        ticks(&mut test.cluster, 5);
        assert_eq!(test.stored("k"), Some("prewritten".into()));
    });
}

#[test]
fn commit_that_a_flush_overtakes_is_rejected_and_keeps_its_lock() {
    for_each_seed(|seed| {
        let mut test = Test::new(seed);
        let commit = test.prepare(vec![put("k", "committed"), unlock("k")]);
        test.start_transfer("k", SECOND);
        let region = test.region("k");
        let token = test.cluster.request(FIRST, &region, commit);

        ticks(&mut test.cluster, 5);
        let outcome = &test.cluster.outcomes[&token];
        assert!(matches!(outcome, Outcome::Error(RegionError::NotLeader { .. })), "{outcome:?}");
        assert_eq!(test.stored("k"), Some("locked".into()));
    });
}

#[test]
fn deposed_leader_does_not_regain_its_locks() {
    for_each_seed(|seed| {
        let mut test = Test::new(seed);
        test.cluster.isolated.insert(FIRST);
        ticks(&mut test.cluster, 60);
        must_put(&mut test.cluster, "k", "newer");
        test.cluster.isolated.clear();
        test.lead("k", FIRST);

        assert!(test.table("k").unwrap().is_empty());
        let statistics = test.pool.statistics();
        assert_eq!((statistics.lost, statistics.bytes), (1, 0));
    });
}

/// Three stores. Initially, the first store leads the only region and has a lock on `k`.
struct Test {
    cluster: Cluster,
    pool: Arc<LockPool>,
}

impl Test {
    fn new(seed: u64) -> Test {
        let pool = Arc::new(LockPool::new(1 << 20, 1 << 20, |changes| command(&changes)));
        let mut test = Test { cluster: Cluster::new(seed, 3, 3, config()), pool };
        test.lead("k", FIRST);
        assert!(test.try_lock("k"));
        test
    }

    /// Takes new locks at every step until `is_done`, and checks that no granted lock is lost.
    fn assert_keeps_locks(&mut self, is_done: impl Fn(&Test) -> bool) {
        let mut granted = vec!["k".to_owned()];
        let mut steps = 0..5000;
        while !is_done(self) {
            let step = steps.next().expect("the change should complete");
            let keys = [format!("a{step}"), format!("z{step}")];
            granted.extend(keys.into_iter().filter(|key| self.try_lock(key)));
            self.step();
        }

        ticks(&mut self.cluster, 5);
        for key in granted {
            let in_memory = self.table(&key).unwrap().get(key.as_bytes());
            assert!(in_memory.or(self.stored(&key)).is_some(), "the lock on {key} was lost");
        }
        assert!(self.try_lock("a") && self.try_lock("z"), "the tables should be open again");
    }

    fn step(&mut self) {
        let stores = [1, 2, 3].map(StoreId);
        if !self.cluster.deliver() && !stores.iter().any(|store| self.cluster.work(*store)) {
            for store in stores {
                self.cluster.tick(store);
            }
        }
    }

    fn region(&self, key: &str) -> Region {
        self.cluster.leader_of(key.as_bytes()).unwrap().1
    }

    fn is_led_elsewhere(&self) -> bool {
        self.cluster.leader_of(b"k").is_some_and(|(leader, _)| leader != FIRST)
    }

    fn table(&self, key: &str) -> Option<Arc<LockTable>> {
        let (leader, region) = self.cluster.leader_of(key.as_bytes())?;
        self.cluster.nodes[&leader].views.get(&region.id)?.locks.clone()
    }

    fn stored(&self, key: &str) -> Option<Bytes> {
        self.cluster.value(SECOND, Cf::Lock, key)
    }

    fn try_lock(&self, key: &str) -> bool {
        self.table(key).is_some_and(|table| table.try_insert(&self.pool, &[lock(key, "locked")]))
    }

    /// Builds a write to `k`, as the storage layer does.
    fn prepare(&self, mut changes: Vec<Modify>) -> RequestKind {
        let replaced = self.table("k").unwrap().prepare_write(&mut changes);
        RequestKind::Write {
            first: "k".into(),
            last: "k".into(),
            command: command(&changes),
            term: None,
            unlogged_locks: replaced.unlogged,
            is_urgent: false,
        }
    }

    fn request(&mut self, key: &str, kind: RequestKind) {
        let (leader, region) = self.cluster.leader_of(key.as_bytes()).unwrap();
        self.cluster.request(leader, &region, kind);
    }

    fn start_transfer(&mut self, key: &str, store: StoreId) {
        let to = self.region(key).peer_on(store).unwrap().id;
        self.request(key, RequestKind::TransferLeader { to });
    }

    fn lead(&mut self, key: &str, store: StoreId) {
        must_put(&mut self.cluster, key, "value");
        ticks(&mut self.cluster, 5);
        self.start_transfer(key, store);
        ticks(&mut self.cluster, 5);
        assert_eq!(self.cluster.leader_of(key.as_bytes()).unwrap().0, store);
    }
}

fn lock(key: &str, record: &'static str) -> Modify {
    Modify::Put { cf: Cf::Lock, key: key.to_owned().into(), value: record.into() }
}

fn unlock(key: &'static str) -> Modify {
    Modify::Delete { cf: Cf::Lock, key: key.into() }
}
