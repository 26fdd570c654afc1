//! Opens and accepts connections according to a process's TLS settings.

use std::{io, pin::Pin, sync::Arc, time::Duration};

use rustls::pki_types::{ServerName, UnixTime};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use types::parse::Address;

use crate::{
    Encrypted, Error, Files, Firewall, Identity, Kind, PeerCheck, Report, Stream, Watched,
    defect::Defect,
    error::{closed_during_handshake, explain},
    files::{Configs, HTTP_2},
    node::Node,
    stream::read_ahead,
};

/// The first byte of every TLS connection, which is the content type of a handshake record. An HTTP
/// request starts with a letter instead.
const HANDSHAKE: u8 = 22;

/// How long to keep a connection open after a failed handshake, so that the client can read the TLS
/// alert.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// A process's transport security: plaintext (the default), TLS, or both while a cluster migrates
/// to TLS. Clones share the same certificates.
#[derive(Clone, Debug, Default)]
pub struct Security {
    certificates: Option<Arc<Watched<Configs>>>,
    /// The state of a store or scheduler, or `None` if the process is a client.
    node: Option<Arc<Node>>,
    allows_plaintext: bool,
    /// Set only for a node of a test cluster.
    firewall: Option<Firewall>,
}

/// The application protocol of a connection. It determines which protocols are offered through
/// ALPN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// gRPC over HTTP/2.
    Grpc,
    /// HTTP/1.
    Http,
}

impl Security {
    /// Loads the certificates in `files` and requires TLS for all connections.
    ///
    /// # Errors
    /// Fails if a file is missing or malformed, or if the key does not match the certificate.
    pub fn open(files: Files) -> Result<Security, Error> {
        Security::open_as(files, None)
    }

    /// Like [`Security::open`], but for a store or scheduler. If `peers` is given, every server
    /// that this node connects to must have the role `peer`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Security::open`].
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
        Ok(Security { certificates: Some(Arc::new(certificates)), node, ..Security::default() })
    }

    /// Declares `address` (`HOST:PORT`) as an advertised address of this node. A certificate that
    /// does not cover the host is reported as a defect, and is not accepted on reload. Does nothing
    /// for a client.
    pub fn advertise(&self, address: &str) {
        if let (Some(node), Ok(host)) = (&self.node, host(address)) {
            node.add_host(host);
        }
    }

    /// Returns a report on the certificates in use, after reloading any changed files. Returns
    /// `None` if TLS is disabled.
    pub fn report(&self) -> Option<Report> {
        let configs = self.certificates.as_ref()?.current();
        let node = self.node.as_deref();
        let now = UnixTime::now();

        let mut certificates = configs.expiries.clone();
        let local_certificate =
            certificates.iter_mut().find(|certificate| certificate.kind == Kind::Node);
        match (node, local_certificate) {
            (Some(node), Some(local_certificate)) => {
                let mut clients = node.clients(Duration::from_secs(now.as_secs()));
                clients.retain(|client| client.name != local_certificate.name);
                certificates.extend(clients);
            }
            (None, Some(local_certificate)) => local_certificate.kind = Kind::Client,
            (_, None) => {}
        }
        certificates.sort_unstable();

        // The certificate list already shows expiry.
        let defects = configs.defects(node, now).into_iter();
        let defects =
            defects.filter(|defect| !matches!(defect, Defect::Expired(_) | Defect::CaExpired(_)));

        Some(Report {
            enforces_roles: node
                .zip(configs.identity())
                .is_some_and(|(node, own)| node.restricts(&own)),
            certificates,
            defects: defects.map(|defect| format!("certificate {defect}")).collect(),
        })
    }

    /// Returns the identity in this process's certificate, or `None` if it has no certificate.
    pub fn identity(&self) -> Option<Identity> {
        self.certificates.as_ref()?.current().identity()
    }

    /// Additionally allows plaintext, both for incoming connections and as a fallback for servers
    /// that do not use TLS yet.
    pub fn or_plain(self) -> Security {
        Security { allows_plaintext: true, ..self }
    }

    /// Passes every connection that [`Security::connect`] opens through `firewall`.
    #[doc(hidden)]
    pub fn behind(self, firewall: Firewall) -> Security {
        Security { firewall: Some(firewall), ..self }
    }

    /// Returns whether connections must be opened with [`Security::connect`], because a plain TCP
    /// connection would bypass TLS or the firewall.
    #[doc(hidden)]
    pub fn wraps_connections(&self) -> bool {
        self.has_tls() || self.firewall.is_some()
    }

    /// Returns whether TLS is configured.
    pub fn has_tls(&self) -> bool {
        self.certificates.is_some()
    }

    /// Returns whether plaintext connections are allowed.
    pub fn allows_plaintext(&self) -> bool {
        self.allows_plaintext || !self.has_tls()
    }

    /// Connects to `address` (`HOST:PORT`). With TLS, the server's certificate must be valid for
    /// that host. If this process is a node, the certificate must also pass its [`PeerCheck`].
    ///
    /// # Errors
    /// Fails if the server is unreachable, the handshake fails, or the server's certificate is
    /// rejected.
    pub async fn connect(&self, address: &str, protocol: Protocol) -> io::Result<Stream> {
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let Some((firewall, port)) = self.firewall.as_ref().zip(port) else {
            return self.connect_unfiltered(address, protocol).await;
        };
        firewall.clone().unblocked(port).await;
        Ok(firewall.filter(self.connect_unfiltered(address, protocol).await?, port))
    }

    /// Returns a boxed future, so that the handshake is not compiled again in each calling crate.
    fn connect_unfiltered<'a>(
        &'a self,
        address: &'a str,
        protocol: Protocol,
    ) -> Pin<Box<dyn Future<Output = io::Result<Stream>> + Send + Sync + 'a>> {
        Box::pin(self.dial_and_handshake(address, protocol))
    }

    async fn dial_and_handshake(&self, address: &str, protocol: Protocol) -> io::Result<Stream> {
        let stream = dial(address).await?;
        let Some(certificates) = &self.certificates else { return Ok(Stream::Plain(stream)) };

        let configs = certificates.current();
        let connector = TlsConnector::from(Arc::clone(&configs.client));
        let protocols = match protocol {
            Protocol::Grpc => vec![HTTP_2.to_vec()],
            Protocol::Http => Vec::new(),
        };
        let connector = connector.with_alpn(protocols);

        let connected = connector.connect(host(address)?, read_ahead(stream)).await;
        match connected {
            Ok(stream) => {
                let mut stream = Encrypted::new(TlsStream::Client(stream), configs);
                if let Some(node) = &self.node {
                    stream.require_peer(Arc::clone(node))?;
                }
                Ok(Stream::Tls(Box::new(stream)))
            }
            Err(error) if self.allows_plaintext && is_plaintext_server(&error) => {
                dial(address).await.map(Stream::Plain)
            }
            Err(error) if is_disconnect(&error) => Err(closed_during_handshake()),
            Err(error) => Err(explain(error, &configs)),
        }
    }

    /// Accepts a connection, and detects from the first byte whether the client uses TLS. A
    /// plaintext connection is returned even if plaintext is not allowed. The caller must check
    /// [`Security::allows_plaintext`], and can then reject the client with an error in the
    /// application protocol.
    ///
    /// # Errors
    /// Fails if the client disconnects or the handshake fails, for example on an untrusted or
    /// expired certificate. The client is sent a TLS alert with the reason.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<Stream> {
        let Some(certificates) = &self.certificates else { return Ok(Stream::Plain(stream)) };

        // The first byte distinguishes a TLS handshake from plaintext.
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let configs = certificates.current();
        let Some(config) = configs.server.clone().filter(|_| first == [HANDSHAKE]) else {
            return Ok(Stream::Plain(stream));
        };

        match TlsAcceptor::from(config).accept(read_ahead(stream)).into_fallible().await {
            Ok(stream) => {
                let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                if let (Some(node), Some(leaf)) = (&self.node, leaf) {
                    node.record_client(leaf, Duration::from_secs(UnixTime::now().as_secs()));
                }
                Ok(Stream::Tls(Box::new(Encrypted::new(TlsStream::Server(stream), configs))))
            }
            Err((error, stream)) => {
                // Give the client time to read the TLS alert. The handshake error is the one to
                // report.
                let _ = timeout(LINGER_TIMEOUT, drain(stream)).await;
                Err(explain(error, &configs))
            }
        }
    }
}

