//! The test harness for projects 2B, 2C and 3B of the TinyKV course: a cluster, a mock scheduler
//! and clients.
//!
//! Tests run in virtual time and are deterministic for a given seed. The course's threads are
//! replaced by state machines that are stepped once per millisecond. `client.rs` has the clients,
//! `operators.rs` has network faults, conf changes and splits, and `generic.rs` combines them.
//!
//! The harness differs from the course in these ways:
//!
//! - A new voter joins as a learner, because a majority of voters without data would stall the
//!   group. A repeated request promotes the learner once it no longer needs a snapshot. The mock
//!   scheduler repeats the request every 100 ms.
//! - A restart simulates a power loss, so any write that was not fsynced may be lost.
//! - Reads use ReadIndex instead of going through the log. Clients cannot observe the difference.
//! - A client looks up the leader again and retries after 500 ms without a response. Retries are
//!   safe because the client's writes are idempotent.
//! - The 5 s timeout for a conf change starts when the network heals, because a partitioned
//!   two-peer group cannot make progress. The course's 5 s timeout for client requests is likewise
//!   suspended while network faults are active.
//! - Messages take 3 to 15 ms and clients pause between operations, so that even a debug build runs
//!   faster than real time.
//! - The final check requires a client's stored values to equal exactly the values that the client
//!   wrote. The course only requires each value to appear once.

pub(crate) mod client;
pub(crate) mod generic;
pub(crate) mod operators;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use raftstore::{
    StoreConfig,
    store::{RequestKind, Token},
    testing::{Cluster, Outcome, TICK},
};
use types::{Bytes, Cf, Modify, Peer, PeerId, PeerRole, Region, RegionId, StoreId};

use client::{Operation, Request, Response};
use operators::Splitter;

/// The minimum election timeout in ticks.
const ELECTION_TICKS: u32 = 10;
/// The minimum election timeout in milliseconds.
pub(crate) const ELECTION: u64 = ELECTION_TICKS as u64 * TICK;
/// One second in milliseconds.
pub(crate) const SECOND: u64 = 1000;
/// The range of message delays in milliseconds. The delays limit the traffic, so that a debug build
/// simulates five seconds in less than a second.
const DELAYS: RangeInclusive<u64> = 3..=15;
/// The time in milliseconds after which a wait fails the test.
pub(crate) const WAIT_TIMEOUT: u64 = 5 * SECOND;

/// The settings that the course's tests override.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Settings {
    /// The number of applied entries at which the log is compacted.
    pub(crate) log_gc_limit: Option<u64>,
    /// The region size that triggers a split, and the size of the left-hand region after the split.
    /// Both are in bytes.
    pub(crate) split: Option<(usize, usize)>,
}

impl Settings {
    /// Returns the store configuration for these settings.
    pub(crate) fn config(self) -> StoreConfig {
        let mut config = StoreConfig::new(StoreId(0));
        config.core.election_ticks = ELECTION_TICKS;
        config.core.heartbeat_ticks = 2;
        if let Some(limit) = self.log_gc_limit {
            config.log_gc_ticks = 1;
            config.log_gc_entries = limit;
            config.log_gc_retain_entries = 0;
        }
        config
    }
}

/// A test cluster with the helper methods of the course's test suite.
#[derive(Debug)]
pub(crate) struct Course {
    pub(crate) cluster: Cluster,
    pub(crate) stores: u64,
    splitter: Option<Splitter>,
}

impl Course {
    /// Creates a cluster of `stores` stores with one region, and waits for its first leader.
    pub(crate) fn new(seed: u64, stores: u64, settings: Settings) -> Course {
        let mut cluster = Cluster::new(seed, stores, stores, settings.config());
        cluster.delays = DELAYS;
        let splitter = settings.split.map(|(max, at)| Splitter::new(max, at));
        let mut course = Course { cluster, stores, splitter };
        course.advance(1);
        course.wait("a leader is elected", |course| course.cluster.leader_of(b"").is_some());
        course
    }

    /// Advances virtual time by `milliseconds`.
    pub(crate) fn advance(&mut self, milliseconds: u64) {
        for _ in 0..milliseconds {
            self.cluster.advance_millisecond();
            if let Some(splitter) = &mut self.splitter {
                splitter.step(&mut self.cluster);
            }
        }
    }

