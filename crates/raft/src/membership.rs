//! Group configurations and conf changes (Raft paper, section 6; thesis, chapter 4).
//!
//! As in etcd, a conf change takes effect when a node **applies** it. In the thesis, it takes
//! effect when it is appended. Three rules make the apply-time approach safe:
//!
//! - At most one conf change is pending. The leader proposes a conf change only after applying both
//!   the previous conf change and the first entry of its own term (Ongaro, "bug in single-server
//!   membership changes", 2015).
//! - A node does not campaign while it has a committed conf change that it has not applied.
//! - If a log contains several conf changes, all but the last are treated as committed.
//!
//! A **simple** change affects one member and takes effect in one step. Any larger change enters a
//! **joint** configuration, in which decisions need a majority of both the old and the new voters.
//! A second, empty change leaves the joint configuration.
//!
//! Applying a conf change is deterministic and cannot fail. Every node ignores an invalid change in
//! the same way.

use bytes::Bytes;
use types::codec::{DecodeError, Reader, Writer};

/// The configuration (membership) of a group. Each list is sorted and has no duplicates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ConfState {
    /// The voters. In a joint configuration, these are the incoming voters.
    pub voters: Vec<u64>,
    /// The outgoing voters of a joint configuration. Empty otherwise.
    pub voters_outgoing: Vec<u64>,
    /// The learners, which receive the log but do not vote.
    pub learners: Vec<u64>,
    /// Outgoing voters that become learners when the group leaves the joint configuration.
    pub learners_next: Vec<u64>,
    /// Whether the leader automatically proposes leaving the joint configuration.
    pub auto_leave: bool,
}

/// A membership change. This is the payload of a [`ConfChange`](crate::EntryKind::ConfChange)
/// entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfChange {
    /// Whether and how the change uses joint consensus.
    pub transition: Transition,
    /// The per-member changes. An empty list tells the group to leave its joint configuration.
    pub changes: Vec<ConfChangeSingle>,
    /// Driver-defined data, opaque to the core.
    pub context: Bytes,
}

/// How a conf change uses joint consensus.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Transition {
    /// Uses a simple change for one member, and behaves like `JointImplicit` for several.
    #[default]
    Auto,
    /// Enters a joint configuration. The leader then automatically proposes leaving it.
    JointImplicit,
    /// Enters a joint configuration. The group stays in it until the driver proposes an empty
    /// change.
    JointExplicit,
}

/// A change to a single member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConfChangeSingle {
    /// The type of change.
    pub kind: ConfChangeKind,
    /// The ID of the affected node. A change with ID 0 is ignored.
    pub id: u64,
}

/// The type of change to a member. A change has no effect if the member is already in the target
/// state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ConfChangeKind {
    /// Adds a voter, or promotes a learner.
    AddVoter,
    /// Adds a learner, or demotes a voter.
    AddLearner,
    /// Removes the node from the group.
    Remove,
}

impl ConfState {
    /// Creates a configuration with the given voters and no learners.
    pub fn of_voters(voters: impl IntoIterator<Item = u64>) -> ConfState {
        let mut conf = ConfState::default();
        for id in voters {
            insert(&mut conf.voters, id);
        }
        conf
    }

    /// Returns whether this is a joint configuration.
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Returns whether `id` is an incoming or outgoing voter.
    pub fn is_voter(&self, id: u64) -> bool {
        contains(&self.voters, id) || contains(&self.voters_outgoing, id)
    }

    /// Returns whether `id` is a learner.
    pub fn is_learner(&self, id: u64) -> bool {
        contains(&self.learners, id)
    }

    /// Returns whether `id` is a voter or a learner.
    pub fn contains(&self, id: u64) -> bool {
        self.is_voter(id) || self.is_learner(id)
    }

    /// Returns the IDs of all voters and learners, sorted and without duplicates.
    pub fn members(&self) -> Vec<u64> {
        let mut members = self.voters.clone();
        for &id in self.voters_outgoing.iter().chain(&self.learners) {
            insert(&mut members, id);
        }
        members
    }

    /// Checks that this is a valid, non-empty configuration. The error describes the violation.
    pub fn check(&self) -> Result<(), &'static str> {
        let lists = [&self.voters, &self.voters_outgoing, &self.learners, &self.learners_next];
        if lists.iter().any(|list| list.windows(2).any(|pair| pair[1] <= pair[0])) {
            return Err("member ids are unsorted or contain duplicates");
        }
        if lists.iter().any(|list| list.contains(&0)) {
            return Err("member id must not be 0");
        }

        if self.voters.is_empty() {
            return Err("configuration has no voters");
        }
        if self.learners.iter().any(|&id| self.is_voter(id)) {
            return Err("a node is both a learner and a voter");
        }

