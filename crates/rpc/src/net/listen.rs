//! Listens on sockets, serves each connection in its own task and shuts connections down
//! gracefully. See `net/acceptor.rs` for authentication.
//!
//! A port calls its mux directly from hyper, without a generic router. Dispatching a
//! request on a store costs only a comparison of the path prefix and a function call.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use config::StartError;
use futures_util::{
    Stream, StreamExt,
    future::{AbortHandle, Abortable, BoxFuture},
    stream::BoxStream,
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto,
};
use runtime::LogLimiter;
use tls::Stream as Socket;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::timeout,
};
use types::limits;

use super::{
    acceptor::{Acceptor, AuthorizingService, ConnectionKind},
    connections::{CONNECTIONS, Slot},
    handlers::{Handlers, WithHandlers},
    links,
    mux::Mux,
    windows::{BULK_PREFACE, BulkWindow},
};
use crate::{
    admission::memory_quota::{Connection, ProgressStream},
    auth::Revocation,
};

/// How long a rejected plaintext connection stays open. The timeout is long enough to deliver the
/// error.
///
/// The connection must be closed eventually. The client may be a node that fell back to plaintext
/// after a failed TLS handshake, and such a node retries TLS only when it reconnects.
const REJECTED_PLAINTEXT_TIMEOUT: Duration = Duration::from_secs(1);

/// The largest HTTP/2 frame that a client may send. Each frame costs both sides a system call, so
/// the default of 16 KiB slows down snapshots and large writes.
const FRAME_BYTES_MAX: u32 = limits::GRPC_REQUEST_WINDOW_BYTES / 2;

/// A stream on a port with HTTP queues no further chunk beyond this size. hyper's default is 400 KB.
const SEND_BUFFER_BYTES: usize = 16 << 10;

/// The HTTP versions that a port accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Only HTTP/2, for gRPC.
    Http2,
    /// HTTP/2 or HTTP/1.1, detected from the first bytes of the connection.
    Any,
}

/// Opens a listening socket. Port 0 selects a free port.
pub async fn bind(addr: &str) -> io::Result<TcpListener> {
    // Report a host name that does not resolve as `AddrNotAvailable`, so that callers retry it.
    // Both problems can be transient while the machine is booting.
    let unresolved = |error: io::Error| match error.kind() {
        io::ErrorKind::InvalidInput => error,
        _ => io::Error::new(io::ErrorKind::AddrNotAvailable, error),
    };
    bind_first(tokio::net::lookup_host(addr).await.map_err(unresolved)?.collect())
}

/// Listens on the first address in `addrs` that is available on this machine. `addrs` are the
/// addresses of one host name. Loopback addresses are tried last, because other machines cannot
/// reach them.
fn bind_first(mut addrs: Vec<SocketAddr>) -> io::Result<TcpListener> {
    addrs.sort_by_key(|addr| addr.ip().is_loopback());
    let mut last_error = None;
    for addr in addrs {
        match bind_one(addr) {
            Ok(listener) => return Ok(listener),
            // Do not try the next address. Two servers would then be listening under the same host
            // name and port.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            Err(error) => last_error = Some(error),
        }
    }
    Err(last_error.unwrap_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidInput, "the host name did not resolve to any address")
    }))
}

fn bind_one(addr: SocketAddr) -> io::Result<TcpListener> {
    let is_dual_stack = addr.is_ipv6() && addr.ip().is_unspecified();
    let domain = socket2::Domain::for_address(addr);
    let socket = match socket2::Socket::new(domain, socket2::Type::STREAM, None) {
        Err(error) if is_dual_stack => {
            tracing::info!(%addr, %error, "IPv6 is unavailable, listening only on IPv4");
            return bind_one((Ipv4Addr::UNSPECIFIED, addr.port()).into());
        }
        socket => socket?,
    };

    // Allow a restarted server to bind while old connections are still in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    if is_dual_stack {
        // A server on `[::]` may advertise an IPv4 address, so accept IPv4 regardless of the system
        // default.
        socket.set_only_v6(false)?;
    }
    socket.bind(&addr.into())?;
    socket.listen(1024)?;
    TcpListener::from_std(socket.into())
}