    /// Advances virtual time until `done` returns true.
    ///
    /// # Panics
    /// Panics if that takes longer than [`WAIT_TIMEOUT`].
    pub(crate) fn wait(&mut self, condition: &str, mut done: impl FnMut(&mut Course) -> bool) {
        for _ in 0..WAIT_TIMEOUT {
            if done(self) {
                return;
            }
            self.advance(1);
        }
        panic!("timed out waiting until {condition}\n{}", self.cluster.describe());
    }

    /// Waits until the region containing `key` has a leader, and returns the region's metadata as
    /// the leader sees it.
    pub(crate) fn region(&mut self, key: &str) -> Region {
        self.wait("the region has a leader", |course| {
            course.cluster.leader_of(key.as_bytes()).is_some()
        });
        self.cluster.leader_of(key.as_bytes()).unwrap().1
    }

    /// Returns the store that leads the region containing `key`.
    pub(crate) fn leader(&mut self, key: &str) -> StoreId {
        self.region(key);
        self.cluster.leader_of(key.as_bytes()).unwrap().0
    }

    /// Returns all regions in key order.
    pub(crate) fn regions(&mut self) -> Vec<Region> {
        let mut regions = vec![self.region("")];
        while let Some(end) = regions.last().map(|region| &region.range.end)
            && !end.is_empty()
        {
            let key = String::from_utf8(end.to_vec()).unwrap();
            regions.push(self.region(&key));
        }
        regions
    }

    fn must_run(&mut self, request: Request) -> Response {
        let mut operation = Operation::new(request, self.cluster.now());
        loop {
            if let Some(response) = operation.step(&mut self.cluster) {
                return response;
            }
            self.advance(1);
        }
    }

    /// Puts a key/value pair into the default column family.
    pub(crate) fn must_put(&mut self, key: &str, value: &str) {
        self.must_put_cf(Cf::Default, key, value);
    }

    /// Puts a key/value pair into the column family `cf`.
    pub(crate) fn must_put_cf(&mut self, cf: Cf, key: &str, value: &str) {
        let key = bytes(key);
        let value = bytes(value);
        self.must_run(Request::Change(Modify::Put { cf, key, value }));
    }

    /// Deletes a key from the column family `cf`.
    pub(crate) fn must_delete_cf(&mut self, cf: Cf, key: &str) {
        self.must_run(Request::Change(Modify::Delete { cf, key: bytes(key) }));
    }

    /// Reads a key and asserts that it has the given value.
    pub(crate) fn must_get(&mut self, key: &str, value: &str) {
        let response = self.must_run(Request::Get(bytes(key)));
        assert_eq!(response, Response::Value(Some(bytes(value))), "{key}");
    }

    /// Waits until `key` has the given value in the column family `cf` of a store's engine.
    pub(crate) fn must_have_cf(&mut self, store: u64, cf: Cf, key: &str, value: Option<&str>) {
        let value = value.map(bytes);
        self.wait(&format!("store {store} has {key} = {value:?}"), |course| {
            course.cluster.value(StoreId(store), cf, key) == value
        });
    }

    /// Waits until `key` has the given value in a store's engine.
    pub(crate) fn must_have(&mut self, store: u64, key: &str, value: &str) {
        self.must_have_cf(store, Cf::Default, key, Some(value));
    }

    /// Waits until `key` is absent from a store's engine.
    pub(crate) fn must_have_none(&mut self, store: u64, key: &str) {
        self.must_have_cf(store, Cf::Default, key, None);
    }

    /// Partitions the network by dropping all messages between the two groups of stores.
    pub(crate) fn partition(&mut self, one: &[u64], other: &[u64]) {
        let side = |stores: &[u64]| stores.iter().copied().map(StoreId).collect::<BTreeSet<_>>();
        let one = side(one);
        let other = side(other);
        self.cluster.add_filter(move |message, _| {
            let (from, to) = (message.from.store_id, message.to.store_id);
            one.contains(&from) && other.contains(&to) || other.contains(&from) && one.contains(&to)
        });
    }

    /// Removes all partitions and message loss.
    pub(crate) fn heal(&mut self) {
        self.cluster.clear_filters();
    }

    /// Repeatedly sends a request to the region's leader until `is_done` returns true.
    fn request_until(
        &mut self,
        region_id: RegionId,
        condition: &str,
        kind: &RequestKind,
        is_done: impl Fn(&Course, &Region) -> bool,
    ) {
        let mut last_request: Option<(Token, u64)> = None;
        self.wait(condition, |course| {
            let Some((leader, region)) = operators::leader_by_id(&course.cluster, region_id) else {
                return false;
            };
            if is_done(course, &region) {
                return true;
            }
            operators::resend_if_due(&mut course.cluster, &mut last_request, leader, &region, kind);
            false
        });
    }

