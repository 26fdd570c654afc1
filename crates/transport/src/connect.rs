//! The task that sends messages to one store.
//!
//! The task connects when there are messages to send, and sends until the connection fails. It then
//! drops the queued messages, tells the affected leaders that their followers are unreachable, and
//! reconnects with exponential backoff. An incoming stream from the remote store ends the backoff
//! early.
//!
//! The task looks the address up again only after a connection attempt fails or is rejected. It
//! therefore finds a store that has restarted at a new address. It also tolerates a scheduler
//! outage as long as the address is unchanged.
//!
//! A batch is built only when the connection is ready to send, and contains as many queued messages
//! as fit. Flow control therefore holds back at most one batch.

use std::{
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use client::dial::{Dialer, innermost};
use futures_util::{Stream, future::select};
use proto::internal::{MessageBatch, StreamHello, store_transport_client::StoreTransportClient};
use raftstore::StoreMessage;
use rpc::net::windows::connect_bulk;
use runtime::{Backoff, Rng};
use tls::Security;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code as GrpcCode, Status, transport::Channel};
use types::{Code, StoreId, limits};

use crate::{
    Addresses, Shared,
    counters::{Counter, Counters},
    link,
    outbox::Outbox,
    wire,
};

/// The connection to one store, which is re-established whenever it fails.
#[derive(Debug)]
pub(crate) struct Connection {
    shared: Arc<Shared>,
    addresses: Arc<dyn Addresses>,
    outbox: Arc<Outbox>,
    backoff: JitteredBackoff,
    /// The store's last known address.
    address: Option<String>,
    /// Whether the address must be resolved again before the next attempt.
    is_stale: bool,
    /// The last error that was logged, used to suppress duplicates.
    last_logged: Option<String>,
}

/// The reason that a connection ended.
#[derive(Debug)]
enum Disconnect {
    /// The connection could not be established.
    NotConnected(String),
    /// The stream failed or was closed after being connected for the given duration.
    Broken(Status, Duration),
}

impl Connection {
    pub(crate) fn new(
        shared: Arc<Shared>,
        addresses: Arc<dyn Addresses>,
        outbox: Arc<Outbox>,
        rng: Rng,
    ) -> Connection {
        Connection {
            shared,
            addresses,
            outbox,
            backoff: JitteredBackoff::new(rng),
            address: None,
            is_stale: false,
            last_logged: None,
        }
    }

    /// Sends messages until the transport stops.
    pub(crate) async fn run(mut self) {
        let shared = self.shared.clone();
        let outbox = self.outbox.clone();
        let stopped = pin!(shared.stopped());
        select(stopped, pin!(self.send_loop())).await;
        outbox.close(&shared.counters);
    }

    async fn send_loop(&mut self) {
        loop {
            self.outbox.open();
            self.outbox.wait().await;
            let disconnect = self.connect_and_send().await;

            self.outbox.close(&self.shared.counters);
            self.shared.counters.add(Counter::Disconnects, 1);
            self.on_disconnect(&disconnect);
            self.report_unreachable();

            let alive = pin!(self.outbox.wait_until_alive());
            select(alive, pin!(sleep(self.backoff.next()))).await;
            self.report_unreachable();
        }
    }

    /// Handles a disconnect. Depending on its cause, adjusts the backoff and marks the address as
    /// stale. Logs the error unless it equals the last logged error.
    fn on_disconnect(&mut self, disconnect: &Disconnect) {
        let problem = match disconnect {
            Disconnect::NotConnected(problem) => {
                self.is_stale = true;
                problem.clone()
            }
            Disconnect::Broken(status, lasted) => {
                if is_rejection(status) {
                    self.is_stale = true;
                    self.backoff.set_to_max();
                } else if *lasted >= limits::TRANSPORT_RETRY_MAX {
                    self.backoff.reset();
                    self.last_logged = None;
                }
                format!("{}: {}", status.code(), status.message())
            }
        };

        if self.last_logged.as_ref() != Some(&problem) {
            let address = self.address.as_deref().unwrap_or("unknown");
            tracing::warn!(store = %self.outbox.store(), address, problem, "store disconnected or unreachable");
            self.last_logged = Some(problem);
        }
    }

