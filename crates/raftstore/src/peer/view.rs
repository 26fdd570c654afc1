//! A peer's published view: its region, its leader and its lease. Other threads read the view
//! without contacting the peer.
//!
//! A **lease** lets any thread serve a read locally. The reader must take an engine snapshot
//! *first* and check the lease *afterwards*. If the lease is still valid, no other leader can have
//! acknowledged a write before the snapshot was taken.
//!
//! Apart from expiry, a peer has no lease in these cases:
//!
//! - The peer is not the leader, or is transferring its leadership.
//! - The peer has not applied an entry of its own term, so it may lack writes that an earlier
//!   leader acknowledged.
//! - The peer has proposed a split but has not applied it yet. Another store may have applied the
//!   split, and the child's leader may acknowledge writes to keys that still belong to the parent
//!   on this store.
//! - The peer has proposed or applied the seal of a merge. The target's leader may acknowledge
//!   writes to this region's keys.
//! - Followers have requested read indexes in the current term, and the peer has not applied all
//!   committed entries. A follower may already have applied those entries and served them to a
//!   client.

use std::sync::Arc;

use raft::Lease as CoreLease;
use types::{Peer as Member, PeerId, Region, RegionEpoch, StoreId, TimeStamp, marks::sometimes};

use super::{Peer, resolved::Progress};
use crate::{events::Output, lock_table::LockTable};

/// The published state of a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerView {
    /// The region's metadata as of the applied index.
    pub region: Arc<Region>,
    /// The ID of this store's peer.
    pub peer_id: PeerId,
    /// The region's leader, if known. It may be this peer.
    pub leader: Option<Member>,
    /// The lease under which reads can be served locally.
    pub lease: Lease,
    /// The term in which this peer leads. It is set once the peer has applied an entry of that
    /// term, and thus all entries of earlier terms. A caller that derives a write from the applied
    /// state must propose it for this term.
    pub leader_term: Option<u64>,
    /// The in-memory pessimistic locks. The table is set together with `leader_term`.
    pub locks: Option<Arc<LockTable>>,
    /// The number of snapshots installed since the store started. It is `None` during an
    /// installation, when the engine holds partial data.
    pub installs: Option<u32>,
    /// The resolved timestamp. The peer has applied every write that will ever commit at or below
    /// this timestamp.
    pub resolved_ts: TimeStamp,
}

impl PeerView {
    /// Returns whether the peer believes that it is the leader.
    pub fn is_leader(&self) -> bool {
        self.leader.is_some_and(|leader| leader.id == self.peer_id)
    }
}

/// A leader lease, which allows reads without a ReadIndex round trip.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lease {
    /// The peer has no lease, so reads need a ReadIndex.
    #[default]
    None,
    /// The lease started at this store tick. A quorum will not vote for another peer for at least
    /// one election timeout after the start of the tick.
    Since(u64),
    /// The peer is the only voter, so the lease lasts until the view changes.
    SoleVoter,
    /// The leader is hibernated, and the pings of its supporters' stores renew its lease.
    Pledged(Supporters),
}

impl Lease {
    pub(crate) fn supporters(self) -> Option<Supporters> {
        if let Lease::Pledged(supporters) = self { Some(supporters) } else { None }
    }
}

/// The voters that have pledged to treat pings as heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Supporters {
    /// One bit for each of the region's first 32 peers.
    members: u32,
    needed: u32,
}

impl Supporters {
    /// Returns `None` if fewer than `needed` members of `region` are supporters.
    pub(crate) fn new(
        region: &Region,
        needed: usize,
        is_supporter: impl Fn(&Member) -> bool,
    ) -> Option<Supporters> {
        let bits = region.peers.iter().zip(0..u32::BITS);
        let members: u32 = bits.map(|(member, bit)| u32::from(is_supporter(member)) << bit).sum();
        let needed = u32::try_from(needed).ok()?;
        (members.count_ones() >= needed).then_some(Supporters { members, needed })
    }

    /// Returns whether the leader forms a quorum with the supporters on the renewed stores.
    pub(crate) fn has_quorum(self, region: &Region, is_renewed: impl Fn(StoreId) -> bool) -> bool {
        let bits = region.peers.iter().zip(0..u32::BITS);
        let renewed = bits
            .filter(|(member, bit)| self.members >> bit & 1 == 1 && is_renewed(member.store_id));
        renewed.count() >= self.needed as usize
    }
}

