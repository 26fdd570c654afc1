//! The members of the scheduler group, as the log records them. The crate `scheduler-group` decides
//! which members join and leave.

use std::convert::Infallible;

use crate::{
    Response, Scheduler,
    extension::{Extension, decode_pairs, encode_list},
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

impl Scheduler {
    /// Returns a member's leader priority, which is 0 unless it was set.
    pub fn leader_priority(&self, member: u64) -> i32 {
        let mut priorities = LeaderPriorities.get(self.settings()).into_iter();
        priorities.find(|(id, _)| *id == member).map_or(0, |(_, priority)| priority)
    }

    /// Sets a member's leader priority, and forgets the priorities of removed members.
    pub fn set_leader_priority(&mut self, member: u64, priority: i32) -> Response<()> {
        let mut priorities = LeaderPriorities.get(self.settings());
        priorities.retain(|(id, _)| *id != member && !self.is_member_removed(*id));
        priorities.push((member, priority));
        self.commit(LeaderPriorities.put(&priorities));
        self.cluster_response(())
    }
}
