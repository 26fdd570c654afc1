//! The members of the scheduler group, as the log records them. The crate `scheduler-group` decides
//! which members join and leave.

use crate::{Response, Scheduler, extension::SettingKey};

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

impl Scheduler {
    /// Returns a member's leader priority, which is 0 unless it was set.
    pub fn leader_priority(&self, member: u64) -> i32 {
        self.leader_priorities().find(|(id, _)| *id == member).map_or(0, |(_, priority)| priority)
    }

    /// Sets a member's leader priority, and forgets the priorities of removed members.
    pub fn set_leader_priority(&mut self, member: u64, priority: i32) -> Response<()> {
        let is_kept = |(id, _): &(u64, i32)| *id != member && !self.is_member_removed(*id);
        let entries = self.leader_priorities().filter(is_kept).chain([(member, priority)]);
        let items: Vec<String> = entries.map(|(id, priority)| format!("{id}:{priority}")).collect();
        self.put_setting(SettingKey::LeaderPriorities, items.join(","))
    }

    fn leader_priorities(&self) -> impl Iterator<Item = (u64, i32)> {
        let text = self.settings().get(&SettingKey::LeaderPriorities.to_string());
        text.map_or("", String::as_str).split(',').filter_map(|item| {
            let (id, priority) = item.split_once(':')?;
            Some((id.parse().ok()?, priority.parse().ok()?))
        })
    }
}
