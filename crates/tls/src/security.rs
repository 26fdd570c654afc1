//! How a process speaks with others.

use std::{io, sync::Arc, time::Duration};

use rustls::pki_types::{ServerName, UnixTime};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use types::typed::Address;

use crate::{
    Encrypted, Error, Files, Kind, PeerCheck, Report, Stream, Watched,
    defect::Defect,
    error::{cut_short, in_words},
    files::{Configs, HTTP_2},
    node::Node,
    stream::read_ahead,
};

/// The first byte of a TLS connection: a record of the handshake. Requests of HTTP begin with letters.
const HANDSHAKE: u8 = 22;

/// How long a client that was refused may take to hear why.
const LAST_WORDS: Duration = Duration::from_secs(1);

/// How a process speaks with others: in plain text (the default), by TLS, or, while a cluster moves over, with each as it can.
/// Clones share their certificates.
#[derive(Clone, Debug, Default)]
pub struct Security {
    certificates: Option<Arc<Watched<Configs>>>,
    /// `None` for a client.
    node: Option<Arc<Node>>,
    takes_plain: bool,
}

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Speaks {
    /// gRPC.
    Grpc,
    /// A request of HTTP/1.
    Http,
}

impl Security {
    /// TLS with the certificates in `files`, and nothing else.
    ///
    /// # Errors
    /// A file is missing or damaged, or they don't belong together.
    pub fn open(files: Files) -> Result<Security, Error> {
        Security::open_as(files, None)
    }

    /// Like [`Security::open`], for a store or scheduler. With `peers`, every server that it dials needs the role `peer`.
    ///
    /// # Errors
    /// As [`Security::open`].
    pub fn open_node(files: Files, peers: Option<PeerCheck>) -> Result<Security, Error> {
        Security::open_as(files, Some(Arc::new(Node::new(peers))))
    }

    fn open_as(files: Files, node: Option<Arc<Node>>) -> Result<Security, Error> {
        let watched = vec![files.cert.clone(), files.key.clone(), files.ca.clone()];
        let file = if files.cert.as_os_str().is_empty() { &files.ca } else { &files.cert }.clone();
        let load = move || files.load().map_err(|error| error.to_string());
        let checked_as = node.clone();
        let accept =
            move |old: &Configs, new: &Configs| match old.regression(new, checked_as.as_deref()) {
                Some(defect) => Err(format!("{}: the new certificate {defect}", file.display())),
                None => Ok(()),
            };
        let certificates = Watched::open(watched, load).map_err(Error::new)?.reload_if(accept);
        Ok(Security { certificates: Some(Arc::new(certificates)), node, takes_plain: false })
    }

    /// Declares that others dial this node at `address` (`HOST:PORT`). A certificate that does not cover the host is reported
    /// as a defect, and a reload does not switch to one. Does nothing for a client.
    pub fn advertise(&self, address: &str) {
        if let (Some(node), Ok(host)) = (&self.node, host(address)) {
            node.add_host(host);
        }
    }

    /// Describes the certificates in use, after reloading files that have changed. `None` without TLS.
    pub fn report(&self) -> Option<Report> {
        let configs = self.certificates.as_ref()?.current();
        let (node, now) = (self.node.as_deref(), UnixTime::now());
        let mut certificates = configs.expiries.clone();
        let own = certificates.iter_mut().find(|certificate| certificate.kind == Kind::Node);
        match (node, own) {
            (Some(node), Some(own)) => {
                let mut clients = node.clients(Duration::from_secs(now.as_secs()));
                clients.retain(|client| client.name != own.name);
                certificates.extend(clients);
            }
            (None, Some(own)) => own.kind = Kind::Client,
            (_, None) => {}
        }
        certificates.sort();
        let defects = configs.defects(node, now).into_iter();
        let defects =
            defects.filter(|defect| !matches!(defect, Defect::Expired(_) | Defect::CaExpired(_)));
        Some(Report {
            enforces_roles: node.is_some_and(Node::enforces_roles),
            certificates,
            defects: defects.map(|defect| format!("certificate {defect}")).collect(),
        })
    }

    /// The same, but who speaks no TLS yet is spoken with in plain text: accepted, and dialled.
    pub fn or_plain(self) -> Security {
        Security { takes_plain: true, ..self }
    }

    /// Whether there are certificates.
    pub fn has_tls(&self) -> bool {
        self.certificates.is_some()
    }

    /// Whether plain text is taken.
    pub fn takes_plain(&self) -> bool {
        self.takes_plain || !self.has_tls()
    }

