//! Who takes part in a group, and how that changes while it runs.
//!
//! ```text
//!  add_member ──▶ learner ──has the log, and makes the voters odd──▶ voter ──remove_member──▶ gone
//! ```
//!
//! A newcomer gets an id that nobody had before, also if its machine was a member once: whoever has lost its disk has
//! lost its promises, and is somebody else. It votes only when that helps. Of two voters each can stop the group, so
//! the second member waits for the third; a fourth one is a spare, and takes the place of the next that leaves.
//!
//! Raft knows ids. Names and addresses are facts that travel with the change of the members.

use raft::{ConfChange, ConfChangeKind, ConfChangeSingle, PeerStatus, ProgressKind, ProposeError};
use types::{
    FeatureLevel,
    limits::SCHEDULER_ELECTION_TICKS,
    marks::{mutant, sometimes},
};

use super::Replicated;
use crate::{Answer, Error, Now, Record, Result, storage::Batch};

/// A member of the scheduler's group, for those who dial it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Its id. Never used again when it has left.
    pub id: u64,
    /// What people call it. No other member has the same name.
    pub name: String,
    /// Where clients and other members reach it: `host:port`.
    pub address: String,
}

impl Member {
    /// The level of a cluster from which on its scheduler may have several.
    pub const RECORDED_SINCE: FeatureLevel = FeatureLevel(3);
}

/// A learner that lacks no more entries than these has caught up.
const LAG_MAX: u64 = 64;

const CHANGING: Error = Error::Busy { reason: "its members are changing" };

impl Replicated {
    /// Takes in a member that has no data yet; answers its id. Without a name it gets one. Whoever is refused as `Busy`
    /// asks again: the group is being prepared for it. It takes the place of a silent member with the same address, which
    /// has lost its data: otherwise it would be there itself.
    ///
    /// # Errors
    /// `NotLeader`, `Busy`, `Learning`; `MemberKnown`: somebody has that name or address; `Invalid`: the cluster's
    /// feature level is too low.
    pub fn add_member(&mut self, now: Now, name: &str, address: &str) -> Result<Answer<Member>> {
        self.check_serves()?;
        let own = self.own();
        let known = self.scheduler.members().values().chain([&own]);
        let known = known.filter(|known| known.address == address || known.name == name);
        if let Some(known) = known.min_by_key(|known| known.address != address).cloned() {
            // One that has never voted has promised nothing. Its first attempt was cut short.
            let has_ended = self.node.conf().is_learner(known.id) || self.is_silent(known.id);
            if !has_ended || known.address != address || known.id == self.node.id() {
                return Err(Error::MemberKnown { member: known });
            }
            if mutant!("lost_disks_change_nobody") {
                return Ok(Answer { value: known, after: self.scheduler.position() });
            }
            let _ = self.remove_member(now, known.id)?;
            return Err(CHANGING);
        }
        if self.learners().any(|learner| !self.has_caught_up(&learner)) {
            return Err(Error::Busy { reason: "another member is joining" });
        }
        self.begin_group()?;
        let mut id = self.scheduler.alloc_id(1)?.value.first;
        // The first member did not get its id here.
        while self.node.conf().contains(id) || self.scheduler.is_member_gone(id) {
            id = self.scheduler.alloc_id(1)?.value.first;
        }
        self.collect();
        let name = if name.is_empty() { format!("tinykv-{id}") } else { name.to_owned() };
        let member = Member { id, name, address: address.to_owned() };
        self.change(ConfChangeKind::AddLearner, id, Some(Record::MemberPut(member.clone())))?;
        self.settle(now)?;
        Ok(Answer { value: member, after: self.scheduler.position() })
    }

    /// Makes sure that others can be told what this member knows.
    fn begin_group(&mut self) -> Result<()> {
        if self.scheduler.level() < Member::RECORDED_SINCE {
            if self.scheduler.is_bootstrapped().value {
                return Err(Error::invalid(format!(
                    "several schedulers need feature level {}, and the cluster has {}: once all programs are new enough, \
                     `tinykv level raise`",
                    Member::RECORDED_SINCE,
                    self.scheduler.level()
                )));
            }
            self.scheduler.reach_level(Member::RECORDED_SINCE);
            self.collect();
        }
        if self.is_alone {
            self.reasons.begins_group = true;
            return Err(CHANGING);
        }
        Ok(())
    }

    /// A member says who it is. That changes nothing if it is known, and for somebody who is no member.
    ///
    /// # Errors
    /// `NotLeader`.
    pub fn put_member(&mut self, member: Member) -> Result<Answer<()>> {
        self.check_serves()?;
        let id = member.id;
        let is_news = self.scheduler.members().get(&id) != Some(&member);
        if is_news && !self.is_alone && self.node.conf().contains(id) {
            self.scheduler.commit(Record::MemberPut(member));
            self.collect();
        }
        Ok(self.scheduler.cluster_answer(()))
    }

    /// This member, as others are to know it. A name stays what it was when they first heard of it: no two are the
    /// same.
    pub(super) fn own(&self) -> Member {
        let own = &self.settings.member;
        let known = self.scheduler.members().get(&own.id);
        let name = known.map_or(&own.name, |known| &known.name).clone();
        Member { name, ..own.clone() }
    }