/// Tracks the last published view, in order to detect changes.
#[derive(Debug, Default)]
pub(super) struct Published {
    summary: Summary,
    /// The tick at which `leader_term` last changed or the region gained keys.
    led_since: u64,
}

/// The fields of a view that trigger a new publication when they change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Summary {
    epoch: RegionEpoch,
    leader: Option<Member>,
    term: u64,
    is_leader: bool,
    installs: Option<u32>,
    lease: Lease,
}

impl Summary {
    /// Returns the term if the peer is the leader and has applied an entry of that term.
    fn leader_term(&self) -> Option<u64> {
        self.is_leader.then_some(self.term)
    }
}

impl Peer {
    /// Publishes the peer's view if it has changed. `ticks` is the store's tick count.
    pub(crate) fn publish<A>(
        &mut self,
        ticks: u64,
        hibernated_lease: Lease,
        out: &mut Vec<Output<A>>,
    ) {
        if !self.lifecycle.is_initialized() {
            return;
        }

        let lease = self.lease(ticks, hibernated_lease);
        let summary = Summary {
            epoch: self.region.epoch,
            leader: self.find(self.node.role().leader),
            term: self.node.term(),
            is_leader: self.is_up_to_date(),
            installs: self.lifecycle.installing().is_none().then_some(self.installs),
            lease,
        };
        if summary == self.published.summary {
            return;
        }

        if summary.leader_term() != self.published.summary.leader_term() {
            self.published.led_since = ticks;
        }

        // If only the lease has changed, publish just the lease.
        if summary == (Summary { lease, ..self.published.summary }) {
            out.push(Output::Lease { region_id: self.region_id(), lease });
        } else {
            let view = PeerView {
                region: self.region.clone(),
                peer_id: self.id,
                leader: summary.leader,
                lease,
                leader_term: summary.leader_term(),
                locks: self.locks.as_ref().map(|locks| Arc::clone(&locks.table)),
                installs: summary.installs,
                resolved_ts: self.resolved.ts(),
            };
            out.push(Output::View(Box::new(view)));
        }
        self.published.summary = summary;
    }

    /// Returns whether the leader has published a lease and accepts in-memory locks. Both may
    /// otherwise be waiting for an entry to be applied.
    pub(crate) fn is_fully_serving(&self) -> bool {
        self.published.summary.lease != Lease::None
            && self.locks.as_ref().is_some_and(|locks| locks.is_open)
    }

    /// Discards the resolved timestamp, because the region may have gained keys at log index
    /// `index`. Lock scans that started before the tick `now` did not cover those keys.
    pub(crate) fn reset_resolved(&mut self, index: u64, now: u64) {
        self.resolved = Progress::starting_at(index);
        self.published.led_since = now;
    }

    /// Returns whether the peer has been the leader since before the tick `since`, with all entries
    /// of earlier terms applied.
    pub(crate) fn has_led_since(&self, since: u64) -> bool {
        self.check_leader().is_ok()
            && self.published.summary.leader_term() == Some(self.node.term())
            && self.published.led_since < since
    }

    /// Returns whether the peer is the leader and has applied an entry of its term.
    pub(crate) fn is_up_to_date(&self) -> bool {
        let is_leader = self.is_leader() && self.lifecycle.is_active();
        is_leader && self.applied.term == self.node.term()
    }

    #[inline]
    fn lease(&self, ticks: u64, hibernated_lease: Lease) -> Lease {
        let is_behind = self.applied.term != self.node.term()
            || self.applied.index < self.proposed_admin.split_index
            || self.may_be_sealed();

        // A follower may have served committed entries that this leader has not applied yet.
        let may_trail_followers =
            self.node.serves_followers() && self.applied.index < self.node.committed();
        if may_trail_followers {
            sometimes!("store: lease is suspended because followers may have applied more");
        }

        if is_behind || may_trail_followers || !self.lifecycle.is_active() {
            return Lease::None;
        }
        match self.node.lease() {
            CoreLease::None => hibernated_lease,
            CoreLease::Ticks(age_ticks) => Lease::Since(ticks.saturating_sub(age_ticks)),
            CoreLease::SoleVoter => Lease::SoleVoter,
        }
    }
}
