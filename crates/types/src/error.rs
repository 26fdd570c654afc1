//! Region errors, and the error classes that tell callers how to react to a failure.

use std::time::Duration;

use crate::{Bytes, Code, Peer, PeerId, Region, RegionId, StoreId, TimeStamp};

/// How the caller should handle an error. Clients, services and metrics branch on this class.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorClass {
    /// The request was misrouted. Refresh the route and retry.
    Reroute,
    /// The server is temporarily unable to serve the request. Back off and retry.
    BackOff,
    /// The request conflicts with existing data, e.g. a lock or a failed compare-and-swap. The
    /// application decides what to do.
    Conflict,
    /// The request is invalid, and retrying cannot help.
    Invalid,
    /// The request may or may not have been applied. Only idempotent requests are safe to retry.
    Undetermined,
    /// An I/O error or corruption that stops the store. Fatal errors are never sent in a response.
    Fatal,
}

/// The reason why a peer did not serve a request for its region.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegionError {
    /// Another peer is the leader, or the region currently has no leader.
    #[error("not leader of region {region}")]
    NotLeader {
        /// The requested region.
        region: RegionId,
        /// The current leader, if known.
        leader: Option<Peer>,
    },
    /// The store has no peer of the region, or the request did not specify a region.
    #[error("region {region} not found on this store")]
    RegionNotFound {
        /// The requested region.
        region: RegionId,
    },
    /// The region epoch has changed since the client cached the region.
    #[error("region epoch does not match")]
    EpochNotMatch {
        /// The regions that now cover the range. Their bounds are keys as stored in the engine.
        regions: Vec<Region>,
    },
    /// The key is outside the range of the requested region.
    #[error("key {} is not in region {}", crate::key::display(key), region.id)]
    KeyNotInRegion {
        /// The key, in the same encoding as the region's bounds.
        key: Bytes,
        /// The requested region.
        region: Box<Region>,
    },
    /// The request was meant for another store, usually because this store has taken over the other
    /// store's address.
    #[error("request for store {request} was sent to store {actual}")]
    StoreNotMatch {
        /// The store ID in the request.
        request: StoreId,
        /// The ID of the store that received the request.
        actual: StoreId,
    },
    /// A queue or memory quota is full.
    #[error("server is busy: {reason}")]
    ServerIsBusy {
        /// Describes the limit that was hit.
        reason: String,
        /// How long the client should wait before retrying.
        retry_after: Duration,
    },
    /// The peer cannot serve a stale read, because the read timestamp is above the peer's safe
    /// timestamp.
    #[error("peer {peer} of region {region} can only serve stale reads up to timestamp {safe_ts}")]
    DataIsNotReady {
        /// The requested region.
        region: RegionId,
        /// The peer that received the read.
        peer: PeerId,
        /// The timestamp up to which the peer's data is complete, or zero if unknown.
        safe_ts: TimeStamp,
    },
    /// The command exceeds the maximum size of a Raft log entry.
    #[error(
        "command of {size} bytes for region {region} exceeds the Raft entry limit of {} bytes",
        crate::limits::ENTRY_BYTES_MAX
    )]
    RaftEntryTooLarge {
        /// The requested region.
        region: RegionId,
        /// The size of the command in bytes.
        size: u64,
    },
    /// The requested change is invalid in the region's current state, and retrying cannot help.
    #[error("region {region}: {reason}")]
    Invalid {
        /// The requested region.
        region: RegionId,
        /// Why the change is invalid.
        reason: String,
    },
    /// The store's disk is full, so it rejects writes that need more space.
    #[error("cannot write to region {region}: store {store} has no space left")]
    DiskFull {
        /// The store whose disk is full.
        store: StoreId,
        /// The region of the rejected write.
        region: RegionId,
    },
    /// The request may or may not have been applied, so it must not be retried blindly.
    #[error("outcome is unknown: {reason}")]
    Undetermined {
        /// Why the outcome is unknown.
        reason: String,
    },
}

impl RegionError {
    /// Returns the error's class, which tells the caller how to react.
    pub fn class(&self) -> ErrorClass {
        match self {
            RegionError::NotLeader { .. }
            | RegionError::RegionNotFound { .. }
            | RegionError::EpochNotMatch { .. }
            | RegionError::KeyNotInRegion { .. }
            | RegionError::StoreNotMatch { .. } => ErrorClass::Reroute,
            RegionError::ServerIsBusy { .. }
            | RegionError::DataIsNotReady { .. }
            | RegionError::DiskFull { .. } => ErrorClass::BackOff,
            RegionError::RaftEntryTooLarge { .. } | RegionError::Invalid { .. } => {
                ErrorClass::Invalid
            }
            RegionError::Undetermined { .. } => ErrorClass::Undetermined,
        }
    }

    /// Returns the error's catalogue code.
    pub fn code(&self) -> Code {
        match self {
            RegionError::NotLeader { .. } => Code::NotLeader,
            RegionError::RegionNotFound { .. } => Code::RegionNotFound,
            RegionError::EpochNotMatch { .. } => Code::EpochNotMatch,
            RegionError::KeyNotInRegion { .. } => Code::KeyNotInRegion,
            RegionError::StoreNotMatch { .. } => Code::StoreNotMatch,
            RegionError::ServerIsBusy { .. } => Code::ServerIsBusy,
            RegionError::DataIsNotReady { .. } => Code::DataIsNotReady,
            RegionError::RaftEntryTooLarge { .. } => Code::EntryTooLarge,
            RegionError::Invalid { .. } => Code::InvalidRequest,
            RegionError::DiskFull { .. } => Code::DiskFull,
            RegionError::Undetermined { .. } => Code::Undetermined,
        }
    }
}
