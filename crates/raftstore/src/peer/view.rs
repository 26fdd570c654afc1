//! What others may know of a peer without asking it: where its region lies, who leads, and whether reads need no round.
//!
//! A **lease** lets a reader on any thread answer by itself. It takes a snapshot of the engine *first* and looks at the
//! lease *afterwards*: if the lease holds then, nobody else can have acknowledged a write before the snapshot. Four
//! things end it beside time: the peer leads no more, or hands over; an entry of its term is not applied yet (it may lie
//! behind what an earlier leader has acknowledged); a split that it has proposed is not applied yet (another store may
//! be further, and the new region's leader may acknowledge writes to keys that are the region's here); followers have
//! asked for reads in its term, and something committed is not applied yet (one of them may have applied and shown it).

use std::sync::Arc;

use raft::Lease as CoreLease;
use types::{
    Peer as Member, PeerId, Region, RegionEpoch, TimeStamp,
    marks::{mutant, sometimes},
};

use super::Peer;
use crate::events::Output;

/// What others may know of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerView {
    /// The region as it is applied.
    pub region: Arc<Region>,
    /// The peer on this store.
    pub peer_id: PeerId,
    /// Who leads, if that is known; also if it is this peer.
    pub leader: Option<Member>,
    /// Whether reads may be answered from what is applied.
    pub lease: Lease,
    /// The term in which it leads, once it has applied an entry of it, and with it everything of earlier terms. Who decides
    /// a write by looking at what is applied proposes it for this term.
    pub leads_in: Option<u64>,
    /// How many snapshots have replaced its data since the store has started. `None`: one is at it, and the engine shows a
    /// part of them.
    pub installs: Option<u32>,
    /// Up to here its data are complete: nothing will ever be committed at or below it that is not there.
    pub resolved_ts: TimeStamp,
}

impl PeerView {
    /// Whether the peer leads its region, as far as it knows.
    pub fn leads(&self) -> bool {
        self.leader.is_some_and(|leader| leader.id == self.peer_id)
    }
}

/// Until when reads need no round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lease {
    /// They need one.
    #[default]
    None,
    /// A quorum has promised not to vote for an election timeout from the beginning of this tick of the store on, or
    /// from later.
    Since(u64),
    /// For as long as the view stands: there is nobody else.
    Alone,
}

/// The view that a peer published last.
#[derive(Debug, Default)]
pub(super) struct Published {
    summary: Summary,
    /// The tick at which `leads_in` last changed.
    led_since: u64,
}

/// The parts of a view whose change must be published.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Summary {
    epoch: RegionEpoch,
    leader: Option<Member>,
    term: u64,
    leads: bool,
    installs: Option<u32>,
    lease: Lease,
}

impl Summary {
    /// The term in which it was said to lead.
    fn leads_in(&self) -> Option<u64> {
        self.leads.then_some(self.term)
    }
}

impl Peer {
    /// Says what has changed of the view, if anything has. `ticks` are those of the store.
    pub(crate) fn publish<A>(&mut self, ticks: u64, out: &mut Vec<Output<A>>) {
        if !self.lifecycle.is_initialized() {
            return;
        }
        let lease = self.lease(ticks);
        let summary = Summary {
            epoch: self.region.epoch,
            leader: self.find(self.node.role().leader),
            term: self.node.term(),
            leads: self.is_up_to_date(),
            installs: self.lifecycle.installing().is_none().then_some(self.installs),
            lease,
        };
        if summary == self.published.summary {
            return;
        }
        if summary.leads_in() != self.published.summary.leads_in() {
            self.published.led_since = ticks;
        }
        // A lease that begins, is renewed or ends says nothing new of anything else.
        if summary == (Summary { lease, ..self.published.summary }) {
            out.push(Output::Lease { region_id: self.region_id(), lease });
        } else {
            let view = PeerView {
                region: self.region.clone(),
                peer_id: self.id,
                leader: summary.leader,
                lease,
                leads_in: summary.leads_in(),
                installs: summary.installs,
                resolved_ts: self.resolved.ts(),
            };
            out.push(Output::View(Box::new(view)));
        }
        self.published.summary = summary;
    }

    /// Whether the peer has led since before the tick `since`, with all entries of earlier terms applied.
    pub(crate) fn has_led_since(&self, since: u64) -> bool {
        self.check_leads().is_ok()
            && self.published.summary.leads_in() == Some(self.node.term())
            && self.published.led_since < since
    }

    /// Whether it leads and has applied an entry of its term.
    fn is_up_to_date(&self) -> bool {
        let leads = self.leads() && self.lifecycle.is_active();
        leads && self.applied.term == self.node.term()
    }

    fn lease(&self, ticks: u64) -> Lease {
        let is_behind = self.applied.term != self.node.term()
            || self.applied.index < self.proposed_admin.split_index;
        // A follower may have shown what is not applied here.
        let shows_less = self.node.serves_followers()
            && self.applied.index < self.node.committed()
            && !mutant!("lease_behind_followers");
        if shows_less {
            sometimes!("store: there is no lease because followers may have shown more");
        }
        if is_behind || shows_less || !self.lifecycle.is_active() {
            return Lease::None;
        }
        match self.node.lease() {
            CoreLease::None => Lease::None,
            CoreLease::Ticks(ago) => Lease::Since(ticks.saturating_sub(ago)),
            CoreLease::Alone => Lease::Alone,
        }
    }
}
