//! Deadlock detection on a cluster-wide wait-for graph.
//!
//! The store that leads the first region maintains the graph. Every request that waits for a lock,
//! on any store, adds an edge. An edge that would close a cycle is rejected, and its transaction
//! gets a deadlock error. Edges expire, so a failed store cannot leave stale edges behind forever.

use std::collections::{BTreeMap, BTreeSet};

use types::{Bytes, TimeStamp};

use crate::{KeyError, WaitFor};

/// The lifetime of an edge in milliseconds. It exceeds the maximum lock wait timeout, so an edge
/// never expires while its request is still waiting.
const EDGE_TTL_MS: u64 = 10_000;

/// The interval between sweeps for expired edges, in milliseconds.
const SWEEP_INTERVAL_MS: u64 = 1_000;

/// The maximum number of edges. Further edges are dropped, so a deadlock that involves a dropped
/// edge is broken only by the lock wait timeout.
const EDGES_MAX: usize = 100_000;

/// The wait-for graph of the deadlock detector.
#[derive(Debug, Default)]
pub struct Deadlocks {
    /// The edges, indexed by waiting transaction, then by lock holder, then by user key.
    waits: BTreeMap<TimeStamp, BTreeMap<TimeStamp, BTreeMap<Bytes, Wait>>>,
    edges: usize,
    /// The time of the last sweep for expired edges, in milliseconds.
    last_sweep: u64,
}

/// The attributes of one edge.
#[derive(Debug)]
struct Wait {
    /// The time at which the wait started, in milliseconds.
    since: u64,
    tag: Bytes,
    /// The number of times that the edge was added and not yet removed. When a request waits again,
    /// its new edge can reach the detector before the removal of its old edge.
    count: usize,
}

/// A wait-for cycle that a new edge would have closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cycle {
    /// The edges of the cycle, starting at the transaction that the new edge waits for. The new
    /// edge comes last.
    pub chain: Vec<WaitFor>,
    /// The user key on which the cycle closes. The requesting transaction holds this key's lock,
    /// and another transaction in the cycle is waiting for it.
    pub key: Bytes,
}

impl Cycle {
    /// Converts the cycle into the deadlock error for the transaction that tried to add `edge`.
    pub fn into_error(self, edge: &WaitFor) -> KeyError {
        KeyError::Deadlock {
            lock_ts: edge.wait_for_ts,
            lock_key: edge.key.clone(),
            deadlock_key_hash: key_hash(&self.key),
            wait_chain: self.chain,
        }
    }
}

impl Deadlocks {
    /// Creates an empty graph.
    pub fn new() -> Deadlocks {
        Deadlocks::default()
    }

    /// Adds `edge` at time `now`, in milliseconds. If the edge would close a cycle, returns the
    /// cycle and does not add the edge.
    pub fn wait(&mut self, edge: WaitFor, now: u64) -> Option<Cycle> {
        if now >= self.last_sweep + SWEEP_INTERVAL_MS {
            self.last_sweep = now;
            self.remove_expired(now.saturating_sub(EDGE_TTL_MS));
        }

        // The edge closes a cycle if the holder already waits for the waiter, even indirectly.
        let since = now.saturating_sub(EDGE_TTL_MS);
        if let Some(mut chain) = self.path(edge.wait_for_ts, edge.start_ts, since) {
            let key = chain.last().map(|last| last.key.clone()).unwrap_or_default();
            chain.push(edge);
            return Some(Cycle { chain, key });
        }

        if self.edges < EDGES_MAX {
            let keys = self.waits.entry(edge.start_ts).or_default();
            let keys = keys.entry(edge.wait_for_ts).or_default();
            let count = keys.get(&edge.key).map_or(0, |wait| wait.count) + 1;
            let wait = Wait { since: now, tag: edge.tag, count };
            self.edges += usize::from(keys.insert(edge.key, wait).is_none());
        }
        None
    }

