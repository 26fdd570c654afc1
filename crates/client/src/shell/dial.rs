//! Address parsing, connection setup and short descriptions of transport errors.
//!
//! The client resends a failed write only if the store cannot have executed it. `failure` decides
//! which transport errors prove that.

mod socket;

use std::{error::Error as StdError, io, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use proto::health::{HealthCheckRequest, health_client::HealthClient};
use tls::{Protocol, Security, Stream};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{error::Elapsed, timeout},
};
use tonic::{
    Status,
    codegen::Service,
    metadata::MetadataValue,
    transport::{self, Channel, Endpoint, Uri},
};
use types::{
    Code, limits,
    parse::{AddressError, address},
};

use self::socket::Socket;
use super::liveness::{Liveness, enable_keepalive};
use crate::{Error, Result, request::Failure};

/// The gRPC metadata key that marks a rejection by a store that is waiting for its scheduler.
pub const STORE_WAITING_KEY: &str = "tinykv-store-waiting";

/// The gRPC metadata key that marks the status of a batched command which no store has read.
const UNREAD_KEY: &str = "tinykv-unread";

/// The keepalive ping interval and timeout for idle connections. If a server disappears without
/// closing the connection, for example on power loss, the client detects the failure after
/// `PING_INTERVAL + PING_TIMEOUT`.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// Extracts `host:port` from an address or URL given by the user or the scheduler.
///
/// # Errors
/// Returns an error if the address is invalid or requires TLS.
pub fn host_port(address: &str) -> Result<&str> {
    host_port_for(address, &Security::default())
}

/// Extracts `host:port` like [`host_port`], but also accepts `https` URLs if `security` has
/// certificates.
///
/// # Errors
/// Returns an error if the address is invalid, or if it requires TLS and `security` has no
/// certificates.
pub fn host_port_for<'a>(address: &'a str, security: &Security) -> Result<&'a str> {
    let invalid_address = || {
        let message = format!("invalid address \"{address}\": expected HOST:PORT");
        Error::refused(Code::InvalidRequest, message)
    };

    let found = if security.has_tls() {
        address::host_port_with_tls(address)
    } else {
        address::host_port(address)
    };
    match found {
        Ok(host_port) if host_port.ends_with(":0") => Err(invalid_address()),
        Ok(host_port) => Ok(host_port),
        Err(AddressError::Malformed(_)) => Err(invalid_address()),
        Err(AddressError::Tls(_)) => {
            let message = format!("{address} requires TLS, but no certificates are configured");
            Err(Error::refused(Code::TlsMismatch, message))
        }
    }
}

/// Returns a plaintext gRPC endpoint for `address`.
///
/// # Errors
/// Returns an error if the address is invalid or requires TLS.
pub fn endpoint(address: &str, connect_timeout: Duration) -> Result<Endpoint> {
    Ok(base_endpoint(address, host_port(address)?)?.connect_timeout(connect_timeout))
}

fn base_endpoint(address: &str, host_port: &str) -> Result<Endpoint> {
    let endpoint = Endpoint::from_shared(format!("http://{host_port}")).map_err(|error| {
        Error::refused(
            Code::InvalidRequest,
            format!("invalid address \"{address}\": {}", innermost(&error)),
        )
    })?;
    Ok(endpoint
        .tcp_nodelay(true)
        .tcp_keepalive(Some(PING_INTERVAL))
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(limits::GRPC_WINDOW_BYTES)
        .initial_connection_window_size(limits::GRPC_WINDOW_BYTES))
}

/// Opens gRPC connections to one address, in plaintext or over TLS.
#[derive(Clone, Debug)]
pub struct Dialer {
    endpoint: Endpoint,
    host_port: String,
    security: Security,
    connect_timeout: Duration,
    /// The store's failure detector, or `None` if the server is not a store. The detector makes
    /// connection attempts fail fast, so that the client can try another peer.
    liveness: Option<Arc<Liveness>>,
    preface: &'static [u8],
}

impl Dialer {
    /// Creates a dialer for `address` with the given connect timeout. The dialer uses TLS if
    /// `security` has certificates.
    ///
    /// # Errors
    /// Returns an error if the address is invalid, or if the address requires TLS and `security`
    /// has no certificates.
    pub fn to(address: &str, connect_timeout: Duration, security: &Security) -> Result<Dialer> {
        let host_port = host_port_for(address, security)?.to_owned();
        let mut endpoint = base_endpoint(address, &host_port)?;
        if security.has_tls()
            && let Ok(origin) = Uri::try_from(format!("https://{host_port}"))
        {
            endpoint = endpoint.origin(origin);
        }
        Ok(Dialer {
            endpoint,
            host_port,
            security: security.clone(),
            connect_timeout,
            liveness: None,
            preface: &[],
        })
    }

