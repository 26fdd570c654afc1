//! The encoding of a region's Raft log entries.
//!
//! An entry without data is a new leader's no-op. Every other normal entry starts with a kind byte:
//!
//! | kind | remaining bytes |
//! |---|---|
//! | 0 write | `version u64`, the command |
//! | 1 admin | `conf_ver u64, version u64`, an [`AdminCommand`] |
//!
//! A `ConfChange` entry has a [`ConfChangeContext`] as its context. Entries carry the region epoch
//! under which they were proposed. If the epoch is stale when a write, split or conf change is
//! applied, every peer rejects the entry.

use types::{
    Bytes, Peer, PeerId, RegionEpoch, RegionId,
    codec::{DecodeError, Reader, Writer},
};

use crate::{
    admin::merge::MergeCommand,
    state::{get_peer, put_peer},
};

const WRITE: u8 = 0;
const ADMIN: u8 = 1;

/// The size of a write entry without its command: the kind and the version.
pub(crate) const WRITE_HEADER_BYTES: usize = 9;

const SPLIT: u8 = 1;
const COMPACT_LOG: u8 = 2;
const MERGE: u8 = 3;

/// The decoded data of a normal Raft entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Payload {
    /// The empty entry that a new leader appends.
    Noop,
    /// A state machine command. It takes effect only if the region's epoch version still equals
    /// `version`.
    Write { version: u64, command: Bytes },
    /// An admin command, with the region epoch under which it was proposed.
    Admin { epoch: RegionEpoch, command: AdminCommand },
}

/// A command that changes a region or its log rather than its data. Conf changes use a separate
/// Raft entry kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminCommand {
    /// Splits the region. The parent keeps its ID and the keys before the first split key.
    Split {
        /// The new regions, in key order.
        children: Vec<SplitChild>,
    },
    /// Truncates the region's Raft log.
    CompactLog {
        /// The index of the last entry to remove.
        index: u64,
    },
    /// Takes one step of a region merge.
    Merge(MergeCommand),
}

/// A region created by a split. Its range extends from `start` to the next child's start key. The
/// last child ends at the parent's end key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitChild {
    /// The child's start key, encoded as in the engine.
    pub start: Bytes,
    /// The child's region ID.
    pub region_id: RegionId,
    /// The child's peer IDs, in the same order as the parent's peers.
    pub peer_ids: Vec<PeerId>,
}

/// The context of a conf change entry. It holds the region epoch at proposal time and the stores of
/// the affected peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfChangeContext {
    pub(crate) epoch: RegionEpoch,
    /// The peers that the change adds or modifies.
    pub(crate) peers: Vec<Peer>,
}

impl Payload {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        match self {
            Payload::Noop => {}
            Payload::Write { version, command } => {
                // Values can be large, so allocate the exact size up front.
                let mut bytes = Vec::with_capacity(WRITE_HEADER_BYTES + command.len());
                bytes.push(WRITE);
                bytes.extend_from_slice(&version.to_be_bytes());
                bytes.extend_from_slice(command);
                return bytes.into();
            }
            Payload::Admin { epoch, command } => {
                writer.u8(ADMIN).u64(epoch.conf_ver).u64(epoch.version);
                command.encode(&mut writer);
            }
        }
        writer.finish().into()
    }

    /// Returns whether an entry holds a state machine command.
    #[inline]
    pub(crate) fn is_write(entry: &raft::Entry) -> bool {
        entry.kind == raft::EntryKind::Normal && Payload::command_of(&entry.data).is_some()
    }

    /// Returns whether applying an entry can change the result of a read.
    pub(crate) fn affects_reads(entry: &raft::Entry) -> bool {
        if entry.kind != raft::EntryKind::Normal || Payload::is_write(entry) {
            return true;
        }
        !matches!(
            Payload::decode(&entry.data),
            Ok(Payload::Noop | Payload::Admin { command: AdminCommand::CompactLog { .. }, .. })
        )
    }

    /// Returns the state machine command in a normal entry's data, if it has one.
    #[inline]
    pub(crate) fn command_of(data: &[u8]) -> Option<&[u8]> {
        data.strip_prefix(&[WRITE])?.get(size_of::<u64>()..)
    }

    /// Decodes an entry's data. A write command shares the buffer of `data` instead of copying it.
    pub(crate) fn decode(data: &Bytes) -> Result<Payload, DecodeError> {
        if data.is_empty() {
            return Ok(Payload::Noop);
        }

        let mut reader = Reader::new(data);
        match reader.u8()? {
            WRITE => {
                let version = reader.u64()?;
                let command = data.slice(data.len() - reader.remaining()..);
                Ok(Payload::Write { version, command })
            }
            ADMIN => {
                let epoch = RegionEpoch { conf_ver: reader.u64()?, version: reader.u64()? };
                let command = AdminCommand::decode(&mut reader)?;
                reader.finish().map(|()| Payload::Admin { epoch, command })
            }
            _ => Err(DecodeError::NewerKind("an entry")),
        }
    }
}

