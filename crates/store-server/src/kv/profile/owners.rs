//! Remembers the clients of recent transactions, because a lock does not name its client.
//!
//! A new transaction overwrites the one in its slot, so nothing needs to track when locks end. A
//! busy store soon forgets a lock request. Heartbeats are rare, and have slots of their own, so the
//! long transactions stay known. They also reach a new leader.

use raftstore::traffic::scramble;
use store_control::admission::{Client, Work};
use types::{TimeStamp, sync::Mutex};

/// The size of each table, which then takes about 100 KiB.
const SLOTS: usize = 1024;

type Slot = Mutex<Option<(TimeStamp, Client)>>;

pub(crate) struct Owners {
    locks: Box<[Slot]>,
    heartbeats: Box<[Slot]>,
}

impl Default for Owners {
    fn default() -> Owners {
        let table = || (0..SLOTS).map(|_| Slot::default()).collect();
        Owners { locks: table(), heartbeats: table() }
    }
}

impl Owners {
    pub(crate) fn on_lock(&self, work: &Work) {
        *self.locks[slot(work.start_ts)].lock() = Some((work.start_ts, work.client));
    }

    pub(crate) fn on_heartbeat(&self, work: &Work) {
        *self.heartbeats[slot(work.start_ts)].lock() = Some((work.start_ts, work.client));
    }

    /// Describes a transaction's client. Returns an empty string if it is unknown.
    pub(crate) fn describe(&self, start_ts: TimeStamp) -> String {
        let entries = [&self.heartbeats, &self.locks].map(|table| *table[slot(start_ts)].lock());
        let found = entries.into_iter().flatten().find(|(ts, _)| *ts == start_ts);
        found.map(|(_, client)| client.to_string()).unwrap_or_default()
    }
}

fn slot(start_ts: TimeStamp) -> usize {
    scramble(start_ts.0) as usize % SLOTS
}
