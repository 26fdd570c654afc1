//! The persistent state of a Raft node: log entries, the hard state and snapshots.
//!
//! Log indexes are contiguous and start at 1. Terms never decrease along the log. Index 0 and term
//! 0 denote the position before the first entry.

use bytes::Bytes;
use types::codec::{DecodeError, Reader, Writer};

use crate::membership::ConfState;

/// The largest index or term accepted in a message. No real group reaches this value, and it is far
/// enough below `u64::MAX` that additions in the core cannot overflow.
pub const NUMBER_MAX: u64 = u64::MAX >> 2;

/// The type of a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// A state machine command. An entry with empty data is the no-op that a leader appends at the
    /// start of its term.
    Normal,
    /// An encoded [`ConfChange`](crate::ConfChange). The driver passes it to
    /// [`Node::apply_conf_change`](crate::Node::apply_conf_change) when it applies the entry.
    ConfChange,
}

/// An entry in the replicated log (Raft paper, figure 2). The index and term identify the entry.
/// Two logs that contain an entry with the same index and term are identical up to that entry (Log
/// Matching).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The log index, starting at 1.
    pub index: u64,
    /// The entry type.
    pub kind: EntryKind,
    /// The payload. For normal entries, it is opaque to the core.
    pub data: Bytes,
}

impl Entry {
    /// The fixed number of bytes charged per entry, in addition to its payload, when enforcing size
    /// limits.
    pub const OVERHEAD: usize = 32;

    /// Returns the size of the entry as counted against message, in-flight and apply limits.
    pub fn cost(&self) -> usize {
        self.data.len() + Entry::OVERHEAD
    }
}

/// The state that a node persists in addition to its log (Raft paper, figure 2).
///
/// `term` and `vote` must be durable before they are sent to other nodes. `commit` may be lost in a
/// crash, because the node can relearn it from its peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term that the node has seen.
    pub term: u64,
    /// The candidate that the node voted for in `term`, 0 if none, or [`HardState::VOTE_LOST`].
    pub vote: u64,
    /// The highest index known to be committed.
    pub commit: u64,
}

impl HardState {
    /// The vote of a node that has lost state. The node keeps this mark in later terms, until a
    /// leader has repaired it.
    pub const VOTE_LOST: u64 = u64::MAX;

    /// Encodes the hard state as `term u64 | vote u64 | commit u64`, big-endian. The buffer has no
    /// spare capacity, because a store keeps one per region.
    pub fn encode(&self) -> Bytes {
        [self.term, self.vote, self.commit].map(u64::to_be_bytes).concat().into()
    }

    /// Decodes the output of [`HardState::encode`].
    pub fn decode(bytes: &[u8]) -> Result<HardState, DecodeError> {
        let mut reader = Reader::new(bytes);
        let state = HardState { term: reader.u64()?, vote: reader.u64()?, commit: reader.u64()? };
        reader.finish().map(|()| state)
    }
}

/// Snapshot metadata: the last log entry that a snapshot covers, and the configuration at that
/// entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The index of the last entry that the snapshot covers.
    pub index: u64,
    /// The term of the entry at `index`.
    pub term: u64,
    /// The configuration after applying the entry at `index`.
    pub conf: ConfState,
}

impl SnapshotMeta {
    /// Appends the metadata to `out` as
    /// `index u64 | term u64 | 4 × (n u32 | n × u64) | auto_leave u8`, big-endian. The four lists
    /// are `voters`, `voters_outgoing`, `learners` and `learners_next`.
    pub fn encode_into(&self, out: &mut Writer) {
        let SnapshotMeta { index, term, conf } = self;
        out.u64(*index).u64(*term);
        for ids in [&conf.voters, &conf.voters_outgoing, &conf.learners, &conf.learners_next] {
            out.u32(u32::try_from(ids.len()).expect("member count should fit in u32"));
            for &id in ids {
                out.u64(id);
            }
        }
        out.u8(u8::from(conf.auto_leave));
    }

    /// Decodes the output of [`SnapshotMeta::encode_into`].
    pub fn decode(bytes: &mut Reader<'_>) -> Result<SnapshotMeta, DecodeError> {
        let index = bytes.u64()?;
        let term = bytes.u64()?;

        let mut ids = || -> Result<Vec<u64>, DecodeError> {
            (0..bytes.u32()?).map(|_| bytes.u64()).collect()
        };
        let voters = ids()?;
        let voters_outgoing = ids()?;
        let learners = ids()?;
        let learners_next = ids()?;
        let auto_leave = bytes.u8()? != 0;

        let conf = ConfState { voters, voters_outgoing, learners, learners_next, auto_leave };
        Ok(SnapshotMeta { index, term, conf })
    }
}

/// A state machine snapshot, which replaces a prefix of the log (thesis, chapter 5).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The snapshot's log position and configuration.
    pub meta: SnapshotMeta,
    /// The state machine data, or a reference that lets the driver fetch it. Opaque to the core.
    pub data: Bytes,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hard_state_encoding_is_stable() {
        let state = HardState { term: 1, vote: 2, commit: 3 };
        let bytes = state.encode();
        assert_eq!(bytes[..], [1_u64, 2, 3].map(u64::to_be_bytes).concat());
        assert_eq!(HardState::decode(&bytes), Ok(state));
        assert!(HardState::decode(&bytes[1..]).is_err());
    }

    #[test]
    fn snapshot_meta_round_trips_and_rejects_truncation() {
        let conf = ConfState {
            voters: vec![1, 2],
            voters_outgoing: vec![1, 3],
            learners: vec![4],
            learners_next: vec![3],
            auto_leave: true,
        };
        let meta = SnapshotMeta { index: 8, term: 2, conf };
        let mut out = Writer::new();
        meta.encode_into(&mut out);
        let bytes = out.finish();
        assert_eq!(bytes.len(), 2 * 8 + 4 * 4 + 6 * 8 + 1);
        assert_eq!(SnapshotMeta::decode(&mut Reader::new(&bytes)), Ok(meta));
        for len in 0..bytes.len() {
            assert!(SnapshotMeta::decode(&mut Reader::new(&bytes[..len])).is_err());
        }
    }
}