    /// Sends a member away. It stops when it hears of it.
    ///
    /// # Errors
    /// `NotLeader`; `Busy`: another change is under way, or this is the leader, which hands over first; `Invalid`:
    /// there is no such member, or the others could not go on without it.
    pub fn remove_member(&mut self, now: Now, id: u64) -> Result<Answer<()>> {
        self.check_serves()?;
        let conf = self.node.conf();
        if !conf.contains(id) || self.is_alone {
            return Err(Error::invalid(format!("the scheduler has no member {id}")));
        }
        let rest: Vec<u64> = conf.voters.iter().copied().filter(|&voter| voter != id).collect();
        let silent: Vec<u64> =
            rest.iter().copied().filter(|&voter| self.is_silent(voter)).collect();
        if rest.len() <= 2 * silent.len() {
            return Err(Error::invalid(format!(
                "without member {id} the others could not go on: of {} voters {} do not answer",
                rest.len(),
                silent.len()
            )));
        }
        if id == self.node.id() {
            self.node.hand_over(silent);
            self.settle(now)?;
            return Err(CHANGING);
        }
        self.change(ConfChangeKind::Remove, id, Some(Record::MemberRemoved { id }))?;
        self.settle(now)?;
        Ok(Answer { value: (), after: self.scheduler.position() })
    }

    /// Has another member lead: this one, or whoever can. Whether it does shows soon.
    ///
    /// # Errors
    /// `NotLeader`; `Busy`: the members that could are about to get their votes; `Invalid`: that member does not vote,
    /// or nobody else does.
    pub fn transfer_leader(&mut self, now: Now, to: Option<u64>) -> Result<()> {
        self.check_serves()?;
        let lacks_vote = match to {
            Some(to) => self.node.conf().is_learner(to),
            None => self.voters() == [self.node.id()],
        };
        if lacks_vote && self.gives_vote(self.learners().count()) {
            return Err(CHANGING);
        }
        if to.is_none() && lacks_vote {
            return Err(Error::invalid("no other member of the scheduler has a vote"));
        }
        match to {
            Some(to) => self.node.transfer_leader(to).map_err(|_| {
                Error::invalid(format!("member {to} can't lead: it is no voter of the scheduler"))
            })?,
            None => self.node.hand_over(Vec::new()),
        }
        self.settle(now)
    }

    fn check_serves(&self) -> Result<()> {
        if self.serves() { Ok(()) } else { Err(self.not_leader()) }
    }

    /// Whether somebody was a member, and is none any more. He may not have heard of it, since nobody sends him
    /// anything: whoever hears from him tells him so.
    pub fn has_left(&self, id: u64) -> bool {
        // A leader knows of a removal before it is committed; the members change then.
        self.scheduler.is_member_gone(id) && !self.node.conf().contains(id)
    }

    /// The members that vote. The others learn.
    pub fn voters(&self) -> &[u64] {
        &self.node.conf().voters
    }

    /// What a leader does about the others, in every tick.
    pub(super) fn care_for_members(&mut self) {
        if !self.serves() || self.is_alone {
            return;
        }
        self.unblock_checkpoint();
        if self.node.has_abdicated_in_vain() {
            // Without a lease it could give nobody a timestamp. The next term has one, whoever leads it.
            sometimes!("group: a leader gives itself up because its successor has not come");
            self.is_over = true;
            return;
        }
        let _ = self.put_member(self.own());
        let ready: Vec<u64> = self
            .learners()
            .filter(|learner| self.has_caught_up(learner))
            .map(|learner| learner.id)
            .collect();
        if let Some(&next) = ready.first()
            && self.gives_vote(ready.len())
            && self.change(ConfChangeKind::AddVoter, next, None).is_ok()
        {
            sometimes!("group: a learner becomes a voter");
        }
        let snapshot = self.node.storage().snapshot_index();
        if snapshot.is_some_and(|index| self.node.peers().all(|peer| index <= peer.matched)) {
            self.node.storage_mut().drop_snapshot();
        }
    }

    /// Whether one of so many learners becomes a voter. An even number of voters bears no more losses than one less.
    fn gives_vote(&self, learners: usize) -> bool {
        let makes_odd = self.node.conf().voters.len().is_multiple_of(2);
        2 <= learners || (makes_odd && learners == 1)
    }

    fn learners(&self) -> impl Iterator<Item = PeerStatus> + '_ {
        self.node.peers().filter(|peer| self.node.conf().is_learner(peer.id))
    }

    fn has_caught_up(&self, peer: &PeerStatus) -> bool {
        peer.kind == ProgressKind::Replicate
            && self.node.committed() <= peer.matched + LAG_MAX
            && peer.silent_ticks < u64::from(SCHEDULER_ELECTION_TICKS)
    }

    fn is_silent(&self, id: u64) -> bool {
        let peer = self.node.peers().find(|peer| peer.id == id);
        peer.is_none_or(|peer| u64::from(SCHEDULER_ELECTION_TICKS) <= peer.silent_ticks)
    }

    /// Proposes a change of one member, and what is to be known of it. That is carried out at once, as a request is.
    fn change(&mut self, kind: ConfChangeKind, id: u64, fact: Option<Record>) -> Result<()> {
        self.propose();
        if !self.batch.is_empty() {
            return Err(CHANGING);
        }
        let mut facts = Batch::new(self.scheduler.position());
        fact.iter().for_each(|fact| facts.push(fact));
        let context = if facts.is_empty() { Vec::new() } else { facts.into_data() };
        let changes = vec![ConfChangeSingle { kind, id }];
        let change = ConfChange { changes, context: context.into(), ..ConfChange::default() };
        let index = match self.node.propose_conf_change(change) {
            Ok((index, _)) => index,
            Err(ProposeError::NotLeader { .. }) => return Err(self.not_leader()),
            Err(ProposeError::ConfChangeInvalid(why)) => return Err(Error::invalid(why)),
            Err(_) => return Err(CHANGING),
        };
        if let Some(fact) = fact {
            self.scheduler.commit(fact);
            // It is in the log already.
            drop(self.scheduler.take_outbox());
        }
        let end = self.scheduler.position();
        self.batch = Batch::new(end);
        self.proposed.push_back((index, end));
        Ok(())
    }
}
