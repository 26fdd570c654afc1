//! Leader transfer (thesis 3.10). The leader tells the transferee to campaign immediately. The
//! transferee skips the pre-vote, and voters grant their votes even though they have recently heard
//! from the leader.
//!
//! Writes are unavailable from when the old leader stops accepting proposals until the new leader
//! is elected. A transfer has three steps, which keep that window short and avoid it entirely if no
//! node can take over:
//!
//! 1. The leader starts a heartbeat round to find out which followers are alive. It keeps accepting
//!    proposals.
//! 2. An eligible follower becomes the **transferee** once it has acknowledged that round and has
//!    caught up with the log as of the start of the round. The leader now rejects proposals. The
//!    transferee is missing at most the entries proposed during step 1.
//! 3. Once the transferee has the entire log, the leader sends it `TimeoutNow`. The leader resends
//!    `TimeoutNow` after each further heartbeat round that the transferee acknowledges.
//!
//! Step 1 must finish within one election timeout, and steps 2 and 3 together within another. An
//! unresponsive node never becomes the transferee, so a transfer to such a node neither blocks
//! writes nor ends the lease. Both limits grow on a slow disk or network, but only while the target
//! keeps responding.

use types::marks::sometimes;

use crate::{
    election::Campaign,
    error::{Error, TransferError},
    message::MessageBody,
    node::{Node, Rng},
    role::Role,
    storage::Storage,
};

/// A leader transfer in progress.
#[derive(Debug)]
pub(crate) struct Transfer {
    pub(crate) requested: TransferTarget,
    /// The node chosen to take over. While this is set, the leader rejects proposals.
    pub(crate) transferee: Option<u64>,
    /// Ticks since the transfer started, or since the transferee was chosen.
    elapsed: u32,
    /// The ticks that a quorum took to acknowledge the first round, up to two election timeouts.
    round_trip: u32,
    /// A follower counts as alive only if it has acknowledged this heartbeat round or a later one.
    round: u64,
    /// The leader's last index when the transfer started.
    last: u64,
}

/// The nodes that a leader transfer may choose from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TransferTarget {
    /// The node with this ID.
    Node(u64),
    /// Any voter except the listed ones.
    AnyExcept(Vec<u64>),
}

impl Transfer {
    /// Returns the ID of the transfer target, or 0 if none has been chosen yet.
    pub(crate) fn target(&self) -> u64 {
        match self.requested {
            TransferTarget::Node(target) => target,
            TransferTarget::AnyExcept(_) => self.transferee.unwrap_or(0),
        }
    }
}

impl<S: Storage, R: Rng> Node<S, R> {
    /// Starts a leader transfer to `target`. A follower forwards the request to its leader. The
    /// outcome appears in [`Ready::role`](crate::Ready).
    ///
    /// If a transfer is already in progress, naming the leader itself as `target` aborts that
    /// transfer, and naming a different target replaces it.
    pub fn transfer_leader(&mut self, target: u64) -> Result<(), TransferError> {
        let result = self.transfer_to(target);
        self.check_invariants();
        result
    }

    /// Starts a leader transfer to any voter that is not in `except`. Does nothing if this node is
    /// not the leader or a transfer is already in progress.
    ///
    /// The voter with the next higher ID is preferred, wrapping around to the lowest ID. After one
    /// heartbeat interval, any other voter qualifies too. If several nodes want to give up
    /// leadership, this order keeps them from passing leadership back and forth before the other
    /// voters have been tried.
    pub fn transfer_leader_to_any(&mut self, except: Vec<u64>) {
        if self.role.leader().is_some_and(|leader| leader.transfer.is_none()) {
            self.begin_transfer(TransferTarget::AnyExcept(except));
        }
        self.check_invariants();
    }

    /// Returns whether this node is the leader and a leader transfer is in progress.
    pub fn is_transferring_leader(&self) -> bool {
        self.role.leader().is_some_and(|leader| leader.transfer.is_some())
    }

    /// Returns whether this leader has sent `TimeoutNow` for a transfer that then timed out or was
    /// aborted. The transferee may still campaign at any time, so this leader has no lease for the
    /// rest of its term.
    pub fn has_failed_transfer(&self) -> bool {
        let leader = self.role.leader();
        leader.is_some_and(|leader| leader.sent_timeout_now && leader.transfer.is_none())
    }

    fn transfer_to(&mut self, target: u64) -> Result<(), TransferError> {
        let id = self.config.id;
        let is_voter = self.conf.voters.contains(&target);
        let Role::Leader(leader) = &mut self.role else {
            if self.leader == 0 {
                return Err(TransferError::NoLeader);
            }
            self.send(self.leader, MessageBody::TransferLeader { target });
            return Ok(());
        };

        if target == id {
            leader.transfer = None;
            return Ok(());
        }
        if !is_voter {
            return Err(TransferError::NotVoter { target });
        }

        if leader.transfer.as_ref().is_none_or(|transfer| transfer.target() != target) {
            self.begin_transfer(TransferTarget::Node(target));
        }
        Ok(())
    }

