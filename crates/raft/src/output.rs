//! Builds each [`Ready`] from the node's pending output, and handles the driver's reports that a
//! Ready is durable.

use types::marks::{mutant, sometimes};

use crate::{
    entry::{Entry, EntryKind, HardState},
    message::MessageBody,
    node::{Node, Rng},
    ready::Ready,
    role::Role,
    storage::Storage,
};

/// The commit index is written along with new entries once the persisted commit index lags by this
/// many entries.
///
/// A commit index change alone usually does not justify a write, because a restarted node relearns
/// the commit index from its peers. This bound limits how many committed entries a node has to scan
/// on restart.
const COMMIT_LAG_MAX: u64 = 16;

impl<S: Storage, R: Rng> Node<S, R> {
    /// Returns whether [`Node::ready`] has work for the driver.
    ///
    /// The Ready can still be empty if a follower needs a snapshot that the storage has not
    /// generated yet. After such an empty Ready, this function returns false until the next input.
    pub fn has_ready(&self) -> bool {
        !self.messages.is_empty()
            || !self.messages_after_persist.is_empty()
            || self.log.has_unsubmitted()
            || self.log.deliverable().is_some()
            || self.log.held_removal().is_some_and(|index| self.is_removal_known(index))
            || !self.reads.is_empty()
            || !self.reads_rejected.is_empty()
            || self.has_new_term_or_vote()
            || self.log.must_sync_commit()
            || self.role() != self.prev_role
            || self.has_appends()
            || self.needs_read_round()
    }

    /// Returns the pending work. See [`Ready`] for its four steps.
    ///
    /// The driver must write the data of step 1 to storage before calling any other method, so that
    /// the node can read the data back. The write does not have to be durable yet, and the driver
    /// may take further Readies while the write is in flight.
    pub fn ready(&mut self) -> Ready {
        // Appends and read rounds are only built now, so that they cover all inputs since the last
        // Ready.
        self.send_appends();
        self.send_read_round();
        self.ready_number += 1;
        let number = self.ready_number;

        // Collect the data to persist. A new commit index alone usually causes no write.
        let keeps_entries = self.log.keeps_stored_entries();
        let (entries, snapshot) = self.log.submit_unstable();
        let must_write_hard_state =
            self.has_new_term_or_vote() || snapshot.is_some() || self.log.must_sync_commit();
        let must_sync = must_write_hard_state || !entries.is_empty();
        let hard_state = if must_write_hard_state || (must_sync && self.is_commit_lagging()) {
            Some(self.submit_hard_state())
        } else {
            None
        };
        if must_sync {
            let snapshot_index = snapshot.as_ref().map_or(0, |snapshot| snapshot.meta.index);
            self.log.track_write(number, snapshot_index, self.prev_hard_state, self.now);
        }

        // Collect the messages. With no write in flight, all of them can be sent immediately.
        let mut messages = std::mem::take(&mut self.messages);
        let mut messages_after_persist = std::mem::take(&mut self.messages_after_persist);
        if self.log.oldest_write().is_none() || mutant!("send_before_sync") {
            if messages.is_empty() {
                messages = std::mem::take(&mut messages_after_persist);
            } else {
                messages.append(&mut messages_after_persist);
            }
        }

        // Collect the entries to apply.
        let committed = self.deliver();
        self.reduce_uncommitted_size(&committed);
        if mutant!("conf_change_applied_twice")
            && committed.last().is_some_and(|entry| entry.kind == EntryKind::ConfChange)
        {
            self.log.deliver_again();
        }

        let role = self.role();
        let ready = Ready {
            number,
            hard_state,
            entries,
            snapshot,
            keeps_entries,
            must_sync,
            messages,
            messages_after_persist,
            committed,
            reads: std::mem::take(&mut self.reads),
            reads_rejected: std::mem::take(&mut self.reads_rejected),
            role: (role != self.prev_role).then_some(role),
        };
        self.prev_role = role;
        self.check_invariants();
        ready
    }

