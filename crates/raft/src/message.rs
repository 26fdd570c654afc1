//! The messages exchanged between the nodes of a group.
//!
//! Each message carries the sender's term. A receiver with a lower term adopts the sender's term. A
//! receiver with a higher term responds with that higher term.
//!
//! Messages may be lost, duplicated, delayed or reordered. They must not be forged or corrupted, so
//! the transport protects them with a checksum. A message that a correct peer would never send is
//! rejected, either by [`Message::check`] or by a check against the receiver's state.

use crate::{
    entry::{Entry, NUMBER_MAX, Snapshot},
    error::Error,
};

/// A message between two nodes of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The ID of the sending node.
    pub from: u64,
    /// The ID of the receiving node.
    pub to: u64,
    /// The sender's term. A pre-vote request or grant carries the future term of the election
    /// instead.
    pub term: u64,
    /// The message type and payload.
    pub body: MessageBody,
}

/// The type and payload of a [`Message`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageBody {
    /// Replicates entries to a follower (AppendEntries). An empty append updates the commit index
    /// or probes for the match index.
    Append {
        /// The index of the entry that precedes `entries`.
        index: u64,
        /// The term of the entry at `index`.
        log_term: u64,
        /// Contiguous entries, starting at `index + 1`.
        entries: Vec<Entry>,
        /// The leader's commit index, which may be past the last of `entries`.
        commit: u64,
    },
    /// The response to an append or a snapshot. It is sent once all entries up to `index` are
    /// durable.
    AppendResponse {
        /// On success, the last index at which the follower's log matches the leader's. On
        /// rejection, the `index` of the rejected append.
        index: u64,
        /// The follower's commit index.
        commit: u64,
        /// Set if the append was rejected, usually because the logs do not match at `index`.
        reject: Option<RejectHint>,
    },
    /// Requests a vote (RequestVote).
    Vote {
        /// The index of the candidate's last entry.
        last_index: u64,
        /// The term of the candidate's last entry.
        last_term: u64,
        /// The candidate's commit index. A voter that has the entry at this index can commit it
        /// without hearing from a leader. The voter may need to apply that entry, if it is a conf
        /// change, before the voter can win an election.
        commit: u64,
        /// The term of the entry at `commit`.
        commit_term: u64,
        /// Whether the election is part of a leader transfer. If so, a voter may vote even though
        /// it has recently heard from the leader.
        transfer: bool,
    },
    /// The response to a vote request.
    VoteResponse {
        /// Whether the vote was granted.
        granted: bool,
    },
    /// Asks whether the receiver would grant a vote in `Message::term`. Neither node's term or vote
    /// changes (thesis 9.6).
    PreVote {
        /// The index of the pre-candidate's last entry.
        last_index: u64,
        /// The term of the pre-candidate's last entry.
        last_term: u64,
        /// The pre-candidate's commit index, used as in [`MessageBody::Vote`].
        commit: u64,
        /// The term of the entry at `commit`.
        commit_term: u64,
    },
    /// The response to a pre-vote request. `Message::term` is the requested term if the pre-vote is
    /// granted, and the voter's current term if it is rejected.
    PreVoteResponse {
        /// Whether the vote would be granted.
        granted: bool,
    },
    /// Tells a rejected candidate that the entry with this index and term is committed. It has the
    /// same purpose as `commit` in [`MessageBody::Vote`], but goes from voter to candidate.
    Committed {
        /// The lower of the voter's commit index and the candidate's last index.
        index: u64,
        /// The term of the voter's entry at `index`.
        term: u64,
    },
    /// A heartbeat from the leader.
    Heartbeat {
        /// The index that the follower may commit. It never exceeds the follower's match index.
        commit: u64,
        /// The sequence number of this heartbeat round within the leader's term. Responses to a
        /// round confirm reads and extend the lease.
        round: u64,
    },
    /// The response to a heartbeat. Round 0 is used to respond to a heartbeat from a stale term.
    HeartbeatResponse {
        /// The heartbeat round being acknowledged.
        round: u64,
    },
    /// A snapshot for a follower that needs entries that the leader has compacted.
    Snapshot(Box<Snapshot>),
    /// Tells the target of a leader transfer to campaign immediately (thesis 3.10).
    TimeoutNow,
    /// A follower asks the leader to transfer its leadership to `target`.
    TransferLeader {
        /// The node that should become leader.
        target: u64,
    },
    /// A follower asks the leader for a read index (thesis 6.4).
    ReadIndex {
        /// The request ID, chosen by the follower. IDs are not reused, even across restarts.
        id: u64,
    },
    /// A reset node asks the leader to commit an empty entry. The leader reports the entry's index
    /// in a [`MessageBody::ReadIndexResponse`].
    Barrier {
        /// The request ID, as in [`MessageBody::ReadIndex`].
        id: u64,
    },
    /// The leader's response to a request for a read index or a barrier.
    ReadIndexResponse {
        /// The ID of the request.
        id: u64,
        /// The index that must be applied before serving the read, or `None` if the leader rejected
        /// the request.
        index: Option<u64>,
    },
}

/// A follower's hint about the last position at which its log may match the leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejectHint {
    /// The highest index, up to the rejected append's `index`, at which the follower's entry has a
    /// term no higher than the append's `log_term`.
    pub index: u64,
    /// The term of the follower's entry at `index`.
    pub term: u64,
}

impl RejectHint {
    /// The hint sent by a follower that has no configuration and therefore needs a snapshot. The
    /// follower cannot catch up from the log, because the log records only conf changes, not the
    /// initial configuration.
    pub const NEEDS_SNAPSHOT: RejectHint = RejectHint { index: 0, term: NUMBER_MAX };
}

