//! Leader election (Raft paper 5.2 and 5.4.1; thesis 6.2 and 9.6).
//!
//! - Election timeouts are randomized, so that one node usually campaigns first. Lower-priority
//!   nodes wait longer. A candidate that is denied a vote retries sooner, because the vote may be
//!   split. Timeouts back off if votes are slow (`slow_disk.rs`).
//! - **Pre-vote**: a node checks that it could win before it increments its term. A node that
//!   rejoins after a partition therefore does not disrupt the group.
//! - **CheckQuorum**: a leader steps down if it does not hear from a quorum. A node that has
//!   recently heard from a leader ignores vote requests, unless they are part of a leader transfer.
//! - A vote is counted or sent only once it is durable. This includes the candidate's own vote.
//!   Vote requests describe the candidate's log, so they are not sent until that log is durable.

use types::marks::{buggify, mutant, sometimes};

use crate::{
    config::Config,
    entry::NUMBER_MAX,
    error::{Error, StorageError},
    message::{Message, MessageBody},
    node::{Node, Rng},
    quorum::{self, VoteResult},
    role::Role,
    storage::Storage,
};

/// The reason for starting an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Campaign {
    /// A regular election, preceded by a pre-vote if that is enabled.
    Timeout,
    /// A leader transfer, which skips the pre-vote.
    Transfer,
}

impl<S: Storage, R: Rng> Node<S, R> {
    /// Starts an election without waiting for the election timeout.
    ///
    /// Does nothing if this node is the leader, is not a voter, or has a committed conf change that
    /// it has not applied. With `check_quorum`, it also does nothing within an election timeout of
    /// the last message from a leader.
    pub fn campaign(&mut self) {
        self.start_campaign(Campaign::Timeout);
        self.check_invariants();
    }

    /// Changes [`Config::priority`], also for the running election timer. Does nothing without
    /// pre-vote.
    pub fn set_priority(&mut self, priority: u8) {
        let priority = priority.min(Config::PRIORITY_MAX);
        if priority == self.config.priority || !self.config.pre_vote {
            return;
        }

        let elapsed = self.election_elapsed;
        self.config.priority = priority;
        self.reset_election_timeout();
        self.election_elapsed = elapsed;
    }

    pub(crate) fn reset_election_timeout(&mut self) {
        let ticks = self.config.election_ticks;
        let priority_delay = u32::from(Config::PRIORITY_MAX - self.config.priority) * ticks;
        self.election_elapsed = 0;
        self.election_timeout = if buggify!("raft: the shortest election timeout") {
            ticks
        } else {
            ticks + priority_delay + self.rng.range(0, ticks)
        };
    }

    /// Shortens the election timeout after a voter has rejected this candidate.
    ///
    /// A rejection means that another candidate is about to win or that the vote is split. After a
    /// split vote, waiting only prolongs the outage. The response shows that the network is
    /// working, so a random delay of up to half an election timeout is enough to break the tie.
    /// Does nothing without pre-vote, because the early retry could then disrupt a new leader.
    fn shorten_election_timeout(&mut self) {
        if self.config.pre_vote {
            let delay = 1 + self.rng.range(0, self.config.election_ticks / 2);
            self.election_timeout = self.election_timeout.min(self.election_elapsed + delay);
        }
    }

    pub(crate) fn tick_election(&mut self) {
        // Votes and vote requests cannot leave during a slow write, so that time does not count.
        if self.write_age() > 1 && !mutant!("election_timeout_is_fixed") {
            return;
        }

        // Repeating a pre-vote aborts no election, so it needs no backoff.
        let awaits_result = self.vote != 0 && !matches!(self.role, Role::PreCandidate(_));
        let backoff = if awaits_result { self.election_backoff } else { 0 };
        self.election_elapsed = self.election_elapsed.saturating_add(1);

        // A reset node never campaigns, so it must forget a silent leader here.
        if self.is_reset() && self.election_elapsed >= self.election_timeout {
            self.leader = 0;
        }

        if self.election_elapsed >= self.election_timeout + backoff
            && self.is_promotable()
            && !self.has_promised_not_to_vote()
        {
            // Restart the timer even if the campaign cannot start, or every tick would retry it.
            self.election_elapsed = 0;
            self.start_campaign(Campaign::Timeout);
        }
    }

    /// Returns whether this node can become leader. It must be a voter, and must not wait for a
    /// snapshot to arrive or to become durable.
    pub(crate) fn is_promotable(&self) -> bool {
        self.conf.is_voter(self.config.id)
            && !self.log.has_unstable_snapshot()
            && !self.needs_snapshot()
    }