/// Resolves `address` and connects to the resulting IP addresses with staggered attempts. Returns
/// the first connection that succeeds.
async fn dial(address: &str) -> io::Result<TcpStream> {
    /// The delay before the next IP address is tried in parallel. Without parallel attempts, an
    /// address that drops packets would consume the caller's whole timeout.
    const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

    let mut addresses = tokio::net::lookup_host(address).await?;
    let mut attempts = tokio::task::JoinSet::new();
    let mut failure =
        io::Error::new(io::ErrorKind::NotFound, "host name did not resolve to any address");

    let stream = loop {
        if let Some(address) = addresses.next() {
            attempts.spawn(TcpStream::connect(address));
        }
        match timeout(ATTEMPT_DELAY, attempts.join_next()).await {
            Ok(Some(attempt)) => match attempt? {
                Ok(stream) => break stream,
                Err(error) => failure = error,
            },
            Ok(None) => return Err(failure),
            // The attempts are still pending, so start the next one alongside them.
            Err(_elapsed) => {}
        }
    };

    // Disable Nagle's algorithm, so that small requests are sent immediately. The connection is
    // usable even if this fails.
    let _ = stream.set_nodelay(true);
    Ok(stream)
}

/// Returns the server name in `address`. The server's certificate must be valid for this name.
fn host(address: &str) -> io::Result<ServerName<'static>> {
    let invalid = |message: String| io::Error::new(io::ErrorKind::InvalidInput, message);
    let address: Address =
        address.parse().map_err(|error| invalid(format!("{address} {error}")))?;
    // Strip the IPv6 zone and the trailing dot of a fully qualified name, since certificates
    // contain neither.
    let host = address.host.split('%').next().unwrap_or_default().trim_end_matches('.');
    ServerName::try_from(host.to_owned()).map_err(|_| {
        invalid(format!("\"{host}\" is not a valid host name or IP address for TLS verification"))
    })
}

fn is_plaintext_server(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    is_disconnect(error) || matches!(cause, Some(rustls::Error::InvalidMessage(_)))
}

/// Returns whether the peer closed the connection. A plaintext server typically does this when it
/// receives a TLS handshake.
fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}

/// Shuts down the write half and discards the remaining input. Closing with unread data would reset
/// the connection, and the client might never see the TLS alert.
async fn drain(mut stream: BufReader<TcpStream>) -> io::Result<()> {
    stream.shutdown().await?;
    let mut rest = [0; 4096];
    while stream.read(&mut rest).await? != 0 {}
    Ok(())
}
