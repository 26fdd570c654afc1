//! Keeps the large writes of some regions from delaying the small writes of others.
//!
//! All regions share one log and one applier, so a write waits for all bytes that were proposed
//! before it. While other regions receive small writes, the store therefore limits the large writes
//! in flight to a window. It also pauses them for twice as long as the window was full. Further
//! large writes wait here, and their regions take turns. Without small writes, a bulk load runs at
//! full speed.
//!
//! Only large writes wait. Any other request except a read first releases the waiting writes of its
//! region, so that the region's requests stay in order.

use std::collections::{BTreeMap, VecDeque};

use raft::MessageBody;
use types::{RegionId, marks::sometimes};

use crate::{
    command::Payload,
    config::StoreConfig,
    error::Result,
    store::{Context, Output, Request, RequestKind, Store},
};

/// The limit on the large writes in flight, as a multiple of their minimum size. One write of any
/// size may exceed it.
const WINDOW_WRITES: usize = 16;

/// The number of recent small writes from which large writes are limited. The count decays by a
/// tenth per tick, so this is about five per second.
const SMALL_WRITES_MIN: f64 = 5.0;

/// For this many ticks after a large write, its region's small writes do not count. They may be the
/// commits of the same bulk load.
const LARGE_REGION_TICKS: u64 = 50;

/// The number of ticks for which large writes pause after each tick with a full window.
const PAUSE_TICKS: u64 = 2;

/// A write stops counting as in flight after this many ticks, so that a region without a quorum
/// does not block the other regions.
const IN_FLIGHT_TICKS_MAX: u64 = 4;

/// A write that has waited for this many ticks ends the pause, before its client times out.
const WAIT_TICKS_MAX: u64 = 50;

/// The large writes in flight, and the requests that wait for them.
#[derive(Debug, Default)]
pub(crate) struct LargeWrites {
    in_flight: Vec<InFlight>,
    /// The waiting writes of each region, each with the tick of its arrival.
    waiting: BTreeMap<RegionId, VecDeque<(u64, Request)>>,
    waiting_bytes: usize,
    /// The regions in `waiting`, in the order of their turns.
    turns: VecDeque<RegionId>,
    /// The decaying number of small writes to regions that are not in `large_regions`.
    small_writes: f64,
    /// The tick of each region's last large write, if it is recent.
    large_regions: BTreeMap<RegionId, u64>,
    /// The remaining length of the pause, in ticks.
    pause_ticks: u64,
}

#[derive(Debug)]
struct InFlight {
    region_id: RegionId,
    index: u64,
    bytes: usize,
    proposed_at: u64,
}

impl LargeWrites {
    /// Counts the writes that another store leads. They need this store's log too.
    pub(crate) fn on_message<A>(
        &mut self,
        cx: &Context<A>,
        region_id: RegionId,
        message: &MessageBody,
    ) {
        let MessageBody::Append { entries, .. } = message else { return };
        let sizes = entries.iter().filter(|it| Payload::is_write(it)).map(|it| it.data.len());
        self.count_write(cx, region_id, sizes.max().unwrap_or(0));
    }

    pub(crate) fn tick<A>(&mut self, cx: &Context<A>) {
        self.small_writes *= 0.9;
        self.large_regions.retain(|_, written_at| cx.ticks < *written_at + LARGE_REGION_TICKS);

        let mut oldest = self.waiting.values().filter_map(VecDeque::front);
        let is_overdue = oldest.any(|(arrived_at, _)| cx.ticks >= arrived_at + WAIT_TICKS_MAX);
        if is_overdue || !self.is_limited() {
            self.pause_ticks = 0;
        } else if self.is_window_full(&cx.config) {
            self.pause_ticks =
                (self.pause_ticks + PAUSE_TICKS).min(PAUSE_TICKS * IN_FLIGHT_TICKS_MAX);
        } else {
            self.pause_ticks = self.pause_ticks.saturating_sub(1);
        }
    }

    fn count_write<A>(&mut self, cx: &Context<A>, region_id: RegionId, bytes: usize) {
        if bytes >= cx.config.large_write_bytes {
            self.large_regions.insert(region_id, cx.ticks);
        } else if bytes > 0 && !self.large_regions.contains_key(&region_id) {
            // With this cap, the limit ends about a second after the last small write.
            self.small_writes = (self.small_writes + 1.0).min(3.0 * SMALL_WRITES_MIN);
        }
    }

