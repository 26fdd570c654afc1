//! Tracks the unsent responses of each connection.
//!
//! Unsent responses hold memory that other requests may be waiting for. A client that stalls or
//! never reads its responses could hold the entire quota indefinitely, so its connection is closed.
//! To the client this looks like a network failure.

use std::{
    future::Future,
    io::{self, IoSlice},
    pin::Pin,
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

/// How long a client may go without reading while other requests wait for the memory of its
/// responses. This is long enough to outlast a GC pause in the client.
const PATIENCE: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// The connection that the current task is serving.
    static CONNECTION: Arc<Connection>;
}

/// The memory accounting state of one connection.
#[derive(Debug)]
pub struct Connection {
    began: Instant,
    /// When the client last read data or had nothing to read, in milliseconds since `start`.
    moved_ms: AtomicU64,
    /// The total size of the unsent responses, in bytes.
    waiting: AtomicUsize,
    /// Whether the connection has been registered with the quota.
    is_known: AtomicBool,
    end: Notify,
    /// A permit for one medium-sized request outside the shared quota.
    own_room: Arc<Semaphore>,
}

impl Connection {
    /// Creates the accounting for one connection.
    pub fn new() -> Arc<Connection> {
        Arc::new(Connection {
            began: Instant::now(),
            moved_ms: AtomicU64::new(0),
            waiting: AtomicUsize::new(0),
            is_known: AtomicBool::new(false),
            end: Notify::new(),
            own_room: Arc::new(Semaphore::new(1)),
        })
    }

    /// Returns the connection of the current request, if the request arrived on one.
    pub(super) fn current() -> Option<Arc<Connection>> {
        CONNECTION.try_with(Arc::clone).ok()
    }

    /// Waits for the current connection's dedicated permit. Returns `None` if the task is not
    /// serving a connection.
    pub(super) async fn own_room() -> Option<OwnedSemaphorePermit> {
        Arc::clone(&Connection::current()?.own_room).acquire_owned().await.ok()
    }

    /// Runs `served` as this connection's task. Returns `None` if the connection was closed to
    /// reclaim its memory.
    pub async fn serve<F: Future>(self: Arc<Self>, served: F) -> Option<F::Output> {
        let own = Arc::clone(&self);
        let served = async move {
            tokio::select! {
                served = served => Some(served),
                () = own.end.notified() => None,
            }
        };
        CONNECTION.scope(self, served).await
    }

    /// Closes the connection if it has unsent responses and the client has stopped reading.
    pub(super) fn end_if_stuck(&self) {
        let moved = Duration::from_millis(self.moved_ms.load(Ordering::Relaxed));
        let is_stuck = PATIENCE <= self.began.elapsed().saturating_sub(moved);
        if is_stuck && 0 < self.waiting.load(Ordering::Relaxed) {
            self.end.notify_one();
        }
    }

    fn moves(&self) {
        let now = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.moved_ms.store(now, Ordering::Relaxed);
    }
}

/// A guard that counts part of a response as unsent until it is dropped.
#[derive(Debug)]
pub(super) struct Leaving {
    connection: Arc<Connection>,
    bytes: usize,
}

impl Leaving {
    /// Adds `bytes` to the connection's unsent total. Also returns whether the caller must register
    /// the connection with the quota.
    pub(super) fn new(connection: Arc<Connection>, bytes: usize) -> (Leaving, bool) {
        if connection.waiting.fetch_add(bytes, Ordering::Relaxed) == 0 {
            connection.moves();
        }
        let is_new = !connection.is_known.swap(true, Ordering::Relaxed);
        (Leaving { connection, bytes }, is_new)
    }
}

impl Drop for Leaving {
    fn drop(&mut self) {
        self.connection.waiting.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// A socket wrapper that records progress on the connection whenever a write succeeds.
#[derive(Debug)]
pub(crate) struct Watched<S> {
    pub stream: S,
    pub connection: Arc<Connection>,
}

impl<S: Unpin> Watched<S> {
    fn note(&self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if matches!(written, Poll::Ready(Ok(1..))) {
            self.connection.moves();
        }
        written
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.note(written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bytes);
        self.note(written)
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
    async fn who_takes_nothing_loses_the_memory_that_another_one_waits_for() {
        let quota = MemoryQuota::new(1 << 20);
        let connection = |quota: MemoryQuota, moves: bool| async move {
            let connection = Connection::new();
            let own = Arc::clone(&connection);
            let served = async move {
                let _answer = quota.count(vec![0; 1 << 19].into());
                for _ in 0..30 {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    if moves {
                        own.moves();
                    }
                }
            };
            let began = Instant::now();
            (connection.serve(served).await, began.elapsed().as_secs())
        };
        let (stuck, slow) = (connection(quota.clone(), false), connection(quota.clone(), true));
        let waits = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let began = Instant::now();
            quota.wait(1 << 18).await.unwrap();
            began.elapsed()
        };
        let (stuck, slow, waited) = tokio::join!(stuck, slow, waits);
        assert!(stuck.0.is_none() && stuck.1 < 10, "{stuck:?}");
        assert_eq!(slow, (Some(()), 30), "a slow client must not be disconnected");
        assert!(waited < Duration::from_secs(10), "{waited:?}");
    }
}