    /// Pauses or resumes the delivery of committed entries, which stay in the log meanwhile.
    pub fn pause_delivery(&mut self, is_paused: bool) {
        self.log.pause_delivery(is_paused);
    }

    /// Returns whether the next Ready has committed entries.
    pub fn has_entries_to_deliver(&self) -> bool {
        self.log.deliverable().is_some()
    }

    /// Returns whether the last written commit index is at least [`COMMIT_LAG_MAX`] entries behind.
    fn is_commit_lagging(&self) -> bool {
        self.log.quorum_committed() >= self.prev_hard_state.commit + COMMIT_LAG_MAX
    }

    /// Returns the hard state to persist, and records it as submitted.
    fn submit_hard_state(&mut self) -> HardState {
        let mut hard_state = self.hard_state();
        self.prev_hard_state = hard_state;
        if mutant!("ignore_vote_persistence") {
            hard_state.vote = 0;
        }
        hard_state
    }

    /// Returns the next committed entries to apply. Holds back an entry that removes this node
    /// until the remaining voters know that the entry is committed.
    fn deliver(&mut self) -> Vec<Entry> {
        if let Some(index) = self.log.held_removal() {
            if !self.is_removal_known(index) {
                return Vec::new();
            }
            self.log.release_removal();
        }

        let mut entries = self.log.next_to_deliver(self.config.max_apply_bytes);
        let must_hold =
            |entry: &Entry| self.removes_this_node(entry) && !self.is_removal_known(entry.index);
        let mut held_removal = None;
        if let Some(position) = entries.iter().position(must_hold) {
            held_removal = Some(entries[position].index);
            entries.truncate(position);
            sometimes!("raft: own removal held back until peers know it is committed");
            self.schedule_appends();
        }

        self.log.deliver(entries.len(), held_removal);
        entries
    }

    /// Reports that Ready `number` and all earlier Readies are durable.
    ///
    /// # Panics
    /// Panics if no Ready with that number has been returned.
    pub fn persisted(&mut self, number: u64) {
        assert!(number <= self.ready_number, "cannot persist a Ready that was never returned");

        let committed_before = self.log.committed();
        let write_age = self.write_age();
        let durable_hard_state = self.log.persist(number);
        if let Some(hard_state) = durable_hard_state {
            self.record_write(hard_state.term, write_age);
            self.log.has_unpersisted_repair &= hard_state.vote == HardState::VOTE_LOST;
        }
        if self.log.committed() > committed_before {
            self.announce_durable_commit();
        }

        // A candidate's vote for itself counts once it is durable.
        if let Some(HardState { term, vote, .. }) = durable_hard_state
            && term == self.term
            && vote == self.config.id
        {
            self.count_own_vote();
        }

        if self.log.oldest_write().is_some() {
            sometimes!("raft: multiple Readies in flight");
        }

        // A leader's own entries count towards the quorum once they are durable.
        self.update_own_progress();
        self.advance_commit();
        self.check_invariants();
    }

    /// Announces that the commit index has advanced past a conf change after an fsync. A leader
    /// notifies its followers. A follower notifies its leader, because a removed leader waits for
    /// this report before applying its own removal.
    fn announce_durable_commit(&mut self) {
        match self.role {
            Role::Leader(_) => self.schedule_appends(),
            Role::Follower if self.leader != 0 => {
                let commit = self.log.committed();
                let body = MessageBody::AppendResponse { index: commit, commit, reject: None };
                self.send(self.leader, body);
            }
            _ => {}
        }
    }

    /// Returns whether the term or vote has changed since the hard state was last returned in a
    /// Ready.
    fn has_new_term_or_vote(&self) -> bool {
        let prev_hard_state = self.prev_hard_state;
        (self.term, self.vote) != (prev_hard_state.term, prev_hard_state.vote)
    }

    pub(crate) fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.log.quorum_committed() }
    }
}
