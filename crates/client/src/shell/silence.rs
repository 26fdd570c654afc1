//! Fast failure detection for stores that stop responding, for example after a power loss or a
//! network partition.
//!
//! A connection attempt to such a store is not refused, so it blocks until the connect timeout,
//! although the caller could try another peer. Callers therefore wait only as long as a healthy
//! store needs to accept. The attempt continues in the background, and other callers fail
//! immediately until it finishes.
//!
//! Established connections rely on TCP keepalive and the TCP user timeout. The kernel acknowledges
//! packets however busy either process is, whereas a busy client could mistake a delayed
//! application-level ping for a dead store.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use socket2::{SockRef, TcpKeepalive};
use tls::Stream;
use tokio::time::{Instant, timeout};

/// How long a caller initially waits for a connection. Connecting takes about a millisecond within
/// a data centre, and up to half a second across the world.
const PROMPT: Duration = Duration::from_millis(500);

/// The idle time before the first TCP keepalive probe, and the interval between probes.
const PROBED_AFTER: Duration = Duration::from_secs(1);

/// How long sent data may remain unacknowledged before the connection is closed. A new leader is
/// elected within two seconds, so there is no point in waiting much longer.
const GONE_AFTER: Duration = Duration::from_secs(3);

/// Configures the socket to close when the remote host stops acknowledging packets.
pub(super) fn end_when_silent(stream: &Stream) {
    let socket = SockRef::from(stream.socket());
    let probes = TcpKeepalive::new().with_time(PROBED_AFTER).with_interval(PROBED_AFTER);
    // Ignore errors. If these options are unsupported, the system's default TCP timeouts apply.
    let _ = socket.set_tcp_keepalive(&probes);
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(GONE_AFTER));
    #[cfg(not(target_os = "linux"))]
    let _ = GONE_AFTER;
}

/// Tracks how quickly a store accepts connections. Shared by all connections to the store.
#[derive(Debug)]
pub(super) struct Silence {
    prompt: Duration,
    /// How long a caller waits for a connection. `None` while a slow attempt continues in the
    /// background.
    patience: Mutex<Option<Duration>>,
}

impl Default for Silence {
    fn default() -> Silence {
        Silence::broken_by(PROMPT)
    }
}

impl Silence {
    fn broken_by(prompt: Duration) -> Silence {
        Silence { prompt, patience: Mutex::new(Some(prompt)) }
    }

    fn patience(&self) -> MutexGuard<'_, Option<Duration>> {
        self.patience.lock().expect("liveness mutex poisoned")
    }

    /// Awaits `connecting` for up to the current wait limit. A slower attempt continues in the
    /// background for up to `connect_timeout`.
    ///
    /// # Errors
    /// Returns `TimedOut` if the wait limit expires or an earlier attempt is still pending.
    /// Otherwise returns the attempt's own error.
    pub(super) async fn dial<T: Send + 'static>(
        self: Arc<Self>,
        within: Duration,
        dialled: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> io::Result<T> {
        let late = || io::ErrorKind::TimedOut.into();
        let Some(patience) = *self.patience() else { return Err(late()) };
        let began = Instant::now();
        let mut dialled = Box::pin(timeout(within, dialled));
        if let Ok(done) = timeout(patience, &mut dialled).await {
            self.learn(matches!(done, Ok(Ok(_))), began);
            return done.unwrap_or_else(|_| Err(late()));
        }
        *self.patience() = None;
        tokio::spawn(async move {
            let is_there = matches!(dialled.await, Ok(Ok(_)));
            self.learn(is_there, began);
        });
        Err(late())
    }

    /// Updates the wait limit after a connection attempt. A success sets it to twice the time
    /// taken, to allow for distant stores.
    fn learn(&self, is_there: bool, began: Instant) {
        let patience = if is_there { began.elapsed() * 2 } else { Duration::ZERO };
        *self.patience() = Some(patience.max(self.prompt));
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::{
        net::{TcpListener, TcpStream},
        sync::oneshot,
    };

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    /// Waits for the background connection attempt to finish.
    async fn until_over(silence: &Silence) {
        while silence.patience().is_none() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn the_system_ends_a_connection_whose_other_end_is_gone() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let stream = Stream::Plain(stream);
        end_when_silent(&stream);
        let socket = SockRef::from(stream.socket());
        let probed =
            (socket.tcp_keepalive_time().unwrap(), socket.tcp_keepalive_interval().unwrap());
        assert_eq!((socket.keepalive().unwrap(), probed), (true, (PROBED_AFTER, PROBED_AFTER)));
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(GONE_AFTER));
    }

    #[tokio::test]
    async fn one_waits_for_a_silent_store_and_the_others_do_not() {
        let silence = Arc::new(Silence::broken_by(Duration::from_millis(1)));
        let (answer, answered) = oneshot::channel::<()>();
        let dialled = async move { answered.await.map_err(io::Error::other) };
        let first = silence.clone().dial(LONG, dialled).await;
        assert_eq!(first.unwrap_err().kind(), io::ErrorKind::TimedOut);
        for _ in 0..100 {
            let other = silence.clone().dial(LONG, ready(Ok(()))).await;
            assert_eq!(other.unwrap_err().kind(), io::ErrorKind::TimedOut, "must fail fast while an attempt is pending");
        }

        answer.send(()).unwrap();
        until_over(&silence).await;
        assert!(silence.clone().dial(LONG, ready(Ok(()))).await.is_ok(), "must connect once the store has recovered");
    }

    #[tokio::test]
    async fn a_store_that_is_given_up_is_dialled_again() {
        let silence = Arc::new(Silence::broken_by(Duration::from_millis(1)));
        let within = Duration::from_millis(20);
        silence.clone().dial(within, pending::<io::Result<()>>()).await.unwrap_err();
        until_over(&silence).await;
        assert!(silence.clone().dial(LONG, ready(Ok(()))).await.is_ok());
    }

    #[tokio::test]
    async fn who_refuses_is_not_silent() {
        let silence = Arc::new(Silence::default());
        let refused = || ready(Err::<(), _>(io::ErrorKind::ConnectionRefused.into()));
        for _ in 0..3 {
            let error = silence.clone().dial(LONG, refused()).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        }
    }
}
