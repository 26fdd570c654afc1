//! Translates messages between our core and raft-rs. The table in the parent module documents the
//! mapping.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft::{Message, MessageBody, RejectHint};
use raft_rs::{
    CAMPAIGN_TRANSFER,
    eraftpb::{Message as Theirs, MessageType as Type},
};

use super::values::{
    bytes_to_number, entry_to_ours, entry_to_theirs, number_to_bytes, snapshot_to_ours,
    snapshot_to_theirs,
};

/// Translates messages, and remembers the contexts that must be echoed back unchanged.
///
/// Read contexts in raft-rs are byte strings that are returned in heartbeat responses, while our
/// heartbeat rounds and read IDs are numbers. Each raft-rs context is therefore assigned a number
/// when it is first seen.
#[derive(Debug, Default)]
pub(crate) struct Translator {
    contexts: Vec<Bytes>,
    numbers: BTreeMap<Bytes, u64>,
}

impl Translator {
    /// Translates a batch of messages from one of our nodes to raft-rs.
    pub(crate) fn for_theirs(&mut self, messages: Vec<Message>) -> Vec<Theirs> {
        let mut translated: Vec<Theirs> = Vec::new();
        for message in messages {
            if let MessageBody::Committed { index, term } = message.body {
                // raft-rs carries the commit index in the vote rejection itself.
                let rejection = translated
                    .iter_mut()
                    .rfind(|earlier| earlier.to == message.to && is_vote_rejection(earlier))
                    .expect("a Committed message should follow a vote rejection");
                rejection.commit = index;
                rejection.commit_term = term;
                continue;
            }
            translated.extend(self.one_for_theirs(message));
        }
        translated
    }

    fn one_for_theirs(&mut self, message: Message) -> Option<Theirs> {
        let Message { from, to, term, body } = message;
        let plain = |msg_type| Theirs { msg_type, from, to, term, ..Theirs::default() };

        Some(match body {
            MessageBody::Append { index, log_term, entries, commit } => {
                let entries: Vec<_> = entries.iter().map(entry_to_theirs).collect();
                let entries = entries.into();
                Theirs { index, log_term, entries, commit, ..plain(Type::MsgAppend) }
            }
            MessageBody::AppendResponse { index, commit, reject: None } => {
                Theirs { index, commit, ..plain(Type::MsgAppendResponse) }
            }
            MessageBody::AppendResponse { index, commit, reject: Some(hint) } => {
                // A node that needs a snapshot has an empty log, so hint at index 0. Index 0 is
                // always compacted because every group starts from a snapshot, so the raft-rs
                // leader sends a snapshot.
                let hint = if hint == RejectHint::NEEDS_SNAPSHOT {
                    RejectHint { index: 0, term: 0 }
                } else {
                    hint
                };
                Theirs {
                    index,
                    commit,
                    reject: true,
                    reject_hint: hint.index,
                    log_term: hint.term,
                    ..plain(Type::MsgAppendResponse)
                }
            }
            MessageBody::Vote { last_index, last_term, commit, commit_term, transfer } => Theirs {
                index: last_index,
                log_term: last_term,
                commit,
                commit_term,
                context: Bytes::from_static(if transfer { CAMPAIGN_TRANSFER } else { b"" }),
                ..plain(Type::MsgRequestVote)
            },
            MessageBody::VoteResponse { granted } => {
                Theirs { reject: !granted, ..plain(Type::MsgRequestVoteResponse) }
            }
            MessageBody::PreVote { last_index, last_term, commit, commit_term } => Theirs {
                index: last_index,
                log_term: last_term,
                commit,
                commit_term,
                ..plain(Type::MsgRequestPreVote)
            },
            MessageBody::PreVoteResponse { granted } => {
                Theirs { reject: !granted, ..plain(Type::MsgRequestPreVoteResponse) }
            }
            MessageBody::Committed { .. } => {
                unreachable!("Committed is merged into the vote rejection")
            }
            MessageBody::Heartbeat { commit, round } => {
                Theirs { commit, context: number_to_bytes(round), ..plain(Type::MsgHeartbeat) }
            }
            MessageBody::HeartbeatResponse { round } => {
                Theirs { context: self.context(round), ..plain(Type::MsgHeartbeatResponse) }
            }
            MessageBody::Snapshot(snapshot) => {
                let mut message = plain(Type::MsgSnapshot);
                message.set_snapshot(snapshot_to_theirs(&snapshot));
                message
            }
            MessageBody::TimeoutNow => plain(Type::MsgTimeoutNow),
            // raft-rs puts the transferee in the sender field.
            MessageBody::TransferLeader { target } => {
                Theirs { from: target, ..plain(Type::MsgTransferLeader) }
            }
            MessageBody::Barrier { .. } => unreachable!("no node of a mixed group loses its log"),
            MessageBody::ReadIndex { id } => {
                let context: Vec<u8> = [from.to_be_bytes(), id.to_be_bytes()].concat();
                let entry = raft_rs::eraftpb::Entry { data: context.into(), ..Default::default() };
                // Read index requests in raft-rs must not have a term, because followers forward
                // these requests.
                Theirs { term: 0, entries: vec![entry].into(), ..plain(Type::MsgReadIndex) }
            }
            MessageBody::ReadIndexResponse { id, index } => {
                let data = self.context(id);
                let entry = raft_rs::eraftpb::Entry { data, ..Default::default() };
                // raft-rs cannot reject a read, so drop the response.
                let index = index?;
                Theirs { index, entries: vec![entry].into(), ..plain(Type::MsgReadIndexResp) }
            }
        })
    }

