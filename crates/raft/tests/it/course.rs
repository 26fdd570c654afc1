//! Helpers shared by the tests ported from the TinyKV course.

use raft::{
    Entry, EntryKind, MemStorage, Message, MessageBody, RoleKind, testing::course::CourseNode,
};

/// The placeholder ID for no leader or no vote.
pub(crate) const NONE: u64 = 0;

/// Returns an entry with an empty payload.
pub(crate) fn entry(term: u64, index: u64) -> Entry {
    data(term, index, b"")
}

/// Returns an entry with the given payload.
pub(crate) fn data(term: u64, index: u64, data: &'static [u8]) -> Entry {
    Entry { term, index, kind: EntryKind::Normal, data: data.into() }
}

/// Returns empty entries with the given terms, starting at index 1.
pub(crate) fn entries(terms: &[u64]) -> Vec<Entry> {
    terms.iter().zip(1..).map(|(&term, index)| entry(term, index)).collect()
}

/// Returns a storage that contains `entries`.
pub(crate) fn storage(entries: &[Entry]) -> MemStorage {
    let mut storage = MemStorage::new([]);
    storage.append(entries);
    storage
}

/// Returns node 1 of `peers` with empty storage, an election timeout of 10 ticks and a heartbeat
/// interval of 1 tick.
pub(crate) fn node(peers: &[u64]) -> CourseNode {
    CourseNode::new(1, peers, 10, 1, MemStorage::new([]))
}

/// Returns the node IDs `1..=size`.
pub(crate) fn ids(size: u64) -> Vec<u64> {
    (1..=size).collect()
}

pub(crate) fn append(index: u64, log_term: u64, entries: Vec<Entry>, commit: u64) -> MessageBody {
    MessageBody::Append { index, log_term, entries, commit }
}

/// Returns a vote request from a candidate whose log ends at `last_index` and `last_term`.
pub(crate) fn vote(last_index: u64, last_term: u64) -> MessageBody {
    MessageBody::Vote { last_index, last_term, commit: 0, commit_term: 0, transfer: false }
}

/// Returns a successful append response for `index`.
pub(crate) fn append_ack(index: u64) -> MessageBody {
    MessageBody::AppendResponse { index, commit: 0, reject: None }
}

/// Returns whether an append response or vote response is a rejection.
pub(crate) fn is_rejected(message: &Message) -> bool {
    match message.body {
        MessageBody::AppendResponse { reject, .. } => reject.is_some(),
        MessageBody::VoteResponse { granted } => !granted,
        _ => panic!("expected an append or vote response, got {message:?}"),
    }
}

/// Sends `leader` a successful response to the append in `message`.
pub(crate) fn accept(leader: &mut CourseNode, message: &Message) {
    let MessageBody::Append { index, entries, .. } = &message.body else {
        panic!("expected an append, got {message:?}");
    };
    leader.step(message.to, message.term, append_ack(index + entries.len() as u64)).unwrap();
}

/// Commits and applies a new leader's no-op entry by acknowledging it from all followers.
pub(crate) fn commit_no_op(leader: &mut CourseNode) {
    assert_eq!(leader.role(), RoleKind::Leader);
    for message in leader.read_messages() {
        accept(leader, &message);
    }
    leader.read_messages();
    leader.next_entries();
    leader.unstable_entries();
}