        let is_outgoing_only =
            |id: &u64| contains(&self.voters_outgoing, *id) && !contains(&self.voters, *id);
        if !self.learners_next.iter().all(is_outgoing_only) {
            return Err("learners_next contains a node that is not an outgoing-only voter");
        }
        if self.auto_leave && !self.is_joint() {
            return Err("auto_leave is set outside a joint configuration");
        }
        Ok(())
    }

    /// Returns the configuration that results from `change`, or the reason the change is invalid.
    pub fn after(&self, change: &ConfChange) -> Result<ConfState, &'static str> {
        let mut next = self.clone();

        // An empty change leaves the joint configuration.
        if change.changes.is_empty() {
            if !self.is_joint() {
                return Err("cannot leave a non-joint configuration");
            }
            next.voters_outgoing.clear();
            for id in std::mem::take(&mut next.learners_next) {
                insert(&mut next.learners, id);
            }
            next.auto_leave = false;
            return Ok(next);
        }

        if self.is_joint() {
            return Err("configuration is already joint; leave it first");
        }
        if change.is_joint() {
            next.voters_outgoing = self.voters.clone();
            next.auto_leave = change.transition != Transition::JointExplicit;
            if self.voters.is_empty() {
                return Err("cannot enter a joint configuration without voters");
            }
        }

        for single in change.changes.iter().filter(|single| single.id != 0) {
            next.apply_single(*single);
        }
        if change.is_joint() && next.voters.is_empty() {
            return Err("cannot remove the last voter");
        }
        Ok(next)
    }

    fn apply_single(&mut self, single: ConfChangeSingle) {
        let ConfChangeSingle { kind, id } = single;
        match kind {
            ConfChangeKind::AddVoter => {
                remove(&mut self.learners, id);
                remove(&mut self.learners_next, id);
                insert(&mut self.voters, id);
            }
            ConfChangeKind::AddLearner => {
                remove(&mut self.voters, id);
                // An outgoing voter becomes a learner only when the group leaves the joint
                // configuration.
                if contains(&self.voters_outgoing, id) {
                    insert(&mut self.learners_next, id);
                } else {
                    insert(&mut self.learners, id);
                }
            }
            ConfChangeKind::Remove => {
                remove(&mut self.voters, id);
                remove(&mut self.learners, id);
                remove(&mut self.learners_next, id);
            }
        }
    }
}

impl ConfChange {
    /// Creates a simple (non-joint) change to one member.
    pub fn single(kind: ConfChangeKind, id: u64) -> ConfChange {
        ConfChange { changes: vec![ConfChangeSingle { kind, id }], ..ConfChange::default() }
    }

    /// Creates the empty change that leaves a joint configuration.
    pub fn leave() -> ConfChange {
        ConfChange::default()
    }

    /// Returns whether this change enters a joint configuration.
    pub fn is_joint(&self) -> bool {
        match self.transition {
            Transition::Auto => self.changes.len() > 1,
            Transition::JointImplicit | Transition::JointExplicit => !self.changes.is_empty(),
        }
    }

    /// Encodes the change as
    /// `version u8 = 1 | transition u8 | n u32 | n × (kind u8, id u64) | context`, big-endian. The
    /// context is length-prefixed.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.u8(1).u8(match self.transition {
            Transition::Auto => 0,
            Transition::JointImplicit => 1,
            Transition::JointExplicit => 2,
        });

        writer.u32(u32::try_from(self.changes.len()).expect("change count should fit in u32"));
        for single in &self.changes {
            writer.u8(match single.kind {
                ConfChangeKind::AddVoter => 0,
                ConfChangeKind::AddLearner => 1,
                ConfChangeKind::Remove => 2,
            });
            writer.u64(single.id);
        }

        writer.bytes(&self.context);
        Bytes::from(writer.finish())
    }

    /// Decodes the output of [`ConfChange::encode`].
    pub fn decode(bytes: &[u8]) -> Result<ConfChange, DecodeError> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            1 => {}
            found => return Err(DecodeError::Newer { found: found.into(), known: 1 }),
        }

        let transition = match reader.u8()? {
            0 => Transition::Auto,
            1 => Transition::JointImplicit,
            2 => Transition::JointExplicit,
            _ => return Err(DecodeError::Invalid("conf change transition")),
        };

        let count = reader.u32()?;
        let mut changes = Vec::new();
        for _ in 0..count {
            let kind = match reader.u8()? {
                0 => ConfChangeKind::AddVoter,
                1 => ConfChangeKind::AddLearner,
                2 => ConfChangeKind::Remove,
                _ => return Err(DecodeError::Invalid("conf change kind")),
            };
            changes.push(ConfChangeSingle { kind, id: reader.u64()? });
        }

        let context = Bytes::copy_from_slice(reader.bytes()?);
        if reader.remaining() > 0 {
            return Err(DecodeError::Invalid("end of conf change: trailing bytes"));
        }
        Ok(ConfChange { transition, changes, context })
    }
}

