//! Threads of their own for connections with large requests.
//!
//! All requests of a connection run in its task, and the tasks of all connections on a few threads: to read a message of some
//! mebibytes, decide what it changes or write out an answer of that size takes as long as a thousand gets. So the task of a
//! connection that is about to do that ([`runtime::aside::turn`]) goes on here, with all that belongs to it, and comes back once
//! its requests have been small for a while.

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

/// A connection comes back that had nothing large for so long.
const CALM: Duration = Duration::from_secs(1);

type Connection = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The threads, which are started when they are needed first. Clones are the same.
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
    /// They have stopped, or the machine gives none: every connection stays where it is.
    Gone,
}

impl Aside {
    /// So many threads.
    pub fn new(count: usize) -> Aside {
        Aside::calm_after(CALM, count)
    }

    fn calm_after(calm: Duration, count: usize) -> Aside {
        Aside(Arc::new(Threads { count, calm, state: Mutex::new(State::NotNeeded) }))
    }

    /// Serves a connection until it ends: on the threads of the caller, or here while it has something large.
    pub async fn serve(&self, connection: impl Future<Output = ()> + Send + 'static) {
        let mut connection: Connection = Box::pin(connection);
        while let Some(busy) = Stay::at(Pool::Front, connection, self.0.calm).await {
            let Some(threads) = self.0.threads() else { return busy.await };
            // Dropped with this future, it ends the connection.
            let mut there = JoinSet::new();
            there.spawn_on(Stay::at(Pool::Aside, busy, self.0.calm), &threads);
            match there.join_next().await {
                Some(Ok(Some(calm))) => connection = calm,
                // It has ended; if with a panic, that has said so.
                _ => return,
            }
        }
    }

    /// Ends what runs here. Blocks.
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
                    tracing::warn!(%error, "no threads for large requests: they hold up others");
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
        // Nothing panics between two changes that belong together.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Threads {
    /// Waits for nobody: this may be one of the threads.
    fn drop(&mut self) {
        let before = std::mem::replace(&mut *self.state(), State::Gone);
        if let State::Running(threads) = before {
            threads.shutdown_background();
        }
    }
}

impl fmt::Debug for Aside {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Aside").field("threads", &self.0.count).finish_non_exhaustive()
    }
}

/// A connection as long as it belongs where it is. Gives it back when it is to go on elsewhere, and nothing if it has ended.
struct Stay {
    place: Pool,
    connection: Option<Connection>,
    calm: Duration,
    /// When there was something large.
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
        // Whoever polls it next is woken from then on.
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
