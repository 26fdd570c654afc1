//! Log replication and commit (Raft paper 5.3 and 5.4.2; thesis 3.5, 3.6 and 10.2.1).
//!
//! Proposals and acknowledgements do not send anything directly. They only set a flag.
//! [`Node::ready`] then checks each follower once and sends the entries, commit index or snapshot
//! that it needs. The message count therefore scales with the number of Readies, not the number of
//! proposals. The leader persists the entries in the same Ready, in parallel with replication.
//!
//! A follower that rejects an append returns a hint: the last position at which the two logs may
//! match, based on the terms of the follower's entries. Starting from the hint, the leader searches
//! its own log in the same way. Each round trip thus skips a whole term (Raft paper, end of 5.3).

use bytes::Bytes;
use types::marks::{buggify, mutant, sometimes};

use crate::{
    config::Config,
    entry::{Entry, EntryKind},
    error::{Error, ProposeError, StorageError},
    log::{AppendOutcome, Log},
    membership::ConfState,
    message::{Message, MessageBody, RejectHint},
    node::{Node, Rng},
    progress::{IDLE_CAPACITY, Progress, ProgressState},
    quorum,
    role::{Leader, Role},
    storage::Storage,
};

impl<S: Storage, R: Rng> Node<S, R> {
    pub(crate) fn propose_normal(
        &mut self,
        data: impl IntoIterator<Item = Bytes>,
    ) -> Result<(std::ops::Range<u64>, u64), ProposeError> {
        let mut uncommitted = self.check_can_propose()?;
        let start = self.log.last_index() + 1;

        for data in data {
            if let Err(error) = self.check_proposal_size(data.len(), uncommitted) {
                // A batch is atomic, so remove the entries that it has already appended.
                if self.log.last_index() >= start {
                    self.log.truncate(start);
                }
                return Err(error);
            }
            uncommitted += data.len();
            self.append_entry(EntryKind::Normal, data);
        }

        self.on_proposed(uncommitted);
        Ok((start..self.log.last_index() + 1, self.term))
    }

    /// Checks a proposal of `bytes` against the limits on entry size and uncommitted size.
    fn check_proposal_size(&self, bytes: usize, uncommitted: usize) -> Result<(), ProposeError> {
        let max = self.config.max_entry_bytes;
        if bytes > max {
            return Err(ProposeError::TooLarge { bytes, max });
        }

        // Always accept a proposal if nothing is uncommitted. Otherwise an entry larger than
        // `max_uncommitted_bytes` could never be proposed.
        if uncommitted > 0 && uncommitted.saturating_add(bytes) > self.config.max_uncommitted_bytes
        {
            sometimes!("raft: proposal rejected by uncommitted size limit");
            return Err(ProposeError::Busy { uncommitted });
        }
        Ok(())
    }

    /// Checks that this node can accept proposals. Returns the current number of uncommitted bytes.
    pub(crate) fn check_can_propose(&self) -> Result<usize, ProposeError> {
        let Role::Leader(leader) = &self.role else {
            return Err(ProposeError::NotLeader { leader: self.leader });
        };
        let has_transferee = leader.transfer.as_ref().is_some_and(|transfer| {
            transfer.transferee.is_some() || mutant!("transfer_to_dead_node_blocks_proposals")
        });
        if has_transferee || leader.removed_at.is_some() || self.log.held_removal().is_some() {
            return Err(ProposeError::TransferInProgress);
        }
        Ok(leader.uncommitted_bytes)
    }

    /// Updates the leader's state after it has appended proposals. `uncommitted` is the new total
    /// of uncommitted bytes.
    pub(crate) fn on_proposed(&mut self, uncommitted: usize) {
        let last = self.log.last_index();
        let id = self.config.id;
        let Role::Leader(leader) = &mut self.role else { return };

        leader.uncommitted_bytes = uncommitted;
        leader.must_send_appends = true;
        if let Some(own_progress) = leader.get_mut(id) {
            own_progress.next = last + 1;
        }
    }

