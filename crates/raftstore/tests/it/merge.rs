//! Region merge scenarios, including the bugs that TiKV and CockroachDB have had in their merges.
//!
//! Most scenarios start from a [`Pair`] of adjacent regions whose leaders are on different stores.

mod basic;
mod crashes;
mod decision;
mod events;
mod leftovers;
mod reads;
mod recovery;
mod snapshots;

use std::ops::{Deref, DerefMut};

use raftstore::{
    MergeState, StoreConfig,
    store::{RequestKind, Token},
    testing::{Cluster, Outcome},
};
use types::{Cf, PeerRole, Region, RegionError, RegionId, StoreId};

use crate::common::{
    config, converge, for_each_seed, member, must_change_region, must_get, must_put, set_role,
    ticks,
};

/// The store that leads the target.
const FIRST: StoreId = StoreId(1);
/// The store that leads the source, unless the regions have a single replica.
const SECOND: StoreId = StoreId(2);
/// A store that leads neither region.
const THIRD: StoreId = StoreId(3);
/// A store without replicas, if the regions have three.
const SPARE: StoreId = StoreId(4);

/// Returns a configuration whose sources wait for acknowledgements for longer than any scenario.
fn long_pause() -> StoreConfig {
    StoreConfig { merge_pause_ticks: 10_000, ..config() }
}

/// A cluster with two regions that meet at the key `m`. The target has the key `a` and the source
/// has the key `x`, both with the value `old`.
struct Pair {
    cluster: Cluster,
    /// The left region before the merge.
    target: Region,
    /// The right region before the merge.
    source: Region,
}

impl Deref for Pair {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl DerefMut for Pair {
    fn deref_mut(&mut self) -> &mut Cluster {
        &mut self.cluster
    }
}

// Setup and inspection.
impl Pair {
    fn new(seed: u64) -> Pair {
        Pair::with(seed, 3, config())
    }

    /// Creates the regions on the first `replicas` stores. One more store stays empty.
    fn with(seed: u64, replicas: u64, config: StoreConfig) -> Pair {
        let cluster = Cluster::new(seed, replicas + 1, replicas, config);
        let mut pair = Pair { cluster, target: Region::default(), source: Region::default() };
        (pair.target, pair.source) = pair.split("m");
        converge(&mut pair);
        pair.lead("a", FIRST);
        pair.lead("x", StoreId(replicas.min(2)));
        must_put(&mut pair, "a", "old");
        must_put(&mut pair, "x", "old");
        converge(&mut pair);
        pair
    }

    /// Returns the leader's state of the region that contains `key`.
    fn region(&self, key: &str) -> Region {
        self.leader_of(key.as_bytes()).unwrap().1
    }

    fn has_peer(&self, store: StoreId, region: RegionId) -> bool {
        self.nodes[&store].store.peers().any(|(id, _)| id == region)
    }

    fn status(&self, store: StoreId, region: RegionId) -> raft::Status {
        self.nodes[&store].store.raft_status(region).unwrap()
    }

    fn is_merging(&self, store: StoreId) -> bool {
        self.nodes[&store].store.merge_state(self.target.id).is_some()
    }

    fn is_sealed(&self, store: StoreId) -> bool {
        self.nodes[&store].store.merge_state(self.source.id).is_some_and(MergeState::is_sealed)
    }

    /// Returns whether the store's replica of the target contains the source's start key.
    fn is_merged(&self, store: StoreId) -> bool {
        let mut regions = self.nodes[&store].store.regions();
        regions.any(|it| it.id == self.target.id && it.range.contains(&self.source.range.start))
    }

    /// Returns whether any running store has a merge state.
    fn has_pending_merge(&self) -> bool {
        self.nodes.values().any(|node| {
            node.store.peers().any(|(region, _)| node.store.merge_state(region).is_some())
        })
    }

    /// Returns the value of `key` in a store's engine.
    fn stored(&self, store: StoreId, key: &str) -> Option<String> {
        self.value(store, Cf::Default, key).map(|value| String::from_utf8(value.to_vec()).unwrap())
    }
}

// Running the cluster.
impl Pair {
    /// Delivers one message or runs one background job. Ticks every store if there is neither.
    fn step(&mut self) {
        let stores: Vec<StoreId> = self.nodes.keys().copied().collect();
        let prefers_message = self.rng().chance(0.5);
        let has_progressed = (prefers_message && self.deliver())
            || stores.iter().any(|store| self.work(*store))
            || self.deliver();
        if !has_progressed {
            for store in stores {
                self.tick(store);
            }
        }
    }

    /// Runs the cluster, and stops at the first step after which `done` returns true.
    #[track_caller]
    fn until(&mut self, condition: &str, done: impl Fn(&Pair) -> bool) {
        for _ in 0..5000 {
            if done(self) {
                return;
            }
            self.step();
        }
        panic!("timed out waiting until {condition}\n{}", self.describe());
    }

    #[track_caller]
    fn outcome(&mut self, token: Token) -> Outcome {
        self.until("the request completes", |pair| pair.outcomes.contains_key(&token));
        self.outcomes[&token].clone()
    }

    /// Waits for a request that must fail, and returns its error.
    #[track_caller]
    fn error(&mut self, token: Token) -> RegionError {
        match self.outcome(token) {
            Outcome::Error(error) => error,
            outcome => panic!("expected an error, got {outcome:?}"),
        }
    }

    /// Drops all messages to the replica of `region` on `store`, until the filters are cleared.
    fn block(&mut self, region: RegionId, store: StoreId) {
        self.add_filter(move |message, _| {
            message.region_id == region && message.to.store_id == store
        });
    }

