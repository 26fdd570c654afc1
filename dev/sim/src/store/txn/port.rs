//! Connects futures to the simulation, providing virtual time and one-shot channels.
//!
//! The request path of `storage` and the simulated clients are `async` code that the simulator
//! polls (`tasks.rs`). These futures only wait for events in the simulator's queue, so no real
//! threads or clocks are involved.

use std::{
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use types::sync::{Mutex, MutexGuard};

use crate::world::Time;

/// A queue through which futures request effects from the simulation. Clones share the same queue.
#[derive(Debug)]
pub(in crate::store) struct Port<W>(Arc<Inner<W>>);

#[derive(Debug)]
struct Inner<W> {
    now: AtomicU64,
    /// Whether any effects are queued. Checking this flag avoids taking the lock after every event.
    has_effects: AtomicBool,
    effects: Mutex<Vec<W>>,
}

impl<W> Clone for Port<W> {
    fn clone(&self) -> Port<W> {
        Port(Arc::clone(&self.0))
    }
}

impl<W> Port<W> {
    pub(in crate::store) fn new() -> Port<W> {
        let now = AtomicU64::new(0);
        let has_effects = AtomicBool::new(false);
        Port(Arc::new(Inner { now, has_effects, effects: Mutex::default() }))
    }

    /// Returns the virtual time in microseconds.
    pub(in crate::store) fn now(&self) -> Time {
        self.0.now.load(Ordering::Relaxed)
    }

    /// Returns the virtual time as a monotonic clock reading.
    pub(in crate::store) fn monotonic(&self) -> Duration {
        Duration::from_micros(self.now())
    }

    pub(in crate::store) fn set_now(&self, now: Time) {
        self.0.now.store(now, Ordering::Relaxed);
    }

    /// Requests an effect.
    pub(in crate::store) fn emit(&self, effect: W) {
        lock(&self.0.effects).push(effect);
        self.0.has_effects.store(true, Ordering::Relaxed);
    }

    /// Takes all effects that were requested since the last call.
    pub(in crate::store) fn take(&self) -> Vec<W> {
        if self.0.has_effects.swap(false, Ordering::Relaxed) {
            std::mem::take(&mut lock(&self.0.effects))
        } else {
            Vec::new()
        }
    }
}

impl<W: From<ScheduledCallback>> Port<W> {
    /// Sleeps for `micros` microseconds of virtual time.
    pub(in crate::store) async fn sleep(&self, micros: Time) {
        let until = self.now() + micros;
        let mut scheduled = false;
        std::future::poll_fn(|cx| {
            if until <= self.now() {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut scheduled, true) {
                let waker = cx.waker().clone();
                self.run_after(micros, Box::new(|| waker.wake()));
            }
            Poll::Pending
        })
        .await;
    }

    /// Runs a callback after `micros` microseconds, even if the calling future has been dropped by
    /// then.
    pub(in crate::store) fn run_after(&self, micros: Time, callback: Box<dyn FnOnce() + Send>) {
        self.emit(W::from(ScheduledCallback { at: self.now() + micros, callback }));
    }
}

/// A callback that is scheduled for a given time.
pub(in crate::store) struct ScheduledCallback {
    pub(in crate::store) at: Time,
    pub(in crate::store) callback: Box<dyn FnOnce() + Send>,
}

impl fmt::Debug for ScheduledCallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScheduledCallback").field("at", &self.at).finish_non_exhaustive()
    }
}

/// The shared state of a one-shot channel.
#[derive(Debug)]
struct Slot<T> {
    value: Option<T>,
    is_sender_dropped: bool,
    waker: Option<Waker>,
    /// Whether the receiver was dropped. `closed_waker` wakes a sender that is waiting in
    /// [`Sender::closed`].
    is_closed: bool,
    closed_waker: Option<Waker>,
}

/// The sending half of a one-shot channel. If the sender is dropped without sending, the receiver
/// resolves to `None`.
#[derive(Debug)]
pub(in crate::store) struct Sender<T>(Arc<Mutex<Slot<T>>>);

/// The receiving half of a one-shot channel. It resolves to `None` if the sender is dropped without
/// sending.
#[derive(Debug)]
pub(in crate::store) struct Receiver<T>(Arc<Mutex<Slot<T>>>);

/// Creates a one-shot channel.
pub(in crate::store) fn oneshot<T>() -> (Sender<T>, Receiver<T>) {
    let value = None;
    let waker = None;
    let closed_waker = None;
    let slot = Slot { value, is_sender_dropped: false, waker, is_closed: false, closed_waker };
    let slot = Arc::new(Mutex::new(slot));
    (Sender(Arc::clone(&slot)), Receiver(slot))
}

impl<T> Sender<T> {
    pub(in crate::store) fn send(self, value: T) {
        lock(&self.0).value = Some(value);
    }

    /// Completes when the receiver is dropped.
    pub(in crate::store) async fn closed(&self) {
        std::future::poll_fn(|cx| {
            let mut slot = lock(&self.0);
            if slot.is_closed {
                return Poll::Ready(());
            }
            slot.closed_waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let waker = {
            let mut slot = lock(&self.0);
            slot.is_closed = true;
            slot.closed_waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let waker = {
            let mut slot = lock(&self.0);
            slot.is_sender_dropped = true;
            slot.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Future for Receiver<T> {
    type Output = Option<T>;

    fn poll(self: Pin<&mut Receiver<T>>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        let mut slot = lock(&self.0);
        match slot.value.take() {
            Some(value) => Poll::Ready(Some(value)),
            None if slot.is_sender_dropped => Poll::Ready(None),
            None => {
                slot.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// Waits for either future to complete. Returns `Ok` with the output of `first`, or `Err` with the
/// output of `second`. If both are ready, `first` takes precedence.
pub(in crate::store) async fn either<A, B>(
    first: impl Future<Output = A>,
    second: impl Future<Output = B>,
) -> Result<A, B> {
    let mut first = std::pin::pin!(first);
    let mut second = std::pin::pin!(second);
    std::future::poll_fn(|cx| match first.as_mut().poll(cx) {
        Poll::Ready(value) => Poll::Ready(Ok(value)),
        Poll::Pending => second.as_mut().poll(cx).map(Err),
    })
    .await
}

/// Waits for any of `futures` to complete, removes that future from the list and returns its
/// output.
pub(in crate::store) async fn next<T>(futures: &mut Vec<Pin<Box<dyn Future<Output = T>>>>) -> T {
    std::future::poll_fn(|cx| {
        for at in 0..futures.len() {
            if let Poll::Ready(found) = futures[at].as_mut().poll(cx) {
                drop(futures.remove(at));
                return Poll::Ready(found);
            }
        }
        Poll::Pending
    })
    .await
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each run is single-threaded, so the lock is never contended.
    mutex.lock()
}