    /// Creates a dialer for a client's connections to a store. Connecting fails fast if the store
    /// is unresponsive, so that the client can try another peer.
    ///
    /// # Errors
    /// Returns the same errors as [`Dialer::to`].
    pub fn to_store(
        address: &str,
        connect_timeout: Duration,
        security: &Security,
    ) -> Result<Dialer> {
        Ok(Dialer {
            liveness: Some(Arc::default()),
            ..Dialer::to(address, connect_timeout, security)?
        })
    }

    /// Applies `change` to the endpoint settings, such as HTTP/2 options, and returns the modified
    /// dialer.
    pub fn with(self, change: impl FnOnce(Endpoint) -> Endpoint) -> Dialer {
        Dialer { endpoint: change(self.endpoint), ..self }
    }

    /// Sends `preface` before HTTP/2. Connecting fails unless the server echoes its first byte.
    #[doc(hidden)]
    pub fn with_preface(self, preface: &'static [u8]) -> Dialer {
        Dialer { preface, ..self }
    }

    /// Returns a channel that connects on first use and reconnects after a failure.
    pub fn connect_lazy(&self) -> Channel {
        self.endpoint.connect_with_connector_lazy(self.connector())
    }

    /// Connects immediately and returns the channel.
    ///
    /// # Errors
    /// Returns an error if the connection cannot be established.
    pub fn connect(&self) -> BoxFuture<'_, Result<Channel, transport::Error>> {
        // Without the box, each calling crate would compile its own HTTP/2 client.
        Box::pin(self.endpoint.connect_with_connector(self.connector()))
    }

    /// Returns a connector that enforces the connect timeout itself. With tonic's own timeout
    /// error, the caller could not tell that the request was never sent.
    fn connector(
        &self,
    ) -> impl Service<Uri, Response = TokioIo<Socket>, Error = io::Error, Future: Send>
    + Send
    + Clone
    + use<> {
        let Dialer { host_port, security, connect_timeout, liveness, preface, .. } = self.clone();
        tower::service_fn(move |uri: Uri| {
            let host_port = host_port.clone();
            let security = security.clone();
            let liveness = liveness.clone();
            async move {
                let connecting = async move {
                    let stream = if security.wraps_connections() {
                        security.connect(&host_port, Protocol::Grpc).await?
                    } else {
                        dial_plain(uri, connect_timeout).await?
                    };
                    send_preface(stream, preface).await
                };

                let Some(liveness) = liveness else {
                    let stream =
                        timeout(connect_timeout, connecting).await.map_err(timed_out)??;
                    return Ok::<_, io::Error>(TokioIo::new(Socket::new(stream)));
                };

                let stream = liveness.dial(connect_timeout, connecting).await?;
                enable_keepalive(&stream);
                let mut socket = Socket::new(stream);
                timeout(connect_timeout, socket.wait_for_server()).await.map_err(timed_out)??;
                Ok(TokioIo::new(socket))
            }
        })
    }
}

fn timed_out(_: Elapsed) -> io::Error {
    io::ErrorKind::TimedOut.into()
}

/// Opens a plaintext TCP connection as tonic does. If the host has several IP addresses, uses the
/// first address that accepts the connection.
async fn dial_plain(uri: Uri, connect_timeout: Duration) -> io::Result<Stream> {
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_keepalive(Some(PING_INTERVAL));
    connector.set_connect_timeout(Some(connect_timeout));
    match connector.call(uri).await {
        Ok(connected) => Ok(Stream::Plain(connected.into_inner())),
        Err(error) => Err(io::Error::other(error)),
    }
}

async fn send_preface(mut stream: Stream, preface: &'static [u8]) -> io::Result<Stream> {
    let Some(&first) = preface.first() else { return Ok(stream) };
    stream.write_all(preface).await?;
    stream.flush().await?;
    if stream.read_u8().await? != first {
        return Err(io::Error::other("the server does not accept the preface"));
    }
    Ok(stream)
}

/// Classifies a transport error by whether the server may have processed the request.
pub(super) fn failure(status: &Status) -> Failure {
    if sources(status).any(precedes_processing) {
        Failure::NotSent(reason(status))
    } else {
        Failure::NoAnswer(reason(status))
    }
}