    /// Subtracts the newly delivered `committed` entries from the leader's uncommitted size.
    pub(crate) fn reduce_uncommitted_size(&mut self, committed: &[Entry]) {
        let Role::Leader(leader) = &mut self.role else { return };
        // Entries of earlier terms were never added to the total.
        for entry in committed.iter().filter(|entry| entry.index >= leader.term_start_index) {
            leader.uncommitted_bytes = leader.uncommitted_bytes.saturating_sub(entry.data.len());
        }
    }

    /// Sends each follower the entries, commit index or snapshot that it needs.
    pub(crate) fn send_appends(&mut self) {
        let id = self.config.id;
        let term = self.term;
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return };
        if !leader.must_send_appends {
            return;
        }
        leader.must_send_appends = false;

        let commit_to_send = leader.commit_to_send(&self.log, &self.config);
        leader.commit_to_send = commit_to_send;
        let term_start_index = leader.term_start_index;
        let outbox = &mut self.messages;
        let log = &self.log;
        let config = &self.config;

        for progress in leader.progress.iter_mut().filter(|progress| progress.id != id) {
            let to = progress.id;
            let mut send = |body| outbox.push(Message { from: id, to, term, body });
            while should_send_append(progress, log, config, commit_to_send) {
                match build_append(progress, log, config, term_start_index, term) {
                    Ok(Some(append)) => send(append),
                    Ok(None) => break,
                    Err(StorageError::Compacted) => {
                        if let Some(snapshot) = build_snapshot(progress, log, now) {
                            send(snapshot);
                        }
                        break;
                    }
                    // The entries cannot be read. Retry after the next heartbeat response.
                    Err(StorageError::Unavailable | StorageError::Failed(_)) => {
                        progress.become_probe(progress.next, true);
                        break;
                    }
                }
            }
        }
    }

    /// Returns whether an append or snapshot can be sent to any follower now.
    pub(crate) fn has_appends(&self) -> bool {
        let Some(leader) = self.role.leader().filter(|leader| leader.must_send_appends) else {
            return false;
        };

        let id = self.config.id;
        let log = &self.log;
        let config = &self.config;
        let commit_to_send = leader.commit_to_send(log, config);
        let mut others = leader.progress.iter().filter(|progress| progress.id != id);
        others.any(|progress| should_send_append(progress, log, config, commit_to_send))
    }

    /// Handles an append from the leader. `index` and `log_term` identify the entry that precedes
    /// `entries`.
    pub(crate) fn on_append(
        &mut self,
        from: u64,
        index: u64,
        log_term: u64,
        entries: Vec<Entry>,
        commit: u64,
    ) -> Result<(), Error> {
        assert_eq!(self.leader, from, "only the leader of the current term may change the log");

        // The log does not record the initial configuration, so a new node needs a snapshot first.
        let is_new = self.conf.voters.is_empty() && self.conf == ConfState::default();
        if is_new || self.needs_snapshot() {
            return self.send_append_response(from, index, Some(RejectHint::NEEDS_SNAPSHOT));
        }

        let matched = index + entries.len() as u64;
        if matched < self.log.committed() {
            // The append is stale. The local log matches the leader's log up to the commit index,
            // so acknowledge the commit index.
            return self.send_append_response(from, self.log.committed(), None);
        }

        // The consistency check: the log must contain the preceding entry. An entry below the
        // commit index always matches, even if it has been compacted.
        if !self.log.match_term(index, log_term)?
            && index >= self.log.committed()
            && !(mutant!("append_skips_prev_check") && index <= self.log.last_index())
        {
            sometimes!("raft: append rejected");
            let (hint_index, hint_term) = self.log.find_conflict_by_term(index, log_term)?;
            let hint = RejectHint { index: hint_index, term: hint_term };
            return self.send_append_response(from, index, Some(hint));
        }

        // A correct leader has every committed entry. A conflict with one means that some node has
        // lost durable state, and accepting the append would spread that loss.
        if let AppendOutcome::Diverged { index } = self.log.truncate_and_append(entries)? {
            return Err(Error::Divergence { from, index });
        }
        assert!(matched <= self.log.last_index(), "cannot acknowledge entries that the log lacks");

        // Local entries after `matched` may differ from the leader's, so they must not be
        // committed.
        self.record_peer_commit(commit.min(matched));
        self.send_append_response(from, matched, None)
    }

    /// Advances the commit index to `index`. The driver calls this when it learns the index from
    /// the current leader outside of Raft messages. The leader must have confirmed that `index` is
    /// committed and that this node's log matches up to `index`.
    pub fn learn_commit(&mut self, index: u64) {
        assert!(!self.is_reset(), "the log of a reset node matches no leader's log");
        self.record_peer_commit(index.min(self.log.last_index()));
        self.check_invariants();
    }

    /// Commits up to `index`, which another node has reported as committed. The local log must
    /// match up to `index`.
    pub(crate) fn record_peer_commit(&mut self, index: u64) {
        self.peer_commit = self.peer_commit.max(index);
        self.log.commit_to(index);
    }

    /// Queues the response to an append or snapshot. An acknowledgement is sent once the received
    /// data is durable.
    pub(crate) fn send_append_response(
        &mut self,
        to: u64,
        index: u64,
        reject: Option<RejectHint>,
    ) -> Result<(), Error> {
        let commit = self.log.committed();
        let response = MessageBody::AppendResponse { index, commit, reject };

        // Behind a slow write, rejections would keep arriving long after the leader has filled the
        // gap. Each one would shrink the leader's window to a single message again.
        let reports_gap = reject.is_some_and(|hint| hint != RejectHint::NEEDS_SNAPSHOT);
        if reports_gap && self.write_age() > 1 {
            self.send_without_fsync(to, response);
        } else {
            self.send(to, response);
        }
        Ok(())
    }

    pub(crate) fn on_append_response(
        &mut self,
        from: u64,
        index: u64,
        commit: u64,
        reject: Option<RejectHint>,
    ) -> Result<(), Error> {
        let last = self.log.last_index();
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return Ok(()) }; // No longer the leader.
        let Some(progress) = leader.get_mut(from) else {
            return Err(Error::UnknownPeer { from }); // The peer has since been removed.
        };
        progress.mark_active(now);

        if reject == Some(RejectHint::NEEDS_SNAPSHOT) {
            self.on_snapshot_requested(from, commit.min(last));
            return Ok(());
        }
        if let Some(hint) = reject {
            return self.on_append_rejected(from, index, hint);
        }

        // A match index past the log would count towards the quorum of entries that are proposed
        // later, and that the follower has never received.
        if index > last || index < commit {
            return Err(Error::Malformed(
                "append response index is past the leader's log or below its own commit index",
            ));
        }

        // Responses can be reordered, so an older one must not lower what the leader knows.
        progress.committed = progress.committed.max(commit);
        progress.sent_commit = progress.sent_commit.max(progress.committed);
        self.on_append_accepted(from, index)
    }

    /// Handles a follower's rejection of the append whose preceding entry is at `index`.
    fn on_append_rejected(&mut self, from: u64, index: u64, hint: RejectHint) -> Result<(), Error> {
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let Some(progress) = leader.get_mut(from) else { return Ok(()) };

        // The rejection is stale if the follower has since acknowledged this index.
        if index <= progress.matched {
            return Ok(());
        }
        match &progress.state {
            ProgressState::Replicate { inflights, .. } => {
                // One gap rejects a whole window, and those rejections can arrive after pipelining
                // has resumed. Each would shrink the window and resend entries again. A current
                // rejection follows an in-flight append, and its hint covers all acknowledged
                // entries. If a gap remains, the probe after the next heartbeat finds it.
                let is_stale =
                    !inflights.has_append_ending_at(index) || hint.index < progress.matched;
                if is_stale && !mutant!("stale_response_restarts_replication") {
                    sometimes!("raft: stale rejection ignored");
                    return Ok(());
                }
                sometimes!("raft: pipelined append rejected");
                progress.congestion_window = 1;
            }
            // Ignore rejections of anything but the current probe.
            ProgressState::Probe { .. } if index != progress.next - 1 => return Ok(()),
            ProgressState::Probe { .. } => {}
            ProgressState::Snapshot { .. } => return Ok(()),
        }

        // Probe at the last position at which the two logs may still match.
        let search_from = hint.index.min(index.saturating_sub(1));
        let (probe_index, _) = self.log.find_conflict_by_term(search_from, hint.term)?;
        progress.become_probe(probe_index + 1, false);
        assert!(
            progress.next <= index,
            "each rejection must move the probe back, or it never ends"
        );
        leader.must_send_appends = true;
        Ok(())
    }

    /// Handles a follower's acknowledgement that it has persisted the log up to `index`.
    fn on_append_accepted(&mut self, from: u64, index: u64) -> Result<(), Error> {
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let Some(progress) = leader.get_mut(from) else { return Ok(()) };

        let advanced = progress.maybe_update(index);
        match progress.state {
            // Start pipelining once the logs match up to the probe. A rejection can overtake earlier
            // acknowledgements, and resuming from those would resend entries that the follower has.
            ProgressState::Probe { .. }
                if progress.next == progress.matched + 1
                    || (advanced && mutant!("stale_response_restarts_replication")) =>
            {
                progress.become_replicate();
            }
            // A late acknowledgement of an older append says nothing about the snapshot. Resuming
            // from it would find the entries compacted, and send a second snapshot.
            ProgressState::Snapshot { index, .. } if index <= progress.matched => {
                progress.become_replicate();
            }
            _ => {}
        }
        leader.must_send_appends = true;

        self.advance_transfer(from);
        if advanced && index > self.log.quorum_committed() {
            self.advance_commit();
        }
        self.step_down_if_removed();
        Ok(())
    }

    /// Advances the commit index to the highest index that a quorum has persisted.
    ///
    /// Only entries from the leader's own term are committed by counting replicas. Earlier entries
    /// commit along with them. Figure 8 of the Raft paper shows how committed entries could be lost
    /// without this rule.
    pub(crate) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };

        // The leader sends entries before its own fsync, so it counts only for what is on its disk.
        // A quorum of followers can commit an entry without it.
        let quorum_index = quorum::quorum_value(&self.conf, |id| {
            leader.get(id).map_or(0, |progress| progress.matched)
        });

        // An older entry can be on a quorum and still be overwritten, by a candidate whose last
        // entry has a higher term. No such candidate wins once a quorum has an entry of this term.
        if quorum_index < leader.term_start_index && !mutant!("commit_older_term_by_counting") {
            return;
        }

        if self.log.commit_to(quorum_index) {
            leader.must_send_appends = true;

            // The lease runs from the append, not from now. The followers' promises not to vote
            // began when the entry arrived, which may be long before their acknowledgements did.
            if let Some(append_tick) = leader.append_times.append_tick(quorum_index) {
                leader.reads.extend_lease(append_tick);
            }
        }
    }

    /// Suspends or resumes replication to a follower that has no room for entries. A suspended
    /// follower still gets heartbeats. The suspension ends with this node's leadership.
    pub fn suspend_replication(&mut self, peer: u64, is_suspended: bool) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.get_mut(peer) else { return };
        if progress.is_suspended != is_suspended {
            progress.is_suspended = is_suspended;
            if std::mem::take(&mut progress.is_snapshot_allowed) {
                progress.needs_snapshot = false;
            }
            leader.must_send_appends = true;
        }
    }

    /// Stops pipelining to `peer` after a send failure, because other in-flight appends may be lost
    /// too.
    pub(crate) fn on_unreachable(&mut self, peer: u64) {
        let Some(progress) = self.role.leader_mut().and_then(|leader| leader.get_mut(peer)) else {
            return;
        };
        if matches!(progress.state, ProgressState::Replicate { .. }) && peer != self.config.id {
            // Pause probing until the peer responds to a heartbeat.
            progress.become_probe(progress.matched + 1, true);
        }
    }

    /// Advances the leader's timers. The quorum check may make the leader step down.
    pub(crate) fn tick_leader(&mut self) {
        self.tick_snapshots();
        self.tick_transfer();
        self.finish_latency_sample();
        self.tick_quorum_check();
        self.tick_heartbeat();
    }

    /// Abandons the in-flight snapshots whose outcome has been unknown for `snapshot_ticks`.
    fn tick_snapshots(&mut self) {
        let timeout = u64::from(self.config.snapshot_ticks);
        let Role::Leader(leader) = &mut self.role else { return };

        // A follower gets no appends while its snapshot is in flight, so a lost report of the
        // outcome would stall it for the rest of the term.
        for progress in &mut leader.progress {
            if let ProgressState::Snapshot { sent_at, .. } = progress.state
                && timeout > 0
                && self.now - sent_at >= timeout
            {
                sometimes!("raft: in-flight snapshot timed out");
                progress.become_probe(progress.matched + 1, true);
            }
        }
    }

    /// Runs the quorum check and the leader's housekeeping once per election timeout.
    fn tick_quorum_check(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.quorum_elapsed += 1;
        if leader.quorum_elapsed < self.config.election_ticks {
            return;
        }
        leader.quorum_elapsed = 0;

        for progress in &mut leader.progress {
            progress.shrink(IDLE_CAPACITY);
            progress.expire_snapshot_request();
        }
        if self.config.check_quorum {
            self.check_quorum();
        }
        self.maybe_leave_joint();
    }

    /// Starts a heartbeat round once per heartbeat interval, unless appends have made it redundant.
    fn tick_heartbeat(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.heartbeat_elapsed += 1;
        if leader.heartbeat_elapsed < self.config.heartbeat_ticks {
            return;
        }

        // Never skip a heartbeat while a read, removal or transfer is waiting for responses. The
        // previous round may have been lost.
        let needs_responses = self.log.held_removal().is_some()
            || leader.reads.has_inflight()
            || leader.removed_at.is_some()
            || leader.transfer.is_some();

        // Skip the heartbeat if every follower has acknowledged a recently appended entry. Each
        // acknowledgement proves that the follower has recently heard from this leader.
        let followers = leader.progress.iter().filter(|progress| progress.id != self.config.id);
        let min_matched = followers.map(|progress| progress.matched).min();
        let append_tick = min_matched.and_then(|index| leader.append_times.append_tick(index));
        let elapsed = append_tick.map_or(u64::MAX, |tick| self.now - tick);
        if elapsed < u64::from(self.config.heartbeat_ticks) && !needs_responses {
            leader.heartbeat_elapsed = elapsed as u32;
        } else {
            self.broadcast_heartbeat();
        }
    }

    /// Starts a new heartbeat round.
    pub(crate) fn broadcast_heartbeat(&mut self) {
        let id = self.config.id;
        let term = self.term;
        let now = self.now;
        let committed = self.log.committed();

        // A removed leader is waiting for the followers to report that its removal is committed.
        // Probe them now, without waiting for their heartbeat responses.
        let removed_at = self.role.leader().and_then(|leader| leader.removed_at);
        if let Some(awaited_commit) = removed_at.or(self.log.held_removal()) {
            self.probe_commit(awaited_commit);
        }

        let Role::Leader(leader) = &mut self.role else { return };
        leader.heartbeat_elapsed = 0;
        let round = leader.reads.begin_round(now, committed, &self.config);

        // A heartbeat has no log consistency check, so its commit index is capped at the match
        // index. Beyond that index, the follower could commit the leftovers of a deposed leader.
        for progress in leader.progress.iter().filter(|progress| progress.id != id) {
            let commit = committed.min(progress.matched);
            let body = MessageBody::Heartbeat { commit, round };
            self.messages.push(Message { from: id, to: progress.id, term, body });
        }

        // If all other voters were removed while a read was pending, no response will arrive to
        // confirm the round.
        if leader.reads.has_inflight() {
            self.confirm_rounds();
        }
    }

    pub(crate) fn on_heartbeat(&mut self, from: u64, commit: u64, round: u64) -> Result<(), Error> {
        assert_eq!(self.leader, from, "only the leader of the current term may send heartbeats");

        // `commit` never exceeds what this node has acknowledged, so a shorter log has lost
        // entries. Capping the index would hide the loss from a leader that counts on them.
        let last = self.log.last_index();
        if commit > last {
            return Err(Error::EntriesLost { from, index: commit });
        }
        self.record_peer_commit(commit);

        self.send_without_fsync(from, MessageBody::HeartbeatResponse { round });

        // The leader sends no append that this node could reject if their logs already match.
        if self.needs_snapshot() {
            return self.send_snapshot_request(from);
        }
        Ok(())
    }

    pub(crate) fn on_heartbeat_response(&mut self, from: u64, round: u64) -> Result<(), Error> {
        let last = self.log.last_index();
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return Ok(()) }; // No longer the leader.

        // A response to a future round would confirm reads without proving that this node leads.
        if round > leader.reads.last_round() {
            return Err(Error::Malformed("heartbeat response for a round that has not started"));
        }

        // A removed leader waits until the followers report that its removal is committed. Probe
        // again if such a report may have been lost.
        let awaited_commit = leader.removed_at.or(self.log.held_removal()).unwrap_or(0);
        let Some(progress) = leader.get_mut(from) else {
            return Err(Error::UnknownPeer { from });
        };
        progress.mark_active(now);
        progress.acked_round = progress.acked_round.max(round);

        let is_behind = progress.matched < last || progress.committed < awaited_commit;
        match &mut progress.state {
            ProgressState::Probe { is_paused } => *is_paused = false,
            // Pipelined appends may have been lost, so probe a lagging follower. If nothing was
            // lost, the probe costs only one empty append.
            ProgressState::Replicate { must_probe, .. } => *must_probe = is_behind,
            ProgressState::Snapshot { .. } => {}
        }
        leader.must_send_appends = true;

        self.confirm_rounds();
        self.advance_transfer(from);
        self.step_down_if_removed();
        Ok(())
    }

    /// Probes each follower that has not reported a commit index of at least `index`, so that its
    /// response updates [`PeerStatus::committed`](crate::PeerStatus::committed). Heartbeat
    /// responses carry no commit index, so an idle follower never repeats a report that was lost.
    /// Does nothing unless this node is the leader.
    pub fn probe_commit(&mut self, index: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        for progress in &mut leader.progress {
            if let ProgressState::Replicate { must_probe, .. } = &mut progress.state {
                *must_probe |= progress.committed < index && progress.id != self.config.id;
                leader.must_send_appends = true;
            }
        }
    }

    /// Sends the commit index to the followers in the next Ready, overriding
    /// [`Config::lazy_commit`]. Use this after committing an entry that followers should apply
    /// promptly. Ordinary writes do not need it.
    pub fn broadcast_commit(&mut self) {
        let committed = self.log.committed();
        if let Role::Leader(leader) = &mut self.role
            && leader.commit_to_send < committed
        {
            leader.commit_to_send = committed;
            leader.must_send_appends = true;
        }
    }

    /// Makes the next Ready check whether any follower needs an append.
    pub(crate) fn schedule_appends(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.must_send_appends = true;
        }
    }
}

