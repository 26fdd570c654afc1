//! Writes that are atomic across regions, on a store that is the only voter of those regions.
//!
//! The Raft log appends the entries of one loop iteration as one batch, which a crash keeps or
//! discards as a whole. A sole voter commits every entry in its log, at the latest after a restart.
//! A write is therefore atomic if all of its entries are proposed in one iteration, and none of
//! them can be rejected when it is applied.
//!
//! The applier rejects an entry that follows a split or the seal of a merge. A write waits here
//! until none of its regions has such a change in flight. Requests leave the queue in order.
//!
//! The regions still apply their entries separately, so the caller must keep readers from seeing a
//! partly applied write.

use std::collections::{BTreeMap, VecDeque};

use types::{Region, RegionError, RegionId, limits};

use crate::{
    error::{Error, Result},
    peer::Peer,
    request::{DiskSpace, RegionWrite, Response, Token},
    store::{Output, Store},
};

/// The part of Raft's limit on uncommitted bytes that is reserved for entry headers and for admin
/// entries that do not make a write wait.
const RESERVED_BYTES: usize = 1 << 20;

/// The atomic writes and barriers of a store.
pub(crate) struct AtomicWrites<A> {
    waiting: VecDeque<(Token, Waiting)>,
    proposed: BTreeMap<Token, Proposed<A>>,
}

/// A request that waits for its regions.
pub(crate) enum Waiting {
    /// A write, with the free disk space that it needs.
    Write(Vec<RegionWrite>, DiskSpace),
    Barrier,
}

/// A write whose entries are in the log.
struct Proposed<A> {
    /// The number of entries without a result.
    remaining: usize,
    /// The first failure, or else the latest response.
    result: Result<Response<A>, RegionError>,
}

impl<A> Default for AtomicWrites<A> {
    fn default() -> AtomicWrites<A> {
        AtomicWrites { waiting: VecDeque::new(), proposed: BTreeMap::new() }
    }
}

impl<A> AtomicWrites<A> {
    /// Queues a request, or rejects it if the queue is full.
    pub(crate) fn enqueue(&mut self, token: Token, request: Waiting, out: &mut Vec<Output<A>>) {
        if self.waiting.len() < limits::WRITES_WAITING_MAX {
            return self.waiting.push_back((token, request));
        }
        let reason = "too many writes are waiting for a split or merge".to_owned();
        let error = RegionError::ServerIsBusy { reason, retry_after: limits::RETRY_STOPPED_AFTER };
        out.push(Output::Reply { token, result: Err(error) });
    }

    /// Replaces the responses to the entries of each write with one response, after the last entry.
    pub(crate) fn join_replies(&mut self, out: &mut Vec<Output<A>>) {
        if self.proposed.is_empty() {
            return;
        }

        out.retain_mut(|output| {
            let Output::Reply { token, result } = output else { return true };
            let Some(write) = self.proposed.get_mut(token) else { return true };

            // Keep the first failure, or else the latest response.
            if write.result.is_ok() {
                std::mem::swap(&mut write.result, result);
            }
            write.remaining -= 1;
            if write.remaining > 0 {
                return false;
            }

            let write = self.proposed.remove(token).expect("write should still be registered");
            // An entry fails only if its peer stops. Other entries may have been applied.
            *result = write.result.map_err(|error| RegionError::Undetermined {
                reason: format!("a part of an atomic write failed: {error}"),
            });
            true
        });
    }
}

impl<A> Store<A> {
    /// Serves the queued requests until one has to wait. The caller must take the Readies of all
    /// dirty peers next, so that each write is appended in one batch.
    pub(crate) fn advance_atomic_writes(&mut self) -> Result<()> {
        while let Some((_, request)) = self.atomic_writes.waiting.front() {
            let is_ready = match request {
                Waiting::Write(parts, space) => self.can_propose(parts, *space),
                Waiting::Barrier => self.has_applied_all_logs(),
            };
            if is_ready == Ok(false) {
                break;
            }

            let Some((token, request)) = self.atomic_writes.waiting.pop_front() else { break };
            match (is_ready, request) {
                (Ok(_), Waiting::Write(parts, _)) if !parts.is_empty() => {
                    self.propose_parts(token, parts)?;
                }
                (checked, _) => {
                    let result = checked.map(|_| Response::Accepted);
                    self.cx.out.push(Output::Reply { token, result });
                }
            }
        }
        Ok(())
    }

