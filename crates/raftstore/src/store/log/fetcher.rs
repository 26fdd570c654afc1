//! Has the driver read uncached entries, for a lagging follower or for the applier.
//!
//! Fetched entries only live for one Ready, so the fetches in flight bound their memory. Further
//! regions wait for their turn, and Raft then asks again for what it needs by that time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft_log::{LogEntry, RaftLog};
use types::{RegionId, marks::sometimes};

use crate::{error::Result, events::Output, log_storage::EntryRange, store::Context};

/// No further fetch starts while those in flight may return this share of the applier's limit.
const APPLY_BYTES_DIVISOR: usize = 4;

/// A read of uncached entries, which waits for the disk.
#[derive(Clone, Debug)]
pub struct EntryFetch {
    region_id: RegionId,
    ranges: Vec<EntryRange>,
}

/// The result of an [`EntryFetch`].
#[derive(Clone, Debug)]
pub struct FetchedEntries {
    region_id: RegionId,
    runs: Vec<Vec<LogEntry>>,
}

impl EntryFetch {
    /// Reads the entries that are still in the log.
    ///
    /// # Errors
    /// Returns a fatal error if the log is unreadable.
    pub fn run(self, log: &RaftLog) -> Result<FetchedEntries> {
        let mut runs = Vec::new();
        for EntryRange { low, high, max_bytes } in self.ranges {
            match log.entries(self.region_id.0, low, high, max_bytes) {
                Err(raft_log::Error::Compacted { .. } | raft_log::Error::Unavailable { .. }) => {}
                entries => runs.push(entries?),
            }
        }
        Ok(FetchedEntries { region_id: self.region_id, runs })
    }
}

/// The fetches in flight, and the regions that wait to start one.
#[derive(Debug, Default)]
pub(crate) struct Fetcher {
    /// The largest possible size of each region's fetch.
    in_flight: BTreeMap<RegionId, usize>,
    bytes: usize,
    waiting: VecDeque<RegionId>,
    waiting_set: BTreeSet<RegionId>,
    /// The region that has left `waiting`, and may start a fetch.
    resumed: Option<RegionId>,
}

impl Fetcher {
    /// Fetches the entries that a region's last Ready has missed, or queues the region.
    pub(crate) fn request<A>(
        &mut self,
        cx: &mut Context<A>,
        region_id: RegionId,
        ranges: Vec<EntryRange>,
    ) {
        if self.in_flight.contains_key(&region_id) {
            return;
        }

        let is_resumed = self.resumed.take_if(|resumed| *resumed == region_id).is_some();
        if self.is_full(cx) || (!is_resumed && !self.waiting.is_empty()) {
            if self.waiting_set.insert(region_id) {
                self.waiting.push_back(region_id);
            }
            return;
        }

        sometimes!("store: fetches uncached entries");
        let log_bytes = cx.log.bytes(region_id.0) as usize + RaftLog::ENTRY_OVERHEAD;
        let bytes = ranges.iter().map(|range| range.max_bytes.min(log_bytes)).sum();
        self.bytes += bytes;
        self.in_flight.insert(region_id, bytes);
        cx.out.push(Output::FetchEntries(EntryFetch { region_id, ranges }));
    }

    pub(crate) fn on_fetched<A>(&mut self, cx: &mut Context<A>, fetched: FetchedEntries) {
        let FetchedEntries { region_id, runs } = fetched;
        self.bytes -= self.in_flight.remove(&region_id).expect("the fetch should be in flight");
        if let Some(peer) = cx.peers.get(&region_id) {
            peer.node.storage().set_fetched(runs);
        }
        retry(cx, region_id);
    }

    /// If there is room, lets the next waiting region ask for its entries again.
    pub(crate) fn advance<A>(&mut self, cx: &mut Context<A>) {
        if !self.is_full(cx)
            && let Some(region_id) = self.waiting.pop_front()
        {
            self.waiting_set.remove(&region_id);
            self.resumed = Some(region_id);
            retry(cx, region_id);
        }
    }

    fn is_full<A>(&self, cx: &Context<A>) -> bool {
        self.bytes > cx.config.apply_bytes_max / APPLY_BYTES_DIVISOR
    }
}

fn retry<A>(cx: &mut Context<A>, region_id: RegionId) {
    if let Some(peer) = cx.peers.get_mut(&region_id) {
        peer.node.retry_entries();
    }
    cx.dirty.push(region_id);
}
