//! Recent entries in memory: what is not written yet, because it can be read nowhere else, and what was written lately,
//! because it is read soon.
//!
//! Each region keeps the last entries of its log, without a hole. The bound is over all regions, and the entry that was
//! appended first goes first, whoever owns it.

use std::collections::VecDeque;

use rustc_hash::FxHashMap;
use types::Bytes;

use crate::{index::Region, log::Ticket};

/// An entry in memory, beside its location.
#[derive(Clone, Debug)]
pub(crate) struct Recent {
    ticket: Ticket,
    pub(crate) kind: u8,
    pub(crate) data: Bytes,
}

/// Who is next to leave. An item outlives its entry if that was dropped from the log.
#[derive(Debug)]
struct Queued {
    ticket: Ticket,
    region: u64,
    index: u64,
}

/// What an entry costs beside its data: its places in the queue and in the region, allocations of `Bytes`.
const OVERHEAD: usize = 128;

/// The bound over all regions.
#[derive(Debug)]
pub(crate) struct Cache {
    queue: VecDeque<Queued>,
    data_bytes: usize,
    max: usize,
}

impl Cache {
    pub(crate) fn new(max: usize) -> Cache {
        Cache { queue: VecDeque::new(), data_bytes: 0, max }
    }

    /// Bytes in memory, about. What has left the log is in it until its turn to leave the queue.
    pub(crate) fn bytes(&self) -> usize {
        self.data_bytes + self.queue.len() * OVERHEAD
    }

    /// Takes the entry at `index`, which is the last of its region.
    pub(crate) fn push(
        &mut self,
        recent: &mut VecDeque<Recent>,
        ticket: Ticket,
        (region, index): (u64, u64),
        (kind, data): (u8, Bytes),
    ) {
        self.data_bytes += data.len();
        self.queue.push_back(Queued { ticket, region, index });
        recent.push_back(Recent { ticket, kind, data });
    }

    /// Lets the entries of one region go, if all of them are written.
    pub(crate) fn rest(&mut self, recent: &mut VecDeque<Recent>, durable: Ticket) {
        if recent.iter().all(|entry| entry.ticket <= durable) {
            self.forget(std::mem::take(recent).into_iter());
        }
    }

    /// Forgets entries that are dropped from the log.
    pub(crate) fn forget(&mut self, dropped: impl Iterator<Item = Recent>) {
        self.data_bytes -= dropped.map(|recent| recent.data.len()).sum::<usize>();
    }

    /// Lets go what is too much and written: `durable` is the last ticket that is.
    pub(crate) fn trim(&mut self, regions: &mut FxHashMap<u64, Box<Region>>, durable: Ticket) {
        while self.max < self.bytes()
            && let Some(Queued { ticket, region, index }) = self.queue.front()
            && *ticket <= durable
        {
            if let Some(region) = regions.get_mut(region)
                && region.first_recent() == *index
                && region.recent.front().is_some_and(|recent| recent.ticket == *ticket)
            {
                self.forget(region.recent.pop_front().into_iter());
            }
            self.queue.pop_front();
        }
    }
}