    /// Returns whether this node must withhold its vote because it is the leader or has recently
    /// heard from one. Leader leases depend on this promise. It corresponds to `inLease` in etcd.
    pub fn has_promised_not_to_vote(&self) -> bool {
        if !self.config.check_quorum {
            return false;
        }
        // A leader always withholds its vote. If it is partitioned, CheckQuorum makes it step down.
        matches!(self.role, Role::Leader(_)) || self.ticks_since_leader < self.config.election_ticks
    }

    /// Returns whether this node is the only voter and its log has no unapplied conf change. In
    /// that case no removed leader can still hold a lease (see `has_lease`).
    pub(crate) fn is_sole_voter(&self) -> bool {
        let id = self.config.id;
        self.conf.is_voter(id)
            && quorum::has_quorum(&self.conf, |member| member == id)
            && matches!(self.last_unapplied_conf_changes(), Ok((None, None)))
    }

    pub(crate) fn start_campaign(&mut self, campaign: Campaign) {
        if matches!(self.role, Role::Leader(_)) || !self.is_promotable() {
            return;
        }
        assert!(!self.is_reset(), "a node that has lost its vote must not campaign");

        if self.term >= NUMBER_MAX || self.log.last_index() >= NUMBER_MAX / 2 {
            return; // Terms or indexes are nearly exhausted. A correct group never gets here.
        }
        // A candidate votes for itself. That vote would break this node's promise not to vote, and
        // a leader's lease may depend on the promise.
        if campaign == Campaign::Timeout && self.has_promised_not_to_vote() {
            return;
        }
        if !mutant!("campaign_with_unapplied_conf") && self.has_unapplied_conf_change() {
            sometimes!("raft: campaign blocked by unapplied conf change");
            return;
        }

        // In a transfer, the voters have just heard from the leader, and would ignore a pre-vote.
        if campaign == Campaign::Timeout && self.config.pre_vote {
            self.become_pre_candidate();
            self.request_votes(campaign);
            // A sole voter gets no response that would trigger the count.
            self.count_votes();
        } else {
            self.become_candidate();
            self.request_votes(campaign);
        }
    }

    /// Returns whether a committed conf change is not yet applied. A node must not campaign in that
    /// state, because it would count votes in an outdated configuration.
    ///
    /// A conf change is proposed only after the previous one is applied. If the log contains two
    /// conf changes, the first must be committed, even if the commit index was lost in a crash. In
    /// that case, this function also advances the commit index to the first change.
    fn has_unapplied_conf_change(&mut self) -> bool {
        let Ok((previous, last)) = self.last_unapplied_conf_changes() else {
            // Retry at the next election timeout.
            return true;
        };
        if let Some(index) = previous {
            self.log.commit_to(index);
            return true;
        }

        // One uncommitted change must not block the campaign, because only a leader can commit it.
        // Campaigning is safe, because the quorums before and after a single change intersect.
        last.is_some_and(|index| index <= self.log.quorum_committed())
    }

    /// Returns the indexes of the last two unapplied conf changes in the log, as
    /// `(second to last, last)`.
    fn last_unapplied_conf_changes(&self) -> Result<(Option<u64>, Option<u64>), StorageError> {
        // An unapplied snapshot may include conf changes.
        if self.log.applied() + 1 < self.log.first_index() {
            return Err(StorageError::Compacted);
        }

        let mut changes = self.log.conf_changes_after(self.log.applied());
        let last = changes.next_back();
        Ok((changes.next_back(), last))
    }

    /// Sends a vote or pre-vote request to every other voter. Sends nothing if the log cannot be
    /// read, in which case the election times out.
    fn request_votes(&mut self, campaign: Campaign) {
        assert_eq!(self.leader, 0, "a node that follows a leader must not request votes");

        let Ok(last_term) = self.log.last_term() else { return };
        let last_index = self.log.last_index();
        let commit = self.log.committed();
        let Ok(commit_term) = self.log.term(commit) else { return };

        let is_pre_vote = matches!(self.role, Role::PreCandidate(_));
        let (term, body) = if is_pre_vote {
            let body = MessageBody::PreVote { last_index, last_term, commit, commit_term };
            (self.term + 1, body)
        } else {
            let transfer = campaign == Campaign::Transfer;
            let body = MessageBody::Vote { last_index, last_term, commit, commit_term, transfer };
            (self.term, body)
        };

        // The requests wait for the fsync. Otherwise this node could collect votes for a log that a
        // crash then shortens.
        let id = self.config.id;
        for to in self.conf.members() {
            if to != id && self.conf.is_voter(to) {
                let message = Message { from: id, to, term, body: body.clone() };
                self.messages_after_persist.push(message);
            }
        }
    }