    /// Opens a connection to `address`, `HOST:PORT`. The other side has to show a certificate for that host. If this process
    /// is a node with a roles file, the certificate also needs the role `peer`.
    ///
    /// # Errors
    /// Nobody is there, or it is not who it should be.
    pub async fn connect(&self, address: &str, speaks: Speaks) -> io::Result<Stream> {
        let stream = dial(address).await?;
        let Some(certificates) = &self.certificates else { return Ok(Stream::Plain(stream)) };
        let own = certificates.current();
        let connector = TlsConnector::from(Arc::clone(&own.client));
        let protocols = match speaks {
            Speaks::Grpc => vec![HTTP_2.to_vec()],
            Speaks::Http => Vec::new(),
        };
        let connector = connector.with_alpn(protocols);
        let connected = connector.connect(host(address)?, read_ahead(stream)).await;
        match connected {
            Ok(stream) => {
                let mut stream = Encrypted::new(TlsStream::Client(stream), own);
                if let Some(node) = self.node.as_ref().filter(|node| node.enforces_roles()) {
                    stream.require_peer(Arc::clone(node))?;
                }
                Ok(Stream::Tls(Box::new(stream)))
            }
            Err(error) if self.takes_plain && knows_no_tls(&error) => {
                dial(address).await.map(Stream::Plain)
            }
            Err(error) if is_cut_short(&error) => Err(cut_short()),
            Err(error) => Err(in_words(error, &own)),
        }
    }

    /// Finds out what a client speaks, and takes it in. Plain text is told by the first byte, and left to the caller, who
    /// knows whether it is [taken](Security::takes_plain), and can say so in the client's language.
    ///
    /// # Errors
    /// The client went away, or its certificate is none of this authority, or has expired. It has been told why.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<Stream> {
        let Some(certificates) = &self.certificates else { return Ok(Stream::Plain(stream)) };
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let own = certificates.current();
        let Some(config) = own.server.clone().filter(|_| first == [HANDSHAKE]) else {
            return Ok(Stream::Plain(stream));
        };
        match TlsAcceptor::from(config).accept(read_ahead(stream)).into_fallible().await {
            Ok(stream) => {
                let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                if let (Some(node), Some(leaf)) = (&self.node, leaf) {
                    node.note_client(leaf, Duration::from_secs(UnixTime::now().as_secs()));
                }
                Ok(Stream::Tls(Box::new(Encrypted::new(TlsStream::Server(stream), own))))
            }
            Err((error, stream)) => {
                let _ = timeout(LAST_WORDS, hear_out(stream)).await;
                Err(in_words(error, &own))
            }
        }
    }
}

/// Connects to the first of a host's addresses that accepts.
async fn dial(address: &str) -> io::Result<TcpStream> {
    /// The head start of each address. An address that drops packets must not use up the caller's timeout.
    const HEAD_START: Duration = Duration::from_millis(250);
    let mut addresses = tokio::net::lookup_host(address).await?;
    let mut attempts = tokio::task::JoinSet::new();
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
    let stream = loop {
        if let Some(address) = addresses.next() {
            attempts.spawn(TcpStream::connect(address));
        }
        match timeout(HEAD_START, attempts.join_next()).await {
            Ok(Some(attempt)) => match attempt? {
                Ok(stream) => break stream,
                Err(error) => failure = error,
            },
            Ok(None) => return Err(failure),
            Err(_) => {}
        }
    };
    // Small requests must not wait for more of them.
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

/// The name that the other side's certificate has to have.
fn host(address: &str) -> io::Result<ServerName<'static>> {
    let wrong = |why: String| io::Error::new(io::ErrorKind::InvalidInput, why);
    let address: Address = address.parse().map_err(|error| wrong(format!("{address} {error}")))?;
    // Certificates have neither the zone of a link-local address nor the trailing dot of a fully qualified name.
    let host = address.host.split('%').next().unwrap_or_default().trim_end_matches('.');
    ServerName::try_from(host.to_owned()).map_err(|_| {
        wrong(format!("\"{host}\" is not a host name or IP address that a certificate can have"))
    })
}

fn knows_no_tls(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    is_cut_short(error) || matches!(cause, Some(rustls::Error::InvalidMessage(_)))
}

/// What a server does that can't make sense of a handshake, and says nothing.
fn is_cut_short(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

/// Reads what the client still sends: closed earlier, the connection would be reset, and the client might never read why.
async fn hear_out(mut stream: BufReader<TcpStream>) -> io::Result<()> {
    stream.shutdown().await?;
    let mut rest = [0; 4096];
    while stream.read(&mut rest).await? != 0 {}
    Ok(())
}
