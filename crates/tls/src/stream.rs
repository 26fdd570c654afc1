//! A connection that is TLS or plain text.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, BufReader, ReadBuf},
    net::TcpStream,
    time::Instant,
};
use tokio_rustls::TlsStream;

use crate::{
    error::{in_words, rejected},
    files::Configs,
    name::common_name,
    node::Node,
};

/// How often a connection to another node checks that the other node still has the role `peer`.
const ROLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How much is read from the system at once. rustls asks for 4 KiB, a quarter of the longest record.
const READ_AHEAD: usize = 16 << 10;

/// What TLS is spoken over.
pub(crate) fn read_ahead(stream: TcpStream) -> BufReader<TcpStream> {
    BufReader::with_capacity(READ_AHEAD, stream)
}

/// A connection. What the other side says against its certificate comes as an error of the first read.
#[derive(Debug)]
pub enum Stream {
    /// Plain text.
    Plain(TcpStream),
    /// TLS.
    Tls(Box<Encrypted>),
}

/// A TLS connection.
#[derive(Debug)]
pub struct Encrypted {
    stream: TlsStream<BufReader<TcpStream>>,
    /// The certificates with which the connection was made.
    own: Arc<Configs>,
    /// Set if the other side needs the role `peer`: the node that checks, and the time of the next check.
    role_check: Option<(Arc<Node>, Instant)>,
}

impl Encrypted {
    pub(crate) fn new(stream: TlsStream<BufReader<TcpStream>>, own: Arc<Configs>) -> Encrypted {
        Encrypted { stream, own, role_check: None }
    }

    /// Requires the role `peer` of the other side, now and for as long as data is sent to it.
    pub(crate) fn require_peer(&mut self, node: Arc<Node>) -> io::Result<()> {
        self.role_check = Some((node, Instant::now()));
        self.check_role()
    }

    fn check_role(&mut self) -> io::Result<()> {
        let Some((node, next)) = &mut self.role_check else { return Ok(()) };
        let now = Instant::now();
        if *next <= now {
            node.check_peer(peer_name(&self.stream).as_deref())
                .map_err(|defect| rejected(&defect))?;
            *next = now + ROLE_CHECK_INTERVAL;
        }
        Ok(())
    }
}

fn peer_name(stream: &TlsStream<BufReader<TcpStream>>) -> Option<String> {
    common_name(stream.get_ref().1.peer_certificates()?.first()?)
}

impl Stream {
    /// Whether it is encrypted.
    pub fn is_tls(&self) -> bool {
        matches!(self, Stream::Tls(_))
    }

    /// What the system knows it as.
    pub fn socket(&self) -> &TcpStream {
        match self {
            Stream::Plain(stream) => stream,
            Stream::Tls(tls) => tls.stream.get_ref().0.get_ref(),
        }
    }

    /// The name in the certificate of the other side: its common name, if it has just one.
    pub fn peer_name(&self) -> Option<String> {
        match self {
            Stream::Plain(_) => None,
            Stream::Tls(tls) => peer_name(&tls.stream),
        }
    }

    fn check_role(&mut self) -> io::Result<()> {
        match self {
            Stream::Plain(_) => Ok(()),
            Stream::Tls(tls) => tls.check_role(),
        }
    }
}

/// Calls a method of what is inside.
macro_rules! inside {
    ($self:ident.$method:ident($($argument:expr),*)) => {
        match $self.get_mut() {
            Stream::Plain(stream) => Pin::new(stream).$method($($argument),*),
            Stream::Tls(tls) => Pin::new(&mut tls.stream)
                .$method($($argument),*)
                .map_err(|error| in_words(error, &tls.own)),
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        inside!(self.poll_read(cx, buffer))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_role()?;
        inside!(self.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_role()?;
        inside!(self.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Stream::Plain(stream) => stream.is_write_vectored(),
            Stream::Tls(tls) => tls.stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        inside!(self.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        inside!(self.poll_shutdown(cx))
    }
}
