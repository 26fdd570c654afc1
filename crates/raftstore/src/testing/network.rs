//! The test cluster's simulated network and virtual time.
//!
//! A test can advance the cluster in two ways. [`Cluster::random_step`] and [`Cluster::run_until`]
//! ignore time and deliver messages in random order. [`Cluster::advance_millisecond`] uses virtual
//! time, with message and disk delays derived from the seed.

use std::{fmt, time::Duration};

use runtime::Rng;
use types::StoreId;

use super::Cluster;
use crate::{
    message::StoreMessage,
    snapshot::{ReceiveError, Sending},
    store::Input,
};

/// The tick interval in milliseconds of virtual time.
pub const TICK: u64 = 50;

type Drops = dyn FnMut(&StoreMessage, &mut Rng) -> bool;

/// A predicate that selects the messages to drop.
pub(super) struct Filter(Box<Drops>);

impl fmt::Debug for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Filter")
    }
}

/// A message in flight.
#[derive(Debug)]
pub(super) struct InFlight {
    /// The arrival time in milliseconds. It is ignored unless the test uses virtual time.
    due: u64,
    message: StoreMessage,
    snapshot: Option<Box<Sending>>,
}

impl Cluster {
    /// Adds a filter that drops each message for which `drops` returns true. Filters run at
    /// delivery time.
    pub fn add_filter(&mut self, drops: impl FnMut(&StoreMessage, &mut Rng) -> bool + 'static) {
        self.filters.push(Filter(Box::new(drops)));
    }

    /// Removes all message filters.
    pub fn clear_filters(&mut self) {
        self.filters.clear();
    }

    /// Returns the virtual time in milliseconds.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// Queues a message for delivery.
    pub(super) fn post(&mut self, message: StoreMessage, snapshot: Option<Sending>) {
        let due = self.now + if self.now == 0 { 0 } else { self.rng.range(self.delays.clone()) };
        self.network.push(InFlight { due, message, snapshot: snapshot.map(Box::new) });
    }

    /// Advances virtual time by one millisecond. Delivers the messages that are due and runs some
    /// background jobs. Each store ticks at its own offset within the [`TICK`] interval.
    pub fn advance_millisecond(&mut self) {
        self.now += 1;
        self.clock.advance(Duration::from_millis(1));
        let now = self.now;
        let due: Vec<InFlight> =
            self.network.extract_if(.., |in_flight| now >= in_flight.due).collect();
        for in_flight in due {
            self.arrive(in_flight);
        }
        let ids: Vec<StoreId> = self.nodes.keys().copied().collect();
        for id in ids {
            if (now + 7 * id.0).is_multiple_of(TICK) && !self.paused.contains(&id) {
                self.tick(id);
            }
            while self.rng.chance(0.5) && self.work(id) {}
        }
    }

    /// Delivers a randomly chosen in-flight message. Returns false if there is none.
    pub fn deliver(&mut self) -> bool {
        if self.network.is_empty() {
            return false;
        }
        let at = self.rng.range(0..self.network.len() as u64) as usize;
        let in_flight = self.network.remove(at);
        self.arrive(in_flight);
        true
    }

    fn arrive(&mut self, in_flight: InFlight) {
        let InFlight { message, snapshot, .. } = in_flight;
        let from = message.from.store_id;
        let to = message.to.store_id;
        let mut is_lost = self.isolated.contains(&from)
            || self.isolated.contains(&to)
            || !self.nodes.contains_key(&to);
        for Filter(drops) in &mut self.filters {
            is_lost |= drops(&message, &mut self.rng);
        }

        // A snapshot message travels with its data, and its sender learns the result.
        if let Some(snapshot) = snapshot {
            let arrived = !is_lost && self.copy_snapshot(from, to, *snapshot);
            let region_id = message.region_id;
            let peer = message.to.id;
            let is_slow =
                self.slow_snapshots.contains(&region_id) || self.slow_receivers.contains(&to);
            if arrived && is_slow {
                self.late_snapshots.push(message);
                return;
            }
            if arrived {
                self.step(to, Input::Message(Box::new(message)));
            }
            self.step(from, Input::SnapshotSent { region_id, to: peer, arrived });
        } else if !is_lost {
            self.step(to, Input::Message(Box::new(message)));
        }
    }

    /// Stops delaying snapshots. Every delayed snapshot is delivered before any store handles its
    /// Readies.
    pub fn end_slow_snapshots(&mut self) {
        self.slow_snapshots.clear();
        self.slow_receivers.clear();
        let late = std::mem::take(&mut self.late_snapshots);
        for message in &late {
            let node = self
                .nodes
                .get_mut(&message.to.store_id)
                .expect("the receiving store should be running");
            node.store
                .step(Input::Message(Box::new(message.clone())))
                .expect("the store should handle the snapshot message");
        }
        for StoreMessage { region_id, from, to, .. } in late {
            self.handle_ready(to.store_id);
            self.step(from.store_id, Input::SnapshotSent { region_id, to: to.id, arrived: true });
        }
    }

    fn copy_snapshot(&mut self, from: StoreId, to: StoreId, snapshot: Sending) -> bool {
        let descriptor = snapshot.descriptor().clone();
        let receiver = &self.nodes[&to];
        if !self.nodes.contains_key(&from) || receiver.store.check_snapshot(&descriptor).is_err() {
            return false;
        }

        let Ok(bytes) = snapshot.read_all() else { return false };
        let received = receiver.snapshots.receive_all(&descriptor, &bytes);
        assert!(!matches!(received, Err(ReceiveError::Corrupt(_))), "{received:?}");
        received.is_ok()
    }
}
