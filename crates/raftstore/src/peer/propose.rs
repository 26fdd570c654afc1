//! Admits writes and leader transfers, and tracks proposals until they are applied.

use std::time::Duration;

use raft::{ProposeError, TransferError};
use types::{Bytes, Peer as Member, PeerId, Region, RegionEpoch, RegionError, StoreId};

use super::Peer;
use crate::{
    command::Payload,
    request::{Admission, Rejection, Token},
};

/// The retry delay suggested in a `ServerIsBusy` error.
const BUSY_RETRY_AFTER: Duration = Duration::from_millis(50);

impl Peer {
    /// Proposes a write whose keys range from `first` to `last`. If `term` is set, the peer must be
    /// the leader in that term.
    pub(crate) fn write(
        &mut self,
        version: u64,
        term: Option<u64>,
        (first, last): (&Bytes, &Bytes),
        command: Bytes,
        unlogged_locks: &[Bytes],
        token: Token,
    ) -> Admission {
        self.check_leader()?;
        if term.is_some_and(|term| term != self.node.term()) {
            return Err(self.not_leader().into());
        }
        if version != self.region.epoch.version {
            return Err(Rejection::StaleEpoch);
        }

        for key in [first, last] {
            if !self.region.range.contains(key) {
                let region = Box::new(Region::clone(&self.region));
                return Err(RegionError::KeyNotInRegion { key: key.clone(), region }.into());
            }
        }

        self.replace_unlogged_locks(unlogged_locks, |peer| {
            peer.propose_write(version, command, token)
        })
    }

    /// Proposes a write that the caller has checked against the region at `version`.
    pub(crate) fn propose_write(
        &mut self,
        version: u64,
        command: Bytes,
        token: Token,
    ) -> Admission {
        let data = Payload::Write { version, command }.encode();
        let bytes = data.len();
        let result = self.node.propose(data);
        if result.is_ok() {
            self.unapplied_bytes = self.unapplied_bytes.saturating_add(bytes);
        }
        self.track_proposal(result, token)
    }

    /// Starts a leader transfer to the peer `to`.
    pub(crate) fn transfer_leader(&mut self, to: PeerId) -> Admission {
        self.check_leader()?;
        self.flush_locks().map_err(|error| self.rejection(error))?;
        self.node.transfer_leader(to.0).map_err(|error| match error {
            TransferError::NoLeader => self.not_leader().into(),
            TransferError::NotVoter { .. } => {
                self.invalid(&format!("cannot transfer leader to peer {to}: not a voter")).into()
            }
        })
    }

    /// Starts a leader transfer to any suitable voter that is not on one of the `stopping` stores.
    pub(crate) fn transfer_leader_away(&mut self, stopping: &[StoreId]) {
        // A sick or stopping store gives up its leadership even if the flush fails. The table then
        // counts its locks as lost.
        if let Err(error) = self.flush_locks() {
            tracing::debug!(region = %self.region.id, %error, "cannot flush pessimistic locks");
        }

        let is_stopping = |member: &&Member| stopping.contains(&member.store_id);
        let except =
            self.region.peers.iter().filter(is_stopping).map(|member| member.id.0).collect();
        self.node.transfer_leader_to_any(except);
    }

    pub(crate) fn check_leader(&self) -> Admission {
        if self.is_leader() && !self.lifecycle.is_removed() {
            Ok(())
        } else if self.node.needs_snapshot() && self.node.role().leader == 0 {
            Err(self.corrupt().into())
        } else {
            Err(self.not_leader().into())
        }
    }

    /// Checks that the peer is the leader and that `epoch` matches the region's epoch exactly.
    pub(crate) fn check_leader_and_epoch(&self, epoch: RegionEpoch) -> Admission {
        self.check_leader()?;
        if epoch == self.region.epoch { Ok(()) } else { Err(Rejection::StaleEpoch) }
    }

    /// Records `token` as pending until the proposal is applied. If Raft rejected the proposal,
    /// returns the corresponding region error.
    pub(crate) fn track_proposal(
        &mut self,
        result: Result<(u64, u64), ProposeError>,
        token: Token,
    ) -> Admission {
        let position = result.map_err(|error| self.rejection(error))?;
        self.proposals.insert(position, token);
        Ok(())
    }

    /// Converts Raft's reason for rejecting a proposal to a region error.
    pub(crate) fn rejection(&self, error: ProposeError) -> Rejection {
        let region = self.region_id();
        match error {
            ProposeError::NotLeader { .. } => self.not_leader().into(),
            ProposeError::TooLarge { bytes, .. } => {
                RegionError::RaftEntryTooLarge { region, size: bytes as u64 }.into()
            }
            // The leader transfer will finish soon, so the client should look up the leader and
            // retry.
            ProposeError::TransferInProgress => self.not_leader().into(),
            ProposeError::Busy { .. } => self.busy("too many uncommitted proposals").into(),
            ProposeError::ConfChangePending => {
                self.busy("another conf change is in progress").into()
            }
            ProposeError::ConfChangeInvalid(reason) => self.invalid(reason).into(),
        }
    }

    /// Returns an `EpochNotMatch` error with the peer's current region.
    pub(crate) fn epoch_not_match(&self) -> RegionError {
        RegionError::EpochNotMatch { regions: vec![Region::clone(&self.region)] }
    }

    /// Returns the error for a request that a pending merge does not allow. A sealed source responds
    /// like a region without a leader, because every client retries that error with a backoff.
    pub(crate) fn merge_in_progress(&self) -> RegionError {
        if self.is_sealed || !self.is_leader() {
            self.not_leader()
        } else {
            self.busy("a merge is in progress")
        }
    }

    /// Returns the error of a replica that cannot serve until it is rebuilt.
    pub(crate) fn corrupt(&self) -> RegionError {
        self.busy("the replica is corrupt")
    }

    pub(crate) fn invalid(&self, reason: &str) -> RegionError {
        RegionError::Invalid { region: self.region_id(), reason: reason.to_owned() }
    }

    pub(crate) fn busy(&self, reason: &str) -> RegionError {
        let reason = format!("region {}: {reason}", self.region_id());
        RegionError::ServerIsBusy { reason, retry_after: BUSY_RETRY_AFTER }
    }
}