/// The lifecycle phase of a process. Shutdown goes through `Draining` and then `Stopped`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Serve requests normally.
    Running,
    /// Accept no new connections or requests, but finish in-flight requests.
    Draining,
    /// Close all connections immediately.
    Stopped,
}

/// Serves connections from `listener`. Returns when the phase reaches [`Phase::Stopped`], or when
/// all connections have closed while draining.
pub fn serve(
    listener: TcpListener,
    protocol: Protocol,
    mux: impl Mux,
    acceptor: Acceptor,
) -> BoxFuture<'static, ()> {
    serve_boxed(listener, protocol, Arc::new(mux), acceptor)
}

/// Boxes the server, because every crate that polls an unboxed future compiles its code again.
fn serve_boxed(
    listener: TcpListener,
    protocol: Protocol,
    mux: Arc<dyn Mux>,
    acceptor: Acceptor,
) -> BoxFuture<'static, ()> {
    Box::pin(accept(listener, protocol, mux, acceptor))
}

async fn accept(listener: TcpListener, protocol: Protocol, mux: Arc<dyn Mux>, acceptor: Acceptor) {
    let mut phase = acceptor.phase.clone();
    let mut connections = JoinSet::new();
    let started_at = tokio::time::Instant::now();
    let mut error_log = LogLimiter::new(1, Duration::from_secs(1));

    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => {
                    // Disable Nagle's algorithm, which would delay small responses.
                    if let Err(error) = stream.set_nodelay(true) {
                        tracing::debug!(%from, %error, "failed to set TCP_NODELAY");
                    }

                    let mux = Arc::clone(&mux);
                    let acceptor = acceptor.clone();
                    let pool = acceptor.large_request_pool.clone();
                    let (abort, eviction) = AbortHandle::new_pair();
                    let slot = CONNECTIONS.admit(from, abort);
                    let connection = connection(stream, from, protocol, mux, acceptor, slot);
                    let served = async move { pool.serve(connection).await };
                    connections.spawn(Abortable::new(served, eviction));

                    // Let an evicted connection close before the next one takes a descriptor.
                    tokio::task::yield_now().await;
                }
                // An accept error usually means that the process has run out of file descriptors.
                // Back off instead of spinning.
                Err(error) => {
                    if let Some(suppressed) = error_log.admit(started_at.elapsed()) {
                        let suppressed = (suppressed > 0).then_some(suppressed);
                        tracing::warn!(%error, suppressed, "failed to accept connection");
                    }
                    if runtime::fs::is_out_of_descriptors(&error) {
                        CONNECTIONS.evict_idle();
                    }
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
            Some(_) = connections.join_next() => {}
            () = wait_for_phase(&mut phase, Phase::Draining) => break,
        }
    }

    // Stop accepting, and let the open connections finish until the process stops.
    drop(listener);
    loop {
        tokio::select! {
            joined = connections.join_next() => if joined.is_none() { return },
            () = wait_for_phase(&mut phase, Phase::Stopped) => return connections.shutdown().await,
        }
    }
}

/// An authenticated connection whose protocol is known.
enum Opened<'a> {
    Http(BufReader<Socket>, ConnectionKind, Option<BulkWindow>),
    Link(BufReader<Socket>, &'a dyn links::LinkService, Revocation),
}

