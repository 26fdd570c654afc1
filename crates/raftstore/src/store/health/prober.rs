//! Tests that this store's leaders work even if no client uses them, like CockroachDB's kvprober.
//!
//! The prober visits the leaders in key order, one per interval. It requests a ReadIndex, and
//! sometimes also proposes an empty entry. A replica applies that entry like the one of a new
//! leader: it changes no key, and counts as no traffic.

use types::{
    Bytes, RegionId,
    health::{Problem, ProblemKind},
};

use crate::store::{Context, DiskSpace, Output, Store, Token};

/// The token of the prober's reads. Drivers count their tokens up from far below.
const TOKEN: Token = Token(u64::MAX);

/// One in this many probes proposes an entry. An entry invalidates the region's coprocessor cache,
/// and frequent entries would keep the engine from ever flushing as idle.
const PROBES_PER_ENTRY: u64 = 6;

/// The number of regions among which one probe looks for a leader.
const SEARCH_REGIONS_MAX: usize = 256;

/// The state of a store's probes. At most one is in flight.
#[derive(Debug, Default)]
pub(crate) struct Prober {
    /// The start key of the last visited region.
    cursor: Option<Bytes>,
    started: u64,
    probe: Option<Probe>,
    pub(crate) is_idle: bool,
}

#[derive(Debug)]
struct Probe {
    region_id: RegionId,
    term: u64,
    since: u64,
    was_hibernated: bool,
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Read,
    AwaitRead,
    Propose,
    AwaitApply(u64),
}

impl Prober {
    /// Returns a problem if the probe in flight is overdue.
    pub(crate) fn problem<A>(&self, cx: &Context<A>) -> Option<Problem> {
        let overdue = self.probe.iter().filter(|it| cx.ticks >= it.since + cx.config.stall_ticks);
        Problem::of(ProblemKind::RaftProbe, overdue.map(|probe| probe.region_id))
    }

    /// Takes the result of the prober's read out of the store's outputs.
    pub(crate) fn take_reply<A>(&mut self, out: &mut Vec<Output<A>>) {
        let Some(probe) = self.probe.as_mut().filter(|it| it.step == Step::AwaitRead) else {
            return;
        };
        out.retain(|output| {
            probe.step = match output {
                Output::Read { token: TOKEN, .. } => Step::Propose,
                Output::Reply { token: TOKEN, .. } => Step::Read,
                _ => return true,
            };
            false
        });
    }
}

impl<A> Store<A> {
    /// Starts a probe if one is due, and advances the probe in flight.
    pub(super) fn tick_prober(&mut self) {
        let probe = self.prober.probe.take().or_else(|| self.start_probe());
        self.prober.probe = probe.and_then(|probe| self.advance_probe(probe));
    }

    fn start_probe(&mut self) -> Option<Probe> {
        let interval = self.cx.config.probe_ticks;
        if interval == 0 || !self.cx.ticks.is_multiple_of(interval) {
            return None;
        }

        let cursor = self.prober.cursor.take();
        let regions = self.regions.after(cursor.as_deref()).chain(self.regions.after(None));
        for (start, region_id) in regions.take(SEARCH_REGIONS_MAX) {
            self.prober.cursor = Some(start.clone());
            if let Some(peer) = self.cx.peers.get(&region_id).filter(|peer| peer.is_leader()) {
                self.prober.started += 1;
                return Some(Probe {
                    region_id,
                    term: peer.node.term(),
                    since: self.cx.ticks,
                    was_hibernated: peer.hibernation.is_hibernated(),
                    step: Step::Read,
                });
            }
        }
        None
    }

    /// Returns the probe unless it has ended. A rejected step is repeated at the next tick.
    fn advance_probe(&mut self, mut probe: Probe) -> Option<Probe> {
        // Every read gets a result, which must not reach the driver.
        if probe.step == Step::AwaitRead {
            return Some(probe);
        }

        // The watchdog covers elections and merges.
        let id = probe.region_id;
        let peer = self.cx.peers.get_mut(&id)?;
        let is_merging = self.merger.involves(id) || self.merger.is_paused(id);
        if !peer.is_leader() || peer.node.term() != probe.term || is_merging {
            return None;
        }

        // A standalone or idle store leaves its disk alone, and a full disk needs its space.
        let must_propose = self.prober.started.is_multiple_of(PROBES_PER_ENTRY)
            && !self.prober.is_idle
            && peer.region.peers.len() > 1
            && self.disk_space == DiskSpace::Sufficient
            && self.cx.links.all_have_capacity();
        match probe.step {
            Step::Read => {
                if peer.read(peer.region.epoch.version, TOKEN, false).is_ok() {
                    probe.step = Step::AwaitRead;
                }
            }
            Step::Propose if must_propose => {
                if let Ok((index, _)) = peer.node.propose(Bytes::new()) {
                    probe.step = Step::AwaitApply(index);
                }
            }
            Step::AwaitApply(index) if peer.applied.index < index => {}
            _ => {
                if probe.was_hibernated {
                    peer.hibernation.set_idle_ticks(self.cx.config.hibernate_ticks);
                }
                return None;
            }
        }
        self.hibernator.wake(&mut self.cx, id);
        Some(probe)
    }
}