    /// Returns whether Raft will accept every entry and the applier will apply it. Returns an error
    /// if waiting cannot help.
    fn can_propose(&self, parts: &[RegionWrite], space: DiskSpace) -> Result<bool, RegionError> {
        let config = &self.cx.config;
        let bytes_max = config.core.max_uncommitted_bytes.saturating_sub(RESERVED_BYTES);
        let mut is_ready = !self.backlog.is_backlogged();

        for part in parts {
            let region = part.region_id;
            let peer = self.cx.peers.get(&region).ok_or(RegionError::RegionNotFound { region })?;
            if peer.region.epoch.version != part.version {
                return Err(RegionError::EpochNotMatch {
                    regions: vec![Region::clone(&peer.region)],
                });
            }
            check_sole_voter(peer)?;

            if self.disk_space < space {
                return Err(RegionError::DiskFull { store: config.store_id, region });
            }
            let bytes = part.bytes();
            let largest = part.largest_entry_bytes();
            if bytes > bytes_max || largest > config.core.max_entry_bytes {
                return Err(RegionError::RaftEntryTooLarge { region, size: bytes as u64 });
            }

            // Waiting resolves these conditions. Check the other parts for errors in any case.
            is_ready &= peer.is_up_to_date()
                && peer.applied.index >= peer.proposed_admin.split_index
                && !peer.may_be_sealed()
                && !self.merger.involves(region)
                && !self.merger.is_paused(region)
                && peer.unapplied_bytes + bytes <= bytes_max;
        }
        Ok(is_ready)
    }

    /// Returns whether every peer has applied the entries that it found in its log at startup.
    /// Returns an error if this store does not hold the only copy of every key.
    fn has_applied_all_logs(&self) -> Result<bool, RegionError> {
        if !self.regions.gaps().is_empty() {
            let reason = "this store does not hold all keys".to_owned();
            return Err(RegionError::Invalid { region: RegionId(0), reason });
        }
        let mut is_ready = true;
        for (_, region_id) in self.regions.after(None) {
            let Some(peer) = self.cx.peers.get(&region_id) else { continue };
            check_sole_voter(peer)?;
            is_ready &= peer.is_up_to_date();
        }
        Ok(is_ready)
    }

    /// Proposes the entries of a write that has passed [`Store::can_propose`].
    fn propose_parts(&mut self, token: Token, parts: Vec<RegionWrite>) -> Result<()> {
        let mut remaining = 0;
        for RegionWrite { region_id, version, commands } in parts {
            self.hibernator.wake(&mut self.cx, region_id);
            for command in commands {
                let peer = self.cx.peers.get_mut(&region_id);
                if peer.is_none_or(|peer| peer.propose_write(version, command, token).is_err()) {
                    // Stop the store before it appends the entries that Raft has accepted.
                    let error = raft::Error::State("Raft rejected a part of an atomic write");
                    return Err(Error::Raft { region: region_id, error });
                }
                remaining += 1;
            }
        }

        let result = Ok(Response::Accepted);
        if remaining == 0 {
            self.cx.out.push(Output::Reply { token, result });
        } else {
            self.atomic_writes.proposed.insert(token, Proposed { remaining, result });
        }
        Ok(())
    }
}

fn check_sole_voter(peer: &Peer) -> Result<(), RegionError> {
    if peer.node.needs_snapshot() {
        return Err(peer.corrupt());
    }

    if peer.node.is_quorum(|member| member == peer.id.0) {
        Ok(())
    } else {
        Err(peer.invalid("other stores hold replicas of the region"))
    }
}