/// Authenticates a connection and detects its protocol. Returns `None` if it must be closed.
async fn open(acceptor: &Acceptor, stream: TcpStream, from: SocketAddr) -> Option<Opened<'_>> {
    let (stream, kind) = acceptor.admit(stream, from).await?;

    // The buffer holds only the first byte. All later reads bypass it.
    let mut stream = BufReader::with_capacity(1, stream);
    if acceptor.links.is_none() && acceptor.windows.is_none() {
        return Some(Opened::Http(stream, kind, None));
    }

    // An HTTP/2 client may wait for the server to speak first. HTTP also handles read errors.
    let first = timeout(limits::TRANSPORT_DIAL_TIMEOUT, stream.fill_buf()).await;
    let first = if let Ok(Ok(&[byte])) = first { Some(byte) } else { None };

    if let Some(windows) = &acceptor.windows
        && first == Some(BULK_PREFACE[0])
        && links::is_allowed(&kind)
    {
        let bulk =
            timeout(limits::HANDSHAKE_TIMEOUT, windows.accept_bulk(&mut stream)).await.ok()?;
        let bulk = bulk.inspect_err(|error| tracing::debug!(%from, %error, "bad bulk connection"));
        return Some(Opened::Http(stream, kind, bulk.ok()?));
    }
    let (Some(links), Some(links::FIRST_BYTE)) = (&acceptor.links, first) else {
        return Some(Opened::Http(stream, kind, None));
    };

    let revocation = kind.revocation();
    if !links::is_allowed(&kind) {
        return None;
    }
    let service = timeout(links::STARTUP_WAIT, links.wait()).await.ok()?;
    Some(Opened::Link(stream, &**service, revocation))
}

async fn connection(
    stream: TcpStream,
    from: SocketAddr,
    protocol: Protocol,
    mux: Arc<dyn Mux>,
    acceptor: Acceptor,
    slot: Arc<Slot>,
) {
    let mut phase = acceptor.phase.clone();
    let opened = tokio::select! {
        opened = open(&acceptor, stream, from) => opened,
        () = wait_for_phase(&mut phase, Phase::Draining) => None,
    };
    if matches!(opened, Some(Opened::Link(..))) {
        slot.mark_as_peer();
    }
    let (stream, kind, bulk) = match opened {
        Some(Opened::Http(stream, kind, bulk)) => (stream, kind, bulk),
        Some(Opened::Link(stream, service, revocation)) => tokio::select! {
            () = service.serve(stream) => return,
            () = revocation.wait() => return,
        },
        None => return,
    };
    let revocation = kind.revocation();
    let is_rejected = matches!(kind, ConnectionKind::RejectedPlaintext);
    let service = AuthorizingService { mux, kind, from, slot: Arc::clone(&slot) };

    let handlers = Handlers::new(slot);
    let mut builder = connection_builder(protocol, handlers.clone());
    if let Some(BulkWindow { bytes, .. }) = &bulk {
        builder.http2().initial_stream_window_size(*bytes).initial_connection_window_size(*bytes);
    } else if let Some(windows) = &acceptor.windows {
        builder.http2().initial_stream_window_size(windows.request_bytes);
    }

    let accounting = Connection::new(from);
    let stream = TokioIo::new(ProgressStream { stream, connection: Arc::clone(&accounting) });
    let connection = builder.serve_connection(stream, service);
    let mut connection = WithHandlers::new(Box::pin(connection), handlers);

    let shutdown = async {
        let draining = wait_for_phase(&mut phase, Phase::Draining);
        if is_rejected {
            // A rejected connection also shuts down when the timeout expires.
            let _ = timeout(REJECTED_PLAINTEXT_TIMEOUT, draining).await;
        } else {
            draining.await;
        }
    };
    let served = accounting.serve(async move {
        tokio::select! {
            served = &mut connection => served,
            () = revocation.wait() => {
                connection.connection().graceful_shutdown();
                tokio::select! {
                    served = connection => served,
                    () = Revocation::grace_period() => Ok(()),
                }
            }
            () = shutdown => {
                connection.connection().graceful_shutdown();
                connection.await
            }
        }
    });

    match served.await {
        Some(Ok(())) => {}
        // Log at debug level, because clients often disconnect abruptly and this is not a server
        // error.
        Some(Err(error)) => tracing::debug!(%error, "connection closed with error"),
        None => {
            tracing::warn!(%from, "closed connection to free response memory: client stopped reading responses")
        }
    }
}

