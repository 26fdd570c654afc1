//! Listening sockets and connections: HTTP/2 settings, graceful end, one task per connection. Who may come in is `net/acceptor.rs`.
//!
//! Services are plain tower services over hyper, so that the hot path of a store is a comparison of a path prefix and
//! a call, without a router in between.

use std::{convert::Infallible, io, net::SocketAddr, sync::Arc, time::Duration};

use config::StartError;
use futures_util::{Stream, StreamExt, stream::BoxStream};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto,
    service::TowerToHyperService,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::timeout,
};
use tonic::body::Body;
use tower::Service;
use types::limits;

use super::{
    acceptor::{Acceptor, Admitted, Arrival},
    handlers::{Handlers, WithHandlers},
};
use crate::admission::memory_quota::{Connection, Watched};

/// How long a connection in plain text lasts where that is not taken: enough to hear why. It ends, because a node that speaks both
/// may have taken a broken handshake for no TLS, and would stay with that.
const UNWANTED_LASTS: Duration = Duration::from_secs(1);

/// What a connection may speak.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// HTTP/2 alone: gRPC.
    Http2,
    /// HTTP/2 or HTTP/1.1, told apart by the first bytes.
    Any,
}

/// Opens a listening socket. Port 0 takes a free one.
pub async fn bind(addr: &str) -> io::Result<TcpListener> {
    // A name that does not resolve is like an address that the machine does not have: both may appear after a boot.
    let unresolved = |error: io::Error| match error.kind() {
        io::ErrorKind::InvalidInput => error,
        _ => io::Error::new(io::ErrorKind::AddrNotAvailable, error),
    };
    bind_first(tokio::net::lookup_host(addr).await.map_err(unresolved)?.collect())
}

/// Listens on the first address of a host name that this machine has. Other machines dial the same name, so loopback addresses
/// come last.
fn bind_first(mut addrs: Vec<SocketAddr>) -> io::Result<TcpListener> {
    addrs.sort_by_key(|addr| addr.ip().is_loopback());
    let mut last = None;
    for addr in addrs {
        match bind_one(addr) {
            Ok(listener) => return Ok(listener),
            // With the next address, two servers would share the name and the port.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidInput, "the address names no host")
    }))
}

fn bind_one(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket =
        socket2::Socket::new(socket2::Domain::for_address(addr), socket2::Type::STREAM, None)?;
    // A restart must not wait for the connections of its predecessor to time out.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    if addr.is_ipv6() && addr.ip().is_unspecified() {
        // `[::]` may advertise an IPv4 address, so it must accept IPv4 whatever the system's default is.
        socket.set_only_v6(false)?;
    }
    socket.bind(&addr.into())?;
    socket.listen(1024)?;
    TcpListener::from_std(socket.into())
}

/// Says when to stop: first gracefully, then at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// Serve.
    Running,
    /// Take no new connections and requests, finish those under way.
    Draining,
    /// Drop everything.
    Stopped,
}

/// Serves connections of `listener` until the phase is [`Phase::Stopped`], or all have ended while draining.
pub async fn serve<S>(listener: TcpListener, protocol: Protocol, service: S, entrance: Acceptor)
where
    S: Service<Request<Incoming>, Response = Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send + 'static,
{
    let mut phase = entrance.phase.clone();
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => {
                    // Small answers must not wait for more of them.
                    let _ = stream.set_nodelay(true);
                    let (service, entrance) = (service.clone(), entrance.clone());
                    let aside = entrance.aside.clone();
                    let connection = connection(stream, from, protocol, service, entrance);
                    connections.spawn(async move { aside.serve(connection).await });
                }
                // Out of file descriptors, usually: wait for some to come back instead of spinning.
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
            Some(_) = connections.join_next() => {}
            () = until(&mut phase, Phase::Draining) => break,
        }
    }
    drop(listener);
    loop {
        tokio::select! {
            ended = connections.join_next() => if ended.is_none() { return },
            () = until(&mut phase, Phase::Stopped) => return connections.shutdown().await,
        }
    }
}

