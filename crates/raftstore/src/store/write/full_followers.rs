//! Keeps leaders from filling a follower's store that is low on space or backlogged.
//!
//! While a region has a quorum without such a follower, its leader suspends replication before the
//! first write that the follower has no room for. The follower keeps voting, and catches up once it
//! has room. A region that receives only deletes is never suspended for low space.
//!
//! Without such a quorum, the leader rejects those writes and keeps replicating. Deletes and conf
//! changes can therefore commit in a cluster whose stores are all nearly full.
//!
//! A suspended follower also misses the deletes that would free its space. It therefore gets a
//! snapshot once the region has shrunk. A backlogged follower that asks for a snapshot gets it.

use std::collections::BTreeMap;

use raft::PeerStatus;
use raft_log::RaftLog;
use types::{PeerRole, RegionError, RegionId, marks::mutant};

use crate::{
    config::StoreConfig,
    peer::Peer,
    store::{Context, DiskSpace, liveness::links::Links, log::gc::BUSY_SEGMENTS},
};

/// A log suffix or a region is negligible if it is smaller than this fraction (1/n) of a log
/// segment, whose size follows the disk's. A follower gets it even if space is low.
const NEGLIGIBLE_DIVISOR: u64 = 1024;

/// The regions that this store leads and that have a follower without room.
#[derive(Debug, Default)]
pub(crate) struct FullFollowers {
    regions: BTreeMap<RegionId, Writes>,
}

/// What a leader knows about the writes in its log.
#[derive(Debug)]
struct Writes {
    term: u64,
    /// The index of the last entry that may add data.
    data_index: u64,
    /// The index of the last entry that may be a write, including deletes.
    write_index: u64,
    /// The region's size when a follower fell behind, or 0 if it is unknown.
    suspended_size: u64,
    /// The region's epoch version at that time. A split does not count as shrinking.
    version: u64,
    /// The tick of the last snapshot offer.
    offered_at: u64,
    /// The tick of the last write that added data.
    written_at: u64,
}

impl FullFollowers {
    /// Checks that a quorum has room for a write that needs the space level `required`, and records
    /// the write. The leader must propose it next.
    pub(crate) fn admit<A>(
        &mut self,
        cx: &Context<A>,
        leader: &Peer,
        required: DiskSpace,
    ) -> Result<(), RegionError> {
        if !has_full_follower(&cx.links, leader) {
            return Ok(());
        }

        let mut voters = leader.region.peers.iter().filter(|it| it.role != PeerRole::Learner);
        if let Some(full) = voters.find(|voter| cx.links.capacity(voter.store_id) < required)
            && !has_quorum(&cx.config, &cx.links, leader, |_, capacity| capacity >= required)
        {
            let store = full.store_id;
            if cx.links.status(store).is_some_and(|status| status.disk_space < required) {
                return Err(RegionError::DiskFull { store, region: leader.region_id() });
            }
            return Err(leader.busy(&format!("store {store} has a Raft log backlog")));
        }

        let writes = self.writes(&cx.log, leader, cx.ticks);
        writes.write_index = leader.node.last_index() + 1;
        if required == DiskSpace::Sufficient {
            writes.data_index = writes.write_index;
            writes.written_at = cx.ticks;
        }
        Ok(())
    }

    /// Suspends or resumes replication to each follower. Called before each Ready of a region.
    pub(crate) fn update<A>(&mut self, cx: &mut Context<A>, id: RegionId) {
        if self.regions.is_empty() && cx.links.all_have_capacity() {
            return;
        }
        let Some(peer) = cx.peers.get_mut(&id) else { return };
        if !peer.is_leader() || !has_full_follower(&cx.links, peer) {
            if self.regions.remove(&id).is_some() {
                resume_all(peer);
            }
            return;
        }

        let writes = self.writes(&cx.log, peer, cx.ticks);
        let mut low_on_space = Vec::new();
        for follower in peer.node.peers().collect::<Vec<_>>() {
            let Some(member) = peer.find(follower.id) else { continue };
            let capacity = cx.links.capacity(member.store_id);
            let status = cx.links.status(member.store_id);
            let is_low = status.is_some_and(|it| it.disk_space < DiskSpace::Sufficient);

            // A reset or corrupt follower cannot apply its log, so only a snapshot ends its backlog.
            let is_freed_by_snapshot = follower.needs_snapshot && !is_low;
            let is_suspended = !is_freed_by_snapshot
                && writes.exceed(capacity, &follower)
                && is_dispensable(&cx.config, &cx.log, &cx.links, peer, &follower, capacity);
            peer.node.suspend_replication(follower.id, is_suspended);

            if is_suspended && is_low {
                low_on_space.push(follower.id);
            }
        }

        let version = peer.region.epoch.version;
        if low_on_space.is_empty() || writes.suspended_size == 0 || writes.version != version {
            writes.version = version;
            writes.suspended_size = peer.size.bytes;
        }
        if !low_on_space.is_empty() && writes.is_offer_due(&cx.config, &cx.log, peer, cx.ticks) {
            writes.offered_at = cx.ticks;
            for follower in low_on_space {
                peer.node.send_snapshot(follower);
            }
        }
    }