/// Returns whether the follower needs an append and flow control allows one. An append without
/// entries is needed if the follower has not yet been sent the commit index `commit_to_send`.
fn should_send_append<S: Storage>(
    progress: &Progress,
    log: &Log<S>,
    config: &Config,
    commit_to_send: u64,
) -> bool {
    if progress.is_suspended && !(progress.needs_snapshot && progress.is_snapshot_allowed) {
        return false;
    }

    let has_entries = progress.next <= log.last_index();
    // A follower commits only as far as an append reaches. Without the cap, the leader would keep
    // sending empty appends for a commit index that they cannot deliver.
    let has_commit = progress.sent_commit < commit_to_send.min(progress.next - 1);

    match &progress.state {
        ProgressState::Probe { is_paused } => {
            let is_match_unknown = progress.next > progress.matched + 1;
            !is_paused && (has_entries || has_commit || is_match_unknown || progress.needs_snapshot)
        }
        ProgressState::Replicate { must_probe, .. } => {
            let can_pipeline = progress.can_pipeline(config);
            (has_entries && can_pipeline) || (has_commit && !has_entries) || *must_probe
        }
        ProgressState::Snapshot { .. } => false,
    }
}

/// Builds the next append for a follower and records it as sent. Returns `Compacted` if the
/// follower needs a snapshot, and `None` if the driver must fetch the entries first.
fn build_append<S: Storage>(
    progress: &mut Progress,
    log: &Log<S>,
    config: &Config,
    term_start_index: u64,
    term: u64,
) -> Result<Option<MessageBody>, StorageError> {
    if progress.needs_snapshot {
        return Err(StorageError::Compacted);
    }

    let index = progress.next - 1;
    assert!(
        progress.matched <= index && index <= log.last_index(),
        "an append must start between the follower's match index and the end of the log"
    );

    // All entries from `term_start_index` onwards have the leader's term, so no log lookup is
    // needed.
    let log_term = if index >= term_start_index { term } else { log.term(index)? };

    let end = log.last_index() + 1;
    let may_have_entries = match &progress.state {
        ProgressState::Replicate { .. } => progress.can_pipeline(config),
        _ => true,
    };
    let entries = if progress.next < end && may_have_entries {
        let max_bytes =
            if buggify!("raft: one entry per append") { 0 } else { config.max_message_bytes };
        let Some(entries) = log.entries(progress.next, end, max_bytes)? else { return Ok(None) };
        entries
    } else {
        Vec::new()
    };

    // Record the append as in flight.
    let commit = log.committed();
    let last = index + entries.len() as u64;
    progress.sent_commit = progress.sent_commit.max(commit.min(last));
    match &mut progress.state {
        // Further appends would depend on the same guess, and be rejected along with this one.
        ProgressState::Probe { is_paused } => *is_paused = true,
        ProgressState::Replicate { inflights, must_probe } => {
            *must_probe = false;
            if !entries.is_empty() {
                inflights.add(last, entries.iter().map(Entry::cost).sum());
                progress.next = last + 1;
            }
        }
        ProgressState::Snapshot { .. } => unreachable!("no append is sent during a snapshot"),
    }

    Ok(Some(MessageBody::Append { index, log_term, entries, commit }))
}