async fn connection<S>(
    stream: TcpStream,
    from: SocketAddr,
    protocol: Protocol,
    service: S,
    entrance: Acceptor,
) where
    S: Service<Request<Incoming>, Response = Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send + 'static,
{
    let mut phase = entrance.phase.clone();
    let admitted = tokio::select! {
        admitted = entrance.admit(stream, from) => admitted,
        () = until(&mut phase, Phase::Draining) => None,
    };
    let Some((stream, arrival)) = admitted else { return };
    let is_unwanted = matches!(arrival, Arrival::Unwanted);
    let service = Admitted { service, arrival };
    let handlers = Handlers::default();
    let mut builder = auto::Builder::new(handlers.clone());
    if protocol == Protocol::Http2 {
        builder = builder.http2_only();
    }
    builder
        .http2()
        .timer(TokioTimer::new())
        .initial_stream_window_size(limits::GRPC_REQUEST_WINDOW_BYTES)
        .initial_connection_window_size(limits::GRPC_REQUESTS_WINDOW_BYTES)
        .max_header_list_size(limits::GRPC_HEADER_BYTES_MAX)
        .max_concurrent_streams(None)
        .max_pending_accept_reset_streams(limits::GRPC_RESETS_WAITING_MAX)
        .keep_alive_interval(Some(Duration::from_secs(20)))
        .keep_alive_timeout(Duration::from_secs(20));
    let answers = Connection::new();
    let stream = TokioIo::new(Watched { stream, connection: Arc::clone(&answers) });
    let connection = builder.serve_connection(stream, TowerToHyperService::new(service));
    let mut connection = WithHandlers::new(Box::pin(connection), handlers);
    let over = async {
        if is_unwanted {
            drop(timeout(UNWANTED_LASTS, until(&mut phase, Phase::Draining)).await)
        } else {
            until(&mut phase, Phase::Draining).await
        }
    };
    let served = answers.serve(async move {
        tokio::select! {
            served = &mut connection => served,
            () = over => {
                connection.connection().graceful_shutdown();
                connection.await
            }
        }
    });
    match served.await {
        Some(Ok(())) => {}
        // Clients go away in many ways; none of them is our error.
        Some(Err(error)) => tracing::debug!(%error, "connection ended"),
        None => {
            tracing::warn!(%from, "a client took no answers while others waited for their memory")
        }
    }
}

/// The messages of a client's stream, until the process drains. A stream that the client never ends (all do that:
/// BatchCommands, timestamps, heartbeats) would hold up the end of the process until its deadline.
pub fn while_running<S: Stream + Send + 'static>(
    messages: S,
    phase: &watch::Receiver<Phase>,
) -> BoxStream<'static, S::Item> {
    messages.take_until(until_draining(phase.clone())).boxed()
}

/// Returns when the process drains or stops.
pub async fn until_draining(mut phase: watch::Receiver<Phase>) {
    until(&mut phase, Phase::Draining).await;
}

async fn until(phase: &mut watch::Receiver<Phase>, wanted: Phase) {
    // An error means that whoever drives the phases is gone, which is the end as well.
    let _ = phase.wait_for(|phase| *phase >= wanted).await;
}

/// Opens a socket; none for an empty address. A machine that boots may get its address a moment after its programs have
/// started: that is waited for, though not for ever, since somebody may have mistyped it.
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
                    tracing::warn!(addr, %error, "waiting for an address that this machine does not have");
                }
                attempts += 1;
                tokio::time::sleep(PAUSE).await;
            }
            bound => return bound.map(Some).map_err(|error| StartError::bind(addr, &error)),
        }
    }
}

/// Where a socket listens, with the port that it got.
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
    async fn a_name_with_several_addresses_has_one_listener() {
        let addr = |text: &str| text.parse::<SocketAddr>().unwrap();
        // The machine has no address of the documentation range.
        let listener = bind_first(vec![addr("192.0.2.1:0"), addr("127.0.0.1:0")]).unwrap();
        let taken = listener.local_addr().unwrap();
        assert!(taken.ip().is_loopback());
        let second = bind_first(vec![taken, addr("[::1]:0")]).unwrap_err();
        assert_eq!(second.kind(), io::ErrorKind::AddrInUse);
    }
}
