//! CompactLog: truncates a region's Raft log. Each replica truncates once the applied entries are
//! durable in its engine.
//!
//! The command limits the log of one region, even if a follower is down. Each store also truncates
//! logs locally, to limit the log of all regions together (`store/log/gc.rs`).

use raft_log::RaftLog;

use crate::{
    apply::{AppliedRegion, Effect, Outcome},
    command::{AdminCommand, Payload},
    config::StoreConfig,
    peer::Peer,
    store::LogHold,
};

/// Proposes a log compaction if the region's log has too many entries or bytes. The compaction
/// retains the entries that slightly lagging followers still need.
///
/// A responsive follower that lags further is probably receiving a snapshot or has just installed
/// one. Compacting now would force another snapshot, so compaction is postponed until the log is as
/// large as the region.
pub(crate) fn propose_if_due(config: &StoreConfig, log: &RaftLog, hold: LogHold, peer: &mut Peer) {
    let region = peer.region_id().0;
    let Some(bounds) = log.bounds(region) else { return };
    let applied = peer.applied.index;
    let bytes = log.bytes(region);

    let compacted = bounds.base_index.max(peer.proposed_admin.compact_index);
    let is_long = applied >= compacted + config.log_gc_entries;
    let is_large = bytes > config.log_gc_bytes;
    if !is_long && !is_large {
        return;
    }

    // Lagging followers can hold back the compaction only as far as this index.
    let mut retain_after = applied.saturating_sub(config.log_gc_retain_entries);
    if is_large {
        retain_after = retain_after.max(log.compact_index_for_size(region, config.log_gc_bytes));
    }

    let timeout = u64::from(config.core.election_ticks);
    let is_catching_up = |member: raft::PeerStatus| {
        member.ticks_since_contact < timeout && member.matched < retain_after
    };
    if bytes < peer.size.bytes && peer.node.peers().any(is_catching_up) {
        return;
    }

    let slowest = peer.node.peers().map(|peer| peer.matched).min().unwrap_or(applied);
    if slowest < retain_after && is_cheaper_than_snapshot(config, log, peer, slowest) {
        retain_after = slowest;
    }

    let index = slowest.max(retain_after).min(applied.saturating_sub(1));
    let Some(index) = hold.limit(log, peer.region_id(), index) else { return };
    if index > bounds.base_index {
        let command = AdminCommand::CompactLog { index };
        let payload = Payload::Admin { epoch: peer.region.epoch, command };
        // If Raft drops the proposal, the next log GC check proposes it again.
        if peer.node.propose(payload.encode()).is_ok() {
            peer.proposed_admin.compact_index = index;
        }
    }
}

/// Returns whether the entries after `matched` are smaller than the region, and may be kept.
fn is_cheaper_than_snapshot(
    config: &StoreConfig,
    log: &RaftLog,
    peer: &Peer,
    matched: u64,
) -> bool {
    // A new leader knows neither an absent follower's position, nor always the region's size.
    let has_entries = matched == 0 || matched + 1 >= peer.node.first_index();
    let region = peer.region_id().0;
    let size = peer.size.bytes_max();
    let is_smaller = || {
        !peer.size.is_known()
            || log.bytes(region) < size
            || log.compact_index_for_size(region, size) <= matched
    };
    has_entries && log.live_entries() < config.log_entries_max && is_smaller()
}

/// Applies a CompactLog command. It writes nothing to the engine, and only emits an effect for the
/// store.
pub(crate) fn apply<A>(
    replica: &AppliedRegion,
    index: u64,
    effects: &mut Vec<Effect>,
) -> Outcome<A> {
    effects.push(Effect::CompactLog { index: index.min(replica.applied.index) });
    Outcome::Changed(Vec::new())
}