    async fn connect_and_send(&mut self) -> Disconnect {
        if let Err(problem) = self.resolve().await {
            return Disconnect::NotConnected(problem);
        }

        // While the stream lasts, report peers as unreachable if a full queue drops their messages.
        tokio::select! {
            biased;
            sent = self.send() => sent.unwrap_or_else(Disconnect::NotConnected),
            never = self.report_unreachable_loop() => match never {},
        }
    }

    /// Sends messages until the stream ends. Returns an error if it cannot connect.
    async fn send(&self) -> Result<Disconnect, String> {
        let address = self.address.as_deref().unwrap_or_default();
        let security = self.addresses.security();
        let hello = self.shared.hello(self.outbox.store());
        let outbox = self.outbox.clone();
        let counters = self.shared.counters.clone();

        if let Some(stream) = link::open(address, &security, &hello).await? {
            let start = Instant::now();
            let Err(error) = link::Sender::run(stream, outbox, counters).await;
            return Ok(Disconnect::Broken(Status::unavailable(error.to_string()), start.elapsed()));
        }

        // The store is behind an HTTP proxy, or has rejected the link. In the second case, the gRPC
        // status gives the reason.
        let mut client = StoreTransportClient::new(dial(address, &security).await?);
        let start = Instant::now();
        let status = client.messages(Batches::new(outbox, counters, hello)).await.err();
        let status = status.unwrap_or_else(|| Status::unavailable("remote store stopped"));
        Ok(Disconnect::Broken(status, start.elapsed()))
    }

    /// Looks up the store's address, unless the known one is still good.
    async fn resolve(&mut self) -> Result<(), String> {
        if self.address.is_none() || self.is_stale {
            match self.addresses.address(self.outbox.store()).await {
                Ok(address) => self.address = Some(address),
                // The scheduler is unavailable, so try the last known address.
                Err(error) if is_scheduler_unavailable(error.code) && self.address.is_some() => {}
                Err(error) => return Err(error.to_string()),
            }
            self.is_stale = false;
        }
        Ok(())
    }

    async fn report_unreachable_loop(&self) -> std::convert::Infallible {
        loop {
            self.outbox.wait_for_unreachable().await;
            self.report_unreachable();
            sleep(limits::TRANSPORT_RETRY_MAX / 4).await;
        }
    }

    /// Tells the raftstore which remote peers have had messages dropped, so that their leaders
    /// treat them as unreachable.
    fn report_unreachable(&self) {
        let lost = self.outbox.take_unreachable();
        let Some(running) = self.shared.running() else { return };
        for (region, peer) in lost {
            running.inbox.unreachable(region, peer);
        }
    }
}

/// Opens a connection to the store at `address`.
///
/// # Errors
/// Returns a description of the failure if the address is invalid, or if connecting fails or times
/// out.
pub(crate) async fn dial(address: &str, security: &Security) -> Result<Channel, String> {
    let target = Dialer::to(address, limits::TRANSPORT_DIAL_TIMEOUT, security)
        .map_err(|error| error.to_string())?
        .with(|endpoint| {
            endpoint
                .http2_keep_alive_interval(limits::TRANSPORT_PING_INTERVAL)
                .keep_alive_timeout(limits::TRANSPORT_PING_INTERVAL)
        });
    match timeout(limits::TRANSPORT_DIAL_TIMEOUT, target.connect()).await {
        Ok(Ok(channel)) => Ok(channel),
        Ok(Err(error)) => Err(innermost(&error)),
        Err(_) => Err("connection attempt timed out".to_owned()),
    }
}

/// Returns true if `code` means that the scheduler could not be reached.
fn is_scheduler_unavailable(code: Code) -> bool {
    matches!(code, Code::SchedulerUnreachable | Code::TlsMismatch | Code::CertificateRefused)
}