    /// Handles a vote request for the current term (Raft paper 5.2 and 5.4.1).
    pub(crate) fn on_vote(
        &mut self,
        from: u64,
        last_index: u64,
        last_term: u64,
        transfer: bool,
    ) -> Result<(), Error> {
        // The promise not to vote still applies if an earlier message has already advanced this
        // node to the candidate's term.
        if !transfer && self.leader == 0 && self.has_promised_not_to_vote() {
            return Ok(());
        }

        // Any two quorums share a voter, so one vote per term allows at most one leader per term.
        // The same candidate may ask again, because the first response may have been lost.
        let can_vote = self.vote == from || (self.vote == 0 && self.leader == 0);

        // Every quorum also includes a voter that has each committed entry. That voter's rejection
        // keeps a candidate without the entry from winning and overwriting it.
        let is_up_to_date =
            mutant!("vote_for_any_log") || self.log.is_up_to_date(last_index, last_term)?;
        let granted = (can_vote || mutant!("vote_twice")) && is_up_to_date;

        // A rejection leaves the timer running. Otherwise a candidate that cannot win could keep
        // this node from ever campaigning.
        if granted {
            self.vote = from;
            self.reset_election_timeout();
        } else if can_vote {
            sometimes!("raft: vote rejected because candidate log is behind");
        }

        // A grant leaves only once the vote is durable, so a restart cannot cause a second vote.
        self.send(from, MessageBody::VoteResponse { granted });
        if !granted {
            self.send_committed(from, last_index);
        }
        Ok(())
    }

    /// Tells a rejected candidate how much of the candidate's log is committed.
    ///
    /// A conf change may have left the candidate as the only voter. If the candidate never learned
    /// that the change is committed, it would wait forever for the vote of a removed node with a
    /// longer log.
    fn send_committed(&mut self, to: u64, last_index: u64) {
        let index = self.log.committed().min(last_index);
        if let Ok(term) = self.log.term(index)
            && term > 0
        {
            self.send(to, MessageBody::Committed { index, term });
        }
    }

    /// Handles a commit index learned from a voter or candidate. If the local log contains the
    /// entry at `index` with `term`, commits all entries up to `index`.
    pub(crate) fn on_committed(&mut self, index: u64, term: u64) -> Result<(), Error> {
        let is_leader = matches!(self.role, Role::Leader(_));
        // An index that is already committed here still matters. A removed node holds back its
        // removal until another node reports that entry as committed.
        let is_newer = index > self.log.committed().min(self.peer_commit);

        // The sender need not be a leader. Two logs with the same term at an index are identical up
        // to that index, so the local entries are the committed ones.
        if !is_leader && is_newer && self.log.match_term(index, term)? {
            sometimes!("raft: commit index learned from election message");
            self.record_peer_commit(index);
        }
        Ok(())
    }

    /// Handles a pre-vote request. `term` is the term that the sender would campaign in. The local
    /// term does not change.
    pub(crate) fn on_pre_vote(
        &mut self,
        from: u64,
        term: u64,
        last_index: u64,
        last_term: u64,
    ) -> Result<(), Error> {
        assert!(term >= self.term, "a pre-vote from a stale term must not reach its handler");

        // A grant is not recorded, so several nodes can get one. Only a real vote elects a leader.
        let can_vote =
            term > self.term || self.vote == from || (self.vote == 0 && self.leader == 0);
        // A voter with a fast disk times out early, and must not abort a slow election.
        let awaits_slow_votes = matches!(self.role, Role::Candidate(_))
            && self.election_elapsed < self.election_backoff;
        let granted =
            can_vote && !awaits_slow_votes && self.log.is_up_to_date(last_index, last_term)?;

        // A grant echoes the requested term, which identifies the pre-vote that it belongs to. A
        // rejection carries the local term, so that a sender that is behind catches up.
        let term = if granted { term } else { self.term };
        if term == 0 {
            return Ok(()); // Term 0 is not valid in a message, so send no response.
        }

        let body = MessageBody::PreVoteResponse { granted };
        let message = Message { from: self.config.id, to: from, term, body };
        match self.role {
            Role::Leader(_) => self.messages.push(message),
            _ => self.messages_after_persist.push(message),
        }

        if !granted {
            self.send_committed(from, last_index);
        }
        Ok(())
    }

