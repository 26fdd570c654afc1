//! The network interfaces of a store. The server implements [`Transport`] and calls [`Inbox`].

use std::{fmt, sync::mpsc};

use types::{PeerId, RegionEpoch, RegionId};

use crate::{
    message::StoreMessage,
    snapshot::{Descriptor, Rejection, Sending},
};

/// The channel for the response to [`Inbox::offer_snapshot`].
pub type OfferReply = mpsc::Sender<Result<(), Rejection>>;

/// Sends messages to other stores. A transport is lossy: it drops messages that it cannot queue or
/// deliver.
pub trait Transport: fmt::Debug + Send + Sync {
    /// Sends each message to `message.to.store_id`, preserving the order per store. Never blocks.
    fn send(&self, messages: Vec<StoreMessage>);

    /// Sends a Raft snapshot message together with the snapshot's data. Never blocks. The
    /// transport must report the result exactly once through [`Inbox::snapshot_sent`].
    fn send_snapshot(&self, message: Box<StoreMessage>, data: Sending);
}

/// Receives messages and delivery results from the transport. No method blocks.
pub trait Inbox: fmt::Debug + Send + Sync {
    /// Delivers messages from other stores, in order. Returns how many were accepted. The rest are
    /// dropped because the store is overloaded.
    ///
    /// A snapshot message must be delivered exactly once, after
    /// [`Receiving::finish`](crate::snapshot::Receiving::finish).
    fn deliver(&self, messages: Vec<StoreMessage>) -> usize;

    /// Asks whether a snapshot is worth receiving. A store that is stopping may never respond.
    fn offer_snapshot(&self, descriptor: Descriptor, reply: OfferReply);

    /// Reports whether a snapshot reached its recipient.
    fn snapshot_sent(&self, region_id: RegionId, to: PeerId, arrived: bool);

    /// Reports that a recipient has room only for parts of the region, which should therefore split.
    fn snapshot_too_large(&self, region_id: RegionId, epoch: RegionEpoch);

    /// Reports that a message to `peer` could not be sent.
    fn unreachable(&self, region_id: RegionId, peer: PeerId);
}
