//! The network interfaces of a store. The server implements [`Transport`] and calls [`Inbox`].

use std::{fmt, path::PathBuf};

use types::{PeerId, RegionId};

use crate::{message::StoreMessage, snapshot::Descriptor};

/// Sends messages to other stores. A transport is lossy: it drops messages that it cannot queue or
/// deliver.
pub trait Transport: fmt::Debug + Send + Sync {
    /// Sends each message to `message.to.store_id`, preserving the order per store. Never blocks.
    fn send(&self, messages: Vec<StoreMessage>);

    /// Sends a Raft snapshot message together with the contents of `file`. Never blocks. The
    /// transport must report the result exactly once through [`Inbox::snapshot_sent`].
    fn send_snapshot(&self, message: Box<StoreMessage>, descriptor: Descriptor, file: PathBuf);
}

/// Receives messages and delivery results from the transport. No method blocks.
pub trait Inbox: fmt::Debug + Send + Sync {
    /// Delivers messages from other stores, in order. Returns how many were accepted. The rest are
    /// dropped because the store is overloaded.
    ///
    /// A snapshot message must be delivered only after its file is stored at
    /// [`Snapshots::received_path`](crate::snapshot::Snapshots::received_path).
    fn deliver(&self, messages: Vec<StoreMessage>) -> usize;

    /// Reports whether a snapshot reached its recipient.
    fn snapshot_sent(&self, region_id: RegionId, to: PeerId, arrived: bool);

    /// Reports that a message to `peer` could not be sent.
    fn unreachable(&self, region_id: RegionId, peer: PeerId);
}
