//! A TCP stream that is either TLS or plaintext.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, BufReader, ReadBuf},
    net::TcpStream,
    time::Instant,
};
use tokio_rustls::TlsStream;

use crate::{
    Claim, Identity,
    error::{explain, rejected},
    files::Configs,
    firewall::{Direction, Filtered},
    node::Node,
};

/// How often a connection to another node rechecks that the remote node has the role `peer`.
const ROLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The size of the socket read buffer. Without a buffer, rustls reads 4 KiB at a time, which is
/// only a quarter of the maximum TLS record size.
const READ_AHEAD: usize = 16 << 10;

static RECEIVED_BYTES: AtomicU64 = AtomicU64::new(0);
static SENT_BYTES: AtomicU64 = AtomicU64::new(0);

/// Returns the bytes that this process has read from all its streams, after decryption.
pub fn received_bytes() -> u64 {
    RECEIVED_BYTES.load(Relaxed)
}

/// Returns the bytes that this process has written to all its streams, before encryption.
pub fn sent_bytes() -> u64 {
    SENT_BYTES.load(Relaxed)
}

/// Wraps a socket in the read buffer that rustls reads from.
pub(crate) fn read_ahead(stream: TcpStream) -> BufReader<TcpStream> {
    BufReader::with_capacity(READ_AHEAD, stream)
}

/// A TLS or plaintext connection. If the server rejects the client's certificate, the client sees
/// the error on its first read.
#[derive(Debug)]
pub enum Stream {
    /// A plaintext connection.
    Plain(TcpStream),
    /// A TLS connection.
    Tls(Box<Encrypted>),
    /// A connection of either kind that a node of a test cluster has opened.
    Filtered(Box<Filtered>),
}

/// The state of an established TLS connection.
#[derive(Debug)]
pub struct Encrypted {
    stream: TlsStream<BufReader<TcpStream>>,
    /// The local TLS configuration at the time of the handshake, used to explain errors.
    configs: Arc<Configs>,
    /// Set if the remote side must have the role `peer`. Holds this process's `Node` state, which
    /// performs the role check, the remote identity, and the time at which the next check is due.
    role_check: Option<(Arc<Node>, Identity, Instant)>,
}

impl Encrypted {
    pub(crate) fn new(stream: TlsStream<BufReader<TcpStream>>, configs: Arc<Configs>) -> Encrypted {
        Encrypted { stream, configs, role_check: None }
    }

    /// Requires the remote side to have the role `peer`. The role is checked immediately, and is
    /// rechecked on later reads and writes at most once per `ROLE_CHECK_INTERVAL`.
    pub(crate) fn require_peer(&mut self, node: Arc<Node>) -> io::Result<()> {
        let identity = peer_identity(&self.stream);
        self.role_check = node.restricts(&identity).then(|| (node, identity, Instant::now()));
        self.check_role()
    }

    fn check_role(&mut self) -> io::Result<()> {
        let Some((node, identity, next)) = &mut self.role_check else { return Ok(()) };
        let now = Instant::now();
        if now >= *next {
            node.check_peer(identity).map_err(|defect| rejected(&defect))?;
            *next = now + ROLE_CHECK_INTERVAL;
        }
        Ok(())
    }
}

fn peer_identity(stream: &TlsStream<BufReader<TcpStream>>) -> Identity {
    let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    leaf.map_or(Identity { name: None, claim: Claim::Unknown }, Identity::of)
}

impl Stream {
    /// Returns whether the connection uses TLS.
    pub fn is_tls(&self) -> bool {
        match self {
            Stream::Plain(_) => false,
            Stream::Tls(_) => true,
            Stream::Filtered(filtered) => filtered.stream.is_tls(),
        }
    }

    /// Returns the underlying TCP socket.
    pub fn socket(&self) -> &TcpStream {
        match self {
            Stream::Plain(stream) => stream,
            Stream::Tls(tls) => tls.stream.get_ref().0.get_ref(),
            Stream::Filtered(filtered) => filtered.stream.socket(),
        }
    }

    /// Returns the identity in the peer's certificate, or `None` if the connection is plaintext.
    pub fn peer_identity(&self) -> Option<Identity> {
        match self {
            Stream::Plain(_) => None,
            Stream::Tls(tls) => Some(peer_identity(&tls.stream)),
            Stream::Filtered(filtered) => filtered.stream.peer_identity(),
        }
    }

    fn check_role(&mut self) -> io::Result<()> {
        match self {
            // The stream inside a filtered stream checks the role itself.
            Stream::Plain(_) | Stream::Filtered(_) => Ok(()),
            Stream::Tls(tls) => tls.check_role(),
        }
    }

    /// Adds `bytes` to `total`, and returns `bytes`.
    fn count(&self, total: &AtomicU64, bytes: usize) -> usize {
        // The stream inside a filtered stream has already counted the bytes.
        if !matches!(self, Stream::Filtered(_)) {
            total.fetch_add(bytes as u64, Relaxed);
        }
        bytes
    }
}

/// Forwards a poll method to the inner stream, and rewrites TLS errors as operator-facing messages.
macro_rules! forward_poll {
    ($direction:ident, $self:ident.$method:ident($cx:ident $(, $argument:expr)*)) => {
        match &mut *$self {
            Stream::Plain(stream) => Pin::new(stream).$method($cx $(, $argument)*),
            Stream::Tls(tls) => Pin::new(&mut tls.stream)
                .$method($cx $(, $argument)*)
                .map_err(|error| explain(error, &tls.configs)),
            Stream::Filtered(filtered) => filtered.poll(Direction::$direction, $cx, |stream, cx| {
                stream.$method(cx $(, $argument)*)
            }),
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_role()?;
        let filled = buffer.filled().len();
        ready!(forward_poll!(Read, self.poll_read(cx, buffer)))?;
        self.count(&RECEIVED_BYTES, buffer.filled().len() - filled);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_role()?;
        forward_poll!(Write, self.poll_write(cx, bytes))
            .map_ok(|sent| self.count(&SENT_BYTES, sent))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_role()?;
        forward_poll!(Write, self.poll_write_vectored(cx, slices))
            .map_ok(|sent| self.count(&SENT_BYTES, sent))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Stream::Plain(stream) => stream.is_write_vectored(),
            Stream::Tls(tls) => tls.stream.is_write_vectored(),
            Stream::Filtered(filtered) => filtered.stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward_poll!(Write, self.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward_poll!(Write, self.poll_shutdown(cx))
    }
}
