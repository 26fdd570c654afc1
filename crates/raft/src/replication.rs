//! Log replication and commit (Raft paper 5.3 and 5.4.2; thesis 3.5, 3.6 and 10.2.1).
//!
//! Proposals and acknowledgements do not send anything directly. They only set a flag.
//! [`Node::ready`] then checks each follower once and sends the entries, commit index or snapshot
//! that it needs. The message count therefore scales with the number of Readies, not the number of
//! proposals. The leader persists the entries in the same Ready, in parallel with replication.
//!
//! A follower that rejects an append returns a hint: the last position at which, judging by terms,
//! the logs may match. The leader runs the same search in its own log. Each round trip thus skips a
//! whole term (Raft paper, end of 5.3).

use bytes::Bytes;
use types::marks::{buggify, mutant, sometimes};

use crate::{
    config::Config,
    entry::{Entry, EntryKind},
    error::{Error, ProposeError, StorageError},
    log::Log,
    membership::ConfState,
    message::{Message, MessageBody, RejectHint},
    node::{Node, ProgressKind, Rng},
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
        let mut uncommitted = self.may_propose()?;
        let start = self.log.last_index() + 1;
        for data in data {
            let refusal = if self.config.max_entry_bytes < data.len() {
                let (bytes, max) = (data.len(), self.config.max_entry_bytes);
                Some(ProposeError::TooLarge { bytes, max })
            // Always accept a proposal if nothing is uncommitted. Otherwise an entry larger than
            // the limit could never be proposed.
            } else if 0 < uncommitted
                && self.config.max_uncommitted_bytes < uncommitted.saturating_add(data.len())
            {
                sometimes!("raft: proposal rejected by uncommitted size limit");
                Some(ProposeError::Busy { uncommitted })
            } else {
                None
            };
            if let Some(refusal) = refusal {
                if start <= self.log.last_index() {
                    self.log.truncate(start);
                }
                return Err(refusal);
            }
            uncommitted += data.len();
            self.append_own(EntryKind::Normal, data);
        }
        self.proposed(uncommitted);
        Ok((start..self.log.last_index() + 1, self.term))
    }

    /// Checks that this node can accept proposals. Returns the current number of uncommitted bytes.
    pub(crate) fn may_propose(&self) -> Result<usize, ProposeError> {
        let Role::Leader(leader) = &self.role else {
            return Err(ProposeError::NotLeader { leader: self.leader });
        };
        let has_heir = leader.transfer.as_ref().is_some_and(|transfer| {
            transfer.heir.is_some() || mutant!("leader_stops_for_the_silent")
        });
        if has_heir || leader.removed_at.is_some() || self.log.held().is_some() {
            return Err(ProposeError::TransferInProgress);
        }
        Ok(leader.uncommitted_bytes)
    }

    /// Updates the leader's state after it has appended proposals. `uncommitted` is the new total
    /// of uncommitted bytes.
    pub(crate) fn proposed(&mut self, uncommitted: usize) {
        let (last, id) = (self.log.last_index(), self.config.id);
        let Role::Leader(leader) = &mut self.role else { return };
        leader.uncommitted_bytes = uncommitted;
        leader.must_look = true;
        if let Some(own) = leader.get_mut(id) {
            own.next = last + 1;
        }
        if mutant!("leader_counts_unsynced") {
            self.note_own_progress();
            self.advance_commit();
        }
    }

    /// Subtracts the newly delivered `committed` entries from the leader's uncommitted size.
    pub(crate) fn no_longer_uncommitted(&mut self, committed: &[Entry]) {
        let Role::Leader(leader) = &mut self.role else { return };
        for entry in committed.iter().filter(|entry| leader.first_own <= entry.index) {
            leader.uncommitted_bytes = leader.uncommitted_bytes.saturating_sub(entry.data.len());
        }
    }

    /// Sends each follower the entries, commit index or snapshot that it needs.
    pub(crate) fn send_appends(&mut self) {
        let (id, term, now) = (self.config.id, self.term, self.now);
        let Role::Leader(leader) = &mut self.role else { return };
        if !leader.must_look {
            return;
        }
        leader.must_look = false;
        let to_tell = leader.to_tell(&self.log, &self.config);
        leader.to_tell = to_tell;
        let first_own = leader.first_own;
        let outbox = &mut self.messages;
        let (log, config) = (&self.log, &self.config);
        for progress in leader.progress.iter_mut().filter(|progress| progress.id != id) {
            let to = progress.id;
            let mut send = |body| outbox.push(Message { from: id, to, term, body });
            while lacks(progress, log, config, to_tell) {
                match append_for(progress, log, config, (first_own, term)) {
                    Ok(body) => send(body),
                    Err(StorageError::Compacted) => {
                        match log.storage.snapshot(log.first_index() - 1, to) {
                            Ok(snapshot) => {
                                sometimes!("raft: snapshot sent to follower");
                                progress.become_snapshot(snapshot.meta.index, now);
                                send(MessageBody::Snapshot(Box::new(snapshot)));
                            }
                            // The snapshot is still being generated. Retry after the next heartbeat
                            // response.
                            Err(_) => progress.become_probe(progress.next, true),
                        }
                        break;
                    }
                    Err(_) => {
                        progress.become_probe(progress.next, true);
                        break;
                    }
                }
            }
        }
    }

    /// Returns whether an append or snapshot can be sent to any follower now.
    pub(crate) fn has_appends(&self) -> bool {
        let Some(leader) = self.role.leader().filter(|leader| leader.must_look) else {
            return false;
        };
        let (id, log, config) = (self.config.id, &self.log, &self.config);
        let to_tell = leader.to_tell(log, config);
        let mut others = leader.progress.iter().filter(|progress| progress.id != id);
        others.any(|progress| lacks(progress, log, config, to_tell))
    }

    pub(crate) fn on_append(
        &mut self,
        from: u64,
        index: u64,
        log_term: u64,
        entries: Vec<Entry>,
        commit: u64,
    ) -> Result<(), Error> {
        if self.conf == ConfState::default() {
            return self.answer_append(from, index, Some(RejectHint::NEEDS_SNAPSHOT));
        }
        let matched = index + entries.len() as u64;
        if matched < self.log.committed() {
            // The append is stale. The log matches the leader's up to the commit index, so
            // acknowledge that.
            return self.answer_append(from, self.log.committed(), None);
        }
        if !self.log.has(index, log_term)?
            && self.log.committed() <= index
            && !(mutant!("append_skips_prev_check") && index <= self.log.last_index())
        {
            sometimes!("raft: append rejected");
            let (hint_index, hint_term) = self.log.meet(index, log_term)?;
            let hint = RejectHint { index: hint_index, term: hint_term };
            return self.answer_append(from, index, Some(hint));
        }
        if let Err(index) = self.log.merge(entries)? {
            return Err(Error::Divergence { from, index });
        }
        let known = if mutant!("commit_beyond_match") { self.log.last_index() } else { matched };
        self.hear_commit(commit.min(known));
        self.answer_append(from, matched, None)
    }

    /// Advances the commit index to `index`, which the driver learned from the current leader
    /// outside of Raft messages. The leader must have confirmed both that `index` is committed and
    /// that this node has acknowledged it.
    pub fn learn_commit(&mut self, index: u64) {
        self.hear_commit(index.min(self.log.last_index()));
        self.check_invariants();
    }

    /// Commits up to `index`, which another node has reported as committed. The local log must
    /// match up to `index`.
    pub(crate) fn hear_commit(&mut self, index: u64) {
        self.told_commit = self.told_commit.max(index);
        self.log.commit_to(index);
    }

    /// Queues the response to an append or snapshot. It is sent once the received data is durable.
    pub(crate) fn answer_append(
        &mut self,
        to: u64,
        index: u64,
        reject: Option<RejectHint>,
    ) -> Result<(), Error> {
        let commit = self.log.committed();
        self.send(to, MessageBody::AppendResponse { index, commit, reject });
        Ok(())
    }

    pub(crate) fn on_append_response(
        &mut self,
        from: u64,
        index: u64,
        commit: u64,
        reject: Option<RejectHint>,
    ) -> Result<(), Error> {
        let (last, now) = (self.log.last_index(), self.now);
        let Role::Leader(leader) = &mut self.role else { return Ok(()) }; // No longer the leader.
        let Some(progress) = leader.get_mut(from) else {
            return Err(Error::UnknownPeer { from }); // The peer has since been removed.
        };
        progress.hear(now);
        let Some(hint) = reject else {
            if last < index || index < commit {
                return Err(Error::Malformed("append response index is past the leader's log or below its own commit index"));
            }
            progress.committed = progress.committed.max(commit);
            progress.sent_commit = progress.sent_commit.max(progress.committed);
            return self.matched(from, index);
        };

        if hint == RejectHint::NEEDS_SNAPSHOT {
            if progress.matched == 0 && progress.kind() != ProgressKind::Snapshot {
                progress.become_probe(1, false);
                progress.needs_snapshot = true;
                leader.must_look = true;
            }
            return Ok(());
        }
        match progress.state {
            // The rejection is stale, because the follower has since acknowledged this index.
            ProgressState::Replicate { .. } if index <= progress.matched => return Ok(()),
            ProgressState::Replicate { .. } => {
                sometimes!("raft: pipelined append rejected");
                progress.ahead = 1;
            }
            // Ignore rejections of anything but the current probe.
            ProgressState::Probe { .. } if index != progress.next - 1 => return Ok(()),
            // The follower has already acknowledged this index, so the rejection is stale.
            ProgressState::Probe { .. } if index <= progress.matched => return Ok(()),
            ProgressState::Probe { .. } => {}
            ProgressState::Snapshot { .. } => return Ok(()),
        }
        let (meet, _) = self.log.meet(hint.index.min(index.saturating_sub(1)), hint.term)?;
        if let Some(progress) = self.role.leader_mut().and_then(|leader| leader.get_mut(from)) {
            progress.become_probe(meet + 1, false);
        }
        self.look();
        Ok(())
    }

    /// Handles a follower's acknowledgement that it has persisted the log up to `index`.
    fn matched(&mut self, from: u64, index: u64) -> Result<(), Error> {
        let Role::Leader(leader) = &mut self.role else { return Ok(()) };
        let Some(progress) = leader.get_mut(from) else { return Ok(()) };
        let is_news = progress.matches(index);
        match progress.state {
            // The probe succeeded or the match index advanced, so start pipelining from
            // `matched + 1`.
            ProgressState::Probe { .. } if is_news || progress.next == progress.matched + 1 => {
                progress.become_replicate();
            }
            ProgressState::Snapshot { index, .. } if index <= progress.matched => {
                progress.become_replicate();
            }
            _ => {}
        }
        leader.must_look = true;
        self.finish_transfer(from);
        if is_news {
            self.advance_commit();
        }
        self.leave_if_removed();
        Ok(())
    }

    /// Advances the commit index to the highest index that a quorum has persisted.
    ///
    /// Only entries from the leader's own term are committed by counting replicas. Earlier entries
    /// commit along with them. Figure 8 of the Raft paper shows how committed entries could be lost
    /// otherwise.
    pub(crate) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let candidate =
            quorum::reached(&self.conf, |id| leader.get(id).map_or(0, |progress| progress.matched));
        if candidate < leader.first_own && !mutant!("commit_older_term_by_counting") {
            return;
        }
        if self.log.commit_to(candidate) {
            leader.must_look = true;
            if let Some(since) = leader.appended.heard_since(candidate) {
                leader.reads.extend_lease(since, self.now);
            }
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

    pub(crate) fn tick_leader(&mut self) {
        let (now, retry) = (self.now, self.config.snapshot_ticks);
        let Role::Leader(leader) = &mut self.role else { return };
        leader.heartbeat_elapsed += 1;
        leader.quorum_elapsed += 1;
        for progress in &mut leader.progress {
            if let ProgressState::Snapshot { since, .. } = progress.state
                && 0 < retry
                && u64::from(retry) <= now - since
            {
                sometimes!("raft: in-flight snapshot timed out");
                progress.become_probe(progress.matched + 1, true);
            }
        }
        self.tick_transfer();
        let Role::Leader(leader) = &mut self.role else { return };
        if self.config.election_ticks <= leader.quorum_elapsed {
            leader.quorum_elapsed = 0;
            leader.progress.iter_mut().for_each(|progress| progress.shrink(IDLE_CAPACITY));
            if self.config.check_quorum {
                self.check_quorum();
            }
            self.leave_joint_state();
        }
        let is_awaited = self.log.held().is_some();
        let Role::Leader(leader) = &mut self.role else { return };
        // Never skip a heartbeat while a read, removal or transfer is waiting for responses. The
        // previous round may have been lost.
        let is_awaited = is_awaited
            || leader.reads.is_awaited()
            || leader.removed_at.is_some()
            || leader.transfer.is_some();
        if self.config.heartbeat_ticks <= leader.heartbeat_elapsed {
            // Skip the heartbeat if every follower has acknowledged a recently appended entry,
            // which proves that it has heard from this leader.
            let id = self.config.id;
            let others = leader.progress.iter().filter(|progress| progress.id != id);
            let least = others.map(|progress| progress.matched).min();
            let heard = least.and_then(|index| leader.appended.heard_since(index));
            let ago = heard.map_or(u64::MAX, |heard| now - heard);
            if ago < u64::from(self.config.heartbeat_ticks) && !is_awaited {
                leader.heartbeat_elapsed = ago as u32;
            } else {
                self.broadcast_heartbeat();
            }
        }
    }

    /// Starts a new heartbeat round.
    pub(crate) fn broadcast_heartbeat(&mut self) {
        let (id, term, now) = (self.config.id, self.term, self.now);
        let committed = self.log.committed();
        let Role::Leader(leader) = &mut self.role else { return };
        leader.heartbeat_elapsed = 0;
        let round = leader.reads.begin_round(now, committed, &self.config);
        // A removed leader is waiting for the followers to report that its removal is committed.
        // Probe them now, without waiting for their heartbeat responses.
        if let Some(awaited) = leader.removed_at.or(self.log.held()) {
            for progress in &mut leader.progress {
                if let ProgressState::Replicate { must_ask, .. } = &mut progress.state {
                    *must_ask |= progress.committed < awaited && progress.id != id;
                    leader.must_look = true;
                }
            }
        }
        for progress in leader.progress.iter().filter(|progress| progress.id != id) {
            let commit = if mutant!("heartbeat_commits_unmatched") {
                committed
            } else {
                committed.min(progress.matched)
            };
            let body = MessageBody::Heartbeat { commit, round };
            self.messages.push(Message { from: id, to: progress.id, term, body });
        }
        // If all other voters were removed while a read was pending, no response will arrive to
        // confirm the round.
        if leader.reads.is_awaited() {
            self.confirm_rounds();
        }
    }

    pub(crate) fn on_heartbeat(&mut self, from: u64, commit: u64, round: u64) -> Result<(), Error> {
        let last = self.log.last_index();
        if mutant!("heartbeat_commits_unmatched") {
            self.hear_commit(commit.min(last));
        } else if last < commit {
            // This node acknowledged entries up to `commit`, so its disk has lost durable entries.
            return Err(Error::Divergence { from, index: commit });
        } else {
            self.hear_commit(commit);
        }
        self.send(from, MessageBody::HeartbeatResponse { round });
        Ok(())
    }

    pub(crate) fn on_heartbeat_response(&mut self, from: u64, round: u64) -> Result<(), Error> {
        let (last, now) = (self.log.last_index(), self.now);
        let Role::Leader(leader) = &mut self.role else { return Ok(()) }; // No longer the leader.
        if leader.reads.last_round() < round {
            return Err(Error::Malformed("heartbeat response for a round that has not started"));
        }
        // A removed leader waits until the followers report that its removal is committed. Probe
        // again if such a report may have been lost.
        let awaited_commit = leader.removed_at.or(self.log.held()).unwrap_or(0);
        let Some(progress) = leader.get_mut(from) else {
            return Err(Error::UnknownPeer { from });
        };
        progress.hear(now);
        progress.acked_round = progress.acked_round.max(round);
        let is_behind = progress.matched < last || progress.committed < awaited_commit;
        match &mut progress.state {
            ProgressState::Probe { is_waiting } => *is_waiting = false,
            // Pipelined appends may have been lost. If they were not, the probe costs only one
            // empty append.
            ProgressState::Replicate { must_ask, .. } => *must_ask = is_behind,
            ProgressState::Snapshot { .. } => {}
        }
        leader.must_look = true;
        self.confirm_rounds();
        self.finish_transfer(from);
        self.leave_if_removed();
        Ok(())
    }

    /// Sends the commit index to the followers in the next Ready, overriding
    /// [`Config::lazy_commit`]. Use this for entries that followers should apply promptly, unlike
    /// ordinary writes.
    pub fn tell_commit(&mut self) {
        let committed = self.log.committed();
        if let Role::Leader(leader) = &mut self.role
            && leader.to_tell < committed
        {
            leader.to_tell = committed;
            leader.must_look = true;
        }
    }

    /// Makes the next Ready check whether any follower needs an append.
    pub(crate) fn look(&mut self) {
        if let Role::Leader(leader) = &mut self.role {
            leader.must_look = true;
        }
    }
}