fn contains(sorted: &[u64], id: u64) -> bool {
    // Groups usually have three or five members, so a linear scan beats a binary search.
    sorted.contains(&id)
}

fn insert(sorted: &mut Vec<u64>, id: u64) {
    if let Err(at) = sorted.binary_search(&id) {
        sorted.insert(at, id);
    }
}

fn remove(sorted: &mut Vec<u64>, id: u64) {
    sorted.retain(|&member| member != id);
}

#[cfg(test)]
mod tests {
    use super::*;
    use ConfChangeKind::{AddLearner, AddVoter, Remove};

    fn change(transition: Transition, changes: &[(ConfChangeKind, u64)]) -> ConfChange {
        let changes = changes.iter().map(|&(kind, id)| ConfChangeSingle { kind, id }).collect();
        ConfChange { transition, changes, context: Bytes::new() }
    }

    #[test]
    fn joint_config_keeps_outgoing_voters_until_left() {
        let start = ConfState::of_voters([1, 2, 3]);
        let joint = start
            .after(&change(Transition::Auto, &[(AddVoter, 4), (Remove, 1), (AddLearner, 2)]))
            .unwrap();
        assert_eq!((&joint.voters[..], &joint.voters_outgoing[..]), (&[3, 4][..], &[1, 2, 3][..]));
        assert_eq!((&joint.learners[..], &joint.learners_next[..]), (&[][..], &[2][..]));
        assert!(joint.auto_leave && joint.check().is_ok());
        assert_eq!(joint.members(), [1, 2, 3, 4]);
        assert!(
            joint.after(&ConfChange::single(AddVoter, 5)).is_err(),
            "changes must be rejected while the configuration is joint"
        );

        let final_conf = joint.after(&ConfChange::leave()).unwrap();
        assert_eq!((&final_conf.voters[..], &final_conf.learners[..]), (&[3, 4][..], &[2][..]));
        assert!(!final_conf.is_joint() && !final_conf.auto_leave && final_conf.check().is_ok());
        assert!(final_conf.after(&ConfChange::leave()).is_err());
    }

    #[test]
    fn simple_change_affects_one_member_and_is_idempotent() {
        let start = ConfState::of_voters([1, 2]);
        let added = start.after(&ConfChange::single(AddLearner, 3)).unwrap();
        assert_eq!((added.is_learner(3), added.is_voter(3)), (true, false));
        let promoted = added.after(&ConfChange::single(AddVoter, 3)).unwrap();
        assert_eq!((promoted.is_learner(3), promoted.is_voter(3)), (false, true));
        assert_eq!(promoted.after(&ConfChange::single(AddVoter, 3)).unwrap(), promoted);
        assert_eq!(promoted.after(&ConfChange::single(AddVoter, 0)).unwrap(), promoted);
        let demoted = promoted.after(&ConfChange::single(AddLearner, 3)).unwrap();
        assert_eq!(demoted, added);
    }

    #[test]
    fn joint_change_cannot_remove_last_voter() {
        let start = ConfState::of_voters([1]);
        assert!(start.after(&change(Transition::JointExplicit, &[(Remove, 1)])).is_err());
        assert!(start.after(&ConfChange::single(Remove, 1)).unwrap().voters.is_empty());
    }

    #[test]
    fn conf_change_round_trips_and_rejects_wrong_length() {
        let mut full_change =
            change(Transition::JointExplicit, &[(AddVoter, 1), (AddLearner, 2), (Remove, 3)]);
        full_change.context = Bytes::from_static(b"why");
        for change in [full_change, ConfChange::leave(), ConfChange::single(Remove, u64::MAX)] {
            let bytes = change.encode();
            assert_eq!(ConfChange::decode(&bytes), Ok(change));
            for end in 0..bytes.len() {
                assert!(ConfChange::decode(&bytes[..end]).is_err(), "truncated to {end} bytes");
            }
            let mut longer = bytes.to_vec();
            longer.push(0);
            assert!(ConfChange::decode(&longer).is_err());
        }
        assert_eq!(
            ConfChange::single(AddVoter, 2).encode()[..],
            *b"\x01\0\0\0\0\x01\0\0\0\0\0\0\0\0\x02\0\0\0\0"
        );
    }
}