/// Returns whether `error` can only occur before a server has seen the request.
fn precedes_processing(error: Cause<'_>) -> bool {
    if let Some(error) = error.downcast_ref::<h2::Error>() {
        // A stream fails with a GOAWAY only if its ID is above the last one that the server has
        // accepted. See RFC 9113, section 8.7.
        let is_refused = error.reason() == Some(h2::Reason::REFUSED_STREAM);
        return error.is_remote() && (error.is_go_away() || is_refused);
    }

    // Hyper cancels the requests that are still queued when their connection closes.
    error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled)
        || error.is::<tonic::ConnectError>()
}

/// Returns the status of a batched command that no store has read, because of `reason`.
pub(super) fn unread(reason: String) -> Status {
    let mut status = Status::unavailable(reason);
    status.metadata_mut().insert(UNREAD_KEY, MetadataValue::from_static("true"));
    status
}

/// Returns whether the status comes from [`unread`].
pub(super) fn is_unread(status: &Status) -> bool {
    status.metadata().contains_key(UNREAD_KEY)
}

/// Returns whether the status was generated locally by a connection failure, rather than sent by
/// the server.
pub(super) fn is_transport(status: &Status) -> bool {
    StdError::source(status).is_some()
}

/// Returns whether the status comes from a store that has not started, and has executed nothing.
pub(super) fn is_store_waiting(status: &Status) -> bool {
    status.metadata().contains_key(STORE_WAITING_KEY)
}

/// Sends a health check to test whether the server responds at all. Returns the error status from
/// the server, or `None` if the check succeeded.
///
/// # Errors
/// Returns the reason if the connection fails or there is no response within `time_limit`.
pub(super) fn health_check(
    channel: Channel,
    time_limit: Duration,
) -> BoxFuture<'static, Result<Option<Status>, String>> {
    Box::pin(async move {
        let mut health = HealthClient::new(channel);
        match timeout(time_limit, health.check(HealthCheckRequest::default())).await {
            Ok(Ok(_)) => Ok(None),
            Ok(Err(status)) if is_transport(&status) || is_store_waiting(&status) => {
                Err(reason(&status))
            }
            Ok(Err(status)) => Ok(Some(status)),
            Err(_) => Err("accepts connections but does not respond".to_owned()),
        }
    })
}

/// Returns a short description of why an RPC failed.
pub fn reason(status: &Status) -> String {
    for error in sources(status) {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            match error.kind() {
                io::ErrorKind::ConnectionRefused => return "connection refused".to_owned(),
                io::ErrorKind::TimedOut => return "timed out".to_owned(),
                io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => {
                    return "connection lost".to_owned();
                }
                _ => {}
            }
        }
        if error.is::<tonic::TimeoutExpired>() {
            return "timed out".to_owned();
        }
    }

    match sources(status).last() {
        Some(_) => {
            let last = innermost(status);
            // HTTP/1 and TLS servers respond with bytes that are not a valid HTTP/2 frame.
            if last.contains("frame") || last.contains("http2") {
                format!("not a gRPC server ({last})")
            } else {
                last
            }
        }
        None if status.message().is_empty() => format!("{:?}", status.code()),
        None => status.message().to_owned(),
    }
}

type Cause<'a> = &'a (dyn StdError + 'static);

/// Returns the chain of errors that caused a status, outermost first.
fn sources(status: &Status) -> impl Iterator<Item = Cause<'_>> {
    std::iter::successors(StdError::source(status), cause)
}

/// Returns the message of an error's root cause, such as "Connection refused" instead of "transport
/// error".
pub fn innermost(error: Cause<'_>) -> String {
    std::iter::successors(Some(error), cause).last().map_or_else(String::new, ToString::to_string)
}

fn cause<'a>(error: &Cause<'a>) -> Option<Cause<'a>> {
    (*error).source()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_valid_addresses_and_rejects_invalid_ones() {
        for (text, address) in [
            ("127.0.0.1:2379", "127.0.0.1:2379"),
            ("http://127.0.0.1:2379", "127.0.0.1:2379"),
            (" http://pd.local:2379/ ", "pd.local:2379"),
            ("[::1]:2379", "[::1]:2379"),
        ] {
            assert_eq!(host_port(text), Ok(address));
            assert!(endpoint(text, Duration::from_secs(1)).is_ok());
        }
        for invalid in ["", "localhost", "h:0", "ftp://h:1"] {
            assert_eq!(host_port(invalid).unwrap_err().code(), Code::InvalidRequest, "{invalid}");
        }
        assert_eq!(host_port("https://h:1").unwrap_err().code(), Code::TlsMismatch);
    }
}