/// Returns whether the follower needs an append and flow control allows one. Commit indexes up to
/// `commit_to_send` justify an append even without entries.
fn lacks<S: Storage>(progress: &Progress, log: &Log<S>, config: &Config, to_tell: u64) -> bool {
    let has_entries = progress.next <= log.last_index();
    let has_commit = progress.sent_commit < to_tell.min(progress.next - 1);
    match &progress.state {
        ProgressState::Probe { is_waiting } => {
            let is_unknown = progress.matched + 1 < progress.next;
            !is_waiting && (has_entries || has_commit || is_unknown)
        }
        ProgressState::Replicate { must_ask, .. } => {
            let may = progress.may_send_ahead(config);
            (has_entries && may) || (has_commit && !has_entries) || *must_ask
        }
        ProgressState::Snapshot { .. } => false,
    }
}

/// Builds the next append for a follower and records it as sent. Returns `Compacted` if the
/// follower needs a snapshot.
fn append_for<S: Storage>(
    progress: &mut Progress,
    log: &Log<S>,
    config: &Config,
    (first_own, term): (u64, u64),
) -> Result<MessageBody, StorageError> {
    if progress.needs_snapshot {
        return Err(StorageError::Compacted);
    }
    let index = progress.next - 1;
    // All entries from `term_start_index` onwards have the leader's term, so no log lookup is
    // needed.
    let log_term = if first_own <= index { term } else { log.term(index)? };
    let end = log.last_index() + 1;
    let may_have_entries = match &progress.state {
        ProgressState::Replicate { .. } => progress.may_send_ahead(config),
        _ => true,
    };
    let entries = if progress.next < end && may_have_entries {
        let max_bytes =
            if buggify!("raft: one entry an append") { 0 } else { config.max_message_bytes };
        log.entries(progress.next, end, max_bytes)?
    } else {
        Vec::new()
    };
    let commit = log.committed();
    let last = index + entries.len() as u64;
    progress.sent_commit = progress.sent_commit.max(commit.min(last));
    match &mut progress.state {
        ProgressState::Probe { is_waiting } => *is_waiting = true,
        ProgressState::Replicate { window, must_ask } => {
            *must_ask = false;
            if !entries.is_empty() {
                window.add(last, entries.iter().map(Entry::cost).sum());
                progress.next = last + 1;
            }
        }
        ProgressState::Snapshot { .. } => {}
    }
    Ok(MessageBody::Append { index, log_term, entries, commit })
}

impl Leader {
    /// Returns the commit index to send to followers immediately, even if there are no entries to
    /// send.
    fn to_tell<S: Storage>(&self, log: &Log<S>, config: &Config) -> u64 {
        let committed = log.committed();
        // Bypass `lazy_commit` for the first commit of the term, and whenever follower reads, a
        // removal or a transfer depend on the commit index.
        let is_awaited = self.reads.serves_followers
            || self.to_tell < self.first_own
            || self.removed_at.is_some()
            || log.held().is_some()
            || self.transfer.is_some();
        if is_awaited || !config.lazy_commit { committed } else { self.to_tell.min(committed) }
    }

    /// Returns the active voter with the highest match index, excluding `id`.
    pub(crate) fn furthest(&self, is_voter: impl Fn(u64) -> bool, id: u64) -> Option<u64> {
        let mut candidates: Vec<&Progress> = self
            .progress
            .iter()
            .filter(|progress| progress.id != id && is_voter(progress.id) && progress.is_active)
            .collect();
        candidates.sort_by_key(|progress| (std::cmp::Reverse(progress.matched), progress.id));
        candidates.first().map(|progress| progress.id)
    }
}
