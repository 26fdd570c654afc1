//! Online membership changes of the scheduler group.
//!
//! ```text
//!  add_member ──▶ learner ──caught up, and the voter count can become odd──▶ voter ──remove_member──▶ removed
//! ```
//!
//! A new member always gets a fresh ID, even if its machine was a member before. A member that lost
//! its disk has lost its votes and log entries, so it must not rejoin under its old ID.
//!
//! Learners are promoted only if the promotion improves fault tolerance. With two voters, the
//! failure of either voter makes the group unavailable, so the second member stays a learner until
//! a third joins. A fourth member stays a spare learner until a voter is removed.
//!
//! A member adopts a promotion only when it learns that the promotion is committed. If the leader of
//! two voters promotes a third and fails before either follower learns of the commit, the old
//! follower still needs the leader's vote, and no leader can be elected. The leader therefore
//! reports the new voter only once a quorum has persisted the commit index
//! ([`Replicated::confirmed_voters`]).
//!
//! Raft only tracks member IDs. Names and addresses are replicated as records in the conf change's
//! context.

use raft::{ConfChange, ConfChangeKind, ConfChangeSingle, PeerStatus, ProgressKind, ProposeError};
use scheduler::{Error, Member, Now, Record, Response, Result};
use types::{
    limits::SCHEDULER_ELECTION_TICKS,
    marks::{mutant, sometimes},
};

use super::{Replicated, Role};
use crate::storage::Batch;

/// A committed conf change that promotes a learner to voter.
#[derive(Clone, Copy, Debug)]
pub(super) struct Promotion {
    member: u64,
    /// The Raft index of the conf change.
    index: u64,
}

/// A learner that lags by at most this many entries has caught up.
const LAG_MAX: u64 = 64;

const CONF_CHANGE_PENDING: Error = Error::Busy { reason: "a membership change is in progress" };

impl Replicated {
    /// Adds a new, empty member as a learner and returns the member with its allocated ID. If
    /// `name` is empty, a name is generated. The caller must retry on `Busy`, since preparing the
    /// group may take several steps.
    ///
    /// If an existing member has the same address and is unreachable or a learner, that member is
    /// removed first. Its machine must have lost its data, because a machine with data restarts
    /// instead of joining.
    ///
    /// # Errors
    /// Returns `NotLeader`, `Busy` or `Recovering` if the request should be retried. Returns
    /// `MemberExists` if the name or address is in use.
    pub fn add_member(&mut self, now: Now, name: &str, address: &str) -> Result<Response<Member>> {
        self.check_serving()?;

        // Find a member with the same address or, failing that, with the same name.
        let local = self.local_member();
        let known = self.scheduler.members().values().chain([&local]);
        let known = known.filter(|known| known.address == address || known.name == name);
        if let Some(known) = known.min_by_key(|known| known.address != address).cloned() {
            // A learner at this address is left over from an interrupted attempt to join. It has
            // never voted, so it is safe to replace even if it is reachable.
            let is_replaceable =
                self.node.conf().is_learner(known.id) || self.is_unreachable(known.id);
            if !is_replaceable || known.address != address || known.id == self.node.id() {
                return Err(Error::MemberExists { member: known });
            }
            if mutant!("member_keeps_id_after_disk_loss") {
                return Ok(Response { value: known, after: self.scheduler.position() });
            }
            let _ = self.remove_member(now, known.id)?;
            return Err(CONF_CHANGE_PENDING);
        }

        if self.learners().any(|learner| !self.has_caught_up(&learner)) {
            return Err(Error::Busy { reason: "another member is still joining" });
        }
        if self.is_standalone {
            self.checkpoint_reasons.converts_to_group = true;
            return Err(CONF_CHANGE_PENDING);
        }

        let mut id = self.scheduler.alloc_id(1)?.value.first;
        // The first member's ID did not come from the allocator, so skip IDs that are already used.
        while self.node.conf().contains(id) || self.scheduler.is_member_removed(id) {
            id = self.scheduler.alloc_id(1)?.value.first;
        }
        self.drain_outbox();

        let name = if name.is_empty() { format!("tinykv-{id}") } else { name.to_owned() };
        let member = Member { id, name, address: address.to_owned() };
        self.propose_member_change(
            ConfChangeKind::AddLearner,
            id,
            Some(Record::MemberPut(member.clone())),
        )?;
        self.drain_ready(now)?;
        Ok(Response { value: member, after: self.scheduler.position() })
    }

    /// Records a member's current name and address. Does nothing if both are unchanged or the
    /// member is not in the group.
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not serving.
    pub fn put_member(&mut self, member: Member) -> Result<Response<()>> {
        self.check_serving()?;
        let id = member.id;
        let has_changed = self.scheduler.members().get(&id) != Some(&member);
        if has_changed && !self.is_standalone && self.node.conf().contains(id) {
            self.scheduler.commit_membership(Record::MemberPut(member));
            self.drain_outbox();
        }
        Ok(self.scheduler.cluster_response(()))
    }

