//! The HTTP/2 flow control windows of a port. A stream carries at most one window per round trip.
//!
//! The request window is small, because every waiting request may buffer that much. A node that
//! sends a snapshot asks for a larger window by opening a *bulk connection*. That connection starts
//! with a preface, because hyper fixes the window before it has seen a request.

use std::{sync::Arc, time::Duration};

use client::dial::{Dialer, innermost};
use config::Config;
use tls::{Security, Stream};
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt, BufReader},
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tonic::transport::Channel;
use types::limits;

/// The start of a bulk connection. It is as long as the preface of HTTP/2 and ends with an empty
/// line, so that other servers reject it without waiting for more.
pub(super) const BULK_PREFACE: &[u8; 24] = b"\xf6tinykv bulk gRPC v1\r\n\r\n";

/// A ping may queue behind a whole window, which takes 8 s at the minimum snapshot rate.
const BULK_PING_TIMEOUT: Duration = Duration::from_secs(10);

/// The window sizes of a port.
#[derive(Clone, Debug)]
pub struct Windows {
    /// The stream window of an ordinary connection.
    pub request_bytes: u32,
    bulk_bytes: u32,
    bulk_permits: Arc<Semaphore>,
}

/// The large window of a bulk connection, which all of its streams share.
pub(super) struct BulkWindow {
    pub(super) bytes: u32,
    _permit: OwnedSemaphorePermit,
}

impl Windows {
    /// Sizes the windows. The large ones together stay within their share of the memory limit.
    pub fn new(config: &Config) -> Windows {
        let min = u64::from(limits::GRPC_REQUEST_WINDOW_BYTES);
        let clamp = |bytes: u64| bytes.clamp(min, limits::GRPC_BULK_WINDOW_BYTES_MAX) as u32;
        Windows {
            request_bytes: clamp(config.server.grpc_stream_initial_window_size.0),
            bulk_bytes: clamp(
                config.memory.snapshot_windows().0 / limits::GRPC_BULK_WINDOWS_MAX as u64,
            ),
            bulk_permits: Arc::new(Semaphore::new(limits::GRPC_BULK_WINDOWS_MAX)),
        }
    }

    /// Reads and acknowledges the preface. Returns `None` if all large windows are in use.
    pub(super) async fn accept_bulk(
        &self,
        stream: &mut BufReader<Stream>,
    ) -> io::Result<Option<BulkWindow>> {
        let mut preface = [0; BULK_PREFACE.len()];
        stream.read_exact(&mut preface).await?;
        if preface != *BULK_PREFACE {
            return Err(io::Error::other("invalid preface"));
        }
        stream.write_u8(preface[0]).await?;
        stream.flush().await?;

        let permit = Arc::clone(&self.bulk_permits).try_acquire_owned().ok();
        Ok(permit.map(|permit| BulkWindow { bytes: self.bulk_bytes, _permit: permit }))
    }
}

/// Opens a bulk connection. An HTTP proxy rejects it. After any failure, the caller should open an
/// ordinary connection, which also gives the better error.
pub async fn connect_bulk(address: &str, security: &Security) -> Option<Channel> {
    let dialer = Dialer::to(address, limits::TRANSPORT_DIAL_TIMEOUT, security).ok()?;
    let dialer = dialer.with_preface(BULK_PREFACE).with(|endpoint| {
        endpoint
            .http2_keep_alive_interval(limits::TRANSPORT_PING_INTERVAL)
            .keep_alive_timeout(BULK_PING_TIMEOUT)
    });
    let connected = dialer.connect().await.map_err(|error| innermost(&error));
    connected.inspect_err(|error| tracing::debug!(address, %error, "no bulk connection")).ok()
}