    /// Translates a raft-rs message for one of our nodes. The sender's ID and term are passed in,
    /// because not every raft-rs message carries them.
    pub(crate) fn for_ours(
        &mut self,
        sender: u64,
        sender_term: u64,
        message: &Theirs,
    ) -> Vec<Message> {
        let to = message.to;
        let term = message.term;
        let plain = |body| Message { from: sender, to, term, body };
        let granted = !message.reject;

        let mut translated = vec![plain(match message.msg_type {
            Type::MsgAppend => MessageBody::Append {
                index: message.index,
                log_term: message.log_term,
                entries: message.entries.iter().map(entry_to_ours).collect(),
                commit: message.commit,
            },
            Type::MsgAppendResponse => {
                assert_eq!(
                    message.request_snapshot, 0,
                    "these tests never request a snapshot explicitly"
                );
                let hint = RejectHint { index: message.reject_hint, term: message.log_term };
                let reject = message.reject.then_some(hint);
                MessageBody::AppendResponse { index: message.index, commit: message.commit, reject }
            }
            Type::MsgRequestVote => MessageBody::Vote {
                last_index: message.index,
                last_term: message.log_term,
                commit: message.commit,
                commit_term: message.commit_term,
                transfer: message.context == CAMPAIGN_TRANSFER,
            },
            Type::MsgRequestPreVote => MessageBody::PreVote {
                last_index: message.index,
                last_term: message.log_term,
                commit: message.commit,
                commit_term: message.commit_term,
            },
            Type::MsgRequestVoteResponse => MessageBody::VoteResponse { granted },
            Type::MsgRequestPreVoteResponse => MessageBody::PreVoteResponse { granted },
            Type::MsgHeartbeat => MessageBody::Heartbeat {
                commit: message.commit,
                round: self.number(&message.context),
            },
            // The context is our own round number, echoed back.
            Type::MsgHeartbeatResponse => {
                MessageBody::HeartbeatResponse { round: bytes_to_number(&message.context) }
            }
            Type::MsgSnapshot => {
                MessageBody::Snapshot(Box::new(snapshot_to_ours(message.get_snapshot())))
            }
            Type::MsgTimeoutNow => MessageBody::TimeoutNow,
            Type::MsgTransferLeader => MessageBody::TransferLeader { target: message.from },
            Type::MsgReadIndex => return self.read_for_ours(sender_term, message),
            Type::MsgReadIndexResp => {
                let (_, id) = our_read(&message.entries[0].data)
                    .expect("response should be for one of our reads");
                MessageBody::ReadIndexResponse { id, index: Some(message.index) }
            }
            Type::MsgPropose => unreachable!("proposals are only made on the leader"),
            Type::MsgHup
            | Type::MsgBeat
            | Type::MsgUnreachable
            | Type::MsgSnapStatus
            | Type::MsgCheckQuorum => unreachable!("local messages are never sent"),
        })];

        // raft-rs includes the commit index in a vote rejection. Our core expects the commit index
        // in a separate message.
        if is_vote_rejection(message) && message.commit != 0 && message.commit_term != 0 {
            let index = message.commit;
            let term = message.commit_term;
            translated.push(plain(MessageBody::Committed { index, term }));
        }
        translated
    }

