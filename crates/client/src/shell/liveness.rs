//! Fast failure detection for stores that stop responding, for example after a power loss or a
//! network partition.
//!
//! An unresponsive host does not refuse connections, so a connection attempt blocks until the
//! connect timeout. During that time the caller could be trying another peer. Callers therefore
//! wait only as long as a healthy store needs to accept a connection. The attempt then continues in
//! the background, and other callers fail immediately until the attempt finishes.
//!
//! Established connections rely on TCP keepalive and the TCP user timeout, because the kernel
//! acknowledges packets even when the client or the store is busy. With application-level pings, a
//! busy client could mistake a delayed response for a dead store.

use std::{io, sync::Arc, time::Duration};

use socket2::{SockRef, TcpKeepalive};
use tls::Stream;
use tokio::time::{Instant, timeout};
use types::sync::Mutex;

/// How long a caller initially waits for a connection. Connecting takes about a millisecond within
/// a data centre, and up to half a second across the world.
const INITIAL_WAIT: Duration = Duration::from_millis(500);

/// The idle time before the first TCP keepalive probe, and the interval between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long sent data may remain unacknowledged before the connection is closed. A new leader is
/// elected within two seconds, so there is no point in waiting much longer.
const USER_TIMEOUT: Duration = Duration::from_secs(3);

/// Configures the socket to close when the remote host stops acknowledging packets.
pub(super) fn enable_keepalive(stream: &Stream) {
    let socket = SockRef::from(stream.socket());
    let probes =
        TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL).with_interval(KEEPALIVE_INTERVAL);
    // Ignore errors. If these options are unsupported, the system's default TCP timeouts apply.
    let _ = socket.set_tcp_keepalive(&probes);
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(USER_TIMEOUT));
    #[cfg(not(target_os = "linux"))]
    let _ = USER_TIMEOUT;
}

/// Tracks how quickly a store accepts connections. Shared by all connections to the store.
#[derive(Debug)]
pub(super) struct Liveness {
    min_wait: Duration,
    /// How long a caller waits for a connection. `None` while a slow attempt continues in the
    /// background.
    wait_limit: Mutex<Option<Duration>>,
}

impl Default for Liveness {
    fn default() -> Liveness {
        Liveness::with_min_wait(INITIAL_WAIT)
    }
}

impl Liveness {
    fn with_min_wait(min_wait: Duration) -> Liveness {
        Liveness { min_wait, wait_limit: Mutex::new(Some(min_wait)) }
    }

    /// Awaits `connecting` for up to the current wait limit. A slower attempt continues in the
    /// background for up to `connect_timeout`.
    ///
    /// # Errors
    /// Returns `TimedOut` if the wait limit expires or an earlier attempt is still pending. Returns
    /// the connection error if the attempt fails within the wait limit.
    pub(super) async fn dial<T: Send + 'static>(
        self: Arc<Self>,
        connect_timeout: Duration,
        connecting: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let timed_out = || io::ErrorKind::TimedOut.into();
        let Some(wait_limit) = *self.wait_limit.lock() else { return Err(timed_out()) };
        let started = Instant::now();
        let mut connecting = Box::pin(timeout(connect_timeout, connecting));
        if let Ok(result) = timeout(wait_limit, &mut connecting).await {
            self.record_attempt(matches!(result, Ok(Ok(_))), started);
            return result.unwrap_or_else(|_| Err(timed_out()));
        }
        *self.wait_limit.lock() = None;
        tokio::spawn(async move {
            let is_connected = matches!(connecting.await, Ok(Ok(_)));
            self.record_attempt(is_connected, started);
        });
        Err(timed_out())
    }

    /// Updates the wait limit after a connection attempt. After a success, the limit is twice the
    /// time that the attempt took, to allow for distant stores. The limit is never less than
    /// `min_wait`.
    fn record_attempt(&self, is_connected: bool, started: Instant) {
        let wait_limit = if is_connected { started.elapsed() * 2 } else { Duration::ZERO };
        *self.wait_limit.lock() = Some(wait_limit.max(self.min_wait));
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use testkit::eventually;
    use tokio::sync::oneshot;

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    /// Waits for the background connection attempt to finish.
    async fn wait_for_attempt(liveness: &Liveness) {
        let wait_limit = async || *liveness.wait_limit.lock();
        eventually("the attempt finishes", wait_limit, Option::is_some).await;
    }

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn keepalive_and_user_timeout_are_set() {
        use tokio::net::{TcpListener, TcpStream};

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let stream = Stream::Plain(stream);
        enable_keepalive(&stream);
        let socket = SockRef::from(stream.socket());
        let probed =
            (socket.tcp_keepalive_time().unwrap(), socket.tcp_keepalive_interval().unwrap());
        assert_eq!(
            (socket.keepalive().unwrap(), probed),
            (true, (KEEPALIVE_INTERVAL, KEEPALIVE_INTERVAL))
        );
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(USER_TIMEOUT));
    }

    #[tokio::test]
    async fn callers_fail_fast_while_attempt_is_pending() {
        let liveness = Arc::new(Liveness::with_min_wait(Duration::from_millis(1)));
        let (tx, rx) = oneshot::channel::<()>();
        let connecting = async move { rx.await.map_err(io::Error::other) };
        let first = liveness.clone().dial(LONG, connecting).await;
        assert_eq!(first.unwrap_err().kind(), io::ErrorKind::TimedOut);
        for _ in 0..100 {
            let other = liveness.clone().dial(LONG, ready(Ok(()))).await;
            assert_eq!(
                other.unwrap_err().kind(),
                io::ErrorKind::TimedOut,
                "must fail fast while an attempt is pending"
            );
        }

        tx.send(()).unwrap();
        wait_for_attempt(&liveness).await;
        assert!(
            liveness.clone().dial(LONG, ready(Ok(()))).await.is_ok(),
            "must connect once the store has recovered"
        );
    }

    #[tokio::test]
    async fn store_is_redialled_after_connect_timeout() {
        let liveness = Arc::new(Liveness::with_min_wait(Duration::from_millis(1)));
        let connect_timeout = Duration::from_millis(20);
        liveness.clone().dial(connect_timeout, pending::<io::Result<()>>()).await.unwrap_err();
        wait_for_attempt(&liveness).await;
        assert!(liveness.clone().dial(LONG, ready(Ok(()))).await.is_ok());
    }

    #[tokio::test]
    async fn refused_connection_does_not_trigger_fail_fast() {
        let liveness = Arc::new(Liveness::default());
        let refused = || ready(Err::<(), _>(io::ErrorKind::ConnectionRefused.into()));
        for _ in 0..3 {
            let error = liveness.clone().dial(LONG, refused()).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        }
    }
}
