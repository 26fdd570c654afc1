//! Tracks the unsent responses of each connection.
//!
//! Unsent responses hold memory that other requests may be waiting for. A client that stalls or
//! never reads its responses could hold its whole share indefinitely, so the server closes the
//! client's connection. The client sees an ordinary network failure.

use std::{
    cell::RefCell,
    future::{Future, poll_fn},
    io::{self, IoSlice},
    net::{Ipv4Addr, SocketAddr},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::Reservation;

/// How long a client may go without reading responses before its connection counts as stuck. A
/// stuck connection is closed only if other requests are waiting for memory. The timeout is long
/// enough to outlast a GC pause in the client.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// The connection that the current task is serving.
    static CONNECTION: Arc<Connection>;

    /// The reservations that were [handed over](Reservation::hand_over) in the task's current poll.
    pub(super) static HANDED_OVER: RefCell<Vec<Reservation>>;
}

/// The memory accounting state of one connection.
#[derive(Debug)]
pub struct Connection {
    pub(super) client: SocketAddr,
    start: Instant,
    /// The time of the last progress, in milliseconds since `start`. It is updated on each
    /// successful socket write, and when `unsent_bytes` rises from zero.
    last_progress_ms: AtomicU64,
    /// The total size of the unsent responses, in bytes.
    unsent_bytes: AtomicUsize,
    /// Whether the connection has been registered with the quota.
    is_registered: AtomicBool,
    close: Notify,
    /// A permit for one medium-sized request that does not count against the shared quota.
    dedicated_permit: Arc<Semaphore>,
}

impl Connection {
    /// The address of a caller that has no connection, such as a worker of the store.
    pub const LOCAL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

    /// Creates the accounting for a connection from `client`.
    pub fn new(client: SocketAddr) -> Arc<Connection> {
        Arc::new(Connection {
            client,
            start: Instant::now(),
            last_progress_ms: AtomicU64::new(0),
            unsent_bytes: AtomicUsize::new(0),
            is_registered: AtomicBool::new(false),
            close: Notify::new(),
            dedicated_permit: Arc::new(Semaphore::new(1)),
        })
    }

    /// Returns the connection that the current task is serving, if any.
    pub(super) fn current() -> Option<Arc<Connection>> {
        CONNECTION.try_with(Arc::clone).ok()
    }

    /// Returns the address of the client that the current task is serving.
    pub fn current_client() -> SocketAddr {
        CONNECTION.try_with(|connection| connection.client).unwrap_or(Connection::LOCAL)
    }

    /// Waits for the current connection's dedicated permit. Returns `None` if the task is not
    /// serving a connection.
    pub(super) async fn dedicated_permit() -> Option<OwnedSemaphorePermit> {
        Arc::clone(&Connection::current()?.dedicated_permit).acquire_owned().await.ok()
    }

    /// Runs `future` as this connection's task. Returns `None` if the connection was closed to
    /// reclaim its memory.
    pub async fn serve<F: Future>(self: Arc<Self>, future: F) -> Option<F::Output> {
        let connection_ref = Arc::clone(&self);
        let served = async move {
            let mut future = pin!(future);
            let future = poll_fn(|cx| {
                HANDED_OVER.sync_scope(RefCell::default(), || future.as_mut().poll(cx))
            });
            tokio::select! {
                output = future => Some(output),
                () = connection_ref.close.notified() => None,
            }
        };
        CONNECTION.scope(self, served).await
    }

    /// Closes the connection if it has unsent responses and the client has stopped reading.
    pub(super) fn close_if_stuck(&self) {
        let last_progress = Duration::from_millis(self.last_progress_ms.load(Ordering::Relaxed));
        let is_stuck = self.start.elapsed().saturating_sub(last_progress) >= STALL_TIMEOUT;
        if is_stuck && self.unsent_bytes.load(Ordering::Relaxed) > 0 {
            self.close.notify_one();
        }
    }

    fn record_progress(&self) {
        let now = u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_progress_ms.store(now, Ordering::Relaxed);
    }
}

/// A guard that counts a response's bytes as unsent until the guard is dropped.
#[derive(Debug)]
pub(super) struct Unsent {
    connection: Arc<Connection>,
    bytes: usize,
}

impl Unsent {
    /// Adds `bytes` to the connection's unsent total. Also returns whether the caller must register
    /// the connection with the quota.
    pub(super) fn new(connection: Arc<Connection>, bytes: usize) -> (Unsent, bool) {
        if connection.unsent_bytes.fetch_add(bytes, Ordering::Relaxed) == 0 {
            connection.record_progress();
        }
        let is_new = !connection.is_registered.swap(true, Ordering::Relaxed);
        (Unsent { connection, bytes }, is_new)
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.connection.unsent_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A socket wrapper that records progress on the connection whenever a write succeeds.
#[derive(Debug)]
pub(crate) struct ProgressStream<S> {
    pub stream: S,
    pub connection: Arc<Connection>,
}

impl<S: Unpin> ProgressStream<S> {
    fn record_write(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if matches!(written, Poll::Ready(Ok(1..))) {
            self.connection.record_progress();
        }
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ProgressStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ProgressStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.record_write(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bytes);
        self.record_write(written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::MemoryQuota, *};

    #[tokio::test(start_paused = true)]
    async fn stuck_client_is_closed_but_slow_client_is_not() {
        let quota = MemoryQuota::new(1 << 20);
        let connection = |quota: MemoryQuota, is_reading: bool| async move {
            let connection = Connection::new(Connection::LOCAL);
            let connection_ref = Arc::clone(&connection);
            let served = async move {
                let _response = quota.charge(vec![0; 1 << 19].into());
                for _ in 0..30 {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    if is_reading {
                        connection_ref.record_progress();
                    }
                }
            };
            let start = Instant::now();
            (connection.serve(served).await, start.elapsed().as_secs())
        };

        let stuck = connection(quota.clone(), false);
        let slow = connection(quota.clone(), true);
        let waiter = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let start = Instant::now();
            quota.wait(300 << 10).await.unwrap();
            start.elapsed()
        };

        let (stuck, slow, waited) = tokio::join!(stuck, slow, waiter);
        assert!(stuck.0.is_none() && stuck.1 < 10, "{stuck:?}");
        assert_eq!(slow, (Some(()), 30), "a slow client must not be disconnected");
        assert!(waited < Duration::from_secs(10), "{waited:?}");
        assert_eq!(quota.long_waits(), 1);
    }
}