    /// Resumes all replication once every store has room.
    pub(crate) fn tick<A>(&mut self, cx: &mut Context<A>) {
        if !cx.links.all_have_capacity() {
            return;
        }
        for region_id in std::mem::take(&mut self.regions).into_keys() {
            if let Some(peer) = cx.peers.get_mut(&region_id) {
                resume_all(peer);
            }
        }
    }

    pub(crate) fn forget(&mut self, region_id: RegionId) {
        self.regions.remove(&region_id);
    }

    fn writes(&mut self, log: &RaftLog, leader: &Peer, now: u64) -> &mut Writes {
        let new = || Writes::new(log, leader, now);
        let writes = self.regions.entry(leader.region_id()).or_insert_with(new);
        if writes.term != leader.node.term() {
            *writes = new();
        }
        writes
    }
}

impl Writes {
    /// Assumes that all existing entries add data, except for a negligible suffix.
    fn new(log: &RaftLog, leader: &Peer, now: u64) -> Writes {
        let index = log.compact_index_for_size(leader.region_id().0, negligible_bytes(log));
        Writes {
            term: leader.node.term(),
            data_index: index,
            write_index: index,
            suspended_size: 0,
            version: leader.region.epoch.version,
            offered_at: now,
            written_at: now,
        }
    }

    /// Returns whether the follower has yet to be sent a write that it has no room for.
    fn exceed(&self, capacity: DiskSpace, follower: &PeerStatus) -> bool {
        match capacity {
            DiskSpace::Sufficient => false,
            DiskSpace::Low => follower.next <= self.data_index,
            DiskSpace::None => follower.next <= self.write_index,
        }
    }

    /// Returns whether a snapshot would probably free space on the suspended followers.
    fn is_offer_due(&self, config: &StoreConfig, log: &RaftLog, leader: &Peer, now: u64) -> bool {
        if !leader.size.is_known() || now < self.offered_at + config.snapshot_ticks {
            return false;
        }

        // The size of a region with recent writes may be out of date.
        let is_quiet = now > self.written_at + u64::from(config.measure_ticks);
        let is_empty = is_quiet && leader.size.bytes <= negligible_bytes(log);
        is_empty || leader.size.bytes < self.suspended_size / 2
    }
}

fn negligible_bytes(log: &RaftLog) -> u64 {
    u64::from(log.options().segment_bytes) / NEGLIGIBLE_DIVISOR
}

fn has_full_follower(links: &Links, leader: &Peer) -> bool {
    let mut members = leader.region.peers.iter();
    members.any(|member| links.capacity(member.store_id) < DiskSpace::Sufficient)
        && !mutant!("full_follower_accepts_data")
}

/// Returns whether the leader has a quorum of members that are better off than `follower`.
fn is_dispensable(
    config: &StoreConfig,
    log: &RaftLog,
    links: &Links,
    leader: &Peer,
    follower: &PeerStatus,
    capacity: DiskSpace,
) -> bool {
    // A follower that is far behind leaves the quorum to others that have just as little room.
    let is_far_behind = follower.next < leader.node.first_index()
        || log.is_old_entry(leader.region_id().0, follower.next, BUSY_SEGMENTS);
    has_quorum(config, links, leader, |other, other_capacity| {
        let is_ahead = is_far_behind && other.matched > follower.matched;
        other_capacity > capacity || (other_capacity == capacity && is_ahead)
    })
}

/// Returns whether a quorum can acknowledge entries now, and passes `accepts` with its capacity.
fn has_quorum(
    config: &StoreConfig,
    links: &Links,
    leader: &Peer,
    accepts: impl Fn(&PeerStatus, DiskSpace) -> bool,
) -> bool {
    let first_index = leader.node.first_index();
    leader.node.is_quorum(|id| {
        let Some(progress) = leader.node.peers().find(|it| it.id == id) else { return false };
        let Some(member) = leader.find(id) else { return false };

        let can_append = !progress.needs_snapshot && progress.next >= first_index;
        can_append
            && leader.is_responsive(config, id)
            && accepts(&progress, links.capacity(member.store_id))
    })
}

fn resume_all(leader: &mut Peer) {
    for member in &leader.region.peers {
        leader.node.suspend_replication(member.id.0, false);
    }
}
