//! A firewall for one node's outgoing connections, with which test clusters simulate network
//! partitions.
//!
//! A blocked connection behaves as if the network dropped its packets. Connecting, reading and
//! writing make no progress and report no error. When the port is unblocked, the connection
//! continues without losing data, as TCP does after a retransmission.
//!
//! The firewall stops both directions of a connection at the end that opened it. To separate two
//! nodes, each node must block the other node's ports.

use std::{
    collections::BTreeSet,
    fmt, io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::sync::watch;

use crate::Stream;

/// The remote ports that a node cannot reach. Clones share the same state.
///
/// The nodes of a test cluster run on one machine, so a port identifies a node however its host is
/// spelled.
#[derive(Clone, Debug, Default)]
pub struct Firewall(watch::Sender<BTreeSet<u16>>);

/// A connection that passes through a [`Firewall`].
pub struct Filtered {
    pub(crate) stream: Stream,
    firewall: Firewall,
    port: u16,
    /// The pending waits for the port to be unblocked, by [`Direction`]. Reads and writes wait
    /// separately, because different tasks may poll them.
    waits: [Option<Unblocked>; 2],
}

type Unblocked = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

#[derive(Clone, Copy)]
pub(crate) enum Direction {
    Read,
    Write,
}

impl Firewall {
    /// Blocks `ports` and unblocks all other ports. Applies to existing connections too.
    pub fn set_blocked(&self, ports: BTreeSet<u16>) {
        self.0.send_replace(ports);
    }

    /// Waits until `port` is not blocked.
    pub(crate) async fn unblocked(self, port: u16) {
        // The wait cannot fail, because `self` keeps the channel open.
        let _ = self.0.subscribe().wait_for(|blocked| !blocked.contains(&port)).await;
    }

    /// Subjects `stream`, a connection to `port`, to this firewall.
    pub(crate) fn filter(&self, stream: Stream, port: u16) -> Stream {
        let firewall = self.clone();
        Stream::Filtered(Box::new(Filtered { stream, firewall, port, waits: [None, None] }))
    }
}

impl Filtered {
    /// Performs `operation` on the connection, unless the port is blocked.
    pub(crate) fn poll<T>(
        &mut self,
        direction: Direction,
        cx: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut Stream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let wait = &mut self.waits[direction as usize];
        while self.firewall.0.borrow().contains(&self.port) {
            let start_waiting =
                || Box::pin(self.firewall.clone().unblocked(self.port)) as Unblocked;
            ready!(wait.get_or_insert_with(start_waiting).as_mut().poll(cx));
            *wait = None;
        }
        *wait = None;
        operation(Pin::new(&mut self.stream), cx)
    }
}

impl fmt::Debug for Filtered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Filtered").field(&self.stream).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, task::Waker};

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;
    use crate::{Protocol, Security};

    fn is_pending(future: impl Future) -> bool {
        pin!(future).poll(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    #[tokio::test]
    async fn blocked_connection_stalls_in_both_directions_and_loses_nothing() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let firewall = Firewall::default();
        let security = Security::default().behind(firewall.clone());
        let mut client = security.connect(&address.to_string(), Protocol::Grpc).await.unwrap();
        let (mut server, _) = listener.accept().await.unwrap();
        server.write_u8(1).await.unwrap();
        client.socket().readable().await.unwrap();

        firewall.set_blocked([address.port()].into());
        assert!(is_pending(client.read_u8()));
        assert!(is_pending(client.write_u8(2)));

        let unblock = async { firewall.set_blocked([address.port() ^ 1].into()) };
        let (received, ()) = tokio::join!(biased; client.read_u8(), unblock);
        assert_eq!(received.unwrap(), 1);
        client.write_u8(3).await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 3);
    }
}
