//! Proposing and applying conf changes. `membership.rs` defines which changes are valid.
//!
//! A removed leader keeps leading, without counting itself in the quorum, until a quorum of the
//! remaining voters knows that the removal is committed. If the leader of a two-node group stopped
//! earlier, the remaining node would wait forever for the removed node's vote.
//!
//! The driver destroys a node when it applies that node's removal. If a simple (non-joint) change
//! removes a node, that node therefore holds back the entry until a remaining member has persisted
//! a commit index that covers the entry. For a follower, receiving the commit index from another
//! node is sufficient proof. A leader waits for a quorum of the remaining voters to report the
//! commit index. Until then, the leader stays a full member and keeps replicating to lagging
//! followers.

use types::marks::sometimes;

use crate::{
    entry::{Entry, EntryKind},
    error::ProposeError,
    membership::{ConfChange, ConfChangeKind, ConfChangeSingle, ConfState, Transition},
    message::MessageBody,
    node::{Node, Rng},
    progress::Progress,
    quorum,
    role::Role,
    storage::Storage,
    transfer::Transfer,
};

impl<S: Storage, R: Rng> Node<S, R> {
    pub(crate) fn propose_change(
        &mut self,
        change: &ConfChange,
    ) -> Result<(u64, u64), ProposeError> {
        let uncommitted = self.check_can_propose()?;
        let Role::Leader(leader) = &self.role else {
            return Err(ProposeError::NotLeader { leader: self.leader });
        };
        if self.log.applied() < leader.pending_conf_index {
            return Err(ProposeError::ConfChangePending);
        }
        self.check_change(change).map_err(ProposeError::ConfChangeInvalid)?;

        let data = change.encode();
        let bytes = data.len();
        let max = self.config.max_entry_bytes;
        if bytes > max {
            return Err(ProposeError::TooLarge { bytes, max });
        }

        let index = self.append_entry(EntryKind::ConfChange, data);
        if let Role::Leader(leader) = &mut self.role {
            leader.pending_conf_index = index;
        }
        self.on_proposed(uncommitted + bytes);
        Ok((index, self.term))
    }

    /// Checks that `change` is valid for the current configuration, and leaves a usable quorum.
    fn check_change(&self, change: &ConfChange) -> Result<(), &'static str> {
        let next = self.conf.after(change)?;
        if next.voters.is_empty() {
            return Err("cannot remove the last voter");
        }

        // Only a quorum of the other voters can repair a reset member.
        if !quorum::has_quorum(&next, |id| !self.is_member_reset(id)) {
            return Err(
                "cannot change the voters: every quorum would need a member without its log",
            );
        }
        Ok(())
    }

    /// Applies a conf change and returns the resulting configuration. An invalid change is ignored.
    ///
    /// The driver must call this exactly once for each conf change entry, in log order. It must
    /// store the result atomically with its applied index.
    pub fn apply_conf_change(&mut self, change: &ConfChange) -> ConfState {
        if let Ok(next) = self.conf.after(change)
            && next != self.conf
        {
            self.conf = next;
            self.on_conf_changed();
        }
        self.check_invariants();
        self.conf.clone()
    }

    fn on_conf_changed(&mut self) {
        let id = self.config.id;
        let last = self.log.last_index();
        let committed = self.log.committed();

        if self.conf.is_joint() {
            sometimes!("raft: joint configuration entered");
        }

        // Track exactly the new members. The leader keeps its own progress even if it was removed.
        let conf = &self.conf;
        let Role::Leader(leader) = &mut self.role else { return };
        leader.progress.retain(|progress| progress.id == id || conf.contains(progress.id));
        for member in conf.members() {
            if leader.get(member).is_none() {
                leader.progress.push(Progress::new(member, last, self.now));
            }
        }
        leader.progress.sort_unstable_by_key(|progress| progress.id);
        leader.must_send_appends = true;

        // Abort a leader transfer whose target is no longer an incoming voter.
        let targets_non_voter = |transfer: &Transfer| {
            let target = transfer.target();
            target != 0 && !conf.voters.contains(&target)
        };
        if leader.transfer.as_ref().is_some_and(targets_non_voter) {
            leader.transfer = None;
        }

        if conf.is_voter(id) {
            leader.removed_at = None;
        } else if leader.removed_at.is_none() {
            leader.removed_at = Some(committed);
        }

        // The quorum may have shrunk, which can commit entries and confirm pending reads.
        self.advance_commit();
        self.confirm_rounds();
        self.step_down_if_removed();
    }

    /// Proposes leaving the joint configuration if `auto_leave` is set and no conf change is
    /// pending.
    pub(crate) fn maybe_leave_joint(&mut self) {
        if !self.conf.auto_leave {
            return;
        }
        // A rejected proposal is retried after the next applied entry and at the next quorum check.
        if let Role::Leader(leader) = &self.role
            && leader.pending_conf_index <= self.log.applied()
        {
            let leave = ConfChange { transition: Transition::Auto, ..ConfChange::leave() };
            let _ = self.propose_change(&leave);
        }
    }

    /// Returns whether `entry` is a simple (non-joint) conf change that removes this node.
    pub(crate) fn removes_this_node(&self, entry: &Entry) -> bool {
        if entry.kind != EntryKind::ConfChange {
            return false;
        }
        let Ok(change) = ConfChange::decode(&entry.data) else { return false };
        let removal = ConfChangeSingle { kind: ConfChangeKind::Remove, id: self.config.id };
        !change.is_joint() && change.changes.contains(&removal)
    }

    /// Returns whether the remaining voters know that this node's removal at `index` is committed.
    pub(crate) fn is_removal_known(&self, index: u64) -> bool {
        if index <= self.peer_commit || self.has_later_conf_change(index) {
            return true;
        }

        let Role::Leader(leader) = &self.role else { return false };
        let removal = ConfChange::single(ConfChangeKind::Remove, self.config.id);
        let Ok(remaining) = self.conf.after(&removal) else { return false };
        remaining.voters.is_empty()
            || quorum::has_quorum(&remaining, |member| {
                leader.get(member).is_some_and(|progress| progress.committed >= index)
            })
    }

    /// Returns whether a committed conf change follows the conf change at `index`. This can happen
    /// if the driver re-adds a node under the ID of a removed node. The leader that proposed the
    /// later change must have applied the change at `index`, so that leader had already persisted a
    /// commit index that covers `index`.
    fn has_later_conf_change(&self, index: u64) -> bool {
        self.log.conf_changes_after(index).any(|change| change <= self.log.quorum_committed())
    }

    /// Steps down if a conf change has removed or demoted this leader and a quorum knows that the
    /// change is committed. Tells the most up-to-date voter to campaign immediately.
    pub(crate) fn step_down_if_removed(&mut self) {
        let id = self.config.id;
        let Role::Leader(leader) = &self.role else { return };
        let Some(index) = leader.removed_at else { return };

        let is_known = quorum::has_quorum(&self.conf, |member| {
            leader.get(member).is_some_and(|progress| progress.committed >= index)
        });
        let has_no_voters = self.conf.voters.is_empty();
        if !is_known && !has_no_voters {
            return;
        }

        sometimes!("raft: removed leader steps down");
        let successor =
            leader.most_up_to_date_voter(|member| self.conf.voters.contains(&member), id);
        if let Some(successor) = successor {
            self.send(successor, MessageBody::TimeoutNow);
        }
        self.become_follower(self.term, 0);
    }
}