/// Returns true if the receiver rejected the stream, because the receiver is not the intended store
/// or is incompatible with this store.
fn is_rejection(status: &Status) -> bool {
    matches!(status.code(), GrpcCode::FailedPrecondition | GrpcCode::Unimplemented)
}

/// The request stream of one connection. Each batch is built when the connection polls for it.
struct Batches {
    outbox: Arc<Outbox>,
    counters: Arc<Counters>,
    stream: u64,
    hello: Option<StreamHello>,
    /// A buffer that is reused between batches.
    messages: Vec<StoreMessage>,
}

impl Batches {
    fn new(outbox: Arc<Outbox>, counters: Arc<Counters>, hello: StreamHello) -> Batches {
        let stream = outbox.stream();
        Batches { outbox, counters, stream, hello: Some(hello), messages: Vec::new() }
    }
}

impl Stream for Batches {
    type Item = MessageBatch;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<MessageBatch>> {
        let this = &mut *self;
        if !ready!(this.outbox.poll_batch(this.stream, &mut this.messages, cx)) {
            return Poll::Ready(None);
        }
        let mut payload = Vec::new();
        wire::put_batch(&mut this.messages, &mut payload, &this.counters);
        let crc32c = crc32c::crc32c(&payload);
        Poll::Ready(Some(MessageBatch {
            hello: this.hello.take(),
            payload: payload.into(),
            crc32c,
        }))
    }
}

/// Bounded exponential backoff, with jitter so that stores do not all reconnect at once.
#[derive(Debug)]
struct JitteredBackoff {
    delays: Backoff,
    rng: Rng,
}

impl JitteredBackoff {
    fn new(rng: Rng) -> JitteredBackoff {
        let delays = Backoff::new(limits::TRANSPORT_RETRY_MIN, limits::TRANSPORT_RETRY_MAX);
        JitteredBackoff { delays, rng }
    }

    fn reset(&mut self) {
        self.delays = Backoff::new(limits::TRANSPORT_RETRY_MIN, limits::TRANSPORT_RETRY_MAX);
    }

    fn set_to_max(&mut self) {
        self.delays = Backoff::new(limits::TRANSPORT_RETRY_MAX, limits::TRANSPORT_RETRY_MAX);
    }

    fn next(&mut self) -> Duration {
        self.delays.next_delay().mul_f64(0.5 + self.rng.f64() / 2.0)
    }
}

/// Resolves a store's address through the scheduler, and opens a connection for about `bytes` bytes.
///
/// # Errors
/// Returns a description of the failure if the address cannot be resolved or connecting fails.
pub(crate) async fn dial_store(
    addresses: &dyn Addresses,
    store: StoreId,
    bytes: u64,
) -> Result<Channel, String> {
    let address = addresses.address(store).await.map_err(|error| error.to_string())?;
    let security = addresses.security();

    // A bulk connection takes one more round trip to open.
    if bytes > u64::from(limits::GRPC_REQUEST_WINDOW_BYTES)
        && let Some(channel) = connect_bulk(&address, &security).await
    {
        return Ok(channel);
    }
    dial(&address, &security).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_limit_with_jitter() {
        let mut backoff = JitteredBackoff::new(Rng::new(1));
        let waits: Vec<Duration> = (0..8).map(|_| backoff.next()).collect();
        for (number, wait) in waits.iter().enumerate() {
            let limit =
                (limits::TRANSPORT_RETRY_MIN * (1 << number)).min(limits::TRANSPORT_RETRY_MAX);
            assert!(limit / 2 <= *wait && *wait <= limit, "{waits:?}");
        }
        assert_ne!(waits[6], waits[7]);
        backoff.reset();
        assert!(backoff.next() <= limits::TRANSPORT_RETRY_MIN);
        backoff.set_to_max();
        assert!(backoff.next() >= limits::TRANSPORT_RETRY_MAX / 2);
    }
}