/// Builds a snapshot message for a follower and records it as sent. If the storage has no snapshot
/// yet, pauses the follower until its next heartbeat response and returns `None`.
fn build_snapshot<S: Storage>(
    progress: &mut Progress,
    log: &Log<S>,
    now: u64,
) -> Option<MessageBody> {
    // The follower ignores a snapshot below its commit index. After a snapshot that ends before the
    // start of the log, it would need another one.
    let min_index = progress.committed.max(log.first_index() - 1);
    let Ok(snapshot) = log.storage.snapshot(min_index, progress.id) else {
        progress.become_probe(progress.next, true);
        return None;
    };

    sometimes!("raft: snapshot sent to follower");
    progress.become_snapshot(snapshot.meta.index, now);
    Some(MessageBody::Snapshot(Box::new(snapshot)))
}

impl Leader {
    /// Returns the commit index to send to followers immediately, even if there are no entries to
    /// send.
    fn commit_to_send<S: Storage>(&self, log: &Log<S>, config: &Config) -> u64 {
        let committed = log.committed();
        // Bypass `lazy_commit` for the first commit of the term. Also bypass it while follower
        // reads, this leader's removal or a leader transfer depend on the commit index.
        let is_urgent = self.reads.serves_followers
            || self.commit_to_send < self.term_start_index
            || self.removed_at.is_some()
            || log.held_removal().is_some()
            || self.transfer.is_some();
        if is_urgent || !config.lazy_commit {
            committed
        } else {
            self.commit_to_send.min(committed)
        }
    }

    /// Returns the active voter with the highest match index, excluding `id`.
    pub(crate) fn most_up_to_date_voter(
        &self,
        is_voter: impl Fn(u64) -> bool,
        id: u64,
    ) -> Option<u64> {
        let mut candidates: Vec<&Progress> = self
            .progress
            .iter()
            .filter(|progress| progress.id != id && is_voter(progress.id) && progress.is_active)
            .collect();
        candidates
            .sort_unstable_by_key(|progress| (std::cmp::Reverse(progress.matched), progress.id));
        candidates.first().map(|progress| progress.id)
    }
}