    /// Transfers a region's leadership to `peer`, and waits for the transfer to complete.
    pub(crate) fn must_transfer_leader(&mut self, region_id: u64, peer: u64) {
        let region_id = RegionId(region_id);
        let to = PeerId(peer);
        let kind = RequestKind::TransferLeader { to };
        self.request_until(
            region_id,
            &format!("peer {peer} is the leader"),
            &kind,
            |course, region| {
                let leader = operators::leader_by_id(&course.cluster, region_id);
                let store =
                    region.peers.iter().find(|peer| peer.id == to).map(|peer| peer.store_id);
                leader.map(|(leader, _)| leader) == store
            },
        );
    }

    /// Adds a peer to a region, and waits until it is a voter.
    pub(crate) fn must_add_peer(&mut self, region_id: u64, store: u64, peer: u64) {
        let peer = voter(store, peer);
        let changes = vec![(Some(PeerRole::Voter), peer)];
        let kind = RequestKind::ConfChange { changes };
        self.request_until(
            RegionId(region_id),
            &format!("{peer:?} is a voter"),
            &kind,
            |_, region| region.peers.contains(&peer),
        );
    }

    /// Removes a peer from a region, and waits until the leader has applied the change.
    pub(crate) fn must_remove_peer(&mut self, region_id: u64, store: u64, peer: u64) {
        let peer = voter(store, peer);
        let kind = RequestKind::ConfChange { changes: vec![(None, peer)] };
        self.request_until(
            RegionId(region_id),
            &format!("{peer:?} is removed"),
            &kind,
            |_, region| region.peers.iter().all(|member| member.id != peer.id),
        );
    }

    /// Sends a request without retrying, and waits for its outcome.
    pub(crate) fn request_once(&mut self, send: impl FnOnce(&mut Cluster) -> Token) -> Outcome {
        let token = send(&mut self.cluster);
        self.wait("the request completes", |course| course.cluster.outcomes.contains_key(&token));
        self.cluster.outcomes[&token].clone()
    }

    /// Asserts that no store keeps more than twice `limit` applied entries in any region's log.
    pub(crate) fn check_logs(&mut self, limit: u64) {
        for region in self.regions() {
            for (id, node) in &self.cluster.nodes {
                let (Some(applied), Some(bounds)) =
                    (node.store.applied(region.id), node.log.bounds(region.id.0))
                else {
                    continue;
                };
                let retained = applied.index.saturating_sub(bounds.base_index);
                assert!(
                    retained <= 2 * limit,
                    "store {id}, region {}: log was not compacted: {applied:?}, {bounds:?}",
                    region.id
                );
            }
        }
    }

    /// Crashes all stores, and restarts them after an election timeout.
    pub(crate) fn restart_all(&mut self) {
        for id in 1..=self.stores {
            self.cluster.crash(StoreId(id));
        }
        self.advance(ELECTION);
        for id in 1..=self.stores {
            self.cluster.start(StoreId(id));
        }
    }
}

/// Compares a trace with the one that `rule` demands.
#[track_caller]
pub(crate) fn check_rule(rule: &str, actual: &[String], expected: &[&str]) {
    let (actual, expected) = (actual.join("\n  "), expected.join("\n  "));
    assert!(
        actual == expected,
        "violated rule: {rule}\nexpected:\n  {expected}\nactual:\n  {actual}"
    );
}

/// Returns the metadata of a voter with the given store and peer ID.
pub(crate) fn voter(store: u64, peer: u64) -> Peer {
    Peer { id: PeerId(peer), store_id: StoreId(store), role: PeerRole::Voter }
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Returns the base index and term of a region's log on each store. The base is the position just
/// before the first entry.
pub(crate) fn log_bases(course: &Course, region: u64) -> BTreeMap<StoreId, (u64, u64)> {
    let bounds = |node: &raftstore::testing::Node| node.log.bounds(region);
    let nodes = course.cluster.nodes.iter();
    nodes
        .filter_map(|(id, node)| {
            bounds(node).map(|found| (*id, (found.base_index, found.base_term)))
        })
        .collect()
}
