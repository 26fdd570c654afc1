//! A dedicated thread pool for connections that carry large requests.
//!
//! All requests on a connection run in that connection's task, and all connection tasks share a few
//! threads. Decoding, processing or encoding a message of several MiB takes as long as a thousand
//! gets, and would stall the other connections on the thread. A task that is about to do such work
//! calls [`runtime::aside::turn`], which migrates the whole connection to this pool. The connection
//! migrates back once it has had no large requests for a while.

use std::{
    fmt,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use runtime::aside::{self, Pool};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    task::JoinSet,
    time::Instant,
};

/// A connection returns to the main runtime after this long without a large request.
const CALM: Duration = Duration::from_secs(1);

type Connection = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The thread pool for large requests. Its threads start on first use. Clones share the pool.
#[derive(Clone)]
pub struct Aside(Arc<Threads>);

struct Threads {
    count: usize,
    calm: Duration,
    state: Mutex<State>,
}

enum State {
    NotNeeded,
    Running(Runtime),
    /// The pool was stopped or failed to start. Connections stay on the main runtime.
    Gone,
}

impl Aside {
    /// Creates a pool with `count` threads.
    pub fn new(count: usize) -> Aside {
        Aside::calm_after(CALM, count)
    }

    fn calm_after(calm: Duration, count: usize) -> Aside {
        Aside(Arc::new(Threads { count, calm, state: Mutex::new(State::NotNeeded) }))
    }

    /// Serves a connection until it closes. The connection runs on the caller's runtime, except
    /// while it handles large requests.
    pub async fn serve(&self, connection: impl Future<Output = ()> + Send + 'static) {
        let mut connection: Connection = Box::pin(connection);
        while let Some(busy) = Stay::at(Pool::Front, connection, self.0.calm).await {
            let Some(threads) = self.0.threads() else { return busy.await };
            // The `JoinSet` aborts the connection if this future is dropped.
            let mut there = JoinSet::new();
            there.spawn_on(Stay::at(Pool::Aside, busy, self.0.calm), &threads);
            match there.join_next().await {
                Some(Ok(Some(calm))) => connection = calm,
                // The connection closed or panicked. The panic hook has already reported a panic.
                _ => return,
            }
        }
    }

    /// Stops the pool and drops its connections. Blocks until the threads have exited.
    pub fn stop(&self) {
        let before = std::mem::replace(&mut *self.0.state(), State::Gone);
        drop(before);
    }
}

impl Default for Aside {
    fn default() -> Aside {
        Aside::new(1)
    }
}

impl Threads {
    fn threads(&self) -> Option<Handle> {
        let mut state = self.state();
        if let State::NotNeeded = &*state {
            let threads = Builder::new_multi_thread()
                .worker_threads(self.count)
                .thread_name("tinykv-large")
                .enable_all()
                .build();
            *state = threads.map_or_else(
                |error| {
                    tracing::warn!(%error, "failed to start large-request thread pool, large requests may delay other requests");
                    State::Gone
                },
                State::Running,
            );
        }
        match &*state {
            State::Running(threads) => Some(threads.handle().clone()),
            State::NotNeeded | State::Gone => None,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Poisoning is harmless, because no panic can leave the state partially updated.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Threads {
    /// Shuts down without joining the threads, since this may run on one of them.
    fn drop(&mut self) {
        let before = std::mem::replace(&mut *self.state(), State::Gone);
        if let State::Running(threads) = before {
            threads.shutdown_background();
        }
    }
}

impl fmt::Debug for Aside {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LargeRequestPool").field("threads", &self.0.count).finish_non_exhaustive()
    }
}

/// A future that polls a connection for as long as it belongs on the current pool. Resolves to the
/// connection when it should migrate, or to `None` when it has closed.
struct Stay {
    place: Pool,
    connection: Option<Connection>,
    calm: Duration,
    /// When the connection last handled a large request.
    busy_at: Instant,
}

impl Stay {
    fn at(place: Pool, connection: Connection, calm: Duration) -> Stay {
        Stay { place, connection: Some(connection), calm, busy_at: Instant::now() }
    }
}

impl Future for Stay {
    type Output = Option<Connection>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Connection>> {
        let this = &mut *self;
        let Some(connection) = &mut this.connection else { return Poll::Ready(None) };
        let (polled, is_busy) = aside::polled(this.place, || connection.as_mut().poll(cx));
        if polled.is_ready() {
            this.connection = None;
            return Poll::Ready(None);
        }
        let goes = match this.place {
            Pool::Front => is_busy,
            _ if is_busy => {
                this.busy_at = Instant::now();
                this.calm.is_zero()
            }
            _ => this.calm <= this.busy_at.elapsed(),
        };
        // The next poll, on the other pool, registers a new waker.
        if goes { Poll::Ready(this.connection.take()) } else { Poll::Pending }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_connection_is_elsewhere_while_it_has_something_large() {
        let (say, mut said) = mpsc::unbounded_channel();
        let here = move || say.send(thread::current().id()).unwrap();
        let connection = async move {
            here();
            aside::turn().await;
            here();
            tokio::task::yield_now().await;
            here();
        };
        let aside = Aside::calm_after(Duration::ZERO, 1);
        aside.serve(connection).await;
        let threads = [said.recv().await, said.recv().await, said.recv().await].map(Option::unwrap);
        assert_eq!([threads[0], threads[2]], [thread::current().id(); 2]);
        assert_ne!(threads[1], threads[0]);
    }

    #[tokio::test]
    async fn without_threads_it_goes_on_where_it_is() {
        let aside = Aside::new(1);
        aside.stop();
        aside.serve(aside::turn()).await;
    }

    #[tokio::test]
    async fn who_ends_the_serving_ends_the_connection() {
        let (held, mut gone) = mpsc::channel::<()>(1);
        let aside = Aside::new(1);
        let connection = async move {
            aside::turn().await;
            held.send(()).await.unwrap();
            std::future::pending::<()>().await;
        };
        let serving = tokio::spawn(async move { aside.serve(connection).await });
        assert_eq!(gone.recv().await, Some(()));
        serving.abort();
        assert_eq!(gone.recv().await, None);
    }
}