    fn begin_transfer(&mut self, requested: TransferTarget) {
        sometimes!("raft: leader transfer started");
        // The heartbeat responses also cause the leader to resend any lost appends.
        self.broadcast_heartbeat();

        let last = self.log.last_index();
        let Role::Leader(leader) = &mut self.role else { return };
        let round = leader.reads.last_round();
        leader.transfer =
            Some(Transfer { requested, transferee: None, elapsed: 0, round_trip: 0, round, last });
        leader.must_send_appends = true;
    }

    /// Advances the transfer after a response from `peer`. Chooses `peer` as the transferee if it
    /// qualifies, and sends it `TimeoutNow` once it has caught up.
    pub(crate) fn advance_transfer(&mut self, peer: u64) {
        let last = self.log.last_index();
        let Some(leader) = self.role.leader() else { return };
        let (Some(transfer), Some(progress)) = (&leader.transfer, leader.get(peer)) else { return };

        // Until a transferee is chosen, any eligible follower that is alive and has the log as of
        // the start of the transfer qualifies.
        let matched = progress.matched;
        let has_acked = progress.acked_round >= transfer.round;
        let is_transferee = match transfer.transferee {
            Some(transferee) => transferee == peer,
            None => {
                has_acked && matched >= transfer.last && self.is_eligible_transferee(transfer, peer)
            }
        };
        if !is_transferee {
            return;
        }

        // Choosing the transferee blocks proposals and restarts the timeout.
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        if transfer.transferee.is_none() {
            transfer.transferee = Some(peer);
            transfer.elapsed = 0;
        }

        if has_acked && matched == last {
            // Send `TimeoutNow` again if the transferee acknowledges a later round in this term.
            // Such an acknowledgement means that the transferee missed the message or could not
            // campaign yet.
            transfer.round = leader.reads.last_round() + 1;
            leader.sent_timeout_now = true;
            self.send(peer, MessageBody::TimeoutNow);
        }
    }

    /// Returns whether `peer` is currently an eligible target for `transfer`.
    fn is_eligible_transferee(&self, transfer: &Transfer, peer: u64) -> bool {
        let voters = &self.conf.voters;
        let except = match &transfer.requested {
            TransferTarget::Node(target) => return *target == peer && voters.contains(&peer),
            TransferTarget::AnyExcept(except) => except,
        };

        // Prefer the voter with the next higher ID. See `transfer_leader_to_any`.
        let id = self.config.id;
        let others =
            || voters.iter().copied().filter(|&voter| voter != id && !except.contains(&voter));
        let preferred = others().filter(|&voter| voter > id).min().or_else(|| others().min());
        let has_waited = transfer.elapsed >= self.config.heartbeat_ticks;
        preferred == Some(peer) || (has_waited && others().any(|voter| voter == peer))
    }

    pub(crate) fn tick_transfer(&mut self) {
        // The transferee must persist the last entries, and then its vote.
        let timeout = self.config.election_ticks + 2 * self.fsync_allowance();
        let Role::Leader(leader) = &mut self.role else { return };
        let transferee = leader.transfer.as_ref().and_then(|transfer| transfer.transferee);
        let is_unresponsive = transferee.and_then(|id| leader.get(id)).is_some_and(|progress| {
            self.now - progress.last_contact >= u64::from(self.config.election_ticks)
        });

        let Some(transfer) = &mut leader.transfer else { return };
        transfer.elapsed += 1;

        // A leader behind a slow network must be able to leave. Each step takes up to two
        // round trips.
        if transfer.transferee.is_none() && leader.reads.confirmed_round() < transfer.round {
            transfer.round_trip = transfer.elapsed.min(2 * self.config.election_ticks);
        }
        if is_unresponsive || transfer.elapsed >= timeout + 2 * transfer.round_trip {
            sometimes!("raft: leader transfer timed out");
            leader.transfer = None;
        }
    }

    /// Handles a leader transfer request forwarded by a follower.
    pub(crate) fn on_transfer_leader(&mut self, from: u64, target: u64) -> Result<(), Error> {
        if !self.conf.contains(from) {
            return Err(Error::UnknownPeer { from });
        }
        if matches!(self.role, Role::Leader(_)) {
            // No response is sent. The requester sees the outcome as a leader change.
            let _ = self.transfer_to(target);
        }
        Ok(())
    }

    pub(crate) fn on_timeout_now(&mut self, _from: u64) -> Result<(), Error> {
        self.start_campaign(Campaign::Transfer);
        Ok(())
    }
}