    /// Records this member's own name and address, if it is serving.
    pub(super) fn record_local_member(&mut self) {
        // The only error is `NotLeader`, and no client waits for the response.
        let _ = self.put_member(self.local_member());
    }

    /// Returns this member's identity as it should be replicated. To keep names unique, an already
    /// registered name takes precedence over the configured name.
    pub(super) fn local_member(&self) -> Member {
        let local = &self.settings.member;
        let known = self.scheduler.members().get(&local.id);
        let name = known.map_or(&local.name, |known| &known.name).clone();
        Member { name, ..local.clone() }
    }

    /// Removes a member from the group. The member stops once it learns of its removal.
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not serving. Returns `Busy` if another conf change is
    /// pending. If `id` is the leader, starts a leader transfer and returns `Busy`. Returns
    /// `Invalid` if the member does not exist or the remaining voters would have no quorum.
    pub fn remove_member(&mut self, now: Now, id: u64) -> Result<Response<()>> {
        self.check_serving()?;
        let conf = self.node.conf();
        if !conf.contains(id) || self.is_standalone {
            return Err(Error::invalid(format!("scheduler member {id} not found")));
        }

        let remaining: Vec<u64> =
            conf.voters.iter().copied().filter(|&voter| voter != id).collect();
        let unreachable: Vec<u64> =
            remaining.iter().copied().filter(|&voter| self.is_unreachable(voter)).collect();
        if 2 * unreachable.len() >= remaining.len() {
            return Err(Error::invalid(format!(
                "cannot remove scheduler member {id}: the remaining voters would have no quorum \
                 ({} remaining, {} unreachable)",
                remaining.len(),
                unreachable.len()
            )));
        }

        // The leader does not remove itself. The caller retries with the next leader.
        if id == self.node.id() {
            self.node.transfer_leader_to_any(unreachable);
            self.drain_ready(now)?;
            return Err(CONF_CHANGE_PENDING);
        }

        self.propose_member_change(ConfChangeKind::Remove, id, Some(Record::MemberRemoved { id }))?;
        self.drain_ready(now)?;
        Ok(Response { value: (), after: self.scheduler.position() })
    }

    /// Starts a leader transfer to member `to`, or to any eligible voter if `to` is `None`. The
    /// transfer completes asynchronously and may fail.
    ///
    /// # Errors
    /// Returns `NotLeader` if this member is not serving. Returns `Busy` if the transfer has to
    /// wait for a learner that is about to be promoted. Returns `Invalid` if `to` is not a voter or
    /// there is no other voter.
    pub fn transfer_leader(&mut self, now: Now, to: Option<u64>) -> Result<()> {
        self.check_serving()?;

        let has_no_voter_target = match to {
            Some(to) => self.node.conf().is_learner(to),
            None => self.voters() == [self.node.id()],
        };
        if has_no_voter_target && self.should_promote(self.learners().count()) {
            return Err(CONF_CHANGE_PENDING);
        }
        if to.is_none() && has_no_voter_target {
            return Err(Error::invalid(format!(
                "cannot transfer leadership: scheduler member {} is the only voter",
                self.node.id()
            )));
        }

        match to {
            Some(to) => self.node.transfer_leader(to).map_err(|_| {
                Error::invalid(format!(
                    "cannot transfer leadership to scheduler member {to}: it is not a voter"
                ))
            })?,
            None => self.node.transfer_leader_to_any(Vec::new()),
        }
        self.drain_ready(now)
    }

    fn check_serving(&self) -> Result<()> {
        if self.is_serving() { Ok(()) } else { Err(self.not_leader()) }
    }

    /// Returns whether member `id` has been removed from the group. A removed member receives no
    /// more Raft messages and may not know of its removal. If the removed member contacts another
    /// member, that member should report the removal.
    pub fn is_removed(&self, id: u64) -> bool {
        // Check both conditions. The leader applies the removal record before the record commits,
        // whereas the Raft membership changes only on commit.
        self.scheduler.is_member_removed(id) && !self.node.conf().contains(id)
    }

    /// Returns the IDs of the voters in this member's Raft configuration. All other members are
    /// learners. To judge fault tolerance, use [`confirmed_voters`](Replicated::confirmed_voters).
    pub fn voters(&self) -> &[u64] {
        &self.node.conf().voters
    }

    /// Returns the IDs of the voters to report to operators. The leader omits a newly promoted
    /// voter until a quorum knows that the promotion is committed, because the group tolerates no
    /// additional failure before then. A follower omits no voter. It has learned of the commit from
    /// another member, so the promotion survives the loss of any one member.
    pub fn confirmed_voters(&self) -> Vec<u64> {
        let unconfirmed = self.unconfirmed_promotion().map(|promotion| promotion.member);
        self.voters().iter().copied().filter(|&voter| Some(voter) != unconfirmed).collect()
    }