    /// Removes an edge whose wait has ended. An edge that was added several times remains until it
    /// has been removed as often.
    pub fn remove_edge(&mut self, edge: &WaitFor) {
        let Some(waits) = self.waits.get_mut(&edge.start_ts) else { return };
        let Some(keys) = waits.get_mut(&edge.wait_for_ts) else { return };
        match keys.get_mut(&edge.key) {
            Some(wait) if wait.count > 1 => wait.count -= 1,
            _ => self.edges -= usize::from(keys.remove(&edge.key).is_some()),
        }

        if keys.is_empty() {
            waits.remove(&edge.wait_for_ts);
        }
        if waits.is_empty() {
            self.waits.remove(&edge.start_ts);
        }
    }

    /// Removes all outgoing edges of transaction `start_ts`.
    pub fn remove_txn(&mut self, start_ts: TimeStamp) {
        let waits = self.waits.remove(&start_ts).unwrap_or_default();
        self.edges -= waits.values().map(BTreeMap::len).sum::<usize>();
    }

    /// Returns all edges.
    pub fn edges(&self) -> Vec<WaitFor> {
        let mut edges = Vec::with_capacity(self.edges);
        for (start_ts, waits) in &self.waits {
            for (wait_for_ts, keys) in waits {
                edges.extend(keys.iter().map(|(key, wait)| WaitFor {
                    start_ts: *start_ts,
                    wait_for_ts: *wait_for_ts,
                    key: key.clone(),
                    tag: wait.tag.clone(),
                }));
            }
        }
        edges
    }

    /// Returns a path from `from` to `to` that uses only edges added at or after `since`, or `None`
    /// if there is none. The path from a transaction to itself is empty.
    fn path(&self, from: TimeStamp, to: TimeStamp, since: u64) -> Option<Vec<WaitFor>> {
        if from == to {
            return Some(Vec::new());
        }

        // Maps each visited transaction to the edge through which the search reached it.
        let mut reached: BTreeMap<TimeStamp, WaitFor> = BTreeMap::new();
        let mut stack = vec![from];
        let mut seen = BTreeSet::from([from]);

        while let Some(txn) = stack.pop() {
            for (next, keys) in self.waits.get(&txn).into_iter().flatten() {
                let Some((key, wait)) = keys.iter().find(|(_, wait)| wait.since >= since) else {
                    continue;
                };
                if !seen.insert(*next) {
                    continue;
                }

                let key = key.clone();
                let tag = wait.tag.clone();
                reached.insert(*next, WaitFor { start_ts: txn, wait_for_ts: *next, key, tag });
                if *next == to {
                    return Some(walk_back(&reached, to));
                }
                stack.push(*next);
            }
        }
        None
    }

    fn remove_expired(&mut self, oldest: u64) {
        self.waits.retain(|_, waits| {
            waits.retain(|_, keys| {
                let before = keys.len();
                keys.retain(|_, wait| wait.since >= oldest);
                self.edges -= before - keys.len();
                !keys.is_empty()
            });
            !waits.is_empty()
        });
    }
}

fn walk_back(reached: &BTreeMap<TimeStamp, WaitFor>, mut to: TimeStamp) -> Vec<WaitFor> {
    let mut chain = Vec::new();
    while let Some(edge) = reached.get(&to) {
        chain.push(edge.clone());
        to = edge.start_ts;
    }
    chain.reverse();
    chain
}