    /// Handles a vote response for the current term.
    pub(crate) fn on_vote_response(&mut self, from: u64, granted: bool) -> Result<(), Error> {
        // A pre-candidate still has the term of its last election, so this vote missed the timeout.
        if granted && matches!(self.role, Role::PreCandidate(_)) {
            self.record_late_vote();
        }

        let Role::Candidate(votes) = &mut self.role else { return Ok(()) }; // Election is over.
        votes.record(from, granted);
        self.count_votes();
        if !granted {
            self.shorten_election_timeout();
        }
        Ok(())
    }

    /// Handles a pre-vote response. If the pre-vote is granted, `term` is the future term that this
    /// node requested. If it is rejected, `term` is the voter's current term.
    pub(crate) fn on_pre_vote_response(
        &mut self,
        from: u64,
        term: u64,
        granted: bool,
    ) -> Result<(), Error> {
        if granted && term != self.term + 1 {
            return Ok(()); // The response belongs to an earlier pre-vote.
        }
        let Role::PreCandidate(votes) = &mut self.role else { return Ok(()) };
        votes.record(from, granted);
        self.count_votes();
        Ok(())
    }

    /// Counts a candidate's vote for itself. Called once the hard state with that vote is durable.
    pub(crate) fn count_own_vote(&mut self) {
        let id = self.config.id;
        let Role::Candidate(votes) = &mut self.role else { return };

        // Writes complete in order, and a candidate accepts no entries.
        assert_eq!(
            self.log.persisted(),
            self.log.last_index(),
            "a candidate's log must be durable once its vote is"
        );
        votes.record(id, true);
        self.count_votes();
    }

    /// Tallies the votes received so far, and changes the role if they decide the election.
    pub(crate) fn count_votes(&mut self) {
        let (votes, is_pre_vote) = match &self.role {
            Role::PreCandidate(votes) => (votes, true),
            Role::Candidate(votes) => (votes, false),
            Role::Follower | Role::Leader(_) => return,
        };

        match quorum::tally(&self.conf, |id| votes.get(id)) {
            VoteResult::Pending => {}
            VoteResult::Lost => {
                sometimes!("raft: election lost");
                // The term stays the same, so the node keeps its vote and cannot cast another.
                self.become_follower(self.term, 0);
            }
            VoteResult::Won if is_pre_vote => {
                self.become_candidate();
                self.request_votes(Campaign::Timeout);
            }
            // Wait until the candidate's own vote is durable. A leader sends messages without
            // waiting for its writes, so its term and vote must already be on disk.
            VoteResult::Won if votes.get(self.config.id) != Some(true) => {}
            VoteResult::Won => {
                assert!(self.log.is_term_durable, "a leader's term must be durable");
                self.become_leader();
            }
        }
    }

    /// Records a message from the leader of the current term: becomes its follower and resets the
    /// election timer.
    pub(crate) fn record_leader_contact(&mut self, from: u64) -> Result<(), Error> {
        if matches!(self.role, Role::Leader(_)) || (self.leader != 0 && self.leader != from) {
            // Two leaders in one term means that a node has voted twice.
            return Err(Error::Divergence { from, index: self.log.committed() });
        }

        if !matches!(self.role, Role::Follower) || self.leader != from {
            self.become_follower(self.term, from);
        }
        self.election_elapsed = 0;
        self.election_backoff = 0;

        // Renew the promise not to vote before any response is queued. The leader's lease relies
        // on that promise as soon as the response arrives.
        self.ticks_since_leader = 0;
        Ok(())
    }

    /// Steps down if no quorum has been active since the last check, or if only the local disk has
    /// stalled. Resets the activity flags for the next check.
    pub(crate) fn check_quorum(&mut self) {
        let id = self.config.id;
        let Role::Leader(leader) = &mut self.role else { return };

        // A leader that can send but not receive would otherwise block the group forever. Its
        // heartbeats keep the followers from voting, and it can commit nothing.
        let is_quorum_active = quorum::has_quorum(&self.conf, |member| {
            member == id || leader.get(member).is_some_and(|progress| progress.is_active)
        });
        for progress in &mut leader.progress {
            progress.is_active = progress.id == id;
        }

        // A leader with a stalled disk cannot apply entries or respond to clients, so let another
        // node take over.
        let is_disk_stalled =
            self.is_slower_than_followers() && !mutant!("leader_ignores_disk_stall");

        if is_disk_stalled {
            sometimes!("raft: leader steps down on disk stall");
        }
        if !is_quorum_active {
            sometimes!("raft: leader steps down without active quorum");
        }
        if !is_quorum_active || is_disk_stalled {
            self.become_follower(self.term, 0);
        }
    }
}
