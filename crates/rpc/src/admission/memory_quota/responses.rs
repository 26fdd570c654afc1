//! Answers that are ready and have not left, by the connection that they leave on.
//!
//! They hold memory that others may wait for. A client that stands still, or never looks at its answers, would hold all of it for
//! as long as it likes, so its connection is ended: it learns that as it would learn of a broken network.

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

/// How long a client may take nothing while others wait for the memory of its answers. A program that collects its garbage is back
/// before that.
const PATIENCE: Duration = Duration::from_secs(5);

tokio::task_local! {
    /// The connection whose requests are being answered.
    static CONNECTION: Arc<Connection>;
}

/// What waits to leave on a connection.
#[derive(Debug)]
pub struct Connection {
    began: Instant,
    /// When the client last took something, or had nothing to take, in milliseconds since then.
    moved_ms: AtomicU64,
    /// Bytes of answers that are ready.
    waiting: AtomicUsize,
    /// Whether the budget knows it.
    is_known: AtomicBool,
    end: Notify,
    /// Room for one request of medium size.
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

    /// That of the request which is being answered, if it came by one.
    pub(super) fn current() -> Option<Arc<Connection>> {
        CONNECTION.try_with(Arc::clone).ok()
    }

    /// Waits for the room that the current connection has for itself. `None`: there is no such connection.
    pub(super) async fn own_room() -> Option<OwnedSemaphorePermit> {
        Arc::clone(&Connection::current()?.own_room).acquire_owned().await.ok()
    }

    /// Serves it, until that is over or its memory is needed: then `None`.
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

    /// Ends it if its client takes nothing.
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

/// A part of an answer that waits to leave.
#[derive(Debug)]
pub(super) struct Leaving {
    connection: Arc<Connection>,
    bytes: usize,
}

impl Leaving {
    /// Also returns whether nobody has heard of the connection yet.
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

/// The socket of a connection, which notes when the client takes something.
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
        assert_eq!(slow, (Some(()), 30), "a slow client is not a dead one");
        assert!(waited < Duration::from_secs(10), "{waited:?}");
    }
}