    /// Translates a read index request. If the request was forwarded, `from` is the original
    /// requester.
    fn read_for_ours(&mut self, sender_term: u64, message: &Theirs) -> Vec<Message> {
        if message.from == message.to {
            return Vec::new(); // Our core accepts its own reads only from its driver.
        }
        let context = &message.entries[0].data;
        let id = match our_read(context) {
            Some((_, id)) => id,
            None => self.number(context),
        };
        let body = MessageBody::ReadIndex { id };
        vec![Message { from: message.from, to: message.to, term: sender_term, body }]
    }

    /// Returns the number assigned to a raft-rs context. The empty context maps to 0.
    fn number(&mut self, context: &Bytes) -> u64 {
        if context.is_empty() {
            return 0;
        }
        if let Some(&number) = self.numbers.get(context) {
            return number;
        }
        self.contexts.push(context.clone());
        let number = self.contexts.len() as u64;
        self.numbers.insert(context.clone(), number);
        number
    }

    /// Returns the raft-rs context that was assigned `number`.
    fn context(&self, number: u64) -> Bytes {
        match number {
            0 => Bytes::new(),
            number => self.contexts[number as usize - 1].clone(),
        }
    }
}

/// Synthesises the response that tells a stale sender about the newer `term`, in the cases where
/// our core would respond but raft-rs does not.
///
/// - raft-rs never responds to a stale candidate. If that candidate is the only electable node, and
///   another node keeps raising its own term at the same rate, the candidate never catches up and
///   no leader is elected.
/// - raft-rs only responds to a stale leader if pre-vote or check-quorum is enabled
///   (`responds_to_leaders`). Without a response, a learner with a newer term would ignore the
///   leader forever, because a learner never campaigns and so never spreads its term.
pub(crate) fn stale_term_response(
    message: &Theirs,
    term: u64,
    responds_to_leaders: bool,
) -> Option<Theirs> {
    let (msg_type, reject) = match message.msg_type {
        Type::MsgRequestVote => (Type::MsgRequestVoteResponse, true),
        Type::MsgAppend | Type::MsgHeartbeat if !responds_to_leaders => {
            (Type::MsgAppendResponse, false)
        }
        _ => return None,
    };
    let from = message.to;
    let to = message.from;
    (message.term < term).then(|| Theirs { msg_type, from, to, term, reject, ..Theirs::default() })
}

/// Returns true if a raft-rs message rejects a vote or pre-vote.
fn is_vote_rejection(message: &Theirs) -> bool {
    let is_response =
        matches!(message.msg_type, Type::MsgRequestVoteResponse | Type::MsgRequestPreVoteResponse);
    is_response && message.reject
}

/// Decodes the requester and the read ID, if `context` belongs to a read from one of our nodes.
fn our_read(context: &[u8]) -> Option<(u64, u64)> {
    let (from, id) = context.split_at_checked(8).filter(|(_, id)| id.len() == 8)?;
    Some((bytes_to_number(from), bytes_to_number(id)))
}
