//! Links: connections between nodes that share a gRPC port, but use their own protocol.
//!
//! A link is authenticated like any other connection, and needs the role `peer`. Its first byte
//! distinguishes it from HTTP.

use std::{fmt::Debug, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use tls::Stream;
use tokio::{io::BufReader, sync::SetOnce};

use super::acceptor::ConnectionKind;
use crate::auth::Role;

/// The first byte of a link. Neither HTTP nor TLS starts with this byte.
pub const FIRST_BYTE: u8 = 0xf7;

/// How long a link waits for a node that is starting. By then, the other node has dialled again.
pub const STARTUP_WAIT: Duration = Duration::from_secs(10);

/// The receiving side of a link protocol.
pub trait LinkService: Debug + Send + Sync {
    /// Serves a link from its first byte until it closes. Draining the process closes no link.
    fn serve(&self, stream: BufReader<Stream>) -> BoxFuture<'_, ()>;
}

/// The link service of a port. Links that arrive before it is set wait for it.
pub type Links = Arc<SetOnce<Box<dyn LinkService>>>;

/// Returns whether a client may open a link. A rejected node retries with gRPC, which reports the
/// reason to both sides.
pub(super) fn is_allowed(kind: &ConnectionKind) -> bool {
    match kind {
        ConnectionKind::Plaintext => true,
        ConnectionKind::Tls(caller) => caller.check(Role::Peer).is_ok(),
        ConnectionKind::RejectedPlaintext => false,
    }
}
