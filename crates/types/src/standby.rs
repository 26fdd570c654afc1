//! The state of a standby cluster, which replays another cluster's continuous backup.
//!
//! The scheduler stores the state, and `tinykv restore` changes it by compare-and-swap. Each run of
//! that command takes a new fencing token. Stores accept only the writes that carry the token.

use crate::{
    ClusterId, TimeStamp,
    codec::{DecodeError, Reader, Writer},
};

/// The start of the `request_source` of a write with a fencing token. The token follows in decimal.
pub const SOURCE_PREFIX: &str = "tinykv_standby:";

/// The bit of a fencing token that closes the standby to transactional readers. It is set while the
/// follower writes more than fits into one transaction. The other bits are a timestamp.
pub const CLOSED_BIT: u64 = 1 << 63;

/// A stage in the life of a standby.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Phase {
    /// The cluster is not a standby.
    #[default]
    Off = 0,
    /// The stores are being fenced. The cluster is not yet known to be empty.
    Preparing = 1,
    /// The cluster replays the backup.
    Following = 2,
    /// A promotion has started, so no follower may take over.
    Promoting = 3,
    /// The cluster accepts all writers again.
    Promoted = 4,
}

/// The persistent state of a standby.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Standby {
    /// The number of changes to this state.
    pub revision: u64,
    /// The current stage.
    pub phase: Phase,
    /// The fencing token that writes must carry, or 0 if the cluster accepts ordinary writes.
    pub token: u64,
    /// The cluster whose backup is replayed.
    pub source: ClusterId,
    /// The source's timestamp up to which the replay is complete. Zero until a base is restored.
    pub checkpoint_ts: TimeStamp,
    /// The checkpoint that is being replayed. The cluster holds no later change.
    pub target_ts: TimeStamp,
    /// Whether the cluster may hold suspended deadlines, which a promotion must resume. Needs
    /// feature level 9. Earlier releases reject such a state, so they cannot promote the cluster.
    pub has_deadlines: bool,
}

impl Phase {
    const ALL: [Phase; 5] =
        [Phase::Off, Phase::Preparing, Phase::Following, Phase::Promoting, Phase::Promoted];

    /// Returns the phase's name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Off => "off",
            Phase::Preparing => "preparing",
            Phase::Following => "following",
            Phase::Promoting => "promoting",
            Phase::Promoted => "promoted",
        }
    }
}

impl Standby {
    /// Returns whether the cluster rejects ordinary writes.
    pub fn is_fenced(&self) -> bool {
        self.token != 0
    }

    /// Returns whether the stores hold transactional reads back.
    pub fn is_closed(&self) -> bool {
        self.token & CLOSED_BIT != 0
    }

    /// Returns the part of the token that identifies the process which may write.
    pub fn owner(&self) -> u64 {
        self.token & !CLOSED_BIT
    }

    /// Returns whether the replayed data ends exactly at `checkpoint_ts`.
    pub fn is_consistent(&self) -> bool {
        self.checkpoint_ts > TimeStamp::ZERO && self.checkpoint_ts == self.target_ts
    }

    /// Encodes the state for the scheduler's log and for the wire.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Writer::new();
        out.u64(self.revision).u8(self.phase as u8).u64(self.token).u64(self.source.0);
        out.u64(self.checkpoint_ts.0).u64(self.target_ts.0);
        if self.has_deadlines {
            out.u8(1);
        }
        out.finish()
    }

    /// Decodes the result of [`encode`](Standby::encode).
    ///
    /// # Errors
    /// Returns an error if the input is invalid or was written by a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Standby, DecodeError> {
        let mut bytes = Reader::new(bytes);
        let revision = bytes.u64()?;
        let phase = Phase::ALL.get(usize::from(bytes.u8()?));
        let state = Standby {
            revision,
            phase: *phase.ok_or(DecodeError::NewerKind("a standby"))?,
            token: bytes.u64()?,
            source: ClusterId(bytes.u64()?),
            checkpoint_ts: TimeStamp(bytes.u64()?),
            target_ts: TimeStamp(bytes.u64()?),
            has_deadlines: bytes.remaining() > 0 && bytes.u8()? != 0,
        };
        bytes.finish()?;
        Ok(state)
    }
}
