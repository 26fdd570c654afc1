//! The state of encryption at rest on each node, and the master keys that the nodes need.
//!
//! A data directory needs exactly one master key: the newest one at the node's last start. A key is
//! unused only if every node has reported another one, or is not encrypted.

use std::collections::{BTreeMap, BTreeSet};

use client::{StoreState, StoreStats};
use serde::{Deserialize, Serialize};

use crate::{ClusterSnapshot, format, snapshot::describe_member};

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
    /// The master keys of the encrypted stores that report them.
    pub store_keys: BTreeMap<u64, NodeKeys>,
    /// The master keys of the encrypted scheduler members that report them.
    pub scheduler_keys: BTreeMap<u64, NodeKeys>,
}

impl Encryption {
    /// Returns whether any node is encrypted.
    pub fn is_in_use(&self) -> bool {
        self.stores.values().chain(self.schedulers.values()).any(Option::is_some)
    }
}

/// The fingerprints of one node's master keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NodeKeys {
    /// The key that the data directory needs.
    pub master_key: String,
    /// The keys that are in the key files now, newest first. Empty if a file is unreadable.
    pub listed_keys: Vec<String>,
}

impl NodeKeys {
    /// Returns `None` if the node has reported no master key.
    pub fn new(master_key: &str, listed_keys: &[String]) -> Option<NodeKeys> {
        let keys = NodeKeys { master_key: master_key.into(), listed_keys: listed_keys.into() };
        (!master_key.is_empty()).then_some(keys)
    }
}

/// The master keys that a cluster needs.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct KeyUsage {
    /// The names of the nodes that need each key, by fingerprint.
    pub needed_by: BTreeMap<String, Vec<String>>,
    /// The reasons why no key should be discarded now.
    pub problems: Vec<String>,
}

impl KeyUsage {
    /// Evaluates the reports of all nodes.
    pub fn of(snapshot: &ClusterSnapshot) -> KeyUsage {
        let mut usage = KeyUsage::of_nodes(&nodes(snapshot));
        usage.problems.extend(snapshot.unread_routes.iter().map(ToString::to_string));
        usage
    }

    fn of_nodes(nodes: &[(String, State)]) -> KeyUsage {
        let mut usage = KeyUsage::default();
        for (node, state) in nodes {
            let problem = match state {
                State::Plaintext => continue,
                State::Unknown => "the state of its encryption is unknown".to_owned(),
                State::Encrypted { keys: None, .. } => {
                    "it has not reported its master key".to_owned()
                }
                State::Encrypted { keys: Some(NodeKeys { master_key, listed_keys }), .. } => {
                    usage.needed_by.entry(master_key.clone()).or_default().push(node.clone());
                    if listed_keys.is_empty() || listed_keys.contains(master_key) {
                        continue;
                    }
                    format!("cannot restart until the key {master_key} is back in its key file")
                }
            };
            usage.problems.push(format!("{node}: {problem}"));
        }
        usage
    }
}

enum State {
    Unknown,
    Plaintext,
    Encrypted { stale_bytes: u64, keys: Option<NodeKeys> },
}

/// Lists each node's master key, and describes what remains to be done.
pub(crate) fn notes(snapshot: &ClusterSnapshot) -> Vec<String> {
    if snapshot.faults.encryption.is_none() {
        return Vec::new();
    }
    describe(&nodes(snapshot))
}

