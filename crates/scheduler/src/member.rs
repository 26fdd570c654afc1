//! The members of the scheduler group, as the log records them. The crate `scheduler-group` decides
//! which members join and leave.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
};

use crate::{
    Record,
    extension::{Extension, Settings, decode_pairs, encode_list},
};

/// The identity and address of a scheduler member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The member ID. It is never reused after the member is removed.
    pub id: u64,
    /// The member's unique name.
    pub name: String,
    /// The `host:port` address that clients and other members connect to.
    pub address: String,
}

/// The members that have a leader priority, as in `1:5,4001:-1`.
pub(crate) struct LeaderPriorities;

impl Extension for LeaderPriorities {
    const NAME: &'static str = "leader-priorities";
    type Stored = String;
    type Value = Vec<(u64, i32)>;
    type Error = Infallible;

    fn encode(members: &Self::Value) -> String {
        encode_list(members.iter().map(|(id, priority)| format!("{id}:{priority}")))
    }

    fn decode(text: &String) -> Result<Self::Value, Infallible> {
        Ok(decode_pairs(text, ':').collect())
    }
}

/// The current and former members. Empty if the scheduler has always run standalone.
#[derive(Debug, Default)]
pub(crate) struct Members {
    current: BTreeMap<u64, Member>,
    removed: BTreeSet<u64>,
}

impl Members {
    pub(crate) fn put(&mut self, member: &Member) {
        self.current.insert(member.id, member.clone());
    }

    pub(crate) fn remove(&mut self, id: u64) {
        self.current.remove(&id);
        self.removed.insert(id);
    }

    /// Returns the records that reproduce the members.
    pub(crate) fn snapshot(&self) -> impl Iterator<Item = Record> {
        let removed = self.removed.iter().map(|&id| Record::MemberRemoved { id });
        self.current.values().cloned().map(Record::MemberPut).chain(removed)
    }

    /// Returns the members of the scheduler group by ID.
    pub(crate) fn all(&self) -> &BTreeMap<u64, Member> {
        &self.current
    }

    /// Returns whether a member has been removed from the scheduler group, or is being removed.
    pub(crate) fn is_removed(&self, id: u64) -> bool {
        self.removed.contains(&id)
    }

    /// Evaluates a call of [`crate::Scheduler::set_leader_priority`].
    pub(crate) fn set_leader_priority(
        &self,
        settings: &Settings,
        member: u64,
        priority: i32,
    ) -> Record {
        let mut priorities = LeaderPriorities.get(settings);
        priorities.retain(|(id, _)| *id != member && !self.is_removed(*id));
        priorities.push((member, priority));
        LeaderPriorities.put(&priorities)
    }
}