    fn is_limited(&self) -> bool {
        self.small_writes >= SMALL_WRITES_MIN
    }

    fn is_window_full(&self, config: &StoreConfig) -> bool {
        let bytes: usize = self.in_flight.iter().map(|write| write.bytes).sum();
        bytes >= WINDOW_WRITES * config.large_write_bytes
    }

    fn has_room(&self, config: &StoreConfig) -> bool {
        !self.is_limited() || (self.pause_ticks == 0 && !self.is_window_full(config))
    }

    fn push(&mut self, request: Request, now: u64) {
        sometimes!("store: large write waits for its turn");
        self.waiting_bytes += write_bytes(&request);
        let queue = self.waiting.entry(request.region_id).or_default();
        if queue.is_empty() {
            self.turns.push_back(request.region_id);
        }
        queue.push_back((now, request));
    }

    /// Takes a region's first waiting write. The region's next turn comes after all other regions.
    fn pop(&mut self, region_id: RegionId) -> Option<Request> {
        let queue = self.waiting.get_mut(&region_id)?;
        let (_, request) = queue.pop_front()?;
        self.waiting_bytes -= write_bytes(&request);

        self.turns.retain(|other| *other != region_id);
        if queue.is_empty() {
            self.waiting.remove(&region_id);
        } else {
            self.turns.push_back(region_id);
        }
        Some(request)
    }

    /// Takes the write whose turn it is.
    fn pop_next(&mut self) -> Option<Request> {
        self.pop(*self.turns.front()?)
    }
}

impl<A> Store<A> {
    /// Starts a request, unless it is a large write that must wait.
    pub(crate) fn schedule_request(&mut self, request: Request) -> Result<()> {
        let config = &self.cx.config;
        let writes = &mut self.large_writes;
        if write_bytes(&request) >= config.large_write_bytes
            && (!writes.turns.is_empty() || !writes.has_room(config))
            && let Some(leader) = self.cx.peers.get(&request.region_id).filter(|it| it.is_leader())
        {
            if writes.waiting_bytes > config.inbox_request_bytes_max {
                let result = Err(leader.busy("too many large writes are waiting"));
                self.cx.out.push(Output::Reply { token: request.token, result });
            } else {
                writes.push(request, self.cx.ticks);
            }
            return Ok(());
        }

        while let Some(earlier) = self.take_write_before(&request) {
            self.start_request(earlier)?;
        }
        self.start_request(request)
    }

    /// Forgets the large writes that have finished, and starts the waiting ones that now fit.
    pub(crate) fn advance_large_writes(&mut self) -> Result<()> {
        self.large_writes.in_flight.retain(|write| {
            let peer = self.cx.peers.get(&write.region_id);
            self.cx.ticks < write.proposed_at + IN_FLIGHT_TICKS_MAX
                && peer.is_some_and(|peer| peer.applied.index < write.index)
        });

        while self.large_writes.has_room(&self.cx.config)
            && let Some(request) = self.large_writes.pop_next()
        {
            self.start_request(request)?;
        }
        Ok(())
    }

    /// Takes a waiting write that `request` must not overtake.
    fn take_write_before(&mut self, request: &Request) -> Option<Request> {
        match &request.kind {
            RequestKind::AtomicWrite { .. } | RequestKind::Barrier => self.large_writes.pop_next(),
            kind if kind.is_read() => None,
            _ => self.large_writes.pop(request.region_id),
        }
    }

    fn start_request(&mut self, request: Request) -> Result<()> {
        let region_id = request.region_id;
        let bytes = write_bytes(&request);
        self.large_writes.count_write(&self.cx, region_id, bytes);
        if bytes < self.cx.config.large_write_bytes {
            return self.on_request(request);
        }

        // A rejected write leaves the log unchanged, and takes no room in the window.
        let last_index =
            |cx: &Context<A>| cx.peers.get(&region_id).map_or(0, |it| it.node.last_index());
        let before = last_index(&self.cx);
        self.on_request(request)?;
        let index = last_index(&self.cx);
        if index > before {
            let proposed_at = self.cx.ticks;
            self.large_writes.in_flight.push(InFlight { region_id, index, bytes, proposed_at });
        }
        Ok(())
    }
}

fn write_bytes(request: &Request) -> usize {
    match &request.kind {
        RequestKind::Write { command, .. } => command.len(),
        _ => 0,
    }
}
