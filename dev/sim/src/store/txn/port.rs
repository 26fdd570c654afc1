//! What futures ask of the world: time, and answers of others.
//!
//! The request path of `storage` and the simulator's clients are `async` code. They are polled by the simulator
//! (`tasks.rs`), and whatever they wait for is an event in its queue: nothing here knows a thread or a clock.

use std::{
    fmt,
    future::Future,
    pin::Pin,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use crate::world::Time;

/// The way from futures to the world. Clones are the same way.
#[derive(Debug)]
pub(in crate::store) struct Port<W>(Arc<Inner<W>>);

#[derive(Debug)]
struct Inner<W> {
    now: AtomicU64,
    /// Whether there are wishes: who looks after every event looks here first.
    has_wishes: AtomicBool,
    wishes: Mutex<Vec<W>>,
}

impl<W> Clone for Port<W> {
    fn clone(&self) -> Port<W> {
        Port(Arc::clone(&self.0))
    }
}

impl<W> Port<W> {
    pub(in crate::store) fn new() -> Port<W> {
        let (now, has_wishes) = (AtomicU64::new(0), AtomicBool::new(false));
        Port(Arc::new(Inner { now, has_wishes, wishes: Mutex::default() }))
    }

    /// Virtual microseconds.
    pub(in crate::store) fn now(&self) -> Time {
        self.0.now.load(Ordering::Relaxed)
    }

    /// The same, as a monotonic reading.
    pub(in crate::store) fn monotonic(&self) -> Duration {
        Duration::from_micros(self.now())
    }

    pub(in crate::store) fn set_now(&self, now: Time) {
        self.0.now.store(now, Ordering::Relaxed);
    }

    /// Asks for something.
    pub(in crate::store) fn wish(&self, wish: W) {
        lock(&self.0.wishes).push(wish);
        self.0.has_wishes.store(true, Ordering::Relaxed);
    }

    /// What was asked for since the last call.
    pub(in crate::store) fn take(&self) -> Vec<W> {
        match self.0.has_wishes.swap(false, Ordering::Relaxed) {
            true => std::mem::take(&mut lock(&self.0.wishes)),
            false => Vec::new(),
        }
    }
}

impl<W: From<Later>> Port<W> {
    /// Lets virtual time pass.
    pub(in crate::store) async fn sleep(&self, micros: Time) {
        let until = self.now() + micros;
        let mut asked = false;
        std::future::poll_fn(|cx| {
            if until <= self.now() {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut asked, true) {
                let waker = cx.waker().clone();
                self.later(micros, Box::new(|| waker.wake()));
            }
            Poll::Pending
        })
        .await;
    }

    /// Does something after so long, whatever has become of the caller.
    pub(in crate::store) fn later(&self, micros: Time, then: Box<dyn FnOnce() + Send>) {
        self.wish(W::from(Later { at: self.now() + micros, then }));
    }
}

/// Something is to be done at a time.
pub(in crate::store) struct Later {
    pub(in crate::store) at: Time,
    pub(in crate::store) then: Box<dyn FnOnce() + Send>,
}

impl fmt::Debug for Later {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Later").field("at", &self.at).finish_non_exhaustive()
    }
}

/// The place of one answer.
#[derive(Debug)]
struct Slot<T> {
    answer: Option<T>,
    is_over: bool,
    waker: Option<Waker>,
    /// Nobody waits for it any more, and who wants to know that.
    is_given_up: bool,
    given_up: Option<Waker>,
}

/// The end from which the answer comes. Dropped without one, it says that there will be none.
#[derive(Debug)]
pub(in crate::store) struct Sender<T>(Arc<Mutex<Slot<T>>>);

/// The end at which the answer is awaited: `None` if there will be none.
#[derive(Debug)]
pub(in crate::store) struct Receiver<T>(Arc<Mutex<Slot<T>>>);

/// A place for one answer.
pub(in crate::store) fn answer<T>() -> (Sender<T>, Receiver<T>) {
    let (answer, waker, given_up) = (None, None, None);
    let slot = Slot { answer, is_over: false, waker, is_given_up: false, given_up };
    let slot = Arc::new(Mutex::new(slot));
    (Sender(Arc::clone(&slot)), Receiver(slot))
}

impl<T> Sender<T> {
    pub(in crate::store) fn send(self, answer: T) {
        lock(&self.0).answer = Some(answer);
    }

    /// Ends when nobody waits for the answer any more.
    pub(in crate::store) async fn given_up(&self) {
        std::future::poll_fn(|cx| {
            let mut slot = lock(&self.0);
            if slot.is_given_up {
                return Poll::Ready(());
            }
            slot.given_up = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        let waker = {
            let mut slot = lock(&self.0);
            slot.is_given_up = true;
            slot.given_up.take()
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
            slot.is_over = true;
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
        match slot.answer.take() {
            Some(answer) => Poll::Ready(Some(answer)),
            None if slot.is_over => Poll::Ready(None),
            None => {
                slot.waker = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

/// What comes first of two; of both at once, the first.
pub(in crate::store) async fn either<A, B>(
    first: impl Future<Output = A>,
    second: impl Future<Output = B>,
) -> Result<A, B> {
    let (mut first, mut second) = (std::pin::pin!(first), std::pin::pin!(second));
    std::future::poll_fn(|cx| match first.as_mut().poll(cx) {
        Poll::Ready(answer) => Poll::Ready(Ok(answer)),
        Poll::Pending => second.as_mut().poll(cx).map(Err),
    })
    .await
}

/// Removes the first of some futures that is ready, and says what it came to.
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
    // One thread has a world.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
