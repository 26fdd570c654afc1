//! The store's part in reads: holding follower reads at the leader, and validating a read against its engine snapshot.
//!
//! Async-commit and one-phase transactions choose a commit timestamp above every read that the leader knows of. A follower
//! therefore sends its read timestamp with its ReadIndex request. The leader holds the request until the driver has raised
//! `max_ts` and no commit at or below the timestamp is in flight ([`Output::ReadAt`]). Only then does Raft get the request,
//! so the read index covers those commits.

use std::collections::VecDeque;

use engine::Snapshot as EngineSnapshot;
use types::{
    Region, RegionError, RegionId, TimeStamp, limits,
    marks::{mutant, sometimes},
};

use super::{Context, Output};
use crate::{
    error::{Error, Result},
    message::StoreMessage,
    state::{self, PeerState, RegionState},
};

/// A follower's request for a read index.
#[derive(Debug)]
struct HeldRead {
    number: u64,
    /// The tick at which it came.
    since: u64,
    message: StoreMessage,
    ts: TimeStamp,
}

/// The ReadIndex requests that the leaders of this store hold.
#[derive(Debug, Default)]
pub(super) struct FollowerReads {
    held: VecDeque<HeldRead>,
    last_number: u64,
}

impl FollowerReads {
    /// Holds a follower's request to read at `ts`. Returns the message if the peer does not lead.
    pub(super) fn hold<A>(
        &mut self,
        cx: &Context<A>,
        message: StoreMessage,
        ts: TimeStamp,
    ) -> Option<StoreMessage> {
        let leads = cx.peers.get(&message.region_id).is_some_and(|peer| peer.leads());
        if !leads || mutant!("leader_is_not_told_of_reads") {
            return Some(message);
        }
        if limits::HELD_READS_MAX <= self.held.len() {
            self.held.pop_front();
        }
        self.last_number += 1;
        self.held.push_back(HeldRead { number: self.last_number, since: cx.ticks, message, ts });
        None
    }

    /// Asks the driver about every held request.
    pub(super) fn poll<A>(&mut self, cx: &mut Context<A>) {
        // The follower gives up after an election timeout.
        let timeout = u64::from(cx.config.core.election_ticks);
        self.held.retain(|held| cx.ticks < held.since + timeout);
        for held in &self.held {
            let Some(peer) = cx.peers.get(&held.message.region_id) else { continue };
            let (number, range, ts) = (held.number, peer.region.range.clone(), held.ts);
            cx.out.push(Output::ReadAt { number, range, ts });
        }
    }

    /// Returns the request that the driver has cleared, if it is still held.
    pub(super) fn release(&mut self, number: u64) -> Option<StoreMessage> {
        let at = self.held.iter().position(|held| held.number == number)?;
        self.held.remove(at).map(|held| held.message)
    }
}

/// The region that a read may look at, in a snapshot of the engine that was taken after [`Output::Read`].
///
/// Entries of a later term than the read's must not be shown: their leader may answer reads from what it has applied, which
/// may be less, as long as nobody has asked it.
///
/// # Errors
/// The region has changed, or is gone, or has a later leader. `Err(Err(_))`: the engine failed.
pub fn check_read(
    snapshot: &dyn EngineSnapshot,
    region_id: RegionId,
    version: u64,
    term: u64,
) -> Result<Region, Result<RegionError, Error>> {
    let found = state::region_state(snapshot, region_id).map_err(|error| Err(error.into()))?;
    let is_live =
        |found: &RegionState| found.state == PeerState::Normal || mutant!("read_of_a_tombstone");
    let Some(RegionState { region, .. }) = found.filter(is_live) else {
        sometimes!("store: a read is refused in the snapshot because the peer is gone");
        return Err(Ok(RegionError::RegionNotFound { region: region_id }));
    };
    if region.epoch.version != version && !mutant!("read_without_region_check") {
        sometimes!("store: a read is refused in the snapshot because of a split");
        return Err(Ok(RegionError::EpochNotMatch { regions: vec![region] }));
    }
    let applied = state::apply_state(snapshot, region_id).map_err(|error| Err(error.into()))?;
    if applied.is_some_and(|applied| term < applied.term) {
        sometimes!("store: a read is refused in the snapshot because of a later leader");
        return Err(Ok(RegionError::NotLeader { region: region_id, leader: None }));
    }
    Ok(region)
}
