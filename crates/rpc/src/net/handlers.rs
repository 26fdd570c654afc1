//! Runs the request handlers of a connection inside the connection's own task.
//!
//! With one task per request, every response would wake the connection and be sent in a separate
//! socket write. Polling the handlers together sends all ready responses in a single socket write.
//! Write requests benefit the most, because one fsync completes many of them at once.

use std::{
    panic::AssertUnwindSafe,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::{FutureExt, StreamExt, stream::FuturesUnordered};
use hyper::rt::Executor;
use types::sync::Mutex;

use super::connections::Slot;

type Handler = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A hyper executor that collects the request handlers of one connection instead of spawning them.
#[derive(Clone, Default)]
pub(crate) struct Handlers {
    started: Arc<Mutex<Vec<Handler>>>,
    slot: Option<Arc<Slot>>,
}

impl Handlers {
    /// Creates an executor that marks `slot` as busy while a handler runs.
    pub(crate) fn new(slot: Arc<Slot>) -> Handlers {
        Handlers { started: Arc::default(), slot: Some(slot) }
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Handlers {
    fn execute(&self, handler: F) {
        let in_flight = self.slot.as_ref().map(Slot::start_request);
        let guarded = AssertUnwindSafe(handler).catch_unwind().map(move |result| {
            drop(in_flight);
            // A panic drops the handler and thereby resets its HTTP/2 stream. Other requests on the
            // connection are unaffected.
            if result.is_err() {
                tracing::error!("request handler panicked, see the panic message for details");
            }
        });
        self.started.lock().push(Box::pin(guarded));
    }
}

/// A future that drives a connection and its request handlers until the connection closes. Any
/// remaining handlers are then dropped, because their responses cannot be delivered.
pub(crate) struct WithHandlers<C> {
    connection: Pin<Box<C>>,
    handlers: Handlers,
    running: FuturesUnordered<Handler>,
}

impl<C> WithHandlers<C> {
    /// Creates the future. `handlers` must be the executor that `connection` was built with.
    pub(crate) fn new(connection: Pin<Box<C>>, handlers: Handlers) -> WithHandlers<C> {
        WithHandlers { connection, handlers, running: FuturesUnordered::new() }
    }

    /// Returns the underlying connection.
    pub(crate) fn connection(&mut self) -> Pin<&mut C> {
        self.connection.as_mut()
    }
}

impl<C: Future> Future for WithHandlers<C> {
    type Output = C::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<C::Output> {
        let this = &mut *self;
        loop {
            // Poll the handlers first, so that the connection writes all ready responses at once
            // before it reads more requests. `notify::batch` also combines the wakeups that the
            // handlers send to store threads.
            runtime::notify::batch(|| {
                while let Poll::Ready(Some(())) = this.running.poll_next_unpin(cx) {}
            });
            if let Poll::Ready(output) = this.connection.as_mut().poll(cx) {
                return Poll::Ready(output);
            }

            let mut started = this.handlers.started.lock();
            if started.is_empty() {
                return Poll::Pending;
            }
            this.running.extend(started.drain(..));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::sync::oneshot;

    use super::*;

    /// A fake connection that starts its handlers on the first poll. Each poll records how many
    /// handlers have finished.
    struct FakeConnection {
        executor: Handlers,
        starts: Vec<Handler>,
        finished: Arc<Mutex<usize>>,
        polls: Vec<usize>,
        ends_at_poll: usize,
    }

    impl Future for FakeConnection {
        type Output = Vec<usize>;

        fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Vec<usize>> {
            let finished = *self.finished.lock();
            self.polls.push(finished);
            for handler in std::mem::take(&mut self.starts) {
                self.executor.execute(handler);
            }
            if self.polls.len() < self.ends_at_poll {
                return Poll::Pending;
            }
            Poll::Ready(std::mem::take(&mut self.polls))
        }
    }

    fn connection(
        handlers: Vec<Handler>,
        finished: &Arc<Mutex<usize>>,
        ends_at_poll: usize,
    ) -> WithHandlers<FakeConnection> {
        let executor = Handlers::default();
        let connection = FakeConnection {
            executor: executor.clone(),
            starts: handlers,
            finished: finished.clone(),
            polls: Vec::new(),
            ends_at_poll,
        };
        WithHandlers::new(Box::pin(connection), executor)
    }

    fn poll<C: Future + Unpin>(connection: &mut C) -> Poll<C::Output> {
        Pin::new(connection).poll(&mut Context::from_waker(Waker::noop()))
    }

    #[test]
    fn ready_responses_share_one_connection_poll() {
        let finished = Arc::new(Mutex::new(0));
        let (gates, handlers): (Vec<_>, Vec<_>) = (0..16)
            .map(|_| {
                let (gate, opened) = oneshot::channel::<()>();
                let finished = finished.clone();
                let handler: Handler = Box::pin(async move {
                    opened.await.unwrap();
                    *finished.lock() += 1;
                });
                (gate, handler)
            })
            .unzip();

        // The connection is polled twice during startup: once to submit the handlers, and once more
        // after the handlers have been polled.
        let mut connection = connection(handlers, &finished, 3);
        assert!(poll(&mut connection).is_pending());

        for gate in gates {
            gate.send(()).unwrap();
        }
        let Poll::Ready(polls) = poll(&mut connection) else {
            panic!("the connection should finish on its third poll")
        };
        assert_eq!(polls, [0, 0, 16]);
    }

    #[test]
    fn handler_panic_does_not_affect_other_requests() {
        let finished = Arc::new(Mutex::new(0));
        let counter = finished.clone();
        let handlers: Vec<Handler> = vec![
            Box::pin(async { panic!("injected panic") }),
            Box::pin(async move { *counter.lock() += 1 }),
        ];
        let mut connection = connection(handlers, &finished, 2);
        let Poll::Ready(polls) = poll(&mut connection) else {
            panic!("the connection should finish on its second poll")
        };
        assert_eq!(polls, [0, 1]);
    }
}