impl AdminCommand {
    fn encode(&self, writer: &mut Writer) {
        match self {
            AdminCommand::Split { children } => {
                writer.u8(SPLIT).u32(len32(children.len()));
                for child in children {
                    writer.bytes(&child.start).u64(child.region_id.0);
                    writer.u32(len32(child.peer_ids.len()));
                    for id in &child.peer_ids {
                        writer.u64(id.0);
                    }
                }
            }
            AdminCommand::CompactLog { index } => {
                writer.u8(COMPACT_LOG).u64(*index);
            }
            AdminCommand::Merge(step) => step.encode(writer.u8(MERGE)),
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<AdminCommand, DecodeError> {
        match reader.u8()? {
            SPLIT => {
                let mut children = Vec::new();
                for _ in 0..reader.u32()? {
                    let start = reader.owned()?;
                    let region_id = RegionId(reader.u64()?);
                    let mut peer_ids = Vec::new();
                    for _ in 0..reader.u32()? {
                        peer_ids.push(PeerId(reader.u64()?));
                    }
                    children.push(SplitChild { start, region_id, peer_ids });
                }
                Ok(AdminCommand::Split { children })
            }
            COMPACT_LOG => Ok(AdminCommand::CompactLog { index: reader.u64()? }),
            MERGE => MergeCommand::decode(reader).map(AdminCommand::Merge),
            _ => Err(DecodeError::NewerKind("a command")),
        }
    }
}

impl ConfChangeContext {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new();
        writer.u64(self.epoch.conf_ver).u64(self.epoch.version).u32(len32(self.peers.len()));
        for peer in &self.peers {
            put_peer(&mut writer, peer);
        }
        writer.finish().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<ConfChangeContext, DecodeError> {
        let mut reader = Reader::new(bytes);
        let epoch = RegionEpoch { conf_ver: reader.u64()?, version: reader.u64()? };
        let mut peers = Vec::new();
        for _ in 0..reader.u32()? {
            peers.push(get_peer(&mut reader)?);
        }
        reader.finish().map(|()| ConfChangeContext { epoch, peers })
    }
}

fn len32(len: usize) -> u32 {
    u32::try_from(len).expect("admin command list length should fit in u32")
}

#[cfg(test)]
pub(crate) mod tests {
    use types::{PeerRole, StoreId};

    use super::*;
    use crate::{MergeId, MergePoint};

    pub(crate) fn child() -> SplitChild {
        SplitChild {
            start: Bytes::from_static(b"m"),
            region_id: RegionId(2),
            peer_ids: vec![PeerId(21), PeerId(22)],
        }
    }

    #[test]
    fn payloads_round_trip() {
        let epoch = RegionEpoch { conf_ver: 3, version: 4 };
        let payloads = [
            Payload::Noop,
            Payload::Write { version: 7, command: Bytes::from_static(b"put") },
            Payload::Write { version: 7, command: Bytes::new() },
            Payload::Admin { epoch, command: AdminCommand::Split { children: vec![child()] } },
            Payload::Admin { epoch, command: AdminCommand::CompactLog { index: 9 } },
        ];

        let point = MergePoint { id: MergeId { target: RegionId(1), index: 2 }, last: 3 };
        let merge_steps = [
            MergeCommand::Begin { source: types::Region::default() },
            MergeCommand::Seal(point),
            MergeCommand::Decline,
            MergeCommand::Commit(point),
            MergeCommand::Cancel { index: 2 },
        ];
        let merge = |step| Payload::Admin { epoch, command: AdminCommand::Merge(step) };

        for payload in payloads.into_iter().chain(merge_steps.map(merge)) {
            let bytes = payload.encode();
            assert_eq!(Payload::decode(&bytes), Ok(payload.clone()));
            if matches!(payload, Payload::Admin { .. }) {
                for len in 1..bytes.len() {
                    assert!(Payload::decode(&bytes.slice(..len)).is_err(), "{payload:?}: {len}");
                }
            }
        }
        assert!(Payload::decode(&Bytes::from_static(&[9])).is_err());

        let peer = Peer { id: PeerId(1), store_id: StoreId(2), role: PeerRole::Learner };
        let context = ConfChangeContext { epoch, peers: vec![peer] };
        assert_eq!(ConfChangeContext::decode(&context.encode()), Ok(context));
    }

    #[test]
    fn decoded_command_shares_entry_buffer() {
        let bytes = Payload::Write { version: 1, command: Bytes::from_static(b"abc") }.encode();
        let Ok(Payload::Write { command, .. }) = Payload::decode(&bytes) else { panic!() };
        assert_eq!(command.as_ptr(), bytes[9..].as_ptr());
    }
}