    /// Starts waiting for confirmation if this member is the leader and `change`, which was applied
    /// at `index`, promotes a learner. A promotion from before the election needs no tracking,
    /// because a quorum persists its commit index along with the first entry of the term.
    pub(super) fn track_promotion(&mut self, change: &ConfChange, index: u64) {
        let promoted = change.changes.iter().find(|single| single.kind == ConfChangeKind::AddVoter);
        if let Some(promoted) = promoted
            && self.role != Role::Follower
        {
            self.promotion = Some(Promotion { member: promoted.id, index });
        }
    }

    /// Returns the last promotion, unless a quorum has persisted a commit index that covers it.
    fn unconfirmed_promotion(&self) -> Option<Promotion> {
        let promotion = self.promotion?;
        let knows_commit = |voter| {
            voter == self.node.id()
                || self
                    .node
                    .peers()
                    .any(|peer| peer.id == voter && peer.committed >= promotion.index)
        };
        if self.node.is_quorum(knows_commit) { None } else { Some(promotion) }
    }

    /// Runs the leader's per-tick membership maintenance, such as promoting learners and dropping a
    /// snapshot that is no longer needed.
    pub(super) fn maintain_members(&mut self) {
        if !self.is_serving() || self.is_standalone {
            return;
        }

        self.unblock_checkpoint();
        if self.node.has_failed_transfer() {
            // After a failed leader transfer, this leader has no lease for the rest of its term and
            // cannot serve timestamps. Step down so that a new term starts.
            sometimes!("group: the leader steps down after a failed leader transfer");
            self.needs_reload = true;
            return;
        }
        self.record_local_member();

        // Ask the followers for their commit index until a quorum confirms the last promotion.
        self.promotion = self.unconfirmed_promotion();
        if let Some(promotion) = self.promotion {
            self.node.probe_commit(promotion.index);
        }

        // Promote one learner. A rejected proposal is repeated on a later tick.
        let caught_up: Vec<u64> = self
            .learners()
            .filter(|learner| self.has_caught_up(learner))
            .map(|learner| learner.id)
            .collect();
        if let Some(&next) = caught_up.first()
            && self.should_promote(caught_up.len())
            && self.propose_member_change(ConfChangeKind::AddVoter, next, None).is_ok()
        {
            sometimes!("group: a learner is promoted to voter");
        }

        // Free the cached snapshot once every member has reached it.
        let snapshot = self.node.storage().snapshot_index();
        if snapshot.is_some_and(|index| self.node.peers().all(|peer| peer.matched >= index)) {
            self.node.storage_mut().drop_snapshot();
        }
    }

    /// Returns whether to promote a learner, given the number of available learners. Promotion is
    /// worthwhile only if the voter count can end up odd. For example, four voters tolerate no more
    /// failures than three.
    fn should_promote(&self, learners: usize) -> bool {
        let makes_odd = self.node.conf().voters.len().is_multiple_of(2);
        learners >= 2 || (makes_odd && learners == 1)
    }

    fn learners(&self) -> impl Iterator<Item = PeerStatus> + '_ {
        self.node.peers().filter(|peer| self.node.conf().is_learner(peer.id))
    }

    pub(super) fn has_caught_up(&self, peer: &PeerStatus) -> bool {
        // After a broken connection, Raft keeps a complete log in probing until the next entry. An
        // idle group has no next entry.
        (peer.kind == ProgressKind::Replicate || peer.matched == self.node.last_index())
            && self.node.committed() <= peer.matched + LAG_MAX
            && peer.ticks_since_contact < u64::from(SCHEDULER_ELECTION_TICKS)
    }

    fn is_unreachable(&self, id: u64) -> bool {
        let peer = self.node.peers().find(|peer| peer.id == id);
        peer.is_none_or(|peer| peer.ticks_since_contact >= u64::from(SCHEDULER_ELECTION_TICKS))
    }

    /// Proposes a single-member conf change with an optional record in its context. Like the
    /// records of any request, this record is applied immediately, before it commits.
    fn propose_member_change(
        &mut self,
        kind: ConfChangeKind,
        id: u64,
        record: Option<Record>,
    ) -> Result<()> {
        // Earlier records must precede the conf change in the log.
        self.propose();
        if !self.batch.is_empty() {
            return Err(CONF_CHANGE_PENDING);
        }

        let mut records = Batch::new(self.scheduler.position());
        if let Some(record) = &record {
            records.push(record);
        }
        let context = if records.is_empty() { Vec::new() } else { records.into_data() };
        let changes = vec![ConfChangeSingle { kind, id }];
        let change = ConfChange { changes, context: context.into(), ..ConfChange::default() };
        let index = match self.node.propose_conf_change(change) {
            Ok((index, _)) => index,
            Err(ProposeError::NotLeader { .. }) => return Err(self.not_leader()),
            Err(ProposeError::ConfChangeInvalid(reason)) => return Err(Error::invalid(reason)),
            Err(_) => return Err(CONF_CHANGE_PENDING),
        };

        if let Some(record) = record {
            self.scheduler.commit_membership(record);
            // The record has already been proposed in the conf change's context.
            drop(self.scheduler.take_outbox());
        }
        let end = self.scheduler.position();
        self.batch = Batch::new(end);
        self.proposed.push_back((index, end));
        Ok(())
    }
}