/// Returns the name and state of each node. An unreachable node's last report may be outdated.
fn nodes(snapshot: &ClusterSnapshot) -> Vec<(String, State)> {
    let reports = snapshot.faults.encryption.clone().unwrap_or_default();
    let is_in_use = reports.is_in_use();
    let state = |is_unknown, bytes: Option<&Option<u64>>, keys: Option<&NodeKeys>| match bytes {
        _ if is_unknown => State::Unknown,
        None if is_in_use => State::Unknown,
        None | Some(None) => State::Plaintext,
        Some(&Some(stale_bytes)) => State::Encrypted { stale_bytes, keys: keys.cloned() },
    };

    let mut nodes = Vec::new();
    for id in snapshot.members.iter().map(|member| &member.id) {
        let is_unreachable = snapshot.unreachable_members.contains_key(id);
        let state =
            state(is_unreachable, reports.schedulers.get(id), reports.scheduler_keys.get(id));
        nodes.push((describe_member(&snapshot.members, *id), state));
    }
    let stores = snapshot.stores.iter().filter(|(store, _)| store.state != StoreState::Tombstone);
    for (store, stats) in stores {
        // A store has no statistics until its first heartbeat to the current scheduler leader.
        let id = store.id;
        let is_unknown =
            snapshot.unreachable_stores.contains_key(&id) || *stats == StoreStats::default();
        let state = state(is_unknown, reports.stores.get(&id.0), reports.store_keys.get(&id.0));
        nodes.push((format!("store {id}"), state));
    }
    nodes
}

fn describe(nodes: &[(String, State)]) -> Vec<String> {
    // A node does not see a rotation if its file is a pipe or a copy. Another node's file shows it.
    let mut old_keys = BTreeSet::new();
    for (_, state) in nodes {
        if let State::Encrypted { keys: Some(keys), .. } = state {
            let newest = keys.listed_keys.first();
            old_keys.extend(keys.listed_keys.iter().filter(|key| Some(*key) != newest));
        }
    }

    let usage = KeyUsage::of_nodes(nodes);
    let mut notes = usage.problems.clone();
    for (node, state) in nodes {
        let note = match state {
            State::Plaintext => "not encrypted; set security.encryption.key-file".to_owned(),
            State::Encrypted { keys: Some(keys), .. } if old_keys.contains(&keys.master_key) => {
                format!("still needs the old key {}; restart it with the new key", keys.master_key)
            }
            State::Encrypted { stale_bytes: bytes @ 1.., .. } => {
                format!("{} remain to be encrypted with the newest key", format::bytes(*bytes))
            }
            State::Encrypted { keys: Some(keys), .. } if keys.listed_keys.is_empty() => {
                "cannot read its key file, which its next start needs".to_owned()
            }
            _ => continue,
        };
        notes.push(format!("{node}: {note}"));
    }
    if notes.is_empty() {
        notes.push("every node is encrypted at rest, with its newest key".to_owned());
    }

    for (key, nodes) in &usage.needed_by {
        notes.push(format!("master key {key}: {}", nodes.join(", ")));
    }
    for key in old_keys {
        if usage.problems.is_empty() && !usage.needed_by.contains_key(key) {
            let advice = "if backups use it too, run `tinykv key check FILE --backup DIR`";
            notes.push(format!("no node needs the old key {key}; {advice}"));
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter of `listed` is a fingerprint.
    fn encrypted(stale_bytes: u64, master_key: &str, listed: &str) -> State {
        let listed: Vec<String> = listed.chars().map(String::from).collect();
        State::Encrypted { stale_bytes, keys: NodeKeys::new(master_key, &listed) }
    }

    #[test]
    fn old_key_is_released_only_if_no_node_can_need_it() {
        for (state, first_note, is_released) in [
            (encrypted(0, "b", "ba"), "every node is encrypted", true),
            (encrypted(0, "c", "cc"), "every node is encrypted", true),
            (encrypted(3 << 20, "b", "ba"), "2: 3.0 MiB remain", true),
            (encrypted(0, "b", ""), "2: cannot read its key file", true),
            (State::Plaintext, "2: not encrypted", true),
            (encrypted(0, "a", "ba"), "2: still needs the old key a", false),
            (encrypted(0, "a", "a"), "2: still needs the old key a", false),
            (encrypted(0, "a", "b"), "2: cannot restart until the key a", false),
            (encrypted(0, "", ""), "2: it has not reported its master key", false),
            (State::Unknown, "2: the state of its encryption is unknown", false),
        ] {
            let notes = describe(&[("1".into(), encrypted(0, "b", "ba")), ("2".into(), state)]);
            let notes = notes.join("\n");
            assert!(notes.starts_with(first_note) && notes.contains("master key b: 1"), "{notes}");
            assert_eq!(notes.contains("no node needs the old key a"), is_released, "{notes}");
        }
    }
}