impl MessageBody {
    /// Returns the name of the message type, for traces and metrics.
    pub fn name(&self) -> &'static str {
        match self {
            MessageBody::Append { .. } => "Append",
            MessageBody::AppendResponse { .. } => "AppendResponse",
            MessageBody::Vote { .. } => "Vote",
            MessageBody::VoteResponse { .. } => "VoteResponse",
            MessageBody::PreVote { .. } => "PreVote",
            MessageBody::PreVoteResponse { .. } => "PreVoteResponse",
            MessageBody::Committed { .. } => "Committed",
            MessageBody::Heartbeat { .. } => "Heartbeat",
            MessageBody::HeartbeatResponse { .. } => "HeartbeatResponse",
            MessageBody::Snapshot(_) => "Snapshot",
            MessageBody::TimeoutNow => "TimeoutNow",
            MessageBody::TransferLeader { .. } => "TransferLeader",
            MessageBody::ReadIndex { .. } => "ReadIndex",
            MessageBody::Barrier { .. } => "Barrier",
            MessageBody::ReadIndexResponse { .. } => "ReadIndexResponse",
        }
    }

    /// Returns whether only the leader of the message's term sends this message type.
    pub fn is_from_leader(&self) -> bool {
        matches!(
            self,
            MessageBody::Append { .. }
                | MessageBody::Heartbeat { .. }
                | MessageBody::Snapshot(_)
                | MessageBody::TimeoutNow
                | MessageBody::ReadIndexResponse { .. }
        )
    }
}

impl Message {
    /// Checks that the message is well formed, independently of the receiver's state.
    ///
    /// # Errors
    /// Returns [`Error::Malformed`] with a description of the violation.
    #[inline]
    pub fn check(&self) -> Result<(), Error> {
        if self.from == 0 || self.to == 0 {
            return Err(Error::Malformed("sender or recipient id is 0"));
        }
        if self.from == self.to {
            return Err(Error::Malformed("sender and recipient are the same node"));
        }
        if self.term == 0 || self.term > NUMBER_MAX {
            return Err(Error::Malformed("term is outside 1..=NUMBER_MAX"));
        }

        match &self.body {
            MessageBody::Append { index, log_term, entries, commit } => {
                self.check_append(*index, *log_term, entries, *commit)
            }
            MessageBody::AppendResponse { index, commit, reject } => {
                check_numbers(&[*index, *commit])?;
                reject.map_or(Ok(()), |hint| check_numbers(&[hint.index, hint.term]))
            }
            MessageBody::Vote { last_index, last_term, commit, commit_term, .. }
            | MessageBody::PreVote { last_index, last_term, commit, commit_term } => {
                check_numbers(&[*last_index, *last_term, *commit_term])?;
                if *last_term > self.term {
                    return Err(Error::Malformed(
                        "candidate's last log term exceeds the message term",
                    ));
                }
                if commit > last_index {
                    return Err(Error::Malformed(
                        "candidate's commit index exceeds its last index",
                    ));
                }
                Ok(())
            }
            MessageBody::Committed { index, term } => {
                check_numbers(&[*index])?;
                if *index == 0 || *term == 0 || *term > self.term {
                    return Err(Error::Malformed(
                        "committed entry has index 0, term 0 or a term above the message term",
                    ));
                }
                Ok(())
            }
            MessageBody::Heartbeat { commit, round } => check_numbers(&[*commit, *round]),
            MessageBody::HeartbeatResponse { round } => check_numbers(&[*round]),
            MessageBody::Snapshot(snapshot) => {
                let meta = &snapshot.meta;
                check_numbers(&[meta.index, meta.term])?;
                if meta.index == 0 || meta.term == 0 || meta.term > self.term {
                    return Err(Error::Malformed(
                        "snapshot has index 0, term 0 or a term above the message term",
                    ));
                }
                meta.conf.check().map_err(Error::Malformed)
            }
            MessageBody::ReadIndexResponse { index, .. } => check_numbers(&[index.unwrap_or(0)]),
            MessageBody::VoteResponse { .. }
            | MessageBody::PreVoteResponse { .. }
            | MessageBody::TimeoutNow
            | MessageBody::TransferLeader { .. }
            | MessageBody::ReadIndex { .. }
            | MessageBody::Barrier { .. } => Ok(()),
        }
    }

    fn check_append(
        &self,
        index: u64,
        log_term: u64,
        entries: &[Entry],
        commit: u64,
    ) -> Result<(), Error> {
        check_numbers(&[index, commit])?;
        if (index == 0) != (log_term == 0) {
            return Err(Error::Malformed(
                "append index and log_term must be both zero or both non-zero",
            ));
        }

        let mut last_index = index;
        let mut last_term = log_term;
        for entry in entries {
            if entry.index != last_index + 1 || entry.term == 0 || entry.term < last_term {
                return Err(Error::Malformed(
                    "append entries have an index gap, term 0 or a decreasing term",
                ));
            }
            last_index = entry.index;
            last_term = entry.term;
        }

        if last_term > self.term {
            return Err(Error::Malformed("append has a log term above the message term"));
        }
        check_numbers(&[last_index])
    }
}

fn check_numbers(numbers: &[u64]) -> Result<(), Error> {
    if numbers.iter().all(|&number| number <= NUMBER_MAX) {
        Ok(())
    } else {
        Err(Error::Malformed("index, term or round exceeds NUMBER_MAX"))
    }
}
