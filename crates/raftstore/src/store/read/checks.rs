//! Delays follower reads at the leader, and validates reads against their engine snapshots.
//!
//! Async-commit and one-phase transactions choose a commit timestamp above every read that the
//! leader knows of. A follower therefore sends its read timestamp with its ReadIndex request. The
//! leader queues the request until the driver has raised `max_ts` and no commit at or below the
//! timestamp is in flight ([`Output::CheckReadTs`]). Only then does Raft get the request, so the
//! read index covers those commits.

use std::collections::VecDeque;

use engine::Snapshot as EngineSnapshot;
use types::{
    Region, RegionError, RegionId, TimeStamp, limits,
    marks::{mutant, sometimes},
};

use crate::{
    error::{Error, Result},
    message::StoreMessage,
    state::{self, PeerState, RegionState},
    store::{Context, Output},
};

/// A follower's ReadIndex request that waits for its timestamp check.
#[derive(Debug)]
struct PendingRead {
    number: u64,
    /// The tick at which the request arrived.
    arrived_at: u64,
    message: StoreMessage,
    ts: TimeStamp,
}

/// The follower ReadIndex requests that wait for a timestamp check on this store.
#[derive(Debug, Default)]
pub(crate) struct FollowerReads {
    pending: VecDeque<PendingRead>,
    last_number: u64,
}

impl FollowerReads {
    /// Queues a follower's request to read at `ts` for a timestamp check. Returns the message
    /// unchanged if the local peer is not the leader.
    pub(crate) fn enqueue<A>(
        &mut self,
        cx: &Context<A>,
        message: StoreMessage,
        ts: TimeStamp,
    ) -> Option<StoreMessage> {
        let is_leader = cx.peers.get(&message.region_id).is_some_and(|peer| peer.is_leader());
        if !is_leader || mutant!("follower_read_skips_max_ts") {
            return Some(message);
        }

        if self.pending.len() >= limits::HELD_READS_MAX {
            self.pending.pop_front();
        }
        self.last_number += 1;
        self.pending.push_back(PendingRead {
            number: self.last_number,
            arrived_at: cx.ticks,
            message,
            ts,
        });
        None
    }

    /// Emits a timestamp check for every pending request, and drops expired requests.
    pub(crate) fn poll<A>(&mut self, cx: &mut Context<A>) {
        // Drop requests older than an election timeout, because the follower has given up on them.
        let timeout = u64::from(cx.config.core.election_ticks);
        self.pending.retain(|pending| cx.ticks < pending.arrived_at + timeout);
        for pending in &self.pending {
            let Some(peer) = cx.peers.get(&pending.message.region_id) else { continue };
            let range = peer.region.range.clone();
            cx.out.push(Output::CheckReadTs { number: pending.number, range, ts: pending.ts });
        }
    }

    /// Removes and returns a request that has passed its timestamp check, if the request is still
    /// pending.
    pub(crate) fn release(&mut self, number: u64) -> Option<StoreMessage> {
        let position = self.pending.iter().position(|pending| pending.number == number)?;
        self.pending.remove(position).map(|pending| pending.message)
    }
}

/// Validates a read against an engine snapshot taken after [`Output::Read`], and returns the region
/// in that snapshot.
///
/// The read must not observe entries of a later term than `term`. The leader of that later term may
/// not have applied those entries yet. Until a follower requests a read index, that leader serves
/// lease reads from its applied state, so a later read could return older data than this one.
///
/// # Errors
/// Returns `Err(Ok(_))` with a region error if the region was split, was removed or has applied
/// entries of a later term. Returns `Err(Err(_))` if the engine fails.
pub fn check_read(
    snapshot: &dyn EngineSnapshot,
    region_id: RegionId,
    version: u64,
    term: u64,
) -> Result<Region, Result<RegionError, Error>> {
    let found = state::region_state(snapshot, region_id).map_err(|error| Err(error.into()))?;
    let is_live = |found: &RegionState| found.state == PeerState::Normal;
    let Some(RegionState { region, .. }) = found.filter(is_live) else {
        sometimes!("store: read is rejected because its peer was destroyed");
        return Err(Ok(RegionError::RegionNotFound { region: region_id }));
    };

    if region.epoch.version != version {
        sometimes!("store: read is rejected because its region was split");
        return Err(Ok(RegionError::EpochNotMatch { regions: vec![region] }));
    }

    let applied = state::apply_state(snapshot, region_id).map_err(|error| Err(error.into()))?;
    if applied.is_some_and(|applied| applied.term > term) {
        sometimes!("store: read is rejected because a later term was applied");
        return Err(Ok(RegionError::NotLeader { region: region_id, leader: None }));
    }
    Ok(region)
}
