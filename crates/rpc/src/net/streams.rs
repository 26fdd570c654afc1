//! The budget for the long-lived gRPC streams of a process, whatever their method and port.
//!
//! One connection may hold a small share of the budget, so a client that leaks streams is rejected
//! long before others notice. If many connections use up the budget together, the one with the most
//! streams is closed. Other clients and the cluster's nodes hold a few streams per connection, so
//! they always get in.
//!
//! This module only counts. `net/connections.rs` owns the budget and closes the connections.

use std::collections::{BTreeMap, BTreeSet};

/// The process admits one stream per this much memory. An idle stream needs about 8 KiB.
const MEMORY_PER_STREAM_BYTES: u64 = 32 << 10;

/// One connection may hold an eighth of the budget and at most this many streams. Either is half of
/// the limit on etcd watch streams, which one connection must not use up either.
const CONNECTION_STREAMS_MAX: u64 = 2048;

/// Who opens a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Opener {
    /// The client of the connection.
    Client,
    /// A node that forwards the streams of many clients, and has limited each of them itself.
    Forwarder,
}

/// The open streams of all connections. `C` is the handle that closes a connection.
#[derive(Debug)]
pub(super) struct StreamBudget<C> {
    total: u64,
    /// The number of streams and the handle of each connection that has streams, by its ID.
    connections: BTreeMap<u64, (u64, C)>,
    /// The same connections as (number of streams, ID).
    by_streams: BTreeSet<(u64, u64)>,
}

/// The result of opening a stream.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission<C> {
    Admitted,
    /// The stream is admitted, and the caller must close this connection, which may be its own.
    Evicting(C),
    /// The connection already has its share.
    Rejected {
        streams_max: u64,
    },
}

impl<C: Clone> StreamBudget<C> {
    pub(super) fn new() -> StreamBudget<C> {
        StreamBudget { total: 0, connections: BTreeMap::new(), by_streams: BTreeSet::new() }
    }

    /// Counts a new stream of connection `id`, in a process with `memory_bytes` of memory.
    pub(super) fn open(
        &mut self,
        id: u64,
        connection: &C,
        opener: Opener,
        memory_bytes: u64,
    ) -> Admission<C> {
        let total_max = (memory_bytes / MEMORY_PER_STREAM_BYTES).max(8);
        let streams_max = (total_max / 8).min(CONNECTION_STREAMS_MAX);
        let streams = self.connections.get(&id).map_or(0, |(streams, _)| *streams);
        if opener == Opener::Client && streams >= streams_max {
            return Admission::Rejected { streams_max };
        }

        self.remove(id);
        self.insert(id, streams + 1, connection.clone());
        if self.total <= total_max {
            return Admission::Admitted;
        }
        let heaviest = self.by_streams.last().copied().and_then(|(_, id)| self.remove(id));
        Admission::Evicting(heaviest.expect("a full budget should have a connection").1)
    }

    /// Stops counting a stream. The streams of an evicted connection no longer count anyway.
    pub(super) fn close(&mut self, id: u64) {
        if let Some((streams @ 2.., connection)) = self.remove(id) {
            self.insert(id, streams - 1, connection);
        }
    }

    fn insert(&mut self, id: u64, streams: u64, connection: C) {
        self.connections.insert(id, (streams, connection));
        self.by_streams.insert((streams, id));
        self.total += streams;
    }

    fn remove(&mut self, id: u64) -> Option<(u64, C)> {
        let (streams, connection) = self.connections.remove(&id)?;
        self.by_streams.remove(&(streams, id));
        self.total -= streams;
        Some((streams, connection))
    }
}

#[cfg(test)]
mod tests {
    use super::{Admission::*, Opener::*, *};

    /// The budget is 64 streams, and 8 per connection.
    fn open(budget: &mut StreamBudget<u64>, id: u64, opener: Opener) -> Admission<u64> {
        budget.open(id, &id, opener, 64 * MEMORY_PER_STREAM_BYTES)
    }

    #[test]
    fn connection_is_rejected_beyond_its_share() {
        let budget = &mut StreamBudget::new();
        for _ in 0..8 {
            assert_eq!(open(budget, 1, Client), Admitted);
        }
        assert_eq!(open(budget, 1, Client), Rejected { streams_max: 8 });
        assert_eq!(open(budget, 2, Client), Admitted);

        budget.close(1);
        assert_eq!(open(budget, 1, Client), Admitted);
        assert_eq!(open(budget, 1, Forwarder), Admitted);
    }

    #[test]
    fn leak_over_many_connections_evicts_only_those() {
        let budget = &mut StreamBudget::new();
        let modest = [0, 0, 1000, 1000, 1001];
        let leaking = |ids: std::ops::Range<u64>| ids.flat_map(|id| [id; 8]);
        let mut opened = Vec::from_iter(modest[..2].iter().copied().chain(leaking(1..50)));
        opened.extend(modest[2..].iter().copied().chain(leaking(50..100)));

        let mut evicted = BTreeSet::new();
        for &id in &opened {
            if !evicted.contains(&id)
                && let Evicting(victim) = open(budget, id, Client)
            {
                evicted.insert(victim);
            }
            assert!(budget.total <= 64);
        }
        assert!(modest.iter().all(|id| budget.connections.contains_key(id)));

        for id in opened {
            budget.close(id);
        }
        assert_eq!((budget.total, budget.connections.len(), budget.by_streams.len()), (0, 0, 0));
    }

    #[test]
    fn forwarder_is_evicted_when_it_exceeds_the_budget() {
        let budget = &mut StreamBudget::new();
        for _ in 0..64 {
            assert_eq!(open(budget, 1, Forwarder), Admitted);
        }
        assert_eq!(open(budget, 1, Forwarder), Evicting(1));
    }
}