/// Returns the key hash used in deadlock errors (FarmHash `Fingerprint64`). A client compares this
/// hash with the hashes of the keys in its current statement. If one matches, the client retries
/// only that statement.
pub fn key_hash(key: &[u8]) -> u64 {
    farmhash::fingerprint64(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edge(start_ts: u64, wait_for_ts: u64, key: &'static str) -> WaitFor {
        let start_ts = TimeStamp(start_ts);
        let wait_for_ts = TimeStamp(wait_for_ts);
        let tag = Bytes::from(format!("tag of {start_ts}"));
        WaitFor { start_ts, wait_for_ts, key: Bytes::from_static(key.as_bytes()), tag }
    }

    #[test]
    fn edge_closing_cycle_is_rejected_with_wait_chain() {
        let mut graph = Deadlocks::new();
        assert_eq!(graph.wait(edge(1, 2, "a"), 0), None);
        assert_eq!(graph.wait(edge(2, 3, "b"), 0), None);
        assert_eq!(graph.wait(edge(2, 4, "x"), 0), None);
        let cycle = graph.wait(edge(3, 1, "c"), 0).unwrap();
        assert_eq!(cycle.chain, [edge(1, 2, "a"), edge(2, 3, "b"), edge(3, 1, "c")]);
        assert_eq!(cycle.key, "b", "transaction 2 should be waiting for 3 on key b");
        assert_eq!(graph.edges().len(), 3, "the rejected edge must not be stored");
        graph.remove_edge(&edge(2, 3, "b"));
        assert_eq!(graph.wait(edge(3, 1, "c"), 0), None);
    }

    /// The expected hashes are those that client-go computes for the letter `k` repeated `length`
    /// times.
    #[test]
    fn key_hash_matches_client_go() {
        for (length, hash) in [
            (0, 0x9ae1_6a3b_2f90_404f),
            (1, 0x6394_d20b_061d_f62d),
            (5, 0x6d23_c4b4_4f13_ee85),
            (12, 0x1579_b495_270b_3607),
            (20, 0xf234_22aa_b9b3_8349),
            (40, 0xd2ab_70cd_05d5_aaab),
            (64, 0x58ef_9183_7a2f_10c3),
            (100, 0xed39_789f_eae8_55ef),
        ] {
            assert_eq!(key_hash(&vec![b'k'; length]), hash, "{length} bytes");
        }
    }

    #[test]
    fn edge_remains_until_last_key_is_removed() {
        let mut graph = Deadlocks::new();
        graph.wait(edge(1, 2, "a"), 0);
        graph.wait(edge(1, 2, "b"), 0);
        graph.wait(edge(1, 2, "b"), 0);
        graph.remove_edge(&edge(1, 2, "a"));
        graph.remove_edge(&edge(1, 2, "never"));
        assert!(graph.wait(edge(2, 1, "c"), 0).is_some());
        graph.remove_txn(TimeStamp(1));
        assert_eq!(graph.wait(edge(2, 1, "c"), 0), None);
        assert_eq!(graph.edges(), [edge(2, 1, "c")]);
    }

    #[test]
    fn late_removal_of_an_earlier_wait_keeps_the_edge() {
        let mut graph = Deadlocks::new();
        graph.wait(edge(1, 2, "a"), 0);
        graph.wait(edge(1, 2, "a"), 0);
        graph.remove_edge(&edge(1, 2, "a"));
        assert_eq!(graph.edges(), [edge(1, 2, "a")]);
        graph.remove_edge(&edge(1, 2, "a"));
        assert_eq!(graph.edges(), []);
    }

    #[test]
    fn stale_edges_expire() {
        let mut graph = Deadlocks::new();
        graph.wait(edge(1, 2, "a"), 5);
        assert!(graph.wait(edge(2, 1, "b"), 5 + EDGE_TTL_MS).is_some());
        assert_eq!(graph.wait(edge(2, 1, "b"), 6 + EDGE_TTL_MS), None);
        graph.wait(edge(3, 4, "c"), 5 + EDGE_TTL_MS + SWEEP_INTERVAL_MS);
        assert_eq!(graph.edges(), [edge(2, 1, "b"), edge(3, 4, "c")]);
    }

    /// Adds random edges, and checks that an edge is rejected if and only if it would close a
    /// cycle.
    #[test]
    fn rejects_exactly_the_edges_that_close_cycles() {
        let mut state = 0x9e37_79b9_u64;
        let mut random_below = |bound: u64| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            state % bound
        };

        let mut rejected = 0;
        for _ in 0..300 {
            let mut graph = Deadlocks::new();
            let mut reach = [[false; 8]; 8];
            for _ in 0..20 {
                let from = random_below(8) as usize;
                let to = random_below(8) as usize;
                let cycle = graph.wait(edge(from as u64, to as u64, "k"), 0);
                assert_eq!(cycle.is_some(), from == to || reach[to][from]);
                rejected += u32::from(cycle.is_some());

                if cycle.is_none() {
                    for a in 0..8 {
                        for b in 0..8 {
                            reach[a][b] |=
                                (a == from || reach[a][from]) && (b == to || reach[to][b]);
                        }
                    }
                }
            }
        }
        assert!(rejected > 1000);
    }
}
