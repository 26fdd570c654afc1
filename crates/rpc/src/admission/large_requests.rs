//! A dedicated thread pool for connections that carry large requests.
//!
//! All requests on a connection run in that connection's task, and all connection tasks share a few
//! threads. Decoding, processing or encoding a message of several MiB takes as long as a thousand
//! point gets, and would stall the other connections on the thread. Before it handles a large
//! message, a task therefore calls [`runtime::offload::enter_heavy`] to migrate the whole
//! connection to this pool. The connection migrates back after a cooldown period without large
//! requests.

use std::{
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use runtime::offload::{self, Pool};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::JoinSet,
    time::Instant,
};
use types::sync::Mutex;

/// A connection returns to the main runtime after this long without a large request.
const COOLDOWN: Duration = Duration::from_secs(1);

type Connection = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The thread pool for large requests. Its threads start on first use. Clones share the pool.
#[derive(Clone)]
pub struct LargeRequestPool(Arc<Threads>);

struct Threads {
    count: usize,
    cooldown: Duration,
    state: Mutex<State>,
}

enum State {
    NotStarted,
    Running(Runtime),
    /// The pool was stopped or failed to start. Connections stay on the main runtime.
    Stopped,
}

impl LargeRequestPool {
    /// Creates a pool with `count` threads.
    pub fn new(count: usize) -> LargeRequestPool {
        LargeRequestPool::with_cooldown(COOLDOWN, count)
    }

    fn with_cooldown(cooldown: Duration, count: usize) -> LargeRequestPool {
        LargeRequestPool(Arc::new(Threads {
            count,
            cooldown,
            state: Mutex::new(State::NotStarted),
        }))
    }

    /// Serves a connection until it closes. The connection runs on the caller's runtime, except
    /// while it handles large requests.
    pub async fn serve(&self, connection: impl Future<Output = ()> + Send + 'static) {
        let mut connection: Connection = Box::pin(connection);
        while let Some(migrating) = RunOnPool::new(Pool::Main, connection, self.0.cooldown).await {
            let Some(threads) = self.0.handle() else { return migrating.await };
            // The `JoinSet` aborts the connection if this future is dropped.
            let mut tasks = JoinSet::new();
            tasks
                .spawn_on(RunOnPool::new(Pool::LargeRequest, migrating, self.0.cooldown), &threads);
            match tasks.join_next().await {
                Some(Ok(Some(returned))) => connection = returned,
                // The connection has closed or panicked. A panic needs no handling here, because
                // the panic hook has already reported it.
                _ => return,
            }
        }
    }

    /// Stops the pool and drops its connections. Blocks until the threads have exited.
    pub fn stop(&self) {
        let previous = std::mem::replace(&mut *self.0.state.lock(), State::Stopped);
        drop(previous);
    }
}

impl Default for LargeRequestPool {
    fn default() -> LargeRequestPool {
        LargeRequestPool::new(1)
    }
}

impl Threads {
    fn handle(&self) -> Option<Handle> {
        let mut state = self.state.lock();
        if let State::NotStarted = &*state {
            let threads = Builder::new_multi_thread()
                .worker_threads(self.count)
                .thread_name("tinykv-large")
                .enable_all()
                .build();
            *state = match threads {
                Ok(threads) => State::Running(threads),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to start large-request thread pool, large requests may delay \
                         other requests"
                    );
                    State::Stopped
                }
            };
        }

        match &*state {
            State::Running(threads) => Some(threads.handle().clone()),
            State::NotStarted | State::Stopped => None,
        }
    }
}

impl Drop for Threads {
    /// Shuts the pool down without joining its threads, because `drop` may be running on a pool
    /// thread.
    fn drop(&mut self) {
        let previous = std::mem::replace(&mut *self.state.lock(), State::Stopped);
        if let State::Running(threads) = previous {
            threads.shutdown_background();
        }
    }
}

impl fmt::Debug for LargeRequestPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LargeRequestPool").field("threads", &self.0.count).finish_non_exhaustive()
    }
}

/// A future that polls a connection until the connection must migrate to the other pool. Returns
/// the connection if it must migrate, or `None` if it has closed.
struct RunOnPool {
    pool: Pool,
    connection: Option<Connection>,
    cooldown: Duration,
    /// When the connection last handled a large request.
    last_large_request: Instant,
}

impl RunOnPool {
    fn new(pool: Pool, connection: Connection, cooldown: Duration) -> RunOnPool {
        RunOnPool {
            pool,
            connection: Some(connection),
            cooldown,
            last_large_request: Instant::now(),
        }
    }
}

impl Future for RunOnPool {
    type Output = Option<Connection>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Connection>> {
        let this = &mut *self;
        let Some(connection) = &mut this.connection else { return Poll::Ready(None) };
        let (polled, has_large_request) =
            offload::poll_on(this.pool, || connection.as_mut().poll(cx));
        if polled.is_ready() {
            this.connection = None;
            return Poll::Ready(None);
        }

        let should_migrate = match this.pool {
            Pool::Main => has_large_request,
            _ if has_large_request => {
                this.last_large_request = Instant::now();
                this.cooldown.is_zero()
            }
            _ => this.last_large_request.elapsed() >= this.cooldown,
        };

        // A migrating connection loses no wakeup, because the other pool polls it and registers a
        // new waker.
        if should_migrate { Poll::Ready(this.connection.take()) } else { Poll::Pending }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn connection_migrates_during_large_request() {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let record_thread = move || sender.send(thread::current().id()).unwrap();
        let connection = async move {
            record_thread();
            offload::enter_heavy().await;
            record_thread();
            tokio::task::yield_now().await;
            record_thread();
        };
        let pool = LargeRequestPool::with_cooldown(Duration::ZERO, 1);
        pool.serve(connection).await;
        let threads = [receiver.recv().await, receiver.recv().await, receiver.recv().await]
            .map(Option::unwrap);
        assert_eq!([threads[0], threads[2]], [thread::current().id(); 2]);
        assert_ne!(threads[1], threads[0]);
    }

    #[tokio::test]
    async fn connection_runs_in_place_after_pool_stops() {
        let pool = LargeRequestPool::new(1);
        pool.stop();
        pool.serve(offload::enter_heavy()).await;
    }

    #[tokio::test]
    async fn aborting_serve_drops_connection() {
        let (sender, mut receiver) = mpsc::channel::<()>(1);
        let pool = LargeRequestPool::new(1);
        let connection = async move {
            offload::enter_heavy().await;
            sender.send(()).await.unwrap();
            std::future::pending::<()>().await;
        };
        let serving = tokio::spawn(async move { pool.serve(connection).await });
        assert_eq!(receiver.recv().await, Some(()));
        serving.abort();
        assert_eq!(receiver.recv().await, None);
    }
}
