//! Has the driver read uncached entries, for a lagging follower or for the applier.
//!
//! Fetched entries only live for one Ready, so the fetches in flight bound their memory. Further
//! regions wait for their turn, and Raft then asks again for what it needs by that time.
//!
//! While writes are limited, so are the fetches for followers. A store that was away would otherwise
//! get its backlog faster than it can compact it, and would then stop the writes of all leaders.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use raft::PeerStatus;
use raft_log::{LogEntry, RaftLog};
use runtime::RateLimiter;
use types::{RegionId, marks::sometimes};

use crate::{config::TICK, error::Result, events::Output, log_storage::EntryRange, store::Context};

/// No further fetch starts while those in flight may return this share of the applier's limit.
const APPLY_BYTES_DIVISOR: usize = 4;

/// Lagging followers get this percentage of the write limit, which must also cover the new writes.
const CATCH_UP_PERCENT: u64 = 175;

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
#[derive(Debug)]
pub(crate) struct Fetcher {
    /// The largest possible size of each region's fetch, and its purpose.
    in_flight: BTreeMap<RegionId, (usize, Purpose)>,
    bytes: usize,
    /// The regions that wait for a turn, by [`Purpose`].
    waiting: [VecDeque<RegionId>; 2],
    waiting_set: BTreeSet<(RegionId, Purpose)>,
    /// The region that has left `waiting`, and may start a fetch.
    resumed: Option<RegionId>,
    catch_up: RateLimiter,
    now: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    /// The region needs the entries to commit or to apply its log.
    Progress,
    /// Only a lagging follower needs the entries.
    CatchUp,
}

impl Default for Fetcher {
    fn default() -> Fetcher {
        Fetcher {
            in_flight: BTreeMap::new(),
            bytes: 0,
            waiting: Default::default(),
            waiting_set: BTreeSet::new(),
            resumed: None,
            catch_up: RateLimiter::new(0).with_burst(TICK),
            now: Duration::ZERO,
        }
    }
}

impl Fetcher {
    /// Adapts the pace of lagging followers to the write limit of this store's leaders.
    pub(crate) fn tick(&mut self, write_limit: Option<u64>) {
        let rate = |limit: u64| limit.saturating_mul(CATCH_UP_PERCENT) / 100;
        self.now += TICK;
        self.catch_up.set_rate(write_limit.map_or(0, rate));
        self.catch_up.refill(self.now);
    }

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

        let purpose = purpose(cx, region_id, &ranges);
        let is_resumed = self.resumed.take_if(|resumed| *resumed == region_id).is_some();
        let is_first = is_resumed || self.waiting[purpose as usize].is_empty();
        if !is_first || !self.has_room(cx, purpose) {
            if self.waiting_set.insert((region_id, purpose)) {
                self.waiting[purpose as usize].push_back(region_id);
            }
            return;
        }

        sometimes!("store: fetches uncached entries");
        let log_bytes = cx.log.bytes(region_id.0) as usize + RaftLog::ENTRY_OVERHEAD;
        let bytes = ranges.iter().map(|range| range.max_bytes.min(log_bytes)).sum();
        self.bytes += bytes;
        self.in_flight.insert(region_id, (bytes, purpose));
        cx.out.push(Output::FetchEntries(EntryFetch { region_id, ranges }));
    }

    pub(crate) fn on_fetched<A>(&mut self, cx: &mut Context<A>, fetched: FetchedEntries) {
        let FetchedEntries { region_id, runs } = fetched;
        let (bytes, purpose) =
            self.in_flight.remove(&region_id).expect("the fetch should be in flight");
        self.bytes -= bytes;
        if purpose == Purpose::CatchUp {
            self.catch_up.charge(runs.iter().flatten().map(|entry| entry.data.len() as u64).sum());
        }

        if let Some(peer) = cx.peers.get(&region_id) {
            peer.node.storage().set_fetched(runs);
        }
        retry(cx, region_id);
    }

    /// If there is room, lets the next waiting region ask for its entries again.
    pub(crate) fn advance<A>(&mut self, cx: &mut Context<A>) {
        for purpose in [Purpose::Progress, Purpose::CatchUp] {
            if self.has_room(cx, purpose)
                && let Some(region_id) = self.waiting[purpose as usize].pop_front()
            {
                self.waiting_set.remove(&(region_id, purpose));
                self.resumed = Some(region_id);
                return retry(cx, region_id);
            }
        }
    }

    fn has_room<A>(&self, cx: &Context<A>, purpose: Purpose) -> bool {
        self.bytes <= cx.config.apply_bytes_max / APPLY_BYTES_DIVISOR
            && (purpose == Purpose::Progress || self.catch_up.covers(0))
    }
}

fn purpose<A>(cx: &Context<A>, region_id: RegionId, ranges: &[EntryRange]) -> Purpose {
    let Some(peer) = cx.peers.get(&region_id) else { return Purpose::Progress };
    let is_applied = ranges.iter().all(|range| range.low <= peer.applied.index);

    let is_current = |id| {
        let has_applied = |it: PeerStatus| it.id == id && it.matched >= peer.applied.index;
        peer.node.peers().any(has_applied) && peer.is_responsive(&cx.config, id)
    };
    if is_applied && peer.is_leader() && peer.node.is_quorum(is_current) {
        Purpose::CatchUp
    } else {
        Purpose::Progress
    }
}

fn retry<A>(cx: &mut Context<A>, region_id: RegionId) {
    if let Some(peer) = cx.peers.get_mut(&region_id) {
        peer.node.retry_entries();
    }
    cx.dirty.push(region_id);
}