    /// Splits the region that contains `key` at that key. Returns both parts.
    fn split(&mut self, key: &str) -> (Region, Region) {
        let parts = must_change_region(self, key, |cluster, region| RequestKind::Split {
            children: vec![cluster.split_child(region, key)],
        });
        (parts[0].clone(), parts[1].clone())
    }

    /// Moves the leader of the region that contains `key` to `store`.
    fn lead(&mut self, key: &str, store: StoreId) {
        self.run_until(200, "the leader has moved", |cluster| {
            let Some((leader, region)) = cluster.leader_of(key.as_bytes()) else { return false };
            if leader != store {
                let to = region.peer_on(store).unwrap().id;
                cluster.request(leader, &region, RequestKind::TransferLeader { to });
            }
            leader == store
        });
    }

    /// Adds a learner on [`SPARE`] to the region that contains `key`.
    fn add_learner(&mut self, key: &str) {
        let learner = member(self.new_id(), SPARE.0, PeerRole::Learner);
        must_change_region(self, key, |_, _| RequestKind::ConfChange {
            changes: vec![(Some(PeerRole::Learner), learner)],
        });
    }

    /// Removes the peer on `store` from the region that contains `key`. Returns the new region.
    fn remove_peer(&mut self, key: &str, store: StoreId) -> Region {
        set_role(self, key, store, None)
    }

    /// Writes to `key` until its region's leader has truncated the entries that `store` lacks.
    fn compact_past(&mut self, key: &str, store: StoreId) {
        let (leader, region) = self.leader_of(key.as_bytes()).unwrap();
        let next = self.status(store, region.id).last_index + 1;
        let is_truncated = (0..200).any(|_| {
            must_put(self, key, "filler");
            next + 1 < self.status(leader, region.id).first_index
        });
        assert!(is_truncated, "{}", self.describe());
    }
}

// The stages of a merge.
impl Pair {
    /// Asks the target's leader to absorb the source.
    fn request_merge(&mut self) -> Token {
        let (leader, _) = self.leader_of(&self.target.range.start).unwrap();
        let kind = RequestKind::Merge { source: self.source.clone() };
        self.cluster.request(leader, &self.target, kind)
    }

    /// Starts the merge, and stops when the target's leader has applied `Begin`.
    #[track_caller]
    fn begin(&mut self) {
        let token = self.request_merge();
        let outcome = self.outcome(token);
        assert!(matches!(outcome, Outcome::Changed(_)), "{outcome:?}");
    }

    /// Starts the merge, and stops when the source's leader has proposed `Seal` but no other store
    /// has received it.
    fn propose_seal(&mut self) {
        let last = self.status(SECOND, self.source.id).last_index;
        self.begin();
        self.until("Seal is proposed", |it| last < it.status(SECOND, it.source.id).last_index);
    }

    /// Seals the source on all stores but [`FIRST`], so the target's leader cannot commit yet.
    fn seal_without_target_leader(&mut self) {
        self.propose_seal();
        self.block(self.source.id, FIRST);
        self.until("the source is sealed", |pair| pair.is_sealed(SECOND) && pair.is_sealed(THIRD));
    }

    /// Commits the merge on all stores but [`THIRD`], whose target replica receives no messages.
    fn commit_without_third(&mut self) {
        self.propose_seal();
        self.block(self.target.id, THIRD);
        self.until("the third store is sealed", |pair| pair.is_sealed(THIRD));
        self.until("a quorum has merged", |pair| pair.is_merged(FIRST) && pair.is_merged(SECOND));
    }

    /// Runs the cluster until no merge is pending and all replicas agree.
    #[track_caller]
    fn settle(&mut self) {
        self.run_until(300, "no merge is pending", |cluster| {
            let mut stores = cluster.nodes.values().map(|node| &node.store);
            stores.all(|store| store.peers().all(|(region, _)| store.merge_state(region).is_none()))
        });
        converge(self);
        assert!(!self.has_pending_merge(), "{}", self.describe());
    }

    /// Waits for the merge to succeed on every store. The source's key must have the value `x`.
    #[track_caller]
    fn expect_merged(&mut self, x: &str) {
        self.settle();
        for store in self.target.peers.iter().map(|peer| peer.store_id) {
            let is_done = self.is_merged(store) && !self.has_peer(store, self.source.id);
            assert!(is_done, "store {store} has not merged\n{}", self.describe());
            assert_eq!(self.stored(store, "a").as_deref(), Some("old"), "store {store}");
            assert_eq!(self.stored(store, "x").as_deref(), Some(x), "store {store}");
        }
    }

    /// Waits for the merge to be cancelled on every store.
    #[track_caller]
    fn expect_cancelled(&mut self) {
        self.settle();
        assert_eq!(self.region("a"), self.target);
        self.expect_service();
    }

    /// Waits for a merge with any outcome to end, after faults have been healed.
    #[track_caller]
    fn expect_either_outcome(&mut self) {
        // A new leader may still commit a `Begin` that no store has applied.
        must_put(self, "b", "new");
        ticks(self, 3);
        self.settle();
        self.expect_service();
    }

    /// Checks that the keys of both regions have their old values and accept writes.
    #[track_caller]
    fn expect_service(&mut self) {
        for (old, new) in [("a", "b"), ("x", "y")] {
            assert_eq!(must_get(self, old).as_deref(), Some("old"));
            must_put(self, new, "new");
        }
    }
}
