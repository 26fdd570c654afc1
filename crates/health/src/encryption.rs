//! The state of encryption at rest on each node.

use std::collections::BTreeMap;

use client::MemberInfo;
use serde::{Deserialize, Serialize};

use crate::{format, snapshot::describe_member};

/// For each node by ID, the size of its files that do not have its newest key yet. `None` stands for a
/// node that is not encrypted. Fields may be added, but not renamed or removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Encryption {
    /// The stores that have sent a heartbeat to the current scheduler leader.
    pub stores: BTreeMap<u64, Option<u64>>,
    /// The scheduler members that have responded.
    pub schedulers: BTreeMap<u64, Option<u64>>,
}

impl Encryption {
    /// Returns whether any node is encrypted.
    pub fn is_in_use(&self) -> bool {
        self.stores.values().chain(self.schedulers.values()).any(Option::is_some)
    }

    /// Describes what remains to be done. `stores` lists all stores except tombstones.
    pub(crate) fn notes(&self, members: &[MemberInfo], stores: &[u64]) -> Vec<String> {
        let schedulers = members
            .iter()
            .map(|member| (describe_member(members, member.id), self.schedulers.get(&member.id)));
        let stores = stores.iter().map(|id| (format!("store {id}"), self.stores.get(id)));

        let note = |(node, state): (String, Option<&Option<u64>>)| match state {
            Some(Some(0)) => None,
            Some(Some(bytes)) => Some(format!(
                "{node}: {} remain to be encrypted with the newest key",
                format::bytes(*bytes)
            )),
            Some(None) => Some(format!("{node}: not encrypted; set security.encryption.key-file")),
            None => Some(format!("{node}: the state of its encryption is unknown")),
        };
        let mut notes: Vec<String> = schedulers.chain(stores).filter_map(note).collect();
        if notes.is_empty() {
            notes.push("every node is encrypted at rest, with its newest key".to_owned());
        }
        notes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_name_each_unfinished_node() {
        let stores = BTreeMap::from([(1, Some(0)), (2, Some(3 << 20)), (3, None)]);
        let encryption = Encryption { stores, ..Encryption::default() };
        assert_eq!(
            encryption.notes(&[], &[1, 2, 3, 4]),
            [
                "store 2: 3.0 MiB remain to be encrypted with the newest key",
                "store 3: not encrypted; set security.encryption.key-file",
                "store 4: the state of its encryption is unknown",
            ]
        );
        assert_eq!(
            encryption.notes(&[], &[1]),
            ["every node is encrypted at rest, with its newest key"]
        );
    }
}