/// Configures the protocols, flow control and keepalives of a connection.
fn connection_builder(protocol: Protocol, handlers: Handlers) -> auto::Builder<Handlers> {
    let mut builder = auto::Builder::new(handlers);
    if protocol == Protocol::Http2 {
        builder = builder.http2_only();
    } else {
        // A scheduler has thousands of watch streams, and no quota counts their small messages.
        builder.http2().max_send_buf_size(SEND_BUFFER_BYTES);
    }

    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(limits::GRPC_REQUEST_WINDOW_BYTES)
        .initial_connection_window_size(limits::GRPC_REQUESTS_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES_MAX)
        .max_header_list_size(limits::GRPC_HEADER_BYTES_MAX)
        .max_concurrent_streams(None)
        .max_pending_accept_reset_streams(limits::GRPC_RESETS_WAITING_MAX)
        .keep_alive_interval(Some(Duration::from_secs(20)))
        .keep_alive_timeout(Duration::from_secs(20));
    builder
}

/// Wraps a client's request stream so that the stream ends when the process starts draining.
/// Clients never close their BatchCommands, TSO or heartbeat streams, and an open stream would
/// delay shutdown until the shutdown timeout.
pub fn while_running<S: Stream + Send + 'static>(
    messages: S,
    phase: &watch::Receiver<Phase>,
) -> BoxStream<'static, S::Item> {
    messages.take_until(until_draining(phase.clone())).boxed()
}

/// Waits until the process is draining or stopped.
pub async fn until_draining(mut phase: watch::Receiver<Phase>) {
    wait_for_phase(&mut phase, Phase::Draining).await;
}

async fn wait_for_phase(phase: &mut watch::Receiver<Phase>, target: Phase) {
    // An error means that the phase sender was dropped, which also counts as shutdown.
    let _ = phase.wait_for(|phase| *phase >= target).await;
}

/// Opens a listening socket, or returns `None` if `addr` is empty. Retries if the address is not
/// available, because a booting machine may be assigned its IP address shortly after its services
/// start. The number of retries is limited, because the address may be mistyped.
pub async fn bind_when_available(addr: &str) -> Result<Option<TcpListener>, StartError> {
    const ATTEMPTS_MAX: u32 = 60;
    const PAUSE: Duration = Duration::from_millis(500);

    if addr.is_empty() {
        return Ok(None);
    }

    let mut attempts = 1;
    loop {
        match bind(addr).await {
            Err(error)
                if error.kind() == io::ErrorKind::AddrNotAvailable && attempts < ATTEMPTS_MAX =>
            {
                if attempts == 1 {
                    tracing::warn!(addr, %error, "listen address is not available on this machine, retrying");
                }
                attempts += 1;
                tokio::time::sleep(PAUSE).await;
            }
            bound => return bound.map(Some).map_err(|error| StartError::bind(addr, &error)),
        }
    }
}

/// Returns the local address of a listener, including the port that the OS assigned.
pub fn local_addr(listener: Option<&TcpListener>) -> Result<Option<SocketAddr>, StartError> {
    listener
        .map(TcpListener::local_addr)
        .transpose()
        .map_err(|error| StartError::bind("a new socket", &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn binds_first_available_address_unless_in_use() {
        let addr = |text: &str| text.parse::<SocketAddr>().unwrap();
        // 192.0.2.1 is reserved for documentation, so it is never a local address.
        let listener = bind_first(vec![addr("192.0.2.1:0"), addr("127.0.0.1:0")]).unwrap();
        let taken = listener.local_addr().unwrap();
        assert!(taken.ip().is_loopback());
        let second = bind_first(vec![taken, addr("[::1]:0")]).unwrap_err();
        assert_eq!(second.kind(), io::ErrorKind::AddrInUse);
    }
}
